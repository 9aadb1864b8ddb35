//! A node behind a slow line fetches what it has missed once, and is not ready until it has it.

use std::sync::Mutex;
use std::time::Duration;

use knhk_mesh::identity::Keypair;
use knhk_mesh::transport::quic::faults::{Conditions, Network};
use knhk_mesh::{Identity, Mesh, Problem};
use knhk_mesh_testkit::{agree, await_members, over, virtual_clock};
use tokio::time::{Instant, sleep};

const VALUES: usize = 150;
const VALUE_BYTES: usize = 30_000;

/// Gives node 3 a downlink of about 2 Mbit/s that drops nothing.
fn slow_down(net: &Network) {
    let free_at = Mutex::new(Instant::now());
    net.set_one_way(move |_, to, _| {
        if to != 3 {
            return Duration::ZERO;
        }
        let mut free_at = free_at.lock().unwrap();
        *free_at = Instant::now().max(*free_at) + Duration::from_millis(5);
        *free_at - Instant::now()
    });
}

async fn write_values(node: &Mesh, count: usize, version: u8) {
    let mut random = blake3::Hasher::new().update(&[version]).finalize_xof();
    for n in 0..count {
        let mut value = vec![0; VALUE_BYTES];
        random.fill(&mut value);
        node.set(format!("page/{n}"), value).await.unwrap();
    }
}

/// The bytes that `node` has sent over its present links.
async fn sent_by(node: &Mesh) -> u64 {
    let links = node.links().await.unwrap();
    links.iter().map(|link| link.datagrams.as_ref().unwrap().bytes).sum()
}

/// Starts nodes in virtual time, 40 ms apart.
fn starter(net: &Network) -> impl AsyncFn(u64, &[Mesh]) -> Mesh {
    net.set_conditions(Conditions { delay: Duration::from_millis(20), ..Conditions::default() });
    let clock = virtual_clock();
    async move |number, seeds| {
        let key = Keypair::from_secret(&[number as u8; 32]);
        let node = over(net, number).clock(clock.clone()).identity(Identity::New(key));
        node.seeds(seeds.iter().map(Mesh::local_addr)).join().await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_node_fetches_each_value_once_and_shows_its_progress_until_it_is_ready() {
    let net = Network::in_memory(1);
    let start = starter(&net);
    let mut nodes = vec![start(1, &[]).await];
    nodes.push(start(2, &nodes).await);
    write_values(&nodes[0], VALUES, 1).await;
    agree(&nodes).await;
    slow_down(&net);
    let (before, began) = (net.trace().bytes, Instant::now());
    let ada = start(3, &nodes).await;
    sleep(Duration::from_secs(1)).await;
    let mut seen = Vec::new();
    loop {
        let health = ada.health().await.unwrap();
        let Some(Problem::Behind { records, expected, .. }) = health.problems.first() else {
            assert!(health.is_ready(), "{:?}", health.problems);
            break;
        };
        assert!(!health.is_ready() && *expected >= VALUES);
        seen.push(*records);
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(ada.list("page/").await.unwrap().len(), VALUES);
    assert!(seen.is_sorted() && seen[0] < VALUES / 4, "{seen:?}");
    let factor = (net.trace().bytes - before) as f64 / (VALUES * VALUE_BYTES) as f64;
    assert!(factor < 1.25 && began.elapsed().as_secs() < 25, "{factor}, {:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn new_versions_that_a_node_has_missed_or_that_wait_for_its_line_are_sent_once() {
    let net = Network::in_memory(2);
    let start = starter(&net);
    let mut nodes = vec![start(1, &[]).await];
    nodes.push(start(3, &nodes).await);
    await_members(&nodes[0], 2).await;
    write_values(&nodes[0], VALUES / 2, 1).await;
    agree(&nodes).await;
    slow_down(&net);
    for (version, is_cut) in [(2, false), (3, true)] {
        if is_cut {
            net.cut([nodes[1].local_addr()], false);
            sleep(Duration::from_secs(60)).await;
        }
        let before = sent_by(&nodes[0]).await;
        write_values(&nodes[0], VALUES / 2, version).await;
        net.heal();
        agree(&nodes).await;
        let sent = sent_by(&nodes[0]).await - before;
        let factor = sent as f64 / (VALUES / 2 * VALUE_BYTES) as f64;
        assert!(factor < 1.35, "{factor}, cut: {is_cut}");
    }
}
