//! Five voters in the five regions of the latency `world`, and nodes there that take new claims at
//! a steady rate.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use knhk_mesh::admission::Grant;
use knhk_mesh::clock::{WallClock, WallMs};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, TransportKind};
use knhk_mesh_core::rng::Rng;
use knhk_mesh_sim::latency::Latency;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

const VOTERS: usize = 5;
/// A mesh has five voters from this many members on that may vote.
const CANDIDATES: usize = 15;
/// The grants of this first time do not count, because no commit was in flight before it.
const WARM_UP: Duration = Duration::from_secs(2);

pub(crate) struct Load {
    pub(crate) nodes: usize,
    pub(crate) per_second: u32,
    pub(crate) seconds: u32,
}

#[derive(Debug)]
#[allow(dead_code, reason = "they are printed")]
pub(crate) struct Figures {
    /// The region of the leader.
    pub(crate) leader: String,
    pub(crate) granted_per_second: u32,
    pub(crate) failed: usize,
    pub(crate) p99: Duration,
}

/// `first_region` is that of the founder.
pub(crate) async fn run(load: &Load, first_region: usize, progress: &dyn Fn(&str)) -> Figures {
    let nodes = start(load.nodes, first_region).await;
    let began = Instant::now();
    let counted = began + WARM_UP..began + WARM_UP + Duration::from_secs(load.seconds.into());
    let mut takes = Vec::new();
    for number in 0.. {
        let due = began + Duration::from_secs(number) / load.per_second;
        if due >= counted.end {
            break;
        }
        if number.is_multiple_of(load.per_second.into()) {
            let open = takes.iter().filter(|take| !JoinHandle::is_finished(take)).count();
            progress(&format!("{number} claims asked for, {open} of them open"));
        }
        if due > Instant::now() {
            sleep_until(due).await;
        }
        let node = nodes[CANDIDATES + number as usize % load.nodes].clone();
        takes.push(tokio::spawn(async move {
            let claim = node.claim(&format!("claim-{number:014}"), Duration::from_secs(600)).await;
            // Dropping the claim would send a second command.
            claim.map(std::mem::forget).ok().map(|()| due..Instant::now())
        }));
    }
    let offered = takes.len();
    let granted: Vec<_> = join_all(takes).await.into_iter().filter_map(Result::unwrap).collect();
    let mut delays: Vec<Duration> = granted.iter().map(|time| time.end - time.start).collect();
    delays.sort_unstable();
    let in_time = granted.iter().filter(|time| counted.contains(&time.end)).count() as u32;
    let leader = nodes.iter().find(|node| node.node_id() == nodes[0].leaders()[0].leader).unwrap();
    Figures {
        leader: leader.status().await.unwrap().region,
        granted_per_second: in_time / load.seconds,
        failed: offered - granted.len(),
        p99: delays[delays.len() * 99 / 100],
    }
}

/// Starts the members that may vote, and then `count` other nodes.
async fn start(count: usize, first_region: usize) -> Vec<Mesh> {
    let latency: Latency = "world".parse().unwrap();
    let net = Network::in_memory(1);
    let clock = WallClock::virtual_from(WallMs(1_800_000_000_000));
    let builder = |number: usize| {
        let transport = TransportKind::QuicOver(net.of_node(first_region + number));
        let node = Mesh::builder().transport(transport).random_seed(number as u64);
        let node = node.region(latency.region(first_region + number)).clock(clock.clone());
        node.always_on(number < CANDIDATES)
    };
    let delays = latency.clone();
    // The jitter is drawn once for each path. Otherwise most datagrams would overtake each other.
    net.set_one_way(move |from, to, _| {
        let mut rng = Rng::new((from * 1_000 + to) as u64);
        Duration::from_millis(delays.one_way_ms(from, to, &mut rng))
    });
    let founder = builder(0).found().join().await.unwrap();
    let mut joining = Vec::new();
    for number in 1..CANDIDATES + count {
        let grant = Grant { may_lead: number < CANDIDATES, ..Grant::default() };
        joining.push(builder(number).invitation(founder.invite(grant).await.unwrap()).join());
    }
    let others = join_all(joining).await.into_iter().map(Result::unwrap);
    let nodes: Vec<Mesh> = std::iter::once(founder).chain(others).collect();
    sleep(Duration::from_secs(30)).await;
    let voters = nodes[0].leaders().remove(0).voters;
    let mut regions = BTreeSet::new();
    for voter in nodes.iter().filter(|node| voters.contains(&node.node_id())) {
        regions.insert(voter.status().await.unwrap().region);
    }
    assert_eq!((voters.len(), regions.len()), (VOTERS, VOTERS));
    nodes
}
