//! Machines that were removed stay out, and those that were wrongly excluded come back.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Output;

use knhk_mesh_testkit::{Folder, Node, Run, command, text, until};
use serde_json::Value;

use crate::docs::read;

fn start(folder: &Folder, name: &str, args: &[&str]) -> Node {
    Node::named(&folder.path(name), name, args, &mut command()).0
}

fn invitation(by: &Node, options: &[&str]) -> String {
    by.tell(&[&["invite"], options].concat()).trim().into()
}

/// Runs a `join` that has to fail, and returns what it says.
fn refused(folder: &Folder, name: &str, invitation: &str) -> String {
    let place = ["--data-dir", &folder.at(name), "--bind", "127.0.0.1:0"];
    let ended = command().args(["join", invitation]).args(place).finish();
    assert_eq!(ended.status.code(), Some(8), "{}", text(&ended.stderr));
    text(&ended.stderr)
}

fn await_problem(node: &Node, words: &str) {
    until(words, || text(&node.ask(&["status"]).stdout).contains(words).then_some(()));
}

fn await_here(node: &Node, others: usize) {
    until("all members answer", || {
        let status = node.json(&["status"]);
        let here = status["others"].as_array()?.iter().filter(|it| it["state"] == "here");
        (here.count() == others).then_some(())
    });
}

fn ids(list: &Value) -> Vec<&str> {
    list["invitations"].as_array().unwrap().iter().map(|it| it["id"].as_str().unwrap()).collect()
}

/// Runs the commands below a heading of the guide. `ID` is the id that an earlier one has printed.
fn follow(node: &Node, heading: &str) -> String {
    let guide = read("docs/TRUST.md");
    let recipe = guide.split_once(heading).unwrap().1.split("```").nth(1).unwrap();
    let mut said = String::new();
    for (_, line) in recipe.lines().filter_map(|line| line.split_once(" knhk-mesh ")) {
        let id = said.split("--revoke ").nth(1).and_then(|rest| rest.split_whitespace().next());
        let line = line.split('#').next().unwrap().replace("ID", id.unwrap_or_default());
        let Output { status, stdout, stderr } = node.ask(&Vec::from_iter(line.split_whitespace()));
        said += &(text(&stdout) + &text(&stderr));
        assert!(status.success(), "{line}: {said}");
    }
    said
}

#[test]
fn a_colleague_who_leaves_reads_nothing_new_and_cannot_join_while_the_work_stays() {
    let folder = Folder::new();
    let cloud = start(&folder, "cloud", &["up", "--always-on"]);
    let ada = start(&folder, "ada", &["join", &invitation(&cloud, &["--admin"])]);
    let his = invitation(&cloud, &["--admin", "--uses", "2"]);
    let for_kim = invitation(&cloud, &[]);
    let bob = start(&folder, "bob", &["join", &his]);
    let his_own = invitation(&bob, &[]);
    let lee = start(&folder, "lee", &["join", &his_own]);
    bob.tell(&["set", "notes", "of bob"]);
    ada.await_value("notes", "of bob");
    await_here(&ada, 3);

    let said = follow(&ada, "### A colleague leaves");
    assert!(
        said.contains("It can join again with the invitation") && said.contains("of cloud"),
        "{said}"
    );
    ada.tell(&["set", "plan", "secret"]);
    ada.tell(&["file", "put", "plan.txt", &folder.write("plan.txt", "secret")]);
    lee.await_value("plan", "secret");
    await_problem(&bob, "was retired");
    refused(&folder, "new", &his_own);
    bob.stop();
    // `up` would end by itself.
    let bob = Node::start(&folder.path("bob"), &[]);
    until("bob has a link", || (bob.json(&["status"])["links"] != 0).then_some(()));
    ada.tell(&["set", "later", "secret"]);
    assert!(refused(&folder, "new", &his).contains("revoked"));
    until("bob has ended", || (bob.json(&["status"])["state"] == "denied").then_some(()));
    assert_eq!((bob.get("plan"), bob.get("later")), (None, None));
    assert!(!bob.ask(&["file", "get", "plan.txt", "-"]).status.success());
    let standing = command().args(["fleet", "invite", &folder.at("bob")]).succeed();
    let via = ["join", standing.trim(), "--via", &cloud.address, "--data-dir", &folder.at("new")];
    assert_eq!(command().args(via).finish().status.code(), Some(8));

    let kim = start(&folder, "kim", &["join", &for_kim]);
    kim.await_value("notes", "of bob");
    lee.tell(&["set", "of-lee", "stays"]);
    kim.await_value("of-lee", "stays");
}

#[test]
fn a_retired_inviter_that_has_not_heard_of_it_admits_nobody_to_the_mesh() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &["up", "--always-on"]);
    let bob = start(&folder, "bob", &["join", &invitation(&ada, &["--admin"])]);
    await_here(&ada, 1);
    bob.stop();
    ada.tell(&["retire", "bob"]);
    ada.tell(&["set", "plan", "secret"]);
    command().args(["fleet", "add", &folder.at("bob"), "eve"]).succeed();
    let secret = ["--secret-file", &folder.at("bob/nodes/eve"), "--seeds", &ada.address];
    let eve = Node::start(&folder.path("eve"), &secret);
    await_problem(&eve, "refused it");
    assert_eq!(ada.json(&["status"])["members"], 1);
    eve.stop();
    start(&folder, "eve", &["join", &invitation(&ada, &[])]).await_value("plan", "secret");
}

#[test]
fn a_stolen_laptop_reads_nothing_new_and_cannot_join() {
    let folder = Folder::new();
    let cloud = start(&folder, "cloud", &["up", "--always-on"]);
    let ada = start(&folder, "ada", &["join", &invitation(&cloud, &["--admin"])]);
    let (used, seen) = (invitation(&cloud, &[]), invitation(&cloud, &[]));
    let laptop = start(&folder, "laptop", &["join", &used]);
    let kim = start(&folder, "kim", &["join", &used]);
    kim.tell(&["set", "notes", "of kim"]);
    await_here(&ada, 3);

    let said = follow(&ada, "### A laptop is stolen");
    assert!(said.contains("of cloud, which is now revoked"), "{said}");
    assert_eq!(ids(&kim.json(&["invite", "--list"])), [""; 0]);
    ada.tell(&["set", "plan", "secret"]);
    kim.await_value("plan", "secret");
    await_problem(&laptop, "was removed");
    assert_eq!(laptop.get("plan"), None);
    laptop.stop();
    for invitation in [&used, &seen] {
        refused(&folder, "new", invitation);
    }
    refused(&folder, "laptop", &invitation(&ada, &[]));
    ada.await_value("notes", "of kim");
}

#[test]
fn an_inviter_that_was_offline_ends_the_invitation_of_a_denied_machine_and_no_other() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &["up", "--always-on"]);
    let bob = start(&folder, "bob", &["join", &invitation(&ada, &["--inviter"])]);
    let [used, other] = [(); 2].map(|()| bob.json(&["invite"]));
    let _ci = start(&folder, "ci", &["join", used["invitation"].as_str().unwrap()]);
    await_here(&ada, 2);
    let of_ada = ada.json(&["invite"]);
    assert_eq!(
        bob.ask(&["invite", "--revoke", of_ada["id"].as_str().unwrap()]).status.code(),
        Some(8)
    );
    bob.stop();
    until("bob is offline", || {
        (ada.json(&["invite", "--list"])["not_reached"][0] == "bob").then_some(())
    });
    assert_eq!(ada.ask(&["invite", "--revoke", "all"]).status.code(), Some(3));
    assert_eq!(ada.json(&["deny", "ci"])["joined_with"]["not_reached"][0], "bob");
    let bob = start(&folder, "bob", &["up"]);
    let is_open = |made: &Value| {
        ids(&bob.json(&["invite", "--list"])).contains(&made["id"].as_str().unwrap())
    };
    until("the invitation has ended", || (!is_open(&used)).then_some(()));
    assert!(is_open(&other) && !bob.tell(&["invite", "--list"]).contains("knhk1"));
    bob.tell(&["invite", "--revoke", other["invitation"].as_str().unwrap()]);
    assert!(!is_open(&other));
    assert_eq!(bob.ask(&["invite", "--revoke", "nosuchid"]).status.code(), Some(5));
}

#[test]
fn a_fleets_invitation_is_named_by_deny_and_ends_only_when_it_is_revoked() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &["up"]);
    let standing = command().args(["fleet", "invite", &folder.at("ada"), "--ephemeral"]).succeed();
    let how = ["join", standing.trim(), "--via", &ada.address];
    let _first = start(&folder, "first", &how);
    await_here(&ada, 1);
    let used = ada.json(&["deny", "first"])["joined_with"].clone();
    assert_eq!(
        (&used["invitations"][0]["made_by"], &used["invitations"][0]["ephemeral"]),
        (&Value::Null, &true.into())
    );
    assert!(
        text(&ada.ask(&["invite", "--revoke", "all"]).stderr).contains("Still open: the fleet's")
    );
    let second = start(&folder, "second", &how);
    ada.tell(&["invite", "--revoke", ids(&used)[0]]);
    let third = command().args(how).args(["--data-dir", &folder.at("third")]).finish();
    assert_eq!(third.status.code(), Some(8));
    second.tell(&["set", "k", "v"]);
    ada.await_value("k", "v");
}

#[test]
fn deny_excludes_a_member_whose_results_it_cannot_read_and_exits_with_3() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &["up", "--always-on"]);
    let bob = start(&folder, "bob", &["join", &invitation(&ada, &["--no-lead"])]);
    let ci = start(&folder, "ci", &["join", &invitation(&ada, &["--no-lead"])]);
    ci.tell(&["set", "of-ci", "kept"]);
    bob.await_value("of-ci", "kept");
    bob.tell(&["task", "add", "jobs", "input", "--timeout", "1m"]);
    ada.kill();

    let denied = bob.ask(&["deny", "ci", "--key", &folder.at("ada/operator.key")]);
    let said = text(&denied.stderr);
    assert_eq!(denied.status.code(), Some(3), "{said}");
    assert!(said.contains("NOT KEPT: its results"), "{said}");
    assert!(!bob.tell(&["denied"]).is_empty());
    bob.await_value("of-ci", "kept");
}

#[test]
fn those_whom_a_stolen_admin_denied_or_invited_come_back_with_their_data() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &["up", "--always-on"]);
    let thief = start(&folder, "thief", &["join", &invitation(&ada, &["--admin"])]);
    let ci = start(&folder, "ci", &["join", &invitation(&ada, &["--no-lead"])]);
    let kim = start(&folder, "kim", &["join", &invitation(&thief, &[])]);
    let id = kim.json(&["status"])["node"].clone();
    ci.tell(&["set", "of-ci", "kept"]);
    kim.tell(&["set", "of-kim", "kept"]);
    ada.await_value("of-kim", "kept");
    await_here(&thief, 3);
    kim.stop();
    thief.tell(&["deny", "ci"]);
    await_problem(&ci, "was removed");
    until("ada has the denial", || (!ada.tell(&["denied"]).is_empty()).then_some(()));
    ada.tell(&["deny", "thief"]);

    until("ci writes again", || ci.ask(&["set", "later", "v"]).status.success().then_some(()));
    ada.await_value("later", "v");
    ada.await_value("of-ci", "kept");
    let kim = start(&folder, "kim", &["up"]);
    await_problem(&kim, "the machine that invited it was denied");
    assert_eq!(kim.ask(&["set", "k", "v"]).status.code(), Some(8));
    kim.stop();
    let kim = start(&folder, "kim", &["join", &invitation(&ada, &[])]);
    kim.await_value("later", "v");
    assert_eq!((&kim.json(&["status"])["node"], kim.get("of-kim").as_deref()), (&id, Some("kept")));
}

#[test]
fn join_hands_over_the_last_work_of_a_retired_machine_and_makes_it_a_new_member() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &["up", "--always-on"]);
    let bob = start(&folder, "bob", &["join", &invitation(&ada, &[])]);
    let id = bob.json(&["status"])["node"].clone();
    await_here(&ada, 1);
    let address = ada.address.clone();
    ada.stop();
    bob.tell(&["set", "last", "word"]);
    bob.tell(&["file", "put", "report", &folder.write("report", "of bob")]);
    bob.tell(&["send", "ada", "goodbye"]);
    let own_address = bob.address.clone();
    bob.stop();
    let ada = Node::member(&folder.path("ada"), &["up", "--bind", &address], &mut command()).0;
    ada.tell(&["retire", "bob"]);
    let revoked = invitation(&ada, &[]);
    ada.tell(&["invite", "--revoke", "all"]);
    refused(&folder, "bob", &revoked);
    assert!(folder.path("bob/membership").exists(), "or `up` would found another mesh");
    assert_eq!(ada.get("last").as_deref(), Some("word"));
    assert_eq!(ada.tell(&["file", "get", "report", "-"]), "of bob");
    assert!(ada.tell(&["inbox"]).contains("goodbye"));
    let again = ["join", &invitation(&ada, &[]), "--bind", &own_address];
    let bob = Node::member(&folder.path("bob"), &again, &mut command()).0;
    assert_ne!(bob.json(&["status"])["node"], id);
    bob.tell(&["set", "k", "v"]);
    ada.await_value("k", "v");
}

#[test]
fn a_limited_member_gets_no_copy_of_a_file_and_no_message_for_a_name_after_restarts() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &["up"]);
    let ci = start(&folder, "ci", &["join", &invitation(&ada, &["--role", "worker:lint"])]);
    ada.tell(&["attach", "deployer"]);
    ci.tell(&["attach", "deployer"]);
    ci.tell(&["attach", "linter"]);
    until("ci knows both", || ci.tell(&["agents"]).contains("deployer@ada").then_some(()));
    let stored = ada.json(&["file", "put", "plan.txt", &folder.write("plan.txt", "secret")]);
    assert_eq!(stored["holders"].as_array().map(Vec::len), Some(1), "{stored}");
    ada.stop();
    let ada = start(&folder, "ada", &["up"]);
    await_here(&ada, 1);
    until("ada knows the agents", || ada.tell(&["agents"]).contains("linter@ci").then_some(()));
    assert!(text(&ada.ask(&["send", "deployer", "secret"]).stderr).contains("deployer@ada"));
    ada.tell(&["send", "linter", "hello"]);
}

#[test]
fn the_tokens_of_an_ephemeral_node_outlast_its_restart() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &["up"]);
    let how = ["join", &invitation(&ada, &["--ephemeral"])];
    let pod = start(&folder, "pod", &how);
    pod.tell(&["token", "create", "linter"]);
    pod.stop();
    assert!(start(&folder, "pod", &how).tell(&["token", "list"]).contains("linter"));
}

#[test]
fn a_key_that_fs_group_has_opened_is_closed_again_and_any_other_open_key_is_refused() {
    let folder = Folder::new();
    start(&folder, "ada", &["up"]).stop();
    let set_mode = |name, mode| {
        fs::set_permissions(folder.path(name), PermissionsExt::from_mode(mode)).unwrap();
    };
    set_mode("ada/node.key", 0o660);
    assert!(
        text(&command().args(["up", "--data-dir", &folder.at("ada")]).finish().stderr)
            .contains("chmod 600")
    );
    set_mode("ada", 0o2770);
    start(&folder, "ada", &["up"]).stop();
    assert_eq!(
        fs::metadata(folder.path("ada/node.key")).unwrap().permissions().mode() & 0o777,
        0o600
    );
}

#[test]
fn a_secret_above_four_mebibytes_is_refused_although_it_begins_well() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &["up"]);
    let padded = |name: &str, start: String| {
        let file = folder.write(name, &(start + &"\n".repeat(4 << 20)));
        fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
        file
    };
    let key = padded("key", fs::read_to_string(folder.path("ada/operator.key")).unwrap());
    let line = padded("line", invitation(&ada, &[]));
    let token = padded("token", "0123456789abcdef".into());
    let (own, new) = (folder.at("ada"), folder.at("new"));
    for words in [
        &["deny", "ada", "--key", &key, "--data-dir", &own][..],
        &["retire", "ada", "--key", &key, "--data-dir", &own],
        &["freeze", "ada", "--key", &key, "--data-dir", &own],
        &["leaders", "recover", "--yes", "--key", &key, "--data-dir", &own],
        &["fleet", "revoke", &line, "--data-dir", &own],
        &["fleet", "revoke", "-", "--data-dir", &own],
        &["run", "--identity", &key],
        &["run", "--invitation-file", &line, "--data-dir", &new],
        &["run", "--secret-file", &line, "--data-dir", &new],
        &["run", "--http-token-file", &token],
        &["run", "-c", &token],
        &["join", "--data-dir", &new],
        &["cert", "show", &line],
    ] {
        let ended = command().args(words).stdin(fs::File::open(&line).unwrap()).finish();
        assert!(
            text(&ended.stderr).contains("larger than 4 MiB"),
            "{words:?}: {}",
            text(&ended.stderr)
        );
    }
}

#[test]
fn a_backup_goes_through_pipes_and_replaces_only_the_stopped_node_that_made_it() {
    let folder = Folder::new();
    let (ada, bob) = (start(&folder, "ada", &["up"]), start(&folder, "bob", &["up"]));
    ada.tell(&["set", "k", "old"]);
    fs::write(folder.path("copy"), ada.ask(&["backup", "/dev/stdout", "--with-keys"]).stdout)
        .unwrap();
    ada.tell(&["set", "k", "new"]);
    bob.tell(&["set", "k", "of bob"]);
    let restore = |name: &str, input: &str| {
        let words =
            ["restore", "/dev/stdin", "--replace", "--newest", "--data-dir", &folder.at(name)];
        command().args(words).stdin(fs::File::open(input).unwrap()).finish().status.code()
    };
    assert_eq!(restore("ada", &folder.at("copy")), Some(6), "it is running");
    ada.stop();
    bob.stop();
    assert_eq!(restore("bob", &folder.at("copy")), Some(6), "it is another node");
    assert_ne!(restore("bob", &folder.write("other", "no backup")), Some(0));
    assert_eq!(start(&folder, "bob", &["up"]).get("k").as_deref(), Some("of bob"));
    assert_eq!(restore("ada", &folder.at("copy")), Some(0));
    assert_eq!(start(&folder, "ada", &["up"]).get("k").as_deref(), Some("old"));
}
