//! Three processes of the last release are replaced one by one, while a program at each of them
//! writes, sends mail and competes for claims. Between the steps, commands of both releases add
//! tasks and work on them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use knhk_mesh_gateway::{Change, Method, Request};
use knhk_mesh_testkit::{
    DETECTION_TIMEOUT, Folder, Node, Run, StopOnDrop, TIMEOUT, command, text, until_within,
};
use serde_json::{Value, json};

use super::member::Member;
use super::{Binary, last_release, protocol_of};
use crate::common::{Connection, set};

const NAMES: [&str; 3] = ["ada", "cat", "eve"];
/// Each state of the mesh lasts until each running node has acknowledged this many rounds of work.
const ROUNDS: usize = 40;
/// The pause between two rounds, which leaves time for the timers of the nodes to act.
const PAUSE: Duration = Duration::from_millis(100);

/// What the nodes have told the program at one of them.
#[derive(Default)]
struct Ledger {
    /// The rounds in which the node acknowledged the write and the message, and decided the claim.
    rounds: usize,
    keys: Vec<String>,
    /// Keys that were written and then deleted. Later keys take their slots.
    deleted: Vec<String>,
    /// Messages for the next node.
    mail: Vec<String>,
    increments: u64,
    increments_in_doubt: u64,
    /// The numbers of tasks with their fences.
    granted: Vec<(u64, u64)>,
    done: Vec<(u64, u64)>,
}

fn ask(data: &Path, request: Request) -> Result<Value, String> {
    Connection::open(data).ok_or("unreachable")?.ask(request, TIMEOUT)
}

fn claim(data: &Path, task: u64, action: &str, nonce: u64) -> Result<Value, String> {
    let request = Request::named(Method::POST, "/v1/claims", &format!("task/{task}"));
    ask(data, request.json(&json!({ "action": action, "nonce": nonce, "ttl_ms": 5_000 })))
}

fn await_that(what: &str, mut holds: impl FnMut() -> bool) {
    until_within(DETECTION_TIMEOUT, what, || holds().then_some(()));
}

/// Works at node `i` until it is told to stop, also while the node is replaced.
fn work(data: &Path, i: usize, ledger: &Mutex<Ledger>, stop: &AtomicBool) {
    let mut task = 0;
    for round in (1_u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let name = format!("{}/{round}", NAMES[i]);
        let written = ask(data, set(&format!("k/{name}"), &name)).is_ok();
        let _ = ask(data, set(&format!("gone/{name}"), &name));
        let old = format!("gone/{}/{}", NAMES[i], round.saturating_sub(10));
        let is_deleted = ask(data, Request::named(Method::DELETE, "/v1/keys", &old)).is_ok();
        let increment = Request::named(Method::POST, "/v1/keys", &format!("count/{i}"));
        let counted = ask(data, increment.json(&Change::Increment(1))).is_ok();
        let mail = Request::named(Method::POST, "/v1/mail", NAMES[(i + 1) % 3]);
        let sent = ask(data, mail.body(name.clone())).is_ok();
        // All programs try the same tasks, and every other time one that is long done.
        let tried = if round % 2 == 0 { task / 2 } else { task };
        let nonce = round * 3 + i as u64;
        let taken = claim(data, tried, "take", nonce);
        let fence = taken.as_ref().ok().map(|answer| answer["fence"].as_u64().unwrap());
        let is_done = fence.is_some() && claim(data, tried, "done", nonce).is_ok();
        let is_decided = is_done || taken.is_err_and(|code| code == "done" || code == "taken");
        task += u64::from(is_decided && tried == task);

        let mut ledger = ledger.lock().unwrap();
        ledger.keys.extend(written.then(|| name.clone()));
        ledger.deleted.extend(is_deleted.then_some(old));
        ledger.mail.extend(sent.then_some(name));
        ledger.increments += u64::from(counted);
        ledger.increments_in_doubt += u64::from(!counted);
        ledger.granted.extend(fence.map(|fence| (tried, fence)));
        if is_done {
            ledger.done.extend(fence.map(|fence| (tried, fence)));
        }
        ledger.rounds += usize::from(written && counted && sent && is_decided);
        drop(ledger);
        std::thread::sleep(PAUSE);
    }
}

struct Mesh {
    nodes: BTreeMap<usize, Member>,
    id: Value,
    /// The protocol version of the last release, which an upgraded node has until all are.
    old_version: u64,
    upgraded: BTreeSet<usize>,
    /// The queue, the id and the body of each task.
    tasks: Vec<[String; 3]>,
    steps: usize,
}

impl Mesh {
    /// Checks what has to hold at every moment.
    fn examine(&self) {
        for (i, Member { node, .. }) in &self.nodes {
            let status = ask(&node.data, Request::new(Method::GET, "/v1/status")).unwrap();
            assert_eq!(status["mesh"], self.id);
            if self.upgraded.contains(i) && self.upgraded.len() < NAMES.len() {
                assert_eq!(
                    status["mesh_version"], self.old_version,
                    "before the last upgrade: {status}"
                );
            }
            let peers = Request::new(Method::GET, "/v1/nodes").with("explain", true);
            for peer in ask(&node.data, peers).unwrap().as_array().unwrap() {
                let is_blameless = peer["taken"].as_array().is_none_or(Vec::is_empty);
                let is_whole = peer["reputation"].as_f64().is_none_or(|rating| rating >= 1.0);
                assert!(is_blameless && is_whole, "{} blames {peer}", NAMES[*i]);
            }
        }
    }

    fn let_work(&mut self, ledgers: &[Mutex<Ledger>; 3]) {
        let rounds = |i: usize| ledgers[i].lock().unwrap().rounds;
        let goals = [0, 1, 2].map(|i| rounds(i) + ROUNDS);
        await_that(&format!("work after the upgrade of {:?}", self.upgraded), || {
            self.examine();
            std::thread::sleep(PAUSE);
            self.nodes.keys().all(|i| rounds(*i) >= goals[*i])
        });
        self.pass_tasks();
    }

    /// Each node does the tasks that its neighbour has added in an earlier step, and adds new ones.
    /// At an upgraded node, the commands of the two releases take turns.
    fn pass_tasks(&mut self) {
        self.steps += 1;
        for (i, member) in &self.nodes {
            let binary = command_in_turn(member, self.steps + i);
            do_tasks(binary, member, NAMES[(i + 2) % 3]);
        }
        for (i, member) in &self.nodes {
            let binary = command_in_turn(member, self.steps / 2 + i);
            for repeats in [1, 2_000] {
                let (queue, id) = (NAMES[*i], format!("t{}", self.tasks.len()));
                let body = format!("{id} of {queue};").repeat(repeats);
                tell(binary, member, &["task", "add", queue, &body, "--id", &id]);
                self.tasks.push([queue.into(), id, body]);
            }
        }
    }

    /// Every task is done, and both releases read its whole result at any node.
    fn assert_has_results(&self) {
        NAMES.iter().for_each(|queue| do_tasks(command, &self.nodes[&0], queue));
        let numbers = String::from_iter((1..=9_000).map(|number| format!("{number}\n")));
        for (n, [queue, id, body]) in self.tasks.iter().enumerate() {
            for binary in [last_release, command] as [Binary; 2] {
                let result = tell(binary, &self.nodes[&(n % 3)], &["task", "result", queue, id]);
                assert!(result.trim_end() == format!("{numbers}{body}"), "{id} of {queue}");
            }
        }
    }
}

/// A command may be older than its node, but not newer.
fn command_in_turn(member: &Member, turn: usize) -> Binary {
    if turn.is_multiple_of(2) { last_release } else { member.binary }
}

/// Runs a command of `binary` at `member`, and returns what it printed.
fn tell(binary: Binary, member: &Member, args: &[&str]) -> String {
    let output = member.command_of(binary, args).finish();
    assert!(output.status.success(), "{:?}: {}", &args[..3], text(&output.stderr));
    text(&output.stdout)
}

fn do_tasks(binary: Binary, member: &Member, queue: &str) {
    tell(binary, member, &["work", queue, "--until-empty", "--", "sh", "-c", "seq 9000; cat"]);
}

/// Waits until the mesh of `node` has today's version, and knows that all its members read it.
fn await_new_version(node: &Node) {
    let new_version = protocol_of(command);
    await_that("the new version", || node.json(&["status"])["mesh_version"] == new_version);
    let peers = node.json(&["peers"]);
    assert!(peers.as_array().unwrap().iter().all(|it| it["protocol"] == new_version), "{peers}");
}

/// Replaces the nodes in this order, and returns the new ones. `start` starts a node again with
/// today's binary, at its address. `at_end` gets each node after the last replacement, under load.
fn upgrade(
    nodes: [Node; 3],
    order: [usize; 3],
    start: impl Fn(usize, &str) -> Node,
    at_end: fn(&Node),
) -> Vec<Node> {
    let members = nodes.map(|node| Member { node, binary: last_release });
    await_that("three voters", || members[0].has_three_voters());
    for member in &members {
        member.await_links(2);
        // The new command is installed while the old nodes run.
        let status = member.command_of(command, &["status"]).succeed();
        assert!(NAMES.iter().all(|name| status.contains(name)), "{status}");
    }

    let folders: [PathBuf; 3] = members.each_ref().map(|member| member.node.data.clone());
    let id = members[0].json(&["status"])["mesh"].clone();
    let (upgraded, tasks, steps) = Default::default();
    let old_version = protocol_of(last_release);
    let nodes = (0..).zip(members).collect();
    let mut mesh = Mesh { nodes, id, old_version, upgraded, tasks, steps };
    let ledgers: [Mutex<Ledger>; 3] = Default::default();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for (i, (data, ledger)) in folders.iter().zip(&ledgers).enumerate() {
            let stop = &stop;
            scope.spawn(move || work(data, i, ledger, stop));
        }
        mesh.let_work(&ledgers);
        for i in order {
            let old = mesh.nodes.remove(&i).unwrap().node;
            let address = old.address.clone();
            if i == order[1] {
                old.kill();
            } else {
                old.tell(&["down"]);
                assert_eq!(old.exit_code(), Some(0));
            }
            mesh.let_work(&ledgers);
            mesh.nodes.insert(i, Member { node: start(i, &address), binary: command });
            mesh.upgraded.insert(i);
            mesh.let_work(&ledgers);
        }
        mesh.nodes.values().for_each(|member| at_end(&member.node));
        mesh.let_work(&ledgers);
    });
    let ledgers = ledgers.map(|ledger| ledger.into_inner().unwrap());
    await_that("equal roots", || {
        BTreeSet::from_iter(mesh.nodes.values().map(|node| node.tell(&["digest"]))).len() == 1
    });
    for (i, ledger) in ledgers.iter().enumerate() {
        mesh.nodes.values().for_each(|member| assert_has_writes(&member.node, i, ledger));
        assert_has_mail(&mesh.nodes[&((i + 1) % 3)].node, ledger);
    }
    assert_done_tasks_stay_done(&folders[order[0]], &ledgers);
    mesh.assert_has_results();
    mesh.examine();
    mesh.nodes.into_values().map(|member| member.node).collect()
}

fn assert_has_writes(node: &Node, writer: usize, ledger: &Ledger) {
    await_that("every acknowledged write", || {
        let listed = node.json(&["list", &format!("k/{}/", NAMES[writer])]);
        let values = listed.as_array().unwrap().iter().filter_map(|item| item["value"].as_str());
        let values = BTreeSet::from_iter(values);
        ledger.keys.iter().all(|name| values.contains(name.as_str()))
    });
    let left = node.json(&["list", &format!("gone/{}/", NAMES[writer])]);
    for item in left.as_array().unwrap() {
        assert!(!ledger.deleted.iter().any(|key| item["key"] == *key), "{item} is back");
    }
    assert!(ledger.deleted.len() > ROUNDS);

    let count = || node.get(&format!("count/{writer}")).unwrap().parse::<u64>().unwrap();
    await_that("every acknowledged increment", || count() >= ledger.increments);
    assert!(count() <= ledger.increments + ledger.increments_in_doubt);
}

fn assert_has_mail(receiver: &Node, ledger: &Ledger) {
    let mut got = Vec::new();
    await_that("every acknowledged message", || {
        for line in receiver.tell(&["inbox", "-o", "json"]).lines() {
            got.push(line.parse::<Value>().unwrap()["message"].as_str().unwrap().to_owned());
        }
        got.contains(ledger.mail.last().unwrap())
    });
    assert_eq!(BTreeSet::from_iter(&got).len(), got.len(), "a message arrived twice");
    got.retain(|message| ledger.mail.contains(message));
    assert_eq!(got, ledger.mail);
}

fn assert_done_tasks_stay_done(data: &Path, ledgers: &[Ledger; 3]) {
    let done = Vec::from_iter(ledgers.iter().flat_map(|ledger| &ledger.done));
    let granted = Vec::from_iter(ledgers.iter().flat_map(|ledger| &ledger.granted));
    let fences = BTreeSet::from_iter(granted.iter().map(|(_, fence)| fence));
    assert_eq!(fences.len(), granted.len(), "a fence was granted twice");
    assert!(done.len() > ROUNDS, "only {} tasks were done", done.len());
    for (task, fence) in done {
        let again = granted.iter().find(|(other, later)| other == task && later > fence);
        assert_eq!(again, None, "task {task} ran again after it was done with fence {fence}");
        let answer = until_within(DETECTION_TIMEOUT, "a leader", || {
            Some(claim(data, *task, "take", 1)).filter(|code| *code != Err("no_majority".into()))
        });
        assert_eq!(answer, Err("done".into()), "task {task}");
    }
}

#[test]
#[ignore = "make compat"]
fn a_mesh_with_invitations_loses_nothing() {
    let folder = Folder::new();
    let member = |i: usize, args: &[&str], binary: Binary| {
        Node::member(&folder.path(NAMES[i]), args, &mut binary())
    };
    let first = |i: usize, args: &[&str]| {
        member(i, &[args, &["--name", NAMES[i], "--bind", "127.0.0.1:0"]].concat(), last_release)
    };
    let (ada, greeting) = first(0, &["up"]);
    let [cat, eve] =
        [1, 2].map(|i| first(i, &["join", greeting["invitation"].as_str().unwrap()]).0);
    // The folder keeps the address.
    upgrade([ada, cat, eve], [0, 1, 2], |i, _| member(i, &["up"], command).0, await_new_version);
}

#[test]
#[ignore = "make compat"]
fn a_mesh_with_certificates_loses_nothing() {
    let folder = Folder::new();
    let run = |line: &str| {
        let output = last_release().args(line.split(' ')).current_dir(folder.root()).finish();
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
        text(&output.stdout).trim().to_owned()
    };
    let (key, file) = (run("cert ca --dir ca"), folder.at("ca/ca.crt"));
    let config = format!("mesh:\n  admission: ca\n  admission_key: {key}\n  ca_file: {file}\n");
    let config = folder.write("mesh.yaml", &config);
    for name in NAMES {
        let id = run(&format!("keygen --data-dir {name}"));
        run(&format!("cert issue {id} -c mesh.yaml --dir ca --out {name}/node.crt"));
    }
    let start = |i: usize, more: &[&str], binary: Binary| {
        let args = [&["-c", &config, "--name", NAMES[i]], more].concat();
        Node::start_with(&folder.path(NAMES[i]), &args, &mut binary())
    };
    let ada = start(0, &["--bind", "127.0.0.1:0"], last_release);
    let seeded = ["--bind", "127.0.0.1:0", "--seeds", &ada.address];
    let [cat, eve] = [1, 2].map(|i| start(i, &seeded, last_release));
    run("leaders init --key ca/ca.key --data-dir ada");
    // The first leader is the last to be replaced.
    upgrade(
        [ada, cat, eve],
        [2, 1, 0],
        |i, at| start(i, &["--bind", at], command),
        await_new_version,
    );
}

/// The folders of 0.1.5 have the member bob. While he is offline, 0.1.6 stays at version 6.
#[test]
#[ignore = "make compat"]
#[cfg(target_os = "linux")]
fn a_mesh_that_an_offline_member_keeps_at_version_6_loses_nothing() {
    use super::folders::{Unpacked, assert_holds_all_values, assert_holds_files_and_tasks};

    let old = Unpacked::since("7597a79f").next().unwrap();
    let start = |name: &str, args: &[&str], binary: Binary| {
        Node::named(&old.folder.path(name), name, args, &mut old.command_of(binary)).0
    };
    let ada = Member { node: start("ada", &["up"], last_release), binary: last_release };
    let invitation = ada.tell(&["invite"]);
    let [cat, eve] = [1, 2].map(|i| start(NAMES[i], &["join", invitation.trim()], last_release));
    await_that("three voters", || ada.has_three_voters());
    for node in [&ada.node, &cat, &eve] {
        assert_eq!(node.json(&["status"])["mesh_version"], 6);
    }

    let restart = |i: usize, address: &str| {
        Node::member(&old.folder.path(NAMES[i]), &["up", "--bind", address], &mut old.command()).0
    };
    // The first leader is the last to be replaced, so upgraded nodes meet a table of version 6.
    let nodes = upgrade([ada.node, cat, eve], [2, 1, 0], restart, |node| {
        node.tell(&["task", "add", "turns", "hello", "--key", "chat", "--timeout", "2m"]);
    });
    assert_holds_all_values(&nodes[0]);
    assert_holds_files_and_tasks(&nodes[0]);

    let bob = old.up("bob", Some(&nodes[0]));
    knhk_mesh_testkit::await_agreement(&[&bob, &nodes[0]]);
    assert_holds_all_values(&bob);
    nodes.iter().chain([&bob]).for_each(await_new_version);
}
