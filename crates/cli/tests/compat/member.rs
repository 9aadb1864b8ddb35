//! A node together with the command of its release, because a newer command refuses an older node.

use std::process::{Command, Output};

use knhk_mesh_testkit::{Folder, Node, Run, json, text, until};
use serde_json::Value;

use super::Binary;

pub(super) struct Member {
    pub(super) node: Node,
    pub(super) binary: Binary,
}

impl Member {
    /// Starts `up` or `join` at a free port on loopback.
    pub(super) fn start(folder: &Folder, name: &str, args: &[&str], binary: Binary) -> Member {
        Member { node: Node::named(&folder.path(name), name, args, &mut binary()).0, binary }
    }

    /// Starts a node with an invitation of this one, which is made with these options.
    pub(super) fn admit(
        &self,
        folder: &Folder,
        name: &str,
        options: &[&str],
        binary: Binary,
    ) -> Member {
        let line = self.tell(&[&["invite"], options].concat());
        Member::start(folder, name, &["join", line.trim()], binary)
    }

    /// A command of `binary` that uses this node.
    pub(super) fn command_of(&self, binary: Binary, args: &[&str]) -> Command {
        let mut command = binary();
        command.env("KNHK_MESH_DATA_DIR", &self.node.data).args(args);
        command
    }

    #[track_caller]
    pub(super) fn ask(&self, args: &[&str]) -> Output {
        self.command_of(self.binary, args).finish()
    }

    #[track_caller]
    pub(super) fn tell(&self, args: &[&str]) -> String {
        self.command_of(self.binary, args).succeed()
    }

    #[track_caller]
    pub(super) fn json(&self, args: &[&str]) -> Value {
        json(self.tell(&[args, &["-o", "json"]].concat()).as_bytes())
    }

    #[track_caller]
    pub(super) fn get(&self, key: &str) -> Option<String> {
        let output = self.ask(&["get", key]);
        if output.status.code() == Some(5) {
            return None;
        }

        assert!(output.status.success(), "get {key}: {}", text(&output.stderr));
        Some(text(&output.stdout).trim_end_matches('\n').to_owned())
    }

    #[track_caller]
    pub(super) fn await_value(&self, key: &str, value: &str) {
        until(&format!("{key} = {value}"), || self.get(key).filter(|found| found == value));
    }

    #[track_caller]
    pub(super) fn await_links(&self, links: u64) {
        until(&format!("{links} links"), || {
            (self.json(&["status"])["links"].as_u64() >= Some(links)).then_some(())
        });
    }

    pub(super) fn has_three_voters(&self) -> bool {
        self.json(&["leaders"])[0]["voters"].as_array().is_some_and(|all| all.len() == 3)
    }
}
