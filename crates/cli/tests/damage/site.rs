//! A data folder with every kind of file, and what its node has to answer.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use knhk_mesh::admission::Invitation;
use knhk_mesh::storage::text_file;
use knhk_mesh_testkit::{Folder, Node, Process, Run, command, json, text, until};
use serde_json::Value;

pub(super) type Files = BTreeMap<String, Vec<u8>>;

/// Binds a free port: the one of the node's first run may belong to another test by now.
pub(super) const BIND: [&str; 2] = ["--bind", "127.0.0.1:0"];
pub(super) const DONE: i32 = 10;
pub(super) const NO_LEADER: i32 = 7;

/// The folder of ada, who is the only voter of the mesh and of her region.
pub(super) struct Site {
    pub(super) folder: Folder,
    first: Value,
    used: Invitation,
}

/// A node that has started, and the JSON line that it printed at its start.
pub(super) struct Started(#[expect(dead_code, reason = "it is held")] Process, pub(super) Value);

impl Site {
    /// Builds the folder of a node that was stopped gracefully. With `killed`, the node then ran
    /// once more and was killed.
    pub(super) fn new(killed: bool) -> Site {
        let folder = Folder::new();
        let member =
            |name, args: &[&str]| Node::named(&folder.path(name), name, args, &mut quick());
        let (ada, first) = member("ada", &["up", "--region", "eu"]);
        let used = ada.json(&["invite", "--uses", "1"])["invitation"].as_str().unwrap().to_owned();
        let (bob, second) = member("bob", &["join", &used, "--region", "us"]);
        bob.tell(&["set", "theirs", "of bob"]);
        ada.await_value("theirs", "of bob");
        until("the voters of the region", || {
            ada.tell(&["leaders"]).contains("region eu").then_some(())
        });
        let peer = format!("{} {}\n", second["node"].as_str().unwrap(), bob.address);
        let site = Site { folder, first, used: used.parse().unwrap() };
        bob.stop();
        let ada = if killed {
            ada.stop();
            Node::member(&site.path(""), &["up", BIND[0], BIND[1]], &mut quick()).0
        } else {
            ada
        };
        // These are the last commits of their files, which damage could most easily undo.
        site.finish("task", "mesh");
        site.finish("task", "region");
        ada.tell(&["set", "own", "old"]);
        ada.tell(&["set", "own", "of ada"]);
        if killed {
            ada.kill();
        } else {
            ada.stop();
        }
        // The node itself writes the peer cache only after ten seconds.
        text_file::write(&site.path("peers"), &peer).unwrap();
        site
    }

    pub(super) fn path(&self, file: &str) -> PathBuf {
        self.folder.path("ada").join(file)
    }

    pub(super) fn files(&self) -> Files {
        let paths = fs::read_dir(self.path("")).unwrap().map(|entry| entry.unwrap().path());
        let read = |path: PathBuf| Some((path.file_name()?.to_str()?.into(), fs::read(path).ok()?));
        paths.filter_map(read).collect()
    }

    /// Writes into the files that exist, because a new `leaders.redb` would count as a copy.
    pub(super) fn put(&self, files: &Files) {
        for name in self.files().keys().filter(|name| !files.contains_key(*name)) {
            fs::remove_file(self.path(name)).unwrap();
        }
        for (name, bytes) in files {
            // A failing disk does not change the time of a file.
            let time = self.path(name).metadata().and_then(|file| file.modified());
            fs::write(self.path(name), bytes).unwrap();
            let file = File::open(self.path(name)).unwrap();
            time.into_iter().for_each(|time| file.set_modified(time).unwrap());
        }
    }

    pub(super) fn command(&self, args: &[&str]) -> Command {
        let mut command = quick();
        command.arg(args[0]).arg("--data-dir").arg(self.folder.path("ada")).args(&args[1..]);
        command
    }

    pub(super) fn ask(&self, args: &[&str]) -> Output {
        self.command(args).finish()
    }

    pub(super) fn up(&self) -> Result<Started, String> {
        self.start(self.command(&["up", BIND[0], BIND[1], "-o", "json"]))
    }

    /// Returns what the node said if it did not start.
    pub(super) fn start(&self, mut command: Command) -> Result<Started, String> {
        let log = File::create(self.folder.path("said")).unwrap();
        let mut node = command.stdout(Stdio::piped()).stderr(log).start();
        let Some(line) = node.take_stdout().line() else {
            assert!(!node.wait().success());
            return Err(self.said());
        };
        Ok(Started(node, json(line.as_bytes())))
    }

    pub(super) fn said(&self) -> String {
        fs::read_to_string(self.folder.path("said")).unwrap()
    }

    /// What `doctor` finds wrong with `file`, and whether that keeps the node from starting.
    pub(super) fn doctor(&self, file: &str) -> Option<(String, bool)> {
        let before = self.files();
        let output = self.ask(&["doctor", BIND[0], BIND[1], "-o", "json"]);
        assert!(self.files() == before, "doctor has changed a file");
        if output.stdout.is_empty() {
            let said = text(&output.stderr);
            assert!(said.contains(file), "{file}: {said}");
            return Some((said, true));
        }
        let checks = json(&output.stdout);
        let mut wrong = checks.as_array().unwrap().iter().filter(|check| {
            check["state"] != "ok" && (check["check"] == "key" || check["check"] == "data_dir")
        });
        let found = wrong.next()?;
        assert!(wrong.next().is_none(), "{file}: {checks}");
        assert!(found["detail"].as_str().unwrap().contains(&format!("/{file}")), "{file}: {found}");
        Some((found.to_string(), found["state"] == "fail"))
    }

    /// The exit code of a claim.
    pub(super) fn claim(&self, task: &str, scope: &str) -> i32 {
        self.ask(&["claim", task, "--scope", scope, "--", "true"]).status.code().unwrap()
    }

    /// The exit code of a claim that the voters have answered.
    pub(super) fn decided(&self, task: &str, scope: &str) -> i32 {
        until("a leader", || Some(self.claim(task, scope)).filter(|code| *code != NO_LEADER))
    }

    pub(super) fn finish(&self, task: &str, scope: &str) {
        let args = ["claim", task, "--scope", scope, "--wait", "--ttl", "5s", "--", "true"];
        until("a done task", || (self.ask(&args).status.code() == Some(DONE)).then_some(()));
    }

    pub(super) fn get(&self, key: &str) -> String {
        text(&self.ask(&["get", key]).stdout).trim().into()
    }

    /// Asserts that the node is the same, with its own value and its done tasks.
    pub(super) fn assert_whole(&self, started: &Started, case: &str) {
        for field in ["node", "mesh", "name"] {
            assert!(self.first[field].is_string(), "{field}");
            assert_eq!(started.1[field], self.first[field], "{case}");
        }
        assert_eq!(self.get("own"), "of ada", "{case}");
        for scope in ["mesh", "region"] {
            assert_eq!(self.decided("task", scope), DONE, "{case}: {scope}");
        }
    }

    /// Why the used invitation does not admit another node.
    pub(super) fn refusal(&self, started: &Started) -> String {
        let address = started.1["addresses"][0].as_str().unwrap().parse().unwrap();
        let used = Invitation { addresses: vec![address], ..self.used.clone() };
        let mut join = quick();
        join.args(["join", &used.to_string(), "-o", "json"]).args(BIND);
        join.arg("--data-dir").arg(self.folder.path("eve"));
        self.start(join).err().expect("a used invitation has admitted another node")
    }
}

/// The binary, with leaders that are elected soon after the start.
pub(super) fn quick() -> Command {
    let mut command = command();
    command.env("KNHK_MESH_LEADERS__FAILOVER_TIMEOUT_MS", "200");
    command.env("KNHK_MESH_LEADERS__HEARTBEAT_MS", "40");
    command
}
