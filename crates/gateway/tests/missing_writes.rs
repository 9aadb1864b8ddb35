//! What a client gets if the earlier writes of a sender cannot be had.

use std::time::Duration;

use knhk_mesh::admission::Grant;
use knhk_mesh::tasks::NewTask;
use knhk_mesh::{Mesh, Rights};
use knhk_mesh_gateway::{Client, Error, Method, Request};
use knhk_mesh_testkit::{agree, eventually, on_loopback, withhold_records};
use serde_json::{Value, json};

use crate::{Node, ask};

/// The only voter, `ada`, and the member `bob`, whose last write reaches nobody.
async fn with_stranded_write() -> (Node, Mesh) {
    let ada = Node::founder().await;
    let rights = ["write:*", "send:*", "claim:*", "add:*"].map(|text| text.parse().unwrap());
    let invitation = ada.mesh.invite_limited(Grant::default(), Rights::only(rights).unwrap()).await;
    let bob = on_loopback().name("bob").invitation(invitation.unwrap()).join().await.unwrap();
    for node in [&ada.mesh, &bob] {
        eventually(|| async { node.versions().await.unwrap().mesh >= 8 }).await;
    }
    agree(&[ada.mesh.clone(), bob.clone()]).await;

    withhold_records(&bob).await;
    bob.set("draft", "stranded").await.unwrap();
    (ada, bob)
}

/// Repeats a request while the node is still fetching the writes, as the clients do.
async fn ask_until_decided(
    client: &mut Client,
    request: impl Fn() -> Request,
) -> Result<Value, Error> {
    loop {
        match ask(client, request()).await {
            Err(error) if error.code == "busy" => {}
            answer => return answer,
        }
    }
}

#[tokio::test]
async fn a_message_and_a_task_name_the_node() {
    let (ada, bob) = with_stranded_write().await;
    let mut client = ada.client().await;
    bob.send("ada", "ready").await.unwrap();
    bob.queue("q").add(NewTask::new("review")).await.unwrap();

    let inbox = Request::new(Method::GET, "/v1/inbox").with("wait", true);
    let unread = ask(&mut client, inbox).await.unwrap();
    assert_eq!(unread["messages"][0]["missing_writes"], "bob", "{unread}");

    let take = || Request::new(Method::POST, "/v1/attempts/q").json(&json!({ "nonce": 1 }));
    let taken = ask_until_decided(&mut client, take).await.unwrap();
    assert_eq!(taken["task"]["missing_writes"], "bob", "{taken}");
}

#[tokio::test]
async fn a_lock_fails_with_the_name_of_the_node_until_it_is_reopened() {
    let (ada, bob) = with_stranded_write().await;
    let mut client = ada.client().await;
    bob.claim("lock", Duration::from_secs(600)).await.unwrap().release().await.unwrap();

    let take = |nonce: u64| {
        let body = json!({ "action": "take", "nonce": nonce, "ttl_ms": 600_000 });
        Request::named(Method::POST, "/v1/claims", "lock").json(&body)
    };
    let refused = ask_until_decided(&mut client, || take(1)).await.unwrap_err();
    assert_eq!(refused.code, "unavailable");
    assert_eq!(refused.details["missing_writes"], "bob");

    eventually(|| async { ada.mesh.claims("lock").await.unwrap().is_empty() }).await;
    ask(&mut client, Request::named(Method::DELETE, "/v1/claims", "lock")).await.unwrap();
    ask_until_decided(&mut client, || take(2)).await.unwrap();
}
