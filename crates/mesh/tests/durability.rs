//! Lost, outdated, damaged and inaccessible stores, and seeds that restart.

use knhk_mesh_testkit::{agree, await_members, eventually, on, over};
use tempfile::TempDir;

use knhk_mesh::identity::{Keypair, Signer};
use knhk_mesh::key_file;
use knhk_mesh::storage::backup::{BackupError, Trust, restore};
use knhk_mesh::storage::{Health, StoreError};
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Identity, JoinError, Mesh, MeshBuilder};
use knhk_mesh_core::node::Phase;
use redb::ReadableTable;

fn durable(hub: &MemoryHub, random: u64, folder: &TempDir, seeds: &[&Mesh]) -> MeshBuilder {
    on(hub, random).data_dir(folder.path()).seeds(seeds.iter().map(|mesh| mesh.local_addr()))
}

#[tokio::test]
async fn a_node_restored_from_a_backup_gets_newer_records_from_its_peers() {
    let hub = MemoryHub::new();
    let folder = TempDir::new().unwrap();
    let copies = TempDir::new().unwrap();
    let copy = copies.path().join("monday");
    let ada = durable(&hub, 1, &folder, &[]).join().await.unwrap();
    let peer = |random| on(&hub, random).seed(ada.local_addr()).join();
    let bob = peer(2).await.unwrap();
    // With three seeds nobody waits for more of them.
    let others = [peer(5).await.unwrap(), peer(6).await.unwrap()];
    await_members(&ada, 4).await;
    ada.incr("n", 3).await.unwrap();
    ada.set("k", "monday").await.unwrap();
    assert_eq!(ada.storage().await.unwrap(), Health::Good);
    let summary = ada.back_up(&copy).await.unwrap();
    assert!(summary.records >= 3 && summary.incarnation > Default::default());
    ada.incr("n", 4).await.unwrap();
    ada.set("k", "tuesday").await.unwrap();
    agree(&[ada.clone(), bob.clone(), others[0].clone(), others[1].clone()]).await;
    ada.close().await;

    std::fs::remove_file(folder.path().join("state.redb")).unwrap();
    let node = key_file::load(&folder.path().join(key_file::KEY_FILE)).unwrap().node_id();
    restore(&copy, folder.path(), node, bob.mesh_id(), Trust::AskPeers).unwrap();
    let seeds = [&bob, &others[0], &others[1]];
    let ada = durable(&hub, 3, &folder, &seeds).join().await.unwrap();
    let phase = ada.status().await.unwrap().phase;
    assert_eq!(phase, Phase::Recovering);
    assert_eq!(ada.counter("n").await.unwrap(), Some(3), "it reads what it has");
    ada.incr("n", 1).await.unwrap();
    assert_eq!(ada.counter("n").await.unwrap(), Some(8));
    assert_eq!(ada.get("k").await.unwrap().unwrap().value, "tuesday");
    agree(&[ada.clone(), bob.clone()]).await;
    assert_eq!(bob.counter("n").await.unwrap(), Some(8));
    ada.close().await;
    let again = durable(&hub, 4, &folder, &[]).join().await.unwrap();
    again.incr("n", 1).await.unwrap();
    assert_eq!(again.counter("n").await.unwrap(), Some(9), "its disk is the newest again");
    again.close().await;
    bob.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_folder_has_nothing_to_back_up() {
    let node = on(&MemoryHub::new(), 1).join().await.unwrap();
    assert_eq!(node.storage().await.unwrap(), Health::Memory);
    assert!(matches!(node.back_up("/nowhere").await, Err(BackupError::NoStore)));
    node.close().await;
    assert!(matches!(node.back_up("/nowhere").await, Err(BackupError::Stopped)));
}

/// The database is intact, but a record in it was changed.
#[tokio::test]
async fn records_without_a_valid_signature_are_reported_as_damage() {
    let hub = MemoryHub::new();
    let folder = TempDir::new().unwrap();
    let node = durable(&hub, 1, &folder, &[]).join().await.unwrap();
    node.set("k", "v").await.unwrap();
    node.close().await;
    let database = redb::Database::open(folder.path().join("state.redb")).unwrap();
    let write = database.begin_write().unwrap();
    {
        let mut own = write.open_table(redb::TableDefinition::<&[u8], &[u8]>::new("own")).unwrap();
        // The mesh's scope, slot 16.
        let key = [0, 0, 0, 0, 0, 0, 0, 0, 16, 0].as_slice();
        let mut bytes = own.get(key).unwrap().unwrap().value().to_vec();
        *bytes.last_mut().unwrap() ^= 1;
        own.insert(key, bytes.as_slice()).unwrap();
    }
    write.commit().unwrap();
    drop(database);
    let refused = durable(&hub, 2, &folder, &[]).join().await.unwrap_err();
    assert!(
        matches!(&refused, JoinError::Store(StoreError::Damaged { reason, .. })
            if reason.contains("signed")),
        "{refused}"
    );
    // The folder is free again, so the second error is the same and not that the folder is in use.
    let again = durable(&hub, 3, &folder, &[]).join().await.unwrap_err();
    assert_eq!(again.to_string(), refused.to_string());
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_folder_that_cannot_be_written_is_an_error() {
    for folder in ["/proc/knhk-mesh", "/dev/null/knhk-mesh"] {
        let refused = on(&MemoryHub::new(), 1).data_dir(folder).join().await.unwrap_err();
        assert!(matches!(refused, JoinError::Store(StoreError::Unusable { .. })), "{refused}");
    }
}

/// A seed that restarts without its data knows no members, and the members have other links. So
/// they have to dial it.
#[tokio::test(start_paused = true)]
async fn a_seed_that_left_or_crashed_is_dialled_again() {
    for vanishes in [false, true] {
        // There is no data folder, because the thread of the disk does not follow the test's clock.
        let net = Network::in_memory(1);
        let key = || Keypair::from_secret(&[9; 32]);
        let seed = over(&net, 1).identity(Identity::New(key())).join().await.unwrap();
        let addr = seed.local_addr();
        let bob = over(&net, 2).seed(addr).join().await.unwrap();
        let eve = over(&net, 3).seed(addr).join().await.unwrap();
        for node in [&seed, &bob, &eve] {
            await_members(node, 3).await;
        }
        if vanishes {
            // The other nodes do not get its goodbye, and its links end by timeout.
            net.kill(addr);
            seed.close().await;
        } else {
            seed.leave().await;
        }
        for node in [&bob, &eve] {
            eventually(|| async { node.status().await.unwrap().links == 1 }).await;
        }
        net.heal();
        let seed = over(&net, 4).bind(addr).identity(Identity::Existing(key()));
        let seed = seed.join().await.unwrap();
        assert_eq!(seed.local_addr(), addr);
        for node in [&seed, &bob, &eve] {
            await_members(node, 3).await;
        }
        bob.set("k", "v").await.unwrap();
        eventually(|| async { seed.get("k").await.unwrap().is_some() }).await;
        for node in [seed, bob, eve] {
            node.close().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn handles_of_agents_share_the_state_of_their_node() {
    let node = on(&MemoryHub::new(), 1).join().await.unwrap();
    let third = node.named("third");
    let receipt = third.set("k", "v").await.unwrap();
    assert_eq!(node.get("k").await.unwrap().unwrap().agent, "third");
    assert_eq!(node.named("a b").set("k", "v").await, Err(knhk_mesh::WriteError::AgentName));
    assert!(node.set("k", "w").await.unwrap().hlc > receipt.hlc, "it is the same node");
    node.close().await;
}
