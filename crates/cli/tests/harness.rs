//! What the other tests rely on in the harness.

use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::time::Duration;

use knhk_mesh_testkit::{Run, program, until_within};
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
