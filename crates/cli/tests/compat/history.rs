//! What release 0.1.5 began to store opens whole: subtasks, updates, forgotten failures, the starts
//! of waits, shares of counters, what is left of former members, renewals, lineages and holes.
//! tests/released/make-history.sh says what the folders hold.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;

use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::{Node, Run, TIMEOUT, await_agreement, json, until};
use serde_json::{Value, json};

use super::accidents::{ask, long, read};
use super::folders::{DONE, Unpacked, claim, unread};
use super::jobs::{assert_has, queue_info, take, task};

/// Two equal sets of queues. The first is in a snapshot, and the other only in the log.
const SETS: [&str; 2] = ["early", "late"];
const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;

fn all() -> impl Iterator<Item = Unpacked> {
    Unpacked::from_archive("history.tar.gz", "7597a79f")
}

/// The id that a member had.
fn id_of(old: &Unpacked, name: &str) -> String {
    let status = json(read(old, &format!("{name}.json")).as_bytes());
    status["node"].as_str().unwrap().to_owned()
}

fn finish_all(node: &Node, queue: &str) {
    node.command(&["work", queue, "--until-empty"]).args(["--", "cat"]).succeed();
}

fn assert_holds_values(node: &Node) {
    // Six starts of ivy have added 63, and the visitor 100.
    assert_eq!(node.get("visits").as_deref(), Some("163"));
    assert_eq!(node.get("highest").as_deref(), Some("32"));
    assert_eq!(node.get("lowest").as_deref(), Some("-32"));

    assert_eq!(node.get("note/visitor").as_deref(), Some("from visitor"));
    assert_eq!(node.get("note/wes").as_deref(), Some("from wes"));
    assert_eq!(node.get("note/oli"), None);
}

fn assert_parents_wait_for_their_subtasks(node: &Node, set: &str) {
    let [roots, branches, leaves] = ["roots", "branches", "leaves"].map(|it| format!("{set}-{it}"));
    let root = task(node, &roots, "root");
    assert_has(&root, &json!({ "state": "waiting", "attempts": 0 }));
    assert_has(&root["tree"][0], &json!({ "id": "root", "unfinished": 1, "done": 1 }));
    assert_eq!(task(node, &branches, "done")["result"], "of done");
    assert_eq!(task(node, &branches, "branch")["parent"], format!("{roots}/root"));
    assert_eq!(task(node, &leaves, "leaf")["parent"], format!("{branches}/branch"));

    for (subtasks, parents) in [(&leaves, &branches), (&branches, &roots)] {
        assert_eq!(queue_info(node, parents)["ready"], 0, "{parents}");
        finish_all(node, subtasks);
        assert_eq!(queue_info(node, parents)["ready"], 1, "{parents}");
    }
    assert_eq!(take(node, &roots, 1)["id"], "root");
}

fn assert_a_retry_reaches_the_cancelled_subtask(node: &Node, set: &str) {
    let queue = format!("{set}-cancelled");
    for id in ["parent-1", "child-1"] {
        assert_eq!(task(node, &queue, id)["state"], "cancelled");
    }

    node.tell(&["task", "retry", &queue, "parent-1", "--timeout", "2m"]);
    assert_eq!(take(node, &queue, 1)["id"], "child-1");
}

fn forgotten_failures(node: &Node, queue: &str, batch: &str) -> u64 {
    let request = Request::named(Method::GET, "/v1/queues", queue).with("forgotten_in", batch);
    // The answer leaves out a count of zero.
    ask(node, request).unwrap()["forgotten_failed"].as_u64().unwrap_or(0)
}

fn assert_counts_forgotten_failures(node: &Node) {
    for set in SETS {
        let queue = format!("{set}-full");
        assert_eq!(task(node, &queue, "job-2")["result"], "2");
        assert_eq!(task(node, &queue, "filler-600")["state"], "cancelled");
        assert_eq!(forgotten_failures(node, &queue, "job"), 1);
        assert_eq!(forgotten_failures(node, &queue, "filler"), 0);

        // The count has the id too.
        node.tell(&["task", "add", &queue, "again", "--id", "job-1", "--timeout", "2m"]);
        assert_eq!(forgotten_failures(node, &queue, "job"), 0);
    }
}

fn assert_waits_go_on(node: &Node, set: &str) {
    let delayed = task(node, &format!("{set}-delayed"), "delayed");
    assert!(delayed["left_ms"].as_i64() > Some(DAY * 1_000), "{delayed}");
    let held = queue_info(node, &format!("{set}-held"));
    assert!(held["hold"]["left_ms"].as_i64() > Some(0), "{held}");
    assert_eq!(queue_info(node, &format!("{set}-rated"))["throttle"]["rate"], "1/h");
    assert_eq!(claim(node, &format!("{set}-done")), DONE);
}

/// Replaces the value of `key` under the lock of an update, and returns the one that it had.
fn update(node: &Node, key: &str, value: &str) -> Value {
    let mut stream = UnixStream::connect(node.data.join("control.sock")).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "GET /v1/updates/{key} HTTP/1.1\r\nHost: node\r\n\r\n").unwrap();
    let mut lines = BufReader::new(&stream).lines().map(Result::unwrap);
    let event = lines.find(|line| line.contains("\"id\"")).unwrap();
    let mut lock = json(event.trim_start_matches("data:").as_bytes());

    let write = Request::named(Method::PUT, "/v1/updates", key);
    ask(node, write.with("id", lock["id"].as_str().unwrap()).body(value.to_owned())).unwrap();
    lock["value"].take()
}

fn assert_updates_go_on(node: &Node, set: &str) {
    let key = format!("{set}-plan");
    let version = format!("update:{key}#version-");
    let before = node.json(&["claims", &version, "--timeout", "2m"]);
    assert_eq!(before.as_array().unwrap().len(), 1, "{before}");

    assert_eq!(update(node, &key, "third"), "second");
    assert_eq!(node.get(&key).as_deref(), Some("third"));

    // The update has recognised the version of the release as an earlier one.
    until("the removal of the old version", || {
        let now = node.json(&["claims", &version, "--timeout", "2m"]);
        now.as_array()?.iter().all(|claim| claim["name"] != before[0]["name"]).then_some(())
    });
}

/// The signatures of the runner count, although its name and its pass are gone.
fn assert_has_forgotten_the_runner(old: &Unpacked, node: &Node) {
    let id = id_of(old, "runner");
    let build = task(node, "ci", "build");
    assert_has(&build, &json!({ "result": "of the runner", "rejected": null }));
    assert_has(&build, &json!({ "signed_by": id, "result_signed_by": id }));
    assert!(id.starts_with(build["author"].as_str().unwrap()), "{build}");
}

fn assert_holds_values_and_work(old: &Unpacked, node: &Node) {
    assert_holds_values(node);
    assert_has_forgotten_the_runner(old, node);
    assert_eq!(task(node, "slow", "old-1")["result"], "a week old");

    for set in SETS {
        assert_parents_wait_for_their_subtasks(node, set);
        assert_a_retry_reaches_the_cancelled_subtask(node, set);
        assert_waits_go_on(node, set);
        assert_updates_go_on(node, set);
    }
}

fn recover(node: &Node) {
    node.tell(&["leaders", "recover", "--yes", "--timeout", "2m"]);
}

#[test]
fn a_killed_voter_has_its_values_and_the_work_in_its_snapshot_and_its_log() {
    for old in all() {
        let ivy = old.up("ivy", None);
        old.assert_same_node("ivy", &ivy);
        assert_holds_values_and_work(&old, &ivy);
    }
}

#[test]
fn its_learner_has_the_same() {
    for old in all() {
        let jon = old.up("jon", None);
        recover(&jon);
        assert_holds_values_and_work(&old, &jon);
    }
}

#[test]
fn its_backup_has_the_same_whichever_release_has_restored_it() {
    for mut old in all() {
        old.birth_time = 2;
        old.run("restore ivy.backup --newest --data-dir new");
        for name in ["new", "restored"] {
            let ivy = old.up(name, None);
            recover(&ivy);
            assert_holds_values_and_work(&old, &ivy);
        }
    }
}

#[test]
fn a_voter_and_its_learner_count_the_forgotten_failures() {
    for old in all() {
        let ivy = old.up("ivy", None);
        assert_counts_forgotten_failures(&ivy);
        ivy.kill();

        let jon = old.up("jon", None);
        recover(&jon);
        assert_counts_forgotten_failures(&jon);
    }
}

#[test]
fn a_backup_counts_the_forgotten_failures() {
    for mut old in all() {
        old.birth_time = 2;
        old.run("restore ivy.backup --newest --data-dir new");
        for name in ["new", "restored"] {
            let ivy = old.up(name, None);
            recover(&ivy);
            assert_counts_forgotten_failures(&ivy);
        }
    }
}

#[test]
fn an_overdue_task_goes_as_soon_as_its_batch_no_longer_keeps_it() {
    for old in all() {
        let ivy = old.up("ivy", None);
        assert_eq!(task(&ivy, "slow", "old-1")["state"], "done");

        let withdrawal = Request::named(Method::POST, "/v1/withdrawals", "slow");
        ask(&ivy, withdrawal.json(&json!({ "ids": ["old-2"], "forget": true }))).unwrap();
        until("the end of old-1", || {
            (ivy.ask(&["task", "show", "slow", "old-1"]).status.code() == Some(5)).then_some(())
        });
    }
}

#[test]
fn the_waits_that_began_before_the_upgrade_count_its_outage() {
    for mut old in all() {
        old.clock_shift += 3 * DAY;
        let ivy = old.up("ivy", None);
        // An outage counts once a peer has confirmed the time.
        let _jon = old.up("jon", Some(&ivy));

        for set in SETS {
            for (queue, id) in [("delayed", "delayed"), ("held", "held"), ("rated", "part-2")] {
                let queue = format!("{set}-{queue}");
                assert_eq!(task(&ivy, &queue, id)["state"], "waiting");
                until(&queue, || (take(&ivy, &queue, 1)["id"] == id).then_some(()));
            }
            until("the end of the claim", || {
                (claim(&ivy, &format!("{set}-done")) == Some(0)).then_some(())
            });
        }
    }
}

/// The logs of the runner and of lea, as the folder `stale` shows them before they have expired.
fn logs_of_former_members(old: &mut Unpacked) -> [Option<String>; 2] {
    let back = 20 * DAY + HOUR / 2;
    old.clock_shift -= back;
    let kit = old.up("stale", None);
    old.clock_shift += back;

    let logs = ["log/runner", "log/lea"].map(|key| kit.get(key));
    kit.stop();
    logs
}

#[test]
fn an_old_copy_drops_what_was_erased_and_forgotten_and_brings_none_of_it_back() {
    for mut old in all() {
        assert!(logs_of_former_members(&mut old) == [Some(long(7)), Some(long(7))]);

        let ivy = old.up("ivy", None);
        let kit = old.up("stale", Some(&ivy));
        await_agreement(&[&ivy, &kit]);
        for node in [&ivy, &kit] {
            assert_holds_values(node);
            assert_has_forgotten_the_runner(&old, node);
        }

        kit.stop();
        ivy.stop();
        assert!(logs_of_former_members(&mut old) == [None, None]);
    }
}

#[test]
fn a_value_comes_back_from_an_archive_that_has_dates() {
    for old in all() {
        let ivy = old.up("ivy", None);
        assert_eq!(ivy.get("note/oli"), None);
        ivy.tell(&["freeze", "jon", "--timeout", "1m"]);
        ivy.await_value("note/oli", "from oli");
    }
}

#[test]
fn an_inviter_knows_that_a_pass_was_renewed_in_time_and_replaces_it() {
    for old in all() {
        // Without a link, ivy has checked no pass yet. So she knows kit only from `renewals`.
        let ivy = old.up("ivy", None);
        ivy.tell(&["deny", "jon", "--timeout", "1m"]);
        ivy.tell(&["set", "news", "jon is denied"]);

        // kit needs her new address. A revoked invitation gives him that, and no pass.
        let invitation = ivy.tell(&["invite"]);
        ivy.tell(&["invite", "--revoke", "all"]);
        let join = ["join", invitation.trim(), "--bind", "127.0.0.1:0"];
        let (kit, _) = Node::member(&old.folder.path("kit"), &join, &mut old.command());
        old.assert_same_node("kit", &kit);
        kit.await_value("news", "jon is denied");
    }
}

#[test]
fn a_message_that_has_used_up_its_deliveries_is_back_at_its_sender() {
    for old in all() {
        let notices = unread(&old.up("kit", None), &["--as", "sender"]);
        let notice = "Not delivered to reader@ivy, which did not finish it in 1 delivery: poison";
        assert_eq!(notices, [notice]);
        assert!(unread(&old.up("ivy", None), &["--as", "reader"]).is_empty());
    }
}

/// The node has both records of the slot that tia has used twice, and all her increments.
fn assert_holds_both_histories(old: &Unpacked, node: &Node) {
    let key = read(old, "reused.key");
    assert_eq!(node.get(key.trim()).as_deref(), Some("in the forgotten time"));
    assert_eq!(node.get("first").as_deref(), Some("after the rollback"));
    assert_eq!(node.get("count").as_deref(), Some("111"));
}

fn is_notice_of_the_lost_message(messages: &[Value]) -> bool {
    let [Value::String(notice)] = messages else { return false };
    notice.contains("went back in time") && notice.ends_with(": lost")
}

#[test]
fn both_histories_of_a_rollback_are_in_the_folders_and_in_a_backup() {
    for mut old in all() {
        assert_holds_both_histories(&old, &old.up("sam", None));
        assert_holds_both_histories(&old, &old.up("tia", None));

        old.birth_time = 2;
        old.run("restore tia.backup --newest --data-dir new");
        let tia = old.up("new", None);
        assert_holds_both_histories(&old, &tia);
        assert!(is_notice_of_the_lost_message(&unread(&tia, &[])));
    }
}

#[test]
fn histories_that_meet_after_the_upgrade_merge_and_a_message_in_a_hole_returns() {
    for old in all() {
        let sam = old.up("sam-apart", None);
        let tia = old.up("tia-apart", Some(&sam));
        await_agreement(&[&sam, &tia]);
        for node in [&sam, &tia] {
            assert_holds_both_histories(&old, node);
        }

        until("the notice", || is_notice_of_the_lost_message(&unread(&tia, &[])).then_some(()));
        assert_eq!(unread(&sam, &[]), ["arrived"]);
    }
}
