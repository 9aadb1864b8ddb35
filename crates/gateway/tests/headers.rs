//! Idempotency keys, preconditions and the headers of answers, over both kinds of connection.

use knhk_mesh_gateway::operations::{
    ChangeKey, DeleteKey, GetKey, GetOpenApi, GetStatus, ListFiles, Publish, PutFile, SendMail,
    SetKey,
};
use knhk_mesh_gateway::{Change, Code, Error, Method, Request};
use knhk_mesh_testkit::{InTime, on_loopback};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::Node;

fn code<T>(answer: Result<T, Error>) -> Option<Code> {
    answer.err().map(|error| error.kind())
}

async fn raw(node: &Node, request: &str, header: &str) -> String {
    let mut stream = UnixStream::connect(&node.socket).await.unwrap();
    let head = format!("{request} HTTP/1.1\r\nHost: n\r\nConnection: close\r\n{header}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).in_time().await.unwrap();
    answer.split_off("HTTP/1.1 ".len())
}

#[tokio::test]
async fn a_repetition_counts_once_on_whichever_connection_it_comes() {
    let node = Node::start().await;
    let mut answers = Vec::new();
    for mut client in [node.client().await, node.long_client().await] {
        let increment = |by| ChangeKey::new("n", Change::Increment(by));
        let mail = SendMail::new(node.mesh.name(), "hello");
        answers.push((
            client.once("a").call(increment(1)).await.unwrap(),
            client.once("b").call(mail).await.unwrap(),
            client.once("c").call(Publish::new("t", "hello")).await.unwrap(),
        ));
        assert_eq!(code(client.once("a").call(increment(2)).await), Some(Code::KeyReused));
        for wrong in ["", "a b", &"x".repeat(256)] {
            assert_eq!(code(client.once(wrong).call(increment(1)).await), Some(Code::Usage));
        }
        client.once("a").call(GetStatus::new()).await.unwrap();
    }
    assert_eq!(answers[0], answers[1]);
    assert_eq!(node.mesh.counter("n").await.unwrap(), Some(1));
    assert_eq!(node.mesh.sent().await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_write_whose_precondition_is_false_changes_nothing() {
    let node = Node::start().await;
    let unmet = Some(Code::PreconditionFailed);
    for mut client in [node.client().await, node.long_client().await] {
        let set = |value| SetKey::new("k", value);
        assert_eq!(code(client.if_match("*").call(set("none")).await), unmet);
        client.if_none_match("*").call(set("first")).await.unwrap();
        assert_eq!(code(client.if_none_match("*").call(set("other")).await), unmet);
        let read = client.call_json(GetKey::new("k")).await.unwrap();
        let tag = read.etag().unwrap();
        assert_eq!(code(client.if_none_match(tag).call(GetKey::new("k")).await), unmet);
        assert_eq!(code(client.if_match(&format!("W/{tag}")).call(set("other")).await), unmet);
        client.if_match(&format!("\"other\", {tag}")).call(set("first")).await.unwrap();
        assert_eq!(code(client.if_match(tag).call(set("other")).await), unmet);
        assert_eq!(code(client.if_match(tag).call(DeleteKey::new("k")).await), unmet);
        assert_eq!(code(client.if_match(tag).call(GetKey::new("k")).await), unmet);
        assert_eq!(node.mesh.get("k").await.unwrap().unwrap().value, "first");
        let read = client.if_none_match(tag).call_json(GetKey::new("k")).await.unwrap();
        client.if_match(read.etag().unwrap()).call(DeleteKey::new("k")).await.unwrap();
    }
}

#[tokio::test]
async fn a_file_is_put_only_over_the_one_that_its_request_names() {
    let folder = TempDir::new().unwrap();
    let node = Node::of(on_loopback().data_dir(folder.path()).join().await.unwrap());
    let put = async |content: &'static str, replaces: &str| {
        let request = PutFile::new("f", content).replaces(replaces.to_owned());
        node.client().await.call(request).await
    };

    let first = put("first", "none").await.unwrap();
    assert_eq!(code(put("other", "none").await), Some(Code::PreconditionFailed));
    let second = put("second", &first.hash).await.unwrap();
    assert_eq!(code(put("other", &first.hash).await), Some(Code::PreconditionFailed));
    assert_eq!(code(put("other", "12").await), Some(Code::Usage));

    let files = node.client().await.call(ListFiles::new()).await.unwrap();
    assert_eq!(files[0].hash, second.hash);
}

#[tokio::test]
async fn other_routes_refuse_a_precondition_that_cannot_be_true() {
    let node = Node::start().await;
    node.mesh.set("k", "v").await.unwrap();
    let date = "If-Unmodified-Since: Sat, 29 Oct 1994 19:43:31 GMT";
    for (request, header, status) in [
        ("POST /v1/topics/t", "If-Match: \"a\"", "412"),
        ("POST /v1/topics/t", "If-Match: *", "412"),
        ("PUT /v1/keys/k", "If-Match: \"é\"", "412"),
        ("PUT /v1/keys/k", date, "412"),
        ("POST /v1/topics/t", "If-None-Match: *", "412"),
        ("POST /v1/topics/t", "If-None-Match: \"a\"", "200"),
        ("GET /v1/status", "If-Match: *", "200"),
        ("GET /v1/status", "If-Match: \"a\"", "412"),
        ("GET /v1/keys/k", "If-None-Match: *", "304"),
    ] {
        let answer = raw(&node, request, header).await;
        assert!(answer.starts_with(status), "{request} with {header}: {answer}");
    }
}

#[tokio::test]
async fn an_error_that_may_pass_says_when_to_try_again() {
    let node = Node::start().await;
    let passing = raw(&node, "GET /v1/claims", "Accept: */*").await;
    assert!(passing.starts_with("409") && passing.contains("\nretry-after: 1\r"), "{passing}");
    assert!(!raw(&node, "GET /v1/keys/absent", "Accept: */*").await.contains("retry-after"));
}

#[tokio::test]
async fn the_document_declares_the_headers() {
    let node = Node::start().await;
    let document = node.client().await.call(GetOpenApi::new()).await.unwrap();
    let headers = |method: &str, path: &str| {
        let all = document["paths"][path][method]["parameters"].as_array().unwrap().iter();
        let names = all.filter(|it| it["in"] == "header").filter_map(|it| it["name"].as_str());
        Vec::from_iter(names).join(" ")
    };
    assert_eq!(headers("get", "/v1/watch"), "Prefer Last-Event-ID");
    assert_eq!(
        headers("put", "/v1/keys/{key}"),
        "Idempotency-Key traceparent If-Match If-None-Match"
    );
    assert_eq!(headers("get", "/v1/status"), "");
    assert_eq!(
        headers("post", "/v1/questions/{address}"),
        "traceparent",
        "`timeout_ms` is its only limit"
    );
    let text = node.client().await.ask(Request::new(Method::GET, "/v1/openapi.json")).await;
    let text = text.unwrap();
    assert!(["\"Link\"", "\"ETag\"", "\"Retry-After\""].iter().all(|name| text.contains(name)));
}
