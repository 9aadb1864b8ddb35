//! A token with rights reads only the names in them, and the payloads of its tasks.

use std::time::Duration;

use knhk_mesh::tasks::{NewTask, Payload};
use knhk_mesh_gateway::operations::{
    CreateToken, GetFile, GetKey, ListFiles, ListKeys, PutPayload, Subscribe, WatchKeys,
};
use knhk_mesh_gateway::tokens::NewToken;
use knhk_mesh_gateway::{Client, Code, Event, Heard, Method, Request};
use knhk_mesh_testkit::{InTime, on_loopback, started};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::rights::declared;
use crate::{Node, ask};

/// The operations that describe only the nodes and the mesh.
const ABOUT_THE_MESH: [&str; 14] = [
    "get_author",
    "get_budget",
    "get_digest",
    "get_faults",
    "get_node",
    "get_openapi",
    "get_picture",
    "get_ready",
    "get_rights",
    "get_status",
    "get_usage",
    "list_denials",
    "list_leaders",
    "list_nodes",
];

async fn client(node: &Node, rights: &[&str]) -> Client {
    let token = node.token("eve", rights).await;
    Client::connect_long_with(&node.socket, Some(&token)).await.unwrap()
}

pub(crate) async fn founder_with_files(folder: &TempDir) -> Node {
    let node = on_loopback().name("ada").data_dir(folder.path()).found();
    let mesh = started(node.join().await.unwrap()).await;
    mesh.claims("").await.unwrap();
    Node::of(mesh)
}

fn task(id: &str, body: impl Into<Payload>) -> Vec<NewTask> {
    let mut task = NewTask::new(body);
    task.id = Some(id.into());
    vec![task]
}

async fn keys(client: &mut Client, list: ListKeys) -> Vec<String> {
    let items = client.call(list).await.unwrap();
    items.iter().map(|item| String::from_utf8(item.key.bytes().unwrap()).unwrap()).collect()
}

#[tokio::test]
async fn no_operation_shows_a_name_outside_the_rights() {
    let folder = TempDir::new().unwrap();
    let ada = founder_with_files(&folder).await;
    ada.mesh.set("hidden", "1").await.unwrap();
    ada.mesh.put_file("hidden", &b"1"[..], None).await.unwrap();
    ada.mesh.queue("hidden").add_all(task("t", "1")).await.unwrap();
    let _claim = ada.mesh.claim("hidden", Duration::from_secs(600)).await.unwrap();
    let attach = Request::new(Method::PUT, "/v1/agents/hidden").json(&json!({}));
    ask(&mut ada.client().await, attach).await.unwrap();

    let token = ada.token("eve", &["work:lint", "write:lint/*", "pub:lint", "claim:lint"]).await;
    for operation in declared(&ada).await {
        let id = operation.id.as_str();
        if operation.right != "look" || ABOUT_THE_MESH.contains(&id) {
            continue;
        }

        let body = if id == "wait_in_order" { json!({ "ids": ["t"] }) } else { Value::Null };
        let request = match id {
            "list_changes" => operation.request("ada", &body),
            "list_tasks" => operation.request("", &body).with("queue", "hidden"),
            "watch" => operation.request("", &body).with("prefix", "hidden"),
            _ => operation.request("hidden", &body),
        };

        let mut eve = Client::connect_with(&ada.socket, Some(&token)).await.unwrap();
        let names_it = format!("{request:?}").contains("hidden");
        match ask(&mut eve, request).await {
            Ok(answer) => {
                assert!(!names_it && !answer.to_string().contains("hidden"), "{id}: {answer}");
            }
            Err(error) => assert_eq!(error.kind(), Code::Denied, "{id}: {error}"),
        }
    }
}

#[tokio::test]
async fn lists_and_their_pages_have_exactly_the_readable_keys() {
    let node = Node::start().await;
    for key in ["a", "docs/1", "docs/2", "own/1", "plan", "planet", "z"] {
        node.mesh.set(key, "v").await.unwrap();
    }

    // The name of a right counts only for the kind of data that its verb is about.
    let rights = ["write:own/*", "read:docs/", "read:docs/1", "read:plan", "claim:*", "send:*"];
    let mut eve = client(&node, &rights).await;
    assert_eq!(keys(&mut eve, ListKeys::new()).await, ["docs/1", "docs/2", "own/1", "plan"]);
    assert_eq!(keys(&mut eve, ListKeys::new().prefix("docs/2")).await, ["docs/2"]);
    let page = ListKeys::new().after(Some("docs/1".to_owned())).limit(2_usize);
    assert_eq!(keys(&mut eve, page).await, ["docs/2", "own/1"]);

    let refused = eve.call(GetKey::new("planet")).await.unwrap_err();
    assert_eq!((refused.kind(), &refused.details["right"]), (Code::Denied, &json!("read:planet")));
    assert_eq!(eve.call(ListKeys::new().prefix("z")).await.unwrap_err().kind(), Code::Denied);

    for rights in [&[][..], &["read:*"], &["pub:t", "read:*"]] {
        assert_eq!(keys(&mut client(&node, rights).await, ListKeys::new()).await.len(), 7);
    }
}

#[tokio::test]
async fn the_role_reader_adds_all_names_and_a_wrong_name_makes_no_token() {
    let node = Node::start().await;
    let mut wanted = NewToken::new("eve");
    wanted.roles = vec!["reader".into(), "worker:q".into()];
    let made = node.client().await.call(CreateToken::new(wanted.clone())).await.unwrap();
    assert_eq!(made.info.rights, ["work:q", "read:*"]);

    for right in ["read:", "read:a*b"] {
        wanted.allow = vec![right.into()];
        let refused = node.client().await.call(CreateToken::new(wanted.clone())).await;
        assert_eq!(refused.unwrap_err().kind(), Code::Usage, "{right}");
    }
}

#[tokio::test]
async fn watches_and_subscriptions_skip_other_names() {
    let node = Node::start().await;
    let rights = ["write:own", "pub:own"];
    let mut changes = client(&node, &rights).await.stream(WatchKeys::new()).await.unwrap();
    let mut messages = client(&node, &rights).await.stream(Subscribe::new("*")).await.unwrap();

    for name in ["other", "own"] {
        node.mesh.set(name, "v").await.unwrap();
        node.mesh.publish(name, "v").await.unwrap();
    }

    let change = changes.next().in_time().await.unwrap().parse().unwrap();
    assert!(matches!(change, Event::Changed(item) if item.key.bytes().unwrap() == b"own"));
    let message = messages.next().in_time().await.unwrap().parse().unwrap();
    assert!(matches!(message, Heard::Message(one) if one.topic.bytes().unwrap() == b"own"));
}

#[tokio::test]
async fn a_file_is_readable_while_a_task_of_the_token_has_it_and_no_task_can_fetch_another() {
    let folder = TempDir::new().unwrap();
    let ada = founder_with_files(&folder).await;
    for name in ["input", "private"] {
        ada.mesh.put_file(name, name.as_bytes(), None).await.unwrap();
    }
    let queue = ada.mesh.queue("q");
    queue.add_all(task("named", Payload::File("input".into()))).await.unwrap();
    queue.add_all(task("long", vec![b'x'; 100_000])).await.unwrap();
    let Payload::File(long) = queue.get("long").await.unwrap().body else { panic!() };

    let mut eve = client(&ada, &["work:q", "add:q"]).await;
    for name in ["input", &long] {
        assert_eq!(eve.call(ListFiles::new().prefix(name)).await.unwrap()[0].name, name);
    }
    assert_eq!(eve.call(ListFiles::new()).await.unwrap(), []);

    let theft = json!({ "tasks": [{ "body_file": "private" }] });
    let refused = ask(&mut eve, Request::new(Method::POST, "/v1/queues/q").json(&theft)).await;
    assert_eq!(refused.unwrap_err().details["right"], "read:private");

    // The token has seen the task, and loses the file with it all the same.
    ask(&mut eve, Request::new(Method::GET, "/v1/tasks/q/named")).await.unwrap();
    ada.mesh.delete_file("input").await.unwrap();
    let lookup = eve.call(ListFiles::new().prefix("input")).await.unwrap();
    assert_eq!(lookup, [], "a name that has not arrived is not refused");
    ada.mesh.put_file("input", &b"input"[..], None).await.unwrap();
    queue.cancel_all(None).await.unwrap();
    queue.clear().await.unwrap();
    let token = ada.token("eve", &["work:other"]).await;
    let other = Client::connect_with(&ada.socket, Some(&token)).await.unwrap();
    assert_eq!(other.download(GetFile::new(long)).await.err().unwrap().kind(), Code::Denied);
    assert_eq!(eve.call(ListFiles::new().prefix("input")).await.unwrap_err().kind(), Code::Denied);
}

#[tokio::test]
async fn a_payload_of_another_queue_stays_unreadable_under_the_name_of_the_own_one() {
    let folder = TempDir::new().unwrap();
    let ada = founder_with_files(&folder).await;
    let queue = ada.mesh.queue("other");
    queue.add_all(task("t", vec![b'x'; 100_000])).await.unwrap();
    let Payload::File(name) = queue.get("t").await.unwrap().body else { panic!() };
    let renamed = name.replace("tasks/other/", "tasks/q/");

    let token = ada.token("eve", &["add:q"]).await;
    let connect = async || Client::connect_with(&ada.socket, Some(&token)).await.unwrap();
    let add = |file: &str| {
        let tasks = json!({ "tasks": [{ "body_file": file }] });
        Request::new(Method::POST, "/v1/queues/q").json(&tasks)
    };

    let mut eve = connect().await;
    let refusals = [
        connect().await.download(GetFile::new(renamed.as_str())).await.err().unwrap(),
        eve.call(ListFiles::new().prefix(renamed.as_str())).await.unwrap_err(),
        ask(&mut eve, add(&renamed)).await.unwrap_err(),
    ];
    assert_eq!(refusals.map(|error| error.kind()), [Code::Denied; 3]);

    // What it stores itself, it can give to a task.
    let (send, pieces) = tokio::sync::mpsc::channel(1);
    send.send(Ok(vec![b'y'; 100_000].into())).await.unwrap();
    drop(send);
    let stored = eve.upload(PutPayload::new("q", ""), Some(100_000), pieces).in_time().await;
    ask(&mut eve, add(&stored.unwrap().parse().unwrap().file)).await.unwrap();
}
