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

use super::{Binary, last_release, protocol_of};
use crate::common::{Connection, set};

const NAMES: [&str; 3] = ["ada", "bob", "eve"];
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
    nodes: BTreeMap<usize, Node>,
    id: Value,
    /// The protocol version before the upgrade.
    old_version: u64,
    upgraded: BTreeSet<usize>,
    /// The queue, the id and the body of each task.
    tasks: Vec<[String; 3]>,
    steps: usize,
}

impl Mesh {
    /// Checks what has to hold at every moment.
    fn examine(&self) {
        for (i, node) in &self.nodes {
            let status = ask(&node.data, Request::new(Method::GET, "/v1/status")).unwrap();
            assert_eq!(status["mesh"], self.id);
            if self.upgraded.contains(i) && self.upgraded.len() < NAMES.len() {
                assert_eq!(
                    status["mesh_version"], self.old_version,
                    "it moved too early: {status}"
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
    /// The commands of the two releases take turns, so each meets nodes of both.
    fn pass_tasks(&mut self) {
        self.steps += 1;
        for (i, node) in &self.nodes {
            let binary: Binary =
                if (self.steps + i).is_multiple_of(2) { last_release } else { command };
            do_tasks(binary, node, NAMES[(i + 2) % 3]);
        }
        for (i, node) in &self.nodes {
            let binary: Binary =
                if (self.steps / 2 + i).is_multiple_of(2) { last_release } else { command };
            for repeats in [1, 2_000] {
                let (queue, id) = (NAMES[*i], format!("t{}", self.tasks.len()));
                let body = format!("{id} of {queue};").repeat(repeats);
                tell(binary, node, &["task", "add", queue, &body, "--id", &id]);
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

/// Runs a command of `binary` at `node`, and returns what it printed.
fn tell(binary: Binary, node: &Node, args: &[&str]) -> String {
    let output = binary().env("KNHK_MESH_DATA_DIR", &node.data).args(args).finish();
    assert!(output.status.success(), "{:?}: {}", &args[..3], text(&output.stderr));
    text(&output.stdout)
}

fn do_tasks(binary: Binary, node: &Node, queue: &str) {
    tell(binary, node, &["work", queue, "--until-empty", "--", "sh", "-c", "seq 9000; cat"]);
}

/// Replaces the nodes in this order. `start` starts a node again, at its address.
fn upgrade(nodes: [Node; 3], order: [usize; 3], start: impl Fn(usize, &str, Binary) -> Node) {
    // The new command has to work with the old nodes: it is installed while they run.
    await_that("three voters", || {
        nodes[0].json(&["leaders"])[0]["voters"].as_array().is_some_and(|all| all.len() == 3)
    });
    for node in &nodes {
        node.await_members(3);
        assert!(NAMES.iter().all(|name| node.tell(&["status"]).contains(name)));
        node.tell(&["peers"]);
    }
    let folders: [PathBuf; 3] = nodes.each_ref().map(|node| node.data.clone());
    let id = nodes[0].json(&["status"])["mesh"].clone();
    let (upgraded, tasks, steps) = Default::default();
    let (old_version, new_version) = (protocol_of(last_release), protocol_of(command));
    let nodes = (0..).zip(nodes).collect();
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
            let old = mesh.nodes.remove(&i).unwrap();
            let address = old.address.clone();
            if i == order[1] {
                old.kill();
            } else {
                old.tell(&["down"]);
                assert_eq!(old.exit_code(), Some(0));
            }
            mesh.let_work(&ledgers);
            mesh.nodes.insert(i, start(i, &address, command));
            mesh.upgraded.insert(i);
            mesh.let_work(&ledgers);
        }
        for node in mesh.nodes.values() {
            await_that("the new version", || node.json(&["status"])["mesh_version"] == new_version);
            let peers = node.json(&["peers"]);
            assert!((0..2).all(|at| peers[at]["protocol"] == new_version), "{peers}");
        }
        mesh.let_work(&ledgers);
    });
    let ledgers = ledgers.map(|ledger| ledger.into_inner().unwrap());
    await_that("equal roots", || {
        BTreeSet::from_iter(mesh.nodes.values().map(|node| node.tell(&["digest"]))).len() == 1
    });
    for (i, ledger) in ledgers.iter().enumerate() {
        mesh.nodes.values().for_each(|node| assert_has_writes(node, i, ledger));
        assert_has_mail(&mesh.nodes[&((i + 1) % 3)], ledger);
    }
    assert_done_tasks_stay_done(&folders[order[0]], &ledgers);
    mesh.assert_has_results();
    mesh.examine();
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
    let [bob, eve] =
        [1, 2].map(|i| first(i, &["join", greeting["invitation"].as_str().unwrap()]).0);
    // The folder keeps the address.
    upgrade([ada, bob, eve], [0, 1, 2], |i, _, binary| member(i, &["up"], binary).0);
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
    let [bob, eve] = [1, 2].map(|i| start(i, &seeded, last_release));
    run("leaders init --key ca/ca.key --data-dir ada");
    // The first leader is the last to be replaced.
    upgrade([ada, bob, eve], [2, 1, 0], |i, at, binary| start(i, &["--bind", at], binary));
}
