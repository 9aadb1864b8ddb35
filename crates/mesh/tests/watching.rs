//! Watches of keys, and the directory of peers.

use std::time::Duration;

use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::quic::faults::{Conditions, Network};
use knhk_mesh::{Value, Watch, WatchError};
use knhk_mesh_testkit::{InTime, agree, eventually, on, over, swarm};

/// The next key that changed, and its value if that is a register.
async fn next(watch: &mut Watch) -> (String, Option<String>) {
    let change = watch.next().in_time().await.unwrap().unwrap();
    let text = |value| match value {
        Value::Lww(entry) => String::from_utf8(entry.value.to_vec()).unwrap(),
        other => format!("{other:?}"),
    };
    (change.key.to_string(), change.value.map(text))
}

fn shown(key: &str, value: &str) -> (String, Option<String>) {
    (key.into(), Some(value.into()))
}

#[tokio::test(start_paused = true)]
async fn own_and_foreign_changes_are_seen_after_the_merge_with_their_values() {
    let nodes = swarm(&MemoryHub::new(), 3).await;
    nodes[0].set("task/old", "0").await.unwrap();
    let mut watch = nodes[0].watch("task/").await.unwrap();
    nodes[0].set("task/own", "1").await.unwrap();
    assert_eq!(next(&mut watch).await, shown("task/own", "1"));
    nodes[1].set("note", "not watched").await.unwrap();
    nodes[2].set("task/foreign", "2").await.unwrap();
    assert_eq!(next(&mut watch).await, shown("task/foreign", "2"));
    nodes[0].delete("task/foreign").await.unwrap();
    assert_eq!(next(&mut watch).await, ("task/foreign".into(), None));
    let mut all = nodes[0].watch_with_existing("task/o").await.unwrap();
    nodes[0].set("task/own", "3").await.unwrap();
    assert_eq!(next(&mut all).await, shown("task/old", "0"));
    assert_eq!(next(&mut all).await, shown("task/own", "3"), "as it is now, and once");
}

#[tokio::test(start_paused = true)]
async fn a_slow_watch_reports_how_many_changes_it_missed_and_continues() {
    let nodes = swarm(&MemoryHub::new(), 2).await;
    let mut watch = nodes[0].watch("").await.unwrap();
    for i in 0..515 {
        nodes[0].incr(format!("a/{i}"), 1).await.unwrap();
        nodes[1].incr(format!("b/{i}"), 1).await.unwrap();
    }
    agree(&nodes).await;
    assert_eq!(watch.next().in_time().await, Some(Err(WatchError::Lagged(6))));
    for _ in 0..1_024 {
        assert_eq!(next(&mut watch).await.1, Some("Counter(1)".into()));
    }
    nodes[1].set("later", "seen").await.unwrap();
    assert_eq!(next(&mut watch).await, shown("later", "seen"));
}

#[tokio::test(start_paused = true)]
async fn the_directory_can_be_read_and_changed() {
    let nodes = swarm(&MemoryHub::new(), 5).await;
    let registry = nodes[0].peer_registry();
    // The region of a peer is known when its member record has arrived.
    eventually(|| async { registry.get_peers_by_region("local").await.unwrap().len() == 4 }).await;
    assert_eq!(registry.peer_count().await, Ok(4));
    assert_eq!(registry.active_peer_count().await, Ok(4));
    assert_eq!(registry.quorum_size().await, Ok(4));
    let random = registry.get_random_peers(2).await.unwrap();
    assert!(random.len() == 2 && random[0].id != random[1].id);
    let liar = nodes[1].node_id();
    assert_eq!(registry.update_reputation(&liar, -0.7).await.map(|r| r < 0.5), Ok(true));
    assert_eq!(registry.byzantine_peer_count().await, Ok(1));
    assert!(registry.get_random_peers(10).await.unwrap().iter().all(|peer| peer.id != liar));
    assert!(registry.get_peer(&liar).await.unwrap().is_some_and(|peer| peer.reputation < 0.5));
    registry.deregister_peer(&liar).await.unwrap();
    assert!(
        registry.get_peer(&liar).await.unwrap().is_none()
            && registry.touch_peer(&liar).await.is_err()
    );
    assert_eq!(nodes[2].peers().await.unwrap().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn the_nearest_peers_are_those_with_a_measured_latency() {
    let net = Network::in_memory(1);
    net.set_conditions(Conditions { delay: Duration::from_millis(5), ..Conditions::default() });
    let first = over(&net, 1).join().await.unwrap();
    let mut nodes = Vec::new();
    for random in 2..5 {
        nodes.push(over(&net, random).seed(first.local_addr()).join().await.unwrap());
    }
    let registry = first.peer_registry();
    eventually(|| async { registry.get_nearest_peers(3).await.unwrap().len() == 3 }).await;
    let nearest = registry.get_nearest_peers(3).await.unwrap();
    assert!(nearest.iter().all(|peer| peer.latency >= Some(Duration::from_millis(10))));
    tokio::time::sleep(Duration::from_secs(20)).await;
    let topology = first.topology().await.unwrap();
    assert_eq!((topology.peers.len(), topology.changes.len()), (3, 3));
    assert!(topology.peers.iter().all(|peer| peer.group >= Some(Duration::from_millis(10))));
}

#[tokio::test(start_paused = true)]
async fn linked_peers_stay_active_and_are_not_pruned() {
    let nodes = swarm(&MemoryHub::new(), 3).await;
    let registry = nodes[0].peer_registry();
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!(registry.prune_stale_peers(Duration::from_secs(60)).await, Ok(0));
    assert_eq!(registry.active_peer_count().await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn many_changes_are_read_at_once_and_a_gap_is_reported() {
    let node = on(&MemoryHub::new(), 1).join().await.unwrap();
    let mut watch = node.watch("k").await.unwrap();
    let write = async |count: usize| {
        for number in 0..count {
            node.set(format!("k{number:04}"), "value").await.unwrap();
        }
        node.get("k0000").await.unwrap();
    };
    write(300).await;
    let mut changes = watch.next_many().await.unwrap().unwrap();
    assert_eq!(changes.len(), 256);
    changes.extend(watch.next_many().await.unwrap().unwrap());
    let mut keys =
        Vec::from_iter(changes.iter().map(|it| str::from_utf8(it.key.as_bytes()).unwrap()));
    keys.sort_unstable();
    assert_eq!(keys, Vec::from_iter((0..300).map(|number| format!("k{number:04}"))));
    write(1_100).await;
    assert_eq!(watch.next_many().await, Some(Err(WatchError::Lagged(76))));
}
