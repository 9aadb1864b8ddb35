//! What release 0.1.6 began to store opens whole: attached payloads, keys of tasks, and the marker
//! of an initial sync. tests/released/make-payloads.sh says what the folders hold. Their parents in
//! Python and TypeScript are resumed by clients/checks/test_*_stored_parents.py.

use std::time::{SystemTime, UNIX_EPOCH};

use knhk_mesh::clock::{WallClock, WallMs};
use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::{InTime, Node, Run, on_loopback, until};
use serde_json::{Value, json};

use super::accidents::{ask, find, read};
use super::folders::Unpacked;
use super::jobs::{assert_has, queue_info, stored, stored_format, take, task};
use super::parent_worker;

/// Two equal sets of queues. The first is in blocks, and the other only in the log.
const SETS: [&str; 2] = ["early", "late"];
/// The smallest and the largest payload that is attached.
const SIZES: [usize; 2] = [4_097, 32_768];

fn all() -> impl Iterator<Item = Unpacked> {
    Unpacked::from_archive("payloads.tar.gz", "1758f2cb")
}

fn payload(name: &str, size: usize) -> String {
    format!("{name:0<size$}")
}

fn finish(node: &Node, queue: &str, task: &Value) {
    let name = format!("{queue}/{}", task["id"].as_str().unwrap());
    let end = json!({ "action": "finish", "fence": task["fence"], "result": "" });
    ask(node, Request::named(Method::POST, "/v1/tasks", &name).json(&end)).unwrap();
}

fn assert_holds_payloads(node: &Node) {
    assert_eq!(queue_info(node, "bulk")["waiting"], 200);
    for number in [1, 100, 200] {
        let part = task(node, "bulk", &format!("part-{number}"));
        assert!(stored(node, &part["body_file"]) == payload(&format!("<{number}>"), 30_000));
    }

    for queue in ["early-attached", "middle-attached", "late-attached"] {
        for size in SIZES {
            let expected = |part| payload(&format!("{queue}-{part}"), size);
            let result = node.tell(&["task", "result", queue, &format!("result-{size}")]);
            assert!(result == expected("result"), "{queue} {size}");

            node.tell(&["task", "reply", queue, &format!("asking-{size}"), "yes"]);
            let asking = take(node, queue, size as u64);
            assert!(stored(node, &asking["body_file"]) == expected("body"), "{asking}");
            assert!(stored(node, &asking["checkpoint_file"]) == expected("checkpoint"), "{asking}");
        }
    }
}

fn assert_keys_keep_their_holder_and_order(node: &Node, set: &str) {
    let queue = format!("{set}-keys");
    for id in ["turn-1", "turn-3"] {
        assert_has(&task(node, &queue, id), &json!({ "key": "chat", "key_holder": "turn-2" }));
    }
    assert_has(&take(node, &queue, 1), &json!({ "id": "other", "key": "other" }));

    node.tell(&["task", "reply", &queue, "turn-2", "yes"]);
    for (nonce, id) in (2..).zip(["turn-2", "turn-1", "turn-3"]) {
        let turn = take(node, &queue, nonce);
        assert_eq!(turn["id"], id);
        assert_eq!(queue_info(node, &queue)["ready"], 0, "beside {id}");
        finish(node, &queue, &turn);
    }
}

/// Runs today's library as a further member, at the time of the folders.
fn run_worker(old: &Unpacked, node: &Node, queues: &[String]) {
    let invitation = node.tell(&["invite", "--no-lead"]);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    let then = WallMs(now.strict_add_signed(old.clock_shift * 1_000));

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let member = on_loopback().clock(WallClock::virtual_from(then));
        parent_worker::serve(member, invitation.trim(), queues).in_time().await.unwrap();
    });
}

fn assert_rust_parents_resume(old: &Unpacked, node: &Node) {
    let queues = SETS.map(|set| [format!("{set}-rust"), format!("{set}-rust-parts")]);
    run_worker(old, node, queues.as_flattened());

    for [parents, parts] in &queues {
        let parent = task(node, parents, "parent");
        assert_has(&parent, &json!({ "state": "done", "attempts": 1 }));
        let mut results = Vec::from_iter(parent["result"].as_str().unwrap().split(' '));
        results[5..].sort_unstable();
        assert_eq!(results, [["then"; 7].as_slice(), &["today"; 3]].concat());

        let parts = node.json(&["task", "list", parts]);
        let attempts = parts.as_array().unwrap().iter().map(|part| &part["attempts"]);
        assert_eq!(Vec::from_iter(attempts), [1; 10], "{parts}");
    }
}

fn assert_holds_all_work(old: &Unpacked, node: &Node) {
    assert_holds_payloads(node);
    for set in SETS {
        assert_keys_keep_their_holder_and_order(node, set);
    }
    assert_rust_parents_resume(old, node);
}

fn recover(node: &Node) {
    node.tell(&["leaders", "recover", "--yes", "--timeout", "2m"]);
}

#[test]
fn a_killed_voter_has_the_work_in_its_blocks_its_snapshot_and_its_log() {
    for old in all() {
        assert_eq!(stored_format(&old, "una"), 6);
        assert!(!old.folder.path("una/files").exists(), "all payloads are attached");
        let blocks = read(&old, "una/leaders.tasks");
        assert!(blocks.contains("early-attached-body0") && !blocks.contains("late-attached-body0"));

        // The second start reads what the first one has migrated.
        let una = old.up("una", None);
        assert_eq!(task(&una, "bulk", "part-1")["state"], "waiting");
        una.kill();

        let una = old.up("una", None);
        old.assert_same_node("una", &una);
        assert_holds_all_work(&old, &una);
    }
}

#[test]
fn a_learner_that_shut_down_cleanly_has_the_same_after_a_recovery() {
    for old in all() {
        assert_eq!(stored_format(&old, "val"), 5);
        let val = old.up("val", None);
        recover(&val);
        assert_holds_all_work(&old, &val);
    }
}

#[test]
fn a_backup_has_the_same_whichever_release_has_restored_it() {
    for mut old in all() {
        old.birth_time = 2;
        old.run("restore una.backup --newest --data-dir new");
        for name in ["new", "restored"] {
            let una = old.up(name, None);
            recover(&una);
            assert_holds_all_work(&old, &una);
        }
    }
}

/// Waits for the end of a restore, which must have left no payload as a file.
fn assert_ends_without_files(node: &Node) {
    let contents = node.data.join("restored.contents");
    until("the end of the restore", || (!contents.exists()).then_some(()));
    assert!(!node.data.join("restored").exists());
    assert!(!node.data.join("files/mesh-tasks").exists());
}

#[test]
fn the_payloads_of_a_backup_return_to_the_table_also_through_a_backup_before_the_recovery() {
    for mut old in all() {
        old.birth_time = 2;
        old.run("restore una.backup --newest --data-dir first");
        let una = old.up("first", None);
        let again = old.folder.path("again.backup");
        // It is written, and called incomplete because val is offline.
        una.ask(&["backup", again.to_str().unwrap(), "--with-keys", "--timeout", "2m"]);
        una.kill();

        let restore = ["restore", "again.backup", "--newest", "--data-dir", "second"];
        old.command().args(restore).finish();
        let una = old.up("second", None);
        recover(&una);
        assert_ends_without_files(&una);
        assert_holds_payloads(&una);
    }
}

#[test]
fn a_merged_backup_brings_its_payloads_into_the_table_or_into_the_list() {
    for mut old in all() {
        for name in ["leaders.redb", "leaders.tasks"] {
            std::fs::remove_file(old.folder.path("val").join(name)).unwrap();
        }
        let val = old.up("val", None);
        recover(&val);
        val.tell(&["task", "add", "bulk", "another body", "--id", "part-2"]);

        old.birth_time = 2;
        old.run("restore una.backup --data-dir new");
        let una = old.up("new", Some(&val));
        assert_ends_without_files(&una);
        assert_holds_payloads(&val);
        assert!(!val.data.join("files/mesh-tasks").exists());

        let listed: Value = serde_json::from_str(&read(&old, "new/unmerged.jsonl")).unwrap();
        let body = read(&old, &format!("new/{}", listed["body_path"].as_str().unwrap()));
        assert!(body == payload("<2>", 30_000), "{}", listed["id"]);
    }
}

#[test]
fn an_initial_sync_goes_on_until_the_files_of_its_time_have_arrived() {
    for old in all() {
        let pam = old.up("pam", None);
        pam.tell(&["file", "put", "later", &old.folder.write("later", &"1".repeat(3_000_000))]);

        let mut command = old.command();
        command.env("KNHK_MESH_BOOTSTRAP__SEEDS", &pam.address);
        command.env("KNHK_MESH_STORAGE__FILE_QUOTA_MIB", "1");
        let up = ["up", "--bind", "127.0.0.1:0"];
        let (ned, _) = Node::member(&old.folder.path("ned"), &up, &mut command);
        until("the warning, which leaves out the later file", || {
            let warning = find(&ned.json(&["status"])["warnings"], "code", "initial_sync");
            warning["message"].as_str()?.contains("1 file (2.0 MB)").then_some(())
        });
        ned.stop();

        let ned = old.up("ned", Some(&pam));
        until("the end of the sync", || (!ned.data.join("initial-sync").exists()).then_some(()));
        pam.kill();
        assert!(ned.ask(&["file", "get", "model", "-"]).stdout == vec![0; 2_000_000]);
    }
}
