//! Claims and queues over the interface, and what the page is told about them.

use std::time::Duration;

use knhk_mesh::tasks::NewTask;
use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::TIMEOUT;
use serde_json::{Value, json};

use crate::{Node, ask};

async fn leader() -> Node {
    let node = Node::start().await;
    node.mesh.init_leaders(None).await.unwrap();
    let works = async {
        while node.mesh.claims("").await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, works).await.unwrap();
    node
}

fn act(name: &str, action: &str, nonce: u64, ttl_ms: u64) -> Request {
    let body = json!({ "action": action, "nonce": nonce, "ttl_ms": ttl_ms });
    Request::named(Method::POST, "/v1/claims", name).json(&body)
}

async fn picture(node: &Node, of: &str) -> Value {
    ask(&mut node.client().await, Request::named(Method::GET, "/v1/picture", of)).await.unwrap()
}

#[tokio::test]
async fn a_refused_request_leaves_the_claim_with_its_holder() {
    let node = leader().await;
    let mut client = node.client().await;
    let taken = ask(&mut client, act("job", "take", 1, 600_000)).await.unwrap();
    for (request, code) in [
        (act("job", "take", 2, 600_000), "taken"),
        (act("job", "renew", 1, 0), "usage"),
        (act("job", "done", 1, 0).with("done_for_ms", 999), "usage"),
        (act("free", "renew", 1, 600_000), "lost"),
        (act(&"x".repeat(256), "take", 1, 600_000), "key_length"),
    ] {
        assert_eq!(ask(&mut client, request).await.unwrap_err().code, code);
    }
    assert_eq!(ask(&mut client, act("job", "renew", 1, 600_000)).await.unwrap(), taken);
}

#[tokio::test]
async fn only_the_release_of_paths_ignores_an_invalid_ttl() {
    let node = leader().await;
    let mut client = node.client().await;
    let reserve = |action: &str, nonce: u64, ttl_ms: u64| {
        let body = json!({ "action": action, "nonce": nonce, "ttl_ms": ttl_ms, "paths": ["src"] });
        Request::named(Method::POST, "/v1/reservations", "app").json(&body)
    };

    assert_eq!(ask(&mut client, reserve("take", 1, 999)).await.unwrap_err().code, "usage");
    ask(&mut client, reserve("take", 1, 600_000)).await.unwrap();
    assert_eq!(ask(&mut client, reserve("renew", 1, 999)).await.unwrap_err().code, "usage");

    ask(&mut client, reserve("release", 1, 999)).await.unwrap();
    ask(&mut client, reserve("take", 2, 600_000)).await.unwrap();
}

#[tokio::test]
async fn an_update_holds_the_lock_of_its_key_until_it_has_written() {
    let node = leader().await;
    let begin = || Request::named(Method::GET, "/v1/updates", "plan");
    let mut first = node.client().await.events(begin()).await.unwrap();
    let begun: Value = serde_json::from_str(&first.next().await.unwrap()).unwrap();
    assert_eq!(begun["value"], Value::Null);

    let impatient = node.client().await.events(begin().header("prefer", "wait=1")).await;
    assert_eq!(impatient.err().unwrap().code, "taken");

    let id = begun["id"].as_str().unwrap();
    let commit = Request::named(Method::PUT, "/v1/updates", "plan").with("id", id);
    ask(&mut node.client().await, commit.body("edited")).await.unwrap();

    let mut second = node.client().await.events(begin()).await.unwrap();
    let begun: Value = serde_json::from_str(&second.next().await.unwrap()).unwrap();
    assert_eq!(begun["value"], "edited");
}

#[tokio::test]
async fn a_conditional_deletion_does_not_wait_for_the_update_of_its_own_caller() {
    let node = leader().await;
    node.mesh.set("plan", "old").await.unwrap();
    let begin = Request::named(Method::GET, "/v1/updates", "plan");
    let mut update = node.client().await.events(begin).await.unwrap();
    let begun: Value = serde_json::from_str(&update.next().await.unwrap()).unwrap();

    let mut client = node.client().await;
    let delete = Request::named(Method::DELETE, "/v1/keys", "plan").header("if-match", "*");
    ask(&mut client, delete).await.unwrap();

    let id = begun["id"].as_str().unwrap();
    let commit = Request::named(Method::PUT, "/v1/updates", "plan").with("id", id);
    assert_eq!(ask(&mut client, commit.body("edited")).await.unwrap_err().code, "lost");
    assert_eq!(node.mesh.get("plan").await, Ok(None));
}

#[tokio::test]
async fn an_update_without_its_lock_writes_nothing() {
    let node = leader().await;
    let mut client = node.client().await;

    let commit = Request::named(Method::PUT, "/v1/updates", "plan").with("id", "unknown");
    let refused = ask(&mut client, commit.body("edited")).await.unwrap_err();
    assert_eq!(refused.code, "lost");
    assert!(refused.help.contains("begin the update again"), "{refused:?}");

    let read = Request::named(Method::GET, "/v1/keys", "plan");
    assert_eq!(ask(&mut client, read).await.unwrap_err().code, "not_found");
}

#[tokio::test]
async fn the_page_gets_held_claims_before_done_ones() {
    let node = leader().await;
    let mut client = node.client().await;
    for (name, action) in [("a", "take"), ("a", "done"), ("b", "take")] {
        ask(&mut client, act(name, action, 1, 600_000)).await.unwrap();
    }
    let all = picture(&node, "claims").await;
    assert_eq!((&all["held"], &all["done"], &all["problem"]), (&json!(1), &json!(1), &json!(null)));
    assert_eq!((&all["claims"][0]["name"], &all["claims"][1]["name"]), (&json!("b"), &json!("a")));
}

#[tokio::test]
async fn the_page_gets_the_queue_with_a_running_task_first() {
    let node = leader().await;
    node.mesh.queue("idle").add(NewTask::new("one")).await.unwrap();
    let id = node.mesh.queue("running").add(NewTask::new("two")).await.unwrap();
    let _attempt = node.mesh.queue("running").take().await.unwrap();
    let all = picture(&node, "queues").await;
    let first = &all["queues"][0];
    assert_eq!((&all["total"], &first["queue"]["name"]), (&json!(2), &json!("running")));
    assert_eq!(first["tasks"][0]["id"], id);
}

#[tokio::test]
async fn without_leaders_the_page_gets_the_reason_and_no_error() {
    let node = Node::start().await;
    for of in ["claims", "queues"] {
        let all = picture(&node, of).await;
        assert_eq!(all[of], json!([]));
        assert!(all["problem"].as_str().unwrap().contains("leaders"), "{all}");
    }
}

#[tokio::test]
async fn the_id_of_an_update_writes_no_other_key() {
    let node = leader().await;
    let begin = Request::named(Method::GET, "/v1/updates", "plan");
    let mut update = node.client().await.events(begin).await.unwrap();
    let begun: Value = serde_json::from_str(&update.next().await.unwrap()).unwrap();
    let commit = |key| {
        let id = begun["id"].as_str().unwrap();
        Request::named(Method::PUT, "/v1/updates", key).with("id", id).body("edited")
    };
    let mut client = node.client().await;

    assert_eq!(ask(&mut client, commit("other")).await.unwrap_err().code, "lost");
    assert_eq!(node.mesh.get("other").await, Ok(None));
    ask(&mut client, commit("plan")).await.unwrap();
}
