//! `work` takes short commands in lists. Which tasks share a list depends on the speed of the
//! machine, so these tests assert what holds for any lists.

use std::collections::BTreeMap;
use std::process::Stdio;

use knhk_mesh_testkit::{Folder, Node, Run, text};
use serde_json::{Value, json};

use crate::tasks::{leader, work};

/// Adds the tasks `t-1` to `t-COUNT`, whose bodies are their numbers.
fn add(node: &Node, folder: &Folder, count: usize) {
    let lines: String = (1..=count).map(|number| format!("{number}\n")).collect();
    let file = folder.write("lines", &lines);
    let mut command = node.command(&["task", "add", "q", "--lines", "--id", "t"]);
    command.stdin(Stdio::from(std::fs::File::open(file).unwrap()));
    assert!(command.finish().status.success());
}

/// How often the command has begun for each body.
fn runs(folder: &Folder) -> BTreeMap<usize, usize> {
    let mut runs = BTreeMap::new();
    for line in std::fs::read_to_string(folder.path("runs")).unwrap().lines() {
        *runs.entry(line.parse().unwrap()).or_default() += 1;
    }
    runs
}

fn script(folder: &Folder, rest: &str) -> String {
    format!("read n; echo $n >> {}; {rest}", folder.at("runs"))
}

fn tasks(node: &Node) -> Vec<Value> {
    node.json(&["task", "list", "q"]).as_array().unwrap().clone()
}

#[test]
fn a_failure_a_slow_command_a_log_and_a_long_result_cost_their_neighbours_nothing() {
    let folder = Folder::new();
    let ada = leader(&folder);
    add(&ada, &folder, 120);
    let cases = "case $n in 30) exit 65;; 50) sleep 1.5;; 70) echo note >&2;;
        90) printf %040000d 0;; 100) printf %06000d 0;; esac; echo $n";
    let options = ["--until-empty", "--fail-exit", "65", "--ttl", "20s"];
    let printed = text(&work(&ada, &options, &script(&folder, cases)).finish().stdout);

    assert_eq!(runs(&folder), (1..=120).map(|number| (number, 1)).collect());
    assert_eq!(printed.lines().filter(|line| line.ends_with(" done")).count(), 119, "{printed}");
    for (task, number) in tasks(&ada).iter().zip(1..) {
        let state = if number == 30 { "failed" } else { "done" };
        assert_eq!(json!([task["state"], task["attempts"]]), json!([state, 1]), "{number}");
    }
    assert_eq!(ada.tell(&["task", "result", "q", "t-71"]), "71\n");
    assert_eq!(ada.tell(&["task", "result", "q", "t-90"]).len(), 40_003);
    assert_eq!(ada.tell(&["task", "result", "q", "t-100"]).len(), 6_004);
    let log = ada.ask(&["task", "logs", "q", "t-70"]);
    assert!(text(&[log.stdout, log.stderr].concat()).contains("note"));
}

/// Kills the worker in the first run of the task 60. Returns what it has printed, and the runs.
fn kill_and_finish(options: &[&str]) -> (String, BTreeMap<usize, usize>) {
    let folder = Folder::new();
    let ada = leader(&folder);
    add(&ada, &folder, 100);

    let pid = folder.at("pid");
    let kill = format!("[ $n != 60 ] || {{ kill -9 $(cat {pid}); sleep 60; }}; echo $n");
    let first = work(&ada, options, &script(&folder, &kill));
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &format!("echo $$ > {pid}; exec \"$@\""), "sh"]).arg(first.get_program());
    shell.args(first.get_args()).envs(first.get_envs().filter_map(|(k, v)| Some((k, v?))));
    let printed = text(&shell.finish().stdout);

    work(&ada, &["--until-empty"], &script(&folder, "echo $n")).finish();
    assert_eq!(ada.tell(&["task", "wait", "q"]), "100 done\n");
    (printed, runs(&folder))
}

#[test]
fn a_killed_worker_repeats_no_command_whose_result_it_had_sent() {
    let (printed, runs) = kill_and_finish(&[]);
    assert_eq!(runs[&60], 2);
    assert!(printed.starts_with("t-1 done\n"), "{printed}");
    for line in printed.lines() {
        let number = line.strip_prefix("t-").and_then(|it| it.strip_suffix(" done")).unwrap();
        assert_eq!(runs[&number.parse().unwrap()], 1, "{line}");
    }
    assert!(runs.range(61..).all(|(_, count)| *count == 1));
}

#[test]
fn without_lists_a_killed_worker_repeats_only_the_command_that_ran() {
    let (_, mut runs) = kill_and_finish(&["--no-lists"]);
    runs.retain(|_, count| *count != 1);
    assert_eq!(runs, [(60, 2)].into());
}

#[test]
fn long_bodies_of_several_chunks_keep_their_order_and_one_that_is_too_long_adds_nothing() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let sizes = [5 << 20, 5 << 20, 1, 6_000, 40_000];
    let lines: String = sizes.iter().map(|size| "x".repeat(*size) + "\n").collect();
    let file = folder.write("lines", &lines);

    let mut worker =
        work(&ada, &[], r"tr -d '\n' | wc -c | tr -d ' '").stdout(Stdio::null()).spawn().unwrap();
    let run = ada.command(&["task", "run", "q", "--from", &folder.at("lines")]).finish();
    worker.kill().unwrap();
    worker.wait().unwrap();
    let printed: Vec<usize> = text(&run.stdout).lines().map(|it| it.parse().unwrap()).collect();
    assert_eq!(printed, sizes, "{}", text(&run.stderr));

    std::fs::write(file, lines + &"x".repeat((64 << 20) + 1)).unwrap();
    let refused = ada.command(&["task", "add", "other", "--from", &folder.at("lines")]).finish();
    assert!(text(&refused.stderr).contains("at most 64 MiB"), "{}", text(&refused.stderr));
    assert_eq!(ada.json(&["task", "list", "other"]), json!([]));
}
