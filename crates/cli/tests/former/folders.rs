//! The records in folders and backups.

use std::fs;

use knhk_mesh_testkit::{Node, Run, await_agreement, sized, text};

use super::Released;

/// What ada wrote last.
fn assert_records_of_ada(ada: &Node) {
    for (key, value) in [("later", "new"), ("visits", "110"), ("opinion", "ada"), ("highest", "5")]
    {
        assert_eq!(ada.get(key).as_deref(), Some(value), "{key}");
    }
    assert!(ada.ask(&["get", "bytes"]).stdout.starts_with(b"\xff\x00\x01"));
}

#[test]
fn three_upgraded_folders_are_one_mesh_with_the_same_values() {
    let old = Released::unpack(&["ada", "bob", "cyd"]);
    let original = old.read("ada/state.redb");
    let ada = old.start("ada", "open.yaml", None);
    assert_records_of_ada(&ada);
    assert_eq!(ada.json(&["get", "agent/ada"])["agent"], "7");
    assert_eq!(old.read("ada/state-5034089.redb"), original);

    let bob = old.start("bob", "open.yaml", Some(&ada));
    let cyd = old.start("cyd", "open.yaml", Some(&ada));
    // A node without a past has the same mesh id.
    let new = Node::start(&old.folder.path("new"), &["--seeds", &ada.address]);
    new.await_members(4);
    await_agreement(&[&ada, &bob, &cyd, &new]);
    for node in [&ada, &bob, &new] {
        for (key, value) in [
            ("visits", Some("126")),
            ("leader", Some("bob")),
            ("team", Some("ada\nbob")),
            ("opinion", Some("bob\nada")),
            ("highest", Some("5")),
            ("lowest", Some("-3")),
            ("note/cyd", Some("from cyd")),
            ("deleted", None),
            ("brief", None),
        ] {
            assert_eq!(node.get(key).as_deref(), value, "{key}");
        }
    }

    ada.tell(&["incr", "visits"]);
    ada.tell(&["remove", "team", "bob"]);
    ada.kill();
    let ada = old.start("ada", "open.yaml", Some(&bob));
    for node in [&ada, &cyd] {
        node.await_value("visits", "127");
        node.await_value("team", "ada");
    }
}

#[test]
fn a_backup_has_its_values_and_yields_to_the_upgraded_folder() {
    let old = Released::unpack(&["ada", "cyd", "ada.backup"]);
    let restore = |flags: &str| {
        fs::remove_file(old.folder.path("ada/state.redb")).unwrap();
        fs::remove_file(old.folder.path("ada/others.log")).unwrap();
        old.printed(&format!("restore ada.backup --data-dir ada -c open.yaml {flags}"));
    };
    let cyd = old.start("cyd", "open.yaml", None);
    let ada = old.start("ada", "open.yaml", Some(&cyd));
    cyd.await_value("visits", "116");
    await_agreement(&[&ada, &cyd]);
    ada.kill();

    restore("");
    let ada = old.start("ada", "open.yaml", Some(&cyd));
    ada.tell(&["incr", "visits", "--timeout", "60s"]);
    await_agreement(&[&ada, &cyd]);
    for node in [&ada, &cyd] {
        assert_eq!(node.get("visits").as_deref(), Some("117"));
        assert_eq!(node.get("later").as_deref(), Some("new"));
    }
    drop((ada, cyd));

    restore("--newest");
    let ada = old.start("ada", "open.yaml", None);
    ada.tell(&["incr", "visits"]);
    assert_eq!(ada.get("visits").as_deref(), Some("11"));
    assert_eq!(ada.get("later").as_deref(), Some("old"));
}

#[test]
fn a_backup_of_another_node_or_mesh_is_refused() {
    let old = Released::unpack(&["ada/node.key", "bob/node.key", "ada.backup"]);
    for other in ["--data-dir bob", "--data-dir ada -c big.yaml"] {
        assert_eq!(old.run(&format!("restore ada.backup {other}")).status.code(), Some(6));
    }
    assert!(!old.folder.path("ada/state.redb").exists());
}

#[test]
fn more_long_values_than_a_node_has_room_for_are_all_kept() {
    let old = Released::unpack(&["big"]);
    let original = old.read("big/state.redb");
    let refused = old.refused("--data-dir big -c open.yaml");
    assert!(refused.contains("max_payload"), "{refused}");
    assert_eq!(old.read("big/state.redb"), original);

    old.start("big", "big.yaml", None).kill();
    // After the first start, the removed key is not needed.
    let big = old.start("big", "open.yaml", None);
    big.tell(&["set", "long/300", &"x".repeat(2_000)]);
    big.tell(&["del", "long/299"]);
    let peer = Node::start(&old.folder.path("peer"), &["--seeds", &big.address]);
    peer.await_value("longest", &format!("{:016000}", 1));
    await_agreement(&[&big, &peer]);
    assert_eq!(
        peer.tell(&["list", "long/"]).lines().filter(|it| it.contains("long/")).count(),
        299
    );
    assert_eq!(peer.get("long/298"), Some(format!("{:02000}", 298)));
    assert_eq!(peer.get("long/300"), Some("x".repeat(2_000)));
    assert_eq!(peer.get("words"), Some(format!("{:02000}", 1)));
}

#[test]
fn an_altered_record_is_not_signed_again() {
    let old = Released::unpack(&["ada"]);
    let mut bytes = old.read("ada/state.redb");
    let places: Vec<usize> =
        (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"from ada")).collect();
    places.into_iter().for_each(|at| bytes[at] = b'F');
    fs::write(old.folder.path("ada/state.redb"), &bytes).unwrap();
    let refused = old.refused("--data-dir ada");
    assert!(refused.contains("damaged"), "{refused}");
    assert_eq!(old.read("ada/state.redb"), bytes);
}

#[test]
fn doctor_accepts_a_folder_and_does_not_upgrade_it() {
    let old = Released::unpack(&["bob"]);
    let original = old.read("bob/state.redb");
    let report = text(&old.run("doctor -c open.yaml --data-dir bob --bind 127.0.0.1:0").stdout);
    assert!(!report.contains("FAIL") && report.contains("prototype"), "{report}");
    assert_eq!(old.read("bob/state.redb"), original);
}

#[cfg(target_os = "linux")]
#[test]
fn the_upgrade_survives_a_kill_before_each_change_of_a_file() {
    let library = crate::common::preload_library("former/kill.c");
    let original = Released::unpack(&["ada"]).read("ada/state.redb");

    let mut kills_after_the_rename = 0;
    for kill_at in (1..).step_by(sized(4, 1)) {
        assert!(kill_at < 1_000, "the upgrade never ends");
        let old = Released::unpack(&["ada"]);
        let mut command = old.command();
        command.env("LD_PRELOAD", &library).env("KILL_AT", kill_at.to_string());
        let run = command.args(["run", "--bind", "127.0.0.1:0", "--data-dir", "ada"]);
        assert_eq!(run.finish().status.code(), None, "killed at {kill_at}");
        kills_after_the_rename += usize::from(old.read("ada/state.redb") != original);

        assert_records_of_ada(&old.start("ada", "open.yaml", None));
        assert_eq!(old.read("ada/state-5034089.redb"), original, "killed at {kill_at}");
        assert!(!old.folder.path("ada/state-5034089-2.redb").exists());
        if kills_after_the_rename == sized(1, 2) {
            assert!(kill_at > 10, "the upgrade makes more changes than {kill_at}");
            break;
        }
    }
}
