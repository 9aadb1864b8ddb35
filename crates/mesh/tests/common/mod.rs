//! Nodes for tests on a network in memory.
#![allow(dead_code, unused_imports, reason = "each test file uses its part")]

use std::time::Duration;

use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, MeshBuilder, TransportKind};

/// A node on `hub`; `random` fixes its choices.
pub(crate) fn on(hub: &MemoryHub, random: u64) -> MeshBuilder {
    Mesh::builder().transport(TransportKind::Memory(hub.clone())).random_seed(random)
}

/// A node on `net`, which can have faults; `random` fixes its choices.
pub(crate) fn over(net: &Network, random: u64) -> MeshBuilder {
    let transport = TransportKind::QuicOver(net.of_node(random as usize));
    Mesh::builder().transport(transport).random_seed(random)
}

/// `n` nodes that know each other.
pub(crate) async fn swarm(hub: &MemoryHub, n: usize) -> Vec<Mesh> {
    let mut nodes: Vec<Mesh> = Vec::new();
    for i in 0..n {
        let seeds = nodes.iter().take(2).map(Mesh::local_addr);
        nodes.push(on(hub, i as u64).seeds(seeds).join().await.unwrap());
    }
    for node in &nodes {
        eventually(|| async { node.status().await.unwrap().members == n }).await;
    }
    nodes
}

/// Waits until `condition` holds, at most a minute of the test's clock.
pub(crate) async fn eventually<F: Future<Output = bool>>(condition: impl Fn() -> F) {
    for _ in 0..6_000 {
        if condition().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("it did not happen within a minute");
}

/// Waits until the start of `node` is on disk. A paused clock would run far ahead of the disk, but
/// stands still while this waits.
pub(crate) async fn started(node: Mesh) -> Mesh {
    while node.status().await.unwrap().phase == knhk_mesh::status::Phase::Starting {
        std::thread::sleep(Duration::from_millis(1));
    }
    node
}

/// Waits until all nodes hold the same records.
pub(crate) async fn agree(nodes: &[Mesh]) {
    eventually(|| async {
        let first = nodes[0].digest().await.unwrap();
        for node in nodes {
            if node.digest().await.unwrap() != first {
                return false;
            }
        }
        true
    })
    .await;
}
