//! The types of values, read at nodes that did not write them.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh::clock::WallClock;
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::{Change, Stopped, Value, ValueKind, WatchError, WriteError};
use knhk_mesh_core::time::WallMs;
use knhk_mesh_testkit::{InTime, agree, await_members, eventually, on, swarm};

#[tokio::test(start_paused = true)]
async fn a_value_is_set_replaced_and_deleted_everywhere() {
    let nodes = swarm(&MemoryHub::new(), 10).await;
    nodes[3].set("color", "red").await.unwrap();
    for node in &nodes {
        eventually(|| async { node.get("color").await.unwrap().is_some() }).await;
        let found = node.get("color").await.unwrap().unwrap();
        assert_eq!((found.value.as_ref(), found.author), (&b"red"[..], nodes[3].node_id()));
        assert!(!found.concurrent);
    }
    nodes[7].set("color", "blue").await.unwrap();
    agree(&nodes).await;
    for node in &nodes {
        assert_eq!(node.get("color").await.unwrap().unwrap().value, "blue");
    }
    nodes[1].delete("color").await.unwrap();
    agree(&nodes).await;
    for node in &nodes {
        assert_eq!(node.get("color").await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn one_deletion_removes_the_values_of_all_types_of_a_key_everywhere() {
    let nodes = swarm(&MemoryHub::new(), 3).await;
    for node in &nodes[..2] {
        node.set("key", "single").await.unwrap();
        node.put("key", "multi").await.unwrap();
        node.incr("key", 2).await.unwrap();
        node.add("key", "member").await.unwrap();
        node.offer_max("key", 9).await.unwrap();
        node.offer_min("key", 1).await.unwrap();
    }
    agree(&nodes).await;
    assert_eq!(nodes[2].list("").await.unwrap().len(), 6);

    assert!(nodes[1].delete("key").await.unwrap().seq.is_some());
    agree(&nodes).await;
    for node in &nodes {
        assert_eq!(node.list("").await.unwrap(), []);
    }

    // Deleting again is no error, and a counter begins anew.
    assert_eq!(nodes[2].delete("key").await.unwrap().seq, None);
    nodes[0].incr("key", 5).await.unwrap();
    agree(&nodes).await;
    assert_eq!(nodes[2].counter("key").await.unwrap(), Some(5));
}

#[tokio::test(start_paused = true)]
async fn a_write_does_not_wait_for_its_frame_and_whoever_reads_it_does() {
    let nodes = swarm(&MemoryHub::new(), 2).await;
    let start = tokio::time::Instant::now();
    for i in 1..=100 {
        let receipt = nodes[0].set("n", i.to_string()).await.unwrap();
        assert!(receipt.seq.is_some());
    }
    assert!(start.elapsed() < Duration::from_millis(2), "100 frames take 200 ms");
    assert_eq!(nodes[0].get("n").await.unwrap().unwrap().value, "100");
    nodes[0].set("n", "101").await.unwrap();
    let mut later = nodes[0].watch("n").await.unwrap();
    nodes[0].set("n", "102").await.unwrap();
    let Some(Value::Lww(entry)) = later.next().in_time().await.unwrap().unwrap().value else {
        panic!("another type");
    };
    assert_eq!(entry.value, "102", "a watch does not begin with earlier writes");
    nodes[0].set("last", "word").await.unwrap();
    nodes[0].close().await;
    eventually(|| async { nodes[1].get("last").await.unwrap().is_some() }).await;
}

#[tokio::test(start_paused = true)]
async fn increments_of_all_nodes_add_up() {
    let nodes = swarm(&MemoryHub::new(), 5).await;
    for (i, node) in nodes.iter().enumerate() {
        node.incr("done", 10).await.unwrap();
        node.incr("done", -(i as i64)).await.unwrap();
    }
    agree(&nodes).await;
    for node in &nodes {
        assert_eq!(node.counter("done").await.unwrap(), Some(40));
        assert_eq!(node.counter("other").await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn sets_grow_and_shrink() {
    let nodes = swarm(&MemoryHub::new(), 3).await;
    nodes[0].add("team", "ada").await.unwrap();
    nodes[1].add("team", "bob").await.unwrap();
    agree(&nodes).await;
    nodes[2].remove("team", "ada").await.unwrap();
    agree(&nodes).await;
    for node in &nodes {
        assert_eq!(node.members("team").await.unwrap(), [Bytes::from("bob")]);
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_values_remain_until_a_later_write_replaces_them() {
    let hub = MemoryHub::new();
    let nodes = swarm(&hub, 3).await;
    let a = &nodes[0];
    let b = &nodes[1];
    let c = &nodes[2];
    let (put_a, put_b) = tokio::join!(a.put("plan", "A"), b.put("plan", "B"));
    put_a.unwrap();
    put_b.unwrap();
    agree(&nodes).await;
    let both = c.siblings("plan").await.unwrap();
    assert_eq!(both.len(), 2, "{both:?}");
    c.put("plan", "A and B").await.unwrap();
    agree(&nodes).await;
    for node in &nodes {
        let left = node.siblings("plan").await.unwrap();
        assert_eq!(left.len(), 1, "{left:?}");
        assert_eq!(left[0].value, "A and B");
    }
}

#[tokio::test(start_paused = true)]
async fn the_greatest_and_the_least_value_win() {
    let nodes = swarm(&MemoryHub::new(), 3).await;
    for (node, value) in nodes.iter().zip([5, -7, 3]) {
        node.offer_max("peak", value).await.unwrap();
        node.offer_min("low", value).await.unwrap();
    }
    agree(&nodes).await;
    for node in &nodes {
        assert_eq!(node.max("peak").await.unwrap(), Some(5));
        assert_eq!(node.min("low").await.unwrap(), Some(-7));
    }
}

#[tokio::test(start_paused = true)]
async fn a_value_with_a_time_to_live_is_not_read_after_it() {
    let clock = WallClock::manual(WallMs(1_700_000_000_000));
    let node = on(&MemoryHub::new(), 1).clock(clock.clone()).join().await.unwrap();
    node.set_with_ttl("lease", "mine", Duration::from_secs(5)).await.unwrap();
    assert!(node.get("lease").await.unwrap().is_some());
    clock.set(WallMs(1_700_000_006_000));
    assert_eq!(node.get("lease").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn an_invalid_write_is_refused_and_changes_nothing() {
    let node = on(&MemoryHub::new(), 1).join().await.unwrap();
    node.set("k", "v").await.unwrap();
    let before = node.digest().await.unwrap();
    assert!(matches!(node.set("", "v").await, Err(WriteError::KeyLength { len: 0, .. })));
    assert!(matches!(node.set("k".repeat(256), "v").await, Err(WriteError::KeyLength { .. })));
    assert!(matches!(node.set("k", vec![0; 64_001]).await, Err(WriteError::TooLarge { .. })));
    assert_eq!(node.get("").await, Ok(None));
    assert_eq!(node.digest().await.unwrap(), before);
}

#[tokio::test(start_paused = true)]
async fn calls_on_a_stopped_node_return_an_error() {
    let node = on(&MemoryHub::new(), 1).join().await.unwrap();
    let clone = node.clone();
    let registry = node.peer_registry();
    let mut watch = node.watch("").await.unwrap();
    node.leave().await;
    clone.leave().await;
    assert_eq!(clone.set("k", "v").await, Err(WriteError::Stopped));
    assert_eq!(clone.get("k").await, Err(Stopped));
    assert!(clone.status().await.is_err());
    assert!(registry.get_random_peers(3).await.is_err());
    assert_eq!(watch.next().in_time().await, Some(Err(WatchError::Stopped)));
    assert_eq!(watch.next().in_time().await, None);
    assert_eq!(node.watch("").await.err(), Some(Stopped));
    assert_eq!(node.list("").await, Err(Stopped));
    assert_eq!(node.set_seeds(["127.0.0.1:1"]), Err(Stopped));
}

#[tokio::test(start_paused = true)]
async fn keys_are_listed_by_prefix_with_every_type_of_value() {
    let nodes = swarm(&MemoryHub::new(), 2).await;
    nodes[0].incr("task/1", 3).await.unwrap();
    nodes[0].add("task/1", "ada").await.unwrap();
    nodes[1].offer_max("task/2", 7).await.unwrap();
    nodes[1].set("task/3", "gone").await.unwrap();
    nodes[1].delete("task/3").await.unwrap();
    nodes[1].set("note", "elsewhere").await.unwrap();
    agree(&nodes).await;
    let listed = nodes[0].list("task/").await.unwrap();
    let of = |change: &Change| {
        let author = change.last_write.map(|(author, _)| author);
        (change.key.to_string(), change.value.clone(), author)
    };
    let [ada, bob] = [&nodes[0], &nodes[1]].map(|node| Some(node.node_id()));
    let expected = [
        ("task/1".into(), Some(Value::Counter(3)), ada),
        ("task/1".into(), Some(Value::Set(vec!["ada".into()])), ada),
        ("task/2".into(), Some(Value::Max(7)), bob),
    ];
    assert_eq!(listed.iter().map(of).collect::<Vec<_>>(), expected);
    let greatest = nodes[1].read("task/2", &[ValueKind::Max]).await.unwrap();
    assert_eq!(greatest.as_ref(), listed.last());
    assert_eq!(nodes[1].read("task/2", &[ValueKind::Min]).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_node_starts_without_its_seed_and_links_to_it_later() {
    let hub = MemoryHub::new();
    let late = SocketAddr::from(([127, 0, 0, 1], 7_777));
    let early = on(&hub, 1).seed(late).join().await.unwrap();
    early.set("k", "v").await.unwrap();
    tokio::time::sleep(Duration::from_secs(100)).await;
    let seed = on(&hub, 2).bind(late).join().await.unwrap();
    eventually(|| async { seed.get("k").await.unwrap().is_some() }).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_left_is_not_a_member() {
    let mut nodes = swarm(&MemoryHub::new(), 3).await;
    nodes.pop().unwrap().leave().await;
    for node in &nodes {
        await_members(node, 2).await;
    }
}
