//! Folders and backups that a release wrote open whole. tests/released/make-folders.sh says what
//! they hold.

use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use knhk_mesh_testkit::{Folder, Node, Run, command, json, program, text, until};
use serde_json::Value;

use super::{Binary, RELEASES, released};
use crate::common::preload_library;

/// An hour after the folders were made, in seconds since 1970.
const THEN: i64 = 1_767_225_600 + 3_600;
pub(super) const DONE: Option<i32> = Some(10);

/// The unpacked folders of one release.
pub(super) struct Unpacked {
    pub(super) release: &'static str,
    pub(super) folder: Folder,
    pub(super) clock_shift: i64,
    /// The time at which the files seem to be created. The originals have 1.
    pub(super) birth_time: u64,
}

impl Unpacked {
    /// The folders of the release `first` and of all later ones.
    pub(super) fn since(first: &str) -> impl Iterator<Item = Unpacked> {
        Self::from_archive("folders.tar.gz", first)
    }

    /// The same as [`Unpacked::since`], for any archive of these releases.
    pub(super) fn from_archive(file: &'static str, first: &str) -> impl Iterator<Item = Unpacked> {
        let first = RELEASES.iter().position(|release| *release == first).unwrap();
        RELEASES[first..].iter().map(move |release| {
            let folder = Folder::new();
            let mut tar = program("tar");
            tar.arg("-xzf").arg(released(release, file)).arg("-C").arg(folder.root());
            tar.succeed();
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
            Unpacked { release, folder, clock_shift: THEN - now.cast_signed(), birth_time: 1 }
        })
    }

    fn all() -> impl Iterator<Item = Unpacked> {
        Self::since(RELEASES[0])
    }

    /// The folders of the releases that have tasks and files.
    fn with_tasks() -> impl Iterator<Item = Unpacked> {
        Self::since("a472501b")
    }

    /// The binary, at the time of the folders.
    pub(super) fn command(&self) -> Command {
        self.command_of(command)
    }

    /// The same as [`Unpacked::command`], for the binary of any release.
    pub(super) fn command_of(&self, binary: Binary) -> Command {
        let mut command = binary();
        command.current_dir(self.folder.root()).env("LD_PRELOAD", preload_library("compat/then.c"));
        command.env("CLOCK_SHIFT", self.clock_shift.to_string());
        command.env("BIRTH_TIME", self.birth_time.to_string());
        command
    }

    pub(super) fn run(&self, line: &str) {
        let output = self.command().args(line.split(' ')).finish();
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    }

    /// Starts a node on a free port, because tests run at the same time.
    pub(super) fn up(&self, name: &str, seed: Option<&Node>) -> Node {
        let mut command = self.command();
        command.envs(seed.map(|seed| ("KNHK_MESH_BOOTSTRAP__SEEDS", &seed.address)));
        Node::member(&self.folder.path(name), &["up", "--bind", "127.0.0.1:0"], &mut command).0
    }

    /// The node has the name, the id and the mesh that it had in the release.
    pub(super) fn assert_same_node(&self, name: &str, node: &Node) {
        let then = json(&std::fs::read(self.folder.path(&format!("{name}.json"))).unwrap());
        let now = node.json(&["status"]);
        for field in ["name", "node", "mesh"] {
            assert_eq!(now[field], then[field], "{field} of {name}");
        }
    }
}

pub(super) fn assert_holds_all_values(node: &Node) {
    assert_eq!(node.get("note/ada").as_deref(), Some("from ada"));
    assert_eq!(node.get("note/bob").as_deref(), Some("from bob"));
    assert_eq!(node.get("visits").as_deref(), Some("42"));
    assert_eq!(node.get("team").as_deref(), Some("ada\nbob"));
    assert_eq!(node.get("deleted"), None);
    assert_eq!(node.ask(&["get", "bytes"]).stdout, b"\xff\x00\x01");
    for key in ["local/ada", "local/bob"] {
        assert_eq!(node.tell(&["get", key, "--scope", "region"]), "here\n");
    }
}

pub(super) fn unread(node: &Node, more: &[&str]) -> Vec<Value> {
    let lines = node.tell(&[&["inbox", "--keep", "-o", "json"], more].concat());
    lines.lines().map(|line| json(line.as_bytes())["message"].clone()).collect()
}

/// The exit code of a claim, once a leader answers.
pub(super) fn claim(node: &Node, task: &str) -> Option<i32> {
    let mut claim = node.command(&["claim", task, "--wait", "--timeout", "2m"]);
    claim.args(["--", "true"]).finish().status.code()
}

#[test]
fn each_node_alone_holds_its_own_records_those_of_others_and_its_mail() {
    for old in Unpacked::all() {
        // The second start reads what the first one has migrated.
        for _ in 0..2 {
            let bob = old.up("bob", None);
            assert_holds_all_values(&bob);
            assert_eq!(unread(&bob, &["--as", "reviewer"]), ["unread by bob"]);
            bob.kill();
            let ada = old.up("ada", None);
            old.assert_same_node("ada", &ada);
            assert_holds_all_values(&ada);
            assert_eq!(unread(&ada, &[]), ["unread by ada"]);
            assert_eq!([claim(&ada, "task/ada"), claim(&ada, "task/bob")], [DONE; 2]);
        }
    }
}

#[test]
fn the_mesh_goes_on_with_its_passes_invitations_counters_and_waiting_mail() {
    for old in Unpacked::all() {
        let ada = old.up("ada", None);
        let bob = old.up("bob", Some(&ada));
        until("the message that waited", || {
            (unread(&bob, &[]) == ["not delivered yet"]).then_some(())
        });
        bob.tell(&["incr", "visits", "--timeout", "1m"]);
        ada.await_value("visits", "43");
        assert_eq!([claim(&bob, "task/ada"), claim(&bob, "task/new")], [DONE, Some(0)]);

        // The invitation names the port that ada had then.
        let line = std::fs::read_to_string(old.folder.path("invitation")).unwrap();
        let mut invitation: knhk_mesh::admission::Invitation = line.trim().parse().unwrap();
        invitation.addresses = vec![ada.address.parse().unwrap()];
        let join = ["join", &invitation.to_string(), "--name", "eve", "--bind", "127.0.0.1:0"];
        let (eve, _) = Node::member(&old.folder.path("eve"), &join, &mut old.command());
        eve.await_value("note/bob", "from bob");
    }
}

#[test]
fn a_backup_is_restored() {
    for mut old in Unpacked::all() {
        for file in ["state.redb", "leaders.redb"] {
            std::fs::remove_file(old.folder.path("ada").join(file)).unwrap();
        }
        old.birth_time = 2;
        old.run("restore ada.backup --newest --data-dir ada");
        let ada = old.up("ada", None);
        old.assert_same_node("ada", &ada);
        assert_holds_all_values(&ada);
        assert_eq!(unread(&ada, &[]), ["unread by ada"]);
        assert_eq!(ada.json(&["sent"])[0]["state"], "queued");
    }
}

#[test]
fn a_copied_folder_keeps_its_claims_when_the_leaders_are_recovered() {
    for mut old in Unpacked::all() {
        old.birth_time = 2;
        let ada = old.up("ada", None);
        ada.tell(&["leaders", "recover", "--yes", "--timeout", "1m"]);
        assert_eq!([claim(&ada, "task/bob"), claim(&ada, "task/new")], [DONE, Some(0)]);
    }
}

#[test]
fn an_open_mesh_and_one_with_certificates_keep_their_ids_values_and_claims() {
    for old in Unpacked::all() {
        for name in ["gil", "pat"] {
            let args = ["-c", &format!("{name}.yaml"), "--name", name, "--bind", "127.0.0.1:0"];
            let node = Node::start_with(&old.folder.path(name), &args, &mut old.command());
            old.assert_same_node(name, &node);
            assert_eq!(node.get(&format!("note/{name}")), Some(format!("from {name}")));
            assert_eq!(claim(&node, &format!("task/{name}")), DONE);
        }
    }
}

/// What `seq` prints.
fn numbers(last: u32) -> String {
    String::from_iter((1..=last).map(|number| format!("{number}\n")))
}

/// The node has all files, and the tasks in their states. Those that wait can be done.
pub(super) fn assert_holds_files_and_tasks(node: &Node) {
    assert!(node.tell(&["file", "get", "docs/long", "-"]) == "0".repeat(199_999) + "7");
    assert_eq!(node.tell(&["file", "get", "near", "-", "--scope", "region"]), "here\n");
    assert_eq!(node.ask(&["file", "get", "deleted", "-"]).status.code(), Some(5));

    let tasks = node.json(&["task", "list", "jobs", "--timeout", "2m"]);
    let task = |id: &str| tasks.as_array().unwrap().iter().find(|it| it["id"] == id).unwrap();
    for id in ["done", "done-long", "failed", "cancelled", "held", "waiting-long"] {
        assert_eq!(task(id)["state"], id.trim_end_matches("-long"));
    }
    assert_eq!(task("blocked")["after"][0], "waiting-long");
    assert!(task("failed")["error"].as_str().unwrap().contains("broken"));

    node.tell(&["task", "cancel", "jobs", "held"]);
    node.tell(&["task", "retry", "jobs", "failed"]);
    let mut work = node.command(&["work", "jobs", "--until-empty"]);
    assert!(work.args(["--", "cat"]).finish().status.success());
    let result = |id| node.tell(&["task", "result", "jobs", id]).trim_end().to_owned();
    assert_eq!(["done", "failed", "blocked"].map(result), ["short", "short", "last"]);
    assert!(["done-long", "waiting-long"].map(result) == [numbers(9_000).trim_end(); 2]);
}

#[test]
fn files_tasks_and_the_messages_of_topics_are_kept() {
    for old in Unpacked::with_tasks() {
        for file in ["ada/topics.log", "ada/others.size", "ada/invitations", "pat/service.json"] {
            assert!(old.folder.path(file).exists(), "{file}");
        }
        let ada = old.up("ada", None);
        let kept = ada.tell(&["sub", "news", "--since", "2h", "--count", "1", "--timeout", "1m"]);
        assert!(kept.contains("on a topic"), "{kept}");
        assert_holds_files_and_tasks(&ada);
    }
}

#[test]
fn files_and_tasks_come_back_from_a_backup_and_from_a_folder_that_the_release_restored() {
    for mut old in Unpacked::with_tasks() {
        old.birth_time = 2;
        old.run("restore keys.backup --newest --data-dir new");
        for name in ["new", "restored"] {
            let ada = old.up(name, None);
            old.assert_same_node("ada", &ada);
            assert_holds_all_values(&ada);
            ada.tell(&["leaders", "recover", "--yes", "--timeout", "1m"]);
            assert_holds_files_and_tasks(&ada);
        }
    }
}
