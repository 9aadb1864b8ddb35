//! `claim`, `claims` and `leaders` with nodes in processes of their own.

use std::process::Stdio;
use std::time::{Duration, Instant};

use knhk_mesh_testkit::{Folder, Node, Pipe, Process, Run, command, json, text, until};

/// Two nodes, of which ada leads.
fn pair(folder: &Folder) -> [Node; 2] {
    let ada = Node::start(&folder.path("ada"), &["--name", "ada"]);
    let bob = Node::start(&folder.path("bob"), &["--name", "bob", "--seeds", &ada.address]);
    ada.await_members(2);
    ada.tell(&["leaders", "init"]);
    until("the leader", || (bob.json(&["leaders"])[0]["leader"] == "ada").then_some(()));
    [ada, bob]
}

fn start(node: &Node, args: &[&str], script: &str) -> Process {
    let mut command = node.command(&[&["claim"], args].concat());
    command.args(["--", "sh", "-c", script]).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.start()
}

/// The exit code, and all that was printed.
fn claim(node: &Node, args: &[&str], script: &str) -> (i32, String) {
    let output = start(node, args, script).finish();
    (output.status.code().unwrap(), text(&output.stdout) + &text(&output.stderr))
}

/// Holds a claim with a command whose child ignores SIGTERM. Its output ends when both have ended.
fn hold(node: &Node) -> (Process, Pipe) {
    let args = ["task", "--ttl", "3s", "--as", "coder", "--wait"];
    let mut holder = start(node, &args, "(trap '' TERM; echo; sleep 60; echo survived); true");
    let mut output = holder.take_stdout();
    output.line();
    (holder, output)
}

#[test]
fn one_wins_and_the_claim_of_a_killed_winner_is_free_after_its_time() {
    let folder = Folder::new();
    let [ada, bob] = pair(&folder);
    assert!(bob.tell(&["status"]).contains("claims stop while ada"));
    let (mut holder, output) = hold(&bob);
    let (code, told) = claim(&ada, &["task"], "true");
    assert!(code == 9 && told.contains("task is held by coder@bob for another"), "{told}");
    holder.kill();
    let killed = Instant::now();
    let (code, told) = claim(&ada, &["task", "--wait"], "(sleep 9 && echo survived) & exit 42");
    assert!(code == 42 && !told.contains("survived"), "{told}");
    assert!(killed.elapsed() > Duration::from_secs(1));
    assert_eq!(output.rest(), "");
    assert_eq!(claim(&bob, &["task", "--lock"], "echo $KNHK_FENCE"), (0, "3\n".into()));
    assert_eq!(claim(&bob, &["task"], "true").0, 0);
    assert_eq!(claim(&ada, &["task", "--wait"], "true").0, 10);
    assert_eq!(ada.tell(&["claims"]), "task  done by bob, fence 4, 30 days left\n");
}

#[test]
fn a_command_ends_with_its_claim_and_the_operator_replaces_lost_leaders() {
    let folder = Folder::new();
    let [ada, bob] = pair(&folder);
    assert_eq!(bob.ask(&["leaders", "init"]).status.code(), Some(6));
    let (mut holder, output) = hold(&bob);
    ada.kill();
    assert_eq!(holder.wait().code(), Some(11));
    assert_eq!(output.rest(), "");
    assert_eq!(claim(&bob, &["other"], "true").0, 7);
    until("the problem", || bob.tell(&["status"]).contains("claims are stopped").then_some(()));
    assert!(text(&bob.ask(&["leaders", "recover"]).stderr).contains("work is done twice"));
    assert!(bob.tell(&["leaders", "recover", "--yes"]).contains("epoch 1"));
    let (code, fence) = claim(&bob, &["other"], "echo $KNHK_FENCE");
    assert_eq!((code, fence.trim().parse::<u64>().unwrap() >> 48), (0, 1), "the epoch is 1");
}

#[cfg(target_os = "linux")]
#[test]
fn a_claim_names_a_full_disk_and_works_again_when_it_has_room() {
    let folder = Folder::new();
    let full = folder.path("full");
    let mut run = command();
    run.env("LD_PRELOAD", crate::disk::faulty_disk()).env("DISK_FULL_WHILE_THERE_IS", &full);
    let ada = Node::start_with(&folder.path("ada"), &[], &mut run);
    ada.tell(&["leaders", "init"]);
    assert_eq!(claim(&ada, &["before", "--wait"], "true").0, 0);
    std::fs::write(&full, "").unwrap();
    until("the cause", || {
        let (code, told) = claim(&ada, &["during"], "true");
        assert_eq!(code, 7, "{told}");
        (told.contains("No space left") && told.contains("free space")).then_some(())
    });
    std::fs::remove_file(&full).unwrap();
    until("a claim", || (claim(&ada, &["after"], "true").0 == 0).then_some(()));
    assert_eq!(claim(&ada, &["before"], "true").0, 10);
}

#[cfg(target_os = "linux")]
#[test]
fn orphans_are_reaped_and_a_done_claim_can_be_reopened() {
    let folder = Folder::new();
    let [ada, _bob] = pair(&folder);
    let orphan = "p=$(sh -c 'sleep 0.1 >/dev/null & echo $!'); i=0
        while [ -e /proc/$p ]; do [ $((i += 1)) -lt 400 ] || exit 1; sleep 0.05; done";
    assert_eq!(claim(&ada, &["task", "--wait", "--done-for", "90d"], orphan), (0, String::new()));
    assert!(ada.tell(&["claims"]).contains("90 days left"));
    assert_eq!(ada.json(&["reopen", "task"])["reopened"], true);
    assert!(ada.tell(&["reopen", "task"]).contains("no longer waits for the writes"));
    assert_eq!(claim(&ada, &["task"], "true").0, 0);
}

#[test]
fn a_waiting_claim_outlasts_a_restart_of_its_node() {
    let folder = Folder::new();
    let ada = Node::start(&folder.path("ada"), &[]);
    ada.tell(&["leaders", "init"]);
    let (mut holder, _output) = hold(&ada);
    let mut waiter = start(&ada, &["task", "--wait"], "true");
    let mut told = waiter.take_stderr();
    told.line();
    ada.kill();
    holder.wait();
    let _ada = Node::start(&folder.path("ada"), &[]);
    assert_eq!(waiter.wait().code(), Some(0));
}

#[cfg(target_os = "linux")]
#[test]
fn descendants_end_with_a_failure_or_a_killed_holder_and_outlive_a_success() {
    use crate::work::{ESCAPING, is_running, pids};
    let folder = Folder::new();
    let ada = Node::start(&folder.path("ada"), &[]);
    ada.tell(&["leaders", "init"]);
    let hold = |name: &str, end: &str| {
        let script = format!("cd {}; exec >log 2>&1; {ESCAPING}; {end}", folder.at(name));
        std::fs::create_dir(folder.path(name)).unwrap();
        let holder = start(&ada, &[name, "--wait", "--ttl", "6s"], &script);
        (holder, pids(&folder.path(name).join("pids"), 3))
    };
    let (mut holder, left) = hold("failure", "exit 3");
    assert_eq!(holder.wait().code(), Some(3));
    assert!(!left.iter().any(is_running));

    let (mut holder, left) = hold("killed", "wait");
    holder.kill();
    until("the end of all", || (!left.iter().any(is_running)).then_some(()));

    let (mut holder, left) = hold("success", "true");
    assert_eq!(holder.wait().code(), Some(0));
    assert!(left.iter().all(is_running));
    for pid in left {
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    }
}

#[test]
fn a_command_that_fails_or_cannot_start_gives_one_error() {
    let folder = Folder::new();
    let ada = Node::start(&folder.path("ada"), &[]);
    ada.tell(&["leaders", "init"]);
    for (program, code, message) in [("./missing", 127, "./missing: "), ("false", 1, "status: 1")] {
        let mut claim = ada.command(&["claim", "task", "--wait", "-o", "json"]);
        let output = claim.args(["--", program]).finish();
        assert_eq!(output.status.code(), Some(code));
        let error = &json(&output.stderr)["error"];
        assert!(error["code"] == "command" && error["message"].to_string().contains(message));
    }
}
