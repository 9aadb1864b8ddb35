//! The frames that this node signs. Each write or topic message is added to the next frame. A lone
//! record is signed at once; under load, records are batched so that one signature covers many (ADR
//! 0065).
//!
//! ```text
//!   Write, Publish -> waiting --room in the frame--> next frame --urgent, 2 ms, or full--> signed
//!                                    |                   '-- links are busy: up to 100 ms
//!                                    '--> done(Receipt); with a disk, when the record is stored
//! ```
//!
//! A write that waits for the disk is urgent unless a commit is in flight; whatever arrives during
//! a commit shares the next frame and commit. Records that are acknowledged before they are signed
//! have no such signal of load. They are urgent if nothing came just before them, or if a reader
//! waits for them. Without a token of the send budget, a small write is [`deferred`]. So
//! are all writes in a busy mesh ([`batching`]).
//!
//! Backpressure: while the next frame is full, writers get no receipts. So they are as fast as the
//! links, but the wait is bounded, so that a slow peer cannot stop them.

mod batching;
mod deferred;

use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;

use super::{Node, Now, Phase, Scope};
use crate::admission::Verb;
use crate::config::{Settings, is_name};
use crate::crdt::{Edit, Key};
use crate::error::WriteError;
use crate::frame::header::MAX_BODY;
use crate::frame::{Chain, Slot, SlotId, Verified, sign_frame};
use crate::gossip::MAX_BROADCAST;
use crate::identity::{Incarnation, ScopeId, Seq, Signer};
use crate::messages::sink::WriteId;
use crate::messages::{Receipt, Sink};
use crate::security::{BURST, tokens_for};
use crate::time::{Hlc, Time};
use crate::token_bucket::TokenBucket;
use batching::Batch;
use deferred::Deferred;
pub(super) use deferred::Sending;

/// The most writes and messages that wait for their receipts.
pub(super) const MAX_WAITING: usize = 1_024;
/// The shortest time between two frames that are neither full nor urgent.
const COALESCE: Duration = Duration::from_millis(2);
/// A record counts as lone if no other came for this long. The default rate limit would not allow
/// one frame per record from a faster writer.
const QUIET: Duration = Duration::from_millis(1);
/// How long frames wait for busy links, per byte, so that the slowest peer cannot throttle an
/// author below 400 KB/s.
const BUSY_WAIT_PER_BYTE: Duration = Duration::from_nanos(2_500);
/// The maximum time that frames wait for busy links.
const MAX_BUSY_WAIT: Duration = Duration::from_millis(100);
/// How often the node polls whether the links are still busy.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A frame with this many bytes is full.
const FRAME_BYTES: usize = 96 * 1_024;

/// A request by an agent.
pub(super) enum Request {
    /// A change of a value, and whether the agent is limited to a share of the large slots.
    Write(Edit, bool),
    /// A message on a topic.
    Publish(Key, Bytes),
}

/// The origin of a request: its id for the receipt, its scope, and the agent.
pub(super) type Origin = (WriteId, Scope, String);

/// The requests that wait to enter a frame, and the timing of the next signature.
pub(super) struct Outgoing {
    /// This also holds what arrived before the node was ready.
    waiting: VecDeque<(Origin, Request)>,
    deferred: Vec<Deferred>,
    /// By scope.
    batches: [Batch; 2],
    last_signed: Option<Time>,
    /// The time from which a new record counts as lone.
    quiet_at: Time,
    /// Whether the next frames have a lone record, or one for which a reader waits.
    is_urgent: bool,
    /// When to check next whether the frames can be signed.
    check_at: Time,
    /// The part of the peers' rate limit that the frames of this node have used.
    rate: TokenBucket,
    /// The number of times that this node has signed its frames.
    signings: u64,
}

/// A read barrier: see [`Node::mark`] and [`Node::shows`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Mark(u64);

/// The next frame of a chain.
pub(super) struct NextFrame {
    pub(super) chain: Chain,
    pub(super) records: Vec<Unsigned>,
    size: usize,
}

/// A record that is not signed yet.
pub(super) struct Unsigned {
    pub(super) slot: SlotId,
    pub(super) hlc: Hlc,
    pub(super) bytes: Vec<u8>,
    /// The write to acknowledge when the record is on disk.
    pub(super) write: Option<(WriteId, Key)>,
}

impl Unsigned {
    /// Whether it only carries the trace context of a write, and so travels with that.
    fn is_trace(&self) -> bool {
        self.slot == Slot::TRACE.into()
    }
}

impl Outgoing {
    pub(super) const fn new() -> Self {
        Outgoing {
            waiting: VecDeque::new(),
            deferred: Vec::new(),
            batches: [Batch::NEW; 2],
            last_signed: None,
            quiet_at: Time::ZERO,
            is_urgent: false,
            check_at: Time::ZERO,
            rate: TokenBucket::new(Time::ZERO),
            signings: 0,
        }
    }
}

impl NextFrame {
    pub(super) const fn start(scope: ScopeId, incarnation: Incarnation) -> Self {
        let chain = Chain::start(scope, incarnation, (Incarnation(0), Seq(0)));
        NextFrame { chain, records: Vec::new(), size: 0 }
    }

    fn has_room(&self, batch: usize) -> bool {
        self.records.len() < batch && self.size < FRAME_BYTES
    }

    /// Adds a record and returns its position in the chain.
    pub(super) fn push(&mut self, record: Unsigned) -> Seq {
        let seq = Seq(self.chain.next.0 + self.records.len() as u64);
        self.size += record.bytes.len();
        self.records.push(record);
        seq
    }

    /// Removes all records.
    fn take(&mut self) -> Vec<Unsigned> {
        self.size = 0;
        core::mem::take(&mut self.records)
    }

    /// Signs the records, or as many as a frame may contain. Returns the writes to acknowledge when
    /// these are on disk.
    pub(super) fn sign(
        &mut self,
        settings: &Settings,
        signer: &dyn Signer,
    ) -> (Verified, Vec<(WriteId, Receipt)>) {
        let mut size = 0;
        let mut count = 0;
        for record in self.records.iter().take(settings.batch_size) {
            size += record.bytes.len();
            if size > MAX_BODY {
                break;
            }
            count += 1;
        }

        let incarnation = self.chain.incarnation;
        let mut bytes = Vec::with_capacity(count);
        let mut writes = Vec::new();
        for (seq, record) in (self.chain.next.0..).zip(self.records.drain(..count)) {
            if let Some((id, key)) = record.write {
                let receipt = Receipt { key, incarnation, seq: Some(Seq(seq)), hlc: record.hlc };
                writes.push((id, receipt));
            }
            self.size -= record.bytes.len();
            bytes.push(record.bytes);
        }

        (sign_frame(&mut self.chain, &bytes, &settings.mesh, signer), writes)
    }
}

impl Node {
    /// The number of writes and messages without a receipt, and its limit.
    #[must_use]
    pub fn waiting_writes(&self) -> (usize, usize) {
        let records = self.replicas.iter().flat_map(|replica| &replica.writer.next.records);
        let unsigned = records.filter(|record| record.write.is_some()).count();
        (self.outgoing.waiting.len() + unsigned + self.writer.disk.waiting_writes(), MAX_WAITING)
    }

    pub(super) fn on_request(
        &mut self,
        now: Now,
        by: Origin,
        request: Request,
        sink: &mut dyn Sink,
    ) {
        self.notice_clock_step(now, sink);

        let (id, _, agent) = &by;
        if let Err(why) = self.check_write_request(agent, &request) {
            sink.done(*id, Err(why));
            return;
        }

        self.outgoing.waiting.push_back((by, request));
        self.fill_frames(now, sink);
    }

    /// Checks that the node accepts a write or a topic message now, and has the right to it.
    fn check_write_request(&self, agent: &str, request: &Request) -> Result<(), WriteError> {
        if let Some(why) = self.shown_phase().refuses_writes() {
            return Err(why);
        }
        if let Some(why) = self.policy().own_exclusion() {
            return Err(why);
        }

        let (waiting, limit) = self.waiting_writes();
        if waiting >= limit {
            return Err(WriteError::Busy { waiting });
        }
        if !agent.is_empty() && !is_name(agent) {
            return Err(WriteError::AgentName);
        }

        let rights = self.own_rights();
        if rights.is_all() {
            return Ok(());
        }
        match request {
            Request::Write(edit, _) => rights.require_key(&self.id(), edit.key().as_bytes())?,
            Request::Publish(topic, _) => rights.require_bytes(Verb::Pub, topic.as_bytes())?,
        }
        Ok(())
    }

    /// Moves waiting requests into the next frames, and signs the frames when they are due.
    pub(super) fn fill_frames(&mut self, now: Now, sink: &mut dyn Sink) {
        while self.phase == Phase::Ready {
            while let Some((by, request)) = self.next_with_room() {
                self.add_to_next_frame(now, by, request, sink);
            }

            self.schedule_batches(now, sink);
            // A write may have been refused, or have changed nothing.
            if !self.has_unsigned() {
                self.outgoing.is_urgent = false;
                return;
            }

            if !self.may_sign(now, sink) {
                self.defer_writes(now, sink);
                return;
            }
            self.sign_frames(now, sink);
        }
    }

    /// Adds the record of a request to its frame, or refuses the request.
    fn add_to_next_frame(&mut self, now: Now, by: Origin, request: Request, sink: &mut dyn Sink) {
        // These records wait for no commit, so only the time since the last one shows the load.
        if !self.settings.has_disk || matches!(request, Request::Publish(..)) {
            if self.outgoing.quiet_at <= now.mono {
                self.outgoing.is_urgent = true;
            }
            self.outgoing.quiet_at = now.mono + QUIET;
        }

        let id = by.0;
        let placed = match request {
            Request::Write(edit, is_limited) => self.write(now, by, &edit, is_limited, sink),
            Request::Publish(topic, text) => self.publish(now, by, topic, &text, sink),
        };
        if let Err(why) = placed {
            sink.done(id, Err(why));
        }
    }

    /// Signs what is due. Call it after inputs during which [`Sink::has_more`] was true.
    /// `has_reader` says that somebody waits for [`Node::shows`].
    pub fn sign_due(&mut self, now: Now, has_reader: bool, sink: &mut impl Sink) {
        self.outgoing.is_urgent |= has_reader;
        self.paced(now, sink, |node, sink| node.fill_frames(now, sink));
    }

    /// Signs the writes that arrived during a commit. A node that is stopping has signed
    /// everything, and must acknowledge nothing more.
    pub(super) fn sign_after_commit(&mut self, now: Now, sink: &mut dyn Sink) {
        if self.has_unsigned() {
            self.fill_frames(now, sink);
        }
    }

    fn is_urgent(&self) -> bool {
        if self.outgoing.is_urgent {
            return true;
        }

        // Writes that arrive during a commit share the next frame and the next commit.
        let mut records = self.replicas.iter().flat_map(|replica| &replica.writer.next.records);
        self.writer.disk.is_idle() && records.any(|record| record.write.is_some())
    }

    /// The next request, if its frame has room.
    fn next_with_room(&mut self) -> Option<(Origin, Request)> {
        if self.writer.twin.holds_writes() {
            return None;
        }

        let ((_, scope, _), request) = self.outgoing.waiting.front()?;
        let replica = &self.replicas[*scope as usize];
        let frame = match request {
            Request::Write(..) if self.holds_writes() => return None,
            Request::Write(..) => &replica.writer.next,
            Request::Publish(..) => &replica.publisher,
        };
        if !frame.has_room(self.settings.batch_size) {
            return None;
        }

        self.outgoing.waiting.pop_front()
    }

    fn next_frames(&self) -> impl Iterator<Item = &NextFrame> {
        self.replicas.iter().flat_map(|replica| [&replica.writer.next, &replica.publisher])
    }

    /// Whether records wait for a signature. Deferred ones wait for their second one, once their
    /// batch is due.
    fn has_unsigned(&self) -> bool {
        Scope::ALL.into_iter().any(|scope| {
            if self.batch_waits(scope) {
                !self.replicas[scope as usize].writer.next.records.is_empty()
            } else {
                self.has_unsent(scope)
            }
        })
    }

    /// Whether to sign the frames now. If not, sets the time of the next check.
    fn may_sign(&mut self, now: Now, sink: &dyn Sink) -> bool {
        let now = now.mono;
        let Some(last) = self.outgoing.last_signed else { return true };

        if self.next_frames().all(|frame| frame.has_room(self.settings.batch_size)) {
            // In virtual time a commit is instantaneous; the nanosecond lets simultaneous writes
            // still share a frame.
            let earliest = self.send_budget.next().max(last + Duration::from_nanos(1));
            let early = if self.is_urgent() { earliest } else { Time::NEVER };
            self.outgoing.check_at = early.min(last + COALESCE);
            if now < self.outgoing.check_at || sink.has_more() {
                return false;
            }
        }

        // Peers refuse what exceeds their rate limit.
        let is_too_fast = self.outgoing.rate.ready_at(now, BURST / 2) > now;
        // The wait is bounded, so that a slow peer cannot stop the writers.
        let max_wait = MAX_BUSY_WAIT.min(BUSY_WAIT_PER_BYTE * self.unsent_bytes_due() as u32);
        if now < last + max_wait && (is_too_fast || self.waits_for_links(sink)) {
            self.outgoing.check_at = now + BUSY_POLL_INTERVAL;
            return false;
        }

        true
    }

    /// Whether busy links delay the next frames. Values do not wait for one slow peer among several
    /// that get them directly, because repair brings it the rest.
    fn waits_for_links(&self, sink: &dyn Sink) -> bool {
        let has_messages = self.replicas.iter().any(|it| !it.publisher.records.is_empty());
        let peers = self.registry.count();
        let sends_to_all = (2..=MAX_BROADCAST).contains(&peers) && self.links.len() >= peers;
        if sends_to_all && !has_messages { sink.busy_links() > 1 } else { sink.is_busy() }
    }

    /// The bytes of the unsent records in the scopes whose batch is due.
    fn unsent_bytes_due(&self) -> usize {
        let mut bytes = 0;
        for scope in Scope::ALL {
            if self.batch_waits(scope) {
                continue;
            }
            let replica = &self.replicas[scope as usize];
            bytes += self.deferred_bytes(scope) + replica.writer.next.size + replica.publisher.size;
        }
        bytes
    }

    /// Counts a frame of this node as its peers will, and a tenth more for its other messages.
    pub(super) fn charge_own(
        &mut self,
        now: Now,
        scope: Scope,
        frame: &Verified,
        sink: &mut dyn Sink,
    ) {
        self.outgoing.batches[scope as usize].last_sent = now.mono;
        let (gossip, context) = self.gossip_context(scope, now, sink);
        gossip.count_frame(&context, frame);

        let len = self.work_in_mesh(frame.bytes());
        let price = tokens_for(len, self.settings.rate_limit_per_peer);
        self.send_budget.spend_time(now.mono, price);

        // Without links, nobody gets the frame, so there is no rate limit to keep.
        if !self.links.is_empty() {
            self.outgoing.rate.charge(now.mono, price + price / 10);
            self.outgoing.rate.limit_debt(now.mono, BURST);
        }
    }

    /// When to call [`Node::fill_frames`] next.
    pub(super) fn next_signing(&self) -> Time {
        if self.phase != Phase::Ready {
            return Time::NEVER;
        }

        let batches = self.outgoing.batches.iter().map(|batch| batch.due);
        let next_batch = batches.min().unwrap_or(Time::NEVER);
        if self.has_unsigned() { next_batch.min(self.outgoing.check_at) } else { next_batch }
    }

    /// Signs and sends all records in the next frames. Call it before the node stops, because some
    /// of them are already acknowledged.
    pub fn sign_all(&mut self, now: Now, sink: &mut impl Sink) {
        self.sign_pending(now, sink);
        self.flush_pacer(sink);
    }

    /// Signs and sends everything, also batches that are not due.
    pub(in crate::node) fn sign_pending(&mut self, now: Now, sink: &mut dyn Sink) {
        for batch in &mut self.outgoing.batches {
            batch.due = Time::NEVER;
        }
        self.sign_frames(now, sink);
    }

    /// Signs the next frames, and sends those whose batch is due.
    fn sign_frames(&mut self, now: Now, sink: &mut dyn Sink) {
        if self.phase != Phase::Ready {
            return;
        }

        self.outgoing.last_signed = Some(now.mono);
        self.outgoing.is_urgent = false;
        self.outgoing.signings += 1;

        for scope in Scope::ALL {
            if self.batch_waits(scope) {
                self.defer_next_frame(now, scope, sink);
                continue;
            }

            let mut repeated = self.repeat_deferred(scope);
            while !self.replicas[scope as usize].writer.next.records.is_empty() {
                let repeated = core::mem::take(&mut repeated);
                self.sign_records(now, scope, Sending::Now { repeated }, sink);
            }

            while !self.replicas[scope as usize].publisher.records.is_empty() {
                self.sign_messages(now, scope, sink);
            }
        }
    }

    /// A read barrier after all writes that have been acknowledged so far.
    #[must_use]
    pub const fn mark(&self) -> Mark {
        Mark(self.outgoing.signings + 1)
    }

    /// Whether the state contains every write that was acknowledged before `mark`. If not, it will
    /// after one of the next timeouts.
    #[must_use]
    pub fn shows(&self, mark: Mark) -> bool {
        // With a disk, a write is signed before it is acknowledged.
        if self.settings.has_disk {
            return true;
        }

        self.outgoing.signings >= mark.0
            || self.phase != Phase::Ready
            || self.replicas.iter().all(|replica| replica.writer.next.records.is_empty())
    }

    /// Whether the state shows every write to `key` that this node has accepted, and the node would
    /// accept another one at once.
    #[must_use]
    pub fn has_settled(&self, scope: Scope, key: &Key) -> bool {
        if matches!(self.phase, Phase::Starting | Phase::Recovering) {
            return false;
        }

        for ((_, request_scope, _), request) in &self.outgoing.waiting {
            if let Request::Write(edit, _) = request
                && *request_scope == scope
                && edit.key() == key
            {
                return false;
            }
        }

        !self.replicas[scope as usize].writer.has_unsigned(key)
    }

    /// Refuses everything that waits for a frame.
    pub(super) fn refuse_waiting(&mut self, why: &WriteError, sink: &mut dyn Sink) {
        self.outgoing.deferred.clear();
        self.outgoing.batches = [Batch::NEW; 2];

        for replica in &mut self.replicas {
            for frame in [&mut replica.writer.next, &mut replica.publisher] {
                for record in frame.take() {
                    if let Some((id, _)) = record.write {
                        sink.done(id, Err(why.clone()));
                    }
                }
            }
        }

        for ((id, ..), _) in self.outgoing.waiting.drain(..) {
            sink.done(id, Err(why.clone()));
        }
    }
}

#[cfg(test)]
mod tests;
