//! `send`, `ask`, `inbox`, `reply` and `sent`, and messages that survive `kill -9`.

use std::process::Stdio;
use std::time::Duration;

use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::{Folder, Node, Run, TIMEOUT, json, text, until};
use serde_json::Value;

use crate::common::{Connection, printed, run};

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
fn a_question_is_printed_with_the_command_that_answers_it() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &[]);
    let bob = start(&folder, "bob", &["--seeds", &ada.address]);
    ada.await_members(2);
    let nobody = ada.ask(&["ask", "eve@bob", "there?"]);
    assert_eq!(nobody.status.code(), Some(12), "{}", text(&nobody.stderr));
    bob.tell(&["attach", "eve"]);
    assert_eq!(ada.ask(&["ask", "eve", "quick", "--timeout", "100ms"]).status.code(), Some(4));
    until("its end", || bob.tell(&["inbox", "--as", "eve", "--keep"]).is_empty().then_some(()));

    let mut ask = ada.command(&["ask", "eve", "why?", "--as", "adam", "--timeout", "5m"]);
    let asking = ask.stdout(Stdio::piped()).start();
    let shown = bob.tell(&["inbox", "--as", "eve", "--wait"]);
    assert!(shown.starts_with("adam@ada asks eve, ") && shown.contains(" ago: why?\n"), "{shown}");
    let line = shown.trim_end().split_once(" s: knhk-mesh ").unwrap().1;
    let id = line.split(' ').nth(1).unwrap();
    assert_eq!(bob.ask(&["reply", id, "not mine"]).status.code(), Some(5));
    printed(&line.replace("TEXT", "because"));
    assert_eq!(text(&asking.finish().stdout), "because\n");
    assert_eq!(run(line).status.code(), Some(6), "it has an answer");
}

#[test]
fn commands_that_read_one_inbox_print_each_message_once() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &[]);
    let mut connection = Connection::open(&ada.data).unwrap();
    let texts: Vec<String> = (0..600).map(|n| format!("{n:03}")).collect();
    for text in &texts {
        let send = Request::named(Method::POST, "/v1/mail", "ada").body(text.clone());
        connection.ask(send, TIMEOUT).unwrap();
    }
    until("the delivery", || (!ada.tell(&["sent"]).contains("queued")).then_some(()));
    let read = || ada.command(&["inbox"]).stdout(Stdio::piped()).start();
    let printed = [read(), read(), read()].map(|it| text(&it.finish().stdout));
    let printed = printed.concat();
    let mut got = Vec::from_iter(printed.lines().map(|line| line.rsplit(' ').next().unwrap()));
    got.sort_unstable();
    assert_eq!(got, texts);
}

#[test]
fn a_thousand_messages_arrive_once_each_after_the_sender_was_killed() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &[]);
    let bob = start(&folder, "bob", &["--seeds", &ada.address]);
    ada.await_members(2);
    let address = bob.address.clone();
    bob.kill();
    let mut connection = Connection::open(&ada.data).unwrap();
    let texts: Vec<String> = (0..1_000).map(|n| format!("message {n}")).collect();
    for text in &texts {
        let send = Request::named(Method::POST, "/v1/mail", "bob").body(text.clone());
        connection.ask(send, TIMEOUT).unwrap();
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

#[test]
fn messages_that_nobody_has_read_stay_in_the_inbox() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &[]);
    (1..=6).for_each(|n| drop(ada.tell(&["send", "ada", &format!("m{n}")])));
    until("the delivery", || (!ada.tell(&["sent"]).contains("queued")).then_some(()));
    let words = |text: &str| String::from_iter(text.lines().filter_map(|it| it.rsplit(' ').next()));
    assert_eq!(words(&ada.tell(&["inbox", "--keep", "--count", "1"])), "m1");
    assert_eq!(words(&ada.tell(&["inbox", "--wait", "--count", "2"])), "m1m2");

    let mut inbox = ada.command(&["inbox"]).stdout(Stdio::piped()).start();
    let line = inbox.take_stdout().line().unwrap();
    assert!(inbox.wait().success());
    assert_eq!(words(&line), "m3");
    until("the others", || (words(&ada.tell(&["inbox", "--keep"])) == "m4m5m6").then_some(()));

    // This reader waits for the end of the command before it reads.
    let mut inbox = ada.command(&["inbox"]).stdout(Stdio::piped()).start();
    assert_eq!(inbox.wait().code(), Some(4));
    assert_eq!(words(&text(&inbox.finish().stdout)), "m4m5m6");
    assert_eq!(words(&ada.tell(&["inbox", "--keep"])), "m4m5m6");
}
