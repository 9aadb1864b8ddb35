//! A lock protects a value, also for a node that has just woken.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::{Mesh, OLDEST_PROTOCOL_VERSION};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use knhk_mesh_explore::raft;
use tokio::time::sleep;

const APPENDS: usize = 1_000;
/// So many appends happen while one node sleeps.
const APPENDS_PER_SLEEP: usize = 20;
const SECOND: Duration = Duration::from_secs(1);

simulated!(appends_under_a_lock_from_nodes_that_sleep_in_turn_lose_none, 1, sleeping_in_turn);
async fn sleeping_in_turn() {
    // The first node is the only voter, and never sleeps.
    let cluster = Cluster::start(Layout { has_one_voter: true, ..Layout::of(4) }).await;
    cluster.until_copied().await;
    let laptops = [1, 2, 3].map(|number| cluster.node(number));
    let _delay = cluster.lines.impair(&[0], LineFault::DelayMs(4));

    for turn in 0..APPENDS / APPENDS_PER_SLEEP {
        // The one that has just woken appends first.
        let [sleeper, other, woken] = [0, 1, 2].map(|offset| laptops[(turn + offset) % 3]);
        let cut = cluster.lines.impair(&[sleeper.number], LineFault::Cut);
        sleeper.machine.sleep();

        for index in 0..APPENDS_PER_SLEEP {
            let node = if index % 2 == 0 { woken } else { other };
            append(node, turn * APPENDS_PER_SLEEP + index).await;
        }
        // Some sleeps outlast the links.
        sleep(if turn % 10 == 0 { 40 * SECOND } else { SECOND / 5 }).await;

        sleeper.machine.wake();
        drop(cut);
    }

    cluster.until_converged().await;
    let expected = Vec::from_iter((0..APPENDS).flat_map(entry));
    for node in cluster.members() {
        let found = node.call(|mesh| async move { mesh.get("list").await }).await.unwrap();
        assert!(found.unwrap().value == expected, "{node} lacks appends");
    }
}

simulated!(a_lock_protects_again_after_an_outdated_voter_has_joined_and_upgraded, 2, late_voter);
async fn late_voter() {
    // Only the first nodes of a layout begin with its protocol version, and this one has none.
    let cluster = Cluster::new(Layout { protocol: OLDEST_PROTOCOL_VERSION, ..Layout::of(0) });
    raft::observe(cluster, false);
    for _ in 0..2 {
        cluster.add(false).until_running().await;
    }
    append(cluster.node(1), 0).await;

    // The table returns to the old version, in which a lock passes no position on.
    let late = cluster.add(false);
    late.is_outdated.store(true, Relaxed);
    late.until_running().await;
    cluster.until_copied().await;
    cluster.until_converged().await;
    append(late, 1).await;

    late.is_outdated.store(false, Relaxed);
    late.stop().await;
    sleep(60 * SECOND).await;
    cluster.until_copied().await;

    for number in 2..8 {
        let [writer, next] = [0, 1].map(|offset| cluster.node((number + offset) % 3));
        let _behind = cluster.lines.impair(&[next.number], LineFault::Cut);
        append(writer, number).await;
    }
}

fn entry(number: usize) -> [u8; 2] {
    (number as u16).to_le_bytes()
}

async fn append(node: &Node, number: usize) {
    node.call(move |mesh| append_under_lock(mesh, number)).await.unwrap();
}

async fn append_under_lock(mesh: Mesh, number: usize) -> Result<(), String> {
    // A node that has just woken may have no link yet.
    let claim = loop {
        match mesh.claim("list", 30 * SECOND).await {
            Ok(claim) => break claim,
            Err(_) => sleep(SECOND / 20).await,
        }
    };

    let list = mesh.get("list").await.unwrap().map(|entry| entry.value).unwrap_or_default();
    assert_eq!(list.len() / 2, number, "the holder of the lock reads an old value");
    mesh.set("list", [&list[..], &entry(number)].concat()).await.unwrap();
    claim.release().await.map_err(|error| error.to_string())
}
