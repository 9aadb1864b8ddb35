//! The disk of a node holds the records of all others as well.

use knhk_mesh_testkit::{START, agree, await_members, on};
use tempfile::TempDir;

use knhk_mesh::clock::{WallClock, WallMs};
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::{Mesh, MeshBuilder};

const HOUR_MS: u64 = 3_600_000;

/// Nodes on one network, with folders and a clock that the test sets.
struct Machines {
    hub: MemoryHub,
    clock: WallClock,
    folders: Vec<TempDir>,
    starts: u64,
}

impl Machines {
    fn new() -> Self {
        let folders = (0..3).map(|_| TempDir::new().unwrap()).collect();
        let clock = WallClock::manual(START);
        Machines { hub: MemoryHub::new(), clock, folders, starts: 0 }
    }

    fn builder(&mut self, i: usize) -> MeshBuilder {
        self.starts += 1;
        let node = on(&self.hub, self.starts).data_dir(self.folders[i].path());
        node.clock(self.clock.clone()).bind(([127, 0, 0, 1], 7_001 + i as u16))
    }

    async fn start(&mut self, i: usize, seeds: &[&Mesh]) -> Mesh {
        let seeds = seeds.iter().map(|seed| seed.local_addr());
        self.builder(i).seeds(seeds).join().await.unwrap()
    }

    async fn start_all(&mut self) -> [Mesh; 3] {
        let ada = self.start(0, &[]).await;
        let bob = self.start(1, &[&ada]).await;
        let eve = self.start(2, &[&ada, &bob]).await;
        for node in [&ada, &bob, &eve] {
            await_members(node, 3).await;
        }
        [ada, bob, eve]
    }

    fn set_hours(&self, hours: u64) {
        self.clock.set(WallMs(START.0 + hours * HOUR_MS));
    }
}

async fn shows(node: &Mesh, key: &str) -> bool {
    node.get(key).await.unwrap().is_some()
}

#[tokio::test]
async fn what_a_destroyed_node_wrote_survives_the_restart_of_all_others() {
    let mut machines = Machines::new();
    let [ada, bob, eve] = machines.start_all().await;
    for i in 0..200 {
        ada.set(format!("note/{i}"), "text").await.unwrap();
    }
    for _ in 0..50 {
        ada.incr("count", 1).await.unwrap();
    }
    ada.region().set("local", "text").await.unwrap();
    agree(&[ada.clone(), bob.clone(), eve.clone()]).await;
    agree(&[ada.region(), bob.region(), eve.region()]).await;
    for node in [ada, bob, eve] {
        node.close().await;
    }
    machines.set_hours(1);
    // Each of them alone has everything.
    for i in [2, 1] {
        let node = machines.start(i, &[]).await;
        for i in 0..200 {
            assert!(shows(&node, &format!("note/{i}")).await, "note {i}");
        }
        assert_eq!(node.counter("count").await.unwrap(), Some(50));
        assert!(shows(&node.region(), "local").await);
        assert_eq!(node.status().await.unwrap().members, 3);
        let file = node.others_file().await.unwrap().unwrap();
        assert!(file.bytes > 0 && file.damaged == 0 && file.failure.is_none(), "{file:?}");
        node.close().await;
    }
}

/// The author or another node deletes the value, and may be destroyed afterwards.
#[tokio::test]
async fn an_old_disk_brings_back_neither_deleted_values_nor_nodes_that_left() {
    for deleter in 0..2 {
        let mut machines = Machines::new();
        let [ada, bob, eve] = machines.start_all().await;
        ada.set("deleted", "v").await.unwrap();
        ada.set("kept", "v").await.unwrap();
        agree(&[ada.clone(), bob.clone(), eve.clone()]).await;
        eve.close().await;
        machines.set_hours(1);
        [&ada, &bob][deleter].delete("deleted").await.unwrap();
        agree(&[ada.clone(), bob.clone()]).await;
        if deleter == 0 {
            ada.leave().await;
        } else {
            ada.close().await;
        }
        for day in 1..=30 {
            machines.set_hours(24 * day);
            bob.set("today", day.to_string()).await.unwrap();
        }
        let eve = machines.start(2, &[&bob]).await;
        agree(&[bob.clone(), eve.clone()]).await;
        for node in [&bob, &eve] {
            assert!(!shows(node, "deleted").await, "deleted by {deleter}");
            assert!(shows(node, "kept").await);
            await_members(node, 2 + deleter).await;
        }
        bob.close().await;
        eve.close().await;
    }
}

#[tokio::test]
async fn a_damaged_file_is_reported_and_peers_send_the_records_again() {
    let mut machines = Machines::new();
    let [ada, bob, eve] = machines.start_all().await;
    ada.set("k", "v").await.unwrap();
    agree(&[ada.clone(), bob.clone()]).await;
    bob.close().await;
    let path = machines.folders[1].path().join("others.log");
    let mut bytes = std::fs::read(&path).unwrap();
    // Each sync has begun a new entry, and no entry is shorter than this step.
    for at in (40..bytes.len()).step_by(32) {
        bytes[at] ^= 1;
    }
    std::fs::write(&path, &bytes).unwrap();
    let bob = machines.start(1, &[]).await;
    let file = bob.others_file().await.unwrap().unwrap();
    assert_eq!(file.damaged, bytes.len() as u64);
    // Without the file, the node still finds the peers that it was linked with, or they dial it.
    agree(&[ada.clone(), bob.clone(), eve.clone()]).await;
    assert!(shows(&bob, "k").await);
    for node in [ada, bob, eve] {
        node.close().await;
    }
}
