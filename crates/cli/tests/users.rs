//! `run` admits only the nodes of its own user. Here, each user is a home folder.
#![cfg(unix)]

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use knhk_mesh_testkit::{Folder, Node, Run, command, text, until};

const KEY: &str = ".local/state/knhk-mesh-user/user.key";

fn command_of(home: &Folder) -> Command {
    let mut command = command();
    command.env("HOME", home.root());
    command
}

fn start(home: &Folder, name: &str, options: &[&str]) -> Node {
    Node::start_with(&home.path(name), options, &mut command_of(home))
}

#[test]
fn run_refuses_another_user_and_both_ends_name_the_remedy() {
    let (ada, eve) = (Folder::new(), Folder::new());
    let first = start(&ada, "first", &[]);
    first.tell(&["set", "plan", "private"]);
    let mode = std::fs::metadata(ada.path(KEY)).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let stranger = start(&eve, "node", &["--seeds", &first.address]);
    let refusal = first.logged("a link was refused").to_string();
    assert!(refusal.contains("admission: open") && refusal.contains("invitation"), "{refusal}");
    until("the remedy", || {
        stranger.json(&["status"])["problems"].to_string().contains("admission: open").then_some(())
    });

    start(&ada, "second", &["--seeds", &first.address]).await_value("plan", "private");
    assert_eq!(stranger.get("plan"), None);
}

#[test]
fn an_explicitly_open_mesh_admits_other_users() {
    let (ada, bob) = (Folder::new(), Folder::new());
    let file = ada.write("open.yaml", "mesh:\n  admission: open\n");
    let open = ["-c", &file, "--bind", "127.0.0.1:0"];
    let first = start(&ada, "node", &open);
    first.tell(&["set", "plan", "shared"]);

    let second = start(&bob, "node", &[&open[..], &["--seeds", &first.address]].concat());
    second.await_value("plan", "shared");
}

#[test]
fn run_does_not_start_with_a_key_that_others_can_read() {
    let home = Folder::new();
    start(&home, "node", &[]).stop();
    std::fs::set_permissions(home.path(KEY), PermissionsExt::from_mode(0o644)).unwrap();

    let run = ["run", "--bind", "127.0.0.1:0", "--data-dir", &home.at("node")];
    let refused = command_of(&home).args(run).finish();
    assert!(!refused.status.success());
    assert!(text(&refused.stderr).contains("chmod 600"), "{}", text(&refused.stderr));
}
