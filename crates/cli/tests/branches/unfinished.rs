//! Work that outlasts its attempt: after a failure, a time limit, a question and a review.

use super::*;

#[test]
#[ignore = "needs git"]
fn an_agent_goes_on_in_another_clone_and_is_told_why_the_check_failed() {
    let site = Site::new();
    site.install_claude("");
    let script = ":; echo $KNHK_ATTEMPT >>x; echo \"$prompt\" >~/prompt; answer; exit";
    site.ok("ada", &format!("task add q '{script}' --git --id x --attempts 1"));
    let work = format!("{CLAUDE} --check 'test $(wc -l <x) = 2 || {{ echo too short; false; }}'");
    has(&site.ok("bob", &work), "x failed");
    has(&site.ok("ada", "task fetch q"), "--failed fetches unfinished work");
    has(&site.fails("ada", "task fetch q x"), "x has no branch");
    let shown = site.ok("ada", "task show q x");
    assert!(shown.contains("unfinished work") && !shown.contains("bundle"), "{shown}");
    has(&site.ok("ada", "task fetch q --failed"), "1 file, +1 -0, unfinished");

    site.ok("ada", "task retry q x");
    site.sh(".", "git clone -q ada cloud");
    has(&site.ok("cloud", &work), "x done");
    has(&site.sh(".", "tail -n +2 prompt"), "too short");
    has(&site.ok("ada", "task fetch q"), "1 file, +2 -0  ");
    assert_eq!(site.sh("ada", "git rev-list --count HEAD..mesh/q/x"), "1\n");
}

#[test]
#[ignore = "needs git"]
fn a_command_gets_the_reason_and_only_with_resume_the_files() {
    let site = Site::new();
    let script = "echo try >>x; echo \"$KNHK_FEEDBACK\" >told; echo no luck >&2; test -s ~/luck";
    for (id, option, tries) in [("anew", "", "try\n"), ("resumed", "--resume", "try\ntry\n")] {
        site.folder.write("luck", "");
        site.add(id, script, "");
        site.work(option);
        site.folder.write("luck", "yes");
        site.ok("ada", &format!("task retry q {id}"));
        site.work(option);
        site.ok("ada", "task fetch q");
        assert_eq!(site.file(id, "x"), tries);
        has(&site.file(id, "told"), "no luck");
    }
}

#[test]
#[ignore = "needs git"]
fn work_outlasts_a_cancellation_and_a_stopped_worker() {
    let site = Site::new();
    let script = "echo 1 >own; git add own; git commit -m own; echo 2 >x; touch ~/$KNHK_TASK; \
                  sleep 600";
    for id in ["cancelled", "stopped"] {
        site.add(id, script, "");
    }
    let mut worker = site.mesh("bob", "work q --worktree --ttl 3s -- sh").spawn().unwrap();
    until("the first command", || site.folder.path("cancelled").exists().then_some(()));
    site.ok("ada", "task cancel q cancelled");
    until("the second command", || site.folder.path("stopped").exists().then_some(()));
    until("the end of the worker", || {
        site.sh(".", &format!("kill {}", worker.id()));
        worker.try_wait().unwrap()
    });
    site.ok("ada", "task fetch q --failed");
    assert_eq!(["cancelled", "stopped"].map(|id| site.changes(id)), ["A\town\nA\tx\n"; 2]);
}

#[test]
#[ignore = "needs git"]
fn only_a_task_that_may_ask_waits_for_a_reply() {
    let site = Site::new();
    site.install_claude("");
    let script = ":; answer; if test -e x; then echo \"$prompt\" | tail -n +2 >told; \
                  else touch x; echo With tax? >MESH_QUESTION.md; fi; exit";
    site.add("asks", script, "--may-ask");
    site.add("mute", script, "");
    site.add("blank", ":; answer; touch x MESH_QUESTION.md; exit", "--may-ask");
    has(&site.ok("bob", CLAUDE), "With tax?");
    let states = ["asks", "mute", "blank"].map(|id| site.show(id)["state"].clone());
    assert_eq!(states, ["waiting", "done", "done"]);
    site.ok("ada", "task reply q asks 'Yes, gross.'");
    site.ok("bob", CLAUDE);
    site.ok("ada", "task fetch q");
    assert_eq!(site.changes("asks"), "A\ttold\nA\tx\n");
    has(&site.file("asks", "told"), "The answer: Yes, gross.");
}

#[test]
#[ignore = "needs git"]
fn a_reply_to_a_finished_task_goes_on_from_the_local_branch() {
    let site = Site::new();
    site.add("x", "echo x >>x; exit", "");
    site.work("");
    has(&site.fails("ada", "task reply q x More."), "task fetch q x");
    site.ok("ada", "task fetch q");
    site.sh("ada", "git switch -q mesh/q/x");
    site.commit("echo reviewer >>x");
    site.sh("ada", "git switch -q -");
    let later = site.fails("ada", "task add q 'touch y' --git --after x");
    has(&later, "would not get your commits on mesh/q/x");
    for _ in 0..2 {
        has(&site.ok("ada", "task reply q x More."), "x.2\n");
    }
    has(site.show("x.2")["body"].as_str().unwrap(), "More.");
    site.work("");
    assert_eq!(site.fetched("").as_array().unwrap().len(), 2);
    assert_eq!(site.file("x.2", "x"), "x\nreviewer\nx\n");
}

#[test]
#[ignore = "needs git"]
fn a_branch_of_unfinished_work_moves_back_to_a_result_that_it_contains() {
    let site = Site::new();
    site.add(
        "x",
        "rm bad && exit; touch good; git add .; git commit -m good; touch bad; false",
        "",
    );
    site.work("");
    site.ok("ada", "task fetch q --failed");
    site.ok("ada", "task retry q x");
    site.work("--resume");
    site.ok("ada", "task fetch q");
    assert_eq!(site.changes("x"), "A\tgood\n");

    site.ok("ada", "task clear q");
    site.add("x", "touch other", "");
    site.work("");
    has(&site.fails("ada", "task reply q x More."), "lacks the work of this task");
}
