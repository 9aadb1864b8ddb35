//! Messages on topics.

use std::time::Duration;

use knhk_mesh::config::Config;
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, SubscribeError, Subscription, WriteError};
use knhk_mesh_testkit::{
    InTime, await_members, eventually, on, on_loopback, over, swarm, virtual_clock,
};

/// The next message: its topic, its content and the name of its sender.
async fn next(subscription: &mut Subscription) -> (String, String) {
    let next = tokio::time::timeout(Duration::from_secs(60), subscription.next());
    let message = next.await.unwrap().unwrap().unwrap();
    (message.topic.to_string(), String::from_utf8(message.payload.to_vec()).unwrap())
}

fn heard(topic: &str, text: &str) -> (String, String) {
    (topic.into(), text.into())
}

#[tokio::test]
async fn messages_over_quic_arrive_with_their_verified_sender_and_in_order() {
    let ada = on_loopback().join().await.unwrap();
    let bob = on_loopback().seed(ada.local_addr()).join().await.unwrap();
    let cat = on_loopback().seed(ada.local_addr()).join().await.unwrap();
    let mut all = cat.subscribe("build/*").await.unwrap();
    let mut own = bob.subscribe("build/done").await.unwrap();
    for i in 0..2_000 {
        bob.publish("build/done", i.to_string()).await.unwrap();
    }
    for i in 0..2_000 {
        let message = all.next().in_time().await.unwrap().unwrap();
        assert_eq!(
            (message.sender, &message.payload[..]),
            (bob.node_id(), i.to_string().as_bytes())
        );
        assert_eq!(next(&mut own).await.1, i.to_string());
    }
    // What is acknowledged leaves, also if the node stops at once.
    bob.publish("build/last", "word").await.unwrap();
    bob.close().await;
    assert_eq!(next(&mut all).await, heard("build/last", "word"));
    assert_eq!(own.next().in_time().await, Some(Err(SubscribeError::Stopped)));
    assert_eq!(own.next().in_time().await, None);
    assert_eq!(bob.publish("build/done", "").await, Err(WriteError::Stopped));
}

#[tokio::test(start_paused = true)]
async fn latecomers_get_what_is_kept_and_regions_keep_to_themselves() {
    let hub = MemoryHub::new();
    let clock = virtual_clock();
    let node = |random| on(&hub, random).clock(clock.clone());
    let ada = node(1).join().await.unwrap();
    let bob = node(2).seed(ada.local_addr()).join().await.unwrap();
    let far = node(3).region("far").seed(ada.local_addr()).join().await.unwrap();
    await_members(&far, 3).await;
    ada.publish("chat", "old").await.unwrap();
    bob.region().publish("chat", "regional").await.unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    ada.named("eve").publish("chat", "new").await.unwrap();
    let late = node(4).seed(bob.local_addr()).join().await.unwrap();
    let kept = |mesh: Mesh, age| async move {
        let mut kept = mesh.subscribe_since("*", age).await.unwrap();
        let mut heard = Vec::new();
        while let Ok(Some(Ok(message))) =
            tokio::time::timeout(Duration::from_millis(1), kept.next()).await
        {
            let text = String::from_utf8(message.payload.to_vec()).unwrap();
            heard.push((text, message.agent));
        }
        heard
    };
    let all = [("old".to_owned(), String::new()), ("new".to_owned(), "eve".into())];
    eventually(|| async { kept(late.clone(), Duration::MAX).await == all }).await;
    assert_eq!(kept(late.clone(), Duration::from_secs(5)).await, all[1..]);
    let regional = [("regional".to_owned(), String::new())];
    eventually(|| async { kept(late.region(), Duration::MAX).await == regional }).await;
    assert_eq!(kept(far.region(), Duration::MAX).await, []);
    assert_eq!(kept(far, Duration::MAX).await, all);
}

#[tokio::test(start_paused = true)]
async fn a_slow_subscriber_learns_how_much_it_missed_and_gets_the_newest_messages() {
    let nodes = swarm(&MemoryHub::new(), 2).await;
    let mut slow = nodes[1].subscribe("large").await.unwrap();
    for i in 0..590_u16 {
        nodes[0].publish("large", vec![i as u8; 60_000]).await.unwrap();
    }
    nodes[0].publish("large", "last").await.unwrap();
    tokio::time::sleep(Duration::from_secs(5)).await;
    let Some(Err(SubscribeError::Missed { author: None, messages })) = slow.next().in_time().await
    else {
        panic!("nothing was missed");
    };
    assert!((30..40).contains(&messages), "{messages}");
    assert_eq!(slow.next().in_time().await.unwrap().unwrap().payload[0], messages as u8);
    let too_large = nodes[0].publish("large", vec![0; 64_001]).await;
    assert!(matches!(too_large, Err(WriteError::TooLarge { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_cut_off_gets_what_is_kept_and_learns_how_much_is_missing() {
    let net = Network::in_memory(1);
    let ada = over(&net, 0).join().await.unwrap();
    let bob = over(&net, 1).seed(ada.local_addr()).join().await.unwrap();
    let cat = over(&net, 2).seed(ada.local_addr()).join().await.unwrap();
    for node in [&ada, &bob, &cat] {
        eventually(|| async { node.status().await.unwrap().links == 2 }).await;
    }
    let mut at_bob = bob.subscribe("load").await.unwrap();
    let mut at_cat = cat.subscribe("load").await.unwrap();
    net.cut([cat.local_addr()], false);
    // Nodes keep the last 69 of these messages.
    for i in 0..100_u8 {
        ada.publish("load", vec![i; 60_000]).await.unwrap();
        assert_eq!(at_bob.next().in_time().await.unwrap().unwrap().payload[0], i);
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    net.heal();
    let mut received = Vec::new();
    let mut missed = 0;
    while received.last() != Some(&99) {
        match at_cat.next().in_time().await.unwrap() {
            Ok(message) => received.push(message.payload[0]),
            Err(SubscribeError::Missed { author, messages }) => {
                assert_eq!(author, Some(ada.node_id()));
                missed += messages;
            }
            Err(SubscribeError::Stopped) => panic!("cat stopped"),
        }
    }
    assert!(received.is_sorted() && received.len() >= 60, "{received:?}");
    assert_eq!(received.len() as u64 + missed, 100);
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_has_room_for_a_whole_log_of_short_messages() {
    let ada = on(&MemoryHub::new(), 1).join().await.unwrap();
    for i in 0..30_000 {
        ada.publish("t", i.to_string()).await.unwrap();
    }
    let mut kept = ada.subscribe_since("t", Duration::MAX).await.unwrap();
    assert_eq!(next(&mut kept).await, heard("t", "0"));
}

#[tokio::test(start_paused = true)]
async fn an_author_does_not_exceed_the_rate_limit_of_its_peers() {
    let hub = MemoryHub::new();
    // Peers take 1.6 MB of messages a second, and 13 MB at once.
    let config = Config { rate_limit_per_peer: 100, ..Config::default() };
    let ada = on(&hub, 1).configure(|all| *all = config.clone()).join().await.unwrap();
    let bob =
        on(&hub, 2).configure(|all| *all = config).seed(ada.local_addr()).join().await.unwrap();
    await_members(&ada, 2).await;
    let mut at_bob = bob.subscribe("load").await.unwrap();
    for _ in 0..400 {
        ada.publish("load", vec![7; 60_000]).await.unwrap();
    }
    for _ in 0..400 {
        at_bob.next().in_time().await.unwrap().unwrap();
    }
    assert_eq!(bob.status().await.unwrap().counters.refused_total(), 0);
}

#[tokio::test]
async fn subscriptions_that_begin_with_older_messages_share_them() {
    let mesh = on_loopback().join().await.unwrap();
    let mut live = mesh.subscribe("t").await.unwrap();
    mesh.publish("t", "one").await.unwrap();
    live.next().in_time().await.unwrap().unwrap();
    let hour = std::time::Duration::from_secs(3_600);
    let mut first = mesh.subscribe_since("t", hour).await.unwrap();
    let mut second = mesh.subscribe_since("*", hour).await.unwrap();
    let (first, second) = (
        first.next().in_time().await.unwrap().unwrap(),
        second.next().in_time().await.unwrap().unwrap(),
    );
    assert_eq!(first.payload, "one");
    assert_eq!(first.payload.as_ptr(), second.payload.as_ptr());
}

#[tokio::test]
async fn messages_outlast_an_orderly_restart_of_all_nodes_and_keep_their_order() {
    let hub = MemoryHub::new();
    let folders = [(); 2].map(|()| tempfile::TempDir::new().unwrap());
    let start = async |i: usize, seeds: &[&Mesh]| {
        let node = on(&hub, i as u64).data_dir(folders[i].path());
        node.seeds(seeds.iter().map(|seed| seed.local_addr())).join().await.unwrap()
    };
    let ada = start(0, &[]).await;
    let bob = start(1, &[&ada]).await;
    let mut live = bob.subscribe("t").await.unwrap();
    ada.publish("t", "first").await.unwrap();
    assert_eq!(next(&mut live).await, heard("t", "first"));
    bob.close().await;
    ada.publish("t", "while bob was off").await.unwrap();
    ada.close().await;

    let bob = start(1, &[]).await;
    let mut all = bob.subscribe_since("t", Duration::from_secs(3_600)).await.unwrap();
    assert_eq!(next(&mut all).await, heard("t", "first"));
    let ada = start(0, &[&bob]).await;
    ada.publish("t", "last").await.unwrap();
    assert_eq!(next(&mut all).await, heard("t", "while bob was off"));
    assert_eq!(next(&mut all).await, heard("t", "last"));
}

#[tokio::test(start_paused = true)]
async fn a_subscription_begins_with_missed_if_dropped_messages_reach_into_its_window() {
    let clock = virtual_clock();
    let ada = on(&MemoryHub::new(), 1).clock(clock).join().await.unwrap();
    ada.publish("calm", "dropped").await.unwrap();
    for _ in 0..100 {
        ada.publish("loud", vec![7; 60_000]).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    ada.publish("calm", "kept").await.unwrap();

    let mut all = ada.subscribe_since("calm", Duration::from_secs(600)).await.unwrap();
    assert_eq!(all.next().await, Some(Err(SubscribeError::Missed { author: None, messages: 0 })));
    assert_eq!(next(&mut all).await, heard("calm", "kept"));
    let mut recent = ada.subscribe_since("calm", Duration::from_secs(30)).await.unwrap();
    assert_eq!(next(&mut recent).await, heard("calm", "kept"));
}
