//! The routes for tasks, in the JSON that clients send.

mod errors;
mod inspection;
mod leases;
mod output;
mod steps;
mod subtasks;
mod waits;
mod workers;

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

use knhk_mesh::MeshBuilder;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh_gateway::{Client, Code, Error, Method, Request};
use knhk_mesh_testkit::{InTime, over, started, virtual_clock};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::Node;
use crate::virtual_mesh::limit_jumps;

/// A lease that outlasts each test.
const LONG_TTL_MS: u64 = 1_200_000;

/// Starts the founder `ada` under a paused clock, and connects to it.
async fn start() -> (Node, Api) {
    limit_jumps();
    connect(founder()).await
}

/// Starts it with a data folder, which long payloads need. A paused clock would outrun the disk.
async fn start_in(folder: &TempDir) -> (Node, Api) {
    connect(founder().data_dir(folder.path())).await
}

fn founder() -> MeshBuilder {
    over(&Network::in_memory(1), 1).clock(virtual_clock()).name("ada").found()
}

async fn connect(founder: MeshBuilder) -> (Node, Api) {
    let mesh = started(founder.join().await.unwrap()).await;
    mesh.claims("").await.unwrap();

    let node = Node::of(mesh);
    let api = Api(node.long_client().await);
    (node, api)
}

fn get(path: &str) -> Request {
    Request::new(Method::GET, path)
}

fn post(path: &str, body: impl Display) -> Request {
    Request::new(Method::POST, path).body(body.to_string())
}

fn put(path: &str, body: impl Display) -> Request {
    Request::new(Method::PUT, path).body(body.to_string())
}

/// The field `name` of each object in `list`.
fn each(list: &Value, name: &str) -> Value {
    list.as_array().unwrap().iter().map(|object| object[name].clone()).collect()
}

/// The fields `names` of `object`, as a list.
fn fields(object: &Value, names: &[&str]) -> Value {
    names.iter().map(|name| object[name].clone()).collect()
}

/// A running attempt.
struct Attempt {
    /// `QUEUE/ID`.
    task: String,
    fence: u64,
}

impl Attempt {
    /// A request to `route` for its task, with its fence beside the fields of `body`.
    fn request(&self, method: Method, route: &str, mut body: Value) -> Request {
        body["fence"] = self.fence.into();
        Request::new(method, &format!("/v1/{route}/{}", self.task)).json(&body)
    }

    fn post(&self, route: &str, body: Value) -> Request {
        self.request(Method::POST, route, body)
    }
}

/// A long connection.
struct Api(Client);

impl Api {
    async fn with_token(node: &Node, agent: &str, rights: &[&str]) -> Api {
        let token = node.token(agent, rights).await;
        Api(Client::connect_long_with(&node.socket, Some(&token)).await.unwrap())
    }

    async fn send(&self, request: Request) -> Result<Value, Error> {
        let answer = self.0.share().unwrap().ask(request).in_time().await?;
        Ok(serde_json::from_str(&answer).unwrap())
    }

    async fn ask(&self, request: Request) -> Value {
        self.send(request).await.unwrap()
    }

    async fn refusal(&self, request: Request) -> Code {
        self.send(request).await.unwrap_err().kind()
    }

    /// Adds tasks to the queue `q`, whose bodies are their ids.
    async fn add(&self, ids: &[&str]) {
        let tasks = Value::from_iter(ids.iter().map(|id| json!({ "id": id, "body": id })));
        self.ask(post("/v1/queues/q", json!({ "tasks": tasks }))).await;
    }

    async fn task(&self, task: &str) -> Value {
        self.ask(get(&format!("/v1/tasks/{task}"))).await
    }

    async fn take(&self, queue: &str) -> Attempt {
        self.take_as(0, queue).await
    }

    async fn take_as(&self, worker: u64, queue: &str) -> Attempt {
        static NONCES: AtomicU64 = AtomicU64::new(1_000);
        let nonce = NONCES.fetch_add(1, Ordering::Relaxed);
        let taking =
            json!({ "nonce": nonce, "worker": worker, "ttl_ms": LONG_TTL_MS, "wait_ms": 60_000 });
        let taken = self.ask(post(&format!("/v1/attempts/{queue}"), taking)).await;

        let Some(id) = taken["task"]["id"].as_str() else { panic!("no task in {taken}") };
        Attempt { task: format!("{queue}/{id}"), fence: taken["task"]["fence"].as_u64().unwrap() }
    }

    async fn act(&self, attempt: &Attempt, action: Value) {
        self.ask(attempt.post("tasks", action)).await;
    }

    async fn finish(&self, attempt: &Attempt, result: &str) {
        self.act(attempt, json!({ "action": "finish", "result": result })).await;
    }
}
