//! `freeze` and `unfreeze`, with real processes.
#![cfg(unix)]

use std::process::Stdio;

use knhk_mesh_testkit::{Folder, Node, Run, command, text, until};
use serde_json::json;

#[test]
fn a_frozen_node_is_named_everywhere_and_comes_back_by_itself() {
    let folder = Folder::new();
    let start = |name, args: &[&str]| Node::named(&folder.path(name), name, args, &mut command());
    let (ada, _) = start("ada", &["up"]);
    let (ci, _) = start("ci", &["join", ada.tell(&["invite", "--ephemeral"]).trim()]);
    let shows = |node: &Node, value: &str| {
        until(value, || (text(&node.ask(&["get", "plan"]).stdout).trim() == value).then_some(()));
    };
    ada.tell(&["set", "plan", "good"]);
    shows(&ci, "good");
    ci.tell(&["set", "plan", "bad"]);
    shows(&ada, "bad");
    assert_eq!(ci.ask(&["freeze", "ada"]).status.code(), Some(8));

    assert!(ada.tell(&["freeze", "ci"]).starts_with("ci is frozen."));
    assert_eq!(ada.tell(&["get", "plan"]).trim(), "good");
    assert_eq!(ada.json(&["freeze", "ci"])["new"], json!(false));
    assert_eq!(ada.json(&["peers"])[0]["frozen"], json!(true));
    assert!(ada.tell(&["peers"]).contains(" frozen "));
    assert!(ada.tell(&["status"]).contains("frozen: ci\n"));
    until("the frozen node to learn it", || {
        let refused = ci.ask(&["set", "other", "x"]);
        (refused.status.code() == Some(8) && text(&refused.stderr).contains("frozen")).then_some(())
    });
    let status = text(&ci.ask(&["status"]).stdout);
    assert!(status.contains("this node is frozen") && !status.contains("recover"), "{status}");

    assert!(ada.tell(&["unfreeze", "ci"]).starts_with("ci is unfrozen."));
    assert_eq!(ada.tell(&["get", "plan"]).trim(), "bad");
    until("a write", || ci.ask(&["set", "plan", "better"]).status.success().then_some(()));
    shows(&ada, "better");

    let mut freeze = ada.command(&["freeze", "ci", "--key", "/dev/stdin"]);
    let freeze = freeze.stdin(Stdio::piped()).stdout(Stdio::piped()).start();
    freeze.write(&std::fs::read(folder.path("ada/operator.key")).unwrap()).unwrap();
    assert!(text(&freeze.finish().stdout).starts_with("ci is frozen."), "the key is in a pipe");
}
