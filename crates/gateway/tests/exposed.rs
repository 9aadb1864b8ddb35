//! HTTP from a client through two nodes to an exposed server. The test plays both ends on TCP.

use std::time::Duration;

use knhk_mesh::Filter;
use knhk_mesh_gateway::exposed::Exposed;
use knhk_mesh_gateway::operations::{Expose, RevokeToken};
use knhk_mesh_gateway::{Code, EventStream, Forwarder, Loopback, Served};
use knhk_mesh_testkit::refusals::{capture, logged_once};
use knhk_mesh_testkit::{InTime, agree, eventually, invited, on_loopback};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::Node;

/// The server `web` at the node ada, whose path `/a2a` is exposed, and a caller at the node bob.
struct Pair {
    ada: Node,
    bob: Node,
    server: TcpListener,
    /// The address and the path of the caller's URL, without the final slash.
    host: String,
    base: String,
    exposed: EventStream<Exposed>,
}

pub(crate) async fn read_until(socket: &mut TcpStream, end: &str) -> String {
    let mut read = Vec::new();
    while !read.ends_with(end.as_bytes()) {
        let byte = socket.read_u8().in_time().await;
        read.push(byte.unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&read))));
    }
    String::from_utf8(read).unwrap()
}

/// What arrives until the connection closes.
pub(crate) async fn rest(mut socket: TcpStream) -> String {
    let mut read = Vec::new();
    let _ = socket.read_to_end(&mut read).in_time().await;
    String::from_utf8_lossy(&read).into()
}

/// Returns the next connection and the head of its request, unless the node only reads the card.
async fn serve_one(server: &TcpListener) -> Option<(TcpStream, String)> {
    let (mut socket, _) = server.accept().in_time().await.unwrap();
    // The node gives a request for the card up after some seconds.
    socket.peek(&mut [0]).in_time().await.ok().filter(|count| *count > 0)?;
    let head = read_until(&mut socket, "\r\n\r\n").await;
    if !head.starts_with("GET /a2a/.well-known/agent-card.json ") || head.contains("-caller: ") {
        return Some((socket, head));
    }
    let card = card(&format!("http://{}/a2a", server.local_addr().unwrap()));
    let _ = socket.write_all(ok(&card).as_bytes()).await;
    None
}

/// Returns the next call. The node may read the card again at any time.
async fn accept(server: &TcpListener) -> (TcpStream, String) {
    let next = async {
        loop {
            if let Some(call) = serve_one(server).await {
                return call;
            }
        }
    };
    next.in_time().await
}

pub(crate) async fn write(socket: &mut TcpStream, text: &str) {
    socket.write_all(text.as_bytes()).await.unwrap();
}

pub(crate) fn ok(json: &Value) -> String {
    format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{json}", json.to_string().len())
}

fn body_of(response: &str) -> Value {
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

fn card(url: &str) -> Value {
    let skills = json!([{ "id": "plan" }, { "id": "book a trip" }]);
    json!({ "description": "Plans", "skills": skills, "supportedInterfaces": [{ "url": url }] })
}

pub(crate) fn forwarder(node: &Node, token: Option<String>) -> Forwarder {
    let mut forwarder = Forwarder::default();
    (forwarder.socket, forwarder.address) = (node.socket.clone(), "web".into());
    forwarder.token = token;
    forwarder
}

/// Returns the address and the path of a new URL.
pub(crate) async fn reach(forwarder: Forwarder) -> (String, String) {
    let (url, serving) = forwarder.bind().await.unwrap();
    tokio::spawn(serving);
    let (host, secret) = url.strip_prefix("http://").unwrap().split_once('/').unwrap();
    (host.into(), format!("/{}", secret.strip_suffix('/').unwrap()))
}

pub(crate) async fn send(host: &str, line: &str, more: &str) -> TcpStream {
    let mut socket = TcpStream::connect(host).await.unwrap();
    let head = format!("{line} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n{more}\r\n");
    write(&mut socket, &head).await;
    socket
}

impl Pair {
    async fn start() -> Pair {
        let ada = Node::founder().await;
        let bob = Node::of(invited(on_loopback().name("bob"), &ada.mesh).await);
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/a2a", server.local_addr().unwrap());
        let expose = Expose::new("web", url);
        let mut states = ada.client().await.stream(expose).await.unwrap();
        let has_card = async {
            loop {
                let state = states.next().await.unwrap().parse().unwrap();
                if state.problem.is_none() {
                    return state;
                }
            }
        };
        tokio::select! {
            (_, head) = accept(&server) => panic!("{head}"),
            state = has_card => assert_eq!(state.address, "web@ada"),
        }
        agree(&[ada.mesh.clone(), bob.mesh.clone()]).await;
        let (host, base) = reach(forwarder(&bob, None)).await;
        Pair { ada, bob, server, host, base, exposed: states }
    }

    async fn send(&self, method: &str, path: &str, more: &str) -> TcpStream {
        send(&self.host, &format!("{method} {}{path}", self.base), more).await
    }

    /// Returns what the client reads if the server answers a GET with `response`.
    async fn answered(&self, path: &str, response: &str) -> String {
        let client = self.send("GET", path, "").await;
        write(&mut accept(&self.server).await.0, response).await;
        rest(client).await
    }
}

#[tokio::test]
async fn the_skills_are_in_the_index_and_cards_and_redirects_name_the_callers_url() {
    let pair = Pair::start().await;
    let filter = || Filter { skill: Some("book-a-trip".into()), ..Filter::default() };
    eventually(|| async { pair.bob.mesh.find(filter()).await.unwrap().total == 1 }).await;
    let own = format!("http://localhost:{}/a2a", pair.server.local_addr().unwrap().port());
    let url = format!("http://{}{}", pair.host, pair.base);

    let response = pair.answered("//.well-known/agent-card.json", &ok(&card(&own))).await;
    assert_eq!(body_of(&response), card(&url));
    let call = json!({ "method": "GetExtendedAgentCard" }).to_string();
    let headers = format!("content-type: application/json\r\ncontent-length: {}\r\n", call.len());
    let mut client = pair.send("POST", "", &headers).await;
    write(&mut client, &call).await;
    let (mut server, _) = accept(&pair.server).await;
    read_until(&mut server, &call).await;
    write(&mut server, &ok(&json!({ "result": card(&own) }))).await;
    assert_eq!(body_of(&rest(client).await)["result"], card(&url));

    let redirect = |to| format!("HTTP/1.1 307 X\r\nlocation: {to}\r\ncontent-length: 0\r\n\r\n");
    let response = pair.answered("/old", &redirect(format!("{own}/new"))).await;
    assert!(response.contains(&format!("location: {url}/new\r\n")), "{response}");
    let response = pair.answered("/old", &redirect(format!("{own}-admin"))).await;
    assert!(response.starts_with("HTTP/1.1 502") && response.contains("redirects"), "{response}");
}

#[tokio::test]
async fn the_server_learns_the_caller_and_nothing_that_a_client_claims() {
    let pair = Pair::start().await;
    let forged = "Knhk-Mesh-Caller: forged\r\nKnhk_Mesh_Caller: forged\r\n\
                  knhk-mesh-agent: forged\r\nx-forwarded-for: forged\r\n\
                  connection: knhk-mesh-caller, host\r\n";
    let _client = pair.send("GET", "/x?y=%2F", &format!("{forged}authorization: Own\r\n")).await;
    let (_, head) = accept(&pair.server).await;
    assert!(head.starts_with("GET /a2a/x?y=%2F ") && !head.contains("forged"), "{head}");
    let (host, id) = (pair.server.local_addr().unwrap(), pair.bob.mesh.node_id());
    let lines = [format!("host: {host}"), format!("knhk-mesh-caller-id: {id}")];
    for line in lines.iter().map(|it| &**it).chain(["knhk-mesh-caller: bob", "authorization: Own"])
    {
        assert!(head.contains(&format!("\r\n{line}\r\n")), "{head}");
    }
    assert!(!head.contains(&pair.base), "{head}");

    // The same holds for a node that does not filter.
    let mut stream = pair.bob.mesh.open_stream(pair.ada.mesh.node_id(), "web").await.unwrap();
    let request = format!("GET http://forged/call/x HTTP/1.1\r\nhost: forged\r\n{forged}\r\n");
    stream.io.write_all(request.as_bytes()).await.unwrap();
    let (_, head) = accept(&pair.server).await;
    assert!(head.contains("knhk-mesh-caller: bob\r\n") && !head.contains("forged"), "{head}");
}

#[tokio::test]
async fn nothing_but_the_exposed_url_is_reached() {
    let pair = Pair::start().await;
    let Pair { host, base, .. } = &pair;
    for (line, more, status) in [
        (format!("GET {base}/../admin"), "", 400),
        (format!("GET {base}/%2e%2e%2fadmin"), "", 400),
        (format!("GET {base}/../../keys"), "", 400),
        (format!("GET {base}/"), "upgrade: websocket\r\n", 400),
        (format!("GET http://{host}{base}/"), "", 403),
        (format!("CONNECT {host}"), "", 403),
        (format!("GET {base}x/"), "", 404),
        ("GET /".into(), "", 404),
    ] {
        let response = rest(send(host, &line, more).await).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{line}: {response}");
    }
    let mut client = TcpStream::connect(host).await.unwrap();
    write(&mut client, &format!("GET {base}/ HTTP/1.0\r\nhost: site.test\r\n\r\n")).await;
    assert!(rest(client).await.contains(" 403 "));
    let _client = pair.send("GET", "/first", "").await;
    assert!(accept(&pair.server).await.1.starts_with("GET /a2a/first "));
}

#[tokio::test]
async fn bodies_stream_both_ways_and_the_end_of_either_side_reaches_the_other() {
    let pair = Pair::start().await;
    let chunked = "transfer-encoding: chunked\r\n";
    for client_leaves in [true, false] {
        let mut client = pair.send("POST", "/", chunked).await;
        let (mut server, _) = accept(&pair.server).await;
        write(&mut server, &format!("HTTP/1.1 200 OK\r\n{chunked}\r\n")).await;
        for _ in 0..3 {
            write(&mut client, "4\r\nping\r\n").await;
            read_until(&mut server, "ping\r\n").await;
            write(&mut server, "4\r\npong\r\n").await;
            read_until(&mut client, "pong\r\n").await;
        }
        let (leaves, stays) = if client_leaves { (client, server) } else { (server, client) };
        drop(leaves);
        assert_eq!(rest(stays).await, "", "the body must not look complete");
    }
    let client = pair.send("GET", "/never-answered", "").await;
    let (server, _) = accept(&pair.server).await;
    drop(client);
    assert_eq!(rest(server).await, "");
}

#[tokio::test]
async fn a_server_that_does_not_read_stalls_the_client_and_its_early_answer_arrives() {
    let pair = Pair::start().await;
    let mut client = pair.send("PUT", "/", "content-length: 1000000000\r\n").await;
    let (mut server, _) = accept(&pair.server).await;
    let (piece, mut written) = (vec![0; 1 << 16], 0);
    while let Ok(count) = timeout(Duration::from_millis(300), client.write(&piece)).await {
        written += count.unwrap();
        assert!(written < 64 << 20, "there is no back-pressure");
    }
    write(&mut server, "HTTP/1.1 413 Too Large\r\ncontent-length: 4\r\n\r\nstop").await;
    assert!(read_until(&mut client, "stop").await.starts_with("HTTP/1.1 413"));
}

#[tokio::test]
async fn a_server_that_is_down_or_no_longer_exposed_gives_502_with_the_cause() {
    let Pair { ada, bob: _bob, server, host, base, exposed } = Pair::start().await;
    let get = async || rest(send(&host, &format!("GET {base}/"), "").await).await;
    let second = ada.client().await;
    let taken = second.stream(Expose::new("web", "http://127.0.0.1:1".to_owned())).await;
    assert_eq!(taken.err().map(|error| error.kind()), Some(Code::Conflict));

    let client = send(&host, &format!("GET {base}/"), "").await;
    let _open = accept(&server).await;
    drop(server);
    let response = get().await;
    assert!(response.starts_with("HTTP/1.1 502") && response.contains("refused"), "{response}");
    drop(exposed);
    assert!(rest(client).await.starts_with("HTTP/1.1 502"));
    let response = get().await;
    assert!(response.starts_with("HTTP/1.1 502"), "{response}");
    assert_eq!(body_of(&response)["error"]["code"], "not_found");
}

#[tokio::test]
async fn a_token_needs_the_right_and_gives_its_name_to_the_calls() {
    let pair = Pair::start().await;
    let ada = &pair.ada;
    let other = ada.token("eve", &["call:other", "send:*"]).await;
    let refusal = forwarder(ada, Some(other)).probe().await.unwrap_err();
    assert_eq!((refusal.kind(), &refusal.details["right"]), (Code::Denied, &json!("call:web")));
    let mut allowed = forwarder(ada, Some(ada.token("eve", &["call:web"]).await));
    let (host, base) = reach(allowed.clone()).await;
    allowed.agent = Some("boss".into());
    assert_eq!(allowed.probe().await.unwrap_err().kind(), Code::Denied);

    let _client = send(&host, &format!("GET {base}/"), "").await;
    let (server, head) = accept(&pair.server).await;
    assert!(head.contains("caller: eve@ada\r\n") && !head.contains("authorization"), "{head}");
    ada.client().await.call(RevokeToken::new("eve")).await.unwrap();
    assert_eq!(rest(server).await, "", "open calls end with the token");
}

#[tokio::test]
async fn the_port_of_the_node_forwards_only_with_a_token_which_the_server_does_not_see() {
    let pair = Pair::start().await;
    let loopback = Loopback::bind().await.unwrap();
    let access = loopback.access().clone();
    tokio::spawn(loopback.serve(Served::from(pair.bob.mesh.clone())));
    let line = "GET /v1/call/web@ada/x";
    assert!(rest(send(&access.address, line, "").await).await.starts_with("HTTP/1.1 401"));
    let token = format!("authorization: Bearer {}\r\n", access.token);
    let _client =
        send(&access.address, line, &format!("{token}referer: {}\r\n", access.token)).await;
    let (_, head) = accept(&pair.server).await;
    assert!(head.starts_with("GET /a2a/x ") && !head.contains(&access.token), "{head}");
}

#[tokio::test]
async fn the_error_of_a_server_that_does_not_answer_names_its_node() {
    let pair = Pair::start().await;
    let response = pair.answered("/", "").await;
    assert!(response.contains(" 502 ") && response.contains("at the node ada, "), "{response}");
}

#[tokio::test]
async fn the_hop_that_refuses_a_call_logs_it_without_its_path() {
    let pair = Pair::start().await;
    capture();
    rest(send(&pair.host, "GET /s3cret/x", "").await).await;
    logged_once(&["a call to web from 127.0.0.1:", "the path does not begin with the secret"]);
    rest(send(&pair.host, "GET /s3cret not-http", "").await).await;
    logged_once(&["a call to web from 127.0.0.1:", "invalid HTTP"]);

    rest(pair.send("GET", "/s3cret/../x?s3cret", "").await).await;
    let caller = format!("node {}", pair.bob.mesh.node_id());
    let line = logged_once(&[&caller, "the path could escape"]);
    assert!(!line.contains(&pair.base), "{line}");

    let address = pair.server.local_addr().unwrap();
    let call = pair.send("GET", "/s3cret", "").await;
    drop(accept(&pair.server).await);
    rest(call).await;
    logged_once(&[&caller, &format!("http://{address} does not answer")]);
}

#[tokio::test]
async fn responses_keep_their_meaning() {
    let pair = Pair::start().await;
    let client = pair.send("HEAD", "/large", "").await;
    let (mut server, head) = accept(&pair.server).await;
    write(&mut server, "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await;
    assert!(head.contains("via: 1.1 knhk-mesh\r\n") && !rest(client).await.contains("length"));
    let packed = "HTTP/1.1 200 OK\r\ntransfer-encoding: gzip, chunked\r\n\r\n0\r\n\r\n";
    assert!(pair.answered("/", packed).await.contains("transfer coding gzip is not forwarded"));
    let other = "{ \"url\": \"http://example.org/a2a\" }";
    let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{other}", other.len());
    assert!(pair.answered("/v1/card", &response).await.ends_with(other));
    for location in ["../../admin", "http://127.1:1/\u{e4}", "/a2a/x\r\nlocation: /admin"] {
        let redirect =
            format!("HTTP/1.1 302 X\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n");
        assert!(pair.answered("/x", &redirect).await.starts_with("HTTP/1.1 502"), "{location}");
    }
}

#[tokio::test]
async fn a_card_that_is_asked_for_in_chunks_names_the_callers_url() {
    let pair = Pair::start().await;
    let headers = "content-type: application/json\r\ntransfer-encoding: chunked\r\n";
    let mut client = pair.send("POST", "", headers).await;
    for chunk in ["{\"method\":", "\"GetExtendedAgentCard\"}", ""] {
        write(&mut client, &format!("{:x}\r\n{chunk}\r\n", chunk.len())).await;
    }
    let (mut server, _) = accept(&pair.server).await;
    read_until(&mut server, "\r\n0\r\n\r\n").await;
    let own = format!("http://{}/a2a", pair.server.local_addr().unwrap());
    write(&mut server, &ok(&json!({ "result": card(&own) }))).await;
    let url = format!("http://{}{}", pair.host, pair.base);
    assert_eq!(body_of(&rest(client).await)["result"], card(&url));
}

#[tokio::test]
async fn a_client_that_has_ended_its_stream_gets_its_response() {
    let pair = Pair::start().await;
    let mut client = pair.send("POST", "/", "content-length: 0\r\n").await;
    client.shutdown().await.unwrap();
    write(&mut accept(&pair.server).await.0, &ok(&json!(7))).await;
    let response = rest(client).await;
    assert!(response.starts_with("HTTP/1.1 200 ") && response.ends_with('7'), "{response}");
}

#[tokio::test]
async fn a_stream_that_ends_within_its_body_ends_the_call() {
    let pair = Pair::start().await;
    let mut client = pair.send("POST", "/", "content-length: 9\r\n").await;
    let (server, _) = accept(&pair.server).await;
    client.shutdown().await.unwrap();
    assert_eq!(rest(server).await, "");
}

#[tokio::test]
async fn a_forwarded_port_reaches_the_server_under_a_name_of_loopback() {
    let pair = Pair::start().await;
    for (host, is_allowed) in [
        ("localhost:18000", true),
        ("[::1]", true),
        ("host.docker.internal:8000", true),
        ("localhost.site.test:8000", false),
        ("localhost:80@site.test", false),
    ] {
        let mut client = TcpStream::connect(&pair.host).await.unwrap();
        write(&mut client, &format!("GET {}/ HTTP/1.0\r\nhost: {host}\r\n\r\n", pair.base)).await;
        if is_allowed {
            write(&mut accept(&pair.server).await.0, &ok(&json!({}))).await;
        }
        assert!(rest(client).await.contains(if is_allowed { " 200 " } else { " 403 " }), "{host}");
    }
}

#[tokio::test]
async fn the_url_and_the_links_of_a_card_of_a2a_0_3_name_the_callers_url() {
    let pair = Pair::start().await;
    let card = |base: &str, path: &str| {
        json!({
            "url": base,
            "additionalInterfaces": [{ "url": format!("{path}/rest"), "transport": "HTTP+JSON" }],
            "iconUrl": format!("{base}/icon.png"),
            "documentationUrl": format!("{path}/docs"),
        })
    };
    let own = format!("http://{}/a2a", pair.server.local_addr().unwrap());

    let response = pair.answered("/.well-known/agent.json", &ok(&card(&own, "/a2a"))).await;
    let url = format!("http://{}{}", pair.host, pair.base);
    assert_eq!(body_of(&response), card(&url, &url));
}

#[tokio::test]
async fn the_refusal_of_a_card_is_passed_on_and_too_long_a_card_is_not() {
    let pair = Pair::start().await;
    let path = "/.well-known/agent.json";

    let refusal = json!({ "url": "/login" });
    let response = pair.answered(path, &ok(&refusal).replace("200 OK", "401 X")).await;
    assert!(response.starts_with("HTTP/1.1 401"), "{response}");
    assert_eq!(body_of(&response), refusal);

    // With its quotes, the text has one byte too many.
    let response = pair.answered(path, &ok(&json!("x".repeat((4 << 20) - 1)))).await;
    assert!(response.starts_with("HTTP/1.1 502"), "{response}");
    assert_eq!(body_of(&response)["error"]["message"], "the card cannot be read: it is too long");
}

#[tokio::test]
async fn a_location_that_is_not_exposed_is_left_out_of_an_answer_that_is_no_redirect() {
    let pair = Pair::start().await;
    let created = "HTTP/1.1 201 Created\r\nlocation: /admin/7\r\ncontent-length: 0\r\n\r\n";

    let response = pair.answered("/items", created).await;
    assert!(response.starts_with("HTTP/1.1 201") && !response.contains("admin"), "{response}");
}

#[tokio::test]
async fn a_forwarder_with_a_wrong_name_or_token_calls_nothing() {
    let node = Node::start().await;
    let mut misnamed = forwarder(&node, None);
    misnamed.address = "no name".into();

    assert_eq!(misnamed.probe().await.unwrap_err().kind(), Code::Usage);
    let refused = forwarder(&node, Some("password".into())).probe().await.unwrap_err();
    assert_eq!(refused.kind(), Code::Unauthorized);
}
