//! Release 5034089: the folders, backups and configurations that it wrote, its commands, and its
//! programs. ../released/5034089/make-folders.sh says what is in each folder.

mod admission;
mod folders;
mod interface;

use std::process::{Command, Output};

use knhk_mesh_testkit::{Folder, Node, Run, command, program, text};

use crate::common;

/// A copy of everything that the release wrote.
struct Released {
    folder: Folder,
}

impl Released {
    /// Unpacks the configurations and the folders or files with these `names`.
    fn unpack(names: &[&str]) -> Self {
        let folder = Folder::new();
        let archive = common::repository().join("crates/cli/tests/released/5034089/folders.tar.gz");
        let configurations = ["open.yaml", "list.yaml", "token.yaml", "ca.yaml", "big.yaml"];
        let mut tar = program("tar");
        tar.arg("-xzf").arg(archive).arg("-C").arg(folder.root()).args(configurations).args(names);
        tar.succeed();
        Released { folder }
    }

    /// The binary, in the folder to which the paths in the configurations are relative.
    fn command(&self) -> Command {
        let mut command = command();
        command.current_dir(self.folder.root());
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command().args(line.split_whitespace()).finish()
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
        Node::start_with(&self.folder.path(name), &arguments, command)
    }

    fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.folder.path(name)).unwrap()
    }
}
