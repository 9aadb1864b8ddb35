//! A request that cannot be done changes nothing, and its error names the remedy.

use knhk_mesh::tasks::NewTask;
use knhk_mesh_gateway::{Client, Code, Method, Request};
use serde_json::json;

use crate::{Node, ask};

pub(crate) async fn assert_refused(
    client: &mut Client,
    request: Request,
    code: Code,
    remedy: &str,
) {
    let error = ask(client, request).await.unwrap_err();
    assert_eq!(error.kind(), code, "{error:?}");
    assert!(error.help.contains(remedy), "{error:?}");
}

#[tokio::test]
async fn a_claim_is_reopened_only_when_it_is_done() {
    let node = Node::founder().await;
    let mut client = node.client().await;
    let act = |action: &str| {
        let body = json!({ "action": action, "nonce": 1, "ttl_ms": 600_000 });
        Request::new(Method::POST, "/v1/claims/job").json(&body)
    };
    let reopen = || Request::new(Method::DELETE, "/v1/claims/job");

    let taken = ask(&mut client, act("take")).await.unwrap();
    assert_refused(&mut client, reopen(), Code::Taken, "only its holder").await;
    assert_eq!(ask(&mut client, act("renew")).await.unwrap(), taken);

    ask(&mut client, act("done")).await.unwrap();
    assert_eq!(ask(&mut client, reopen()).await.unwrap(), json!({ "reopened": true }));
    assert_eq!(ask(&mut client, reopen()).await.unwrap(), json!({ "reopened": false }));
}

#[tokio::test]
async fn a_cancelled_task_is_retried_through_its_dependency() {
    let node = Node::founder().await;
    let queue = node.mesh.queue("q");
    queue.add(NewTask::new("x").id("build")).await.unwrap();
    queue.add(NewTask::new("x").id("ship").after("build")).await.unwrap();
    let mut client = node.client().await;
    let act = |task: &str, action: &str| {
        Request::named(Method::POST, "/v1/tasks", task).json(&json!({ "action": action }))
    };
    let state = async || queue.get("ship").await.unwrap().state;
    let waiting = state().await;

    ask(&mut client, act("q/build", "cancel")).await.unwrap();
    assert_refused(&mut client, act("q/ship", "retry"), Code::Conflict, "retry that task").await;
    assert_ne!(state().await, waiting);

    ask(&mut client, act("q/build", "retry")).await.unwrap();
    assert_eq!(state().await, waiting);
}

#[tokio::test]
async fn a_missing_file_with_an_accent_gets_a_hint_about_unicode() {
    let node = Node::founder().await;
    let mut client = node.client().await;
    let get = |name: &str| Request::named(Method::GET, "/v1/files", name);

    assert_refused(&mut client, get("café"), Code::NotFound, "two Unicode forms").await;
    assert_refused(&mut client, get("cafe"), Code::NotFound, "files of a scope").await;
}
