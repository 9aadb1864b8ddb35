//! Three voters that an old release has left with logs of different lengths go on together, in
//! whichever order they start. tests/released/make-voters.sh says what the folders hold.

use knhk_mesh_testkit::{Node, Run, sized};
use serde_json::Value;

use super::accidents::{find, read};
use super::folders::Unpacked;
use super::jobs::queue_info;

/// The folders are named after the lengths of their logs. The first order makes a former leader
/// drop entries, and the second one makes it commit them.
const ORDERS: [[&str; 3]; 6] = [
    ["short", "middle", "long"],
    ["short", "long", "middle"],
    ["middle", "short", "long"],
    ["middle", "long", "short"],
    ["long", "short", "middle"],
    ["long", "middle", "short"],
];
const NEW_TASKS: usize = 100;

fn tasks(node: &Node, queue: &str) -> Value {
    node.json(&["task", "list", queue, "--timeout", "2m"])
}

/// Only a table of version 7 takes a task with a key.
pub(super) fn assert_has_version_7(node: &Node, id: &str) {
    let status = node.json(&["status"]);
    assert!(status["mesh_version"].as_u64() >= Some(7), "{status}");

    node.tell(&["task", "add", "keyed", "a body", "--id", id, "--key", "k", "--timeout", "2m"]);
    assert_eq!(find(&tasks(node, "keyed"), "id", id)["key"], "k");
}

/// The ids in one of the lists of what the release has acknowledged.
fn acknowledged(old: &Unpacked, list: &str) -> Vec<String> {
    let ids = Vec::from_iter(read(old, list).lines().map(str::to_owned));
    assert!(!ids.is_empty(), "{list}");
    ids
}

fn assert_has_all_that_was_acknowledged(old: &Unpacked, node: &Node) {
    let jobs = tasks(node, "jobs");
    for id in acknowledged(old, "added") {
        assert_eq!(find(&jobs, "id", &id)["body"], format!("body of {id}"));
    }
    // A task that had run again would have its body as its result.
    for id in acknowledged(old, "finished") {
        assert_eq!(find(&jobs, "id", &id)["result"], format!("result of {id}"));
    }

    let claims = node.json(&["claims"]);
    for name in acknowledged(old, "claimed") {
        assert_eq!(find(&claims, "name", &name)["state"], "done", "{name}");
    }
}

/// The tasks in the log of one voter. Only a leader lists its table, so the voter recovers alone.
fn tasks_in_own_log(old: &Unpacked, name: &str) -> Vec<Value> {
    let node = old.up(name, None);
    let key = old.folder.at("operator.key");
    node.tell(&["leaders", "recover", "--yes", "--key", &key, "--timeout", "2m"]);

    assert_has_all_that_was_acknowledged(old, &node);
    assert_eq!(queue_info(&node, "new")["waiting"], NEW_TASKS);

    let mut all = Vec::new();
    for queue in ["jobs", "new"] {
        for mut task in tasks(&node, queue).as_array().unwrap().clone() {
            // This counts from the time of the request.
            task["left_ms"].take();
            all.push(task);
        }
    }
    all
}

fn start_in_order(release: &str, order: [&str; 3]) {
    let old = Unpacked::from_archive("voters.tar.gz", release).next().unwrap();
    let first = old.up(order[0], None);
    let second = old.up(order[1], Some(&first));
    assert_has_version_7(&second, "of-two");
    assert_has_all_that_was_acknowledged(&old, &first);

    // Only the longest log has this task, and it wins every election in which it takes part.
    let in_doubt = find(&tasks(&first, "jobs"), "id", "in-doubt");
    assert_eq!(in_doubt.is_object(), order[2] != "long");

    first.command(&["work", "jobs", "--until-empty"]).args(["--", "cat"]).succeed();
    for number in 0..NEW_TASKS {
        second.tell(&["task", "add", "new", &number.to_string(), "--timeout", "2m"]);
    }

    // The first voter was needed for all entries so far. Without it, the late one is.
    let late = old.up(order[2], Some(&second));
    late.await_members(3);
    first.kill();
    assert_has_version_7(&late, "of-the-late-one");
    assert_eq!(late.json(&["leaders"])[0]["voters"].as_array().unwrap().len(), 3);
    second.kill();
    late.kill();

    let [of_first, of_second, of_late] = order.map(|name| tasks_in_own_log(&old, name));
    for of_other in [of_second, of_late] {
        assert_eq!(of_first.len(), of_other.len());
        for (task, same_task) in of_first.iter().zip(&of_other) {
            assert_eq!(task, same_task);
        }
    }
}

#[test]
fn three_voters_of_0_1_1_lose_nothing_and_end_with_equal_tables() {
    for order in &ORDERS[..sized(2, ORDERS.len())] {
        start_in_order("a472501b", *order);
    }
}

#[test]
fn three_voters_of_0_1_5_lose_nothing_and_end_with_equal_tables() {
    for order in &ORDERS[..sized(2, ORDERS.len())] {
        start_in_order("7597a79f", *order);
    }
}
