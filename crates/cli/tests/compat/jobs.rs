//! What release 0.1.3 began to store opens whole: tasks in blocks, their checkpoints, questions and
//! throttles, and more. tests/released/make-jobs.sh says what the folders hold.

use std::fs;
use std::net::TcpListener;
use std::process::Stdio;

use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::{Node, Run, json, program, until};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use serde_json::{Value, json};

use super::accidents::{ask, find, long, read};
use super::folders::{Unpacked, claim};
use crate::common::free_port;

/// These have the same tasks. Those of the first are in blocks, and the others only in the log.
const QUEUES: [&str; 2] = ["early", "late"];

fn all() -> impl Iterator<Item = Unpacked> {
    Unpacked::from_archive("jobs.tar.gz", "ee0a84f4")
}

/// The format of a node's `leaders.redb`. Opening a file changes it, so this reads a copy.
pub(super) fn stored_format(old: &Unpacked, name: &str) -> u64 {
    let copy = old.folder.path("copy.redb");
    fs::copy(old.folder.path(name).join("leaders.redb"), &copy).unwrap();
    let database = Database::open(copy).unwrap();
    let transaction = database.begin_read().unwrap();
    let meta = transaction.open_table(TableDefinition::<&str, &[u8]>::new("meta")).unwrap();
    let format = meta.get("format").unwrap().unwrap();
    u64::from_le_bytes(format.value().try_into().unwrap())
}

/// The formats of a cleanly closed and of a killed `leaders.redb`. From 0.1.6 on, the long
/// checkpoint is attached, and so in the snapshot.
fn expected_formats(old: &Unpacked) -> [u64; 2] {
    if ["ee0a84f4", "bcd54e0e", "7597a79f"].contains(&old.release) { [3, 4] } else { [5, 6] }
}

/// A task, once a leader answers.
pub(super) fn task(node: &Node, queue: &str, id: &str) -> Value {
    node.json(&["task", "show", queue, id, "--timeout", "2m"])
}

pub(super) fn queue_info(node: &Node, queue: &str) -> Value {
    find(&node.json(&["task", "list", "--timeout", "2m"]), "name", queue)
}

/// Takes the next task, as a worker does. Its node checks all signatures then.
pub(super) fn take(node: &Node, queue: &str, nonce: u64) -> Value {
    let request = Request::named(Method::POST, "/v1/attempts", queue);
    let terms = json!({ "nonce": nonce, "ttl_ms": 600_000, "wait_ms": 60_000 });
    ask(node, request.json(&terms)).unwrap()["task"].take()
}

/// The content of the file that a field of a task names.
pub(super) fn stored(node: &Node, name: &Value) -> String {
    node.tell(&["file", "get", name.as_str().unwrap(), "-", "--timeout", "2m"])
}

#[track_caller]
pub(super) fn assert_has(object: &Value, fields: &Value) {
    for (name, value) in fields.as_object().unwrap() {
        assert_eq!(object[name], *value, "{name} of {object}");
    }
}

fn assert_holds_tasks(node: &Node) {
    assert_eq!(queue_info(node, "bulk")["waiting"], 1_200);
    for number in [1, 600, 1_200] {
        let body = task(node, "bulk", &format!("part-{number}"))["body"].take();
        assert!(body == format!("{number:04000}"), "the body of part-{number}");
    }

    for queue in QUEUES {
        let typed = task(node, queue, "typed");
        assert_has(&typed, &json!({ "body": "[3,4]", "body_type": "application/json" }));
        assert_has(&typed, &json!({ "result": "25", "result_type": "application/json" }));

        let given_up = task(node, queue, "given-up");
        assert_has(&given_up, &json!({ "state": "failed", "attempts": 1, "error": "hopeless" }));

        let postponed = task(node, queue, "postponed");
        assert_has(&postponed, &json!({ "state": "waiting", "attempts": 0, "weight": 3 }));
        assert!(postponed["left_ms"].as_u64() > Some(6 * 86_400_000), "{postponed}");

        assert_eq!(task(node, queue, "asking")["question"], "Which one?");
    }
}

fn assert_holds_throttles_and_budget(node: &Node) {
    let throttle = json!({ "rate": "600/m", "burst": 5, "concurrency": 2 });
    for queue in QUEUES {
        assert_has(&queue_info(node, queue)["throttle"], &throttle);
    }
    let budget = node.json(&["task", "budget", "--timeout", "2m"]);
    assert_has(&budget, &json!({ "bytes": 900 * 1_024 * 1_024, "tasks": 500_000 }));
}

fn assert_workers_get_checkpoints_and_replies(node: &Node) {
    for queue in QUEUES {
        let answered = take(node, queue, 1);
        assert_has(&answered, &json!({ "checkpoint": "half", "checkpoint_type": "text/plain" }));
        assert_has(&answered["replies"][0], &json!({ "question": "Go on?", "text": "yes" }));

        node.tell(&["task", "reply", queue, "asking", "this", "--timeout", "2m"]);
        let asking = take(node, queue, 2);
        assert_has(&asking["replies"][0], &json!({ "question": "Which one?", "text": "this" }));
        assert!(stored(node, &asking["checkpoint_file"]) == long(4));
    }
}

fn assert_reader_resumes_at_its_cursor(old: &Unpacked, node: &Node) {
    let then = json(read(old, "results.json").as_bytes());
    let cursor = then["results"][0]["cursor"].as_str().unwrap();
    let request = Request::named(Method::GET, "/v1/results", "stream");
    let rest = ask(node, request.with("batch", "part").with("after", cursor)).unwrap();
    let results = rest["results"].as_array().unwrap().iter();
    assert_eq!(Vec::from_iter(results.map(|one| one["task"]["result"].clone())), ["2", "3"]);
}

#[test]
fn a_killed_voter_has_the_tasks_of_its_blocks_and_of_its_log() {
    for old in all() {
        assert_eq!(stored_format(&old, "una"), expected_formats(&old)[1]);
        // The second start reads what the first one has migrated.
        let una = old.up("una", None);
        assert_holds_tasks(&una);
        una.kill();

        let una = old.up("una", None);
        old.assert_same_node("una", &una);
        assert_holds_tasks(&una);
        assert_holds_throttles_and_budget(&una);
        assert_reader_resumes_at_its_cursor(&old, &una);
        assert_workers_get_checkpoints_and_replies(&una);
    }
}

#[test]
fn a_learner_that_shut_down_cleanly_has_the_same_after_a_recovery() {
    for old in all() {
        assert_eq!(stored_format(&old, "val"), expected_formats(&old)[0]);
        let val = old.up("val", None);
        val.tell(&["leaders", "recover", "--yes", "--timeout", "2m"]);
        assert_holds_tasks(&val);
        assert_holds_throttles_and_budget(&val);
        assert_workers_get_checkpoints_and_replies(&val);
    }
}

/// A backup of 0.1.3 carries neither throttles nor the budget.
#[test]
fn a_backup_has_the_tasks_with_their_checkpoints_and_replies() {
    for mut old in all() {
        old.birth_time = 2;
        old.run("restore una.backup --newest --data-dir new");
        let una = old.up("new", None);
        una.tell(&["leaders", "recover", "--yes", "--timeout", "2m"]);
        assert_holds_tasks(&una);
        assert_workers_get_checkpoints_and_replies(&una);
    }
}

#[test]
fn an_unmerged_task_is_merged_with_its_long_body_and_checkpoint() {
    for old in all() {
        let zoe = old.up("zoe", None);
        assert!(queue_info(&zoe, "jobs").is_null());
        zoe.tell(&["leaders", "merge", &old.folder.at("yan/unmerged.jsonl"), "--timeout", "2m"]);
        let merged = take(&zoe, "jobs", 1);
        assert!(stored(&zoe, &merged["body_file"]) == long(5));
        assert!(stored(&zoe, &merged["checkpoint_file"]) == long(6));
    }
}

#[test]
fn a_retirement_stays_and_a_denial_ends_the_invitation_that_the_member_has_used() {
    for old in all() {
        let una = old.up("una", None);
        let val = old.up("val", Some(&una));
        let peers = una.json(&["peers"]);
        assert!(find(&peers, "name", "xia").is_object(), "{peers}");
        assert!(find(&peers, "name", "wes").is_null(), "{peers}");

        // `up` has just made a further invitation, with other terms.
        let used_by_xia = || {
            let list = una.json(&["invite", "--list"]);
            list["invitations"].as_array().unwrap().iter().find(|one| one["uses"] == 2).cloned()
        };
        assert_has(&used_by_xia().unwrap(), &json!({ "used": 1, "no_lead": true }));
        // Only the disk of una says who has used it.
        // It ends with 3 if the voter has not started yet, so that no results can be read.
        let denied = val.ask(&["deny", "xia", "--timeout", "2m"]);
        assert!(matches!(denied.status.code(), Some(0 | 3)), "{denied:?}");
        until("the end of the invitation", || used_by_xia().is_none().then_some(()));
    }
}

#[test]
fn the_url_of_reach_keeps_its_secret() {
    for old in all() {
        let una = old.up("una", None);
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", server.local_addr().unwrap());
        std::thread::spawn(move || server.incoming().for_each(drop));
        let mut expose = una.command(&["expose", "web", &url]);
        let _expose = expose.stdout(Stdio::null()).stderr(Stdio::null()).start();

        // The name of the file has the port, and that of the release may be in use.
        let port = free_port().to_string();
        let file = |port: &str| una.data.join(format!("reach-web-{port}.secret"));
        fs::rename(file("3104"), file(&port)).unwrap();
        let mut reach = una.command(&["reach", "web", "--port", &port, "--timeout", "2m"]);
        let mut reach = reach.stdout(Stdio::piped()).stderr(Stdio::null()).start();
        let expected = read(&old, "reach.url").replace(":3104/", &format!(":{port}/"));
        assert_eq!(reach.stdout().line().unwrap().trim(), expected.trim());
    }
}

#[test]
fn a_fleet_starts_with_the_secrets_that_the_release_wrote() {
    for old in all() {
        let start = |name: &str, more: &[&str]| {
            let secret = format!("fleet/nodes/{name}");
            let args = [&["--secret-file", &secret], more].concat();
            Node::start_with(&old.folder.path(name), &args, &mut old.command())
        };
        let first = start("a", &[]);
        let _others = ["b", "c"].map(|name| start(name, &["--seeds", &first.address]));
        until("its voters", || first.ask(&["task", "list"]).status.success().then_some(()));
        assert_eq!(claim(&first, "first"), Some(0));
    }
}

#[test]
#[ignore = "make compat"]
fn the_unfinished_work_of_a_git_task_gives_a_branch() {
    for old in all() {
        let una = old.up("una", None);
        let git = |line: &str| {
            let mut git = program("git");
            git.current_dir(old.folder.root()).env("GIT_CONFIG_GLOBAL", "/dev/null");
            git.args(line.split(' ')).succeed()
        };
        git("clone shop.bundle shop");
        assert_eq!(task(&una, "shop", "failed")["state"], "failed");
        let mut fetch = una.command(&["task", "fetch", "shop", "--failed"]);
        fetch.current_dir(old.folder.path("shop")).env("GIT_CONFIG_GLOBAL", "/dev/null").succeed();
        assert_eq!(git("-C shop show mesh/shop/failed:made"), "half\n");
    }
}
