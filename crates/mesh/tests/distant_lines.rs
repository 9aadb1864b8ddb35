//! What crosses the lines between regions: topic messages, their repair, and catch-ups of values.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use knhk_mesh::admission::Grant;
use knhk_mesh::identity::Keypair;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Identity, Mesh, MeshBuilder, Subscription};
use knhk_mesh_testkit::{agree, await_members, over, virtual_clock};
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const SIZE: usize = 8_000;

/// Node n is in region n / 10. The regions are 80 ms apart, and each line buffers 200 ms.
struct Regions {
    net: Network,
    builder: Box<dyn Fn(u64) -> MeshBuilder>,
    /// The bytes between regions, with IP headers.
    crossed: Arc<AtomicUsize>,
    nodes: Vec<Mesh>,
}

impl Regions {
    async fn start(kbits: u64, numbers: impl IntoIterator<Item = u64>) -> Self {
        let net = Network::in_memory(1);
        let crossed = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&crossed);
        let mut lines = BTreeMap::new();
        net.set_shaper(Box::new(move |from, to, bytes| {
            if from / 10 == to / 10 {
                return Some(SECOND / 1_000);
            }
            let now = Instant::now();
            let free_at = lines.entry((from / 10, to / 10)).or_insert(now);
            if *free_at > now + SECOND / 5 {
                return None;
            }
            *free_at = now.max(*free_at) + Duration::from_micros(bytes as u64 * 8_000 / kbits);
            counter.fetch_add(bytes + 28, Relaxed);
            Some(*free_at - now + Duration::from_millis(40))
        }));

        let (clock, shared) = (virtual_clock(), net.clone());
        let builder = Box::new(move |number: u64| {
            over(&shared, number).clock(clock.clone()).region(format!("r{}", number / 10))
        });
        let mut regions = Regions { net, builder, crossed, nodes: Vec::new() };
        for number in numbers {
            regions.add(number).await;
        }
        for node in &regions.nodes {
            await_members(node, regions.nodes.len()).await;
        }
        regions
    }

    async fn add(&mut self, number: u64) -> Mesh {
        let key = Keypair::from_secret(&[number as u8; 32]);
        let node = (self.builder)(number).name(format!("n{number}")).identity(Identity::New(key));
        let seeds = self.nodes.iter().take(3).map(Mesh::local_addr);
        let node = node.seeds(seeds).join().await.unwrap();
        self.nodes.push(node.clone());
        node
    }

    /// The bytes that have crossed since the last call.
    fn take_crossed(&self) -> usize {
        self.crossed.swap(0, Relaxed)
    }
}

/// Bytes that cannot be compressed.
fn content(number: usize, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().update(&number.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

async fn publish(node: &Mesh, count: usize) {
    for number in 0..count {
        node.publish("log", content(number, SIZE)).await.unwrap();
    }
}

async fn receive(subscription: &mut Subscription, count: usize) {
    for number in 0..count {
        let message = timeout(60 * SECOND, subscription.next()).await.unwrap().unwrap().unwrap();
        assert!(message.payload == content(number, SIZE), "message {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_of_messages_crosses_a_slow_line_once_and_holds_up_no_direct_message() {
    let mut regions = Regions::start(2_000, [1, 2]).await;
    publish(&regions.nodes[0], 250).await;
    let late = regions.add(11).await;
    let mut log = late.subscribe_since("log", Duration::MAX).await.unwrap();
    sleep(3 * SECOND).await;

    let mut inbox = late.inbox();
    for node in &regions.nodes[..2] {
        node.send("n11", "urgent").await.unwrap();
        timeout(SECOND, inbox.next()).await.unwrap().unwrap();
    }
    receive(&mut log, 250).await;
    sleep(2 * SECOND).await;
    let copies = regions.take_crossed() as f64 / (250 * SIZE) as f64;
    assert!(copies < 1.4, "{copies} copies");
}

#[tokio::test(start_paused = true)]
async fn a_region_gets_its_whole_backlog_although_its_line_fails_meanwhile() {
    let mut regions = Regions::start(2_000, [1]).await;
    publish(&regions.nodes[0], 150).await;
    let mut logs = Vec::new();
    for number in [11, 12] {
        logs.push(regions.add(number).await.subscribe_since("log", Duration::MAX).await.unwrap());
    }
    sleep(2 * SECOND).await;
    regions.net.cut([regions.nodes[0].local_addr()], false);
    sleep(6 * SECOND).await;
    regions.net.heal();
    for log in &mut logs {
        receive(log, 150).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_burst_of_a_node_outlasts_its_clean_stop_behind_a_slow_line() {
    let regions = Regions::start(1_000, []).await;
    let ada = (regions.builder)(1).found().join().await.unwrap();
    let permanent = ada.invite(Grant::default()).await.unwrap();
    let ephemeral = ada.invite_ephemeral(Grant::default()).await.unwrap();
    let mut log = ada.subscribe("log").await.unwrap();
    for (number, invitation, leaves) in [(11, ephemeral, true), (12, permanent, false)] {
        let worker = (regions.builder)(number).invitation(invitation).join().await.unwrap();
        await_members(&worker, 2).await;
        agree(&[ada.clone(), worker.clone()]).await;
        publish(&worker, 100).await;
        worker.close().await;
        assert_eq!(worker.has_left(), leaves);
        receive(&mut log, 100).await;
        receive(&mut ada.subscribe_since("log", Duration::MAX).await.unwrap(), 100).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_behind_a_slow_line_leaves_when_its_last_values_have_arrived() {
    let regions = Regions::start(1_000, [1, 11]).await;
    for number in 0..100 {
        regions.nodes[1].set(format!("k{number}"), content(number, SIZE)).await.unwrap();
    }
    assert_eq!(regions.nodes[1].depart(true).await.unwrap().records_unconfirmed, 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_only_peer_stops_during_the_handover_reports_its_messages() {
    let regions = Regions::start(1_000, [1, 11]).await;
    agree(&regions.nodes).await;
    publish(&regions.nodes[1], 100).await;
    let (handover, ()) = tokio::join!(regions.nodes[1].depart(true), async {
        sleep(SECOND / 10).await;
        regions.nodes[0].close().await;
    });
    assert!(handover.unwrap().topic_messages_unconfirmed > 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_node_fetches_the_values_from_its_own_region() {
    let mut regions = Regions::start(100_000, [1, 11, 21]).await;
    for number in 0..200 {
        regions.nodes[0].set(format!("k{number}"), content(number, 30_000)).await.unwrap();
    }
    agree(&regions.nodes).await;
    sleep(5 * SECOND).await;

    regions.take_crossed();
    regions.add(22).await;
    agree(&regions.nodes).await;
    let crossed = regions.take_crossed();
    assert!(crossed < 600_000, "{crossed} bytes for 6 MB");
}

#[tokio::test(start_paused = true)]
async fn a_short_message_among_21_nodes_costs_at_most_10_kb_between_three_regions() {
    let regions = Regions::start(10_000, (1..=7).flat_map(|n| [n, 10 + n, 20 + n])).await;
    let mut log = regions.nodes[20].subscribe("log").await.unwrap();
    regions.nodes[0].init_leaders(None).await.unwrap();
    sleep(40 * SECOND).await;
    assert_eq!(regions.nodes[0].leaders().len(), 4, "the mesh and each region have voters");
    regions.take_crossed();
    sleep(20 * SECOND).await;
    let idle = regions.take_crossed();

    for number in 0..100 {
        regions.nodes[number % 21].publish("log", content(number, 100)).await.unwrap();
        sleep(SECOND / 5).await;
    }
    let each = regions.take_crossed().saturating_sub(idle) / 100;
    println!("{each} bytes for each message, and {} a second without any", idle / 20);
    assert!((200..=10_000).contains(&each), "{each} bytes");
    for _ in 0..100 {
        timeout(5 * SECOND, log.next()).await.unwrap().unwrap().unwrap();
    }
}
