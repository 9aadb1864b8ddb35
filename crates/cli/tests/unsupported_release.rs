//! A node of a release before the last one is refused until its upgrade. The gate builds no such
//! release, so this is outside `compat`. With a binary of 0.1.5:
//!
//! `OLDER_BIN=FILE make test T='unsupported_release:: --ignored'`

use std::process::{Command, Output};

use knhk_mesh_testkit::{
    DETECTION_TIMEOUT, Folder, Node, Run, command, isolated, json, until, until_within,
};
use serde_json::Value;

fn older_release() -> Command {
    isolated(std::env::var_os("OLDER_BIN").expect("OLDER_BIN names a binary of 0.1.5"))
}

/// Runs the older command at an older node.
fn ask_older(node: &Node, args: &[&str]) -> Output {
    older_release().args(args).arg("--data-dir").arg(&node.data).finish()
}

fn older_status(node: &Node) -> Value {
    json(&ask_older(node, &["status", "-o", "json"]).stdout)
}

/// The text of the problem `other_version`.
fn refusal(status: &Value) -> Option<String> {
    let problems = status["problems"].as_array().unwrap();
    let problem = problems.iter().find(|problem| problem["code"] == "other_version")?;
    Some(problem["message"].as_str().unwrap().to_owned())
}

/// Both sides name the remedy for bob, and no write passes until he is upgraded.
fn assert_refused_until_upgraded(ada: &Node, bob: Node) {
    let at_ada =
        until_within(DETECTION_TIMEOUT, "the problem at ada", || refusal(&ada.json(&["status"])));
    for words in ["bob", "0.1.5", "upgrade"] {
        assert!(at_ada.contains(words), "{at_ada}");
    }
    let at_bob =
        until_within(DETECTION_TIMEOUT, "the problem at bob", || refusal(&older_status(&bob)));
    assert!(at_bob.contains("upgrade knhk-mesh on this machine"), "{at_bob}");

    ada.tell(&["set", "note/ada", "from ada"]);
    assert!(ask_older(&bob, &["set", "note/bob", "from bob"]).status.success());
    assert_eq!(ada.json(&["status"])["links"], 0);
    assert_eq!(ada.get("note/bob"), None);
    assert_eq!(ask_older(&bob, &["get", "note/ada"]).status.code(), Some(5));

    let data = bob.data.clone();
    bob.stop();
    let (bob, _) = Node::member(&data, &["up"], &mut command());
    ada.await_value("note/bob", "from bob");
    bob.await_value("note/ada", "from ada");
    for node in [ada, &bob] {
        until_within(DETECTION_TIMEOUT, "the end of the problem", || {
            let status = node.json(&["status"]);
            let is_current = status["mesh_version"] == knhk_mesh::PROTOCOL_VERSION;
            (is_current && refusal(&status).is_none()).then_some(())
        });
    }
}

#[test]
#[ignore = "needs OLDER_BIN"]
fn a_member_that_was_left_out_of_the_upgrade_is_refused() {
    let folder = Folder::new();
    let (ada, greeting) = Node::named(&folder.path("ada"), "ada", &["up"], &mut older_release());
    let join = ["join", greeting["invitation"].as_str().unwrap()];
    let (bob, _) = Node::named(&folder.path("bob"), "bob", &join, &mut older_release());
    until("their link", || (older_status(&ada)["links"] == 1).then_some(()));

    ada.stop();
    let (ada, _) = Node::member(&folder.path("ada"), &["up"], &mut command());
    assert_refused_until_upgraded(&ada, bob);
}

#[test]
#[ignore = "needs OLDER_BIN"]
fn so_is_a_node_that_joins() {
    let folder = Folder::new();
    let (ada, greeting) = Node::named(&folder.path("ada"), "ada", &["up"], &mut command());
    let join = ["join", greeting["invitation"].as_str().unwrap()];
    let (bob, _) = Node::named(&folder.path("bob"), "bob", &join, &mut older_release());
    assert_refused_until_upgraded(&ada, bob);
}
