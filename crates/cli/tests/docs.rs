//! The commands in README.md and docs/ work, and print what the documents say.

use std::net::UdpSocket;
use std::ops::Deref;
use std::path::Path;
use std::process::{Command, Stdio};

use knhk_mesh_testkit::{
    DETECTION_TIMEOUT, Folder, Process, Run, binary, json, program, text, until, until_within,
};

use crate::common::bind_to_loopback;
use crate::common::repository;

/// The shell blocks of one section of a document.
pub(crate) fn blocks(document: &str, section: &str) -> Vec<String> {
    let (_, rest) = document.split_once(&format!("\n## {section}\n")).unwrap();
    let section = rest.split("\n## ").next().unwrap();
    let blocks = section.split("```sh\n").skip(1);
    blocks.map(|block| block.split("```").next().unwrap().to_owned()).collect()
}

/// A shell in `folder` that has `knhk-mesh` on its path.
pub(crate) fn shell(folder: &Path, script: &str) -> Command {
    let path =
        format!("{}:{}", binary().parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut command = program("sh");
    command.args(["-euc", script]).current_dir(folder).env("PATH", path);
    command.env("XDG_RUNTIME_DIR", folder).env("HOME", folder.join("no-home"));

    command
}

/// What a watch prints. On a busy machine, a watch may take long to begin, so the change is
/// repeated until the watch ends.
fn watched(folder: &Path, watch: &str, change: &str) -> String {
    let command = format!("exec {watch}");
    let mut watch = shell(folder, &command).stdout(Stdio::piped()).start();
    until(change, || {
        shell(folder, change).succeed();
        watch.try_wait()
    });
    watch.take_stdout().rest()
}

/// Runs each command until it prints what the comment below it says, because a write takes some
/// time to reach the other node.
fn follow(folder: &Path, block: &str) {
    let mut lines = block.lines().peekable();
    while let Some(command) = lines.next() {
        let mut expected = String::new();
        while let Some(line) = lines.next_if(|line| line.starts_with("# ")) {
            expected.push_str(&format!("{}\n", &line[2..]));
        }
        if let Some((watch, change)) = command.split_once(" & sleep 1; ") {
            assert_eq!(watched(folder, watch, change.trim_end_matches("; wait")), expected);
            continue;
        }
        until(command, || {
            let output = bind_to_loopback(&mut shell(folder, command)).finish();
            let repeat = expected.is_empty() || command.contains(" get ");
            assert!(repeat || output.status.success(), "{command}: {}", text(&output.stderr));
            if expected.is_empty() {
                assert!(output.status.success(), "{command}: {}", text(&output.stderr));
                return Some(());
            }
            assert!(
                command.contains(" get ") || text(&output.stdout) == expected,
                "{command}: {}",
                text(&output.stdout)
            );
            (text(&output.stdout) == expected).then_some(())
        });
    }
}

pub(crate) fn read(document: &str) -> String {
    let path = repository().join(document);
    std::fs::read_to_string(path).unwrap()
}

/// A folder for the data folders of nodes that start with `--detach`. Dropping it stops them.
pub(crate) struct Detached(Folder);

impl Detached {
    pub(crate) fn new() -> Self {
        Detached(Folder::new())
    }
}

impl Deref for Detached {
    type Target = Folder;

    fn deref(&self) -> &Folder {
        &self.0
    }
}

impl Drop for Detached {
    fn drop(&mut self) {
        for entry in std::fs::read_dir(self.root()).unwrap().flatten() {
            let node = entry.file_name().into_string().unwrap();
            shell(self.root(), &format!("knhk-mesh down --data-dir {node}")).finish();
        }
    }
}

#[test]
fn the_two_nodes_of_the_readme_exchange_a_key_and_the_examples_work_against_them() {
    let folder = Detached::new();
    let blocks_of_guide = blocks(&read("docs/MACHINES.md"), "Two nodes on one machine");
    let [session, end] = blocks_of_guide.as_slice() else {
        panic!("{} blocks", blocks_of_guide.len())
    };
    follow(folder.root(), session);
    for block in blocks(&read("docs/reference/cli.md"), "Examples") {
        follow(folder.root(), &block);
    }

    for file in ["list.txt", "peers.txt", "status.json", "digest.txt", "ping.txt"] {
        assert!(!std::fs::read_to_string(folder.path(file)).unwrap().is_empty(), "{file}");
    }
    follow(folder.root(), end);
}

#[test]
#[ignore = "needs curl: make tools-test"]
fn the_examples_of_http_work_with_curl() {
    let nodes = Detached::new();
    follow(nodes.root(), &blocks(&read("docs/MACHINES.md"), "Two nodes on one machine")[0]);
    for section in ["On the socket", "On loopback"] {
        follow(nodes.root(), &blocks(&read("docs/reference/http.md"), section)[0]);
    }
}

/// Runs a block, and adds the nodes that it starts with `&` to `nodes`.
fn follow_with_nodes(folder: &Path, block: &str, nodes: &mut Vec<Process>) {
    let mut rest = String::new();
    for line in block.lines() {
        let Some(node) = line.strip_suffix(" &") else {
            rest.push_str(&format!("{line}\n"));
            continue;
        };
        follow(folder, &std::mem::take(&mut rest));
        let log = std::fs::File::create(folder.join("log")).unwrap();
        let command = format!("exec env {node}");
        nodes.push(shell(folder, &command).stderr(log).start());
        let (_, data) = node.split_once("--data-dir ").unwrap();
        let socket = folder.join(data.split(' ').next().unwrap()).join("control.sock");
        until(node, || socket.exists().then_some(()));
    }
    follow(folder, &rest);
}

#[test]
fn the_examples_of_admission_work() {
    let document = read("docs/reference/members.md");
    let folder = Folder::new();
    let sockets = [0; 6].map(|_| UdpSocket::bind("127.0.0.1:0").unwrap());
    let ports = sockets.each_ref().map(|socket| socket.local_addr().unwrap().port());
    drop(sockets);
    let blocks = blocks(&document, "Admission");
    assert_eq!(blocks.len(), 3);
    let mut nodes = Vec::new();
    for block in blocks {
        let replaced = (9_000..9_006).zip(ports).fold(block, |block, (told, free)| {
            block.replace(&format!("127.0.0.1:{told}"), &format!("127.0.0.1:{free}"))
        });
        follow_with_nodes(folder.root(), &replaced, &mut nodes);
    }
    let hal = std::fs::read_to_string(folder.path("hal.id")).unwrap();
    assert_eq!(
        std::fs::read_to_string(folder.path("denied.txt")).unwrap(),
        format!("denied     {hal}")
    );
    assert!(std::fs::read_to_string(folder.path("shown.txt")).unwrap().contains("valid, "));
}

#[test]
fn a_node_is_restored_from_its_backup() {
    let nodes = Detached::new();
    let folder = nodes.root();
    follow(folder, &blocks(&read("docs/MACHINES.md"), "Two nodes on one machine")[0]);
    let [backup, restore] =
        blocks(&read("docs/BACKUPS.md"), "Back up to a file").try_into().unwrap();
    follow(folder, &backup);
    follow(folder, "knhk-mesh down --data-dir ada");
    follow(folder, &restore);
    follow(folder, "knhk-mesh get greeting --data-dir ada-again\n# hello from ada");
    follow(folder, "knhk-mesh set greeting restored --timeout 1m --data-dir ada-again");
    follow(folder, "knhk-mesh get greeting --data-dir bob\n# restored");
}

#[test]
fn the_commands_of_the_configuration_work() {
    let folder = Folder::new();
    let deploy = repository().canonicalize().unwrap().join("deploy");
    std::os::unix::fs::symlink(deploy, folder.path("deploy")).unwrap();
    follow(folder.root(), &blocks(&read("docs/reference/configuration.md"), "Commands")[0]);
}

#[test]
fn a_mesh_grows_to_three_regions_and_to_a_hierarchy_and_loses_nothing() {
    let nodes = Detached::new();
    let folder = nodes.root();
    // The system does not hand these ports to other tests.
    let ports = format!("127.0.0.1:{}", 2_000 + std::process::id() % 1_000);
    let guide = read("docs/reference/topologies.md");
    let script = ["From three nodes to three regions", "To a hierarchy"]
        .map(|part| blocks(&guide, part).concat())
        .concat();
    let script = script.replace("127.0.0.1:900", &ports);
    let mut steps = shell(folder, &script).stdout(Stdio::null()).start();
    assert!(steps.wait_within(DETECTION_TIMEOUT).success());
    for i in 1..=9 {
        follow(folder, &format!("knhk-mesh get writes --data-dir n{i}\n# 22"));
    }
    until_within(DETECTION_TIMEOUT, "leaders of the right levels", || {
        let output = shell(folder, "knhk-mesh leaders -o json --data-dir n9").finish();
        let groups = json(&output.stdout);
        let mut voters = [0, 1, 2, 3].map(|at| {
            let names = groups[at]["voters"].as_array().into_iter().flatten();
            let mut names = Vec::from_iter(names.filter_map(|voter| voter.as_str()));
            names.sort_unstable();
            names.join(" ")
        });
        voters.sort_unstable();
        (voters == ["n1 n2 n3", "n3 n6 n9", "n4 n5 n6", "n7 n8 n9"]).then_some(())
    });
    until("the sum", || {
        let sum = shell(folder, "knhk-mesh aggregate sum tasks --data-dir n1").finish();
        (sum.stdout == b"12\n").then_some(())
    });
    for (node, code) in [("n3", 10), ("n9", 0)] {
        let claim =
            format!("knhk-mesh claim setup --scope region --wait --data-dir {node} -- true");
        assert_eq!(shell(folder, &claim).finish().status.code(), Some(code));
    }
}

#[test]
fn the_walk_through_an_operation_quotes_eight_files_as_they_are() {
    let without_indent = |text: &str| Vec::from_iter(text.lines().map(str::trim)).join("\n");
    let guide = read("CONTRIBUTING.md");
    let steps = Vec::from_iter(guide.split(". **`").skip(1));
    assert_eq!(steps.len(), 8);
    for step in steps {
        let (file, rest) = step.split_once("`**").unwrap();
        let (_language, quoted) = rest.split("```").nth(1).unwrap().split_once('\n').unwrap();
        let quoted = without_indent(quoted.trim());
        assert!(without_indent(&read(file)).contains(&quoted), "{file} no longer has:\n{quoted}");
    }
}
