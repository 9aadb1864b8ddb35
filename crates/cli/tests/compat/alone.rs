//! A node of any release has all features of protocol version 7 as soon as it is upgraded, although
//! the other members are offline, and their records name an older version.

use knhk_mesh_testkit::Node;

use super::RELEASES;
use super::folders::Unpacked;
use super::jobs::task;

fn assert_has_version_7(old: &Unpacked, node: &Node) {
    let status = node.json(&["status"]);
    assert!(status["mesh_version"].as_u64() >= Some(7), "{}: {status}", old.release);
}

fn assert_accepts_a_key(old: &Unpacked, node: &Node) {
    assert_has_version_7(old, node);
    node.tell(&["task", "add", "turns", "hello", "--id", "t", "--key", "chat", "--timeout", "2m"]);
    assert_eq!(task(node, "turns", "t")["key"], "chat", "{}", old.release);
}

/// Restores `backup` into the folder `name`, and starts its node.
fn restore(old: &mut Unpacked, backup: &str, name: &str) -> Node {
    old.birth_time = 2;
    old.run(&format!("restore {backup} --newest --data-dir {name}"));
    old.up(name, None)
}

fn assert_accepts_a_key_after_a_recovery(old: &Unpacked, node: &Node) {
    assert_has_version_7(old, node);
    node.tell(&["leaders", "recover", "--yes", "--timeout", "2m"]);
    assert_accepts_a_key(old, node);
}

/// Each archive, the first release that has it, its voter, and that voter's backup with keys.
const ARCHIVES: [[&str; 4]; 5] = [
    ["folders.tar.gz", "a472501b", "ada", "keys.backup"],
    ["jobs.tar.gz", "ee0a84f4", "una", "una.backup"],
    ["repairs.tar.gz", "bcd54e0e", "amy", "amy.backup"],
    ["history.tar.gz", "7597a79f", "ivy", "ivy.backup"],
    ["payloads.tar.gz", "1758f2cb", "una", "una.backup"],
];

#[test]
fn a_member_that_does_not_vote_has_version_7() {
    for old in Unpacked::since(RELEASES[0]) {
        assert_has_version_7(&old, &old.up("bob", None));
    }
}

#[test]
fn a_voter_accepts_a_task_with_a_key() {
    for old in Unpacked::since(RELEASES[0]) {
        assert_accepts_a_key(&old, &old.up("ada", None));
    }
}

#[test]
fn so_does_one_that_was_killed_or_has_a_snapshot() {
    for old in Unpacked::since("2a32d8d6") {
        assert_accepts_a_key(&old, &old.up("kim", None));
    }
    for [file, first, voter, _] in &ARCHIVES[1..] {
        for old in Unpacked::from_archive(file, first) {
            assert_accepts_a_key(&old, &old.up(voter, None));
        }
    }
}

#[test]
fn so_does_one_that_was_restored_from_a_backup_without_keys() {
    for mut old in Unpacked::since(RELEASES[0]) {
        for file in ["state.redb", "leaders.redb"] {
            std::fs::remove_file(old.folder.path("ada").join(file)).unwrap();
        }
        let ada = restore(&mut old, "ada.backup", "ada");
        assert_accepts_a_key_after_a_recovery(&old, &ada);
    }
}

#[test]
fn so_does_one_that_was_restored_from_a_backup_with_keys() {
    for [file, first, _, backup] in ARCHIVES {
        for mut old in Unpacked::from_archive(file, first) {
            let node = restore(&mut old, backup, "new");
            assert_accepts_a_key_after_a_recovery(&old, &node);
        }
    }
}

#[test]
fn a_restored_member_that_may_not_vote_has_version_7() {
    for mut old in Unpacked::from_archive("history.tar.gz", "7597a79f") {
        let tia = restore(&mut old, "tia.backup", "new");
        assert_has_version_7(&old, &tia);
    }
}
