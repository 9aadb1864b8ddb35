//! Messages over the interface.

use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::TIMEOUT;
use serde_json::{Value, json};

use crate::{Node, ask};

#[tokio::test]
async fn messages_are_published_and_heard_with_their_sender() {
    let node = Node::start().await;
    let mut client = node.client().await;
    let topic = |method, topic| Request::named(method, "/v1/topics", topic);
    let written = ask(&mut client, topic(Method::POST, "a b/old").body("one")).await.unwrap();
    assert_eq!((&written["key"], &written["seq"]), (&json!("a b/old"), &json!(0)));
    let from_start = topic(Method::GET, "a b/*").with("since_ms", 60_000);
    let mut events = node.client().await.events(from_start).await.unwrap();
    ask(&mut client, topic(Method::POST, "other").body("not heard")).await.unwrap();
    ask(&mut client, topic(Method::POST, "a b/new").body(vec![0xff])).await.unwrap();
    for (topic, message) in [("a b/old", json!("one")), ("a b/new", json!({ "base64": "/w==" }))] {
        let event = tokio::time::timeout(TIMEOUT, events.next()).await;
        let event: Value = serde_json::from_str(&event.unwrap().unwrap()).unwrap();
        assert_eq!((&event["topic"], &event["message"]), (&json!(topic), &message));
        assert_eq!(event["sender"], node.mesh.node_id().to_string());
        assert_eq!(event["sender_name"], node.mesh.name());
        assert!(event["at_ms"].as_u64() > Some(1_700_000_000_000), "{event}");
    }
    let refused = ask(&mut client, Request::new(Method::POST, "/v1/topics/")).await.unwrap_err();
    assert_eq!(refused.code, "key_length");
}

#[tokio::test]
async fn a_batch_of_messages_keeps_its_order_and_one_wrong_topic_refuses_all() {
    let node = Node::start().await;
    let mut client = node.client().await;
    let batch =
        |entries| Request::new(Method::POST, "/v1/topics").json(&json!({ "entries": entries }));
    let all = Request::named(Method::GET, "/v1/topics", "news/*").with("since_ms", 60_000);
    let mut events = node.client().await.events(all).await.unwrap();
    let refused = ask(&mut client, batch(json!([["news/a", "lost"], ["news/*", "x"]]))).await;
    assert_eq!(refused.unwrap_err().code, "topic_name");
    let written = ask(&mut client, batch(json!([["news/b", "one"], ["news/a", "two"]]))).await;
    assert_eq!(written.unwrap()["count"], 2);
    for message in ["one", "two"] {
        let event = tokio::time::timeout(TIMEOUT, events.next()).await;
        let event: Value = serde_json::from_str(&event.unwrap().unwrap()).unwrap();
        assert_eq!(event["message"], message);
    }
}
