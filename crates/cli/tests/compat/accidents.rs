//! Folders that kills, a recovery and departures have left behind open whole.
//! tests/released/accidents.sh says what they hold.

use std::fs;
use std::process::{Command, Stdio};

use knhk_mesh::admission::Invitation;
use knhk_mesh_gateway::{Change, Method, Request};
use knhk_mesh_testkit::{Node, Run, TIMEOUT, json, program, text, until};
use serde_json::{Value, json};

use super::folders::{DONE, Unpacked, claim, unread};
use crate::common::Connection;

/// The content of the last writes before the kill.
const LOGGED: &str = "only in the log";

fn all() -> impl Iterator<Item = Unpacked> {
    Unpacked::since("2a32d8d6")
}

pub(super) fn read(old: &Unpacked, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(old.folder.path(file)).unwrap()).into_owned()
}

pub(super) fn ask(node: &Node, request: Request) -> Result<Value, String> {
    Connection::open(&node.data).unwrap().ask(request, TIMEOUT)
}

/// The item of a list that has this value in `field`, or null.
pub(super) fn find(list: &Value, field: &str, value: &str) -> Value {
    list.as_array().unwrap().iter().find(|it| it[field] == value).cloned().unwrap_or_default()
}

/// A task, once a leader answers.
fn task(node: &Node, queue: &str, id: &str, scope: &str) -> Value {
    find(&node.json(&["task", "list", queue, "--scope", scope, "--timeout", "2m"]), "id", id)
}

pub(super) fn long(number: u32) -> String {
    format!("{number:05000}")
}

fn join(old: &Unpacked, name: &str, line: &str) -> Node {
    Node::named(&old.folder.path(name), name, &["join", line.trim()], &mut old.command()).0
}

fn assert_holds_logged_claims_and_tasks(old: &Unpacked, node: &Node) {
    assert_eq!(task(node, "logged", "last", "mesh")["body"], LOGGED);
    assert_eq!(task(node, "logged", "near", "region")["body"], LOGGED);
    assert_eq!(claim(node, "logged/done"), DONE);
    let held = find(&node.json(&["claims"]), "name", "logged/held");
    assert_eq!(held["state"], "held");
    assert_eq!(held["fence"], json(read(old, "held.json").as_bytes())["fence"]);
    assert_eq!(node.json(&["claims", "--scope", "region"])[0]["state"], "done");
}

#[test]
fn a_killed_voter_has_what_only_its_write_ahead_logs_held() {
    for old in all() {
        for stem in ["kim/state", "kim/leaders", "kim/leaders-region"] {
            let holds = |kind| read(&old, &format!("{stem}.{kind}")).contains(LOGGED);
            assert!(holds("wal") && !holds("redb"), "{stem}");
        }
        // The second start reads what the first one has migrated.
        for _ in 0..2 {
            let kim = old.up("kim", None);
            old.assert_same_node("kim", &kim);
            assert_eq!(kim.get("logged/key").as_deref(), Some(LOGGED));
            assert_eq!(unread(&kim, &[]), [LOGGED]);
            assert_eq!(kim.json(&["sent"])[0]["state"], "queued");
            let again = Request::named(Method::POST, "/v1/keys", "sold");
            ask(&kim, again.header("idempotency-key", "order-1").json(&Change::Increment(1)))
                .unwrap();
            assert_eq!(kim.get("sold").as_deref(), Some("1"));
            assert_holds_logged_claims_and_tasks(&old, &kim);
        }
    }
}

#[test]
fn a_killed_learner_has_the_same_and_recovers_the_leaders_as_an_admin() {
    for old in all() {
        let lou = old.up("lou", None);
        assert_eq!(lou.get("logged/key").as_deref(), Some(LOGGED));
        for scope in ["mesh", "region"] {
            lou.tell(&["leaders", "recover", "--yes", "--scope", scope, "--timeout", "1m"]);
        }
        assert_holds_logged_claims_and_tasks(&old, &lou);
        assert_eq!(lou.tell(&["task", "result", "lint", "retried"]), "short");
    }
}

#[test]
fn tasks_keep_their_contents_logs_signatures_and_order() {
    for old in all() {
        let kim = old.up("kim", None);
        let max = old.up("max", Some(&kim));
        let signed = task(&kim, "lint", "batch-2", "mesh");
        assert_eq!(signed["author"], "lou");
        assert_eq!(signed["result_signed_by"], max.json(&["status"])["node"]);
        assert!(kim.tell(&["task", "result", "lint", "batch-2"]) == long(1));
        let history = kim.json(&["task", "show", "lint", "retried"])["history"].take();
        assert_eq!([&history[0]["end"], &history[1]["end"]], ["failed", "done"]);
        let logs = kim.ask(&["task", "logs", "lint", "retried", "--attempt", "1"]);
        assert_eq!(text(&logs.stderr), "flaky\n");
        let git = kim.json(&["task", "show", "shop", "done"]);
        assert_eq!((&git["body"], &git["git"]["files"]), (&json!("the first prompt"), &json!(1)));

        // The delayed task keeps the queue from becoming empty.
        let mut work = kim.command(&["work", "lint", "--author", "lou"]);
        let _worker = work.args(["--", "cat"]).stdout(Stdio::null()).stderr(Stdio::null()).start();
        let now = |id| task(&kim, "lint", id, "mesh");
        until("the task after the batch", || (now("usual")["state"] == "done").then_some(()));
        assert!(kim.tell(&["task", "result", "lint", "urgent"]) == long(2));
        assert!(now("urgent")["fence"].as_u64() < now("usual")["fence"].as_u64());
        let delayed = now("delayed");
        assert_eq!(delayed["attempts"], 0);
        assert!(delayed["left_ms"].as_u64().unwrap() > 6 * 86_400_000, "{delayed}");
    }
}

#[test]
#[ignore = "make compat"]
fn git_tasks_give_their_branches_in_a_clone_that_lacks_their_base() {
    for old in all() {
        let kim = old.up("kim", None);
        let run = |mut command: Command, folder, line: &str| {
            command.current_dir(old.folder.path(folder)).args(line.split(' '));
            command.env("KNHK_MESH_DATA_DIR", &kim.data).env("GIT_CONFIG_GLOBAL", "/dev/null");
            command.succeed()
        };
        run(program("git"), ".", "clone shop.bundle shop");
        assert_eq!(task(&kim, "shop", "waiting", "mesh")["state"], "waiting");
        run(old.command(), "shop", "work shop --worktree --until-empty -- tee made");
        run(old.command(), "shop", "task fetch shop");
        for (id, prompt) in [("done", "the first prompt"), ("waiting", "the second prompt")] {
            let show = |file| run(program("git"), "shop", &format!("show mesh/shop/{id}:{file}"));
            assert_eq!(show("base"), "base\n");
            assert!(show("made").contains(prompt), "{id}");
        }
    }
}

#[test]
fn rights_stay_in_tokens_passes_and_invitations() {
    for old in all() {
        let kim = old.up("kim", None);
        let bearer = format!("Bearer {}", read(&old, "token.secret").trim());
        let write = |key| ask(&kim, crate::common::set(key, "x").header("authorization", &bearer));
        write("lint/allowed").unwrap();
        assert_eq!(write("other"), Err("denied".into()));

        // A stored token reads beyond its rights, as it always did.
        kim.tell(&["set", "other", "x", "--timeout", "1m"]);
        let get = knhk_mesh_gateway::Request::new(knhk_mesh_gateway::Method::GET, "/v1/keys/other");
        ask(&kim, get.header("authorization", &bearer)).unwrap();

        let max = old.up("max", Some(&kim));
        max.tell(&["set", "max/allowed", "x", "--timeout", "1m"]);
        kim.await_value("max/allowed", "x");

        // The invitation names the port that kim had then.
        let mut invitation: Invitation = read(&old, "reader.invitation").trim().parse().unwrap();
        invitation.addresses = vec![kim.address.parse().unwrap()];
        let reader = join(&old, "reader", &invitation.to_string());
        reader.await_value("logged/key", LOGGED);
        for node in [&max, &reader] {
            let refusal = text(&node.ask(&["set", "other", "x"]).stderr);
            assert!(refusal.contains("write:other"), "{refusal}");
        }
        assert_eq!(find(&kim.json(&["file", "list"]), "name", "script")["executable"], true);
    }
}

#[test]
fn denials_and_freezes_stay_and_hidden_values_come_back() {
    for old in all() {
        let kim = old.up("kim", None);
        let notes = || ["kim", "oli", "fay", "dan"].map(|name| kim.get(&format!("note/{name}")));
        let from = |name| Some(format!("from {name}"));
        assert_eq!(notes(), [from("ned"), None, None, None]);
        let admin = find(&kim.json(&["peers"]), "name", "lou");
        assert_eq!(kim.json(&["denied"])[0]["by"], admin["node"]);
        kim.tell(&["freeze", "ned", "--timeout", "1m"]);
        kim.tell(&["unfreeze", "fay", "--timeout", "1m"]);
        assert_eq!(notes(), [from("kim"), from("oli"), from("fay"), None]);
    }
}

#[test]
fn a_member_that_left_joins_anew_and_an_ephemeral_one_still_hands_over() {
    for mut old in all() {
        // An ephemeral member has ten minutes to come back.
        old.clock_shift -= 3_500;
        let kim = old.up("kim", None);
        assert!(old.folder.path("pia/not-handed-over").exists());
        let _pia = old.up("pia", Some(&kim));
        kim.await_value("note/pia", "only at pia");

        assert!(old.folder.path("oli/left").exists());
        join(&old, "oli", &kim.tell(&["invite"])).await_value("logged/key", LOGGED);
    }
}

/// The lines of `unmerged.jsonl` at ray. A task has its id, and a claim its name.
fn unmerged(old: &Unpacked) -> Value {
    let lines = fs::read_to_string(old.folder.path("ray/unmerged.jsonl")).unwrap_or_default();
    lines.lines().map(|line| json(line.as_bytes())).collect()
}

fn await_unmerged_problem(ray: &Node) {
    let problem = || find(&ray.json(&["status"])["problems"], "code", "unmerged");
    until("the problem", || problem().is_object().then_some(()));
}

#[test]
fn the_list_of_unmerged_work_stays_a_problem() {
    for old in all() {
        let before = unmerged(&old);
        let ray = old.up("ray", None);
        await_unmerged_problem(&ray);
        // Up to 0.1.6, a task was listed without a conflict.
        let id = &find(&before, "body", "unfinished")["id"];
        assert!(id == "unfinished" || id == "taken", "{before}");
        assert_eq!(unmerged(&old), before);
    }
}

#[test]
fn a_backup_fails_if_it_lacks_the_list_of_unmerged_work() {
    for old in all() {
        let lines = unmerged(&old).as_array().unwrap().len();
        let ray = old.up("ray", None);
        await_unmerged_problem(&ray);

        let incomplete = ray.ask(&["backup", &old.folder.at("first"), "-o", "json"]);
        assert_eq!(incomplete.status.code(), Some(3));
        assert!(text(&incomplete.stderr).contains("of unmerged.jsonl"));
        assert_eq!(knhk_mesh_testkit::json(&incomplete.stdout)["unmerged"], lines);
    }
}

#[test]
fn all_work_in_a_superseded_log_is_merged() {
    for old in all() {
        fs::remove_file(old.folder.path("ray/unmerged.jsonl")).unwrap();
        let sue = old.up("sue", None);
        let _ray = old.up("ray", Some(&sue));
        until("the unfinished task", || {
            (task(&sue, "jobs", "unfinished", "mesh")["state"] == "waiting").then_some(())
        });
        for (id, result) in [("shared", "short".into()), ("finished", long(3))] {
            until(id, || {
                let merged = sue.ask(&["task", "result", "jobs", id]).stdout;
                (text(&merged) == result).then_some(())
            });
        }
        until("the done claim", || {
            let merged = find(&sue.json(&["claims", "--timeout", "2m"]), "name", "deploy");
            (merged["state"] == "done").then_some(())
        });
    }
}

#[test]
fn a_folder_that_the_release_has_migrated_from_the_first_one_opens() {
    for old in all() {
        let args = ["-c", "token.yaml", "--bind", "127.0.0.1:0"];
        let tom = Node::start_with(&old.folder.path("tom"), &args, &mut old.command());
        old.assert_same_node("tom", &tom);
        assert_eq!(tom.get("note/tom").as_deref(), Some("from tom"));
        assert_eq!(tom.get("migrated").as_deref(), Some("yes"));
    }
}
