//! Names, parameters and bodies that are refused, and what the error says about them.

use knhk_mesh_gateway::operations::{GetKey, ListKeys, ListTokens};
use knhk_mesh_gateway::{Client, Code, Error, Method, Request, Status};
use serde_json::{Value, json};

use crate::{Node, ask};

fn get(path: &str) -> Request {
    Request::new(Method::GET, path)
}

fn with_body(method: Method, path: &str, body: &Value) -> Request {
    Request::new(method, path).json(body)
}

async fn assert_cause(client: &mut Client, request: Request, code: Code, cause: &str) {
    let error = ask(client, request).await.unwrap_err();
    assert_eq!(error.kind(), code, "{error:?}");
    assert!(error.message.contains(cause), "{error:?}");
}

#[tokio::test]
async fn a_wrong_parameter_is_named_on_both_kinds_of_connection() {
    let node = Node::founder().await;
    let too_many_ids = vec!["1-1"; 129].join(",");

    for mut client in [node.client().await, node.long_client().await] {
        for (request, cause) in [
            (get("/v1/keys/plan?ttl_ms=5"), "ttl_ms has no effect"),
            (get("/v1/inbox").with("agent", "no name"), "no name"),
            (get("/v1/inbox/stream?prefetch=1025"), "prefetch must be at most 1024"),
            (get("/v1/inbox/stream?max_deliveries=0"), "max_deliveries must be at least 1"),
            (Request::new(Method::DELETE, "/v1/inbox/1-1").with("also", &too_many_ids), "128 ids"),
            (get("/v1/page/admin"), "read-only or freeze"),
        ] {
            assert_cause(&mut client, request, Code::Usage, cause).await;
        }
    }
}

#[tokio::test]
async fn names_and_numbers_beyond_their_limits_have_their_own_codes() {
    let node = Node::founder().await;
    let mut client = node.client().await;
    let skills = json!({ "skills": Vec::from_iter((0..17).map(|n| format!("s{n}"))) });
    let number = json!({ "value": 1e308, "weight": 10 });
    let paths = json!({ "action": "take", "nonce": 1, "paths": ["../other"] });
    let reserved_key = Request::new(Method::PUT, "/v1/keys/%FF%FEknhk%00plan");

    for (request, code, cause) in [
        (get("/v1/topics/a*b"), Code::TopicName, "only at the end"),
        (reserved_key, Code::KeyLength, "reserved for files"),
        (with_body(Method::PUT, "/v1/agents/coder", &skills), Code::QuotaExceeded, "16"),
        (with_body(Method::PUT, "/v1/summaries/load", &number), Code::Overflow, "too large"),
        (with_body(Method::POST, "/v1/reservations/app", &paths), Code::NotFound, "path"),
        (get("/v1/page"), Code::NotFound, "does not listen on loopback"),
    ] {
        assert_cause(&mut client, request, code, cause).await;
    }
}

#[tokio::test]
async fn a_wrong_name_or_ttl_makes_no_token() {
    let node = Node::start().await;
    let mut client = node.client().await;
    let too_many_reads = Vec::from_iter((0..1_000).map(|n| format!("read:{n}")));

    for (wanted, cause) in [
        (json!({ "agent": "no name" }), "no name"),
        (json!({ "agent": "eve", "ttl_ms": 0 }), "from 1 ms to ten years"),
        (json!({ "agent": "eve", "allow": too_many_reads }), "rights"),
    ] {
        let create = with_body(Method::POST, "/v1/tokens", &wanted);
        assert_cause(&mut client, create, Code::Usage, cause).await;
    }
    assert!(client.call(ListTokens::new()).await.unwrap().is_empty());
}

#[tokio::test]
async fn the_client_does_not_connect_with_a_token_that_the_socket_would_ignore() {
    let node = Node::start().await;

    let refused = Client::connect_with(&node.socket, Some("password")).await.unwrap_err();
    assert_eq!(refused.downcast::<Error>().unwrap().kind(), Code::Unauthorized);
}

#[tokio::test]
async fn a_request_with_too_long_a_head_leaves_the_long_connection_open() {
    let node = Node::start().await;
    let mut client = node.long_client().await;

    let refused = client.call(ListKeys::new().prefix("x".repeat(9_000))).await.unwrap_err();
    assert_eq!(refused.kind(), Code::Usage);
    assert!(client.call(ListKeys::new()).await.unwrap().is_empty());
}

#[tokio::test]
async fn an_answer_of_another_shape_is_an_error_of_the_protocol() {
    let node = Node::start().await;
    node.mesh.set("plan", "1").await.unwrap();

    let item = node.client().await.call_json(GetKey::new("plan")).await.unwrap();
    assert_eq!(item.cast::<Status>().parse().unwrap_err().kind(), Code::Protocol);
}

#[tokio::test]
async fn totals_need_voters() {
    let node = Node::start().await;
    let mut client = node.client().await;

    assert_cause(&mut client, get("/v1/summaries/load"), Code::NoLeaders, "knows none").await;
}
