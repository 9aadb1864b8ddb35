//! What release 0.1.4 began to store opens whole: files that were set aside, lost tasks, lists, the
//! settings in a backup, a change of region, and the gap after a rollback.
//! tests/released/make-repairs.sh says what the folders hold.

use knhk_mesh_testkit::{Node, until};
use serde_json::json;

use super::accidents::find;
use super::folders::Unpacked;
use super::jobs::{assert_has, queue_info, task};

const RECOVER: [&str; 5] = ["leaders", "recover", "--yes", "--timeout", "2m"];

fn all() -> impl Iterator<Item = Unpacked> {
    Unpacked::from_archive("repairs.tar.gz", "bcd54e0e")
}

fn await_set_aside_problem(node: &Node) {
    until("the problem", || {
        let problem = find(&node.json(&["status"])["problems"], "code", "set_aside");
        problem.is_object().then_some(())
    });
}

/// The queue `bulk` has its settings, and has lost one task, which can be added again.
fn assert_holds_all_but_the_lost_task(node: &Node) {
    let bulk = queue_info(node, "bulk");
    assert_has(&bulk, &json!({ "waiting": 1_199, "failed": 1 }));
    assert_has(&bulk["throttle"], &json!({ "rate": "600/m", "burst": 5, "concurrency": 2 }));
    let budget = node.json(&["task", "budget", "--timeout", "2m"]);
    assert_has(&budget, &json!({ "bytes": 900 * 1_024 * 1_024, "tasks": 500_000 }));
    assert!(task(node, "bulk", "part-8")["body"] == format!("<8>{:03990}", 0));

    let lost = task(node, "bulk", "part-7");
    assert!(lost["error"].as_str().unwrap().contains("lost with a damaged disk"), "{lost}");
    node.tell(&["task", "add", "bulk", "again", "--id", "part-7", "--timeout", "2m"]);
    assert_has(&task(node, "bulk", "part-7"), &json!({ "state": "waiting", "body": "again" }));
}

fn assert_holds_the_list(node: &Node) {
    assert_has(&task(node, "listed", "part-1"), &json!({ "state": "done", "result": "one" }));
    assert_has(&task(node, "listed", "part-2"), &json!({ "state": "waiting", "attempts": 0 }));
    let listed = queue_info(node, "listed");
    assert!(listed["hold"]["left_ms"].as_u64() > Some(0), "{listed}");
}

#[test]
fn a_damaged_log_that_the_release_has_set_aside_is_reported_and_recovered() {
    for old in all() {
        let amy = old.up("damaged", None);
        await_set_aside_problem(&amy);
        amy.tell(&RECOVER);
        assert_holds_all_but_the_lost_task(&amy);
        assert!(old.folder.path("damaged/leaders.aside-1/leaders.tasks").exists());
    }
}

#[test]
fn a_killed_voter_has_its_lost_task_its_settings_and_the_work_of_a_list() {
    for old in all() {
        let amy = old.up("amy", None);
        old.assert_same_node("amy", &amy);
        assert_holds_all_but_the_lost_task(&amy);
        assert_holds_the_list(&amy);
    }
}

#[test]
fn its_backup_has_the_same_whichever_release_has_restored_it() {
    for mut old in all() {
        old.birth_time = 2;
        old.run("restore amy.backup --newest --data-dir new");
        for name in ["new", "restored"] {
            let amy = old.up(name, None);
            amy.tell(&RECOVER);
            assert_holds_all_but_the_lost_task(&amy);
            assert_holds_the_list(&amy);
        }
    }
}

#[test]
fn a_node_that_returns_to_its_region_has_the_values_files_and_tasks_of_that_region() {
    for old in all() {
        let ben = old.up("ben", None);
        let cal = old.up("cal", Some(&ben));
        assert_eq!(cal.json(&["status"])["region"], "west");
        await_set_aside_problem(&cal);
        cal.stop();

        let up = ["up", "--bind", "127.0.0.1:0", "--region", "east"];
        let mut command = old.command();
        command.env("KNHK_MESH_BOOTSTRAP__SEEDS", &ben.address);
        let (cal, _) = Node::member(&old.folder.path("cal"), &up, &mut command);
        for key in ["note/cal", "note/dee"] {
            assert_eq!(cal.tell(&["get", key, "--scope", "region"]), "of east\n");
        }
        assert_eq!(cal.tell(&["file", "get", "near", "-", "--scope", "region"]), "of east\n");
        let show = ["task", "show", "near", "kept", "--scope", "region", "--timeout", "2m"];
        assert_eq!(cal.json(&show)["body"], "of east");
    }
}

#[test]
fn a_value_that_a_rollback_has_displaced_before_the_upgrade_returns_after_it() {
    for old in all() {
        let gus = old.up("gus", None);
        let fox = old.up("fox", Some(&gus));
        for node in [&gus, &fox] {
            node.await_value("later", "after the rollback");
            node.await_value("displaced", "before the rollback");
        }
    }
}
