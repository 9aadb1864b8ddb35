//! Agents that clients attach.

use std::time::Duration;

use knhk_mesh_gateway::{Client, Method, Request};
use knhk_mesh_testkit::{TIMEOUT, within};
use serde_json::{Value, json};

use crate::{Node, ask};

fn put(body: &Value) -> Request {
    Request::new(Method::PUT, "/v1/agents/coder").json(body)
}

async fn listed(client: &mut Client) -> Value {
    ask(client, Request::new(Method::GET, "/v1/agents")).await.unwrap()["agents"][0].clone()
}

#[tokio::test]
async fn an_attached_agent_sleeps_until_it_is_renewed_and_survives_a_wrong_update() {
    let node = Node::start().await;
    let client = &mut node.client().await;
    let first = json!({ "skills": ["rust"], "state": "working", "note": "n", "ttl_ms": 1.0 });
    let attached = ask(client, put(&first)).await.unwrap();
    within(TIMEOUT, async || match listed(client).await {
        agent if agent["state"] == "asleep" => Ok(()),
        agent => Err(format!("it is not asleep: {agent}")),
    })
    .await;

    ask(client, put(&json!({ "skills": ["no name"] }))).await.unwrap_err();
    assert_eq!(listed(client).await["state"], "asleep");

    ask(client, put(&json!({ "ttl_ms": 50 }))).await.unwrap();
    ask(client, put(&json!({}))).await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    for field in ["skills", "state", "note"] {
        assert_eq!(listed(client).await[field], attached[field]);
    }

    ask(client, put(&json!({ "skills": ["go"] }))).await.unwrap();
    assert_eq!(listed(client).await["skills"], json!(["go"]));
    ask(client, Request::new(Method::DELETE, "/v1/agents/coder")).await.unwrap();
    assert_eq!(listed(client).await, Value::Null);
}

#[tokio::test]
async fn a_time_may_be_a_text_with_units() {
    let node = Node::start().await;
    let mut client = node.client().await;
    for (time, is_right) in [("1.5h", true), ("7d", true), ("soon", false), ("1h30", false)] {
        let attach =
            Request::named(Method::PUT, "/v1/agents", "a").json(&json!({ "ttl_ms": time }));
        let set = Request::named(Method::PUT, "/v1/keys", "k").with("ttl_ms", time).body("v");
        for request in [attach, set] {
            let refused = ask(&mut client, request).await.err();
            let advises =
                refused.map(|error| error.code == "usage" && error.message.contains("7d"));
            assert_eq!(advises, (!is_right).then_some(true), "{time}");
        }
    }
}
