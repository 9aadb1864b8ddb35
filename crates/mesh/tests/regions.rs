//! Whole nodes in three regions that are 80 ms apart, on the network in memory in virtual time.
#![allow(clippy::print_stdout, reason = "figures for whoever runs it with --nocapture")]

use std::time::Duration;

use knhk_mesh_core::config::Config;
use knhk_mesh_core::identity::Keypair;
use knhk_mesh_testkit::{over, sized, virtual_clock};
use tokio::time::{Instant, sleep, timeout};

use knhk_mesh::transport::Profile;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Identity, Mesh};

const REGIONS: [&str; 3] = ["a", "b", "c"];
const LIMIT: Duration = Duration::from_secs(5);

/// Starts nodes that know each other. Node i is in region i mod 3.
async fn start(count: usize) -> (Network, Vec<Mesh>) {
    let network = Network::in_memory(1);
    network.set_one_way(|a, b, _| Duration::from_millis(if a % 3 == b % 3 { 1 } else { 80 }));
    let clock = virtual_clock();
    let mut nodes: Vec<Mesh> = Vec::new();
    for i in 0..count {
        let node = over(&network, i as u64)
            .configure(|all| *all = Config::default())
            .region(REGIONS[i % 3])
            .seeds(nodes.get(i / 4).map(Mesh::local_addr))
            .identity(Identity::New(Keypair::from_secret(&[i as u8; 32])))
            .clock(clock.clone())
            .profile(Profile::Lean);
        nodes.push(node.join().await.unwrap());
    }
    sleep(LIMIT).await;
    for node in &nodes {
        assert_eq!(node.status().await.unwrap().members, count);
    }
    (network, nodes)
}

async fn crossings(nodes: &[Mesh]) -> u64 {
    let mut all = 0;
    for node in nodes {
        all += node.status().await.unwrap().counters.crossings;
    }
    all
}

/// The medians of nine writes: the time to the last node, and the crossings between regions.
async fn measure(name: &str, nodes: &[Mesh]) -> (Duration, u64) {
    let mut times = Vec::new();
    let mut counts = Vec::new();
    for i in 0..9 {
        let key = format!("{name}/{i}");
        let mut watches = Vec::new();
        for node in nodes {
            watches.push(node.watch(&key).await.unwrap());
        }
        let before = crossings(nodes).await;
        let start = Instant::now();
        nodes[10 * i % nodes.len()].set(&key, "v").await.unwrap();
        for watch in &mut watches {
            timeout(LIMIT - start.elapsed(), watch.next()).await.unwrap().unwrap().unwrap();
        }
        times.push(start.elapsed());
        // Late copies count as well.
        sleep(Duration::from_millis(300)).await;
        counts.push(crossings(nodes).await - before);
    }
    println!("{name}: {times:?}, crossings {counts:?}");
    times.sort_unstable();
    counts.sort_unstable();
    (times[4], counts[4])
}

#[tokio::test(start_paused = true)]
async fn leaders_make_writes_fast_and_cheap_and_nobody_depends_on_them() {
    let (network, mut nodes) = start(sized(30, 90)).await;
    // Without a detector, the links chosen while the mesh formed may leave a region in two parts
    // that meet only through other regions. The first rotation of the links joins them.
    sleep(Duration::from_secs(35)).await;
    measure("without voters", &nodes).await;
    nodes[0].init_leaders(None).await.unwrap();
    sleep(Duration::from_secs(12)).await;
    let groups = nodes[0].leaders();
    assert_eq!(Vec::from_iter(groups.iter().map(|group| group.voters.len())), [5, 3, 3, 3]);
    let (time, crossings) = measure("with leaders", &nodes).await;
    assert!(time <= Duration::from_millis(400) && crossings <= 5);
    let silent = Vec::from_iter(nodes.extract_if(.., |n| groups[1].voters.contains(&n.node_id())));
    silent.iter().for_each(|node| network.kill(node.local_addr()));
    measure("with silent leaders", &nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_goes_to_the_nearest_node_or_to_a_region() {
    let (_network, nodes) = start(5).await;
    for (address, receiver) in [("nearest:", 3), ("nearest:c", 2)] {
        nodes[0].send(address, "hello").await.unwrap();
        let message = timeout(LIMIT, nodes[receiver].inbox().next()).await.unwrap().unwrap();
        assert_eq!(message.sender, nodes[0].node_id());
    }
    assert!(nodes[0].send("nearest:nowhere", "hello").await.is_err());
}
