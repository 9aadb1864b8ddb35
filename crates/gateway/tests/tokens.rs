//! Agent tokens: their fixed name, their end, and their file.

use std::path::Path;

use knhk_mesh::tasks::TaskState;
use knhk_mesh_gateway::operations::{
    CreateToken, GetInbox, GetKey, GetStatus, ListTokens, PutFile, RevokeToken, SetKey, Subscribe,
};
use knhk_mesh_gateway::tokens::NewToken;
use knhk_mesh_gateway::{Client, Code, Error, MAX_TOKENS, Method, Request, Served};
use knhk_mesh_testkit::{InTime, on_loopback};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{Node, ask};

async fn client(node: &Node, token: &str) -> Client {
    Client::connect_with(&node.socket, Some(token)).await.unwrap()
}

async fn status_error(node: &Node, token: &str) -> Option<Code> {
    client(node, token).await.call(GetStatus::new()).await.err().map(|error| error.kind())
}

async fn post(client: &mut Client, path: &str, body: Value) -> Result<Value, Error> {
    ask(client, Request::new(Method::POST, path).json(&body)).await
}

#[tokio::test]
async fn a_token_reads_and_speaks_only_under_its_name() {
    let node = Node::founder().await;
    for agent in ["eve", "bob"] {
        node.mesh.send(&format!("{agent}@ada"), format!("for {agent}")).await.unwrap();
        node.mesh.named(agent).until_unread().in_time().await.unwrap();
    }
    let token = node.token("eve", &["write:*"]).await;
    let mut eve = client(&node, &token).await;
    let unread = eve.call(GetInbox::new()).await.unwrap();
    let texts: Vec<_> = unread.messages.iter().map(|one| one.message.bytes()).collect();
    assert_eq!((texts, unread.others.len()), (vec![Some(b"for eve".to_vec())], 0));
    let mut as_bob = client(&node, &token).await.as_agent(Some("bob"));
    assert_eq!(as_bob.call(GetInbox::new()).await.unwrap_err().kind(), Code::Denied);
    for method in [Method::PUT, Method::DELETE] {
        let request = Request::new(method, "/v1/agents/bob").json(&json!({}));
        assert_eq!(ask(&mut eve, request).await.unwrap_err().kind(), Code::Denied);
    }

    eve.once("key").call(SetKey::new("k", "1")).await.unwrap();
    assert_eq!(eve.call(GetKey::new("k")).await.unwrap().agent.as_deref(), Some("eve"));
    node.client().await.once("key").call(SetKey::new("k", "2")).await.unwrap();
}

#[tokio::test]
async fn a_token_leaves_the_claims_attempts_and_tasks_of_others_alone() {
    let node = Node::founder().await;
    let rights = ["claim:*", "add:q", "work:q"];
    let mut eve = client(&node, &node.token("eve", &rights).await).await;
    let mut bob = client(&node, &node.token("bob", &rights).await).await;
    let claim = |action| json!({ "action": action, "nonce": 1, "ttl_ms": 600_000 });
    post(&mut bob, "/v1/claims/c", claim("take")).await.unwrap();
    post(&mut eve, "/v1/claims/c", claim("renew")).await.unwrap_err();
    post(&mut bob, "/v1/queues/q", json!({ "tasks": [{ "id": "t" }] })).await.unwrap();
    let taken = post(&mut bob, "/v1/attempts/q", json!({ "nonce": 1 })).await.unwrap();
    let fence = &taken["task"]["fence"];
    let log = json!({ "fence": fence, "stdout": { "offset": 0, "data": "text" } });
    for (path, body, code) in [
        ("/v1/logs/q/t", log.clone(), Code::Lost),
        ("/v1/tasks/q/t", json!({ "action": "finish", "fence": fence }), Code::Lost),
        ("/v1/tasks/q/t", json!({ "action": "cancel" }), Code::Denied),
    ] {
        assert_eq!(post(&mut eve, path, body).await.unwrap_err().kind(), code, "{path}");
    }
    assert_eq!(node.mesh.queue("q").get("t").await.unwrap().state, TaskState::Held);
    post(&mut bob, "/v1/logs/q/t", log).await.unwrap();
    post(&mut bob, "/v1/tasks/q/t", json!({ "action": "cancel" })).await.unwrap();
}

#[tokio::test]
async fn a_refused_upload_gets_its_error() {
    let node = Node::start().await;
    let mut eve = client(&node, &node.token("eve", &["write:other"]).await).await;
    let (send, pieces) = tokio::sync::mpsc::channel(1);
    send.send(Ok(vec![0; 4 << 20].into())).await.unwrap();
    drop(send);
    let refused = eve.upload(PutFile::new("x", ""), Some(4 << 20), pieces).in_time().await;
    assert_eq!(refused.unwrap_err().details["right"], "write:x");
}

#[tokio::test]
async fn a_revocation_ends_streams_and_connections_of_that_token_only() {
    let node = Node::start().await;
    let (token, other) = (node.token("eve", &["pub:t"]).await, node.token("bob", &["pub:t"]).await);
    let long = Client::connect_long_with(&node.socket, Some(&token)).await.unwrap();
    let mut streams = Vec::new();
    for client in [client(&node, &token).await, long.share().unwrap(), client(&node, &other).await]
    {
        streams.push(client.stream(Subscribe::new("t")).await.unwrap());
    }
    let revoked = node.client().await.call(RevokeToken::new("eve")).await.unwrap();
    assert_eq!(revoked.len(), 1);
    node.mesh.publish("t", "later").await.unwrap();
    streams.pop().unwrap().next().in_time().await.unwrap();
    for mut stream in streams {
        stream.next().in_time().await.unwrap_err();
    }
    assert_eq!(status_error(&node, &token).await, Some(Code::Unauthorized));
    Client::connect_long_with(&node.socket, Some(&token)).await.unwrap_err();
    assert_eq!(status_error(&node, &other).await, None);
}

#[tokio::test]
async fn a_stream_ends_with_the_time_of_its_token() {
    let node = Node::start().await;
    let mut wanted = NewToken::new("eve");
    wanted.ttl_ms = Some(300);
    let token = node.client().await.call(CreateToken::new(wanted)).await.unwrap().token;
    // On a busy machine, the token may end before the stream begins.
    if let Ok(mut stream) = client(&node, &token).await.stream(Subscribe::new("t")).await {
        stream.next().in_time().await.unwrap_err();
    }
    assert_eq!(status_error(&node, &token).await, Some(Code::Unauthorized));
    assert_eq!(node.client().await.call(ListTokens::new()).await.unwrap(), []);
}

async fn keeping_tokens_in(file: &Path) -> (Node, Result<(), Error>) {
    let mesh = on_loopback().join().await.unwrap();
    let mut served = Served::from(mesh.clone());
    let loaded = served.keep_tokens_in(file);
    (Node::serving(mesh, served), loaded)
}

#[tokio::test]
async fn tokens_and_revocations_outlast_a_restart_and_a_changed_file_grants_nothing() {
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("agent-tokens");
    let (node, _) = keeping_tokens_in(&file).await;
    let (kept, ended) =
        (node.token("eve", &["write:a"]).await, node.token("eve", &["pub:a"]).await);
    let listed = node.client().await.call(ListTokens::new()).await.unwrap();
    let id = &listed.iter().find(|token| token.rights == ["pub:a"]).unwrap().id;
    node.client().await.call(RevokeToken::new(id)).await.unwrap();
    let text = std::fs::read_to_string(&file).unwrap();
    assert!(!text.contains(&kept[6..]), "{text}");

    let (node, loaded) = keeping_tokens_in(&file).await;
    loaded.unwrap();
    let mut eve = client(&node, &kept).await;
    eve.call(SetKey::new("a", "1")).await.unwrap();
    assert_eq!(eve.call(SetKey::new("b", "1")).await.unwrap_err().kind(), Code::Denied);
    assert_eq!(eve.call(GetKey::new("b")).await.unwrap_err().kind(), Code::Denied);
    assert_eq!(status_error(&node, &ended).await, Some(Code::Unauthorized));

    for changed in [text.replace("write:a", "write:*"), text[..text.len() / 2].into(), "{".into()] {
        std::fs::write(&file, &changed).unwrap();
        let (node, loaded) = keeping_tokens_in(&file).await;
        assert!(loaded.unwrap_err().message.contains("damaged"));
        assert_eq!(status_error(&node, &kept).await, Some(Code::Unauthorized));
        node.client().await.call(CreateToken::new(NewToken::new("bob"))).await.unwrap_err();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), changed);
    }
}

#[tokio::test]
async fn tokens_are_bounded_and_those_of_dead_sessions_make_room() {
    let node = Node::start().await;
    let mut owner = node.long_client().await;
    let mut create = async |agent: &str, session| {
        let mut wanted = NewToken::new(agent);
        wanted.session = session;
        owner.call(CreateToken::new(wanted)).await.map(|created| created.token)
    };
    let replaced = create("dead", true).await.unwrap();
    let mut observer = node.client().await;
    let replaced_id = observer.call(ListTokens::new()).await.unwrap()[0].id.clone();
    // This connects and disconnects.
    assert_eq!(status_error(&node, &replaced).await, None);
    // No event shows when the node has noticed the disconnect, so retry until it has. A request
    // with `replaced` would be a new connection.
    let replace = async {
        loop {
            let token = create("dead", true).await.unwrap();
            let listed = observer.call(ListTokens::new()).await.unwrap();
            if listed.iter().all(|token| token.id != replaced_id) {
                break token;
            }
            let id = &listed.iter().find(|token| token.id != replaced_id).unwrap().id;
            observer.call(RevokeToken::new(id)).await.unwrap();
        }
    };
    let dead = replace.in_time().await;
    assert_eq!(status_error(&node, &replaced).await, Some(Code::Unauthorized));
    let alive = create("alive", true).await.unwrap();
    let mut session = Client::connect_long_with(&node.socket, Some(&alive)).await.unwrap();
    session.call(GetStatus::new()).await.unwrap();
    for _ in 1..MAX_TOKENS {
        create("many", false).await.unwrap();
    }
    assert_eq!(create("many", false).await.unwrap_err().kind(), Code::QuotaExceeded);
    assert_eq!(status_error(&node, &dead).await, Some(Code::Unauthorized));
    session.call(GetStatus::new()).await.unwrap();
}
