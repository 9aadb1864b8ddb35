//! A node of the last release and one of this release form a mesh, whichever of them founds it.

use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use data_encoding::HEXLOWER;
use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::{Folder, Node, Run, TIMEOUT, command, text, until};
use serde_json::{Value, json};

use super::member::Member;
use super::{Binary, last_release, protocol_of};
use crate::common::{Connection, set};

/// More than one repair carries.
const KEYS: usize = 20_000;

fn write_keys(node: &Node) {
    let mut connection = Connection::open(&node.data).unwrap();
    for first in (0..KEYS).step_by(200) {
        let value = |n: usize| HEXLOWER.encode(blake3::hash(&n.to_le_bytes()).as_bytes()).repeat(6);
        let entries = Vec::from_iter((first..first + 200).map(|n| (format!("k/{n}"), value(n))));
        let request = Request::new(Method::POST, "/v1/keys").json(&json!({ "entries": entries }));
        connection.ask(request, TIMEOUT).unwrap();
    }
}

/// Returns the founder ada and the joiner bob, when the command `status` shows all keys at bob.
fn catch_up(folder: &Folder, founder: Binary, joiner: Binary, status: &[&str]) -> [Member; 2] {
    let ada = Member::start(folder, "ada", &["up"], founder);
    write_keys(&ada.node);
    let bob = ada.admit(folder, "bob", &[], joiner);

    // An unoptimised release needs seconds of CPU time, so the timeout is for a stall.
    let mut records = 0;
    while records <= KEYS as u64 {
        records = until("further keys", || {
            bob.json(status)["records"].as_u64().filter(|now| *now > records)
        });
    }
    [ada, bob]
}

fn assert_joiner_catches_up(founder_is_old: bool) {
    let version = protocol_of(last_release);
    let folder = Folder::new();
    let ([old, new], outdated) = if founder_is_old {
        (catch_up(&folder, last_release, command, &["status"]), "ada")
    } else {
        // While it catches up, the unoptimised release computes for a second before it answers,
        // with any founder. The default timeout would measure its share of the processor.
        let [new, old] = catch_up(&folder, command, last_release, &["status", "--timeout", "30s"]);
        ([old, new], "bob")
    };
    new.await_links(1);
    until("its version", || (old.json(&["status"])["mesh_version"] == version).then_some(()));
    let status = new.json(&["status"]);
    assert_eq!(status["mesh_version"], if founder_is_old { version } else { protocol_of(command) });
    assert!(status["upgrade"].as_str().unwrap().ends_with(outdated), "{status}");

    let script = folder.write("script", "#!/bin/sh\n");
    std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).unwrap();
    for (name, from, to) in [("of-old", &old, &new), ("of-new", &new, &old)] {
        from.tell(&["file", "put", name, &script]);
        until(name, || {
            (to.ask(&["file", "get", name, "-"]).stdout == b"#!/bin/sh\n").then_some(())
        });
    }
}

fn start_with_aes_256(folder: &Folder, name: &str, args: &[&str], binary: Binary) -> Member {
    let config = folder.write("aes.yaml", "security:\n  encryption: AES-256-GCM\n");
    Member::start(folder, name, &[args, &["-c", &config]].concat(), binary)
}

/// Does all tasks of the queue `q` with `cat`.
fn work(member: &Member, options: &[&str]) {
    member.tell(&[&["work", "q", "--until-empty"], options, &["--", "cat"]].concat());
}

fn await_success(node: &Member, args: &[&str]) {
    until(&args.join(" "), || node.ask(args).status.success().then_some(()));
}

#[test]
#[ignore = "make compat"]
fn a_joiner_catches_up_and_files_pass_between_the_releases() {
    for founder_is_old in [true, false] {
        assert_joiner_catches_up(founder_is_old);
    }
}

#[test]
#[ignore = "make compat"]
fn the_new_command_refuses_an_old_node_except_for_the_steps_of_its_upgrade() {
    let folder = Folder::new();
    let old = Member::start(&folder, "ada", &["up"], last_release);
    old.tell(&["set", "note", "kept"]);
    old.tell(&["task", "add", "q", "kept", "--id", "t", "--timeout", "2m"]);

    for line in ["get note", "set note changed", "task list q", "task add q more", "peers"] {
        let refused = old.command_of(command, &Vec::from_iter(line.split(' '))).finish();
        assert_eq!(refused.status.code(), Some(1), "{line}");
        assert!(text(&refused.stderr).contains("restart it"), "{line}: {}", text(&refused.stderr));
    }

    let tell = |args: &[&str]| old.command_of(command, args).succeed();
    let release = old.json(&["status"])["release"].take();
    assert!(tell(&["status"]).contains(release.as_str().unwrap()));
    let status: Value = tell(&["status", "-o", "json"]).parse().unwrap();
    assert_eq!(status["mesh_version"], protocol_of(last_release));
    tell(&["status", "--check"]);
    tell(&["backup", &folder.at("backup"), "--with-keys", "--timeout", "2m"]);
    tell(&["down"]);
    assert_eq!(old.node.exit_code(), Some(0));

    // The backup serves a downgrade as well.
    for (name, binary) in [("ada-new", command as Binary), ("ada-old", last_release)] {
        let restore = ["restore", &folder.at("backup"), "--newest", "--data-dir", &folder.at(name)];
        binary().args(restore).succeed();
        let up = ["up", "--bind", "127.0.0.1:0"];
        let ada = Member { node: Node::member(&folder.path(name), &up, &mut binary()).0, binary };
        ada.tell(&["leaders", "recover", "--yes", "--timeout", "2m"]);
        assert_eq!(ada.get("note").as_deref(), Some("kept"));
        let tasks = ada.json(&["task", "list", "q", "--timeout", "2m"]);
        assert_eq!(Vec::from_iter(tasks.as_array().unwrap().iter().map(|it| &it["id"])), ["t"]);
    }
}

#[test]
#[ignore = "make compat"]
fn nodes_that_allow_only_aes_256_link_whichever_release_dials() {
    let pairs: [[Binary; 2]; 2] = [[last_release, command], [command, last_release]];
    for [of_founder, of_joiner] in pairs {
        let folder = Folder::new();
        let ada = start_with_aes_256(&folder, "ada", &["up"], of_founder);
        let invitation = ada.tell(&["invite"]);
        let bob = start_with_aes_256(&folder, "bob", &["join", invitation.trim()], of_joiner);

        for (name, from, to) in [("of-ada", &ada, &bob), ("of-bob", &bob, &ada)] {
            from.tell(&["set", name, "encrypted"]);
            to.await_value(name, "encrypted");
            assert_eq!(to.json(&["peers"])[0]["path"], "direct");
        }
    }
}

#[test]
#[ignore = "make compat"]
fn an_old_node_that_joins_late_reads_reused_slots_and_the_shares_of_counters_and_has_the_same_root()
{
    let folder = Folder::new();
    let mut ada = Member::start(&folder, "ada", &["up"], command);
    for value in ["1", "2", "3"] {
        ada.tell(&["incr", "count"]);
        ada.tell(&["set", &format!("gone-{value}"), value]);
        ada.tell(&["del", &format!("gone-{value}")]);
        ada.tell(&["set", "kept", value]);
        ada.node.stop();
        ada = Member::start(&folder, "ada", &["up"], command);
    }
    // With no other member, it reuses the slot of a deletion after a second.
    let records = || ada.json(&["status"])["records"].take();
    let mut number = 0;
    until("a reused slot", || {
        number += 1;
        let before = records();
        ada.tell(&["set", &format!("new-{number}"), "value"]);
        (records() == before).then_some(())
    });

    let old = ada.admit(&folder, "old", &[], last_release);
    until("equal roots", || (old.tell(&["digest"]) == ada.tell(&["digest"])).then_some(()));
    // The table of `list` has ages, which may change between the two calls. Its JSON has times.
    assert_eq!(old.json(&["list"]), ada.json(&["list"]));
    assert_eq!([old.get("count"), old.get("gone-1")], [Some("3".into()), None]);
}

/// Sends a message and a question to the node `name`, which answers.
fn assert_converses(from: &Member, to: &Member, name: &str) {
    await_success(from, &["send", name, "ready"]);
    until("the message", || to.tell(&["inbox"]).contains("ready").then_some(()));

    let start = |member: &Member, args: &[&str]| {
        member.command_of(member.binary, args).stdout(Stdio::piped()).start()
    };
    let mut reader = start(to, &["inbox", "--wait", "--keep", "-o", "json"]);
    let ask = ["ask", name, "why?", "--timeout", "2m"];
    let mut asking = start(from, &ask);
    until("the question", || {
        // A question fails until the reader is there.
        if asking.try_wait().is_some() {
            asking = start(from, &ask);
        }
        reader.try_wait()
    });

    let question: Value = text(&reader.finish().stdout).parse().unwrap();
    to.tell(&["reply", question["id"].as_str().unwrap(), "because"]);
    assert_eq!(text(&asking.finish().stdout), "because\n");
}

#[test]
#[ignore = "make compat"]
fn an_old_runner_that_joins_late_gets_fast_writes_messages_questions_answers_and_tasks() {
    const WRITES: usize = 3_000;
    let folder = Folder::new();
    let ada = Member::start(&folder, "ada", &["up"], command);
    let _bob = ada.admit(&folder, "bob", &["--no-lead"], command);
    ada.await_links(1);

    // Writes that follow each other faster than the send budget allows are deferred.
    let write_fast = |prefix: &str| {
        let mut connection = Connection::open(&ada.node.data).unwrap();
        for number in 0..WRITES {
            connection.ask(set(&format!("{prefix}/{number}"), "value"), TIMEOUT).unwrap();
        }
    };
    write_fast("before");
    let old = ada.admit(&folder, "old", &["--no-lead"], last_release);
    write_fast("after");
    assert_eq!(ada.json(&["status"])["mesh_version"], protocol_of(command));
    until("equal roots", || (old.tell(&["digest"]) == ada.tell(&["digest"])).then_some(()));
    assert_eq!(old.get(&format!("after/{}", WRITES - 1)).as_deref(), Some("value"));

    assert_converses(&ada, &old, "old");
    assert_converses(&old, &ada, "ada");

    ada.tell(&["task", "add", "q", "of ada", "--id", "new"]);
    await_success(&old, &["task", "list"]);
    work(&old, &[]);
    assert_eq!(ada.tell(&["task", "result", "q", "new"]), "of ada");
}

#[test]
#[ignore = "make compat"]
fn a_recovery_keeps_the_log_of_an_old_voter_that_runs() {
    let folder = Folder::new();
    let ada = Member::start(&folder, "ada", &["up"], last_release);
    let lost = ["bob", "cat"].map(|name| ada.admit(&folder, name, &[], last_release));
    until("three voters", || ada.has_three_voters().then_some(()));
    let new = ada.admit(&folder, "new", &["--admin"], command);
    until("three voters", || new.has_three_voters().then_some(()));
    await_success(&new, &["task", "add", "jobs", "kept", "--id", "t"]);
    for member in lost {
        member.node.kill();
    }
    await_success(&new, &["leaders", "recover", "--yes", "--timeout", "1m"]);
    for node in [&new, &ada] {
        let tasks = node.json(&["task", "list", "jobs", "--timeout", "2m"]);
        assert_eq!(tasks[0]["body"], "kept");
    }
}

#[test]
#[ignore = "make compat"]
fn a_learner_follows_a_voter_of_the_other_release_through_its_restart_and_replaces_it() {
    let pairs: [[Binary; 2]; 2] = [[last_release, command], [command, last_release]];
    for [of_voter, of_learner] in pairs {
        let folder = Folder::new();
        // An old node cannot follow a log of the new version, so the mesh begins at the old one.
        let cloud = Member::start(&folder, "cloud", &["up", "--always-on"], last_release);
        let ada = cloud.admit(&folder, "ada", &["--admin"], of_learner);
        let add = |cloud: &Member, id| {
            await_success(cloud, &["task", "add", "q", id, "--id", id]);
            until("two copies", || {
                let copies = cloud.json(&["status"])["copies"].take();
                (copies[0]["current"].as_array()?.len() == 2).then_some(())
            });
        };
        add(&cloud, "before");
        let address = cloud.node.address.clone();
        cloud.node.kill();
        let up = ["up", "--bind", &address];
        let (node, _) = Node::member(&folder.path("cloud"), &up, &mut of_voter());
        let cloud = Member { node, binary: of_voter };
        add(&cloud, "after");
        work(&ada, &[]);
        add(&cloud, "last");
        cloud.node.kill();

        await_success(&ada, &["leaders", "recover", "--yes", "--timeout", "1m"]);
        for id in ["before", "after"] {
            assert_eq!(ada.tell(&["task", "result", "q", id, "--timeout", "2m"]), id);
        }
    }
}

#[test]
#[ignore = "make compat"]
fn admins_of_both_releases_act_and_old_nodes_join_afterwards() {
    let folder = Folder::new();
    let cloud = Member::start(&folder, "cloud", &["up"], command);
    let old = cloud.admit(&folder, "old", &["--admin"], last_release);
    let ada = old.admit(&folder, "ada", &["--admin"], command);
    for (name, admin, other) in [("eve", &ada, &old), ("mal", &old, &ada)] {
        let member = admin.admit(&folder, name, &["--no-lead"], last_release);
        member.tell(&["set", "by", name]);
        [admin, other].iter().for_each(|node| node.await_value("by", name));
        admin.tell(&["deny", name]);
        until("the denial", || other.get("by").is_none().then_some(()));
    }
    ada.tell(&["set", "by", "admin"]);
    ada.admit(&folder, "late", &[], last_release).await_value("by", "admin");
}

#[test]
#[ignore = "make compat"]
fn members_with_limited_rights_join_through_the_other_release() {
    let folder = Folder::new();
    let ada = Member::start(&folder, "ada", &["up"], command);
    let old = ada.admit(&folder, "old", &["--admin"], last_release);
    let cases: [(_, _, Binary); 2] = [("bob", &ada, last_release), ("cat", &old, command)];
    for (name, inviter, binary) in cases {
        let options = ["--no-lead", "--allow", &format!("write:{name}")];
        let member = inviter.admit(&folder, name, &options, binary);
        member.tell(&["set", name, "allowed"]);
        [&ada, &old].iter().for_each(|node| node.await_value(name, "allowed"));
        let refusal = text(&member.ask(&["set", "other", "refused"]).stderr);
        assert!(refusal.contains("write:other"), "{refusal}");
    }
}

#[test]
#[ignore = "make compat"]
fn the_signed_work_of_an_old_member_of_a_new_mesh_counts_also_after_its_upgrade() {
    let folder = Folder::new();
    let ada = Member::start(&folder, "ada", &["up"], command);
    ada.tell(&["task", "add", "q", "of ada", "--id", "new"]);
    let old = ada.admit(&folder, "old", &[], last_release);
    await_success(&old, &["task", "list"]);
    work(&old, &["--author", "ada"]);
    old.tell(&["task", "add", "q", "of old", "--id", "old"]);
    old.node.stop();
    let _upgraded = Member::start(&folder, "old", &["up"], command);
    until("the upgrade", || ada.json(&["status"])["upgrade"].is_null().then_some(()));

    assert_eq!(ada.tell(&["task", "result", "q", "new"]), "of ada");
    assert!(!ada.tell(&["task", "show", "q", "new"]).contains("(unsigned)"));
    work(&ada, &["--author", "old"]);
    assert_eq!(ada.tell(&["task", "result", "q", "old"]), "of old");
}

#[test]
#[ignore = "make compat"]
fn an_old_node_gets_a_copy_of_a_log_that_has_had_newer_commands() {
    let folder = Folder::new();
    let ada = Member::start(&folder, "ada", &["up"], command);
    for id in ["job-1", "job-2"] {
        ada.tell(&["task", "add", "q", "x", "--id", id]);
    }
    ada.tell(&["task", "cancel", "q", "job-1"]);
    assert_eq!(ada.json(&["task", "clear", "q"])["removed"], 0, "only version 8 keeps a job");

    let _bob = ada.admit(&folder, "bob", &[], last_release);
    until("a second copy", || {
        (ada.json(&["status"])["copies"][0]["current"] == json!(["ada", "bob"])).then_some(())
    });

    let refused = ada.ask(&["task", "clear", "q"]);
    assert!(text(&refused.stderr).contains("a job of this queue still runs"), "{refused:?}");
    ada.tell(&["task", "cancel", "q", "job-2"]);
    assert_eq!(ada.json(&["task", "clear", "q"])["removed"], 2);
}

#[test]
#[ignore = "make compat"]
fn beside_an_old_node_a_task_is_forgotten_by_its_id_and_not_by_its_key() {
    let folder = Folder::new();
    let ada = Member::start(&folder, "ada", &["up"], command);
    ada.tell(&["task", "add", "q", "x", "--id", "a", "--key", "k"]);
    ada.tell(&["task", "cancel", "q", "--key", "k"]);

    let _bob = ada.admit(&folder, "bob", &[], last_release);
    until("a second copy", || {
        (ada.json(&["status"])["copies"][0]["current"] == json!(["ada", "bob"])).then_some(())
    });

    let refused = ada.ask(&["task", "clear", "q", "--key", "k"]);
    assert!(!refused.status.success() && text(&refused.stderr).contains("bob"), "{refused:?}");
    assert_eq!(ada.json(&["task", "clear", "q", "a"])["removed"], 1);
}
