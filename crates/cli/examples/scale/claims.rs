//! Five voters in the five regions of the latency `world`, and nodes there that take new claims at
//! a steady rate.

use std::collections::{BTreeMap, BTreeSet};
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
/// So long after a change of the leader, claims have to work as before.
const RECOVERY: Duration = Duration::from_secs(10);

pub(crate) struct Load {
    pub(crate) nodes: usize,
    pub(crate) per_second: u32,
    pub(crate) seconds: u32,
    /// The length of a name, which decides how many claims fit into a commit.
    pub(crate) name_bytes: usize,
    /// Whether the leader loses power when the warm-up ends.
    pub(crate) kills_leader: bool,
}

#[derive(Debug)]
#[allow(dead_code, reason = "they are printed")]
pub(crate) struct Figures {
    /// The region of the leader.
    pub(crate) leader: String,
    pub(crate) granted_per_second: u32,
    pub(crate) failed: usize,
    pub(crate) p99: Duration,
    /// When the leader was killed, or else when another one was first known.
    pub(crate) leader_changed: Option<Duration>,
    /// From [`RECOVERY`] after that on.
    pub(crate) late_granted_per_second: Option<u32>,
    /// The errors of the claims that were asked for in that time.
    pub(crate) late_errors: BTreeMap<String, usize>,
}

impl Figures {
    /// A leader that stays grants all. After a change, its successor has to, unless it is too busy.
    #[allow(dead_code, reason = "the tests check single figures")]
    pub(crate) fn meet_target(&self, load: &Load) -> bool {
        let Some(late_rate) = self.late_granted_per_second else {
            return self.failed == 0 && self.granted_per_second >= load.per_second / 11 * 10;
        };
        let is_allowed = |error: &String| load.kills_leader && error == "Busy";
        late_rate > 0 && self.late_errors.keys().all(is_allowed)
    }
}

/// `first_region` is that of the founder.
pub(crate) async fn run(load: &Load, first_region: usize, progress: &dyn Fn(&str)) -> Figures {
    let (net, nodes) = start(load.nodes, first_region).await;
    let leader = || {
        let id = nodes[CANDIDATES].leaders()[0].leader;
        nodes.iter().find(|node| node.node_id() == id).unwrap()
    };
    let first_leader = leader();
    let mut changed = None;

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
            if changed.is_none() && load.kills_leader && due >= counted.start {
                net.kill(first_leader.local_addr());
                changed = Some(due);
            } else if changed.is_none() && leader().node_id() != first_leader.node_id() {
                changed = Some(due);
            }
        }

        let node = nodes[CANDIDATES + number as usize % load.nodes].clone();
        let name = format!("claim-{number:0digits$}", digits = load.name_bytes - "claim-".len());
        takes.push(tokio::spawn(async move {
            let claim = node.claim(&name, Duration::from_secs(600)).await;
            // Dropping the claim would send a second command.
            (due..Instant::now(), claim.map(std::mem::forget))
        }));
    }
    let offered = takes.len();
    let late = changed.map_or(counted.end, |at| at + RECOVERY)..counted.end;
    let mut granted = Vec::new();
    let mut late_errors = BTreeMap::new();
    for (time, result) in join_all(takes).await.into_iter().map(Result::unwrap) {
        match result {
            Ok(()) => granted.push(time),
            Err(error) if late.contains(&time.start) => {
                *late_errors.entry(format!("{error:?}")).or_default() += 1;
            }
            Err(_) => {}
        }
    }

    let mut delays: Vec<Duration> = granted.iter().map(|time| time.end - time.start).collect();
    delays.sort_unstable();
    let in_time = granted.iter().filter(|time| counted.contains(&time.end)).count() as u32;
    let late_granted = granted.iter().filter(|time| late.contains(&time.end)).count() as u128;
    let late_rate = (1_000 * late_granted).checked_div((late.end - late.start).as_millis());
    Figures {
        leader: leader().status().await.unwrap().region,
        granted_per_second: in_time / load.seconds,
        failed: offered - granted.len(),
        p99: delays[delays.len() * 99 / 100],
        leader_changed: changed.map(|at| at - began),
        late_granted_per_second: late_rate.map(|rate| rate as u32),
        late_errors,
    }
}

/// Starts the members that may vote, and then `count` other nodes.
async fn start(count: usize, first_region: usize) -> (Network, Vec<Mesh>) {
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
    (net, nodes)
}
