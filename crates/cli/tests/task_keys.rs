//! `--key` and `--key-prefix`, `task clear` for chosen tasks, and the stop of a cancelled command.

use std::process::Stdio;

use knhk_mesh_testkit::{Folder, Node, Run, until};
use serde_json::json;

use crate::tasks::{leader, work};

fn ids(node: &Node, options: &[&str]) -> String {
    let tasks = node.json(&[&["task", "list", "q"], options].concat());
    let ids = tasks.as_array().unwrap().iter().map(|task| task["id"].as_str().unwrap());
    Vec::from_iter(ids).join(" ")
}

#[test]
fn tasks_are_listed_cancelled_and_forgotten_by_their_keys() {
    let folder = Folder::new();
    let ada = leader(&folder);
    for (id, key) in [("a", "acme/1"), ("b", "acme/2"), ("c", "acme/1"), ("d", "other")] {
        ada.tell(&["task", "add", "q", "x", "--id", id, "--key", key]);
    }
    assert_eq!(ids(&ada, &["--key", "acme/1"]), "a c");
    assert_eq!(ids(&ada, &["--key-prefix", "acme/"]), "a c b");

    let exit_code = |args: &[&str]| ada.ask(&[&["task"], args].concat()).status.code();
    for verb in ["list", "cancel", "retry", "clear"] {
        assert_eq!(exit_code(&[verb, "q", "--key-prefix", ""]), Some(2), "{verb}");
        assert_eq!(exit_code(&[verb, "q", "--key", "a", "--key-prefix", "a"]), Some(2), "{verb}");
    }
    assert_eq!(exit_code(&["cancel", "q", "d", "--key", "acme/1"]), Some(2));
    assert_eq!(exit_code(&["clear", "q", "d", "--key", "acme/1"]), Some(2));

    let cancelled = ada.json(&["task", "cancel", "q", "--key", "acme/1"]);
    assert_eq!(cancelled, json!({ "cancelled": 2 }));
    assert_eq!(exit_code(&["clear", "q", "--key-prefix", "acme/"]), Some(6), "b still waits");
    assert_eq!(exit_code(&["clear", "q", "a", "misspelt"]), Some(5));
    assert_eq!(ids(&ada, &[]), "a b c d");

    assert_eq!(ada.tell(&["task", "clear", "q", "a"]), "forgot 1 task\n");
    let cleared = ada.json(&["task", "clear", "q", "--key-prefix", "acme/", "--force"]);
    assert_eq!(cleared, json!({ "removed": 2 }));
    assert_eq!(ids(&ada, &[]), "d");
}

#[test]
fn a_cancelled_or_forgotten_command_ends_and_frees_its_key_without_waiting_for_a_renewal() {
    let folder = Folder::new();
    let ada = leader(&folder);
    for id in ["a", "b", "c"] {
        ada.tell(&["task", "add", "q", "x", "--id", id, "--key", "chat", "--limit", "2h"]);
    }
    let script = format!("touch {}-$KNHK_TASK; exec sleep 7200", folder.at("began"));
    let mut worker = work(&ada, &["--ttl", "1h"], &script);
    let _worker = worker.stdout(Stdio::null()).stderr(Stdio::null()).start();
    let await_start = |id| until(id, || folder.path(&format!("began-{id}")).exists().then_some(()));

    await_start("a");
    ada.tell(&["task", "cancel", "q", "a"]);
    await_start("b");
    ada.tell(&["task", "clear", "q", "b", "--force"]);
    await_start("c");
}
