//! `task run`, `task results`, `task show`, `task logs` and `task workers`.

use std::process::Stdio;

use knhk_mesh_testkit::{Folder, Node, Process, Run, json, text, until};
use rustix::process::Signal;
use serde_json::json;

use crate::docs::shell;
use crate::task_lists::fed;
use crate::tasks::{leader, work};

fn worker(node: &Node, args: &[&str], script: &str) -> Process {
    work(node, args, script).stdout(Stdio::null()).stderr(Stdio::null()).start()
}

fn run(node: &Node, args: &[&str], list: &str) -> Process {
    fed(node.command(&[&["task", "run", "q"], args].concat()), list.as_bytes())
}

/// A command that ends when the file exists.
fn gate(folder: &Folder) -> String {
    format!("until [ -e {} ]; do sleep 0.05; done", folder.at("gate"))
}

fn await_count(node: &Node, state: &str, count: u64) {
    until(state, || (node.json(&["task", "list"])[0][state] == count).then_some(()));
}

fn next_bytes(child: &mut Process, count: usize) -> String {
    text(&child.stdout().bytes(count))
}

fn numbers(last: usize) -> String {
    (1..=last).map(|number| format!("{number}\n")).collect()
}

#[test]
fn a_run_prints_its_own_results_in_order_and_names_the_lines_that_failed() {
    let folder = Folder::new();
    let ada = leader(&folder);
    ada.tell(&["task", "add", "q", "other"]);
    let script = format!(
        r"b=$(cat); case $b in slow) {};; bad) echo why >&2; exit 3;; long) seq 20000;;
        raw) printf '\377\033';; esac; printf %s $b",
        gate(&folder)
    );
    let _worker = worker(&ada, &["-j", "3"], &script);
    let mut running = run(&ada, &["--attempts", "1"], "first\nslow\nbad\n\nlong\nraw\n");
    assert_eq!(next_bytes(&mut running, 6), "first\n");
    await_count(&ada, "done", 4);
    folder.write("gate", "");
    let output = running.finish();
    let expected = [b"slow\n", numbers(20_000).as_bytes(), b"long\n\xff\x1braw"].concat();
    assert!(output.stdout == expected);
    let said = text(&output.stderr);
    assert!(said.contains("-3 (bad) failed: exit status: 3: why\n"), "{said}");
    assert_eq!(output.status.code(), Some(1));

    let all = ada.ask(&["task", "results", "q"]);
    assert!(all.stdout == [b"other\nfirst\n", &expected[..]].concat());
    assert!(all.status.code() == Some(1) && text(&all.stderr).contains("(bad) failed"));
    let all = text(&ada.ask(&["task", "results", "q", "-o", "json"]).stdout);
    assert_eq!(json(all.lines().nth(4).unwrap().as_bytes())["result"], numbers(20_000) + "long");
}

#[test]
fn a_checker_that_crashes_with_an_accepted_exit_code_fails_its_task() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let script =
        "case $(cat) in 1) echo note >&2;; 2) exit 1;; 3) echo finding; echo note >&2; exit 1;;
        *) echo 'no such module' >&2; exit 1;; esac";
    let _worker = worker(&ada, &["--ok-exit", "0,1"], script);
    let output = run(&ada, &["--id", "a", "--attempts", "1"], &numbers(4)).finish();
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(1), "finding\n".into()));
    assert!(text(&output.stderr).contains("a-4 (4) failed: exit status: 1, with only an error"));
    assert_eq!(text(&ada.ask(&["task", "wait", "q", "--batch", "a"]).stdout), "3 done, 1 failed\n");
    for command in ["wait", "retry", "cancel"] {
        assert_eq!(ada.ask(&["task", command, "q", "--batch", "typo"]).status.code(), Some(5));
    }
}

#[test]
fn the_same_list_runs_again_unless_it_has_an_id() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let _worker = worker(&ada, &[], &format!("echo >> {0}; wc -l < {0}", folder.at("runs")));
    let printed = |args: &[&str]| text(&run(&ada, args, "x\n").finish().stdout);
    let named = &["--id", "a"][..];
    assert_eq!([&[], &[], named, named].map(printed), ["1\n", "2\n", "3\n", "3\n"]);
    assert_eq!(ada.tell(&["task", "results", "q", "--batch", "a"]), "3\n");
}

#[test]
fn a_list_of_several_pages_keeps_its_order_among_other_tasks() {
    let folder = Folder::new();
    let ada = leader(&folder);
    // The second line of the list lies before all others in the queue.
    ada.tell(&["task", "add", "q", "2", "--id", "a-2"]);
    let other = folder.write("other", &numbers(600));
    ada.tell(&["task", "add", "q", "--from", &other, "--in", "10h"]);
    let _worker = worker(&ada, &["-j", "8"], "echo $(cat)");
    let output = run(&ada, &["--id", "a"], &numbers(700)).finish();
    assert!(output.status.success() && text(&output.stdout) == numbers(700));
    let all = ada.ask(&["task", "results", "q"]);
    assert!(all.status.code() == Some(1) && text(&all.stderr).contains("600 unfinished"));
}

#[test]
fn after_ctrl_c_the_printed_command_goes_on_and_nothing_runs_twice() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let runs = folder.at("runs");
    let script = format!("b=$(cat); echo $b | tee -a {runs}; [ $b = 1 ] || {}", gate(&folder));
    let _worker = worker(&ada, &[], &script);
    let mut running = run(&ada, &[], &numbers(3));
    assert_eq!(next_bytes(&mut running, 2), "1\n");
    running.signal(Signal::INT);
    let output = running.finish();
    assert_eq!(output.status.code(), Some(130));
    let said = text(&output.stderr);
    let command = said.lines().find(|line| line.contains("--resume")).unwrap();
    folder.write("gate", "");
    for (more, expected) in [("", "1\n2\n3\n"), ("--skip 1", "2\n3\n"), ("--skip 3", "")] {
        let resumed = shell(folder.root(), &format!("{command} {more}")).finish();
        assert!(resumed.status.success(), "{}", text(&resumed.stderr));
        assert_eq!(text(&resumed.stdout), expected);
    }
    assert_eq!(std::fs::read_to_string(runs).unwrap(), numbers(3));

    ada.tell(&["task", "clear", "q"]);
    let resumed = shell(folder.root(), command).finish();
    assert!(resumed.status.code() == Some(1) && text(&resumed.stderr).contains("3 forgotten"));
}

#[test]
fn a_run_fails_if_its_tasks_vanish() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let running = run(&ada, &["--id", "a"], "x\ny\n");
    await_count(&ada, "waiting", 2);
    running.signal(Signal::STOP);
    // Its long poll would otherwise get the cancellations.
    ada.kill();
    let ada = Node::start(&folder.path("ada"), &["--name", "ada"]);
    until("a leader", || ada.ask(&["task", "list"]).status.success().then_some(()));
    ada.tell(&["task", "cancel", "q", "--batch", "a"]);
    ada.tell(&["task", "clear", "q"]);
    // These get the same numbers.
    ada.tell(&["task", "add", "q", "--lines", "u\nv"]);
    work(&ada, &["--until-empty"], "cat").finish();
    running.signal(Signal::CONT);
    let output = running.finish();
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(1), String::new()));
    assert!(text(&output.stderr).contains("a-2 (y) is no longer in the queue"));
}

#[test]
fn a_run_says_that_nobody_works_and_outlasts_a_restart_of_its_node() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let mut running = run(&ada, &[], &numbers(3));
    let mut said = running.take_stderr();
    assert!(said.line().unwrap().starts_with("nobody works on the queue"));
    ada.kill();
    let ada = Node::start(&folder.path("ada"), &["--name", "ada"]);
    let _worker = worker(&ada, &[], "cat");
    let output = running.finish();
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), numbers(3)));
}

#[test]
fn the_attempts_of_a_task_and_their_output_can_be_followed_and_read_afterwards() {
    let folder = Folder::new();
    let ada = leader(&folder);
    ada.tell(&["task", "add", "q", "x", "--id", "t", "--attempts", "2"]);
    let mut following = fed(ada.command(&["task", "logs", "q", "t", "-f"]), b"");
    let script =
        format!("echo out$KNHK_ATTEMPT; echo err$KNHK_ATTEMPT >&2; {}; exit 1", gate(&folder));
    let _worker = worker(&ada, &["--as", "coder"], &script);
    assert_eq!(next_bytes(&mut following, 5), "out1\n");
    let workers = ada.json(&["task", "workers", "q"]);
    assert_eq!(json!([workers[0]["name"], workers[0]["tasks"]]), json!(["coder@ada", ["t"]]));
    assert!(ada.tell(&["task", "workers"]).ends_with("coder@ada  working  t\n"));
    folder.write("gate", "");
    let output = following.finish();
    assert_eq!(text(&output.stdout), "out2\n");
    assert!(text(&output.stderr).starts_with("err1\n(attempt 2 at coder@ada)\nerr2\n"));

    for (more, number) in [(&[][..], 2), (&["--attempt", "1"], 1)] {
        let output = ada.ask(&[&["task", "logs", "q", "t"], more].concat());
        let expected = [format!("out{number}\n"), format!("err{number}\n")];
        assert_eq!([text(&output.stdout), text(&output.stderr)], expected);
    }
    assert_eq!(ada.json(&["task", "logs", "q", "t"])["stderr"]["data"], "err2\n");
    assert_eq!(ada.ask(&["task", "logs", "q", "t", "--attempt", "3"]).status.code(), Some(5));
    let shown = ada.tell(&["task", "show", "q", "t"]);
    assert!(shown.contains("author    ada\n"), "{shown}");
    for number in 1..=2 {
        let row = shown.lines().find(|line| line.starts_with(&format!("{number} "))).unwrap();
        assert!(row.contains("coder@ada") && row.ends_with(&format!("err{number}")), "{shown}");
    }
}

#[test]
fn a_worker_that_was_killed_is_not_listed_and_loses_its_task_before_its_lease_ends() {
    let folder = Folder::new();
    let ada = leader(&folder);
    ada.tell(&["task", "add", "q", "x", "--id", "t"]);
    let mut worker = worker(&ada, &["--ttl", "1h"], &gate(&folder));
    until("its work", || ada.tell(&["task", "workers"]).contains("working").then_some(()));
    worker.signal(Signal::KILL);
    worker.wait();
    until("an empty list", || (ada.json(&["task", "workers"]) == json!([])).then_some(()));
    await_count(&ada, "waiting", 1);
    assert_eq!(ada.json(&["task", "show", "q", "t"])["history"][0]["end"], "lost");
    folder.write("gate", "");
}

#[test]
fn exit_codes_postpone_a_task_or_fail_it_at_once() {
    let folder = Folder::new();
    let ada = leader(&folder);
    ada.tell(&["task", "add", "q", "busy", "--id", "busy", "--attempts", "1"]);
    ada.tell(&["task", "add", "q", "bad", "--id", "bad"]);
    let script = format!(
        "[ $(cat) = bad ] && exit 65; [ -e {0} ] || {{ touch {0}; exit 75; }}",
        folder.at("tried")
    );
    work(&ada, &["--until-empty", "--retry-exit", "75", "--fail-exit", "65"], &script).finish();
    for (id, state) in [("busy", "done"), ("bad", "failed")] {
        let task = ada.json(&["task", "show", "q", id]);
        assert_eq!(json!([task["state"], task["attempts"]]), json!([state, 1]));
    }
}

#[test]
fn a_worker_takes_from_its_next_queue_while_the_first_is_paused() {
    let folder = Folder::new();
    let ada = leader(&folder);
    assert_eq!(ada.tell(&["task", "throttle", "gpu", "--concurrency", "0"]), "gpu: paused\n");
    let mistyped = ada.ask(&["task", "throttle", "gup", "--rate", "1/s"]);
    assert!(text(&mistyped.stderr).contains("gup has no tasks yet"));
    ada.tell(&["task", "throttle", "gup", "--off"]);
    for queue in ["gpu", "cpu"] {
        ada.tell(&["task", "add", queue, "x", "--id", "t"]);
    }
    let mut command = ada.command(&["work", "gpu,cpu"]);
    command.args(["--", "sh", "-c", "echo $KNHK_QUEUE"]);
    let _worker = command.stdout(Stdio::null()).stderr(Stdio::null()).start();
    ada.tell(&["task", "wait", "cpu"]);
    assert!(ada.tell(&["task", "list"]).contains("paused"));
    assert_eq!(ada.json(&["task", "show", "gpu", "t"])["waits_for"], "throttle");
    ada.tell(&["task", "throttle", "gpu", "--off"]);
    ada.tell(&["task", "wait", "gpu"]);
    assert_eq!(ada.tell(&["task", "result", "gpu", "t"]), "gpu\n");
}

#[test]
fn results_are_printed_as_they_finish_or_in_order_while_the_job_runs() {
    let folder = Folder::new();
    let ada = leader(&folder);
    ada.tell(&["task", "add", "q", "--lines", "slow\nfast"]);
    let follow = |flag| fed(ada.command(&["task", "results", "q", flag]), b"");
    let (mut as_finished, in_order) = (follow("--as-finished"), follow("--follow"));
    let script = format!("b=$(cat); [ $b = fast ] || {{ {}; }}; printf %s $b", gate(&folder));
    let _worker = worker(&ada, &["-j", "2"], &script);
    assert_eq!(next_bytes(&mut as_finished, 5), "fast\n");
    folder.write("gate", "");
    for (process, rest) in [(as_finished, "slow\n"), (in_order, "slow\nfast\n")] {
        let output = process.finish();
        assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), rest.into()));
    }
}

#[test]
fn only_a_listing_leaves_out_a_long_body_or_result() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let _worker = worker(&ada, &[], "printf %s $(cat)");
    for length in [4_097, 40_000] {
        let (long, batch) = ("x".repeat(length), format!("of{length}"));
        let id = format!("{batch}-1");
        let whole = [
            json(&run(&ada, &["--id", &batch, "-o", "json"], &long).finish().stdout),
            ada.json(&["task", "results", "q", "--batch", &batch]),
            ada.json(&["task", "result", "q", &id]),
            ada.json(&["task", "show", "q", &id]),
        ];
        for (index, task) in whole.iter().enumerate() {
            assert!(task["body"] == long && task["result"] == long, "{length} bytes in {index}");
        }
    }
    assert!(ada.json(&["task", "list", "q"])[1]["body"].is_null());
}

#[test]
fn a_long_text_is_shown_by_its_start_and_listed_with_its_copies() {
    let folder = Folder::new();
    let ada = leader(&folder);
    ada.tell(&["task", "add", "q", &"Summarise this. ".repeat(400), "--id", "a"]);
    for shown in [ada.tell(&["task", "list", "q"]), ada.tell(&["task", "show", "q", "a"])] {
        assert!(shown.contains("Summarise this.") && !shown.contains("tasks/q/"), "{shown}");
    }
    let holders = &ada.json(&["file", "list", "tasks/"])[0]["holders"];
    assert_eq!(*holders, json!([ada.json(&["status"])["name"]]));
}

#[test]
fn a_budget_warns_before_it_forgets_results_and_is_lowered_only_with_force() {
    let folder = Folder::new();
    let ada = leader(&folder);
    ada.tell(&["task", "budget", "--tasks", "720"]);
    for _ in 0..7 {
        ada.tell(&["task", "add", "q", "--lines", &numbers(100)]);
        ada.tell(&["task", "cancel", "q", "--all"]);
    }
    until("a warning", || {
        let said = text(&ada.ask(&["task", "add", "q", "x", "--id", "a"]).stderr);
        said.contains("the oldest results are forgotten").then_some(())
    });
    assert!(!ada.ask(&["task", "budget", "--tasks", "600"]).status.success());
    assert_eq!(ada.json(&["task", "budget"])["used_tasks"], 701);
    ada.tell(&["task", "budget", "--tasks", "600", "--force"]);
    until("room", || (ada.json(&["task", "budget"])["used_tasks"].as_u64()? <= 600).then_some(()));
    let said = text(&ada.ask(&["task", "results", "q"]).stderr);
    assert!(said.contains("no longer") || said.contains("forgotten"), "{said}");
}

#[test]
fn a_forgotten_failure_fails_the_wait_for_its_queue_and_its_batch() {
    let folder = Folder::new();
    let ada = leader(&folder);
    for batch in ["job", "sound"] {
        ada.tell(&["task", "add", "q", "--id", batch, "--lines", &numbers(2)]);
    }
    ada.tell(&["task", "cancel", "q", "job-2"]);
    work(&ada, &["--until-empty"], "cat").succeed();

    // Later failures displace the oldest one.
    ada.tell(&["task", "add", "q", "--id", "later", "--lines", &numbers(597)]);
    ada.tell(&["task", "cancel", "q", "--all"]);
    ada.tell(&["task", "budget", "--tasks", "600", "--force"]);

    for command in ["wait", "results"] {
        assert_eq!(ada.ask(&["task", command, "q", "--batch", "job"]).status.code(), Some(1));
        assert!(ada.ask(&["task", command, "q", "--batch", "sound"]).status.success());
    }
    let said = text(&ada.ask(&["task", "wait", "q"]).stderr);
    assert!(said.contains("1 forgotten task had failed"), "{said}");
    assert_eq!(
        ada.ask(&["task", "results", "q", "--batch", "job", "--follow"]).status.code(),
        Some(1)
    );
    ada.tell(&["task", "wait", "q", "job-1"]);
}
