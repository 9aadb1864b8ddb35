//! How `work` runs its commands: their descendants, their output, their arguments, and its stop.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::{Folder, Node, Process, Run, TIMEOUT, command, text, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::common::Connection;

/// Starts three processes that note their ids in `pids`: one in another process group, an orphan in
/// another session, and one that ignores SIGTERM.
pub(crate) const ESCAPING: &str = r#"note='echo $$ >>pids; exec sleep 600'
    timeout 600 sh -c "$note" & (setsid sh -c "$note" &); (trap '' TERM; sh -c "$note") &
    until [ "$(cat pids 2>/dev/null | wc -l)" -ge 3 ]; do sleep 0.05; done"#;

/// Waits until `file` has `count` ids of processes.
pub(crate) fn pids(file: &Path, count: usize) -> Vec<Pid> {
    until("the ids of processes", || {
        let all = fs::read_to_string(file).ok()?;
        let all = all.split_whitespace().map(|pid| Pid::from_raw(pid.parse().unwrap()).unwrap());
        Some(Vec::from_iter(all)).filter(|all| all.len() >= count)
    })
}

pub(crate) fn is_running(pid: &Pid) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()));
    stat.is_ok_and(|stat| !stat.contains(") Z "))
}

/// A node with the queue `q`, and the folder in which commands run.
struct Site {
    node: Node,
    folder: Folder,
}

impl Site {
    fn new() -> Self {
        let folder = Folder::new();
        let node = Node::start(&folder.path("ada"), &["--name", "ada"]);
        node.tell(&["leaders", "init"]);
        Site { node, folder }
    }

    /// Adds a task with one attempt, whose id is its body.
    fn add(&self, id: &str, more: &[&str]) {
        self.node.tell(&[&["task", "add", "q", id, "--id", id, "--attempts", "1"], more].concat());
    }

    fn add_bytes(&self, id: &str, body: &[u8]) {
        fs::write(self.folder.path("body"), body).unwrap();
        let mut add = self.node.command(&["task", "add", "q", "-", "--id", id, "--attempts", "1"]);
        let added = add.stdin(fs::File::open(self.folder.path("body")).unwrap()).finish();
        assert!(added.status.success(), "{}", text(&added.stderr));
    }

    fn command(&self, options: &str, words: &[&str]) -> Command {
        let options = Vec::from_iter(["work", "q"].into_iter().chain(options.split_whitespace()));
        let mut command = self.node.command(&options);
        command.arg("--").args(words).current_dir(self.folder.root()).stdin(Stdio::null());
        command
    }

    fn start(&self, options: &str, script: &str) -> Process {
        let mut command = self.command(options, &["bash", "-c", script]);
        command.stdout(Stdio::null()).stderr(Stdio::null()).start_in_own_group()
    }

    fn work_off(&self, options: &str, script: &str) {
        assert_eq!(exit_code(self.start(&format!("--until-empty {options}"), script)), Some(0));
    }

    fn task(&self, id: &str) -> Value {
        let all = self.node.json(&["task", "list", "q"]);
        all.as_array().unwrap().iter().find(|task| task["id"] == id).unwrap().clone()
    }

    fn state(&self, id: &str) -> Value {
        let task = self.task(id);
        json!([task["state"], task["attempts"]])
    }

    fn error(&self, id: &str) -> String {
        self.task(id)["error"].as_str().unwrap().into()
    }

    fn result(&self, id: &str) -> Vec<u8> {
        let output = self.node.ask(&["task", "result", "q", id]);
        assert!(output.status.success(), "{}", self.task(id));
        output.stdout
    }

    fn log(&self, id: &str) -> Value {
        let request = Request::named(Method::GET, "/v1/logs/q", id);
        Connection::open(&self.node.data).unwrap().ask(request, TIMEOUT).unwrap()
    }

    fn pids(&self, file: &str, count: usize) -> Vec<Pid> {
        pids(&self.folder.path(file), count)
    }
}

fn exit_code(mut worker: Process) -> Option<i32> {
    worker.wait_within(TIMEOUT).code()
}

#[test]
fn a_cancellation_ends_all_descendants_and_none_of_another_attempt() {
    let site = Site::new();
    site.add("a", &[]);
    site.add("b", &[]);
    let script = format!("mkdir $KNHK_TASK; cd $KNHK_TASK; {ESCAPING}; wait");
    let worker = site.start("-j 2 --ttl 3s", &script);
    let [a, b] = ["a/pids", "b/pids"].map(|file| site.pids(file, 3));
    site.node.tell(&["task", "cancel", "q", "a"]);
    until("the end of a", || (!a.iter().any(is_running)).then_some(()));
    assert!(b.iter().all(is_running));
    worker.signal(Signal::KILL);
    until("the end of b", || (!b.iter().any(is_running)).then_some(()));
}

#[test]
fn a_limit_ends_all_descendants() {
    let site = Site::new();
    site.add("a", &["--limit", "5s"]);
    site.work_off("--ttl 6s", &format!("echo last words; {ESCAPING}; wait"));
    assert!(!site.pids("pids", 3).iter().any(is_running));
    assert_eq!(site.error("a"), "the attempt reached its time limit: last words");
}

#[test]
fn a_result_waits_for_filters_and_background_jobs_but_not_for_daemons() {
    let site = Site::new();
    let ids = ["filter", "job", "daemon", "idle", "both", "input"];
    for id in ids {
        site.add(id, &[]);
    }
    let script = r#"daemon() { "$@" sh -c 'echo $$ >>pids; exec sleep 600' & }
        case $(cat) in
        filter) exec > >(sleep 7; cat); echo whole;;
        job) (sleep 1; echo whole) & ;;
        daemon) daemon setsid; echo whole;;
        idle) daemon; echo whole;;
        input) sleep 600 <<<config >/dev/null & echo whole;;
        both) exec > >(sort); daemon setsid; echo whole;;
        esac"#;
    site.work_off("-j 6", script);
    for id in ids {
        assert_eq!(text(&site.result(id)), "whole\n", "{id}");
    }
    assert!(!site.pids("pids", 3).iter().any(is_running));
}

#[test]
fn a_command_has_no_terminal_and_the_loss_of_its_supervisor_fails_only_its_task() {
    let site = Site::new();
    for id in ["killer", "group", "session"] {
        site.add(id, &[]);
    }
    let script = r#"case $(cat) in
        killer) echo $$ >pids; kill -KILL $PPID; exec sleep 600;;
        group) kill -KILL 0;;
        session) cut -d' ' -f6,7 /proc/$$/stat | sed "s/^$PPID /own /";;
        esac"#;
    site.work_off("", script);
    assert_eq!(site.error("killer"), "the supervisor of the command was killed");
    assert!(!site.pids("pids", 1).iter().any(is_running));
    assert_eq!(site.error("group"), "signal: 9 (SIGKILL)");
    assert_eq!(text(&site.result("session")), "own 0\n");
}

#[test]
fn a_drain_finishes_what_is_held_and_takes_nothing_new() {
    let site = Site::new();
    site.add("a", &[]);
    site.add("b", &[]);
    let script = "echo $$ >>pids; until [ -e go ]; do sleep 0.05; done; echo ok";
    let start = |options: &str| {
        let _ = fs::remove_file(site.folder.path("pids"));
        let mut worker = site.command(options, &["sh", "-c", script]);
        let said = site.folder.path("said");
        worker.stdout(Stdio::null()).stderr(fs::File::create(&said).unwrap());
        let worker = worker.start();
        site.pids("pids", 1);
        worker.signal(Signal::TERM);
        until("the drain", || fs::read_to_string(&said).ok().filter(|it| it.contains("draining")));
        worker
    };
    assert_eq!(exit_code(start("--drain 100ms")), Some(130));
    let impatient = start("--drain 1h");
    impatient.signal(Signal::TERM);
    assert_eq!(exit_code(impatient), Some(130));
    assert_eq!(site.state("a"), json!(["waiting", 0]));
    let worker = start("");
    site.folder.write("go", "");
    assert_eq!(exit_code(worker), Some(0));
    assert_eq!([site.state("a"), site.state("b")], [json!(["done", 1]), json!(["waiting", 0])]);
}

#[test]
fn a_signal_to_all_processes_costs_no_attempt_and_gives_no_partial_result() {
    let site = Site::new();
    let ids = ["-", "exit 0", "exit 1"].map(|trap| (trap.replace([' ', '-'], "x"), trap));
    for (id, trap) in &ids {
        site.add_bytes(id, trap.as_bytes());
    }
    for options in ["-j 3 --drain 0", "-j 3"] {
        let _ = fs::remove_file(site.folder.path("pids"));
        let script = r#"trap "$(cat)" TERM; echo part; sleep 600 >&- 2>&- &
            echo $PPID $$ >>pids; wait"#;
        let worker = site.start(options, script);
        let all = site.pids("pids", 6);
        worker.signal(Signal::STOP);
        worker.signal(Signal::TERM);
        for pid in &all {
            kill_process(*pid, Signal::TERM).unwrap();
        }
        until("the commands", || (!all.iter().skip(1).step_by(2).any(is_running)).then_some(()));
        worker.signal(Signal::CONT);
        exit_code(worker);
        for (id, _) in &ids {
            assert_eq!(site.state(id), json!(["waiting", 0]), "{id} with {options}");
        }
    }
}

#[test]
fn a_body_is_one_argument_byte_for_byte_or_fails_its_task() {
    let site = Site::new();
    let bodies: [&[u8]; 4] = [b"a b; $(touch x) '{}'", b"-n", b"\xff\xfe!", b"line\n"];
    site.add_bytes("nul", b"a\0b");
    site.add_bytes("long", &vec![b'x'; 200_000]);
    site.add_bytes("twice", &vec![b'x'; 100_000]);
    for (number, body) in bodies.iter().enumerate() {
        site.add_bytes(&format!("t{number}"), body);
    }
    let worked = site.command("--until-empty -I{}", &["printf", "%s", "<{}|{}>"]).finish();
    assert!(worked.status.success(), "{}", text(&worked.stderr));
    for (number, body) in bodies.into_iter().enumerate() {
        assert_eq!(site.result(&format!("t{number}")), [b"<", body, b"|", body, b">"].concat());
    }
    assert!(site.error("nul").contains("NUL"));
    assert!(site.error("long").contains("too long") && site.error("twice").contains("too long"));

    site.add("plain", &[]);
    for words in [&["echo"][..], &["./{}", "{}"], &["sh", "-ec", "cat {}"]] {
        assert_eq!(site.command("-I{}", words).finish().status.code(), Some(2));
    }
    for words in [&["echo", "{}"][..], &["cp", "in/{}.txt", "out"]] {
        assert_eq!(site.command("", words).finish().status.code(), Some(2));
    }
    assert_eq!(site.state("plain"), json!(["waiting", 0]));

    site.command("--until-empty", &["xargs", "-I{}", "echo", "{}"]).succeed();
    assert_eq!(site.result("plain"), b"plain\n");
    site.add_bytes("script", b"echo $((1 + 1))");
    site.command("--until-empty -I{}", &["sh", "-c", "{}"]).succeed();
    assert_eq!(site.result("script"), b"2\n");
}

#[test]
fn chosen_exit_codes_count_as_done_and_an_error_has_the_end_of_the_output() {
    let site = Site::new();
    for id in ["0", "1", "2"] {
        site.add(id, &[]);
    }
    site.work_off("--ok-exit 0,1", "echo finding; exit $(cat)");
    assert_eq!([site.result("0"), site.result("1")], [b"finding\n"; 2]);
    assert_eq!(site.error("2"), "exit status: 2: finding");
}

#[test]
fn a_command_that_cannot_start_costs_no_attempt() {
    let site = Site::new();
    site.add("a", &[]);
    let output = site.command("-j 2", &["./missing"]).finish();
    assert_eq!(output.status.code(), Some(127));
    assert!(text(&output.stderr).contains("./missing: No such file"), "{}", text(&output.stderr));
    assert_eq!(site.state("a"), json!(["waiting", 0]));
}

#[test]
fn a_missing_program_is_reported_before_a_task_comes() {
    let site = Site::new();
    fs::write(site.folder.path("plain"), "true").unwrap();
    for (program, warns) in [("no-such-program", true), ("./plain", true), ("true", false)] {
        let output = site.command("--until-empty", &[program]).finish();
        let said = text(&output.stderr);
        assert!(output.status.success(), "{said}");
        assert_eq!(said.contains(&format!("warning: {program} is not found")), warns, "{said}");
    }
}

#[test]
fn endless_output_fails_its_task_and_a_blocked_stderr_holds_nothing_up() {
    let site = Site::new();
    site.add("endless", &[]);
    site.add("noisy", &[]);
    let script = "[ $(cat) = noisy ] || exec yes; head -c 400000000 /dev/zero >&2; echo ok";
    let mut worker = site.command("--drain 0", &["sh", "-c", script]);
    let worker = worker.stdout(Stdio::null()).stderr(Stdio::piped()).start();
    until("the result", || (site.task("noisy")["state"] == "done").then_some(()));
    assert!(site.error("endless").contains("longer than the 64 MiB"));
    let status = fs::read_to_string(format!("/proc/{}/status", worker.id())).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    assert!(peak.trim_end_matches("kB").trim().parse::<u64>().unwrap() < 250_000, "{peak}");
    worker.signal(Signal::TERM);
    assert_eq!(exit_code(worker), Some(130));
}

#[test]
fn a_worker_leaves_its_agent_as_it_found_it() {
    let site = Site::new();
    site.node.tell(&["attach", "coder", "--skill", "review"]);
    site.node.tell(&["attach", "plain"]);
    for name in ["coder", "plain", "new"] {
        site.add(name, &[]);
        let listed = format!("\"$0\" agents --data-dir ada | grep -q {name}@ada");
        let script = format!("until {listed}; do sleep 0.05; done");
        let binary = knhk_mesh_testkit::binary();
        let words = ["sh", "-c", &script, binary.to_str().unwrap()];
        site.command(&format!("--until-empty --as {name}"), &words).finish();
    }
    let agents = until("the detachment", || {
        Some(site.node.tell(&["agents"])).filter(|agents| !agents.contains("new@ada"))
    });
    assert!(agents.contains("plain@ada") && agents.contains("review"), "{agents}");
}

#[test]
fn a_node_without_room_for_a_result_costs_no_attempt() {
    let folder = Folder::new();
    let mut run = command();
    run.env("KNHK_MESH_STORAGE__FILE_QUOTA_MIB", "1");
    let site = Site { node: Node::start_with(&folder.path("ada"), &[], &mut run), folder };
    site.node.tell(&["leaders", "init"]);
    site.add("a", &[]);
    let words = ["head", "-c", "3000000", "/dev/urandom"];
    let output = site.command("--until-empty", &words).finish();
    assert!(text(&output.stderr).contains("no capacity for the result of a"), "{output:?}");
    assert!(!output.status.success());
    assert_eq!(site.state("a"), json!(["waiting", 0]));
}

#[test]
fn both_outputs_reach_the_node_while_the_command_runs_and_after_any_end() {
    let site = Site::new();
    site.add("cancelled", &[]);
    site.add("done", &[]);
    site.add("long", &[]);
    let script = r#"case $(cat) in
        cancelled) trap 'echo bye >&2; exit' TERM; echo out; echo err >&2; sleep 600 & wait;;
        done) echo out; echo err >&2;;
        long) seq 200000; seq 200000 >&2; exit 1;;
        esac"#;
    let worker = site.start("--until-empty --ttl 6s", script);
    let outputs = |id| {
        let log = site.log(id);
        json!([log["stdout"]["data"], log["stderr"]["data"]])
    };
    until("live output", || (outputs("cancelled") == json!(["out\n", "err\n"])).then_some(()));
    site.node.tell(&["task", "cancel", "q", "cancelled"]);
    assert_eq!(exit_code(worker), Some(0));
    assert_eq!(outputs("cancelled"), json!(["out\n", "err\nbye\n"]));
    assert_eq!(outputs("done"), json!(["out\n", "err\n"]));
    let all = String::from_iter((1..=200_000).map(|number| format!("{number}\n")));
    let end = &all[all.len() - (1 << 20)..];
    assert!(outputs("long") == json!([end, end]));
}

#[test]
fn a_command_outlasts_its_lease_while_the_node_is_away_and_its_result_counts() {
    let site = Site::new();
    site.node.tell(&["task", "add", "q", "x", "--id", "a"]);
    let script = "echo early >&2; echo $$ >>pids; until [ -e go ]; do sleep 0.05; done
        sleep 3; echo ok; echo $$ >ended";
    let worker = site.start("--until-empty --ttl 2s", script);
    until("the log", || (site.log("a")["stderr"]["data"] == "early\n").then_some(()));
    let Site { node, folder } = site;
    node.kill();
    folder.write("go", "");
    pids(&folder.path("ended"), 1);
    let site = Site { node: Node::start(&folder.path("ada"), &["--name", "ada"]), folder };
    assert_eq!(exit_code(worker), Some(0));
    assert_eq!((site.result("a"), site.pids("pids", 1).len()), (b"ok\n".into(), 1));
    assert_eq!(site.log("a")["stderr"]["data"], "early\n");
}

#[test]
fn a_worker_whose_node_is_killed_says_how_to_start_it() {
    let site = Site::new();
    let stderr = site.folder.path("stderr");
    let mut worker = site.command("", &["true"]);
    worker.stdout(Stdio::null()).stderr(fs::File::create(&stderr).unwrap());
    let _worker = worker.start();
    site.node.tell(&["task", "add", "q", "x"]);
    site.node.tell(&["task", "wait", "q"]);
    site.node.kill();
    let said = until("the remedy", || {
        let said = fs::read_to_string(&stderr).ok()?;
        (said.contains("  help: ") && said.ends_with('\n')).then_some(said)
    });
    assert!(said.contains("waiting: ") && said.contains("start it "), "{said}");
}

#[test]
fn a_worker_says_that_it_is_paused() {
    let site = Site::new();
    // The healthy worker stays busy, so that the broken one gets all further tasks.
    let _healthy = site.start("", "echo $$ >pids; exec sleep 600");
    site.add("long", &[]);
    pids(&site.folder.path("pids"), 1);
    let said = site.folder.path("said");
    let mut broken = site.command("", &["false"]);
    broken.stdout(Stdio::null()).stderr(fs::File::create(&said).unwrap());
    let _broken = broken.start();
    until("the notice", || {
        site.node.tell(&["task", "add", "q", "x"]);
        fs::read_to_string(&said).ok().filter(|said| said.contains("paused for"))
    });
}
