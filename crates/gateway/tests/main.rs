//! The interface, with a real node and a real socket.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod administration;
mod agents;
mod cards;
mod changes;
mod claims;
mod conversations;
mod errors;
mod exposed;
mod files;
mod headers;
mod internals;
mod limits;
mod lists;
mod long;
mod loopback;
mod mail;
mod missing_writes;
mod offline;
mod output_streams;
mod pages;
mod parameters;
mod picture;
mod pools;
mod questions;
mod queues;
mod reading;
mod refusals;
mod remedies;
mod resume;
mod rights;
mod tasks;
mod tokens;
mod topics;
mod typed;
mod updates;
mod values;
mod virtual_mesh;

use std::path::PathBuf;

use knhk_mesh::Mesh;
// The modules that `internals` includes import from `crate::error` and `crate::types`.
use knhk_mesh_gateway as error;
use knhk_mesh_gateway::agents as types;
use knhk_mesh_gateway::operations::CreateToken;
use knhk_mesh_gateway::tokens::NewToken;
use knhk_mesh_gateway::{Client, Error, MAX_CONNECTIONS, Nodes, Request, Served, serve};
use knhk_mesh_testkit::{TIMEOUT, on_loopback, started};
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::task::JoinHandle;

/// A node without disk and its socket, which are gone when it is dropped.
struct Node {
    mesh: Mesh,
    socket: PathBuf,
    server: JoinHandle<()>,
    _folder: TempDir,
}

impl Node {
    async fn start() -> Node {
        Node::with_limit(MAX_CONNECTIONS).await
    }

    async fn with_limit(connections: usize) -> Node {
        let mesh = on_loopback().join().await.unwrap();
        let served = Served::with_limit(Nodes::new(vec![mesh.clone()]), None, connections);
        Node::serving(mesh, served)
    }

    /// The founder `ada` of a mesh with invitations and leaders.
    async fn founder() -> Node {
        let mesh = started(on_loopback().name("ada").found().join().await.unwrap()).await;
        mesh.claims("").await.unwrap();
        Node::of(mesh)
    }

    fn of(mesh: Mesh) -> Node {
        Node::serving(mesh.clone(), mesh.into())
    }

    fn serving(mesh: Mesh, served: Served) -> Node {
        let folder = TempDir::new().unwrap();
        let socket = folder.path().join("control.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let server = tokio::spawn(serve(listener, served));
        Node { mesh, socket, server, _folder: folder }
    }

    async fn client(&self) -> Client {
        Client::connect(&self.socket).await.unwrap()
    }

    /// Makes an agent token, and returns its secret.
    async fn token(&self, agent: &str, rights: &[impl ToString]) -> String {
        let mut wanted = NewToken::new(agent);
        wanted.allow = rights.iter().map(ToString::to_string).collect();
        self.client().await.call(CreateToken::new(wanted)).await.unwrap().token
    }

    async fn long_client(&self) -> Client {
        Client::connect_long(&self.socket).await.unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.server.abort();
    }
}

async fn ask(client: &mut Client, request: Request) -> Result<Value, Error> {
    let answer = tokio::time::timeout(TIMEOUT, client.ask(request)).await;
    answer.unwrap().map(|json| serde_json::from_str(&json).unwrap())
}
