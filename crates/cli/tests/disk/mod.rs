//! Real processes whose disk stalls, or that are killed during a disk operation.
#![cfg(target_os = "linux")]

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use crate::common::preload_library;
use crate::common::{Connection, set};
use knhk_mesh_testkit::{Folder, Node, Run, command, sized, text, until};
use rustix::process::Signal;

/// Long enough for a request to reach its node.
const STALL: Duration = Duration::from_millis(10);

/// A library for `LD_PRELOAD` that intercepts the disk operations of a node; see disk.c.
pub(crate) fn faulty_disk() -> PathBuf {
    preload_library("disk/disk.c")
}

#[test]
fn a_stalled_disk_keeps_a_node_neither_from_answering_nor_from_ending() {
    let folder = Folder::new();
    let stalled = folder.path("stalled");
    let mut run = command();
    run.env("LD_PRELOAD", faulty_disk()).env("DISK_STALLED_WHILE_THERE_IS", &stalled);
    let node = Node::start_with(&folder.path("a"), &[], &mut run);
    node.tell(&["set", "k", "stored"]);
    std::fs::write(&stalled, "").unwrap();
    for _ in 0..300 {
        let answer = Connection::open(&node.data).unwrap().ask(set("k", "not yet"), STALL);
        assert_eq!(answer, Err("timeout".into()));
    }
    assert_eq!(node.json(&["status"])["state"], "ready");
    assert_eq!(node.get("k").as_deref(), Some("not yet"));
    node.signal(Signal::TERM);
    node.logged("stopped before everything was sent and stored");
    assert_eq!(node.exit_code(), Some(0));
}

#[test]
fn a_signal_ends_a_node_whose_disk_stalls_right_after_the_start() {
    let folder = Folder::new();
    let mut run = command();
    run.env("LD_PRELOAD", faulty_disk()).env("DISK_STALLED_REMOVAL", folder.path("a/left"));
    let node = Node::start_with(&folder.path("a"), &[], &mut run);
    node.logged("removal stalled");
    node.signal(Signal::TERM);
    node.logged("stopping");
    assert_eq!(node.exit_code(), Some(0));
}

#[test]
fn a_signal_ends_a_node_whose_start_waits_for_the_disk() {
    let folder = Folder::new();
    let stalled = folder.write("stalled", "");
    let data = folder.path("a");
    let mut run = command();
    run.env("LD_PRELOAD", faulty_disk()).env("DISK_STALLED_WHILE_THERE_IS", &stalled);
    let mut node = run.args(["run", "--bind", "127.0.0.1:0", "--data-dir"]).arg(&data).start();
    until("the key that is being written", || {
        let mut files = std::fs::read_dir(&data).ok()?;
        let is_new = |path: PathBuf| path.extension() == Some("new".as_ref());
        files.any(|file| is_new(file.unwrap().path())).then_some(())
    });
    node.signal(Signal::TERM);
    let ended = until("its end", || node.try_wait());
    assert_eq!(ended.code(), Some(0));
}

#[test]
fn a_node_that_was_killed_anywhere_in_its_first_start_starts_again_and_writes() {
    let folder = Folder::new();
    let disk = faulty_disk();
    for last in (0..).step_by(sized(3, 1)) {
        assert!(last < 1_000, "the start never ends");
        let data = folder.path(&last.to_string());
        let mut first = command();
        first.env("LD_PRELOAD", &disk).env("DISK_LAST_OPERATION", last.to_string());
        first.args(["run", "--bind", "127.0.0.1:0", "--data-dir"]).arg(&data);
        let mut first = first.stderr(Stdio::piped()).start();
        let is_ready = !first.take_stderr().bytes(1).is_empty();
        first.kill();
        Node::start(&data, &[]).tell(&["set", "k", "v"]);
        if is_ready {
            assert!(last > 5, "it was never killed");
            return;
        }
    }
}

#[test]
fn a_start_on_a_full_disk_and_doctor_name_the_cause_and_keep_the_folder() {
    let folder = Folder::new();
    let data = folder.path("a");
    let (node, _) = Node::named(&data, "ada", &["up"], &mut command());
    node.tell(&["set", "k", "v"]);
    node.stop();
    let full = folder.write("full", "");
    let run = |args: &[&str]| {
        let mut run = command();
        run.env("LD_PRELOAD", faulty_disk()).env("DISK_FULL_WHILE_THERE_IS", &full);
        run.args(args).args(["--bind", "127.0.0.1:0", "--data-dir"]).arg(&data).finish()
    };
    for args in [&["up"][..], &["up", "--detach"], &["run"], &["doctor"]] {
        let output = run(args);
        let said = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{args:?}: {said}");
        assert!(said.contains(" is full: ") && said.contains("the same data folder"), "{said}");
        assert!(!said.contains("choose a folder") && !said.contains("writable and free"), "{said}");
    }
    std::fs::remove_file(&full).unwrap();
    assert!(run(&["doctor"]).status.success());
    let (node, _) = Node::named(&data, "ada", &["up"], &mut command());
    assert_eq!(node.get("k").as_deref(), Some("v"));
}

#[test]
fn a_node_starts_and_is_backed_up_and_restored_without_hard_links() {
    let folder = Folder::new();
    let without_links = || {
        let mut run = command();
        run.env("LD_PRELOAD", preload_library("disk/no_links.c"));
        run
    };
    let (backup, taken) = (folder.at("backup"), folder.write("taken", "mine"));
    let node = Node::start_with(&folder.path("a"), &[], &mut without_links());
    node.tell(&["set", "k", "v"]);
    node.tell(&["backup", &backup, "--with-keys"]);
    assert!(!node.ask(&["backup", &taken]).status.success());
    assert_eq!(std::fs::read_to_string(&taken).unwrap(), "mine");
    node.tell(&["file", "put", "newer", &folder.write("newer", "newer than the backup")]);
    node.stop();

    without_links()
        .args(["restore", &backup, "--replace", "--data-dir", &folder.at("a")])
        .succeed();
    let mut grep = std::process::Command::new("grep");
    let holders = grep.args(["-rl", "newer than the backup", &folder.at("a")]).succeed();
    assert!(holders.contains("/replaced-"), "the newer file is kept: {holders}");

    let again = folder.path("again");
    without_links().args(["restore", &backup, "--newest", "--data-dir"]).arg(&again).succeed();
    assert_eq!(Node::start_with(&again, &[], &mut without_links()).get("k").as_deref(), Some("v"));
}
