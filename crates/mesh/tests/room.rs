//! How much one node can write, and that deleted keys take no room.

use tempfile::TempDir;

use crate::common::{agree, eventually, on};
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::{Mesh, WriteError};
use tokio::task::JoinSet;

/// Writes values of 1 KiB, or deletes the keys, all at the same time.
async fn write_all(node: &Mesh, keys: &[String], delete: bool) {
    let mut writes = JoinSet::new();
    for key in keys.iter().cloned() {
        let node = node.clone();
        writes.spawn(async move {
            match delete {
                true => node.delete(key).await,
                false => node.set(key, [7; 1_024]).await,
            }
        });
    }
    while let Some(done) = writes.join_next().await {
        done.unwrap().unwrap();
    }
}

#[tokio::test]
async fn twenty_thousand_deleted_keys_leave_a_small_file() {
    let hub = MemoryHub::new();
    let folder = TempDir::new().unwrap();
    let node = on(&hub, 1).data_dir(folder.path()).join().await.unwrap();
    let peer = on(&hub, 2).seed(node.local_addr()).join().await.unwrap();
    eventually(|| async { peer.status().await.unwrap().members == 2 }).await;
    let size = || std::fs::metadata(folder.path().join("state.redb")).unwrap().len();
    for turn in 0..40 {
        let keys: Vec<String> = (0..500).map(|n| format!("key-{turn}-{n}")).collect();
        write_all(&node, &keys, false).await;
        write_all(&node, &keys, true).await;
    }
    assert!(size() < 64 << 20, "{} bytes", size());
    assert_eq!(peer.list("key").await.unwrap().len(), 0);
    agree(&[node, peer]).await;
}

/// Over QUIC on the loopback interface.
#[tokio::test]
async fn large_values_reach_the_nodes_that_are_there_and_one_that_comes_later() {
    let node = || Mesh::builder().bind(([127, 0, 0, 1], 0));
    let ada = node().join().await.unwrap();
    let bob = node().seed(ada.local_addr()).join().await.unwrap();
    eventually(|| async { bob.status().await.unwrap().members == 2 }).await;
    for n in 0..100_u8 {
        ada.set(format!("large-{n}"), vec![n; 64_000]).await.unwrap();
    }
    let small: Vec<String> = (0..1_000).map(|n| format!("small-{n}")).collect();
    write_all(&ada, &small, false).await;
    let eve = node().seed(bob.local_addr()).join().await.unwrap();
    agree(&[ada.clone(), bob, eve.clone()]).await;
    for n in 0..100_u8 {
        let value = eve.get(format!("large-{n}")).await.unwrap().unwrap().value;
        assert!(value.len() == 64_000 && value.iter().all(|byte| *byte == n));
    }
    let refused = ada.set("larger", vec![0; 64_001]).await;
    assert_eq!(refused, Err(WriteError::TooLarge { len: 64_001, max: 64_000 }));
}
