//! One eighth of the machines, their events, and the messages that they send.
//!
//! ```text
//!   queue --event--> Node --outcome--> Network: loss and delay --> outbox of the receiver's shard
//! ```
//!
//! Shards share nothing that changes while a step runs, so any number of threads can run them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use knhk_mesh_core::frame::{Tag, Unverified};
use knhk_mesh_core::identity::{PeerIx, ScopeId};
use knhk_mesh_core::messages::{Input, Lane, Message, Persist};
use knhk_mesh_core::node::{Checked, Node};
use knhk_mesh_core::rng::{Rng, mix};
use knhk_mesh_core::time::{Now, Time};

use super::host::{Host, NEVER, Outcome, fingerprint};
use super::{Ms, Routing, SHARDS, Shared};
use crate::adversary::{SendContext, Sending};

/// Nanoseconds of a step.
const NS_PER_MS: u64 = 1_000_000;
/// The maximum time that a message waits for the uplink, in microseconds. Beyond it, the message is
/// dropped.
const MAX_BACKLOG_US: u64 = 1_000_000;

/// A timer of a machine, or a message for it.
#[derive(Clone, Debug)]
pub(crate) struct Event {
    to: u32,
    from: u32,
    /// The process of the receiver that the event is for.
    process: u8,
    /// The message; a timer has none.
    body: Option<Arc<Body>>,
}

impl Event {
    /// A hash for the trace.
    fn fingerprint(&self) -> u64 {
        let to = u64::from(self.to) | u64::from(self.process) << 24;
        let ends = u64::from(self.from) << 32 | to;
        mix(ends ^ self.body.as_ref().map_or(0, |body| body.fingerprint))
    }
}

/// An encoded message, which the events of all its receivers share.
#[derive(Debug)]
struct Body {
    lane: Lane,
    bytes: Bytes,
    /// The number of records in it.
    records: u16,
    /// Whether it was signed in the scope of a region.
    regional: bool,
    fingerprint: u64,
}

impl Body {
    fn new(lane: Lane, message: &Message) -> Self {
        let bytes = message.encode();
        let tag = Tag::of(&bytes);
        let records = match tag {
            Some(Tag::Frame) => bytes.get(3..5).map_or(0, |c| u16::from_le_bytes([c[0], c[1]])),
            Some(Tag::Proof) => 1,
            _ => 0,
        };
        let of_mesh = [ScopeId::MESH, ScopeId::MESH.topics()].map(|scope| scope.0.to_le_bytes());
        let is_regional = |scope: &[u8]| of_mesh.iter().all(|mesh| scope != mesh);
        let regional = tag.is_some() && bytes.get(9..17).is_some_and(is_regional);
        let fingerprint = match message {
            // Most messages are digests. Their roots are hashes already.
            Message::Digest(digest) => digest.root.tag() ^ u64::from(digest.reply),
            _ => bytes.chunks(8).fold(bytes.len() as u64, |hash, chunk| {
                let mut word = [0; 8];
                word[..chunk.len()].copy_from_slice(chunk);
                let mixed = (hash ^ u64::from_le_bytes(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                mixed.rotate_left(29)
            }),
        };
        Body { lane, bytes, records, regional, fingerprint }
    }
}

/// Totals of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Tally {
    /// Timers and messages that were handled.
    pub events: u64,
    /// Messages sent, counted once for each receiver.
    pub messages: u64,
    /// Bytes of these messages.
    pub bytes: u64,
    /// Records received, duplicates included.
    pub copies: u64,
    /// Messages that were dropped because the uplink was full.
    pub(crate) congested: u64,
    /// Honest nodes at which the watched register has changed.
    pub(crate) informed: u64,
    /// Digests that were sent and not lost, answers included.
    pub digests: u64,
    /// Milliseconds that these digests took.
    pub digest_ms: u64,
    /// Bytes of the longest message on the digest lane.
    pub(crate) longest_digest: u64,
    /// Signed messages in the scope of one region that were sent to another region.
    pub leaked: u64,
}

/// What a node asked the world for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Request {
    Connect { from: usize, to: usize },
    Close { a: usize, b: usize },
}

pub(crate) struct Shard {
    number: usize,
    pub(crate) hosts: Vec<Host>,
    /// Events by step; those of one step happen in the order in which they were added.
    pub(crate) queue: BTreeMap<Ms, Vec<Event>>,
    /// Messages sent in this step, by the shard of the receiver.
    pub(crate) outbox: Vec<Vec<(Ms, Event)>>,
    pub(crate) requests: Vec<Request>,
    pub(crate) outcome: Outcome,
    /// A shared body for `Prune` messages: every node answers a flood with about twenty of them.
    prune: Arc<Body>,
    seed: u64,
    pub(crate) trace: u64,
    pub(crate) tally: Tally,
}

impl Shard {
    pub(crate) fn new(number: usize, seed: u64) -> Self {
        Shard {
            number,
            hosts: Vec::new(),
            queue: BTreeMap::new(),
            outbox: (0..SHARDS).map(|_| Vec::new()).collect(),
            requests: Vec::new(),
            outcome: Outcome::default(),
            prune: Arc::new(Body::new(Lane::Control, &Message::Prune(ScopeId::MESH))),
            seed,
            trace: number as u64,
            tally: Tally::default(),
        }
    }

    /// The index in the world of machine `local`.
    fn index(&self, local: usize) -> usize {
        local * SHARDS + self.number
    }

    /// Handles every event of `ms`.
    pub(crate) fn step(&mut self, ms: Ms, shared: &Shared) {
        // Handling an event may add others to the same step.
        while let Some(events) = self.queue.remove(&ms) {
            for event in events {
                self.handle(ms, event, shared);
            }
        }
    }

    fn handle(&mut self, ms: Ms, event: Event, shared: &Shared) {
        let local = event.to as usize / SHARDS;
        let host = &mut self.hosts[local];
        if !host.up || host.process != event.process {
            return;
        }
        let fingerprint = event.fingerprint();
        if let Some(body) = event.body {
            self.deliver(ms, local, event.from as usize, &body, shared);
        } else {
            if host.wake != ms {
                return;
            }
            host.wake = NEVER;
            self.call(ms, local, shared, Input::Timeout);
            self.schedule(ms + 1, local, shared);
        }
        self.tally.events += 1;
        self.trace = mix(self.trace ^ ms ^ fingerprint);
    }

    fn deliver(&mut self, ms: Ms, local: usize, from: usize, body: &Body, shared: &Shared) {
        let node = &self.hosts[local].node;
        let Some(via) = shared.peer_on(node, from).filter(|&via| node.has_link(via)) else {
            return;
        };
        self.tally.copies += u64::from(body.records);
        self.receive(ms, local, via, body.lane, &body.bytes, shared);
        self.schedule(ms, local, shared);
    }

    /// Gives machine `local` bytes that arrived over the link `via`.
    pub(crate) fn receive(
        &mut self,
        ms: Ms,
        local: usize,
        via: PeerIx,
        lane: Lane,
        bytes: &Bytes,
        shared: &Shared,
    ) {
        let skips = lane == Lane::Bulk && self.hosts[local].is_brief;
        if Tag::of(bytes).is_none() {
            match Message::decode(bytes) {
                Ok(Message::Proofs(_) | Message::Denial(_)) if skips => {}
                Ok(message) => self.call(ms, local, shared, Input::Control(via, &message)),
                Err(why) => self.call(ms, local, shared, Input::Refused(via, why)),
            }
            return;
        } else if skips {
            return;
        }
        let host = &self.hosts[local];
        match host.node.check(shared.now(ms, host.clock_error), via, bytes) {
            Checked::Duplicate(message) => {
                self.call(ms, local, shared, Input::Duplicate(via, lane, &message));
            }
            Checked::Refused(why) => self.call(ms, local, shared, Input::Refused(via, why)),
            Checked::Verify(job) => match &*shared.verdicts.of(bytes, *job) {
                Ok(verified) => {
                    self.hosts[local].verified += 1;
                    self.call(ms, local, shared, Input::Verified(via, lane, verified));
                }
                Err(why) => self.call(ms, local, shared, Input::Refused(via, *why)),
            },
        }
    }

    /// Gives machine `local` an input and carries out what its node does, except for timers.
    pub(crate) fn call(&mut self, ms: Ms, local: usize, shared: &Shared, input: Input<'_>) {
        let host = &mut self.hosts[local];
        let now = shared.now(ms, host.clock_error);
        host.node.handle(now, input, &mut self.outcome);
        self.carry_out(ms, local, shared);
    }

    /// Calls a method of the node of machine `local`, and carries out its effects.
    pub(crate) fn with_node<R>(
        &mut self,
        ms: Ms,
        local: usize,
        shared: &Shared,
        method: impl FnOnce(&mut Node, Now, &mut Outcome) -> R,
    ) -> R {
        let host = &mut self.hosts[local];
        let result = method(&mut host.node, shared.now(ms, host.clock_error), &mut self.outcome);
        self.carry_out(ms, local, shared);
        result
    }

    /// Sets the timer of machine `local` as its node wants it, but not before `earliest`.
    pub(crate) fn schedule(&mut self, earliest: Ms, local: usize, shared: &Shared) {
        let index = self.index(local);
        let host = &mut self.hosts[local];
        let Time(next) = host.node.next_timeout();
        if next == u64::MAX {
            return;
        }
        let ms = next.div_ceil(NS_PER_MS).saturating_add(shared.slowness[index]).max(earliest);
        if ms < host.wake {
            host.wake = ms;
            let timer = Event { to: index as u32, from: 0, process: host.process, body: None };
            self.queue.entry(ms).or_default().push(timer);
        }
    }

    /// Executes the effects that the last call left in `outcome`.
    fn carry_out(&mut self, ms: Ms, local: usize, shared: &Shared) {
        if core::mem::take(&mut self.outcome.informed) {
            let host = &mut self.hosts[local];
            if host.informed == NEVER && host.is_honest() {
                host.informed = ms;
                self.tally.informed += 1;
            }
        }
        self.send_all(ms, local, shared);
        self.record(local, shared);
        while !self.outcome.persists.is_empty() {
            let batch = self.outcome.persists.remove(0);
            self.persist(ms, local, batch, shared);
        }
    }

    /// Keeps what others read later: outcomes of writes, events, changes and requests.
    fn record(&mut self, local: usize, shared: &Shared) {
        let from = self.index(local);
        let Shard { hosts, outcome, requests, .. } = self;
        let host = &mut hosts[local];
        host.done.append(&mut outcome.done);
        host.events.append(&mut outcome.events);
        match &mut host.changes {
            Some(changes) => changes.append(&mut outcome.changes),
            None => outcome.changes.clear(),
        }
        match &mut host.deliveries {
            Some(deliveries) => deliveries.append(&mut outcome.deliveries),
            None => outcome.deliveries.clear(),
        }
        for node in outcome.connects.drain(..) {
            // With a shared directory, links are fixed.
            if let Routing::ById { machines, .. } = &shared.routing
                && let Some(&to) = machines.get(&node)
            {
                requests.push(Request::Connect { from, to });
            }
        }
        for peer in outcome.closes.drain(..) {
            if let Some(b) = shared.machine_of(host, peer) {
                requests.push(Request::Close { a: from, b });
            }
        }
    }

    fn persist(&mut self, ms: Ms, local: usize, batch: Persist, shared: &Shared) {
        let host = &mut self.hosts[local];
        host.incarnation = host.incarnation.max(batch.incarnation);
        for record in batch.records {
            if let Ok(message) = Unverified::read(&record.bytes)
                && message.header().fields.scope == ScopeId::MESH
            {
                let incarnation = message.header().fields.incarnation;
                let signed =
                    message.records().map(|(seq, r)| ((incarnation, seq), fingerprint(&r)));
                host.signed.extend(signed);
            }
            if record.bytes.is_empty() {
                host.disk.remove(&record.key);
            } else {
                host.disk.insert(record.key, record.bytes);
            }
        }
        self.call(ms, local, shared, Input::Persisted(batch.id, Ok(())));
    }

    /// A new random stream for machine `local`. It depends on the seed of the run, the machine and
    /// how many streams the machine has used, and not on what other machines do.
    fn draw(&mut self, local: usize) -> Rng {
        let machine = self.index(local) as u64;
        let host = &mut self.hosts[local];
        host.draws = host.draws.wrapping_add(1);
        Rng::new(mix(self.seed ^ mix(machine << 32 | u64::from(host.draws))))
    }

    fn send_all(&mut self, ms: Ms, local: usize, shared: &Shared) {
        for sending in core::mem::take(&mut self.outcome.sends) {
            if self.hosts[local].is_honest() {
                self.send(ms, local, &sending, shared);
                continue;
            }
            let mut rng = self.draw(local);
            for sending in self.falsified(ms, local, sending, &mut rng) {
                self.send(ms, local, &sending, shared);
            }
        }
    }

    /// What an adversary sends instead of `sending`.
    fn falsified(&mut self, ms: Ms, local: usize, sending: Sending, rng: &mut Rng) -> Vec<Sending> {
        let Host { node, conduct, .. } = &mut self.hosts[local];
        let id_of = |peer| node.registry().get(peer).map(|view| view.id);
        let mut context = SendContext { ms, mesh: &node.settings().mesh, id_of: &id_of, rng };
        conduct.as_mut().map(|conduct| conduct.falsify(sending, &mut context)).unwrap_or_default()
    }

    /// Sends a message of machine `local` to some of its peers.
    pub(crate) fn send(
        &mut self,
        ms: Ms,
        local: usize,
        (to, lane, message): &Sending,
        shared: &Shared,
    ) {
        let from = self.index(local);
        let body = match message {
            Message::Prune(ScopeId::MESH) => Arc::clone(&self.prune),
            message => Arc::new(Body::new(*lane, message)),
        };
        let len = body.bytes.len() as u64;
        if *lane == Lane::Digest {
            self.tally.longest_digest = self.tally.longest_digest.max(len);
        }
        let mut congested = Vec::new();
        for &peer in to {
            let Some(to) = shared.machine_of(&mut self.hosts[local], peer) else { continue };
            let Some(wait) = self.uplink(ms, local, len, shared) else {
                congested.push(peer);
                continue;
            };
            let latency = &shared.network.latency;
            let leaves = latency.region_of(from) != latency.region_of(to);
            self.tally.leaked += u64::from(body.regional && leaves);
            self.tally.messages += 1;
            self.tally.bytes += len;
            self.hosts[local].sent += len;
            if shared.separates(from, to) {
                continue;
            }
            let slowness = wait + shared.slowness[from] + shared.slowness[to];
            let mut rng = self.draw(local);
            for delay in shared.network.delays(from, to, &mut rng).into_iter().flatten() {
                if matches!(message, Message::Digest(_)) {
                    self.tally.digests += 1;
                    self.tally.digest_ms += delay + slowness;
                }
                let process = shared.processes[to];
                let body = Some(Arc::clone(&body));
                let event = Event { to: to as u32, from: from as u32, process, body };
                self.outbox[to % SHARDS].push((ms + delay + slowness, event));
            }
        }
        for peer in congested {
            self.tally.congested += 1;
            self.call(ms, local, shared, Input::Congested(peer, *lane));
        }
    }

    /// How many steps a message waits for the uplink, or `None` if it is dropped.
    fn uplink(&mut self, ms: Ms, local: usize, len: u64, shared: &Shared) -> Option<Ms> {
        let Some(bandwidth) = shared.network.bandwidth else { return Some(0) };
        let host = &mut self.hosts[local];
        let now = ms * 1_000;
        let backlog = host.uplink_busy.saturating_sub(now);
        if backlog > MAX_BACKLOG_US {
            return None;
        }
        host.uplink_busy = now + backlog + len * 1_000_000 / bandwidth.max(1);
        Some(backlog / 1_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crowd::{Corrupt, Crowd, Plan};
    use crate::network::Network;
    use knhk_mesh_core::config::{Config, Settings};

    /// When the messages of machine 0 arrive if machine 8, which is in the same shard, first sends
    /// `before` messages.
    fn arrivals(before: usize) -> Vec<(Ms, u32)> {
        let network =
            Network { latency: "1-500ms".parse().unwrap(), loss: 0.5, ..Network::default() };
        let plan = Plan {
            leaders: 0,
            settings: Settings::new(Config::default()).unwrap(),
            network,
            nodes: 16,
            seed: 1,
            threads: 1,
            corrupt: Corrupt::default(),
            writers: Vec::new(),
        };
        let mut crowd = Crowd::new(&plan, |_| ());
        let (shard, _, shared) = crowd.engine.place(0);
        let to: Vec<PeerIx> = (1..8).map(|i| PeerIx::new(i, 0)).collect();
        for local in core::iter::repeat_n(1, before).chain([0]) {
            let sending = (to.clone(), Lane::Control, Message::Prune(ScopeId::MESH));
            shard.send(5, local, &sending, shared);
        }
        let sent = shard.outbox.iter().flatten().filter(|(_, event)| event.from == 0);
        sent.map(|(ms, event)| (*ms, event.to)).collect()
    }

    #[test]
    fn losses_and_delays_of_a_machine_do_not_depend_on_what_others_send() {
        assert!((1..7).contains(&arrivals(0).len()), "some are lost");
        assert_eq!(arrivals(0), arrivals(1));
        assert_eq!(arrivals(0), arrivals(5));
    }
}
