//! The problems of real processes in `status`, `doctor`, the log and the route for probes.
#![cfg(target_os = "linux")]

use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::{Folder, Node, Run, TIMEOUT, command, json, text, until};
use serde_json::Value;

use crate::common::Connection;
use crate::disk::faulty_disk;

/// Waits for the problem with this code, and returns its text.
fn await_problem(node: &Node, code: &str) -> String {
    until(code, || {
        let status = node.json(&["status"]);
        let problem = status["problems"].as_array()?.iter().find(|one| one["code"] == code)?;
        Some(problem["message"].as_str()?.to_owned())
    })
}

fn await_healthy(node: &Node) {
    until("no problems", || node.ask(&["status", "--check"]).status.success().then_some(()));
}

fn ready(node: &Node) -> Result<Value, String> {
    Connection::open(&node.data).unwrap().ask(Request::new(Method::GET, "/v1/ready"), TIMEOUT)
}

#[test]
fn a_full_disk_shows_everywhere_until_it_has_room() {
    let folder = Folder::new();
    let full = folder.path("full");
    let mut run = command();
    run.env("LD_PRELOAD", faulty_disk()).env("DISK_FULL_WHILE_THERE_IS", &full);
    let node = Node::start_with(&folder.path("a"), &[], &mut run);
    node.tell(&["set", "k", "stored"]);
    assert_eq!(ready(&node).unwrap()["can_write"], true);
    assert!(node.tell(&["status", "--explain"]).contains("\nsmall_values "));

    std::fs::write(&full, "").unwrap();
    assert!(!node.ask(&["set", "k", "refused"]).status.success());
    let message = await_problem(&node, "disk_failed");
    assert!(message.contains("No space left") && message.contains("Free space"), "{message}");
    let checked = node.ask(&["status", "--check", "-o", "json"]);
    assert_eq!(checked.status.code(), Some(1));
    assert_eq!(json(&checked.stdout)["health"]["can_write"], false);
    assert_eq!(json(&checked.stderr)["error"]["code"], "unhealthy");
    assert_eq!(ready(&node), Err("not_ready".into()));
    let doctor = node.ask(&["doctor"]);
    assert!(text(&doctor.stdout).contains("FAIL  health: the disk of this node failed"));
    assert_eq!(doctor.status.code(), Some(1));
    assert_eq!(node.logged("problem")["code"], "disk_failed");

    std::fs::remove_file(&full).unwrap();
    assert_eq!(node.logged("problem ended")["code"], "disk_failed");
    await_healthy(&node);
    node.tell(&["set", "k", "stored again"]);
}

#[test]
fn agent_tokens_count_against_their_quota() {
    let folder = Folder::new();
    let node = Node::start(&folder.path("a"), &[]);
    node.tell(&["token", "create", "coder"]);
    let status = node.json(&["status"]);
    let quotas = status["health"]["quotas"].as_array().unwrap();
    let tokens = quotas.iter().find(|quota| quota["name"] == "tokens").unwrap();
    assert_eq!((tokens["used"].as_u64(), tokens["limit"].as_u64()), (Some(1), Some(1_024)));
}

#[test]
fn a_stalled_disk_shows_at_its_node_and_in_the_claims_and_mail_of_another() {
    let folder = Folder::new();
    let stalled = folder.path("stalled");
    let mut up = command();
    up.env("LD_PRELOAD", faulty_disk()).env("DISK_STALLED_WHILE_THERE_IS", &stalled);
    let start = |name, verb: &[&str], command: &mut _| {
        Node::named(&folder.path(name), name, verb, command).0
    };
    let ada = start("ada", &["up"], &mut up);
    let bob = start("bob", &["join", ada.tell(&["invite"]).trim()], &mut command());
    await_healthy(&bob);

    std::fs::write(&stalled, "").unwrap();
    bob.tell(&["send", "ada", "hello"]);
    let claim = |name| bob.command(&["claim", name]).args(["--", "true"]).finish();
    assert_eq!(claim("task").status.code(), Some(7));
    assert!(await_problem(&bob, "voter_disk").contains("the disk of ada failed or stalled"));
    assert!(await_problem(&bob, "mail_stuck").contains("`knhk-mesh status` says on ada"));
    await_problem(&ada, "disk_stalled");

    std::fs::remove_file(&stalled).unwrap();
    await_healthy(&ada);
    await_healthy(&bob);
    assert!(ada.tell(&["inbox"]).contains("hello"));
    until("a claim", || claim("other").status.success().then_some(()));
}

#[test]
fn a_lone_node_that_waits_for_its_records_says_how_to_go_on() {
    let folder = Folder::new();
    let (data, backup) = (folder.path("a"), folder.at("backup"));
    let stop = |node: Node| {
        node.stop();
        std::fs::remove_file(data.join("state.redb")).unwrap();
    };
    let node = Node::start(&data, &[]);
    node.tell(&["set", "k", "v"]);
    node.tell(&["backup", &backup]);
    stop(node);
    let node = Node::start(&data, &[]);
    assert!(await_problem(&node, "recovering").contains("`knhk-mesh restore BACKUP --newest`"));
    stop(node);
    let mut restore = command();
    restore.args(["restore", &backup, "--newest", "--data-dir"]).arg(&data).succeed();
    let node = Node::start(&data, &[]);
    await_healthy(&node);
    node.tell(&["incr", "n"]);
    assert_eq!(node.get("k").as_deref(), Some("v"));
}
