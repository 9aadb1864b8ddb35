//! This release beside 0.1.1, which has no admins, rights, signed tasks or learners.

use std::process::Command;

use knhk_mesh_testkit::{Folder, Node, Run, command, isolated, text, until};

use super::Binary;
use super::joining::{assert_joiner_catches_up, start};
use crate::tasks::work;

fn older_release() -> Command {
    isolated(std::env::var_os("OLDER_BIN").expect("`make compat-older` sets OLDER_BIN"))
}

#[test]
#[ignore = "make compat-older"]
fn a_joiner_catches_up_and_files_pass_between_the_releases() {
    // Whether a repair reaches the founder's member record depends on its key.
    for founder_is_old in [true, false, true, false, true] {
        assert_joiner_catches_up(older_release, founder_is_old);
    }
}

#[test]
#[ignore = "make compat-older"]
fn a_recovery_does_not_discard_the_log_of_an_old_voter_that_runs() {
    let folder = Folder::new();
    let (ada, greeting) = start(&folder, "ada", &["up"], older_release);
    let join = ["join", greeting["invitation"].as_str().unwrap()];
    let lost = ["bob", "cat"].map(|name| start(&folder, name, &join, older_release).0);
    let has_three_voters =
        |node: &Node| (node.json(&["leaders"])[0]["voters"].as_array()?.len() == 3).then_some(());
    until("three voters", || has_three_voters(&ada));
    let (new, _) = start(&folder, "new", &join, command);
    until("three voters", || has_three_voters(&new));
    until("a task", || new.ask(&["task", "add", "jobs", "kept"]).status.success().then_some(()));
    lost.into_iter().for_each(Node::kill);
    let key = ada.data.join("operator.key");
    let recover = ["leaders", "recover", "--yes", "--key", key.to_str().unwrap()];
    until("the refusal", || {
        let refused = new.ask(&recover);
        assert!(!refused.status.success());
        text(&refused.stderr).contains("ada does not send its log").then_some(())
    });
}

#[test]
#[ignore = "make compat-older"]
fn an_old_node_works_beside_admins_until_one_has_acted_and_is_refused_then() {
    let folder = Folder::new();
    let invite = |node: &Node, args: &[&str]| node.tell(&[&["invite"], args].concat());
    let join = |name, line: String, binary| start(&folder, name, &["join", line.trim()], binary).0;
    let refusal = |node: &Node, args: &[&str]| text(&node.ask(args).stderr);
    let (cloud, _) = start(&folder, "cloud", &["up"], command);
    let ada = join("ada", invite(&cloud, &["--admin"]), command);
    let eve = join("eve", invite(&ada, &[]), command);
    let old = join("old", invite(&ada, &[]), older_release);
    ada.tell(&["set", "by", "admin"]);
    old.await_value("by", "admin");
    old.await_members(4);
    ada.await_members(4);
    for args in [&["deny", "eve"][..], &["invite", "--admin"], &["invite", "--inviter"]] {
        assert!(refusal(&ada, args).contains("needs an upgrade of knhk-mesh on old"), "{args:?}");
    }
    ada.tell(&["deny", "old"]);
    eve.await_members(3);

    let mut late = older_release();
    late.args(["join", invite(&ada, &[]).trim(), "--bind", "127.0.0.1:0", "--data-dir"]);
    let refused = text(&late.arg(folder.path("late")).finish().stderr);
    assert!(refused.contains("use the same version on both machines"), "{refused}");
}

#[test]
#[ignore = "make compat-older"]
fn a_member_with_limited_rights_joins_only_while_no_old_node_is_a_member() {
    let folder = Folder::new();
    let (ada, greeting) = start(&folder, "ada", &["up"], command);
    let invite = ["invite", "--role", "reader"];
    let early = ada.tell(&invite);
    let refusal = |line: &str, binary: Binary, name| {
        let mut join = binary();
        join.args(["join", line.trim(), "--bind", "127.0.0.1:0", "--data-dir"]);
        text(&join.arg(folder.path(name)).finish().stderr)
    };
    assert!(refusal(&early, older_release, "first").contains("use the same version"));
    let _old =
        start(&folder, "old", &["join", greeting["invitation"].as_str().unwrap()], older_release);
    ada.await_members(2);
    assert!(text(&ada.ask(&invite).stderr).contains("needs an upgrade of knhk-mesh on old"));
    assert!(refusal(&early, command, "second").contains("a member runs an older release"));

    ada.tell(&["deny", "old"]);
    let _reader = start(&folder, "reader", &["join", ada.tell(&invite).trim()], command);
    ada.await_members(2);
    assert!(
        refusal(&ada.tell(&["invite"]), older_release, "late").contains("use the same version")
    );
}

#[test]
#[ignore = "make compat-older"]
fn the_unsigned_work_of_an_old_member_of_a_new_mesh_counts_also_after_its_upgrade() {
    let folder = Folder::new();
    let (ada, greeting) = start(&folder, "ada", &["up"], command);
    ada.tell(&["task", "add", "q", "signed", "--id", "new"]);
    let join = ["join", greeting["invitation"].as_str().unwrap()];
    let (old, _) = start(&folder, "old", &join, older_release);
    until("the leader", || old.ask(&["task", "list"]).status.success().then_some(()));
    work(&old, &["--until-empty"], "cat").succeed();
    old.tell(&["task", "add", "q", "unsigned", "--id", "old"]);
    old.stop();
    let (_upgraded, _) = start(&folder, "old", &["up"], command);
    until("the upgrade", || ada.json(&["status"])["upgrade"].is_null().then_some(()));

    assert_eq!(ada.tell(&["task", "result", "q", "new"]), "signed");
    assert!(ada.tell(&["task", "show", "q", "new"]).contains("old (unsigned)"));
    work(&ada, &["--author", "old", "--until-empty"], "false").succeed();
    assert!(ada.tell(&["task", "show", "q", "old"]).contains("author    (unsigned)"));
    work(&ada, &["--until-empty"], "cat").succeed();
    assert_eq!(ada.tell(&["task", "result", "q", "old"]), "unsigned");
}
