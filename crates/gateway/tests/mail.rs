//! Direct messages over the interface.

use std::time::Duration;

use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::{InTime, eventually};
use serde_json::json;

use crate::{Node, ask};

fn inbox() -> Request {
    Request::new(Method::GET, "/v1/inbox")
}

fn send(address: &str, text: &str) -> Request {
    Request::named(Method::POST, "/v1/mail", address).body(text.to_owned())
}

#[tokio::test]
async fn a_message_stays_in_the_inbox_until_it_is_removed() {
    let node = Node::start().await;
    let (name, id) = (node.mesh.name(), node.mesh.node_id().to_string());
    let mut client = node.client().await;
    let sent = ask(&mut client, send(name, "one")).await.unwrap();
    let to_agent = send(&format!("eve@{id}"), "two").with("agent", "adam");
    ask(&mut client, to_agent).await.unwrap();
    let of_eve = || inbox().with("agent", "eve").with("wait", true);
    let answer = ask(&mut client, of_eve()).await.unwrap();
    assert_eq!(answer["left"], 0);
    let message = &answer["messages"][0];
    for (field, value) in [
        ("sender", json!(id)),
        ("sender_name", json!(name)),
        ("sender_agent", json!("adam")),
        ("agent", json!("eve")),
        ("message", json!("two")),
    ] {
        assert_eq!(message[field], value, "{message}");
    }
    assert!(message["at_ms"].as_u64() > Some(1_700_000_000_000), "{message}");
    assert_eq!(ask(&mut client, of_eve()).await.unwrap(), answer, "nobody has removed it");
    let remove = Request::named(Method::DELETE, "/v1/inbox", message["id"].as_str().unwrap());
    ask(&mut client, remove.with("agent", "eve")).await.unwrap();
    let left = ask(&mut client, inbox()).await.unwrap();
    assert_eq!(left["messages"].as_array().unwrap().len(), 1, "{left}");
    assert_eq!(left["messages"][0]["message"], "one");
    let list = ask(&mut client, Request::new(Method::GET, "/v1/mail")).await.unwrap();
    assert_eq!((&list[0]["id"], &list[0]["to_name"]), (&sent["id"], &json!(name)));
    assert_eq!(list[1]["agent"], "eve");
}

#[tokio::test]
async fn who_waits_gets_the_next_message_and_errors_say_what_is_wrong() {
    let node = Node::start().await;
    let mut client = node.client().await;
    let mut waiting = node.client().await;
    let mut answer = std::pin::pin!(ask(&mut waiting, inbox().with("wait", true)));
    let early = tokio::time::timeout(Duration::from_millis(100), &mut answer).await;
    assert!(early.is_err(), "there is no message yet");
    ask(&mut client, send(node.mesh.name(), "now")).await.unwrap();
    assert_eq!(answer.await.unwrap()["messages"][0]["message"], "now");
    for (request, code) in [
        (send("nobody", "x"), "not_found"),
        (send("a b@node", "x"), "usage"),
        (send(node.mesh.name(), &"x".repeat(64_001)), "too_large"),
        (Request::named(Method::DELETE, "/v1/inbox", "7"), "not_found"),
    ] {
        assert_eq!(ask(&mut client, request).await.unwrap_err().code, code);
    }
}

#[tokio::test]
async fn mail_to_an_agent_that_was_never_seen_is_sent_with_a_warning() {
    let node = Node::start().await;
    let mut client = node.client().await;
    let alone = ask(&mut client, send("coder@node", "x")).await.unwrap();
    assert!(alone["warning"].is_string() && alone.get("nearest").is_none(), "{alone}");
    // One has only looked into its inbox, and the other has left again.
    ask(&mut client, inbox().with("agent", "coder")).await.unwrap();
    let agent = |method| Request::named(method, "/v1/agents", "reviewer");
    ask(&mut client, agent(Method::PUT).json(&json!({ "ttl_ms": "1h30m" }))).await.unwrap();
    ask(&mut client, agent(Method::DELETE)).await.unwrap();
    for address in ["coder@node", "reviewer@NODE", "node"] {
        let sent = ask(&mut client, send(address, "x")).await.unwrap();
        assert_eq!(sent.get("warning"), None, "{address}");
    }
    for (address, nearest) in [("Coder@node", "coder@node"), ("reveiwer@node", "reviewer@node")] {
        assert_eq!(ask(&mut client, send(address, "x")).await.unwrap()["nearest"], nearest);
    }
    let waiting = ask(&mut client, inbox().with("agent", "Coder").with("wait", true)).await;
    assert_eq!(waiting.unwrap()["messages"][0]["message"], "x");
}

#[tokio::test]
async fn a_message_continues_the_trace_of_its_request() {
    const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-";
    let node = Node::founder().await;
    eventually(|| async { node.mesh.versions().await.unwrap().mesh >= 8 }).await;
    let mut client = node.client().await;

    let parent = format!("{TRACE}00f067aa0ba902b7-01");
    ask(&mut client, send("ada", "traced").header("traceparent", &parent)).await.unwrap();
    let unread = ask(&mut client, inbox().with("wait", true)).await.unwrap();
    let received = unread["messages"][0]["traceparent"].as_str();
    assert!(received.is_some_and(|it| it.starts_with(TRACE)), "{unread}");
}

#[tokio::test]
async fn a_message_returns_to_its_sender_after_the_deliveries_that_a_stream_allows() {
    let node = Node::founder().await;
    let mut client = node.client().await;
    ask(&mut client, send("eve@ada", "poison")).await.unwrap();
    let borrow = async || {
        let request = Request::new(Method::GET, "/v1/inbox/stream?agent=eve&max_deliveries=1");
        node.client().await.events(request).await.unwrap()
    };

    let mut first = borrow().await;
    assert!(first.next().in_time().await.unwrap().contains("poison"));
    drop(first);
    let _second = borrow().await;

    let unread = ask(&mut client, inbox().with("wait", true)).await.unwrap();
    let notice = unread["messages"][0]["message"].as_str().unwrap();
    assert!(notice.contains("did not finish it") && notice.ends_with(": poison"), "{notice}");
}
