//! Kills one of three processes with `kill -9` again and again while they write. Now and then all
//! are killed, and one of them loses its folder. All acknowledged writes exist afterwards, no
//! increment counts twice, and no key is convicted. `make kill-loop ROUNDS=200` runs more rounds
//! and prints figures.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::common::{Connection, set};
use knhk_mesh_core::rng::Rng;
use knhk_mesh_gateway::{Change, Method, Request};
use knhk_mesh_testkit::{Folder, Node, StopOnDrop, sized, until, until_within};
use serde_json::Value;

const NODES: usize = 3;
/// The number of keys that a writer sets in turn.
const KEYS: u64 = 40;
/// How long the nodes may take to agree after the last start.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// After this many rounds a folder is lost.
const ROUNDS_PER_FOLDER: u64 = 50;
/// The records of others are on disk this long after they arrived.
const FLUSH_DELAY: Duration = Duration::from_millis(500);

/// What a writer knows about its writes.
#[derive(Default)]
struct Ledger {
    /// The last value that was written.
    value: u64,
    /// Increments of the node's counter: acknowledged ones, and those without an answer.
    counted: u64,
    in_doubt: u64,
    /// For each key, the newest acknowledged value and the newest requested one.
    newest: BTreeMap<u64, (u64, u64)>,
    refused: u64,
}

/// Writes to the node at `data` until it is told to stop, also while the node restarts.
fn write(data: &Path, name: usize, stop: &AtomicBool, ledger: &mut Ledger) {
    while !stop.load(Ordering::Relaxed) {
        let Some(mut connection) = Connection::open(data) else {
            std::thread::sleep(Duration::from_millis(2));
            continue;
        };
        while !stop.load(Ordering::Relaxed) {
            ledger.value += 1;
            let value = ledger.value;
            let key = value % KEYS;
            let entry = ledger.newest.entry(key).or_default();
            let is_incr = value.is_multiple_of(2);
            let request = if is_incr {
                let change = Change::Increment(1);
                Request::named(Method::POST, "/v1/keys", &format!("hits/{name}")).json(&change)
            } else {
                set(&format!("k/{name}/{key}"), &value.to_string())
            };
            let answer = connection.ask(request, Duration::from_secs(20));
            let lost = ["unreachable", "timeout"].map(|code| Err(code.to_owned()));
            match &answer {
                Ok(_) if is_incr => ledger.counted += 1,
                Ok(_) => *entry = (value, value),
                // Without an answer, the write may have happened.
                answer if lost.contains(answer) && is_incr => ledger.in_doubt += 1,
                answer if lost.contains(answer) => entry.1 = value,
                Err(_) => ledger.refused += 1,
            }
            if lost.contains(&answer) {
                break;
            }
        }
    }
}

fn figure(node: &Node, key: &str) -> u64 {
    node.get(key).map_or(0, |text| text.parse().unwrap())
}

struct Loop {
    folders: Vec<PathBuf>,
    addresses: Vec<String>,
    nodes: Vec<Option<Node>>,
    incarnations: Vec<u64>,
}

impl Loop {
    fn new(folder: &Folder) -> Loop {
        let folders: Vec<PathBuf> = (0..NODES).map(|i| folder.path(&format!("{i}"))).collect();
        let mut nodes: Vec<Option<Node>> = Vec::new();
        for data in &folders {
            let seeds = nodes.first().and_then(Option::as_ref).map(|node| node.address.clone());
            let more: Vec<&str> = seeds.iter().flat_map(|seed| ["--seeds", seed]).collect();
            nodes.push(Some(Node::start(data, &more)));
        }
        let all = nodes.iter().flatten();
        let addresses = all.clone().map(|node| node.address.clone()).collect();
        all.for_each(|node| node.await_members(NODES as u64));
        Loop { folders, addresses, nodes, incarnations: vec![0; NODES] }
    }

    /// Kills a node, restarts it at its address, and checks it.
    fn round(&mut self, rng: &mut Rng) -> Duration {
        let victim = rng.below(NODES as u32) as usize;
        std::thread::sleep(Duration::from_millis(u64::from(rng.below(250))));
        self.nodes[victim].take().unwrap().kill();
        std::thread::sleep(Duration::from_millis(u64::from(rng.below(150))));
        let started = Instant::now();
        // Half of the nodes start without seeds, and have to remember their peers.
        let seed = rng.chance(0.5).then(|| (victim + 1 + rng.below(2) as usize) % NODES);
        self.start(victim, seed);
        started.elapsed()
    }

    fn start(&mut self, i: usize, seed: Option<usize>) {
        let bind = self.addresses[i].clone();
        let seeds = seed.iter().flat_map(|&seed| ["--seeds", &self.addresses[seed]]);
        let more: Vec<&str> = ["--bind", &bind].into_iter().chain(seeds).collect();
        let node = Node::start(&self.folders[i], &more);
        let status = until("it is ready", || {
            let status = node.json(&["status"]);
            assert_ne!(status["state"], "convicted", "{status}");
            (status["state"] == "ready").then_some(status)
        });
        let incarnation = status["incarnation"].as_u64().unwrap();
        assert!(incarnation > self.incarnations[i], "an incarnation is used once");
        self.incarnations[i] = incarnation;
        self.nodes[i] = Some(node);
    }

    /// Waits until all nodes hold the same records.
    fn agree(&self) -> Duration {
        let agreeing = Instant::now();
        until_within(AGREEMENT_TIMEOUT, "equal digests", || {
            let nodes = self.nodes.iter().flatten();
            let digests: Vec<String> = nodes.map(|node| node.tell(&["digest"])).collect();
            digests.iter().all(|digest| *digest == digests[0]).then_some(())
        });
        agreeing.elapsed()
    }

    /// Kills all nodes and destroys the folder of one. Each of the others still has everything. A
    /// new node takes the place of the lost one.
    fn lose_a_folder(&mut self, rng: &mut Rng, ledgers: &[Ledger]) {
        std::thread::sleep(FLUSH_DELAY);
        self.nodes.iter_mut().flat_map(Option::take).for_each(Node::kill);
        let lost = rng.below(NODES as u32) as usize;
        std::fs::remove_dir_all(&self.folders[lost]).unwrap();
        let rest = [(lost + 1) % NODES, (lost + 2) % NODES];
        for i in rest {
            self.start(i, None);
            self.check(ledgers);
            self.nodes[i].take().unwrap().kill();
        }
        rest.iter().for_each(|&i| self.start(i, None));
        self.incarnations[lost] = 0;
        self.start(lost, Some(rest[0]));
        self.agree();
    }

    /// Checks that every running node shows what was acknowledged.
    fn check(&self, ledgers: &[Ledger]) {
        for node in self.nodes.iter().flatten() {
            let status = node.json(&["status"]);
            assert_eq!(status["state"], "ready", "{status}");
            assert_eq!(status["refused"]["messages"]["convicted"], Value::Null, "{status}");
            assert_eq!(status["others_error"], Value::Null, "{status}");
            for (name, ledger) in ledgers.iter().enumerate() {
                let shown = figure(node, &format!("hits/{name}"));
                let most = ledger.counted + ledger.in_doubt;
                let counted = ledger.counted;
                assert!((counted..=most).contains(&shown), "{shown} of {counted}..={most}");
                for (key, (stored, asked)) in &ledger.newest {
                    let shown = figure(node, &format!("k/{name}/{key}"));
                    let fits = shown == *stored || (*stored..=*asked).contains(&shown);
                    assert!(fits, "{key}: {shown}");
                }
            }
        }
    }
}

#[test]
fn no_kill_loses_an_acknowledged_write_or_counts_one_twice() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let rounds = number("KILL_ROUNDS").unwrap_or(sized(2, 6));
    let seed = number("KILL_SEED").unwrap_or(1);
    let folder = Folder::new();
    let mut mesh = Loop::new(&folder);
    let mut rng = Rng::new(seed);
    let begin = Instant::now();
    let mut ledgers: Vec<Ledger> = (0..NODES).map(|_| Ledger::default()).collect();
    let mut back: Vec<Duration> = Vec::new();
    let mut agreed = Duration::ZERO;
    while back.len() < rounds as usize {
        let stop = AtomicBool::new(false);
        let now = ROUNDS_PER_FOLDER.min(rounds - back.len() as u64);
        let folders = mesh.folders.clone();
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(&stop);
            for (name, (data, ledger)) in folders.iter().zip(&mut ledgers).enumerate() {
                let stop = &stop;
                scope.spawn(move || write(data, name, stop, ledger));
            }
            back.extend((0..now).map(|_| mesh.round(&mut rng)));
        });
        agreed = agreed.max(mesh.agree());
        mesh.check(&ledgers);
        mesh.lose_a_folder(&mut rng, &ledgers);
    }
    let took = begin.elapsed();
    back.sort_unstable();
    let sum = |of: fn(&Ledger) -> u64| ledgers.iter().map(of).sum::<u64>();
    let ms = |time: Option<&Duration>| time.map_or(0, Duration::as_millis);
    println!(
        "{rounds} rounds in {:.0} s (seed {seed}): {} increments acknowledged, {} in doubt, {} \
         refused; ready again after p50 {} ms, max {} ms; all agreed within {} ms",
        took.as_secs_f64(),
        sum(|ledger| ledger.counted),
        sum(|ledger| ledger.in_doubt),
        sum(|ledger| ledger.refused),
        ms(back.get(back.len() / 2)),
        ms(back.last()),
        agreed.as_millis(),
    );
}
