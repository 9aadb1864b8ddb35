//! The limits of links: their number, and the rate of each.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::Identity;
use knhk_mesh::config::{Config, Detect};
use knhk_mesh::health::QuotaKind;
use knhk_mesh::identity::Keypair;
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::{EVENT_CAPACITY, Profile, Settings, Transport};
use knhk_mesh_testkit::{await_members, eventually, on, swarm};

#[tokio::test(start_paused = true)]
async fn peers_that_fill_all_links_of_a_node_do_not_cut_it_off_from_its_own_choice() {
    let hub = MemoryHub::new();
    let node = |random, max_links, seeds: &[SocketAddr]| {
        let config = Config { max_links, detect: Detect::Off, ..Config::default() };
        on(&hub, random).configure(|all| *all = config).seeds(seeds).join()
    };
    let full = node(1, 2, &[]).await.unwrap();
    let _one = node(2, 1, &[full.local_addr()]).await.unwrap();
    let _two = node(3, 1, &[full.local_addr()]).await.unwrap();
    eventually(|| async { full.links().await.unwrap().len() == 2 }).await;
    let quotas = full.health().await.unwrap().quotas;
    let links = quotas.iter().find(|quota| quota.kind == QuotaKind::Links).unwrap();
    assert_eq!((links.used, links.limit), (2, 2));
    let wanted = node(4, 64, &[]).await.unwrap();
    full.set_seeds([wanted.local_addr()]).unwrap();
    eventually(|| async {
        let links = full.links().await.unwrap();
        links.len() == 2 && links.iter().any(|link| link.node == wanted.node_id())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_member_without_room_for_links_does_not_count_as_failed() {
    let hub = MemoryHub::new();
    let nodes = swarm(&hub, 3).await;
    let secret = [7; 32];
    let bind = SocketAddr::from(([127, 0, 0, 1], 7_001));
    let identity = Identity::New(Keypair::from_secret(&secret));
    let member = on(&hub, 7).identity(identity).seed(nodes[0].local_addr()).bind(bind);
    let member = member.join().await.unwrap();
    for node in &nodes {
        eventually(|| async {
            // Before its own record arrives, a peer is only the other end of a link.
            let peers = node.peers().await.unwrap();
            peers.iter().any(|peer| peer.id == member.node_id() && !peer.region.is_empty())
        })
        .await;
    }
    let id = member.node_id();
    let mesh = member.mesh_id();
    member.vanish().await;
    // From now on it refuses every link, because it has no room.
    let key = Arc::new(Keypair::from_secret(&secret));
    let settings = Settings { bind, max_links: 0, ..Settings::new(key, mesh, Profile::Normal) };
    let (events, _heard) = tokio::sync::mpsc::channel(EVENT_CAPACITY);
    let _full = Transport::memory(settings, events, hub.clone()).unwrap();
    tokio::time::sleep(Duration::from_secs(600)).await;
    for node in &nodes {
        assert!(node.peers().await.unwrap().iter().any(|peer| peer.id == id));
    }
}

#[tokio::test(start_paused = true)]
async fn a_writer_keeps_to_the_lower_rate_limit_of_its_peer() {
    let hub = MemoryHub::new();
    let ada = on(&hub, 1).join().await.unwrap();
    let config = Config { rate_limit_per_peer: 100, ..Config::default() };
    let bob =
        on(&hub, 2).configure(|all| *all = config).seed(ada.local_addr()).join().await.unwrap();
    await_members(&ada, 2).await;
    for number in 0..3_000 {
        ada.set(format!("key-{number}"), "value").await.unwrap();
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    eventually(|| async { bob.get("key-2999").await.unwrap().is_some() }).await;
    let status = bob.status().await.unwrap();
    assert_eq!(status.counters.refused_total(), 0);
    assert_eq!(bob.list("key-").await.unwrap().len(), 3_000);
}

#[tokio::test(start_paused = true)]
async fn a_member_with_a_tiny_rate_limit_catches_up_and_delays_nobody() {
    let hub = MemoryHub::new();
    let nodes = swarm(&hub, 2).await;
    let config = Config { rate_limit_per_peer: 5, ..Config::default() };
    let slow = on(&hub, 9)
        .configure(|all| *all = config)
        .seed(nodes[0].local_addr())
        .join()
        .await
        .unwrap();
    await_members(&nodes[0], 3).await;
    for number in 0..300 {
        let key = format!("key-{number}");
        nodes[0].set(&*key, "value").await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(nodes[1].get(&*key).await.unwrap().is_some(), "{key}");
    }
    // The 300 frames alone take a minute of its limit.
    tokio::time::sleep(Duration::from_secs(240)).await;
    assert_eq!(slow.list("key-").await.unwrap().len(), 300);
    assert_eq!(slow.status().await.unwrap().counters.refused_total(), 0);
}
