//! `task add` with lists, batches, priorities and delays.

use std::process::{Command, Output, Stdio};

use knhk_mesh_testkit::{Folder, Node, Process, Run, json, text};
use serde_json::{Value, json};

use crate::tasks::{leader, work};

/// Starts a command, and gives it all of `input`.
pub(crate) fn fed(mut command: Command, input: &[u8]) -> Process {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.start_in_own_group();
    child.write(input).unwrap();
    child.close_stdin();
    child
}

fn add(node: &Node, args: &[&str], input: &[u8]) -> Output {
    fed(node.command(&[&["task", "add"], args].concat()), input).finish()
}

fn bodies(node: &Node, queue: &str) -> Value {
    let tasks = node.json(&["task", "list", queue]);
    tasks.as_array().unwrap().iter().map(|task| task["body"].clone()).collect()
}

#[test]
fn a_list_comes_from_a_file_or_with_nul_bytes_and_a_single_body_stays_as_it_is() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let saved = "\u{feff}a.rs\r\nb.rs\r\n";
    let file = folder.write("list.txt", saved);
    ada.tell(&["task", "add", "file", "--from", &file]);
    assert_eq!(bodies(&ada, "file"), json!(["a.rs", "b.rs"]));
    add(&ada, &["nul", "-0"], b"a\nb\0c\0");
    assert_eq!(bodies(&ada, "nul"), json!(["a\nb", "c"]));
    add(&ada, &["one"], saved.as_bytes());
    let data = folder.at("ada");
    crate::common::printed(&format!("task add one --data-dir {data} -- -0"));
    assert_eq!(bodies(&ada, "one"), json!([saved, "-0"]));

    add(&ada, &["padded", "--lines"], b" a \n");
    add(&ada, &["padded", "-0"], b" a \0");
    assert_eq!(bodies(&ada, "padded"), json!([" a", " a "]));

    let refused = add(&ada, &["none", "--lines"], b"a\0b\0");
    assert!(refused.status.code() == Some(2) && text(&refused.stderr).contains("use -0"));
    assert_eq!(bodies(&ada, "none"), json!([]));

    let refused = ada.ask(&["task", "add", "name", "--lines", &file]);
    assert!(refused.status.code() == Some(2) && text(&refused.stderr).contains("--from"));
    ada.tell(&["task", "add", "name", "--lines", "only line"]);
    assert_eq!(bodies(&ada, "name"), json!(["only line"]));
}

#[test]
fn a_list_in_which_an_id_has_another_body_is_refused_whole() {
    let folder = Folder::new();
    let ada = leader(&folder);
    ada.tell(&["task", "add", "q", "old", "--id", "t-300"]);
    let list = String::from_iter((1..=301).map(|line| format!("{line}\n")));
    let refused = add(&ada, &["q", "--lines", "--id", "t"], list.as_bytes());
    assert!(refused.status.code() == Some(6) && text(&refused.stderr).contains("t-300"));
    assert_eq!(bodies(&ada, "q"), json!(["old"]));

    let single = ada.ask(&["task", "add", "q", "new", "--id", "t-300", "-o", "json"]);
    assert_eq!((single.status.code(), text(&single.stdout)), (Some(6), String::new()));
    assert_eq!(json(&single.stderr)["error"]["code"], "conflict");

    for list in ["a\n", "a\nb\n"] {
        assert!(add(&ada, &["grows", "--lines", "--id", "t"], list.as_bytes()).status.success());
    }
    assert_eq!(bodies(&ada, "grows"), json!(["a", "b"]));
}

#[test]
fn the_ids_of_a_whole_batch_may_be_more_than_256_dependencies() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let ids = text(&add(&ada, &["q", "--lines"], "x\n".repeat(300).as_bytes()).stdout);
    let ids = Vec::from_iter(ids.lines());
    ada.tell(&["task", "add", "q", "sum", "--id", "sum", "--after", &ids.join(",")]);
    let refused = ada.ask(&["task", "add", "q", "some", "--after", &ids[..299].join(",")]);
    assert!(text(&refused.stderr).contains("--after NAME"));
    ada.tell(&["task", "cancel", "q", ids[299]]);
    assert_eq!(ada.json(&["task", "show", "q", "sum"])["state"], "failed");
}

#[test]
fn priorities_order_tasks_and_a_delay_holds_one_back() {
    let folder = Folder::new();
    let ada = leader(&folder);
    for (body, priority) in [("low", "-1"), ("usual", "0"), ("high", "5")] {
        ada.tell(&["task", "add", "q", body, "--priority", priority]);
    }
    let order = folder.at("order");
    work(&ada, &["--until-empty"], &format!("echo $(cat) >> {order}")).finish();
    assert_eq!(std::fs::read_to_string(order).unwrap(), "high\nusual\nlow\n");
    ada.tell(&["task", "add", "q", "later", "--in", "10h"]);
    let queue = &ada.json(&["task", "list"])[0];
    assert_eq!(json!([queue["waiting"], queue["ready"]]), json!([1, 0]));
}

#[test]
fn a_pipe_gets_whole_bodies() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let path = format!("{}quic.rs", "network/".repeat(30));
    ada.tell(&["task", "add", "q", &path]);
    assert!(ada.tell(&["task", "list", "q"]).contains(&path));
}

#[test]
fn a_clear_keeps_a_job_that_runs_and_a_retry_counts_each_task_once() {
    let folder = Folder::new();
    let ada = leader(&folder);
    add(&ada, &["q", "--lines", "--id", "x"], b"1\n10\n");
    ada.tell(&["task", "add", "q", "sum", "--after", "x"]);
    ada.tell(&["task", "cancel", "q", "x-1"]);
    work(&ada, &["--until-empty"], "cat").finish();
    assert!(ada.tell(&["task", "retry", "q", "x-1", "x-1"]).contains("retried 1 task"));
    let cleared = ada.ask(&["task", "clear", "q"]);
    assert_eq!(text(&cleared.stdout), "forgot 0 tasks\n");
    assert!(text(&cleared.stderr).starts_with("kept 1 finished task of a job that still runs"));
    work(&ada, &["--until-empty"], "cat").finish();
    assert_eq!(ada.tell(&["task", "results", "q", "--batch", "x"]), "1\n10\n");
    assert_eq!(ada.tell(&["task", "clear", "q"]), "forgot 3 tasks\n");
}

#[test]
fn only_a_line_on_standard_input_gets_its_newline_back() {
    let folder = Folder::new();
    let ada = leader(&folder);
    add(&ada, &["q", "--lines"], b"one\r\ntwo");
    add(&ada, &["q", "-0"], b"item\0");
    add(&ada, &["q"], b"single");
    work(&ada, &["--until-empty"], "tr '\\n' '$'").succeed();
    assert_eq!(ada.tell(&["task", "results", "q"]), "one$\ntwo$\nitem\nsingle\n");

    add(&ada, &["q", "--lines", "--id", "argument"], b"three\n");
    let mut worker = work(&ada, &["--until-empty", "-I{}"], r#"printf '<%s>' "$0""#);
    worker.arg("{}").succeed();
    assert_eq!(ada.tell(&["task", "result", "q", "argument-1"]), "<three>");
}

#[test]
fn a_long_list_is_one_array_and_one_table_and_a_bad_last_line_refuses_it_whole() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let list = String::from_iter((1..=2_001).map(|line| format!("{line:040}\n")));
    let refused = add(&ada, &["q", "--lines"], format!("{list}a\0b").as_bytes());
    assert_eq!((refused.status.code(), bodies(&ada, "q")), (Some(2), json!([])));

    let added =
        ada.json(&["task", "add", "q", "--id", "t", "--from", &folder.write("list", &list)]);
    assert_eq!(added[2_000], json!({ "id": "t-2001", "new": true }));
    assert_eq!(bodies(&ada, "q"), json!(Vec::from_iter(list.lines())));

    let table = ada.tell(&["task", "list", "q"]);
    assert_eq!(table.lines().count(), 2_002);
    assert_eq!(table.lines().last().unwrap().find("0000"), table.find("body"));
}
