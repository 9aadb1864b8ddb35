//! What many or slow clients can do to a node: nothing.

use std::time::Duration;

use knhk_mesh_gateway::{Client, Error, Event, Method, Request};
use knhk_mesh_testkit::{InTime, TIMEOUT, eventually, within};

use crate::{Node, ask};

fn status() -> Request {
    Request::new(Method::GET, "/v1/status")
}

fn watch() -> Request {
    Request::new(Method::GET, "/v1/watch").with("existing", true)
}

#[tokio::test]
async fn a_slow_watcher_holds_up_nobody_and_gets_the_newest_value() {
    let node = Node::start().await;
    node.mesh.set("k", "exists").await.unwrap();
    let mut events = node.client().await.events(watch()).await.unwrap();
    let first: Event = serde_json::from_str(&events.next().in_time().await.unwrap()).unwrap();
    assert!(matches!(first, Event::Changed(item) if item.key == b"k"[..].into()));
    // More than all buffers on the way to the watcher hold.
    for i in 0..1_000 {
        node.mesh.set("k", format!("{i:0900}")).await.unwrap();
    }
    let newest = format!("{:0900}", 999);
    let mut seen = 0;
    while !events.next().in_time().await.unwrap().contains(&newest) {
        seen += 1;
    }
    assert!(seen < 999, "every value was kept for it");
}

#[tokio::test]
async fn watches_leave_room_for_requests_and_end_with_their_clients() {
    let node = Node::with_limit(32).await;
    let shared = node.long_client().await;
    let mut watches = Vec::new();
    let refused = loop {
        match shared.share().unwrap().events(watch()).await {
            Ok(events) => watches.push(events),
            Err(error) => break error,
        }
    };
    assert_eq!((refused.code.as_str(), watches.len()), ("busy", 128));
    let problems =
        async || ask(&mut node.client().await, status()).await.unwrap()["problems"].take();
    assert!(problems().await[0]["message"].as_str().unwrap().contains("streams (128 of 128)"));
    let ready = ask(&mut node.client().await, Request::new(Method::GET, "/v1/ready")).await;
    assert_eq!(ready.unwrap()["problems"][0]["code"], "quota", "a warning leaves it ready");
    drop(watches);
    within(TIMEOUT, async || {
        let problem = problems().await[0].clone();
        if !problem.is_null() {
            return Err(problem.to_string());
        }
        node.client().await.events(watch()).await.map_err(|error| error.message)
    })
    .await;
}

#[tokio::test]
async fn waiting_connections_beyond_their_limit_are_refused_and_others_are_served() {
    let node = Node::with_limit(300).await;
    let mut held = vec![];
    for _ in 0..299 {
        held.push(node.client().await.events(watch()).await.unwrap());
    }
    let long = node.long_client().await;
    let refused = node.client().await.events(watch()).await.unwrap_err();
    assert_eq!(refused.message, "this node has reached its limit of 300 connections of agents");
    let refused_long = Client::connect_long(&node.socket).await.unwrap_err();
    assert_eq!(refused_long.downcast::<Error>().unwrap(), refused);
    let problem = ask(&mut node.client().await, status()).await.unwrap()["problems"][0].take();
    assert!(problem["message"].as_str().unwrap().contains("connections of agents (300 of 300)"));
    drop(long);
    eventually(|| async { Client::connect_long(&node.socket).await.is_ok() }).await;
}

#[tokio::test]
async fn short_connections_beyond_the_limit_wait_for_their_turn() {
    let node = Node::start().await;
    let mut held = Vec::new();
    for _ in 0..256 {
        let mut client = node.client().await;
        ask(&mut client, status()).await.unwrap();
        held.push(client);
    }
    let mut late = node.client().await;
    let mut answer = std::pin::pin!(ask(&mut late, status()));
    let early = tokio::time::timeout(Duration::from_millis(200), &mut answer).await;
    assert!(early.is_err(), "it had to wait");
    held.pop();
    answer.await.unwrap();
}
