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
/// For how long the claims after that are counted.
const LATE_TIME: Duration = Duration::from_secs(11);
/// For how long the grants are counted that show what a leader can commit.
const CAPACITY_TIME: Duration = Duration::from_secs(5);
/// A scope holds 262,144 claims, which the default rate takes in 23 s.
const LEASE: Duration = Duration::from_secs(20);
/// What a commit holds, and what a take needs there beside its name.
const COMMIT_BYTES: u32 = 224 * 1_024;
const TAKE_BYTES: u32 = 42;

pub(crate) struct Load {
    pub(crate) nodes: usize,
    pub(crate) per_second: u32,
    /// The load ends after this time, or when a successor of the leader has been measured.
    pub(crate) seconds: u32,
    /// The length of a name, which decides how many claims fit into a commit.
    pub(crate) name_bytes: usize,
    /// Whether the leader loses power when the warm-up ends.
    pub(crate) kills_leader: bool,
    /// Whether the first leader is so far from the others that it has to hand over.
    pub(crate) expects_transfer: bool,
}

#[derive(Debug)]
#[allow(dead_code, reason = "they are printed")]
pub(crate) struct Figures {
    /// The region of the leader.
    pub(crate) leader: String,
    /// The claims that it can commit in a second. That is measured only if it has refused some.
    pub(crate) capacity: Option<u32>,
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
            let grants_all =
                self.failed == 0 && self.granted_per_second >= load.per_second / 11 * 10;
            return grants_all && !load.expects_transfer;
        };
        let is_allowed = |error: &String| load.kills_leader && error == "Busy";
        late_rate >= self.capacity.unwrap_or(u32::MAX).min(load.per_second) * 9 / 10
            && self.late_errors.keys().all(is_allowed)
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
    let mut counted = began + WARM_UP..began + WARM_UP + Duration::from_secs(load.seconds.into());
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
            if let Some(changed) = changed {
                counted.end = counted.end.min(changed + RECOVERY + LATE_TIME);
            }
        }

        let node = nodes[CANDIDATES + number as usize % load.nodes].clone();
        let name = name_of("claim-", number as usize, load.name_bytes);
        takes.push(tokio::spawn(async move {
            let claim = node.claim(&name, LEASE).await;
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
    let in_time = granted.iter().filter(|time| counted.contains(&time.end)).count() as u128;
    let late_granted = granted.iter().filter(|time| late.contains(&time.end)).count() as u128;
    let late_rate = (1_000 * late_granted).checked_div((late.end - late.start).as_millis());
    let is_overloaded = load.kills_leader && !late_errors.is_empty();
    Figures {
        leader: leader().status().await.unwrap().region,
        capacity: if is_overloaded { Some(measure_capacity(load, &nodes).await) } else { None },
        granted_per_second: (1_000 * in_time / (counted.end - counted.start).as_millis()) as u32,
        failed: offered - granted.len(),
        p99: delays[delays.len() * 99 / 100],
        leader_changed: changed.map(|at| at - began),
        late_granted_per_second: late_rate.map(|rate| rate as u32),
        late_errors,
    }
}

/// The claims that the leader grants in a second, while so many are open that each commit is full
/// and none is refused.
async fn measure_capacity(load: &Load, nodes: &[Mesh]) -> u32 {
    let open = 3 * COMMIT_BYTES as usize / (TAKE_BYTES as usize + load.name_bytes);
    let counted = Instant::now() + WARM_UP..Instant::now() + WARM_UP + CAPACITY_TIME;

    let mut takers = Vec::new();
    for taker in 0..open {
        let node = nodes[CANDIDATES + taker % load.nodes].clone();
        let counted = counted.clone();
        let name_bytes = load.name_bytes;
        takers.push(tokio::spawn(async move {
            let mut granted = 0;
            for round in 0.. {
                let name = name_of("other-", round * open + taker, name_bytes);
                let is_granted = node.claim(&name, LEASE).await.map(std::mem::forget).is_ok();
                if Instant::now() >= counted.end {
                    break;
                }
                granted += u32::from(is_granted && Instant::now() >= counted.start);
            }
            granted
        }));
    }

    let granted: u32 = join_all(takers).await.into_iter().map(Result::unwrap).sum();
    granted / CAPACITY_TIME.as_secs() as u32
}

fn name_of(prefix: &str, number: usize, bytes: usize) -> String {
    format!("{prefix}{number:0digits$}", digits = bytes - prefix.len())
}

/// The jitter is drawn once for each path. Otherwise most datagrams would overtake each other.
fn one_way(latency: &Latency, from: usize, to: usize) -> Duration {
    let mut rng = Rng::new((from * 1_000 + to) as u64);
    Duration::from_millis(latency.one_way_ms(from, to, &mut rng))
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
    net.set_one_way(move |from, to, _| one_way(&delays, from, to));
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
