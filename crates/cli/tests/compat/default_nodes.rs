//! The default nodes of the last release admit everybody. Their mesh is upgraded node by node, and
//! admits only one user afterwards. Here, each user is a home folder.

use std::process::Command;

use knhk_mesh_testkit::{Folder, Node, Run, command, json, until};

use super::{Binary, last_release, protocol_of};

fn start(home: &Folder, name: &str, binary: Binary, options: &[&str]) -> Node {
    Node::start_with(&home.path(name), options, binary().env("HOME", home.root()))
}

fn upgrade(home: &Folder, name: &str, node: Node) -> Node {
    let address = node.address.clone();
    node.stop();
    start(home, name, command, &["--bind", &address])
}

/// The new command refuses an old node.
fn ask_old(node: &Node, args: &[&str]) -> Command {
    let mut command = last_release();
    command.args(args).arg("--data-dir").arg(&node.data);
    command
}

fn tell_old(node: &Node, args: &[&str]) -> String {
    ask_old(node, args).succeed()
}

fn await_at_old(node: &Node, key: &str) {
    until(key, || ask_old(node, &["get", key]).finish().status.success().then_some(()));
}

#[test]
#[ignore = "make compat"]
fn a_default_mesh_is_upgraded_node_by_node_and_then_refuses_other_users() {
    let (home, other) = (Folder::new(), Folder::new());
    let ada = start(&home, "ada", last_release, &[]);
    let bob = start(&home, "bob", last_release, &["--seeds", &ada.address]);
    tell_old(&bob, &["set", "before", "1"]);
    await_at_old(&ada, "before");
    until("version 7", || {
        let status = tell_old(&ada, &["status", "-o", "json"]);
        (json(status.as_bytes())["mesh_version"] == protocol_of(last_release)).then_some(())
    });

    let ada = upgrade(&home, "ada", ada);
    tell_old(&bob, &["set", "of-old", "1"]);
    ada.await_value("of-old", "1");
    ada.tell(&["set", "of-new", "1"]);
    await_at_old(&bob, "of-new");

    // Until the mesh has version 8, it is as open as before.
    let guest = start(&other, "guest", last_release, &["--seeds", &ada.address]);
    await_at_old(&guest, "of-new");
    let guest = upgrade(&other, "guest", guest);

    let bob = upgrade(&home, "bob", bob);
    bob.tell(&["set", "after", "1"]);
    ada.await_value("after", "1");
    until("the end of the guest's links", || {
        let is_alone = guest.json(&["status"])["links"] == 0;
        (is_alone && ada.json(&["status"])["mesh_version"] == protocol_of(command)).then_some(())
    });
    assert_eq!(ada.get("before").as_deref(), Some("1"));
}

#[test]
#[ignore = "make compat"]
fn an_old_member_that_is_offline_can_return_and_keeps_nothing_open_for_strangers() {
    let (home, other) = (Folder::new(), Folder::new());
    let ada = start(&home, "ada", last_release, &[]);
    let bob = start(&other, "bob", last_release, &["--seeds", &ada.address]);
    tell_old(&bob, &["set", "before", "1"]);
    await_at_old(&ada, "before");
    bob.stop();
    let ada = upgrade(&home, "ada", ada);
    ada.tell(&["set", "plan", "private"]);

    let open = other.write("open.yaml", "mesh:\n  admission: open\n");
    let options = ["-c", &open, "--bind", "127.0.0.1:0", "--seeds", &ada.address];
    let stranger = start(&other, "stranger", command, &options);
    ada.logged("a link was refused");
    assert_eq!(ada.json(&["status"])["links"], 0);
    stranger.kill();

    let bob = start(&other, "bob", last_release, &["--seeds", &ada.address]);
    await_at_old(&bob, "plan");
}

#[test]
#[ignore = "make compat"]
fn an_old_node_that_dials_a_new_mesh_is_refused() {
    let (home, other) = (Folder::new(), Folder::new());
    let new = start(&home, "new", command, &[]);
    new.tell(&["set", "plan", "private"]);

    let old = start(&other, "old", last_release, &["--seeds", &new.address]);
    new.logged("a link was refused");
    assert!(!ask_old(&old, &["get", "plan"]).finish().status.success());
}

#[test]
#[ignore = "make compat"]
#[cfg(target_os = "linux")]
fn a_new_node_joins_the_old_seed_of_its_own_user() {
    let home = Folder::new();
    for transport in ["QUIC", "TCP"] {
        let yaml = format!("network:\n  transport: {transport}\nmesh:\n  admission: open\n");
        let open = home.write("open.yaml", &yaml);
        let own = home.write("own.yaml", &yaml.replace("open", "user"));

        let options = ["-c", &open, "--bind", "127.0.0.1:0"];
        let old = start(&home, &format!("old-{transport}"), last_release, &options);
        tell_old(&old, &["set", "plan", "kept"]);

        let options = ["-c", &own, "--bind", "127.0.0.1:0", "--seeds", &old.address];
        start(&home, &format!("new-{transport}"), command, &options).await_value("plan", "kept");
    }
}
