//! Agents compete for a few claims while nodes are cut off, killed and restarted without their
//! disks, and while holders sleep. A checker compares the times in which they believed that they
//! held a claim.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::transport::quic::faults::Conditions;
use knhk_mesh_core::rng::Rng;
use knhk_mesh_testkit::sized;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, address};
use super::{runs, seconds};

const NODES: usize = 5;
const TTL: Duration = Duration::from_secs(2);

/// A time in which an agent would have used its fence.
#[derive(Clone, Debug)]
struct Belief {
    name: String,
    fence: u64,
    from: Instant,
    until: Instant,
}

/// Mistakes that the checker has to find.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Bug {
    /// A holder does not count the time in which it slept.
    IgnoresSleep,
    /// A minority founds a group of its own.
    TwoGroups,
    /// Voters return with their old ids, and without their last votes and entries.
    ForgetfulVoters,
}

type History = Arc<Mutex<Vec<Belief>>>;

/// Returns two beliefs that overlap, or whose fences do not rise.
fn violation(mut history: Vec<Belief>) -> Option<Vec<Belief>> {
    history.sort_by(|a, b| (&a.name, a.from).cmp(&(&b.name, b.from)));
    let conflict = |a: &Belief, b: &Belief| a.until > b.from || a.fence >= b.fence;
    let mut pairs = history.windows(2).filter(|pair| pair[0].name == pair[1].name);
    pairs.find(|pair| conflict(&pair[0], &pair[1])).map(<[_]>::to_vec)
}

async fn agent(nodes: Arc<Mutex<Vec<Mesh>>>, mut rng: Rng, history: History, bug: Option<Bug>) {
    loop {
        sleep(rng.part_of(seconds(1))).await;
        let node = nodes.lock().unwrap()[rng.below(NODES as u32) as usize].clone();
        let name = format!("task {}", rng.below(3));
        let asked = Instant::now();
        let claimed = node.claim(&name, TTL).await;
        let took = asked.elapsed();
        assert!(took < seconds(1), "{claimed:?} came after {took:?}, not within a second");
        let Ok(mut claim) = claimed else { continue };
        let from = Instant::now();
        let mut until = from + claim.left();
        while rng.chance(0.5) && !claim.left().is_zero() {
            sleep(rng.part_of(TTL * 3 / 2)).await;
            if claim.renew().await.is_ok() || bug == Some(Bug::IgnoresSleep) {
                until = Instant::now() + claim.left();
            }
        }
        let fence = claim.fence();
        if rng.chance(0.7) {
            until = until.min(Instant::now());
            let _ = claim.release().await;
        } else {
            // The holder dies.
            std::mem::forget(claim);
        }
        history.lock().unwrap().push(Belief { name, fence, from, until });
    }
}

async fn fault(cluster: &mut Cluster, rng: &mut Rng, may_lose_disk: bool) {
    let [one, other] = [(); 2].map(|()| rng.below(NODES as u32) as usize);
    let group = cluster.nodes[one].leaders().pop().filter(|_| rng.chance(0.6));
    let victim = group.map_or(one, |group| cluster.leader_of(&group));
    match rng.below(5) {
        0 => cluster.net.cut([address(victim)], rng.chance(0.5)),
        1 => cluster.net.cut([address(victim), address(other)], false),
        // The victim is heard, but hears nothing.
        2 => cluster.net.cut((0..NODES).filter(|&i| i != victim).map(address), true),
        _ => {
            cluster.kill(victim).await;
            sleep(rng.part_of(seconds(2))).await;
            return cluster.restart(victim, !may_lose_disk).await;
        }
    }
    sleep(rng.part_of(seconds(5))).await;
    cluster.net.heal();
}

/// Restarts all nodes. Returns their logs, and overwrites them with `older` ones.
async fn exchange_logs(cluster: &mut Cluster, older: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut logs = Vec::new();
    for i in 0..NODES {
        cluster.kill(i).await;
        let file = cluster.folder.path().join(format!("{i}/leaders.redb"));
        logs.push(std::fs::read(&file).unwrap_or_default());
        if let Some(log) = older.get(i).filter(|log| !log.is_empty()) {
            std::fs::write(file, log).unwrap();
        }
    }
    for i in 0..NODES {
        cluster.restart(i, true).await;
    }
    logs
}

async fn history(seed: u64, bug: Option<Bug>) -> Vec<Belief> {
    let mut rng = Rng::new(seed);
    // The faults may begin while the group grows.
    let mut cluster = Cluster::new("aaaaa", NODES, seed).await;
    let jitter = rng.part_of(Duration::from_millis(30));
    cluster.net.set_conditions(Conditions { jitter, loss: 0.01, ..Conditions::default() });
    let nodes = Arc::new(Mutex::new(cluster.nodes.clone()));
    let history = History::default();
    let mut agents = JoinSet::new();
    for _ in 0..6 {
        agents.spawn(agent(nodes.clone(), Rng::new(rng.next_u64()), history.clone(), bug));
    }
    let mut logs = Vec::new();
    for round in 0..if bug.is_some() { 4 } else { 8 } {
        sleep(rng.part_of(seconds(3))).await;
        match (bug, round) {
            (Some(Bug::ForgetfulVoters), 2 | 3) => {
                logs = exchange_logs(&mut cluster, &logs).await;
                nodes.lock().unwrap().clone_from(&cluster.nodes);
                sleep(seconds(8)).await;
            }
            (Some(Bug::TwoGroups), 2) => {
                cluster.net.cut([address(4)], false);
                sleep(seconds(1)).await;
                cluster.nodes[4].recover_leaders(None).await.unwrap();
                sleep(seconds(10)).await;
            }
            _ => fault(&mut cluster, &mut rng, round == 5).await,
        }
        nodes.lock().unwrap().clone_from(&cluster.nodes);
    }
    assert!(agents.try_join_next().is_none(), "an agent failed");
    agents.shutdown().await;
    if bug.is_none() {
        cluster.complete(0, None, 3).await;
    }
    for node in &cluster.nodes {
        node.close().await;
    }
    history.lock().unwrap().clone()
}

#[tokio::test(start_paused = true)]
async fn two_fences_of_a_claim_are_never_valid_at_once() {
    let mut fences = 0;
    for seed in 0..runs("HISTORIES", sized(1, 4)) {
        let history = history(seed, None).await;
        fences += history.len();
        println!("seed {seed}: {fences} fences so far");
        assert!(history.len() > 5);
        let found = violation(history);
        assert!(found.is_none(), "{found:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_checker_finds_planted_bugs() {
    'bugs: for bug in [Bug::IgnoresSleep, Bug::TwoGroups, Bug::ForgetfulVoters] {
        for seed in 0..5 {
            if violation(history(seed, Some(bug)).await).is_some() {
                continue 'bugs;
            }
        }
        panic!("{bug:?} was not found");
    }
}
