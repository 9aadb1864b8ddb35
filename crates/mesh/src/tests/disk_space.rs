//! Voters whose disks are nearly full (ADR 0136).

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh_base::simulation::injected;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::time::WallMs;
use tokio::time::{Instant, sleep};

use crate::clock::WallClock;
use crate::tasks::{NewTask, TaskError};
use crate::transport::quic::faults::Network;
use crate::{Mesh, TransportKind};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// A node for each letter, which names its region.
async fn start_in(regions: &str) -> (Network, Vec<Mesh>) {
    let net = Network::in_memory(1);
    net.set_one_way(|_, _, _| MS);
    let clock = WallClock::virtual_from(WallMs(1_800_000_000_000));

    let mut nodes: Vec<Mesh> = Vec::new();
    for (i, region) in regions.chars().enumerate() {
        let node = Mesh::builder().transport(TransportKind::QuicOver(net.of_node(i)));
        let node = node.clock(clock.clone()).random_seed(i as u64).region(region.to_string());
        nodes.push(node.seeds(nodes.first().map(Mesh::local_addr)).join().await.unwrap());
    }

    nodes[0].init_leaders(None).await.unwrap();
    sleep(20 * SECOND).await;
    (net, nodes)
}

/// Three voters, of which the first leads.
async fn start() -> (Network, Vec<Mesh>) {
    let (net, nodes) = start_in("aaa").await;
    assert_eq!((leader(&nodes), nodes[0].leaders()[0].voters.len()), (0, 3));
    (net, nodes)
}

fn set_full(nodes: &[Mesh], is_full: bool) {
    for node in nodes {
        for scope in Scope::ALL {
            if let Some(voter) = node.inner.queues.leaders.voters.voter(scope) {
                voter.log.writes.is_nearly_full.store(is_full, Relaxed);
            }
        }
    }
}

fn leader_of(nodes: &[Mesh], region: Option<&str>) -> usize {
    let groups = nodes[0].leaders();
    let group = groups.iter().find(|group| group.region.as_deref() == region).unwrap();
    nodes.iter().position(|node| node.node_id() == group.leader).unwrap()
}

fn leader(nodes: &[Mesh]) -> usize {
    leader_of(nodes, None)
}

async fn add(node: &Mesh) -> Result<(), TaskError> {
    node.queue("q").add(NewTask::new("body")).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn a_full_leader_hands_over_to_the_only_voter_with_space_and_no_claim_fails() {
    for (full, with_space) in [(1, 2), (2, 1)] {
        let (_net, nodes) = start().await;
        set_full(&nodes[..1], true);
        set_full(&nodes[full..=full], true);
        assert!(matches!(add(&nodes[1]).await, Err(TaskError::DiskFull)));

        let began = Instant::now();
        while leader(&nodes) == 0 {
            assert!(began.elapsed() < 20 * SECOND);
            nodes[1].claim("job", 30 * SECOND).await.unwrap().release().await.unwrap();
            sleep(200 * MS).await;
        }

        sleep(SECOND).await;
        assert_eq!(leader(&nodes), with_space);
        add(&nodes[0]).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_is_full_only_for_moments_causes_no_transfer() {
    let (_net, nodes) = start().await;
    let before = nodes[0].leaders();

    for is_full in [true, false, true, false] {
        set_full(&nodes[..1], is_full);
        sleep(7 * SECOND).await;
    }
    assert_eq!(nodes[0].leaders(), before);
}

#[tokio::test(start_paused = true)]
async fn among_full_disks_the_leader_stays_and_then_follows_the_space() {
    let (_net, nodes) = start().await;
    set_full(&nodes, true);
    for _ in 0..40 {
        sleep(SECOND).await;
        assert_eq!(leader(&nodes), 0);
        assert!(matches!(add(&nodes[2]).await, Err(TaskError::DiskFull)));
    }

    for with_space in [1, 0, 2] {
        set_full(&nodes, true);
        set_full(&nodes[with_space..=with_space], false);
        sleep(20 * SECOND).await;
        assert_eq!(leader(&nodes), with_space);
        add(&nodes[2]).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_leader_hands_over_while_the_third_voter_is_offline() {
    let (net, nodes) = start().await;
    net.kill(nodes[2].local_addr());
    nodes[2].crash().await;
    set_full(&nodes[..1], true);

    sleep(20 * SECOND).await;
    assert_eq!(leader(&nodes), 1);
    add(&nodes[0]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slow_voter_takes_over_and_gives_nothing_back_to_full_ones() {
    let (net, nodes) = start().await;
    net.set_one_way(|from, to, _| if from == 2 || to == 2 { 50 * MS } else { MS });
    injected::set_lag(nodes[2].node_id().0, 300 * MS);
    set_full(&nodes[..2], true);

    sleep(20 * SECOND).await;
    for _ in 0..45 {
        assert_eq!(leader(&nodes), 2);
        sleep(SECOND).await;
    }
    add(&nodes[0]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_laptop_leads_only_while_both_always_on_voters_are_full() {
    let net = Network::in_memory(1);
    net.set_one_way(|_, _, _| MS);
    let clock = WallClock::virtual_from(WallMs(1_800_000_000_000));
    let folders = [0, 1, 2].map(|_| tempfile::TempDir::new().unwrap());
    let mut nodes: Vec<Mesh> = Vec::new();
    for (i, folder) in folders.iter().enumerate() {
        let node = Mesh::builder().transport(TransportKind::QuicOver(net.of_node(i)));
        let node = node.clock(clock.clone()).data_dir(folder.path()).always_on(i < 2);
        nodes.push(node.seeds(nodes.first().map(Mesh::local_addr)).join().await.unwrap());
    }
    nodes[0].init_leaders(None).await.unwrap();
    sleep(30 * SECOND).await;

    // Each step has the nodes with a full disk, and the one that has to get and keep the lead.
    for (full, wanted) in [(0..1, 1), (0..2, 2), (1..2, 0)] {
        set_full(&nodes, false);
        set_full(&nodes[full], true);
        sleep(30 * SECOND).await;
        for _ in 0..30 {
            assert_eq!(leader(&nodes), wanted);
            sleep(SECOND).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_full_leader_of_a_region_hands_over() {
    let (_net, nodes) = start_in("aaab").await;
    let group = nodes[0].leaders().remove(1);
    assert_eq!((group.region.as_deref(), group.voters.len()), (Some("a"), 3));

    let full = leader_of(&nodes, Some("a"));
    set_full(&nodes[full..=full], true);
    sleep(20 * SECOND).await;

    assert_ne!(leader_of(&nodes, Some("a")), full);
    nodes[0].region().queue("q").add(NewTask::new("body")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_full_single_voter_refuses_tasks_until_it_has_space() {
    let (_net, nodes) = start_in("aa").await;
    set_full(&nodes[..1], true);
    sleep(20 * SECOND).await;
    assert!(matches!(add(&nodes[1]).await, Err(TaskError::DiskFull)));

    set_full(&nodes[..1], false);
    add(&nodes[1]).await.unwrap();
    assert_eq!(leader(&nodes), 0);
}
