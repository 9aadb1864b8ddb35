//! Nodes in child processes, which tests use through the command line.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use rustix::process::Signal;
use serde_json::Value;

use crate::environment::command;
use crate::failure_report;
use crate::pipe::{Lines, json, text};
use crate::process::{Process, Run};
use crate::wait::{END_TIMEOUT, until};

/// The exit code of `get` for a key without a value.
const NOT_FOUND: i32 = 5;

/// A node in a child process, which is killed when dropped. It has a process group of its own, and
/// a test that fails prints its exit status and the end of its log.
pub struct Node {
    /// Its process.
    pub process: Process,
    /// Its data folder.
    pub data: PathBuf,
    /// The address at which it listens.
    pub address: String,
    log: Lines,
}

impl Node {
    /// Starts `knhk-mesh run` with a data folder and `more` arguments, and waits until it is ready.
    /// It takes a free port on loopback, unless `more` has `--bind` or `-c`.
    #[track_caller]
    pub fn start(data: &Path, more: &[&str]) -> Node {
        Node::start_with(data, more, &mut command())
    }

    /// The same as [`Node::start`], with another binary or environment.
    #[track_caller]
    pub fn start_with(data: &Path, more: &[&str], command: &mut Command) -> Node {
        command.args(["run", "--log", "json", "--data-dir"]).arg(data);
        if !more.contains(&"--bind") && !more.contains(&"-c") {
            command.args(["--bind", "127.0.0.1:0"]);
        }
        let mut node = Node::spawn(command.args(more).stdout(Stdio::null()), data);
        let ready = json(node.log.line().as_bytes());
        assert_eq!(ready["event"], "ready", "{ready}");
        node.address = ready["address"].as_str().unwrap().into();
        node
    }

    /// Starts `up` or `join`, as `args` say, and waits until the node is a member. Also returns
    /// the JSON that it printed. Without `--bind`, a new member listens on all interfaces.
    #[track_caller]
    pub fn member(data: &Path, args: &[&str], command: &mut Command) -> (Node, Value) {
        command.args(args).args(["-o", "json", "--data-dir"]).arg(data);
        let mut node = Node::spawn(command.stdout(Stdio::piped()), data);
        let Some(line) = node.process.take_stdout().line() else {
            panic!("{args:?}: {}", node.log.line());
        };
        let greeting = json(line.as_bytes());
        node.address = greeting["addresses"][0].as_str().unwrap().into();
        (node, greeting)
    }

    /// The same as [`Node::member`], with a name, and at a free port on loopback.
    #[track_caller]
    pub fn named(data: &Path, name: &str, args: &[&str], command: &mut Command) -> (Node, Value) {
        Node::member(data, &[args, &["--name", name, "--bind", "127.0.0.1:0"]].concat(), command)
    }

    #[track_caller]
    fn spawn(command: &mut Command, data: &Path) -> Node {
        let mut process = command.stderr(Stdio::piped()).start_in_own_group();
        process.is_node = true;
        let log = process.take_stderr().in_background();
        Node { process, data: data.into(), address: String::new(), log }
    }

    /// Waits for the next event of this name in the log, whose lines all have to be JSON.
    #[track_caller]
    pub fn logged(&self, event: &str) -> Value {
        let is_wanted = |line: &str| json(line.as_bytes())["event"] == event;
        json(self.log.find(&format!("the event {event:?}"), &is_wanted).as_bytes())
    }

    /// A command that uses this node.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = command();
        command.args(args).arg("--data-dir").arg(&self.data);
        command
    }

    /// Runs a command that may fail.
    #[track_caller]
    pub fn ask(&self, args: &[&str]) -> Output {
        self.command(args).finish()
    }

    /// Runs a command that has to succeed, and returns its output.
    #[track_caller]
    pub fn tell(&self, args: &[&str]) -> String {
        self.command(args).succeed()
    }

    /// The same as [`Node::tell`], with `-o json`.
    #[track_caller]
    pub fn json(&self, args: &[&str]) -> Value {
        json(self.tell(&[args, &["-o", "json"]].concat()).as_bytes())
    }

    /// The value of a key, as `get` prints it, without the newline.
    #[track_caller]
    pub fn get(&self, key: &str) -> Option<String> {
        let output = self.ask(&["get", key]);
        match output.status.code() {
            Some(0) => Some(text(&output.stdout).trim_end_matches('\n').to_owned()),
            Some(NOT_FOUND) => None,
            code => panic!("get {key}: {code:?} {}{}", text(&output.stderr), self.log.so_far()),
        }
    }

    /// Waits until `get` prints `value`.
    #[track_caller]
    pub fn await_value(&self, key: &str, value: &str) {
        until(&format!("{key} = {value}"), || self.get(key).filter(|found| found == value));
    }

    /// Waits until the node counts this many members, and has links to all others.
    #[track_caller]
    pub fn await_members(&self, members: u64) {
        until(&format!("{members} members"), || {
            let status = self.json(&["status"]);
            (status["members"] == members && status["links"].as_u64() >= Some(members - 1))
                .then_some(())
        });
    }

    /// Sends a signal.
    #[track_caller]
    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// Ends the node with SIGKILL.
    pub fn kill(mut self) {
        self.process.kill();
    }

    /// Ends the node with SIGTERM, and asserts that it exits with 0.
    #[track_caller]
    pub fn stop(self) {
        self.signal(Signal::TERM);
        assert_eq!(self.exit_code(), Some(0));
    }

    /// Waits for the end of the node. Returns `None` if a signal has killed it.
    #[track_caller]
    pub fn exit_code(mut self) -> Option<i32> {
        let Some(status) = self.process.status_within(END_TIMEOUT) else {
            let data = self.data.display();
            panic!("timed out waiting for the end of the node in {data}:\n{}", self.log.so_far());
        };
        status.code()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let status = self.process.kill_and_describe();
        let name = format!("the node in {}", self.data.display());
        failure_report::add(&name, &status, &self.log.at_end());
    }
}

/// Waits until all nodes hold the same records.
#[track_caller]
pub fn await_agreement(nodes: &[&Node]) {
    until("equal digests", || {
        let digests: Vec<String> = nodes.iter().map(|node| node.tell(&["digest"])).collect();
        digests.iter().all(|digest| *digest == digests[0]).then_some(())
    });
}
