//! Starts, observes and ends the processes of one case.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::{Folder, Node, Process, Run, TIMEOUT, binary, isolated, program, until};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

use super::{Event, Subject, Surrounding};
use crate::common::Connection;

/// Runs its arguments as a job. If that stops, it reads one command from the terminal.
const SHELL: &str = r#"set -m; "$@"; echo 'prompt>'; read -r line; $line; exit"#;

fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/surroundings").join(name)
}

/// What all cases share.
pub(super) struct Site {
    /// The data folder of the node.
    data: PathBuf,
    /// The compiled session.c.
    session: PathBuf,
}

impl Site {
    pub(super) fn new(node: &Node, folder: &Folder) -> Self {
        let session = folder.path("session");
        program("cc").arg("-o").arg(&session).arg(source("session.c")).succeed();
        Site { data: node.data.clone(), session }
    }

    fn ask(&self, request: Request) -> Result<Value, String> {
        Connection::open(&self.data).unwrap().ask(request, TIMEOUT)
    }

    fn post(&self, path: &str, name: &str, body: &Value) -> Result<Value, String> {
        self.ask(Request::named(Method::POST, path, name).body(body.to_string()))
    }

    /// Gives the subject a reason to run its command, and returns its arguments.
    fn prepare(&self, subject: Subject, name: &str) -> Vec<String> {
        // No lease expires during the test, so whatever is free has been released.
        let rest = "--ttl 1h --timeout 30s -o json -- sh command.sh";
        let line = match subject {
            Subject::Claim => format!("claim {name} {rest}"),
            Subject::Reserve => format!("reserve file --project {name} {rest}"),
            Subject::Work => {
                let tasks = json!({ "tasks": [{ "body": "", "attempts": 1 }] });
                self.post("/v1/queues", name, &tasks).unwrap();
                format!("work {name} --until-empty --drain 0 {rest}")
            }
            Subject::Inbox => {
                self.post("/v1/mail", &format!("{name}@ada"), &json!("wake up")).unwrap();
                format!("inbox --as {name} --every 1h --exec")
            }
        };

        let mut words: Vec<String> = line.split(' ').map(String::from).collect();
        if subject == Subject::Inbox {
            words.push("exec sh command.sh".into());
        }
        words
    }
}

/// A running session.c and the folder of its scripts. Its processes end when this is dropped.
struct Session {
    /// Also the name of the queue, claim, project or agent.
    name: String,
    process: Process,
    /// A FIFO from which the scripts read when to go on.
    lines: File,
    /// The process group of the caller, once it is known.
    group: Option<Pid>,
    folder: Folder,
}

impl Session {
    fn start(site: &Site, name: String, surrounding: Surrounding, arguments: &[String]) -> Self {
        let folder = Folder::new();
        fs::copy(source("command.sh"), folder.path("command.sh")).unwrap();
        mknodat(CWD, folder.path("lines"), FileType::Fifo, Mode::RWXU, 0).unwrap();
        // Opened for writing alone, it would block until it has a reader.
        let lines = File::options().read(true).write(true).open(folder.path("lines")).unwrap();

        let mut command = isolated(&site.session);
        match surrounding {
            Surrounding::Terminal => command.args(["terminal", "sh", "-c", SHELL, "sh"]),
            Surrounding::BrokenPipe => command.arg("broken-pipe"),
            _ => command.arg("plain"),
        };
        command.arg("sh").arg(source("caller.sh"));
        if surrounding == Surrounding::Nohup {
            command.arg("nohup");
        }
        if surrounding == Surrounding::ClosedOutput {
            command.args(["sh", "-c", r#"exec "$@" >&- 2>&-"#, "sh"]);
        }
        command.arg(binary()).args(arguments);

        command.env("KNHK_MESH_DATA_DIR", &site.data).current_dir(folder.root());
        command.stdin(Stdio::piped()).stdout(File::create(folder.path("output")).unwrap());
        Session { name, process: command.start(), lines, group: None, folder }
    }

    fn send_line(&self, line: &str) {
        (&self.lines).write_all(format!("{line}\n").as_bytes()).unwrap();
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.folder.path(file)).unwrap_or_default()
    }

    /// Waits until a script has written a line into `file`.
    fn await_line(&self, file: &str) -> String {
        until(&format!("the file {file}"), || self.read(file).strip_suffix('\n').map(String::from))
    }

    fn await_pids<const N: usize>(&self, file: &str) -> [Pid; N] {
        let line = self.await_line(file);
        let pids = line.split(' ').map(|word| Pid::from_raw(word.parse().unwrap()).unwrap());
        Vec::from_iter(pids).try_into().unwrap()
    }
}

impl Drop for Session {
    #[allow(clippy::print_stderr, reason = "it explains a failure")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the case {} has failed; its output:\n{}", self.name, self.read("output"));
        }

        if let Some(group) = self.group {
            let _ = kill_process_group(group, Signal::KILL);
        }
        self.process.wait();
    }
}

#[derive(Clone, Copy)]
pub(super) struct Pids {
    /// It leads the process group.
    pub(super) caller: Pid,
    pub(super) paused_job: Pid,
    pub(super) subject: Pid,
    /// The parent of the command, which for `inbox` is the subject itself.
    pub(super) supervisor: Pid,
    pub(super) command: Pid,
    pub(super) background: Pid,
}

pub(super) struct Case<'a> {
    pub(super) subject: Subject,
    pub(super) surrounding: Surrounding,
    pub(super) event: Event,
    pub(super) pids: Pids,
    site: &'a Site,
    session: Session,
}

impl<'a> Case<'a> {
    /// Returns when the command has started.
    pub(super) fn start(
        site: &'a Site,
        subject: Subject,
        surrounding: Surrounding,
        event: Event,
    ) -> Self {
        let name = format!("{subject:?}-{surrounding:?}-{event:?}").to_lowercase();
        let arguments = site.prepare(subject, &name);
        let mut session = Session::start(site, name, surrounding, &arguments);

        let [caller, paused_job] = session.await_pids("caller");
        session.group = Some(caller);
        await_stop("the job", paused_job);

        session.send_line("start");
        if event == Event::ExitAtOnce {
            session.send_line("0");
        }

        let [command, supervisor, background] = session.await_pids("command");
        let [process] = session.await_pids("subject");
        let pids = Pids { caller, paused_job, subject: process, supervisor, command, background };
        Case { subject, surrounding, event, pids, site, session }
    }

    /// Sends command.sh its exit code, or `ask`.
    pub(super) fn tell_command(&self, line: &str) {
        self.session.send_line(line);
    }

    pub(super) fn type_keys(&self, keys: &str) {
        self.session.process.write(keys.as_bytes()).unwrap();
    }

    pub(super) fn close_terminal(&mut self) {
        self.session.process.close_stdin();
    }

    /// All that has been printed so far.
    pub(super) fn output(&self) -> String {
        self.session.read("output")
    }

    /// Waits for the end of the subject.
    pub(super) fn exit_status(&self) -> u8 {
        self.session.await_line("status").parse().unwrap()
    }

    /// The state of the task, claim, path or message.
    pub(super) fn state_in_mesh(&self) -> String {
        let name = &self.session.name;
        let mut take = json!({ "action": "take", "nonce": 1, "ttl_ms": 60_000 });
        let try_to_take = |path: &str, take: &Value| match self.site.post(path, name, take) {
            Ok(_) => "free".to_owned(),
            Err(code) => code,
        };

        match self.subject {
            Subject::Claim => try_to_take("/v1/claims", &take),
            Subject::Reserve => {
                take["paths"] = json!(["file"]);
                try_to_take("/v1/reservations", &take)
            }
            Subject::Work => {
                let queue = self.site.ask(Request::named(Method::GET, "/v1/queues", name)).unwrap();
                let states = ["waiting", "held", "done", "failed"];
                states.into_iter().find(|state| queue[*state] == 1).unwrap().into()
            }
            Subject::Inbox => {
                let request = Request::new(Method::GET, "/v1/inbox").with("agent", name);
                let inbox = self.site.ask(request).unwrap();
                if inbox["messages"][0].is_null() { "read".into() } else { "unread".into() }
            }
        }
    }
}

/// The state of a process as `ps` shows it; `None` if it has ended.
pub(super) fn state(pid: Pid) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    match stat.rsplit_once(") ")?.1.chars().next()? {
        'Z' | 'X' => None,
        state => Some(state),
    }
}

pub(super) fn is_stopped(pid: Pid) -> bool {
    state(pid) == Some('T')
}

#[track_caller]
pub(super) fn await_stop(name: &str, pid: Pid) {
    until(&format!("the stop of {name}"), || is_stopped(pid).then_some(()));
}

#[track_caller]
pub(super) fn await_end(name: &str, pid: Pid) {
    until(&format!("the end of {name}"), || state(pid).is_none().then_some(()));
}
