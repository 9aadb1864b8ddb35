//! Release 0.1.6 wrote the formats of protocol version 2 while a member of 0.1.1 was offline. Those
//! folders open whole. tests/released/make-version-2.sh says what they hold.

use knhk_mesh_testkit::{Node, Run, until};
use serde_json::json;

use super::accidents::long;
use super::folders::{
    DONE, Unpacked, assert_holds_all_values, assert_holds_files_and_tasks, claim, unread,
};
use super::jobs::{assert_has, task};
use super::voters::assert_has_version_7;

fn unpack() -> Unpacked {
    Unpacked::from_archive("version-2.tar.gz", "1758f2cb").next().unwrap()
}

/// The node has the values of 0.1.1, and those that 0.1.6 has added.
fn assert_holds_values(node: &Node) {
    assert_holds_all_values(node);
    for (key, value) in [
        ("later/ada", "from ada"),
        ("later/cyd", "from cyd"),
        ("later/replaced", "from cyd"),
        ("later/visits", "8"),
        ("later/team", "ada\ncyd"),
    ] {
        assert_eq!(node.get(key).as_deref(), Some(value));
    }
    assert_eq!(node.get("later/deleted"), None);
}

/// The same for files, claims and tasks. Those that wait can be done.
fn assert_holds_tasks(node: &Node) {
    assert_holds_files_and_tasks(node);
    assert!(node.tell(&["file", "get", "later/file", "-"]) == long(3));

    // The tasks of the first queue are in a snapshot, and the others only in the log.
    for queue in ["early", "late"] {
        for id in ["done", "done-long", "failed", "cancelled", "held", "waiting-long"] {
            assert_has(&task(node, queue, id), &json!({ "state": id.trim_end_matches("-long") }));
        }
        assert_eq!(claim(node, &format!("claim/{queue}")), DONE);

        node.tell(&["task", "cancel", queue, "held"]);
        node.command(&["work", queue, "--until-empty"]).args(["--", "cat"]).succeed();
        for (id, body) in [("done-long", long(1)), ("waiting-long", long(2))] {
            assert!(node.tell(&["task", "result", queue, id]).trim_end() == body, "{queue}/{id}");
        }
    }
}

#[test]
fn the_voter_alone_has_everything_at_version_7() {
    let old = unpack();
    // The second start replays the entry that has raised the table.
    for id in ["first", "second"] {
        let ada = old.up("ada", None);
        old.assert_same_node("ada", &ada);
        assert_holds_values(&ada);
        assert_has_version_7(&ada, id);
    }
    assert_holds_tasks(&old.up("ada", None));
}

#[test]
fn the_members_go_on_together_and_the_offline_one_catches_up() {
    let old = unpack();
    let cyd = old.up("cyd", None);
    old.assert_same_node("cyd", &cyd);
    assert_holds_values(&cyd);
    assert_eq!(unread(&cyd, &[]), ["unread by cyd"]);

    let ada = old.up("ada", Some(&cyd));
    assert_has_version_7(&cyd, "without-bob");
    ada.tell(&["set", "later/cyd", "replaced at version 7"]);

    let bob = old.up("bob", Some(&ada));
    for node in [&cyd, &bob] {
        node.await_value("later/cyd", "replaced at version 7");
        node.await_value("later/visits", "8");
    }
    until("the messages that waited", || (unread(&bob, &[]).len() == 2).then_some(()));
    assert!(unread(&bob, &[]).contains(&json!("sent by cyd")));
    assert_has_version_7(&bob, "with-bob");
    assert_holds_tasks(&bob);
}

#[test]
fn its_backup_has_everything_at_version_7() {
    let mut old = unpack();
    old.birth_time = 2;
    old.run("restore ada.backup --newest --data-dir new");

    let ada = old.up("new", None);
    ada.tell(&["leaders", "recover", "--yes", "--timeout", "2m"]);
    assert_holds_values(&ada);
    assert_has_version_7(&ada, "restored");
    assert_holds_tasks(&ada);
}
