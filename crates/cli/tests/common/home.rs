//! A user with a home of its own, whose nodes are stopped at the end.

use std::process::{Command, Output};

use knhk_mesh_testkit::{Folder, Run, command, json, text};
use serde_json::Value;

pub(crate) struct Home {
    pub(crate) folder: Folder,
}

impl Home {
    pub(crate) fn new() -> Self {
        Home { folder: Folder::new() }
    }

    /// The binary with the arguments in `line`, which are separated by spaces. It runs in the home,
    /// and the default data folder is `share/knhk-mesh`.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = command();
        command
            .args(line.split_whitespace())
            .current_dir(self.folder.root())
            .env("HOME", self.folder.root());
        command
            .env("XDG_DATA_HOME", self.folder.path("share"))
            .env("XDG_RUNTIME_DIR", self.folder.path("run"));
        command.env_remove("XDG_CONFIG_HOME").env("TMPDIR", self.folder.root());
        command
    }

    pub(crate) fn run(&self, line: &str) -> Output {
        self.command(line).finish()
    }

    /// Standard output and standard error of a command that has to succeed.
    #[track_caller]
    pub(crate) fn tell(&self, line: &str) -> (String, String) {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
        (text(&output.stdout), text(&output.stderr))
    }

    #[track_caller]
    pub(crate) fn json(&self, line: &str) -> Value {
        json(self.tell(&format!("{line} -o json")).0.as_bytes())
    }

    pub(crate) fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.folder.path(file)).unwrap()
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        let nodes = std::fs::read_dir(self.folder.path(".local/state/knhk-mesh"));
        for node in nodes.into_iter().flatten().flatten() {
            self.command("down --data-dir").arg(node.path()).finish();
        }
    }
}
