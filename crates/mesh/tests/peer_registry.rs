//! The peer registry follows the failure detector, in virtual time.

use std::collections::BTreeSet;
use std::time::Duration;

use knhk_mesh::config::Detect;
use knhk_mesh::identity::NodeId;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, Peer, Presence};
use knhk_mesh_testkit::refusals::{capture_warnings, take_lines};
use knhk_mesh_testkit::{DETECTION_TIMEOUT, eventually, invited, over, virtual_clock, within};
use tokio::time::sleep;

/// Starts one member for each entry of `regions`.
async fn start(regions: &[&str]) -> (Network, Vec<Mesh>) {
    let net = Network::in_memory(1);
    net.set_one_way(|_, _, _| Duration::from_millis(5));
    let clock = virtual_clock();
    let node = |i: usize| over(&net, i as u64).region(regions[i]).clock(clock.clone());

    let mut nodes = vec![node(0).found().join().await.unwrap()];
    for i in 1..regions.len() {
        nodes.push(invited(node(i), &nodes[0]).await);
    }
    sleep(Duration::from_secs(40)).await;
    (net, nodes)
}

async fn online_peers(node: &Mesh) -> BTreeSet<NodeId> {
    let members = node.member_states().await.unwrap().into_iter();
    members.filter(|it| !it.is_self && it.presence == Presence::Here).map(|it| it.id).collect()
}

async fn await_online(node: &Mesh, count: usize) {
    within(DETECTION_TIMEOUT, async || match online_peers(node).await.len() {
        online if online == count => Ok(()),
        online => Err(format!("{online} peers are online")),
    })
    .await;
}

fn ids(peers: Vec<Peer>) -> BTreeSet<NodeId> {
    peers.into_iter().map(|peer| peer.id).collect()
}

#[tokio::test(start_paused = true)]
async fn no_selection_returns_a_peer_that_is_shown_as_offline() {
    let (net, nodes) = start(&["local"; 5]).await;
    net.kill(nodes[4].local_addr());
    await_online(&nodes[0], 3).await;

    let online = online_peers(&nodes[0]).await;
    let registry = nodes[0].peer_registry();
    assert_eq!(registry.active_peer_count().await, Ok(3));
    for k in [3, 4, usize::MAX] {
        assert_eq!(ids(registry.get_nearest_peers(k).await.unwrap()), online);
        assert_eq!(ids(registry.get_random_peers(k).await.unwrap()), online);
        assert_eq!(ids(registry.get_hybrid_peers(k).await.unwrap()), online);
    }

    let mut drawn = BTreeSet::new();
    for _ in 0..50 {
        drawn.extend(ids(registry.get_random_peers(1).await.unwrap()));
    }
    assert_eq!(drawn, online);
}

#[tokio::test(start_paused = true)]
async fn pruning_removes_only_offline_peers_and_they_return_when_they_answer() {
    let (net, nodes) = start(&["us", "eu", "ap"].repeat(4)).await;
    for node in &nodes {
        let registry = node.peer_registry();
        assert_eq!(registry.active_peer_count().await, Ok(11));
        assert_eq!(registry.prune_stale_peers(Duration::ZERO).await, Ok(0));
    }

    // No observer reports the return of a member to other regions.
    let registry = nodes[0].peer_registry();
    net.cut([nodes[1].local_addr()], false);
    await_online(&nodes[0], 10).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(registry.prune_stale_peers(Duration::from_secs(3_600)).await, Ok(0));
    assert_eq!(registry.prune_stale_peers(Duration::from_secs(5)).await, Ok(1));
    assert_eq!(registry.get_peer(&nodes[1].node_id()).await, Ok(None));

    net.heal();
    await_online(&nodes[0], 11).await;
}

#[tokio::test(start_paused = true)]
async fn a_deregistered_peer_that_runs_returns_with_or_without_a_link() {
    let (_net, nodes) = start(&["us", "eu", "ap"].repeat(4)).await;
    assert!(nodes[11].links().await.unwrap().len() < 11);

    for node in [&nodes[0], &nodes[11]] {
        let registry = node.peer_registry();
        for peer in node.peers().await.unwrap() {
            registry.deregister_peer(&peer.id).await.unwrap();
            eventually(|| async { registry.get_peer(&peer.id).await.unwrap().is_some() }).await;
        }
        await_online(node, 11).await;
    }
    for (number, node) in nodes.iter().enumerate() {
        let claim = node.claim(&format!("lock-{number}"), Duration::from_secs(10)).await;
        assert!(claim.is_ok(), "node {number}: {claim:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn changing_a_setting_keeps_failure_detection() {
    capture_warnings();
    let net = Network::in_memory(1);
    let changed = over(&net, 0).name("ada").configure(|config| config.fanout = 5);
    let changed = changed.join().await.unwrap();
    assert!(changed.status().await.unwrap().reachable.is_some());
    assert_eq!(changed.name(), "ada");

    let asked = over(&net, 1).configure(|config| config.detect = Detect::Off);
    assert!(asked.join().await.unwrap().status().await.unwrap().reachable.is_none());
    assert_eq!(take_lines(), [""; 0]);
}
