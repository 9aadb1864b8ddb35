//! Streams that go on after `Last-Event-ID`, over HTTP and over the long connection.

use std::time::Duration;

use knhk_mesh_gateway::operations::{Subscribe, WatchKeys};
use knhk_mesh_gateway::{Client, EventStream};
use knhk_mesh_testkit::InTime;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use crate::Node;

async fn connect(node: &Node, is_long: bool) -> Client {
    if is_long { node.long_client().await } else { node.client().await }
}

/// Reads `count` events, and returns a word for each and the last id.
async fn read<T>(mut events: EventStream<T>, count: usize) -> (String, String) {
    let mut words = Vec::new();
    for _ in 0..count {
        let event: Value = events.next().in_time().await.unwrap().text().parse().unwrap();
        words.push(match event.get("missed").or(event.get("lagged")) {
            Some(number) => format!("gap:{number}"),
            None if event.get("topic").is_some() => event["message"].as_str().unwrap().into(),
            None => format!("{}={}", event["key"].as_str().unwrap(), event["value"]),
        });
    }
    (words.join(" "), events.last_id().unwrap().into())
}

#[tokio::test]
async fn a_subscription_goes_on_exactly_where_it_was() {
    for is_long in [false, true] {
        let node = Node::start().await;
        let open = async |id: &str| {
            let client = connect(&node, is_long).await.resume(id);
            client.stream(Subscribe::new("t/*").since_ms(60_000)).await.unwrap()
        };
        let events = open("").await;
        let messages = [("t/a", "1"), ("other", "x"), ("t/b", "2"), ("t/a", "3")];
        node.mesh.publish_many(messages).await.unwrap();
        let (first, id) = read(events, 1).await;
        node.mesh.publish("t/c", "4").await.unwrap();
        let (second, later) = read(open(&id).await, 3).await;
        assert_eq!([first, second], ["1", "2 3 4"]);
        let events = open(&later).await;
        node.mesh.publish("t/c", "5").await.unwrap();
        assert_eq!(read(events, 1).await.0, "5");
        assert_eq!(read(open(&id).await, 4).await.0, "2 3 4 5", "an id can be used again");
    }
}

#[tokio::test]
async fn a_subscription_reports_a_gap_where_it_cannot_go_on_exactly() {
    let node = Node::start().await;
    let open = async |node: &Node, id: &str| {
        let client = node.long_client().await.resume(id);
        client.stream(Subscribe::new("t").since_ms(60_000)).await.unwrap()
    };
    for text in ["1", "2"] {
        node.mesh.publish("t", text).await.unwrap();
        // The rest of a gap is found by the time of the messages.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let (_, amid_history) = read(open(&node, "").await, 1).await;
    let (words, id) = read(open(&node, &amid_history).await, 2).await;
    assert_eq!(words, "gap:0 2");

    let mut others = node.mesh.subscribe("other").await.unwrap();
    for _ in 0..280 {
        node.mesh.publish("other", [0; 64_000]).await.unwrap();
        others.next().in_time().await.unwrap().unwrap();
    }
    node.mesh.publish("t", "3").await.unwrap();
    assert_eq!(read(open(&node, &id).await, 2).await.0, "gap:0 3");

    let restarted = Node::start().await;
    for id in [&*id, "nonsense", "1-ffffffffffffffff-ffffffffffffffff-ffffffffffffffff"] {
        let events = open(&restarted, id).await;
        restarted.mesh.publish("t", "new").await.unwrap();
        assert_eq!(read(events, 2).await.0, "gap:0 new");
    }
}

#[tokio::test]
async fn a_watch_goes_on_with_what_has_changed_or_reports_a_gap() {
    for is_long in [false, true] {
        let node = Node::start().await;
        let open = async |node: &Node, id: &str| {
            let client = connect(node, is_long).await.resume(id);
            client.stream(WatchKeys::new().prefix("k").existing(true)).await.unwrap()
        };
        node.mesh.set_many([("k1", "a"), ("k2", "a")], None).await.unwrap();
        let (words, amid_existing) = read(open(&node, "").await, 1).await;
        assert_eq!(words, r#"k1="a""#);
        node.mesh.delete("k1").await.unwrap();
        let (words, id) = read(open(&node, &amid_existing).await, 2).await;
        assert_eq!(words, r#"k1=null k2="a""#);
        node.mesh.set_many([("k3", "a"), ("other", "a"), ("k4", "a")], None).await.unwrap();
        let (first, id) = read(open(&node, &id).await, 1).await;
        let mut both = [first, read(open(&node, &id).await, 1).await.0];
        // The changes of one frame come in any order.
        both.sort();
        assert_eq!(both, [r#"k3="a""#, r#"k4="a""#]);

        let restarted = Node::start().await;
        let events = open(&restarted, &id).await;
        restarted.mesh.set("k5", "a").await.unwrap();
        assert_eq!(read(events, 2).await.0, r#"gap:0 k5="a""#);
    }
}

#[tokio::test]
async fn an_idle_stream_tells_its_position_and_that_it_lives() {
    let node = Node::start().await;
    let mut stream = UnixStream::connect(&node.socket).await.unwrap();
    let request = b"GET /v1/topics/t HTTP/1.1\r\nHost: node\r\nLast-Event-ID: lost\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut lines = BufReader::new(stream).lines();
    let mut until = async |start: &str| loop {
        let line = lines.next_line().in_time().await.unwrap().unwrap();
        if let Some(rest) = line.strip_prefix(start) {
            break rest.to_owned();
        }
    };
    let before_gap = until("id: ").await;
    assert_eq!(until("data: ").await, r#"{"missed":0,"sender":null}"#);
    let after_gap = until("id: ").await;
    let again = node.client().await.resume(&before_gap).stream(Subscribe::new("t")).await;
    assert_eq!(read(again.unwrap(), 1).await.0, "gap:0", "an unread gap is reported again");
    node.mesh.publish("other", "x").await.unwrap();
    tokio::time::pause();
    assert_ne!(until("id: ").await, after_gap);
    until(":").await;
}
