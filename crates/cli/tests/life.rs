//! `leave`, `retire`, `forget` and ephemeral machines, as processes.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use knhk_mesh_testkit::{Folder, Node, Run, command, text, until};
use rustix::process::Signal;
use serde_json::Value;

fn member(folder: &Folder, place: &str, name: &str, how: &[&str]) -> (Node, Value) {
    Node::named(&folder.path(place), name, how, &mut command())
}

fn joined(folder: &Folder, place: &str, name: &str, by: &Node) -> (Node, Value) {
    member(folder, place, name, &["join", by.tell(&["invite"]).trim()])
}

#[test]
fn a_machine_that_leaves_keeps_its_results_in_the_mesh_and_can_join_again() {
    let folder = Folder::new();
    let (ada, _) = member(&folder, "ada", "ada", &["up"]);
    let (bob, first) = joined(&folder, "bob", "bob", &ada);
    bob.tell(&["set", "result", "42"]);
    bob.tell(&["token", "create", "eve"]);
    let said = bob.tell(&["leave"]);
    assert!(said.contains("bob has left") && said.contains("1 record."), "{said}");
    assert_eq!(bob.exit_code(), Some(0));
    let status = command().args(["status", "--data-dir", &folder.at("bob")]).finish();
    let advice = text(&status.stderr);
    assert!(advice.contains("`knhk-mesh join ") && !advice.contains("knhk-mesh up"), "{advice}");
    assert_eq!(ada.get("result").as_deref(), Some("42"));
    ada.await_members(1);

    let (bob, second) = joined(&folder, "bob", "bob", &ada);
    assert_ne!(first["node"], second["node"]);
    assert_eq!(bob.tell(&["token", "list"]), "", "tokens end with their membership");
    ada.stop();
    until("bob is alone", || (bob.json(&["status"])["links"] == 0).then_some(()));
    bob.tell(&["set", "later", "43"]);
    let refused = bob.ask(&["leave"]);
    assert_eq!(refused.status.code(), Some(6));
    assert!(text(&refused.stderr).contains("its 1 record"), "{}", text(&refused.stderr));
    let left = bob.json(&["leave", "--force"]);
    assert_eq!((&left["records_unconfirmed"], &left["unheard"]), (&1.into(), &true.into()));
}

#[test]
fn the_only_voter_among_members_that_cannot_vote_is_told_to_add_one_that_can() {
    let folder = Folder::new();
    let (ada, _) = member(&folder, "ada", "ada", &["up"]);
    let line = "\ntasks and claims stop while ada is offline, because it is the only voter. To end \
                that, add two more machines";
    until("the lone node names the risk", || ada.tell(&["status"]).contains(line).then_some(()));
    assert!(ada.tell(&["status", "--check"]).ends_with("no problems\n"));

    let invitation = ada.tell(&["invite", "--no-lead"]);
    let _bob = member(&folder, "bob", "bob", &["join", invitation.trim()]);
    ada.await_members(2);
    assert!(ada.tell(&["status"]).contains(&format!("{line} (bob cannot vote)\n")));
    assert_eq!(ada.json(&["status"])["copies"][0]["single_points_of_failure"][0], "ada");

    let refused = ada.ask(&["leave"]);
    let told = text(&refused.stderr);
    assert_eq!(refused.status.code(), Some(6), "{told}");
    assert_eq!(told.matches("because").count(), 1, "{told}");
    assert!(told.contains("add a machine that may vote") && !told.contains("online"), "{told}");
}

#[test]
fn the_line_that_join_and_send_give_frees_the_name_of_a_reinstalled_machine() {
    let folder = Folder::new();
    let (ada, _) = member(&folder, "ada", "ada", &["up"]);
    let (old, _) = joined(&folder, "old", "bob", &ada);
    old.tell(&["set", "result", "42"]);
    ada.await_value("result", "42");
    assert_eq!(ada.ask(&["retire", "bob"]).status.code(), Some(6), "it is here");
    old.stop();
    until("one line names who is absent", || {
        ada.tell(&["status"]).lines().any(|line| line.starts_with("offline: bob")).then_some(())
    });
    let (bob, greeting) = joined(&folder, "new", "bob", &ada);
    let label = greeting["absent_namesakes"][0].as_str().unwrap();
    let refused = text(&ada.ask(&["send", "bob", "hello"]).stderr);
    assert!(refused.contains(&format!("knhk-mesh retire {label}")), "{refused}");
    assert_eq!(bob.ask(&["retire", label]).status.code(), Some(8), "it is no inviter");
    let key = folder.at("ada/operator.key");
    assert_eq!(bob.json(&["retire", label, "--key", &key])["records"], 1);
    until("the name is free", || ada.ask(&["send", "bob", "hello"]).status.success().then_some(()));
    assert_eq!(bob.get("result").as_deref(), Some("42"));

    // The old machine turns up after all, is told, and joins as a new member.
    for how in [&["up"][..], &["up", "--detach"]] {
        let refused = command().args(how).args(["--data-dir", &folder.at("old")]).finish();
        let said = text(&refused.stderr);
        assert_eq!(refused.status.code(), Some(8), "{how:?}: {said}");
        assert!(said.contains("was retired") && said.contains("knhk-mesh join"), "{said}");
    }
    let (again, _) = joined(&folder, "old", "cy", &ada);
    again.await_members(3);

    let deleted = text(&ada.ask(&["forget", label]).stderr);
    assert!(deleted.contains("Deleted 1 record"), "{deleted}");
    assert_eq!(ada.get("result"), None);
}

#[test]
fn down_fails_for_an_ephemeral_machine_that_holds_the_only_copy_and_a_restart_hands_it_over() {
    let folder = Folder::new();
    let (ada, _) = member(&folder, "ada", "ada", &["up"]);
    let invitation = ada.tell(&["invite", "--ephemeral"]);
    let (job, greeting) = member(&folder, "job", "job", &["join", invitation.trim()]);
    assert_eq!(greeting["ephemeral"], true);
    let is_ephemeral = |node: &Node| node.tell(&["status"]).contains("it is ephemeral");
    assert!(is_ephemeral(&job) && !is_ephemeral(&ada));
    ada.stop();
    job.tell(&["set", "result", "42"]);
    let down = job.ask(&["down"]);
    assert_eq!(down.status.code(), Some(1));
    assert!(text(&down.stderr).contains("its 1 record"), "{}", text(&down.stderr));
    assert_eq!(job.exit_code(), Some(1));

    let (ada, _) = member(&folder, "ada", "ada", &["up"]);
    let (job, _) = member(&folder, "job", "job", &["up", "--seeds", &ada.address]);
    ada.await_value("result", "42");
    until("job knows that ada is back", || {
        (job.json(&["status"])["others"][0]["state"] == "here").then_some(())
    });
    job.tell(&["down"]);
    ada.await_members(1);
}

#[test]
fn an_ephemeral_machine_fails_to_put_a_file_and_to_stop_while_no_permanent_one_runs() {
    let folder = Folder::new();
    let (ada, _) = member(&folder, "ada", "ada", &["up"]);
    let invitation = ada.tell(&["invite", "--ephemeral"]);
    let (job, _) = member(&folder, "job", "job", &["join", invitation.trim()]);
    job.await_members(2);
    ada.stop();

    std::fs::write(folder.path("artifact"), "the build").unwrap();
    let put = job.ask(&["file", "put", "artifact", &folder.at("artifact")]);
    assert_eq!(put.status.code(), Some(3), "{}", text(&put.stderr));
    assert!(text(&put.stderr).contains("ephemeral"), "{}", text(&put.stderr));

    job.signal(Signal::TERM);
    assert_eq!(job.exit_code(), Some(1));
}

#[test]
fn an_ephemeral_machine_that_is_refused_says_so_and_is_not_told_to_recover() {
    let folder = Folder::new();
    let (ada, _) = member(&folder, "ada", "ada", &["up"]);
    let invitation = ada.tell(&["invite", "--inviter"]);
    let (bob, _) = member(&folder, "bob", "bob", &["join", invitation.trim()]);
    let invitation = bob.tell(&["invite", "--ephemeral"]);
    let (ci, _) = member(&folder, "ci", "ci", &["join", invitation.trim()]);
    ci.tell(&["set", "result", "42"]);
    ada.await_value("result", "42");

    ada.tell(&["deny", "bob", "--yes"]);
    bob.kill();
    ada.tell(&["changes", "--by", "bob"]);
    assert!(text(&ada.ask(&["changes", "--by", "eve"]).stderr).contains("`knhk-mesh denied`"));
    let refusal =
        until("the refusal", || Some(ci.logged("problem")).filter(|it| it["code"] == "refused"));
    assert!(refusal["message"].as_str().unwrap().contains("`knhk-mesh join`"));
    let status = text(&ci.ask(&["status", "--timeout", "2m"]).stdout);
    assert!(status.contains("invited it was denied") && !status.contains("recover"), "{status}");
    let down = text(&ci.ask(&["down"]).stderr);
    assert!(down.contains("Its inviter was denied"), "{down}");
}

/// One ephemeral machine writes, claims and ends. A third of them are killed.
fn short_life(folder: &Folder, invitation: &str, life: usize, lasting: &str) {
    let name = format!("job{life}");
    let (job, _) = member(folder, &name, &name, &["join", invitation]);
    let key = format!("result/{life}");
    job.tell(&["set", &key, "done"]);
    let mut claim = job.command(&["claim", &key, "--wait", "--timeout", "60s"]);
    claim.args(["--", "true"]).succeed();
    if life.is_multiple_of(3) {
        let mut get = command();
        get.args(["get", &key, "--data-dir", lasting]);
        until("the write reaches a peer", || get.finish().status.success().then_some(()));
        job.kill();
    } else {
        job.stop();
    }
    std::fs::remove_dir_all(folder.path(&name)).unwrap();
}

/// Runs the lives, while the three lasting nodes write and claim in turn. Returns what was refused
/// there, and the number of tries.
fn lives(count: usize, at_a_time: usize) -> (Vec<String>, usize) {
    let folder = Folder::new();
    let start = |name: &str, how: &[&str]| {
        let mut command = command();
        command.env("KNHK_MESH_PARTITION__MODE", "read_only");
        Node::named(&folder.path(name), name, how, &mut command).0
    };
    let ada = start("ada", &["up"]);
    let [bob, cy] = ["bob", "cy"].map(|name| start(name, &["join", ada.tell(&["invite"]).trim()]));
    let voters = || ada.json(&["leaders"])[0]["voters"].as_array().map_or(0, Vec::len);
    until("three voters", || (voters() == 3).then_some(()));
    let invitation = ada.tell(&["invite", "--ephemeral"]);
    let (next, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let lasting = [ada, bob, cy];
    let places = ["ada", "bob", "cy"].map(|name| folder.at(name));
    let outcome = std::thread::scope(|threads| {
        let trying = threads.spawn(|| {
            let (mut refused, mut tries) = (Vec::new(), 0);
            while !is_over.load(Ordering::Relaxed) {
                let name = format!("own/{tries}");
                for args in [&["set", &name, "v"][..], &["claim", &name, "--", "true"]] {
                    let mut command = command();
                    let command = command.env("KNHK_MESH_DATA_DIR", &places[tries % 3]);
                    let output = command.args(args).finish();
                    refused.extend((!output.status.success()).then(|| text(&output.stderr)));
                }
                tries += 1;
                std::thread::sleep(Duration::from_millis(100));
            }
            (refused, 2 * tries)
        });
        let live = || {
            let lives = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            for life in lives.take_while(|life| *life < count) {
                short_life(&folder, invitation.trim(), life, &places[life % 3]);
            }
        };
        let living: Vec<_> = (0..at_a_time).map(|_| threads.spawn(live)).collect();
        let ended: Vec<_> = living.into_iter().map(std::thread::ScopedJoinHandle::join).collect();
        is_over.store(true, Ordering::Relaxed);
        assert!(ended.iter().all(Result::is_ok), "a life has failed");
        trying.join().unwrap()
    });
    for node in &lasting {
        until("every result stays, and only the lasting nodes count", || {
            let status = node.json(&["status"]);
            let is_well = status["required"] == 2 && status["problems"] == Value::Array(Vec::new());
            (is_well && node.tell(&["list", "result/"]).lines().count() == count).then_some(())
        });
    }
    assert_eq!(lasting[0].json(&["leaders"])[0]["voters"].as_array().unwrap().len(), 3);
    outcome
}

/// A busy machine can cause a refusal, so only the test below counts these.
#[test]
fn ephemeral_machines_leave_their_results_and_never_count() {
    lives(6, 3);
}

#[test]
#[ignore = "it needs an idle machine: make lives"]
#[allow(clippy::print_stdout, reason = "it reports")]
fn three_hundred_ephemeral_machines_disturb_no_lasting_one() {
    let (refused, tries) = lives(300, 10);
    println!("300 results stay; {} of {tries} writes and claims were refused", refused.len());
    assert_eq!(refused, Vec::<String>::new());
}
