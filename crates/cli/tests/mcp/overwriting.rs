//! An agent replaces no note, file or task that it has not read.

use std::fs;

use knhk_mesh_testkit::{Folder, Node, command};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::Client;
use super::conversations::leader;

/// An agent in the working folder `name`.
fn agent(folder: &Folder, node: &Node, name: &str, options: &[&str]) -> Client {
    let working_folder = folder.path(&format!("of-{name}"));
    fs::create_dir_all(&working_folder).unwrap();

    let mut mcp = command();
    mcp.args(["mcp", "--name", name]).args(options).arg("--data-dir").arg(&node.data);
    mcp.current_dir(working_folder);
    Client::of(mcp)
}

fn set(agent: &mut Client, value: &str) -> Value {
    agent.call("note_set", json!({ "key": "plan", "value": value }))
}

#[test]
fn a_note_is_replaced_only_by_who_has_read_it_with_and_without_voters() {
    let folder = Folder::new();
    for node in [leader(&folder), Node::start(&folder.path("bob"), &["--name", "bob"])] {
        let [mut ann, mut ben] = ["ann", "ben"].map(|name| agent(&folder, &node, name, &[]));
        assert_eq!(set(&mut ann, "a")["saved"], true);
        assert_eq!(set(&mut ann, "a b")["saved"], true);

        // The refusal shows the text, so the next write may replace it.
        let refusal = set(&mut ben, "c");
        assert_eq!(refusal["error"]["code"], "precondition_failed");
        assert_eq!(refusal["note"]["untrusted"]["value"], "a b");
        assert_eq!(set(&mut ben, "a b c")["saved"], true);

        assert_eq!(set(&mut ann, "")["error"]["code"], "precondition_failed");
        assert_eq!(node.get("plan").unwrap(), "a b c");

        // A list that cuts a note has not shown it.
        let long = "x".repeat(300);
        node.tell(&["set", "plan", &long]);
        ann.call("note_list", json!({}));
        assert_eq!(set(&mut ann, "d")["error"]["code"], "precondition_failed");
        assert_eq!(set(&mut ben, &long)["saved"], true, "the same text destroys nothing");
    }
}

#[test]
fn a_file_is_replaced_only_by_who_has_got_it() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let [mut ann, mut ben] = ["ann", "ben"].map(|name| agent(&folder, &ada, name, &[]));
    let file = json!({ "name": "fix.diff", "path": "a" });
    let shared = || ada.tell(&["file", "get", "fix.diff", "-"]);

    for content in ["first", "of ann"] {
        folder.write("of-ann/a", content);
        assert_eq!(ann.call("file_put", file.clone())["saved"], true);
    }
    folder.write("of-ben/a", "of ben");
    ben.call("file_get", json!({}));
    assert_eq!(ben.call("file_put", file.clone())["error"]["code"], "precondition_failed");
    assert_eq!(shared(), "of ann");

    ben.call("file_get", json!({ "name": "fix.diff", "path": "b" }));
    assert_eq!(ben.call("file_put", file.clone())["saved"], true);
    assert_eq!(ann.call("file_put", file.clone())["error"]["code"], "precondition_failed");

    folder.write("of-ann/a", "of ben");
    assert_eq!(ann.call("file_put", file)["saved"], true, "the same bytes destroy nothing");
    assert_eq!(shared(), "of ben");
}

#[test]
fn of_two_agents_that_write_a_new_name_at_once_one_is_refused() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let [mut ann, mut ben] = ["ann", "ben"].map(|name| agent(&folder, &ada, name, &[]));
    folder.write("of-ann/a", "of ann");
    folder.write("of-ben/a", "of ben");

    for (tool, of_ann, of_ben) in [
        ("file_put", json!({ "name": "f", "path": "a" }), json!({ "name": "f", "path": "a" })),
        ("note_set", json!({ "key": "n", "value": "a" }), json!({ "key": "n", "value": "b" })),
    ] {
        ann.begin(tool, of_ann);
        ben.begin(tool, of_ben);
        let answers = [ann.answer(), ben.answer()];
        assert_eq!(answers.iter().filter(|it| it["saved"] == true).count(), 1, "{answers:?}");
    }
}

#[test]
fn processes_that_keep_their_holdings_share_what_they_have_read() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let once = |tool: &str, arguments: Value| {
        let mut client = agent(&folder, &ada, "ann", &["--keep-holdings"]);
        let answer = client.call(tool, arguments);
        client.end();
        answer
    };

    ada.tell(&["set", "plan", "a"]);
    once("note_get", json!({ "key": "plan" }));
    for value in ["a b", "a b c"] {
        assert_eq!(once("note_set", json!({ "key": "plan", "value": value }))["saved"], true);
    }

    ada.tell(&["set", "plan", "of the user"]);
    let refusal = once("note_set", json!({ "key": "plan", "value": "d" }));
    assert_eq!(refusal["error"]["code"], "precondition_failed");
}

#[test]
fn a_member_with_only_the_right_to_write_is_checked_in_the_whole_mesh() {
    let folder = Folder::new();
    let up = |name, args: &[&str]| Node::named(&folder.path(name), name, args, &mut command()).0;
    let ada = up("ada", &["up"]);
    let invitation = ada.tell(&["invite", "--no-lead", "--allow", "write:plan*"]);
    let bob = up("bob", &["join", invitation.trim()]);
    let [mut ann, mut ben] = ["ann", "ben"].map(|name| agent(&folder, &bob, name, &[]));

    assert_eq!(set(&mut ann, "a"), json!({ "saved": true }));
    assert_eq!(set(&mut ben, "b")["error"]["code"], "precondition_failed");
    let other = ann.call("note_set", json!({ "key": "other", "value": "a" }));
    assert_eq!(other["error"]["code"], "denied");

    folder.write("of-ann/a", "of ann");
    assert_eq!(ann.call("file_put", json!({ "name": "plan.md", "path": "a" }))["saved"], true);
}

#[test]
fn of_two_agents_at_two_nodes_that_put_a_new_name_one_is_refused() {
    let folder = Folder::new();
    let up = |name, args: &[&str]| Node::named(&folder.path(name), name, args, &mut command()).0;
    let ada = up("ada", &["up"]);
    let bob = up("bob", &["join", ada.tell(&["invite", "--no-lead"]).trim()]);
    let mut ann = agent(&folder, &ada, "ann", &[]);
    let mut ben = agent(&folder, &bob, "ben", &[]);
    folder.write("of-ann/a", "of ann");
    folder.write("of-ben/a", "of ben");

    for name in ["a", "b", "c"] {
        let file = json!({ "name": name, "path": "a" });
        ann.begin("file_put", file.clone());
        ben.begin("file_put", file);

        let answers = [ann.answer(), ben.answer()];
        let refused = answers.iter().filter(|it| it["error"]["code"] == "precondition_failed");
        let saved = answers.iter().filter(|it| it["saved"] == true);
        assert_eq!((saved.count(), refused.count()), (1, 1), "{answers:?}");
    }
}

#[test]
fn a_file_may_have_the_name_of_a_counter() {
    let folder = Folder::new();
    let ada = leader(&folder);
    ada.tell(&["incr", "visits"]);
    let mut ann = agent(&folder, &ada, "ann", &[]);

    folder.write("of-ann/a", "of ann");
    assert_eq!(ann.call("file_put", json!({ "name": "visits", "path": "a" }))["saved"], true);
}

/// Makes all calls before any is answered. Returns their answers in the same order.
fn at_once<const N: usize>(
    agent: &mut Client,
    node: &Node,
    calls: [(&str, Value); N],
) -> Vec<Value> {
    agent.address();
    node.signal(Signal::STOP);
    for (tool, arguments) in calls {
        agent.begin(tool, arguments);
    }
    // A ping needs no node, so its answer shows that the calls before it have arrived.
    agent.request("ping", &json!({})).result();
    node.signal(Signal::CONT);

    let mut lines = Vec::from_iter((0..N).map(|_| agent.lines.line().parse::<Value>().unwrap()));
    lines.sort_by_key(|line| line["id"].as_u64());
    lines.iter().map(|line| line["result"]["structuredContent"].clone()).collect()
}

#[test]
fn an_answer_does_not_count_as_read_for_the_calls_that_were_sent_with_it() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let mut ann = agent(&folder, &ada, "ann", &["--timeout", "1m"]);
    let get = || ("note_get", json!({ "key": "plan" }));
    let write = |value: &str| ("note_set", json!({ "key": "plan", "value": value }));

    for (unread, first) in [("one", write("a")), ("two", get())] {
        ada.tell(&["set", "plan", unread]);
        let answers = at_once(&mut ann, &ada, [first, write("b")]);
        assert_eq!(answers[1]["error"]["code"], "precondition_failed", "{answers:?}");
        assert_eq!(ada.get("plan").unwrap(), unread);
    }
    // Now it has read the note, and reading it again takes nothing away.
    assert_eq!(at_once(&mut ann, &ada, [get(), write("b")])[1]["saved"], true);

    ada.tell(&["file", "put", "f", &folder.write("shared", "of the user")]);
    folder.write("of-ann/a", "of ann");
    let save = ("file_get", json!({ "name": "f", "path": "b" }));
    let put = json!({ "name": "f", "path": "a" });
    let answers = at_once(&mut ann, &ada, [save, ("file_put", put.clone())]);
    assert_eq!(answers[1]["error"]["code"], "precondition_failed", "{answers:?}");
    assert_eq!(ann.call("file_put", put)["saved"], true);
}

#[test]
fn a_used_id_with_another_text_is_a_conflict() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let mut ann = agent(&folder, &ada, "ann", &[]);
    let mut add = |text: &str| {
        ann.call("task_add", json!({ "queue": "q", "tasks": [{ "id": "a", "text": text }] }))
    };

    assert_eq!(add("one"), json!({ "ids": ["a"] }));
    assert_eq!(add("one")["existed"], json!(["a"]));
    assert_eq!(add("two")["error"]["code"], "conflict");
}
