//! A task is done only with sound work, and no work of a worker is destroyed.

use super::*;

/// Leaves `a` with a conflict between a commit and the stash.
const CONFLICT: &str = "echo one >a; git stash; echo two >a; git commit -am two; git stash pop";

#[test]
#[ignore = "needs git"]
fn conflict_markers_fail_the_attempt_until_a_later_one_resolves_them() {
    let site = Site::new();
    site.commit("echo 'a -diff' >.gitattributes");
    let ends = [("left", ":"), ("staged", "git add a"), ("committed", "git commit -am all")];
    for (id, end) in ends {
        let mend = "test -e ~/mend && echo both >a && exit";
        site.add(id, &format!("test -e ~/idle && exit; {mend}; {CONFLICT}; {end}"), "");
    }
    site.work("");
    for (id, _) in ends {
        has(&site.error(id), "left conflict markers in a");
    }

    site.folder.write("idle", "");
    site.ok("ada", "task retry q committed");
    has(&site.work("--resume"), "left conflict markers in a");
    site.sh(".", "mv idle mend");
    site.ok("ada", "task retry q committed");
    has(&site.work("--resume"), "committed done");
}

#[test]
#[ignore = "needs git"]
fn markers_that_are_meant_and_conflicts_that_are_resolved_fail_nothing() {
    let site = Site::new();
    let example = r#"printf "%s\n" "<<<<<<< HEAD" ======= ">>>>>>> other""#;
    site.commit(&format!("{example} >guide"));
    site.add("old", "echo more >>guide", "");
    site.add("moved", "git mv guide manual", "");
    site.add("heading", r#"printf "%s\n" Heading ======= >x"#, "");
    let attribute = "echo x conflict-marker-size=32 >.gitattributes";
    site.add("declared", &format!("{example} >x; {attribute}"), "");
    site.add("resolved", &format!("{CONFLICT}; echo both >a; git add a"), "");
    site.work("");
    site.ok("ada", "task fetch q old moved heading declared resolved");
    assert_eq!(site.file("resolved", "a"), "both\n");
}

#[test]
#[ignore = "needs git"]
fn each_edit_that_is_left_behind_fails_the_attempt_and_is_in_its_work() {
    let site = Site::new();
    let branch = |name| format!("git switch -c {name}; git commit -am own; git checkout HEAD~");
    let cases = [
        ("older", "echo precious >>b; git stash; touch x; git stash -u".to_owned()),
        ("same-file", "sed -i 1s/.*/precious/ a; git stash".into()),
        ("same-line", "echo precious >>a; git stash".into()),
        ("untracked", "echo precious >x; git stash -u; echo other >x".into()),
        ("binary", r#"printf "precious\0" >b; git stash; printf "other\0" >b"#.into()),
        ("branches", format!("echo precious >>b; {}; echo 1 >a; {}", branch("p"), branch("r"))),
    ];
    for (id, script) in &cases {
        site.add(id, &format!("{script}; echo last >>a"), "");
    }
    site.work("");
    site.ok("ada", "task fetch q --failed");
    for (id, _) in cases {
        has(&site.error(id), "in a stash or on another branch");
        site.sh("ada", &format!("git grep -q precious mesh/q/{id}; git grep -q last mesh/q/{id}"));
    }
    assert_eq!(site.file("binary", "b"), "other\0");
}

#[test]
#[ignore = "needs git"]
fn an_edit_that_is_back_in_the_worktree_or_was_discarded_fails_nothing() {
    let site = Site::new();
    site.commit("echo built >.gitignore");
    let branch = "git switch -c own; echo 1 >>b; git commit -am own; git checkout HEAD~";
    let cases = [
        ("applied", "echo 1 >>b; git stash; git stash apply; echo 2 >>b".to_owned()),
        ("dropped", "echo 1 >>b; git stash; git stash drop".into()),
        ("ignored", "touch built; git stash --all".into()),
        ("returned", format!("{branch}; git switch own; echo 2 >b; git commit -a --amend -m own")),
        ("merged", format!("{branch}; git merge --no-ff -m merge own; echo 2 >b")),
        ("deleted", format!("{branch}; git branch -D own")),
    ];
    for (id, script) in &cases {
        site.add(id, &format!("{script}; touch x"), "");
    }
    site.work("");
    for (id, _) in cases {
        assert_eq!(site.show(id)["state"], "done", "{}", site.show(id));
    }
}

#[test]
#[ignore = "needs git"]
fn the_clone_keeps_results_and_unfinished_work_for_ninety_days_after_the_queue_is_cleared() {
    let site = Site::new();
    let recent = jiff::Timestamp::now() - std::time::Duration::from_hours(88 * 24);
    let recent = jiff::tz::Offset::UTC.to_datetime(recent).date();
    let names =
        ["2020-01-01.aaaaaaaaaa".into(), format!("{recent}.bbbbbbbbbb"), "cccccccccc".into()];
    for name in names {
        site.sh("bob", &format!("git update-ref refs/knhk-mesh/kept/mesh/q/old/{name} HEAD"));
    }
    site.add("done", "echo result >x", "");
    site.add("failed", "echo unfinished >x; false", "");
    site.work("");
    site.ok("ada", "task clear q --force");

    let kept = site.kept("bob");
    assert!(!kept.contains("aaaaaaaaaa"), "{kept}");
    assert!(kept.contains("bbbbbbbbbb") && kept.contains("cccccccccc"), "{kept}");
    site.sh("bob", "git gc -q --prune=now");
    for (id, text) in [("done", "result\n"), ("failed", "unfinished\n")] {
        let name = kept.lines().find(|name| name.contains(&format!("/{id}/"))).unwrap();
        assert_eq!(site.sh("bob", &format!("git show {name}:x")), text);
    }
}

#[test]
#[ignore = "needs git"]
fn a_commit_message_has_only_the_first_line_of_the_prompt() {
    let site = Site::new();
    site.add("x", "touch x\n# The customer is Example Ltd.", "");
    site.work("");
    site.ok("ada", "task fetch q");
    assert_eq!(site.sh("ada", "git log -1 --format=%B mesh/q/x"), "touch x\n\nTask: q/x\n\n");
}

#[test]
#[ignore = "needs git"]
fn a_worker_with_authors_does_not_start_from_the_result_of_another_node() {
    let site = Site::new();
    let options = ["--name", "eve", "--seeds", &site.node.address];
    let eve = Node::start(&site.folder.path("eve"), &options);
    site.add("first", "touch x", "");
    until("the task", || eve.ask(&["task", "show", "q", "first"]).status.success().then_some(()));
    let mut work = site.within("bob", eve.command(&["work", "q", "--worktree", "--until-empty"]));
    said(&work.args(["--", "sh"]).finish(), true);

    site.add("second", "touch ~/ran y", "--after first");
    site.work("--author ada");
    has(&site.error("second"), "the result of the dependency first is from eve");
    assert!(!site.folder.path("ran").exists());

    site.ok("ada", "task retry q second");
    has(&site.work("--author ada --author eve"), "second done");
}
