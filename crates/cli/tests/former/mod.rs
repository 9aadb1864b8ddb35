//! Release 5034089: the folders, backups and configurations that it wrote, its commands, and its
//! programs. ../released/5034089/make-folders.sh says what is in each folder.

mod admission;
mod folders;
mod interface;

use std::process::{Command, Output};

use crate::common::{self, Folder, Node, text};

/// A copy of everything that the release wrote.
struct Released(Folder);

impl Released {
    /// Unpacks the configurations and the folders or files with these `names`.
    fn unpack(names: &[&str]) -> Self {
        let folder = Folder::new();
        let archive = common::repository().join("crates/cli/tests/released/5034089/folders.tar.gz");
        let configurations = ["open.yaml", "list.yaml", "token.yaml", "ca.yaml", "big.yaml"];
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(archive).arg("-C").arg(&folder.0).args(configurations).args(names);
        assert!(tar.status().unwrap().success());
        Released(folder)
    }

    /// The binary, in the folder to which the paths in the configurations are relative.
    fn command(&self) -> Command {
        let mut command = common::command();
        command.current_dir(&self.0.0);
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command().args(line.split_whitespace()).output().unwrap()
    }

    fn printed(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
        text(&output.stdout).trim().to_owned()
    }

    /// The error of a start that has to fail.
    fn refused(&self, arguments: &str) -> String {
        let output = self.run(&format!("run --bind 127.0.0.1:0 {arguments}"));
        assert!(!output.status.success(), "{arguments}");
        text(&output.stderr)
    }

    fn start(&self, name: &str, configuration: &str, seed: Option<&Node>) -> Node {
        self.start_with(name, configuration, seed, &mut self.command())
    }

    fn start_with(
        &self,
        name: &str,
        configuration: &str,
        seed: Option<&Node>,
        command: &mut Command,
    ) -> Node {
        let mut arguments = vec!["-c", configuration, "--bind", "127.0.0.1:0"];
        arguments.extend(seed.iter().flat_map(|seed| ["--seeds", &seed.address]));
        Node::start_with(&self.0.path(name), &arguments, command)
    }

    fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.0.path(name)).unwrap()
    }
}

/// Waits until all nodes hold the same records.
fn await_agreement(nodes: &[&Node]) {
    common::until("equal digests", || {
        let digests: Vec<String> = nodes.iter().map(|node| node.tell(&["digest"])).collect();
        digests.iter().all(|digest| *digest == digests[0]).then_some(())
    });
}
