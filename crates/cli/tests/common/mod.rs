//! Starts the binary, and reads its output.
#![allow(dead_code, reason = "not every test uses all of it")]

pub(crate) mod home;
#[cfg(target_os = "linux")]
pub(crate) mod lab;

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use knhk_mesh_gateway::{Client, Method, Request};
use serde_json::Value;
use tempfile::TempDir;

/// The time limit for waiting, which is generous because machines may be busy.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// The time limit for detecting failures and partitions. On a busy machine, timers are late, and
/// nodes start to count again.
pub(crate) const PATIENCE_WITH_EYES: Duration = Duration::from_secs(120);

/// Keeps the variables that configure a node from `command`.
pub(crate) fn remove_settings(command: &mut Command) {
    let starts = ["KNHK_MESH_", "OTEL_", "AWS_", "NOTIFY_SOCKET", "TRACEPARENT"];
    let ours = |name: &str| starts.iter().any(|start| name.starts_with(start));
    for (name, _) in std::env::vars().filter(|(name, _)| ours(name)) {
        command.env_remove(name);
    }
    command.env_remove("HTTPS_PROXY").env_remove("https_proxy");
}

/// The binary, without variables that configure it.
pub(crate) fn command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_knhk-mesh"));
    remove_settings(&mut command);
    // The tests neither find the nodes of this machine nor leave theirs in its home.
    let home = std::env::temp_dir().join(format!("knhk-home-{}", std::process::id()));
    command.env("XDG_RUNTIME_DIR", &home).env("XDG_DATA_HOME", &home).env("HOME", home);
    command
}

/// Runs the binary with the arguments in `line`, which are separated by spaces.
pub(crate) fn run(line: &str) -> Output {
    command().args(line.split_whitespace()).output().unwrap()
}

/// The output of `line`, which has to succeed.
pub(crate) fn printed(line: &str) -> String {
    let output = run(line);
    assert_eq!(output.status.code(), Some(0), "{line}: {}", text(&output.stderr));
    text(&output.stdout).trim().to_owned()
}

/// A file of this repository.
pub(crate) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

pub(crate) fn json(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).unwrap_or_else(|error| panic!("{error}: {}", text(bytes)))
}

/// A folder that is deleted when dropped. Its path is short enough for a socket.
pub(crate) struct Folder(pub(crate) PathBuf, TempDir);

impl Folder {
    pub(crate) fn new() -> Self {
        let folder = TempDir::with_prefix("knhk-").unwrap();
        Folder(folder.path().into(), folder)
    }

    /// A path inside, as text.
    pub(crate) fn at(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    pub(crate) fn write(&self, name: &str, content: &str) -> String {
        std::fs::write(self.0.join(name), content).unwrap();
        self.at(name)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

/// Waits until `done` returns a value.
pub(crate) fn until<T>(what: &str, done: impl FnMut() -> Option<T>) -> T {
    until_within(PATIENCE, what, done)
}

/// Waits until `done` returns a value, but not longer than the limit.
pub(crate) fn until_within<T>(
    patience: Duration,
    what: &str,
    mut done: impl FnMut() -> Option<T>,
) -> T {
    let end = Instant::now() + patience;
    loop {
        if let Some(done) = done() {
            return done;
        }
        assert!(Instant::now() < end, "in vain: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A node in a process, which is killed when dropped.
pub(crate) struct Node {
    pub(crate) child: Child,
    pub(crate) data: PathBuf,
    pub(crate) address: String,
    log: Receiver<Value>,
}

impl Node {
    /// Starts `run` with a data folder and waits until it is ready.
    pub(crate) fn start(data: &Path, more: &[&str]) -> Node {
        Node::start_with(data, more, &mut command())
    }

    pub(crate) fn start_with(data: &Path, more: &[&str], command: &mut Command) -> Node {
        let mut args = vec!["run", "--log", "json", "--data-dir", data.to_str().unwrap()];
        if !more.contains(&"--bind") && !more.contains(&"-c") {
            args.extend(["--bind", "127.0.0.1:0"]);
        }
        args.extend(more);
        let child = command.args(args).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        let mut node = Node::of(child.unwrap(), data);
        let ready = node.log.recv_timeout(PATIENCE).unwrap();
        assert_eq!(ready["event"], "ready", "{ready}");
        node.address = ready["address"].as_str().unwrap().into();
        node
    }

    /// Runs `up` or `join` and waits until the node is a member. Also returns what it printed.
    pub(crate) fn member(data: &Path, args: &[&str], command: &mut Command) -> (Node, Value) {
        let command = command.args(args).args(["-o", "json", "--data-dir"]).arg(data);
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut node = Node::of(child.unwrap(), data);
        let mut line = String::new();
        BufReader::new(node.child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let error = || node.log.recv_timeout(PATIENCE).unwrap();
        assert!(!line.is_empty(), "{args:?}: {}", error());
        let greeting = json(line.as_bytes());
        node.address = greeting["addresses"][0].as_str().unwrap().into();
        (node, greeting)
    }

    fn of(mut child: Child, data: &Path) -> Node {
        let (said, log) = channel();
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let object = serde_json::from_str(&line);
                let _ = said.send(object.unwrap_or_else(|_| panic!("no JSON: {line}")));
            }
        });
        Node { child, data: data.into(), address: String::new(), log }
    }

    /// Waits for the next event of this name in the log.
    pub(crate) fn logged(&self, event: &str) -> Value {
        let end = Instant::now() + PATIENCE;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let next = self.log.recv_timeout(left);
            let next = next.unwrap_or_else(|_| panic!("never logged: {event}"));
            if next["event"] == event {
                return next;
            }
        }
    }

    /// A command that uses this node.
    pub(crate) fn ask(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = command();
        command.args(args).arg("--data-dir").arg(&self.data);
        command
    }

    /// The output of a command that has to succeed.
    pub(crate) fn tell(&self, args: &[&str]) -> String {
        let output = self.ask(args);
        assert_eq!(output.status.code(), Some(0), "{args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    pub(crate) fn json(&self, args: &[&str]) -> Value {
        json(self.tell(&[args, &["-o", "json"]].concat()).as_bytes())
    }

    /// The value of a key, as `get` prints it, without the newline.
    pub(crate) fn get(&self, key: &str) -> Option<String> {
        let output = self.ask(&["get", key]);
        match output.status.code() {
            Some(0) => Some(text(&output.stdout).trim_end_matches('\n').to_owned()),
            Some(5) => None,
            code => panic!("get {key}: {code:?} {}", text(&output.stderr)),
        }
    }

    /// Waits until `get` prints this.
    pub(crate) fn await_value(&self, key: &str, value: &str) {
        until(&format!("{key} = {value}"), || {
            (self.get(key).as_deref() == Some(value)).then_some(())
        });
    }

    pub(crate) fn await_members(&self, members: u64) {
        until(&format!("{members} members"), || {
            let status = self.json(&["status"]);
            (status["members"] == members && status["links"].as_u64() >= Some(members - 1))
                .then_some(())
        });
    }

    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_raw(self.child.id().cast_signed()).unwrap();
        rustix::process::kill_process(pid, signal).unwrap();
    }

    /// Kills the process.
    pub(crate) fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    pub(crate) fn exit_code(mut self) -> Option<i32> {
        self.child.wait().unwrap().code()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A connection to a node's socket, for many requests.
pub(crate) struct Wire {
    runtime: tokio::runtime::Runtime,
    client: Client,
}

impl Wire {
    /// Connects to the node with this data folder, if it runs.
    pub(crate) fn open(data: &Path) -> Option<Wire> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let client = runtime.block_on(Client::connect(&data.join("control.sock"))).ok()?;
        Some(Wire { runtime, client })
    }

    /// The answer, or the code of the error: `timeout` after `patience`.
    pub(crate) fn ask(&mut self, request: Request, patience: Duration) -> Result<Value, String> {
        let client = &mut self.client;
        let asked = async { tokio::time::timeout(patience, client.ask(request)).await };
        let answer = self.runtime.block_on(asked).map_err(|_| "timeout".to_owned())?;
        answer.map(|answer| json(answer.as_bytes())).map_err(|error| error.code)
    }
}

/// A request that sets a key.
pub(crate) fn set(key: &str, value: &str) -> Request {
    Request::named(Method::PUT, "/v1/keys", key).body(value.to_owned())
}
