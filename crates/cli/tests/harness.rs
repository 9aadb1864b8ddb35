//! What the other tests rely on in the harness.

use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::time::Duration;

use knhk_mesh_testkit::{Folder, Node, Run, program, text, until_within};
use rustix::process::Signal;

#[test]
fn signals_end_a_child() {
    for signal in [Signal::HUP, Signal::INT, Signal::TERM] {
        let mut child = program("sleep").arg("600").start();
        child.signal(signal);
        assert_eq!(child.wait().signal(), Some(signal.as_raw()));
    }
}

#[test]
fn they_also_do_if_the_tests_ignore_them_as_under_nohup() {
    let script = "trap '' HUP INT QUIT; exec \"$0\" --exact harness::signals_end_a_child";
    let printed =
        program("sh").args(["-c", script]).arg(std::env::current_exe().unwrap()).succeed();
    assert!(printed.contains(" 1 passed"), "{printed}");
}

#[test]
#[should_panic(expected = "of `sh -c echo stuck; exec sleep 600`:\nstuck\n")]
fn a_child_that_does_not_end_fails_the_test_with_its_output() {
    let mut child =
        program("sh").args(["-c", "echo stuck; exec sleep 600"]).stdout(Stdio::piped()).start();
    assert_eq!(child.stdout().bytes(1), b"s");
    child.wait_within(Duration::ZERO);
}

#[test]
#[should_panic(expected = "waiting for: the impossible")]
fn a_wait_that_times_out_says_what_it_waited_for() {
    until_within(Duration::from_millis(1), "the impossible", || None::<()>);
}

/// Starts one of the ignored tests below in a process of its own.
fn entry_point(name: &str) -> std::process::Command {
    let mut command = program(std::env::current_exe().unwrap());
    command.args(["--ignored", "--exact", &format!("harness::{name}")]);
    command.env_remove("RUST_TEST_NOCAPTURE");
    command
}

#[test]
#[ignore = "the entry point of a child process"]
fn fail_beside_three_nodes() {
    let folder = Folder::new();
    let [stopped, mut dead, _running] =
        ["stopped", "dead", "running"].map(|name| Node::start(&folder.path(name), &[]));
    stopped.stop();
    dead.signal(Signal::USR1);
    dead.process.wait();
    panic!("on purpose");
}

#[test]
fn a_failed_test_prints_the_exit_status_and_the_log_of_each_node() {
    let printed = text(&entry_point("fail_beside_three_nodes").finish().stdout);
    for (node, status) in
        [("stopped", "exit status: 0"), ("dead", "SIGUSR1"), ("running", "was still running")]
    {
        let report = printed.split("==== ").find(|it| it.contains(&format!("/{node}: ")));
        let is_complete = |it: &str| it.contains(status) && it.contains(r#""event":"ready""#);
        assert!(report.is_some_and(is_complete), "{node}: {printed}");
    }
}

#[test]
#[ignore = "the entry point of a child process"]
fn exit_beside_a_child_in_its_own_group() {
    let _child = program("sleep").arg("600").start_in_own_group();
    // As after Ctrl-C, nothing is dropped.
    std::process::exit(7);
}

#[test]
fn a_child_in_its_own_group_ends_with_the_tests() {
    // The child inherits the outputs, and `finish` reads them until every writer has ended.
    let output = entry_point("exit_beside_a_child_in_its_own_group").finish();
    assert_eq!(output.status.code(), Some(7));
}
