//! The long connection: requests and streams beside each other, and clients that misbehave.

use futures_util::{SinkExt, StreamExt};
use knhk_mesh_gateway::operations::{GetInbox, GetKey, GetStatus, Publish, SetKey, Subscribe};
use knhk_mesh_gateway::{Code, Content, Data, Heard, MAX_BODY};
use knhk_mesh_testkit::{InTime, eventually};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{WebSocketStream, client_async};

use crate::Node;

type Socket = WebSocketStream<UnixStream>;

async fn raw(node: &Node) -> Socket {
    let stream = UnixStream::connect(&node.socket).await.unwrap();
    client_async("ws://node/v1/connection", stream).await.unwrap().0
}

async fn next(socket: &mut Socket) -> String {
    socket.next().in_time().await.unwrap().unwrap().into_text().unwrap().to_string()
}

async fn ask(socket: &mut Socket, request: &str) -> String {
    socket.send(request.into()).await.unwrap();
    next(socket).await
}

#[tokio::test]
async fn each_answer_reaches_its_call_while_others_wait() {
    let node = Node::start().await;
    let client = node.long_client().await;
    let mut reader = client.share().unwrap();
    let waiting = tokio::spawn(async move { reader.call(GetInbox::new().wait(true)).await });
    let calls = (0..200).map(|i| {
        let mut client = client.share().unwrap();
        async move {
            client.call(SetKey::new(format!("k/{i}"), format!("\n\n{i}"))).await.unwrap();
            let item = client.call(GetKey::new(format!("k/{i}"))).await.unwrap();
            assert_eq!(item.value, Some(Content::One(Data::Text(format!("\n\n{i}")))));
        }
    });
    JoinSet::from_iter(calls).join_all().await;
    let absent = client.share().unwrap().call(GetKey::new("absent")).await;
    assert_eq!(absent.unwrap_err().kind(), Code::NotFound);
    node.mesh.send(node.mesh.name(), "hello").await.unwrap();
    assert_eq!(waiting.in_time().await.unwrap().unwrap().messages.len(), 1);
}

#[tokio::test]
async fn a_stream_stops_at_its_window_and_holds_up_nothing_else() {
    let node = Node::start().await;
    let mut socket = raw(&node).await;
    assert_eq!(ask(&mut socket, "1 GET /v1/topics/t").await, "1 OPEN");
    let mut all = node.long_client().await.stream(Subscribe::new("t")).await.unwrap();
    for i in 0..100 {
        node.mesh.publish("t", format!("{i:010000}")).await.unwrap();
    }
    for _ in 0..100 {
        assert!(matches!(all.next().in_time().await.unwrap().parse().unwrap(), Heard::Message(_)));
    }
    let mut events = Vec::new();
    let mut read = 0;
    while read < 256 << 10 {
        let event = next(&mut socket).await;
        read += event.len();
        events.extend(event.contains('{').then_some(event));
    }
    assert!(ask(&mut socket, "2 GET /v1/digest").await.starts_with("2 200\n\n"));
    let after = ask(&mut socket, "1 MORE 1000000").await;
    assert!(after.starts_with("1 EVENT") && after.contains(&format!("{:010000}", events.len())));
}

#[tokio::test]
async fn a_client_that_never_reads_holds_up_nobody() {
    let node = Node::start().await;
    let mut deaf = raw(&node).await;
    assert_eq!(ask(&mut deaf, "1 GET /v1/topics/t").await, "1 OPEN");
    deaf.send("1 MORE 1000000000".into()).await.unwrap();
    for id in 2..1_000 {
        deaf.feed(format!("{id} GET /v1/status").into()).await.unwrap();
    }
    deaf.flush().await.unwrap();
    let mut client = node.long_client().await;
    let mut events = client.share().unwrap().stream(Subscribe::new("t")).await.unwrap();
    for _ in 0..100 {
        client.call(Publish::new("t", vec![b'x'; 50_000])).await.unwrap();
        assert!(matches!(
            events.next().in_time().await.unwrap().parse().unwrap(),
            Heard::Message(_)
        ));
    }
}

#[tokio::test]
async fn a_wrong_request_gets_an_error_and_a_wrong_message_ends_only_its_connection() {
    let node = Node::start().await;
    let mut client = node.long_client().await;
    let mut socket = raw(&node).await;
    assert!(ask(&mut socket, "1 GET /v2").await.contains("no_such_path"));
    assert!(ask(&mut socket, "2 PUT /v1/status").await.contains("does not support PUT"));
    let too_large = Message::binary(vec![b'1'; MAX_BODY + 9_000]);
    for (wrong, code) in
        [("hello".into(), 1002), ("0 GET /v1/status".into(), 1002), (too_large, 1009)]
    {
        let mut socket = raw(&node).await;
        // The node does not read a message that is too large.
        let _ = socket.get_mut().write_all(&frame(&Message::into_data(wrong))).await;
        let Message::Close(Some(why)) = socket.next().in_time().await.unwrap().unwrap() else {
            panic!()
        };
        assert_eq!(u16::from(why.code), code, "{why}");
    }
    client.call(GetStatus::new()).await.unwrap();
}

#[tokio::test]
async fn reads_are_refused_while_too_many_answers_are_unread() {
    let node = Node::start().await;
    node.mesh.set("k", vec![b'x'; 64_000]).await.unwrap();
    let mut last = node.mesh.watch("last").await.unwrap();
    let mut socket = raw(&node).await;
    for id in 1..1_000 {
        socket.feed(format!("{id} GET /v1/keys/k").into()).await.unwrap();
    }
    socket.send("1000 PUT /v1/keys/last\n\nv".into()).await.unwrap();
    last.next().in_time().await.unwrap().unwrap();
    let mut refused = 0;
    for _ in 0..1_000 {
        let answer = next(&mut socket).await;
        assert!(answer.contains(" 200") || answer.contains("retry_after_ms"), "{answer}");
        refused += usize::from(answer.contains("retry_after_ms"));
    }
    assert!(refused > 0, "64 MB of answers waited");
    assert!(ask(&mut socket, "1001 GET /v1/keys/k").await.starts_with("1001 200"));
}

/// A binary frame whose mask is zero.
fn frame(payload: &[u8]) -> Vec<u8> {
    [&[0x82, 0xff][..], &(payload.len() as u64).to_be_bytes(), &[0; 4], payload].concat()
}

#[tokio::test]
async fn a_connection_refuses_more_than_its_share_until_it_cancels() {
    let node = Node::start().await;
    let mut socket = raw(&node).await;
    for id in 1..=1_024 {
        socket.feed(format!("{id} GET /v1/inbox?wait=true").into()).await.unwrap();
    }
    assert!(
        ask(&mut socket, "1025 GET /v1/digest").await.starts_with("1025 429\nretry-after: 1\n\n")
    );
    socket.send("5 CANCEL".into()).await.unwrap();
    assert!(ask(&mut socket, "1026 GET /v1/digest").await.starts_with("1026 200"));
}

#[tokio::test]
async fn calls_and_streams_end_with_the_server() {
    let node = Node::start().await;
    let mut client = node.long_client().await;
    let mut events = client.share().unwrap().stream(Subscribe::new("t")).await.unwrap();
    drop(node);
    assert_eq!(events.next().in_time().await.unwrap_err().kind(), Code::Unreachable);
    assert_eq!(client.call(GetStatus::new()).await.unwrap_err().kind(), Code::Unreachable);
    assert!(client.share().is_none());
}

#[tokio::test]
async fn the_last_requests_of_a_client_that_is_gone_are_carried_out() {
    let node = Node::start().await;
    node.mesh.send(node.mesh.name(), "hello").await.unwrap();
    node.mesh.until_unread().in_time().await.unwrap();
    let letter = node.mesh.unread().await.unwrap().0[0].id;
    let mut socket = raw(&node).await;
    // These refusals fill the outgoing queue, so a write fails before the removal is read.
    for id in 1..50 {
        socket.feed(format!("{id} GET /none").into()).await.unwrap();
    }
    socket.send(format!("50 DELETE /v1/inbox/{letter}").into()).await.unwrap();
    drop(socket);
    eventually(|| async { node.mesh.unread().await.unwrap().0.is_empty() }).await;
}

#[tokio::test]
async fn a_ping_gets_its_pong_and_a_pong_is_ignored() {
    let node = Node::start().await;
    let mut socket = raw(&node).await;

    socket.send(Message::Pong("unasked".into())).await.unwrap();
    socket.send(Message::Ping("there?".into())).await.unwrap();
    assert_eq!(socket.next().in_time().await.unwrap().unwrap(), Message::Pong("there?".into()));
}
