//! The debug log of refused requests: who was refused and why, without secrets, at a bounded rate.

use futures_util::{SinkExt, StreamExt};
use knhk_mesh_gateway::operations::{GetKey, GetStatus, RevokeToken};
use knhk_mesh_gateway::{Loopback, MAX_BODY, Served};
use knhk_mesh_testkit::refusals::{SECRET, capture, logged_once, take_lines};
use knhk_mesh_testkit::{InTime, on_loopback};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::Instant;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::Node;

/// Sends one request, and waits until the server has closed the connection.
async fn send(mut stream: impl AsyncRead + AsyncWrite + Unpin, line: &str, head: &str, body: &str) {
    let length = body.len();
    let request = format!(
        "{line} HTTP/1.1\r\nconnection: close\r\ncontent-length: {length}\r\n{head}\r\n\r\n{body}"
    );
    // The server need not read all of a request that it refuses.
    let _ = stream.write_all(request.as_bytes()).in_time().await;
    let _ = stream.read_to_end(&mut Vec::new()).in_time().await;
}

/// Requests that the token of `coder` with the right to write `own/*` does not get through: the
/// request line, the body, and the request and the cause in the log.
fn refused_requests() -> Vec<[String; 4]> {
    let large = SECRET.repeat(MAX_BODY / SECRET.len() + 1);
    let all = [
        ["PUT /v1/keys/k", "s3cret", "PUT /v1/keys/{", "denied: the right `write:k` is missing"],
        ["GET /v1/keys/s3cret?agent=coder&node=0", "", " as coder at node 0 ", "not_found: this"],
        ["GET /v1/keys?limit=s3cret", "", "GET /v1/keys from", "is not a valid value for limit"],
        ["GET /v1/keys?s3cret=1", "", "GET /v1/keys from", "has no parameter"],
        ["PUT /v1/agents/coder", r#"{"skills":"s3cret"}"#, "/v1/agents/{", "expected a sequence"],
        ["PUT /v1/agents/coder", r#"{"state":"`s3cret"}"#, "/v1/agents/{", "the expected JSON"],
        ["POST /v1/claims/own/c", r#"{"action":"take"}"#, "/v1/claims/{", "missing field `nonce`"],
        ["GET /v1/kyes/s3cret", "", "GET /v1/kyes/... from", "no_such_path"],
        ["GET /s3cret", "", "GET /... from", "no_such_path"],
        ["s3cret /v1/keys/s3cret", "", "... /v1/keys/{", "does not support the method"],
        ["POST /v1/backup", "{}", "POST /v1/backup", "no agent token allows this"],
        ["PUT /v1/keys/own/k", &large, "PUT /v1/keys/{", "too_large"],
    ];
    all.map(|case| case.map(String::from)).into()
}

#[tokio::test]
async fn a_refusal_over_http_is_logged_once_with_its_caller_and_cause() {
    capture();
    let node = Node::start().await;
    let token = node.token("coder", &["write:own/*", "read:*"]).await;
    let head = format!("authorization: Bearer {token}");
    let socket = || async { UnixStream::connect(&node.socket).await.unwrap() };
    let process = format!("from process {}", std::process::id());
    for [line, body, request, cause] in refused_requests() {
        send(socket().await, &line, &head, &body).await;
        let line = logged_once(&["coder (token ", "on the socket", &request, &process, &cause]);
        assert!(!line.contains(&token), "{line}");
    }
    send(socket().await, "GET /v1/call/web/s3cret?s3cret", &head, "").await;
    logged_once(&["coder (token ", "GET /v1/call/{*target} from", "`call:web` is missing"]);
    send(socket().await, "POST /", "host: node", "").await;
    logged_once(&["the owner on the socket", "POST / from", "does not support the method"]);
    send(socket().await, "GET /v1/connection", "host: node", "").await;
    logged_once(&["GET /v1/connection from", "only the handshake of a WebSocket"]);
    send(socket().await, "GET /", "s3cret without a colon", "").await;
    logged_once(&["an unknown client", &process, "invalid HTTP header"]);

    send(socket().await, "PUT /v1/keys/own/k", &head, SECRET).await;
    node.client().await.call(GetStatus::new()).await.unwrap();
    assert_eq!(take_lines(), [""; 0]);
}

#[tokio::test]
async fn a_refusal_on_the_long_connection_is_logged_once_with_its_caller_and_cause() {
    capture();
    let node = Node::start().await;
    let token = node.token("coder", &["write:own/*", "read:*"]).await;
    let connect = || async {
        let mut request = "ws://node/v1/connection".into_client_request().unwrap();
        request.headers_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        client_async(request, UnixStream::connect(&node.socket).await.unwrap()).await.unwrap().0
    };
    let mut socket = connect().await;
    for (id, [line, body, request, cause]) in (1..).zip(refused_requests()) {
        socket.send(format!("{id} {line}\n\n{body}").into()).await.unwrap();
        socket.next().in_time().await.unwrap().unwrap();
        let line = logged_once(&["coder (token ", "on the socket", &request, &cause]);
        assert!(!line.contains(&token), "{line}");
    }
    socket.send(SECRET.into()).await.unwrap();
    assert!(socket.next().in_time().await.unwrap().unwrap().is_close());
    logged_once(&["coder (token ", "the connection from process", "a message is malformed"]);
    while let Some(Ok(_)) = socket.next().in_time().await {}

    // A client that exits without a Close frame is not refused.
    let mut socket = connect().await;
    socket.get_mut().shutdown().await.unwrap();
    while let Some(Ok(_)) = socket.next().in_time().await {}
    assert_eq!(take_lines(), [""; 0]);

    let mut socket = connect().await;
    node.client().await.call(RevokeToken::new("coder")).await.unwrap();
    while let Some(Ok(_)) = socket.next().in_time().await {}
    logged_once(&["coder (token ", "the connection from process", "its token is revoked"]);
}

#[tokio::test]
async fn a_refusal_on_loopback_names_the_token_and_the_port_of_the_client() {
    capture();
    let served = Served::from(on_loopback().join().await.unwrap());
    let loopback = Loopback::bind().await.unwrap();
    let access = loopback.access().clone();
    tokio::spawn(loopback.serve(served));
    let host = format!("host: {}", access.address);
    let with = |token: &str| format!("{host}\r\nauthorization: Bearer {token}");
    let other_origin = format!("{}\r\norigin: http://s3cret.example", with(&access.token));
    for (head, caller, cause) in [
        (host.clone(), "no token on loopback", "unauthorized: the token is missing or wrong"),
        (with(SECRET), "a wrong token on loopback", "unauthorized"),
        (with("knhka1s3cret"), "an invalid agent token on loopback", "revoked or expired"),
        ("host: s3cret.example".into(), "no token on loopback", "the Host or Origin"),
        (other_origin, "the node's token on loopback", "the Host or Origin"),
        (with(&access.token), "the node's token on loopback", "only available on the node's"),
    ] {
        let stream = TcpStream::connect(&access.address).await.unwrap();
        let request = format!("GET /v1/page from {}", stream.local_addr().unwrap());
        send(stream, "GET /v1/page", &head, "").await;
        assert!(!logged_once(&[caller, &request, cause]).contains(&access.token));
    }
}

#[tokio::test]
async fn a_flood_of_refusals_is_bounded_and_does_not_hide_another_caller() {
    capture();
    let node = Node::start().await;
    let token = node.token("coder", &["write:own/*"]).await;
    let mut flooder = node.long_client().await;
    let began = Instant::now();
    for _ in 0..1_000 {
        flooder.call(GetKey::new("absent")).await.unwrap_err();
    }
    let allowed = 50 + began.elapsed().as_millis() as usize / 100;
    assert!((50..=allowed).contains(&take_lines().len()));

    let socket = UnixStream::connect(&node.socket).await.unwrap();
    send(socket, "PUT /v1/keys/k", &format!("authorization: Bearer {token}"), "").await;
    logged_once(&["coder (token ", "denied"]);
}
