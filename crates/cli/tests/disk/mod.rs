//! Real processes whose disk stalls, or that are killed during a disk operation.
#![cfg(target_os = "linux")]

use std::io::Read;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::{Folder, Node, Wire, command, set, until};
use rustix::process::{Pid, Signal, kill_process};

/// Long enough for a request to reach its node.
const STALL: Duration = Duration::from_millis(10);

/// Builds a library that intercepts the disk operations of a node.
pub(crate) fn faulty_disk(folder: &Folder) -> PathBuf {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/disk/disk.c");
    let library = folder.path("disk.so");
    let mut compiler = Command::new("cc");
    let compiler = compiler.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source);
    assert!(compiler.status().unwrap().success());
    library
}

#[test]
fn a_stalled_disk_keeps_a_node_neither_from_answering_nor_from_ending() {
    let folder = Folder::new();
    let stalled = folder.path("stalled");
    let mut run = command();
    run.env("LD_PRELOAD", faulty_disk(&folder)).env("DISK_STALLED_WHILE_THERE_IS", &stalled);
    let node = Node::start_with(&folder.path("a"), &[], &mut run);
    node.tell(&["set", "k", "stored"]);
    std::fs::write(&stalled, "").unwrap();
    for _ in 0..300 {
        let answer = Wire::open(&node.data).unwrap().ask(set("k", "not yet"), STALL);
        assert_eq!(answer, Err("timeout".into()));
    }
    assert_eq!(node.json(&["status"])["state"], "ready");
    assert_eq!(node.get("k").as_deref(), Some("not yet"));
    node.signal(Signal::TERM);
    node.logged("stopped before everything was sent and stored");
    assert_eq!(node.exit_code(), Some(0));
}

#[test]
fn a_signal_ends_a_node_whose_start_waits_for_the_disk() {
    let folder = Folder::new();
    let stalled = folder.write("stalled", "");
    let data = folder.path("a");
    let mut run = command();
    run.env("LD_PRELOAD", faulty_disk(&folder)).env("DISK_STALLED_WHILE_THERE_IS", &stalled);
    let mut node = run.args(["run", "--data-dir"]).arg(&data).spawn().unwrap();
    until("the key that is being written", || {
        let mut files = std::fs::read_dir(&data).ok()?;
        let is_new = |path: PathBuf| path.extension() == Some("new".as_ref());
        files.any(|file| is_new(file.unwrap().path())).then_some(())
    });
    kill_process(Pid::from_child(&node), Signal::TERM).unwrap();
    let ended = until("its end", || node.try_wait().unwrap());
    assert_eq!(ended.code(), Some(0));
}

#[test]
fn a_node_that_was_killed_anywhere_in_its_first_start_starts_again_and_writes() {
    let folder = Folder::new();
    let disk = faulty_disk(&folder);
    for last in 0.. {
        let data = folder.path(&last.to_string());
        let mut first = command();
        first.env("LD_PRELOAD", &disk).env("DISK_LAST_OPERATION", last.to_string());
        first.args(["run", "--bind", "127.0.0.1:0", "--data-dir"]).arg(&data);
        let mut first = first.stderr(Stdio::piped()).spawn().unwrap();
        let is_ready = first.stderr.take().unwrap().read(&mut [0]).unwrap() > 0;
        first.kill().unwrap();
        first.wait().unwrap();
        Node::start(&data, &[]).tell(&["set", "k", "v"]);
        if is_ready {
            assert!(last > 5, "it was never killed");
            return;
        }
    }
}
