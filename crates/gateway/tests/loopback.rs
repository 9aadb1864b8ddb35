//! The interface on a TCP port: who gets an answer, and for how long a request waits.

use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use knhk_mesh_gateway::operations::{GetPageAs, RevokeToken};
use knhk_mesh_gateway::{Access, Loopback, Served};
use knhk_mesh_testkit::InTime;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::{self, client::IntoClientRequest};

use crate::Node;
use crate::virtual_mesh::limit_jumps;

async fn start() -> (Node, Access) {
    let node = Node::start().await;
    let loopback = Loopback::bind().await.unwrap();
    let access = loopback.access().clone();
    tokio::spawn(loopback.serve(node.mesh.clone().into()));
    (node, access)
}

const HOST: &str = "Host: 127.0.0.1:PORT";
const TOKEN: &str = "Authorization: Bearer TOKEN";

/// Returns the answer from its status on.
async fn send(access: &Access, request: &str, headers: &[&str]) -> String {
    let head =
        format!("{request} HTTP/1.1\r\nConnection: close\r\n{}\r\n\r\n", headers.join("\r\n"));
    let (_, port) = access.address.split_once(':').unwrap();
    let head = head.replace("PORT", port).replace("TOKEN", &access.token);
    let mut stream = TcpStream::connect(&access.address).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).in_time().await.unwrap();
    answer.split_off("HTTP/1.1 ".len())
}

#[tokio::test]
async fn another_origin_a_foreign_host_and_a_wrong_token_get_nothing() {
    let (_node, access) = start().await;
    for (headers, status) in [
        (&[HOST, TOKEN][..], "200"),
        (&["Host: localhost:PORT", TOKEN, "Origin: http://localhost:PORT"], "200"),
        (&[HOST], "401"),
        (&[HOST, "Authorization: Bearer "], "401"),
        (&[HOST, "Authorization: Bearer TOKEN0"], "401"),
        (&[TOKEN], "403"),
        (&["Host: localhost.example.org:PORT", TOKEN], "403"),
        (&[HOST, "Host: example.org", TOKEN], "403"),
        (&[HOST, TOKEN, "Origin: http://127.0.0.1:1"], "403"),
        (&[HOST, TOKEN, "Origin: null"], "403"),
    ] {
        let answer = send(&access, "GET /v1/status", headers).await;
        assert!(answer.starts_with(status), "{headers:?}: {answer}");
    }
}

#[tokio::test]
async fn the_token_gives_no_access_to_files_and_secrets() {
    let (_node, access) = start().await;
    for request in ["GET /v1/page", "POST /v1/backup", "POST /v1/leaders", "POST /v1/invitations"] {
        let answer = send(&access, request, &[HOST, TOKEN]).await;
        assert!(answer.starts_with("403") && answer.contains("socket"), "{request}: {answer}");
    }
}

#[tokio::test]
async fn an_agent_token_has_its_rights_until_it_is_revoked() {
    let mesh = knhk_mesh_testkit::on_loopback().join().await.unwrap();
    let (served, loopback) = (Served::from(mesh.clone()), Loopback::bind().await.unwrap());
    let node = Node::serving(mesh, served.clone());
    let access =
        Access { token: node.token("eve", &["write:a"]).await, ..loopback.access().clone() };
    tokio::spawn(loopback.serve(served));
    let status = async |request| send(&access, request, &[HOST, TOKEN]).await[..3].to_owned();
    assert_eq!(status("PUT /v1/keys/a").await, "200");
    assert_eq!(status("PUT /v1/keys/b").await, "403");
    assert_eq!(status("GET /v1/inbox?agent=bob").await, "403");
    node.client().await.call(RevokeToken::new("eve")).await.unwrap();
    assert_eq!(status("GET /v1/keys/a").await, "401");
}

#[tokio::test]
async fn only_the_socket_gives_out_the_tokens_that_only_look_and_that_freeze() {
    let mesh = knhk_mesh_testkit::on_loopback().join().await.unwrap();
    let loopback = Loopback::bind().await.unwrap();
    let usual = loopback.access().clone();
    let served = Served::from(mesh.clone()).with_access(usual.clone());
    let node = Node::serving(mesh, served.clone());
    tokio::spawn(loopback.serve(served));
    let page = async |rights| node.client().await.call(GetPageAs::new(rights)).await.unwrap();
    let (looks, freezes) = (page("read-only").await, page("freeze").await);
    assert_eq!(page("read-only").await.url, looks.url);
    assert!(!looks.url.contains(&usual.token) && looks.url.ends_with(&looks.token));
    // A request without a body is malformed, which is noticed only after the right.
    for (request, statuses) in [
        ("GET /v1/status", ["200", "200", "200"]),
        ("PUT /v1/keys/a", ["403", "200", "200"]),
        ("POST /v1/freezes/bob", ["403", "403", "400"]),
        ("GET /v1/page/freeze", ["403", "403", "403"]),
        ("POST /v1/invitations", ["403", "403", "403"]),
    ] {
        for (access, status) in [&looks, &usual, &freezes].into_iter().zip(statuses) {
            let answer = send(access, request, &[HOST, TOKEN]).await;
            assert!(answer.starts_with(status), "{request}: {answer}");
        }
    }
}

#[tokio::test]
async fn the_long_connection_has_the_same_checks() {
    let (_node, access) = start().await;
    let open = async |headers: &[(&'static str, &str)]| {
        let url = format!("ws://{}/v1/connection", access.address);
        let mut request = url.into_client_request().unwrap();
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        match client_async(request, TcpStream::connect(&access.address).await.unwrap()).await {
            Ok((socket, _)) => Ok(socket),
            Err(tungstenite::Error::Http(answer)) => Err(answer.status().as_u16()),
            Err(error) => panic!("{error}"),
        }
    };
    let token = ("authorization", &*format!("Bearer {}", access.token));
    assert_eq!(open(&[]).await.unwrap_err(), 401);
    assert_eq!(open(&[token, ("origin", "http://example.org")]).await.unwrap_err(), 403);
    assert_eq!(open(&[token, ("host", "example.org")]).await.unwrap_err(), 403);
    let mut socket = open(&[token]).await.unwrap();
    for (request, answer) in [("1 GET /v1/status", "1 200\n\n{"), ("2 GET /v1/page", "2 403\n\n{")]
    {
        socket.send(request.into()).await.unwrap();
        let got = socket.next().in_time().await.unwrap().unwrap().into_text().unwrap();
        assert!(got.starts_with(answer), "{got}");
    }
}

#[tokio::test]
async fn a_request_waits_for_as_long_as_its_client_says() {
    let (_node, access) = start().await;
    let ends = async |request| {
        assert!(send(&access, request, &[HOST, TOKEN]).await.starts_with("200"));
    };
    let stays = async |request, header| {
        let headers = [HOST, TOKEN, header];
        timeout(Duration::from_millis(1_500), send(&access, request, &headers)).await.unwrap_err();
    };
    tokio::join!(
        ends("GET /v1/watch"),
        ends("GET /v1/inbox?wait=true"),
        stays("GET /v1/topics/t", "Accept: text/event-stream"),
        stays("GET /v1/inbox?wait=true", "Prefer: wait=18446744073709551615"),
    );
}

#[tokio::test]
async fn a_request_whose_body_never_comes_ends_with_a_timeout() {
    let (node, access) = start().await;
    limit_jumps();
    tokio::time::pause();

    let answer = send(&access, "PUT /v1/keys/plan", &[HOST, TOKEN, "Content-Length: 5"]).await;
    assert!(answer.starts_with("409") && answer.contains(r#""code":"timeout""#), "{answer}");
    assert_eq!(node.mesh.get("plan").await, Ok(None));
}

#[tokio::test]
async fn a_fixed_port_has_to_be_on_loopback() {
    let on_all_addresses = tokio::net::TcpListener::bind("0.0.0.0:0").await.unwrap();

    let refused = Loopback::bind().await.unwrap().with_port(on_all_addresses).err().unwrap();
    assert_eq!(refused.kind(), std::io::ErrorKind::InvalidInput);
}
