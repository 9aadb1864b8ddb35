//! `keep`: the node renews the leases of a worker that is late. The worker is the test's process.
#![cfg(target_os = "linux")]

use knhk_mesh_gateway::Request;
use knhk_mesh_gateway::operations::RevokeToken;
use knhk_mesh_testkit::MINUTE;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Api, each, fields, get, post, start};
use crate::ask;

/// A take with the default lease, of which two fit into a minute.
fn take(nonce: u64) -> Request {
    post("/v1/attempts/q", json!({ "nonce": nonce, "worker": nonce }))
}

fn kept(request: Request) -> Request {
    request.with("keep", true).with("ends_with", std::process::id())
}

async fn states(api: &Api) -> Value {
    each(&api.ask(get("/v1/tasks?queue=q")).await, "state")
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_kept_until_the_worker_disconnects() {
    let (node, api) = start().await;
    api.add(&["a"]).await;
    let worker = Api(node.long_client().await);
    let fence = worker.ask(kept(take(1))).await["task"]["fence"].take();

    // The node also takes over from a worker that has renewed before.
    worker.ask(post("/v1/tasks/q/a", json!({ "action": "renew", "fence": fence }))).await;
    sleep(MINUTE).await;
    assert_eq!(fields(&api.task("q/a").await, &["state", "fence"]), json!(["held", fence]));

    drop(worker);
    sleep(MINUTE).await;
    assert_eq!(each(&api.task("q/a").await["history"], "end"), json!(["lost"]));
}

#[tokio::test(start_paused = true)]
async fn keep_needs_a_long_connection_and_the_id_of_the_process() {
    let (node, api) = start().await;
    api.add(&["short", "no-process", "kept"]).await;

    ask(&mut node.client().await, kept(take(1))).await.unwrap();
    api.ask(take(2).with("keep", true)).await;
    api.ask(kept(take(3))).await;
    assert_eq!(states(&api).await, json!(["held", "held", "held"]));

    sleep(MINUTE).await;
    assert_eq!(states(&api).await, json!(["waiting", "waiting", "held"]));
}

#[tokio::test(start_paused = true)]
async fn a_kept_attempt_still_ends_at_its_time_limit() {
    let (_node, api) = start().await;
    let task = json!({ "id": "a", "limit_ms": 45_000, "attempts": 1 });
    api.ask(post("/v1/queues/q", json!({ "tasks": [task] }))).await;
    api.ask(kept(take(1))).await;

    sleep(MINUTE).await;
    let task = api.task("q/a").await;
    assert_eq!(task["state"], "failed");
    assert_eq!(each(&task["history"], "end"), json!(["timeout"]));
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_no_longer_kept_when_its_token_is_revoked() {
    let (node, api) = start().await;
    api.add(&["a"]).await;
    let eve = Api::with_token(&node, "eve", &["work:q"]).await;
    eve.ask(kept(take(1))).await;
    sleep(MINUTE).await;
    assert_eq!(states(&api).await, json!(["held"]));

    node.client().await.call(RevokeToken::new("eve")).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(states(&api).await, json!(["waiting"]));
}

/// Takes two tasks in a list, finishes one, and returns the other one as it is a minute later.
async fn rest_of_list(prefetch: bool) -> Value {
    let (_node, api) = start().await;
    api.add(&["a", "b"]).await;
    let list = json!({ "take": [1, 2, 3], "worker": 7, "prefetch": prefetch });
    let taken = api.ask(kept(post("/v1/lists/q", list))).await;

    let finish = json!([{ "id": "a", "fence": taken["tasks"][0]["fence"] }]);
    let answer = api.ask(post("/v1/lists/q", json!({ "finish": finish, "worker": 7 }))).await;
    assert_eq!(answer["refused"], json!([]));

    sleep(MINUTE).await;
    let finish = json!([{ "id": "b", "fence": taken["tasks"][1]["fence"], "result": "late" }]);
    let answer = api.ask(post("/v1/lists/q", json!({ "finish": finish, "worker": 7 }))).await;
    assert_eq!(answer["refused"], json!([]));
    fields(&api.task("q/b").await, &["state", "attempts", "result"])
}

#[tokio::test(start_paused = true)]
async fn the_attempts_of_a_list_are_kept() {
    assert_eq!(rest_of_list(false).await, json!(["done", 1, "late"]));
}

#[tokio::test(start_paused = true)]
async fn the_prefetched_tasks_of_a_list_are_kept() {
    assert_eq!(rest_of_list(true).await, json!(["done", 1, "late"]));
}
