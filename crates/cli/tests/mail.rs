//! `send`, `inbox` and `sent`, and messages that survive `kill -9`.

use std::time::Duration;

use knhk_mesh_gateway::{Method, Request};
use serde_json::Value;

use crate::common::{Folder, Node, PATIENCE, Wire, json, text, until};

fn start(folder: &Folder, name: &str, more: &[&str]) -> Node {
    Node::start(&folder.path(name), &[&["--name", name], more].concat())
}

#[test]
fn messages_are_sent_read_once_and_listed_with_their_state() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &[]);
    let bob = start(&folder, "bob", &["--seeds", &ada.address]);
    ada.await_members(2);
    assert_eq!(bob.tell(&["inbox"]), "");
    assert_eq!(ada.tell(&["send", "bob", "two\nlines"]), "");
    assert_eq!(ada.ask(&["send", "bob", "--mistyped"]).status.code(), Some(2));
    ada.tell(&["send", "eve@bob", "-1", "--as", "adam"]);
    until("both messages", || ada.tell(&["sent"]).matches("delivered").nth(1).map(drop));
    let of_eve = bob.json(&["inbox", "--as", "eve", "--wait"]);
    assert_eq!((&of_eve["message"], &of_eve["sender_agent"]), (&"-1".into(), &"adam".into()));
    let shown = bob.tell(&["inbox", "--wait"]);
    assert!(shown.starts_with("ada, ") && shown.ends_with(" ago: two\\nlines\n"), "{shown}");
    assert_eq!(bob.tell(&["inbox"]), "", "they were read");
    until("the news", || (ada.tell(&["sent"]).matches("read ").count() == 2).then_some(()));
    let waiting = bob.ask(&["inbox", "--wait", "--timeout", "100ms"]);
    assert_eq!(waiting.status.code(), Some(4), "{}", text(&waiting.stderr));
}

#[test]
fn a_thousand_messages_arrive_once_each_after_the_sender_was_killed() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &[]);
    let bob = start(&folder, "bob", &["--seeds", &ada.address]);
    ada.await_members(2);
    let address = bob.address.clone();
    bob.kill();
    let mut wire = Wire::open(&ada.data).unwrap();
    let texts: Vec<String> = (0..1_000).map(|n| format!("message {n}")).collect();
    for text in &texts {
        let send = Request::named(Method::POST, "/v1/mail", "bob").body(text.clone());
        wire.ask(send, PATIENCE).unwrap();
    }
    ada.kill();
    let _ada = start(&folder, "ada", &["--seeds", &address]);
    let bob = start(&folder, "bob", &["--bind", &address]);
    let mut got = Vec::new();
    until("all messages", || {
        let lines = bob.tell(&["inbox", "-o", "json"]);
        let messages = lines.lines().map(|line| json(line.as_bytes()));
        got.extend(messages.map(|one: Value| one["message"].as_str().unwrap().to_owned()));
        (got.len() >= texts.len()).then_some(())
    });
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(bob.tell(&["inbox"]), "", "none arrives twice");
    assert_eq!(got, texts);
}
