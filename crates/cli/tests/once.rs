//! Real processes that are killed while writes under an idempotency key wait for the disk.
#![cfg(target_os = "linux")]

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use knhk_mesh_gateway::{Change, Method, Request};
use knhk_mesh_testkit::{Folder, Node, Run, TIMEOUT, command, until};
use serde_json::{Value, json};

use crate::common::Connection;
use crate::disk::faulty_disk;
use crate::mcp::Client;

fn increment(key: &str) -> Request {
    let request = Request::new(Method::POST, "/v1/keys/n").json(&Change::Increment(1));
    request.header("idempotency-key", key)
}

fn letter(text: &'static str) -> Request {
    Request::new(Method::POST, "/v1/mail/bob").body(text).header("idempotency-key", text)
}

fn ask(node: &Node, request: Request) -> Value {
    Connection::open(&node.data).unwrap().ask(request, TIMEOUT).unwrap()
}

fn start_with_faults(folder: &Folder, variable: &str, file: &Path) -> Node {
    let mut run = command();
    run.env("LD_PRELOAD", faulty_disk()).env(variable, file);
    Node::start_with(&folder.path("ada"), &["--name", "ada"], &mut run)
}

/// Kills a node, and starts it again at its address.
fn restart(node: Node, more: &[&str]) -> Node {
    let (data, address) = (node.data.clone(), node.address.clone());
    node.kill();
    Node::start(&data, &[&["--name", "ada", "--bind", &address], more].concat())
}

#[test]
fn peers_get_no_write_that_a_crash_could_separate_from_its_key() {
    let folder = Folder::new();
    let stalled = folder.path("stalled");
    let ada = start_with_faults(&folder, "DISK_STALLED_WHILE_THERE_IS", &stalled);
    let bob = Node::start(&folder.path("bob"), &["--name", "bob", "--seeds", &ada.address]);
    ada.await_members(2);
    let stored = ask(&ada, increment("stored"));
    bob.await_value("n", "1");

    std::fs::write(&stalled, "").unwrap();
    let mut messages =
        bob.command(&["sub", "t", "--since", "1m", "--count", "1"]).stdout(Stdio::null()).start();
    for request in [increment("first"), letter("hello"), increment("second")] {
        let answer = Connection::open(&ada.data).unwrap().ask(request, Duration::from_millis(200));
        assert_eq!(answer, Err("timeout".into()));
    }
    ada.await_value("n", "3");
    ada.tell(&["pub", "t", "messages on topics do not wait"]);
    assert!(messages.wait().success());
    assert_eq!(bob.get("n").as_deref(), Some("1"));
    let inbox = || ask(&bob, Request::new(Method::GET, "/v1/inbox"))["messages"].take();
    assert_eq!(inbox(), json!([]));

    let ada = restart(ada, &["--seeds", &bob.address]);
    ada.await_members(2);
    assert_eq!(ask(&ada, increment("stored")), stored);
    for request in [increment("first"), letter("hello"), increment("second"), letter("last")] {
        ask(&ada, request);
    }
    assert_eq!(ada.get("n").as_deref(), Some("3"));
    bob.await_value("n", "3");
    let texts = until("the last letter", || {
        let texts = Value::from_iter(inbox().as_array()?.iter().map(|it| it["message"].clone()));
        texts.to_string().contains("last").then_some(texts)
    });
    assert_eq!(texts, json!(["hello", "last"]));
}

#[test]
fn a_write_that_met_a_failing_disk_counts_once_when_the_disk_works_again() {
    let folder = Folder::new();
    let full = folder.path("full");
    let ada = start_with_faults(&folder, "DISK_FULL_WHILE_THERE_IS", &full);
    ask(&ada, increment("first"));
    std::fs::write(&full, "").unwrap();
    let attempt = |key| Connection::open(&ada.data).unwrap().ask(increment(key), TIMEOUT);
    assert_eq!(attempt("second"), Err("not_stored".into()));
    assert_eq!(attempt("second"), Err("not_stored".into()));
    assert!(attempt("first").is_ok());
    std::fs::remove_file(&full).unwrap();
    let answer = until("a disk that works", || attempt("second").ok());
    let ada = restart(ada, &[]);
    assert_eq!(ask(&ada, increment("second")), answer);
    assert_eq!(ada.get("n").as_deref(), Some("2"));
}

#[test]
fn mcp_repeats_a_write_across_a_restart_and_keeps_its_claims() {
    let folder = Folder::new();
    let stalled = folder.path("stalled");
    let ada = start_with_faults(&folder, "DISK_STALLED_WHILE_THERE_IS", &stalled);
    ada.tell(&["leaders", "init"]);
    let mut agent = Client::of(ada.command(&["mcp", "--name", "coder", "--timeout", "60s"]));
    let claim = agent.call("claim", json!({ "name": "task" }));
    assert_eq!(claim["claimed"], true, "{claim}");
    std::fs::write(&stalled, "").unwrap();
    agent.begin("send", json!({ "to": "reader@ada", "text": "hello" }));
    let sent = || ask(&ada, Request::new(Method::GET, "/v1/mail"));
    until("the node has the message", || sent().get(0).map(drop));

    let ada = restart(ada, &[]);
    let answer = agent.answer();
    assert!(answer.get("error").is_none(), "{answer}");
    ask(&ada, Request::new(Method::POST, "/v1/mail/reader@ada").body("last"));
    let inbox = until("the last letter", || {
        let inbox = ask(&ada, Request::new(Method::GET, "/v1/inbox?agent=reader"));
        inbox.to_string().contains("\"last\"").then_some(inbox)
    });
    assert_eq!(inbox["messages"].as_array().unwrap().len(), 2, "{inbox}");
    assert_eq!(agent.call("claim", json!({ "name": "task" })), claim);
}
