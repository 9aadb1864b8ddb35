//! A discrete-event engine. Virtual time advances in steps of one millisecond, and the machines are
//! divided into eight shards.
//!
//! ```text
//!   step:  every shard, on any thread         events --> Node --> outboxes
//!          then, in the order of the shards   outboxes --> queues;  requests --> the world
//! ```
//!
//! A run does not depend on the number of threads: the number of shards is fixed, messages are
//! queued in the order of the shards that sent them, and no message arrives in the step in which it
//! was sent.

pub(crate) mod host;
pub(crate) mod shard;

use std::sync::Arc;

use bytes::Bytes;
use foldhash::fast::FixedState;
use hashbrown::HashMap;
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::frame::{Job, Verified, verify};
use knhk_mesh_core::identity::{NodeId, PeerIx};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::rng::mix;
use knhk_mesh_core::time::{Now, Time, WallMs};
use parking_lot::Mutex;

use host::Host;
pub use shard::Tally;
use shard::{Request, Shard};

use crate::network::Network;
pub use crate::units::Ms;

pub(crate) const SHARDS: usize = 8;
/// The number of events in a step from which several threads are faster than one. Unit tests use
/// threads for every step.
const PARALLEL_FROM: usize = if cfg!(test) { 1 } else { 256 };
/// Wall clock at the start of every run: 2026-01-01.
const EPOCH_MS: u64 = 1_767_225_600_000;

/// What all shards read. It does not change while a step runs.
pub(crate) struct Shared {
    pub(crate) network: Network,
    /// For each machine, the number of the process that runs on it.
    pub(crate) processes: Vec<u8>,
    /// For each machine, the milliseconds by which all its timers and messages are delayed.
    pub(crate) slowness: Vec<Ms>,
    /// For each machine, whether it is cut off from those that are not; empty if none is.
    pub(crate) is_cut_off: Vec<bool>,
    pub(crate) routing: Routing,
    verdicts: Verdicts,
}

/// How the peers of a node are matched with machines.
pub(crate) enum Routing {
    /// All nodes share one directory, in which the index of a peer is that of its machine.
    ByIndex,
    /// Every node has its own directory.
    ById { ids: Vec<NodeId>, machines: HashMap<NodeId, usize, FixedState> },
}

impl Shared {
    pub(crate) fn now(&self, ms: Ms, clock_error: i64) -> Now {
        let wall = WallMs((EPOCH_MS + ms).saturating_add_signed(clock_error));
        Now { mono: Time::from_ms(ms), wall }
    }

    /// Whether exactly one of two machines is cut off.
    pub(crate) fn separates(&self, a: usize, b: usize) -> bool {
        let is_cut_off = |machine: usize| self.is_cut_off.get(machine) == Some(&true);
        is_cut_off(a) != is_cut_off(b)
    }

    /// The index that `node` uses for the peer on `machine`.
    fn peer_on(&self, node: &Node, machine: usize) -> Option<PeerIx> {
        match &self.routing {
            Routing::ByIndex => Some(PeerIx::new(machine, 0)),
            Routing::ById { ids, .. } => node.peer(&ids[machine]),
        }
    }

    /// The machine of a peer of `host`.
    fn machine_of(&self, host: &mut Host, peer: PeerIx) -> Option<usize> {
        let Routing::ById { machines, .. } = &self.routing else { return Some(peer.index()) };
        if let Some(view) = host.node.registry().get(peer)
            && let Some(&machine) = machines.get(&view.id)
        {
            host.peers.insert(peer, machine);
            return Some(machine);
        }
        host.peers.get(&peer).copied()
    }
}

type Verdict = Arc<Result<Verified, Refused>>;

/// A cache of signature checks. Each message is verified once for all nodes, because the result
/// depends only on its bytes.
#[derive(Default)]
struct Verdicts(Mutex<HashMap<Bytes, Verdict, FixedState>>);

impl Verdicts {
    /// The map is emptied when it has this many entries.
    const CAPACITY: usize = 65_536;

    /// The result of `job`, which checks `bytes`.
    fn of(&self, bytes: &Bytes, job: Job) -> Verdict {
        let known = || self.0.lock();
        if let Some(verdict) = known().get(bytes) {
            return Arc::clone(verdict);
        }
        // Verify outside the lock; at worst, two threads check the same message.
        let verdict = Arc::new(verify(job));
        let mut known = known();
        if known.len() >= Self::CAPACITY {
            known.clear();
        }
        known.insert(bytes.clone(), Arc::clone(&verdict));
        verdict
    }
}

pub(crate) struct Engine {
    pub(crate) shards: Vec<Shard>,
    pub(crate) shared: Shared,
    pub(crate) now: Ms,
    pub(crate) threads: usize,
}

impl Engine {
    pub(crate) fn new(network: Network, routing: Routing, seed: u64, threads: usize) -> Self {
        let shared = Shared {
            network,
            processes: Vec::new(),
            slowness: Vec::new(),
            is_cut_off: Vec::new(),
            routing,
            verdicts: Verdicts::default(),
        };
        let shards = (0..SHARDS).map(|number| Shard::new(number, seed)).collect();
        Engine { shards, shared, now: 0, threads: threads.clamp(1, SHARDS) }
    }

    pub(crate) fn add(&mut self, host: Host) {
        let index = self.len();
        self.shared.processes.push(0);
        self.shared.slowness.push(0);
        self.shards[index % SHARDS].hosts.push(host);
    }

    pub(crate) fn len(&self) -> usize {
        self.shared.processes.len()
    }

    pub(crate) fn host(&self, i: usize) -> &Host {
        &self.shards[i % SHARDS].hosts[i / SHARDS]
    }

    pub(crate) fn host_mut(&mut self, i: usize) -> &mut Host {
        &mut self.shards[i % SHARDS].hosts[i / SHARDS]
    }

    pub(crate) fn hosts(&self) -> impl Iterator<Item = (usize, &Host)> {
        (0..self.len()).map(|i| (i, self.host(i)))
    }

    /// The shard of machine `i`, the index of the machine in it, and what all shards share.
    pub(crate) fn place(&mut self, i: usize) -> (&mut Shard, usize, &Shared) {
        (&mut self.shards[i % SHARDS], i / SHARDS, &self.shared)
    }

    /// The machine of the node with this id.
    pub(crate) fn machine(&self, id: &NodeId) -> Option<usize> {
        match &self.shared.routing {
            Routing::ById { machines, .. } => machines.get(id).copied(),
            Routing::ByIndex => {
                // A node does not find itself in the directory.
                let other = usize::from(self.host(0).node.id() == *id);
                self.host(other).node.registry().by_id(id).map(|peer| peer.index())
            }
        }
    }

    /// The first step that has an event.
    pub(crate) fn next(&self) -> Option<Ms> {
        let first = |shard: &Shard| shard.queue.first_key_value().map(|(&ms, _)| ms);
        self.shards.iter().filter_map(first).min()
    }

    /// Runs one step, then queues the messages that were sent in it.
    pub(crate) fn step(&mut self, ms: Ms) {
        assert!(ms >= self.now, "time does not go back");
        self.now = ms;
        let events = self.shards.iter().filter_map(|shard| shard.queue.get(&ms)).map(Vec::len);
        let parallel = self.threads > 1 && events.sum::<usize>() >= PARALLEL_FROM;
        let Engine { shards, shared, threads, .. } = self;
        if parallel {
            let mut rest = &mut shards[..];
            let mut left = *threads;
            std::thread::scope(|scope| {
                // As evenly as possible: five threads run 2, 2, 2, 1 and 1 shards.
                while left > 0 {
                    let (part, others) = rest.split_at_mut(rest.len().div_ceil(left));
                    rest = others;
                    left -= 1;
                    let shared = &*shared;
                    scope.spawn(move || part.iter_mut().for_each(|s| s.step(ms, shared)));
                }
            });
        } else {
            shards.iter_mut().for_each(|shard| shard.step(ms, shared));
        }
        self.queue_sent();
    }

    /// Moves the messages that were sent to the queues of their receivers.
    pub(crate) fn queue_sent(&mut self) {
        for from in 0..SHARDS {
            for to in 0..SHARDS {
                let mut sent = core::mem::take(&mut self.shards[from].outbox[to]);
                for (ms, event) in sent.drain(..) {
                    self.shards[to].queue.entry(ms).or_default().push(event);
                }
                self.shards[from].outbox[to] = sent;
            }
        }
    }

    pub(crate) fn take_requests(&mut self) -> Vec<Request> {
        self.shards.iter_mut().flat_map(|shard| core::mem::take(&mut shard.requests)).collect()
    }

    pub(crate) fn tally(&self) -> Tally {
        self.shards.iter().fold(Tally::default(), |sum, Shard { tally, .. }| Tally {
            events: sum.events + tally.events,
            messages: sum.messages + tally.messages,
            bytes: sum.bytes + tally.bytes,
            copies: sum.copies + tally.copies,
            congested: sum.congested + tally.congested,
            informed: sum.informed + tally.informed,
            digests: sum.digests + tally.digests,
            digest_ms: sum.digest_ms + tally.digest_ms,
            longest_digest: sum.longest_digest.max(tally.longest_digest),
            leaked: sum.leaked + tally.leaked,
        })
    }

    /// A hash of every event so far.
    pub(crate) fn trace(&self) -> u64 {
        self.shards.iter().fold(0, |all, shard| mix(all ^ shard.trace))
    }
}
