//! Whole nodes, with TLS and QUIC, on a network in memory under virtual time. The figures do not
//! depend on the machine, and one seed gives one trace.
//!
//! `CHAOS_NODES` (12, at most 1,000) sets the size and `CHAOS_SEED` (1) the seed.
#![allow(clippy::print_stdout, reason = "figures for whoever runs it with --nocapture")]

mod flood;
mod mass_failure;
mod rest;
mod swarm;

use std::time::Duration;

use knhk_mesh::admission::Denial;
use knhk_mesh::config::{Config, Delivery, Detect};
use knhk_mesh::identity::{Keypair, Signer};
use knhk_mesh::transport::quic::faults::{Conditions, Trace};
use knhk_mesh::{Identity, WriteError};
use knhk_mesh_core::node::Phase;
use knhk_mesh_core::partition::PartitionStatus;
use knhk_mesh_testkit::START;
use swarm::{FINE, Swarm, rounds, run};
use tokio::time::sleep;

const LOSSY: Conditions = Conditions { loss: 0.3, ..FINE };
/// Writes that are measured.
const WRITES: usize = 5;
/// Time after which the rounds have backed off.
const BACKOFF_TIME: Duration = Duration::from_millis(1_500);

fn number(name: &str, otherwise: usize) -> usize {
    std::env::var(name).map_or(otherwise, |text| text.parse().unwrap())
}

fn nodes() -> usize {
    number("CHAOS_NODES", 12).clamp(10, 1_000)
}

fn seed() -> u64 {
    number("CHAOS_SEED", 1) as u64
}

/// Rounds in which an update has to reach every node.
fn bound(nodes: usize) -> u32 {
    nodes.next_power_of_two().ilog2() + 3
}

/// How many rounds each of several writes takes in an idle mesh.
async fn spreads(swarm: &mut Swarm, conditions: Conditions) -> Vec<u32> {
    swarm.net.set_conditions(conditions);
    let all: Vec<usize> = (0..swarm.nodes.len()).collect();
    let mut rounds = Vec::new();
    for write in 0..WRITES {
        sleep(BACKOFF_TIME).await;
        rounds.push(swarm.spread(write * 7 % all.len(), &all).await);
    }
    rounds
}

/// Measures one mesh without loss, and then with 30 % of all datagrams lost.
async fn with_and_without_loss(delivery: Delivery) -> [Vec<u32>; 2] {
    let mut swarm = Swarm::gather(nodes(), seed(), delivery).await;
    let fine = spreads(&mut swarm, FINE).await;
    let lossy = spreads(&mut swarm, LOSSY).await;
    println!("{delivery:?}: rounds {fine:?}, with 30 % loss {lossy:?}, {:?}", swarm.net.trace());
    [fine, lossy]
}

fn sum(rounds: &[u32]) -> u32 {
    rounds.iter().sum()
}

#[test]
fn with_a_third_of_the_datagrams_lost_the_rounds_alone_need_at_most_twice_the_bound() {
    let [fine, lossy] = run(with_and_without_loss(Delivery::RoundsOnly));
    assert!(fine.iter().all(|rounds| *rounds <= bound(nodes())), "{fine:?}");
    assert!(lossy.iter().all(|rounds| *rounds <= 2 * bound(nodes())), "{lossy:?}");
    // It is about twice as many as without loss; a part of a round counts as a round.
    assert!(sum(&lossy) <= 3 * sum(&fine), "{fine:?}, {lossy:?}");
}

#[test]
fn with_a_third_of_the_datagrams_lost_every_update_is_everywhere_within_the_bound() {
    let [fine, lossy] = run(with_and_without_loss(Delivery::TreeAndRounds));
    assert!(fine.iter().all(|rounds| *rounds == 1), "{fine:?}: the tree needs no round");
    assert!(lossy.iter().all(|rounds| *rounds <= bound(nodes())), "{lossy:?}");
}

#[test]
fn two_halves_notice_that_they_are_cut_go_on_and_are_one_again_after_the_heal() {
    run(async {
        let mut swarm = Swarm::watchful(nodes(), seed()).await;
        sleep(Duration::from_secs(2)).await;
        // A new member counts as reachable until its first link, so the 1 s needs all links.
        if nodes() <= 64 {
            let linked = swarm.every("all are linked", |status| status.links == nodes() - 1).await;
            assert!(linked <= Duration::from_secs(10), "{linked:?}");
        }
        swarm.cut(|at| at % 2 == 0);
        let healthy = |status: &knhk_mesh_core::node::Status| {
            status.partition == PartitionStatus::Healthy && status.mode.name() == "available"
        };
        let noticed = swarm.every("all notice", |status| !healthy(status)).await;
        sleep(Duration::from_secs(10)).await;
        let (even, odd): (Vec<_>, Vec<_>) = (0..swarm.nodes.len()).partition(|at| at % 2 == 0);
        let apart = [swarm.spread(0, &even).await, swarm.spread(1, &odd).await];
        swarm.net.heal();
        let agreed = swarm.agreed().await;
        let healed = agreed + swarm.every("all are healthy", healthy).await;
        println!("cut: noticed {noticed:?}, halves {apart:?} rounds, one {agreed:?}, {healed:?}");
        let second = Duration::from_secs(if nodes() <= 64 { 1 } else { 10 });
        assert!(noticed <= second, "{noticed:?}");
        assert!(apart.iter().all(|rounds| *rounds <= bound(nodes())), "{apart:?}");
        assert!(healed <= 5 * second, "{healed:?}");
    });
}

/// A growing mesh watches only a sample for 5 s, and a node sees the start and the end of that time
/// up to 0.5 s late. The other members then get 5 s for their first link, and detection takes 1 s.
#[test]
fn a_cut_while_the_mesh_forms_is_noticed_within_twelve_seconds() {
    run(async {
        let size = nodes().clamp(30, 64);
        let swarm = Swarm::watchful(size, seed()).await;
        let mut links = 0;
        for node in &swarm.nodes {
            links += node.status().await.unwrap().links;
        }
        assert!(links < size * (size - 1), "the mesh has formed already");

        swarm.cut(|at| at % 2 == 0);
        let noticed =
            swarm.every("all notice", |status| status.partition != PartitionStatus::Healthy).await;
        println!("cut while {size} nodes form a mesh: noticed {noticed:?}");
        assert!(noticed <= Duration::from_secs(12), "{noticed:?}");
    });
}

#[test]
fn denials_of_both_sides_of_a_cut_are_in_force_everywhere_after_the_heal() {
    run(async {
        let operator = Keypair::from_secret(&[9; 32]);
        let mut config = Config { detect: Detect::Auto, ..Config::default() };
        config.genesis.admission_key = Some(operator.node_id());
        let mut swarm = Swarm::configured(10, seed(), config).await;
        swarm.cut(|at| at < 5);
        // Two machines use the key of the operator, and each denies a node of the other side.
        let mut denied = Vec::new();
        for (at, node) in [(0, 8), (9, 3)] {
            let node = swarm.nodes[node].node_id();
            let denial = Denial::sign(&operator, &swarm.nodes[at].mesh_id(), node, START);
            assert!(swarm.nodes[at].deny(denial).await.unwrap());
            denied.push(node);
        }
        sleep(Duration::from_secs(3)).await;
        swarm.net.heal();
        let outside = [swarm.nodes.remove(8), swarm.nodes.remove(3)];
        let agreed = swarm.agreed().await;
        println!("both denials are everywhere {agreed:?} after the heal");
        denied.sort_unstable();
        for node in &swarm.nodes {
            let denials = node.denials().await.unwrap();
            assert!(denials.iter().map(|denial| denial.node).eq(denied.iter().copied()));
            assert!(node.links().await.unwrap().iter().all(|link| !denied.contains(&link.node)));
        }
        sleep(Duration::from_secs(30)).await;
        for node in outside {
            assert_eq!(node.status().await.unwrap().phase, Phase::Denied);
        }
    });
}

#[test]
fn after_a_third_of_the_nodes_crashed_the_others_continue_and_admit_new_ones() {
    run(async {
        let mut swarm = Swarm::watchful(nodes(), seed()).await;
        sleep(Duration::from_secs(2)).await;
        // As many as the quorum allows, among them the seeds of all others.
        let dead = (nodes() - 1) / 3;
        (0..dead).for_each(|at| swarm.kill(at));
        let left: Vec<usize> = (0..swarm.nodes.len()).collect();
        let at_once = swarm.spread(1, &left).await;
        sleep(Duration::from_secs(10)).await;
        for _ in 0..5 {
            swarm.join().await;
        }
        swarm.all_joined().await;
        let agreed = swarm.agreed().await;
        let all: Vec<usize> = (0..swarm.nodes.len()).collect();
        let later = swarm.spread(all.len() - 1, &all).await;
        println!("{dead} dead: {at_once} rounds, 5 more agree {agreed:?}, then {later} rounds");
        assert!(at_once.max(later) <= bound(nodes()));
        swarm.every("all have their quorum", |s| s.partition == PartitionStatus::Healthy).await;
    });
}

#[test]
fn reordered_datagrams_delay_convergence_but_do_not_prevent_it() {
    run(async {
        let swarm = Swarm::gather(nodes(), seed(), Delivery::TreeAndRounds).await;
        let wild = Duration::from_millis(80);
        swarm.net.set_conditions(Conditions { delay: wild / 2, jitter: wild, ..FINE });
        let before = swarm.net.trace().overtaking;
        let all: Vec<usize> = (0..swarm.nodes.len()).collect();
        for write in 0..20 {
            let writer = &swarm.nodes[write % all.len()];
            writer.set("contested", format!("{write}")).await.unwrap();
            writer.incr("counted", 1).await.unwrap();
        }
        let agreed = swarm.agreed().await;
        let overtaking = swarm.net.trace().overtaking - before;
        println!("wild: agreed {agreed:?}, {overtaking} datagrams overtook others");
        assert!(overtaking > 100, "{overtaking}");
        assert!(rounds(agreed) <= 2 * bound(nodes()), "{agreed:?}");
        for node in &swarm.nodes {
            assert_eq!(node.counter("counted").await.unwrap(), Some(20));
        }
    });
}

/// A run with loss, a cut, deaths, a new node and many writes.
async fn everything(seed: u64) -> Trace {
    let mut swarm = Swarm::gather(12, seed, Delivery::TreeAndRounds).await;
    swarm.net.set_conditions(Conditions { jitter: Duration::from_millis(40), ..LOSSY });
    for (write, node) in swarm.nodes.iter().enumerate().take(10) {
        node.set("contested", format!("{write}")).await.unwrap();
    }
    swarm.cut(|at| at < 5);
    sleep(Duration::from_secs(3)).await;
    swarm.net.heal();
    (0..2).for_each(|at| swarm.kill(at));
    swarm.join().await;
    sleep(Duration::from_secs(2)).await;
    swarm.net.set_conditions(FINE);
    swarm.agreed().await;
    swarm.net.trace()
}

#[test]
fn one_seed_gives_one_trace_and_another_seed_another() {
    let [once, twice, other] = [seed(), seed(), seed() + 1].map(|seed| run(everything(seed)));
    println!("{once:?}");
    assert!(once.lost > 100 && once.cut > 100 && once.overtaking > 100, "{once:?}");
    assert_eq!(once, twice);
    assert_ne!(once.hash, other.hash);
}

#[test]
fn the_newer_of_two_processes_with_one_key_stops_before_they_fork_it() {
    run(async {
        let mut swarm = Swarm::gather(10, seed(), Delivery::TreeAndRounds).await;
        let older = swarm.nodes.remove(5);
        older.set("mine", "old").await.unwrap();
        sleep(Duration::from_secs(15)).await;
        let younger = swarm.start(Identity::Existing(swarm.key(6)), 77).await;
        assert_eq!(younger.node_id(), older.node_id());
        sleep(Duration::from_secs(30)).await;
        assert_eq!(younger.status().await.unwrap().phase, Phase::KeyInUse);
        let refused = younger.set("mine", "again").await.err();
        assert_eq!(refused, Some(WriteError::KeyInUse));
        older.set("mine", "new").await.unwrap();
        swarm.nodes.push(older);
        sleep(Duration::from_secs(15)).await;
        swarm.agreed().await;
        for node in &swarm.nodes {
            let status = node.status().await.unwrap();
            assert_eq!((status.phase, status.members), (Phase::Ready, 10));
            assert_eq!(node.get("mine").await.unwrap().unwrap().value, "new");
        }
    });
}

#[test]
fn a_restarted_node_does_not_count_as_a_second_process() {
    run(async {
        let mut swarm = Swarm::gather(10, seed(), Delivery::TreeAndRounds).await;
        sleep(Duration::from_secs(15)).await;
        swarm.nodes[5].set("mine", "old").await.unwrap();
        sleep(Duration::from_millis(100)).await;
        swarm.kill(5);
        let again = swarm.start(Identity::Existing(swarm.key(6)), 77).await;
        again.set("mine", "new").await.unwrap();
        swarm.nodes.push(again);
        sleep(Duration::from_secs(15)).await;
        swarm.agreed().await;
        swarm.every("all write", |status| status.phase == Phase::Ready).await;
    });
}
