//! `task`, `work` and `reserve` with a node in a process of its own.

use std::process::{Command, Output, Stdio};

use knhk_mesh_testkit::{Folder, Node, Run, command, program, text, until};
use rustix::process::Signal;
use serde_json::json;

use crate::docs::{Detached, blocks, read, shell};

pub(crate) fn leader(folder: &Folder) -> Node {
    let ada = Node::start(&folder.path("ada"), &["--name", "ada"]);
    ada.tell(&["leaders", "init"]);
    ada
}

pub(crate) fn work(node: &Node, args: &[&str], script: &str) -> Command {
    let mut command = node.command(&[&["work", "q"], args].concat());
    command.args(["--", "sh", "-c", script]);
    command
}

#[test]
fn a_worker_keeps_results_and_errors_and_a_failure_reaches_the_dependents() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let hostile = "$(touch x); `id`";
    for _ in 0..2 {
        assert_eq!(ada.tell(&["task", "add", "q", hostile, "--id", "a"]), "a\n");
    }
    ada.tell(&["task", "add", "q", "fail", "--id", "b", "--attempts", "2"]);
    ada.tell(&["task", "add", "q", "c", "--id", "c", "--after", "b"]);
    ada.tell(&["task", "add", "q", "hang", "--id", "d", "--attempts", "1", "--limit", "1s"]);
    let script = r#"b=$(cat); case $b in fail) echo "no $KNHK_ATTEMPT" >&2; exit 3;;
        hang) sleep 60;; esac; printf '%s %s' $KNHK_TASK "$b""#;
    assert!(work(&ada, &["-j", "3", "--until-empty"], script).finish().status.success());
    assert_eq!(ada.tell(&["task", "result", "q", "a"]), format!("a {hostile}"));
    let tasks = ada.json(&["task", "list", "q"]);
    let end = |at: usize| json!([tasks[at]["state"], tasks[at]["attempts"], tasks[at]["error"]]);
    assert_eq!(end(1), json!(["failed", 2, "exit status: 3: no 2"]));
    assert_eq!(end(2), json!(["failed", 0, "its dependency b failed or was cancelled"]));
    assert_eq!(end(3), json!(["failed", 1, "the attempt reached its time limit"]));
    assert_eq!(ada.ask(&["task", "wait", "q"]).status.code(), Some(1));
    ada.tell(&["task", "retry", "q", "b"]);
    work(&ada, &["--until-empty"], "cat").finish();
    assert_eq!(ada.tell(&["task", "wait", "q", "b", "c"]), "2 done\n");
}

#[test]
fn a_worker_with_authors_leaves_the_tasks_of_others_and_a_swapped_file_is_not_read() {
    let folder = Folder::new();
    let ada = leader(&folder);
    ada.tell(&["task", "add", "q", &"long\n".repeat(1_000), "--id", "a"]);
    let other = knhk_mesh::identity::NodeId([9; 32]).to_string();
    assert!(work(&ada, &["--author", &other, "--until-empty"], "cat").finish().status.success());
    assert_eq!(work(&ada, &["--author", "typo"], "cat").finish().status.code(), Some(5));
    let task = ada.json(&["task", "show", "q", "a"]);
    assert_eq!(
        (&task["attempts"], &task["signed_by"]),
        (&json!(0), &ada.json(&["status"])["node"])
    );

    let swapped = folder.write("swapped", "swapped");
    let swap = |field: &str| {
        let name = ada.json(&["task", "show", "q", "a"])[field].clone();
        ada.tell(&["file", "put", name.as_str().unwrap(), &swapped]);
    };
    swap("body_file");
    work(&ada, &["--author", &other, "--author", "ada", "--until-empty"], "cat").finish();
    swap("result_file");
    assert_eq!(ada.tell(&["task", "result", "q", "a"]), "long\n".repeat(1_000));
    assert!(ada.tell(&["task", "list", "q"]).contains("1 of 3    ada     ada "));
}

#[test]
fn commands_say_what_they_have_not_done() {
    let folder = Folder::new();
    let ada = leader(&folder);
    let remark = |args: &[&str]| text(&ada.ask(args).stderr);
    assert_eq!(remark(&["task", "list", "q"]), "the queue q has no tasks\n");
    assert!(remark(&["task", "add", "q", "-"]).contains("standard input is empty"));
    assert_eq!(remark(&["task", "add", "q", "old", "--id", "a"]), "");
    assert!(remark(&["task", "add", "q", "old", "--id", "a"]).starts_with("not added"));
    assert_eq!(ada.tell(&["task", "retry", "q", "a"]), "retried 0 tasks\n");
    assert_eq!(ada.ask(&["task", "cancel", "q", "a", "typo"]).status.code(), Some(5));
    assert_eq!(ada.json(&["task", "list", "q"])[0]["state"], "waiting");
}

#[test]
fn a_command_ends_with_its_worker_and_an_interrupted_attempt_does_not_count() {
    let folder = Folder::new();
    let ada = leader(&folder);
    ada.tell(&["task", "add", "q", "x"]);
    for (signal, attempts) in [(Signal::TERM, 0), (Signal::KILL, 1)] {
        let fifo = folder.path(&format!("fifo{attempts}"));
        program("mkfifo").arg(&fifo).succeed();
        let script = format!("(echo; sleep 60; echo survived) > {}; true", fifo.display());
        let mut worker = work(&ada, &["--as", "coder", "--ttl", "3s", "--drain", "0"], &script);
        let worker = worker.stdout(Stdio::null()).start();
        // Opening the FIFO would block without a limit, so `cat` does that.
        let mut cat = program("cat").arg(fifo).stdout(Stdio::piped()).start();
        assert_eq!(cat.stdout().line().unwrap(), "");
        until("the state", || ada.tell(&["agents"]).contains("working").then_some(()));
        worker.signal(signal);
        assert_eq!(cat.take_stdout().rest(), "");
        let waiting = || ada.json(&["task", "list", "q", "--state", "waiting"]).get(0).cloned();
        assert_eq!(until("the task", waiting)["attempts"], attempts);
    }
}

#[test]
fn a_long_body_and_its_result_are_files() {
    let nodes = Detached::new();
    let script = "knhk-mesh up --detach --bind 127.0.0.1:0 >/dev/null
        seq 100000 | knhk-mesh task add q - --id a
        knhk-mesh work q --until-empty -- tac >/dev/null
        knhk-mesh task result q a | sed -n '1p;$='
        knhk-mesh file list tasks/q/ | grep -o 'body\\|result'";
    let mut run = shell(nodes.root(), script);
    let output = run.env("KNHK_MESH_DATA_DIR", nodes.path("ada")).finish();
    let expected = "a\n100000\n100000\nbody\nresult\n";
    assert_eq!(text(&output.stdout), expected, "{}", text(&output.stderr));
}

#[test]
fn a_backup_keeps_tasks() {
    let nodes = Detached::new();
    let script = "knhk-mesh up --detach --data-dir ada --bind 127.0.0.1:0 >/dev/null
        printf 'one\\ntwo\\n' | knhk-mesh task add q --lines --id t --data-dir ada
        knhk-mesh work q --until-empty --data-dir ada -- cat >/dev/null
        knhk-mesh task add q three --id u --after t-2 --data-dir ada
        knhk-mesh backup copy --with-keys --data-dir ada >/dev/null
        knhk-mesh down --data-dir ada >/dev/null
        knhk-mesh restore copy --data-dir again >/dev/null
        knhk-mesh up --detach --data-dir again >/dev/null
        knhk-mesh leaders recover --yes --timeout 1m --data-dir again >/dev/null
        knhk-mesh task list --data-dir again
        knhk-mesh task result q t-2 --data-dir again";
    let output = shell(nodes.root(), script).finish();
    let expected = "t-1\nt-2\nu\nq  2 done, 1 waiting\ntwo\n";
    assert_eq!(text(&output.stdout), expected, "{}", text(&output.stderr));
}

#[test]
fn the_examples_of_the_guide_print_what_they_say() {
    ["A whole job", "Tasks that depend on others"]
        .into_iter()
        .for_each(example_prints_what_it_says);
}

fn example_prints_what_it_says(heading: &str) {
    let nodes = Detached::new();
    let block = blocks(&read("docs/TASKS.md"), heading).concat();
    let expected = block.lines().filter_map(|line| line.strip_prefix("# "));
    let script = format!("knhk-mesh up --detach --bind 127.0.0.1:0 >/dev/null\n{block}");
    let mut run = shell(nodes.root(), &script);
    let output = run.env("KNHK_MESH_DATA_DIR", nodes.path("ada")).finish();
    let printed = text(&output.stdout);
    assert!(printed.lines().eq(expected), "{printed}{}", text(&output.stderr));
}

#[test]
fn a_path_conflicts_however_it_is_spelt() {
    let folder = Folder::new();
    let ada = leader(&folder);
    std::fs::create_dir_all(folder.path("shop/src")).unwrap();
    std::os::unix::fs::symlink("src", folder.path("shop/link")).unwrap();
    let reserve = |args: &[&str]| {
        let mut command = ada.command(&[&["reserve"], args].concat());
        command.current_dir(folder.path("shop"));
        command
    };
    let mut holder = reserve(&["src/**", "--as", "coder", "--wait"]);
    let mut holder = holder.stdout(Stdio::piped()).stderr(Stdio::null()).start();
    holder.take_stdout().line();
    let attempt = |path: &str| -> Output { reserve(&["docs", path]).args(["--", "true"]).finish() };
    for path in ["./src/parser.rs", "link/new/../a", &folder.at("shop/src/a"), "../shop", "SRC/"] {
        let refused = attempt(path);
        assert_eq!(refused.status.code(), Some(9), "{path}");
        assert!(text(&refused.stderr).contains("src is reserved by coder@ada"), "{path}");
    }
    assert_eq!([attempt("src2"), attempt("..")].map(|it| it.status.code()), [Some(0), Some(2)]);

    // From above a repository, a path counts in that repository.
    std::fs::create_dir(folder.path("shop/.git")).unwrap();
    let mut above = reserve(&["shop/src/a"]);
    above.args(["--", "true"]);
    assert_eq!(above.current_dir(folder.root()).finish().status.code(), Some(9));

    holder.signal(Signal::TERM);
    holder.wait();
    assert_eq!(ada.tell(&["claims"]), "");
}

#[test]
fn retry_and_cancel_without_ids_name_the_other_ways_to_choose() {
    for verb in ["retry", "cancel"] {
        let output = command().args(["task", verb, "lint"]).finish();
        assert_eq!(output.status.code(), Some(2));
        assert!(text(&output.stderr).contains("--all, or --batch"));
    }
}
