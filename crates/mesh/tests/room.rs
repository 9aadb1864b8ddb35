//! How much one node can write, and that deleted keys take no room.

use std::time::Duration;

use knhk_mesh_testkit::{agree, await_members, on, on_loopback, virtual_clock};
use tempfile::TempDir;

use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::{Condition, Mesh, Update, UpdateError, WriteError};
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
    await_members(&peer, 2).await;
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
    let node = || on_loopback().bind(([127, 0, 0, 1], 0));
    let ada = node().join().await.unwrap();
    let bob = node().seed(ada.local_addr()).join().await.unwrap();
    await_members(&bob, 2).await;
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

#[tokio::test(start_paused = true)]
async fn every_type_expires_and_is_deleted_at_all_nodes() {
    let (hub, clock) = (MemoryHub::new(), virtual_clock());
    let ada = on(&hub, 1).clock(clock.clone()).join().await.unwrap();
    let bob = on(&hub, 2).clock(clock).seed(ada.local_addr()).join().await.unwrap();
    let nodes = [ada, bob];
    agree(&nodes).await;
    let (ada, bob, value) = (&nodes[0], &nodes[1], bytes::Bytes::from("v"));
    let updates = [
        Update::Set { value: value.clone(), ttl: None },
        Update::Put(value.clone()),
        Update::Increment(3),
        Update::Add(value),
        Update::Max(3),
        Update::Min(3),
    ];
    for (n, update) in updates.into_iter().enumerate() {
        let key = format!("key-{n}");
        for node in [ada, bob] {
            node.update(&key, update.clone()).await.unwrap();
        }
        agree(&nodes).await;
        bob.delete(&key).await.unwrap();
        agree(&nodes).await;
        assert_eq!(ada.shown(&key).await.unwrap(), None, "{update:?}");
        let again = ada.delete_if(&key, Condition::default()).await;
        assert!(matches!(again, Err(UpdateError::NoValue(_))), "{update:?}");
        let brief = Duration::from_secs(5);
        ada.update_for(&key, update, brief, Condition::default()).await.unwrap();
        agree(&nodes).await;
        assert!(bob.shown(&key).await.unwrap().is_some());
        tokio::time::sleep(brief + Duration::from_millis(100)).await;
        assert_eq!(bob.list("").await.unwrap(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_counters_and_a_set_have_filled_has_room_when_they_are_deleted() {
    let node = on(&MemoryHub::new(), 1).small_room(true).join().await.unwrap();
    node.incr("counter", 1).await.unwrap();
    for n in 1..16_384 {
        node.add("set", n.to_string()).await.unwrap();
    }
    assert!(matches!(node.set("a", "v").await, Err(WriteError::QuotaExceeded { .. })));
    node.delete("counter").await.unwrap();
    node.set("a", "v").await.unwrap();
    node.delete("set").await.unwrap();
    assert_eq!(node.members("set").await.unwrap().len(), 0);
    tokio::time::sleep(Duration::from_secs(12)).await;
    for n in 0..1_000 {
        node.set(n.to_string(), "v").await.unwrap();
    }
    assert_eq!(node.list("").await.unwrap().len(), 1_001);
}

#[tokio::test(start_paused = true)]
async fn pages_of_a_list_follow_each_other_in_a_small_and_in_a_large_state() {
    for count in [3, 300] {
        let node = on(&MemoryHub::new(), 1).join().await.unwrap();
        let keys = Vec::from_iter((0..count).map(|n| format!("b/{n:03}")));
        for key in keys.iter().map(String::as_str).chain(["a", "b", "c"]) {
            node.set(key, "v").await.unwrap();
        }
        let mut listed = vec![String::new()];
        loop {
            let page = node.list_after("b/", listed.last().unwrap(), 2).await.unwrap();
            if page.is_empty() {
                break;
            }
            listed.extend(page.iter().map(|change| change.key.to_string()));
        }
        assert_eq!(listed[1..], keys);
    }
}
