//! Tests of the crates `node` and `leaders` that need both a whole [`Mesh`] and its internals.

mod delegates;
mod disk_errors;
mod disk_space;
mod disk_stalls;
mod forged_merges;
mod forged_messages;
mod overload;
mod panics;
mod past_names;
mod positions;
mod seeds;
mod table_versions;
mod timers;
mod totals_by_node;

use std::time::Duration;

use tempfile::TempDir;
use tokio::time::sleep;

use crate::transport::memory::MemoryHub;
use crate::{Mesh, TransportKind};

pub(crate) async fn until(condition: impl AsyncFn() -> bool) {
    for _ in 0..1_000 {
        if condition().await {
            return;
        }
        // The paused clock must not run far ahead of the disk.
        std::thread::sleep(Duration::from_millis(1));
        sleep(Duration::from_millis(50)).await;
    }
    panic!("it did not happen");
}

pub(crate) async fn nodes(folder: &TempDir, count: usize) -> Vec<Mesh> {
    let hub = MemoryHub::default();
    let mut nodes: Vec<Mesh> = Vec::new();
    for i in 0..count {
        let node = Mesh::builder().transport(TransportKind::Memory(hub.clone()));
        let node = node.name(format!("n{i}")).data_dir(folder.path().join(i.to_string()));
        let node = node.seeds(nodes.first().map(Mesh::local_addr)).join().await.unwrap();
        while node.status().await.unwrap().phase == crate::status::Phase::Starting {
            std::thread::sleep(Duration::from_millis(1));
        }
        nodes.push(node);
    }
    nodes[0].init_leaders(None).await.unwrap();
    let voters = if count < 3 { 1 } else { 3 };
    let knows = |node: &Mesh| node.leaders().iter().any(|group| group.voters.len() == voters);
    until(async || nodes.iter().all(knows)).await;
    nodes
}
