//! When the next frames are signed. Each write or topic message is added to the next frame. A lone
//! record is signed at once; under load, records are batched so that one signature covers many (ADR
//! 0065).
//!
//! ```text
//!   Write, Publish -> waiting --fits in the frame--> next frame --urgent, 2 ms, or full--> signed
//!                                    |                   '-- links are busy: up to 100 ms
//!                                    '--> done(Receipt); with a disk, when the record is stored
//! ```
//!
//! A write that waits for the disk is urgent unless a commit is in flight; whatever arrives during
//! a commit shares the next frame and commit. Records that are acknowledged before they are signed
//! have no such signal of load. They are urgent if nothing came just before them, or if a reader
//! waits for them. Without a token of the send budget, a small write is deferred (`deferred.rs`).
//! So are all writes in a busy mesh (`batching.rs`).
//!
//! Backpressure: while the next frame is full, writers get no receipts. So they are as fast as the
//! links, but the wait is bounded, so that a slow peer cannot stop them.

use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;

use super::Writer;
use super::batching::Batch;
use super::deferred::Deferred;
use crate::config::Settings;
use crate::crdt::{Edit, Key};
use crate::error::WriteError;
use crate::gossip::MAX_BROADCAST;
use crate::identity::Scope;
use crate::links::Links;
use crate::messages::Sink;
use crate::messages::sink::WriteId;
use crate::pacer::SendBudget;
use crate::peer_registry::PeerRegistry;
use crate::records::next_frame::{NextFrame, Unsigned};
use crate::security::BURST;
use crate::time::Time;
use crate::token_bucket::TokenBucket;

/// The most writes and messages that wait for their receipts.
pub(crate) const MAX_WAITING: usize = 1_024;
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

/// A request by an agent.
pub(crate) enum Request {
    /// A change of a value, and whether the agent is limited to a share of the large slots.
    Write(Edit, bool),
    /// A message on a topic.
    Publish(Key, Bytes),
}

/// The origin of a request: its id for the receipt, its scope, and the agent.
pub(crate) type Origin = (WriteId, Scope, String);

/// The requests that wait to enter a frame, and the timing of the next signature.
pub(super) struct Outgoing {
    /// This also holds what arrived before the node was ready.
    waiting: VecDeque<(Origin, Request)>,
    pub(super) deferred: Vec<Deferred>,
    /// By scope.
    pub(super) batches: [Batch; 2],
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

/// A read barrier: see `Node::mark` and `Node::shows`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Mark(u64);

/// The inputs to the decision whether to sign.
pub(crate) struct SendContext<'a> {
    pub(crate) now: Time,
    pub(crate) settings: &'a Settings,
    pub(crate) registry: &'a PeerRegistry,
    pub(crate) links: &'a Links,
    pub(crate) send_budget: &'a SendBudget,
    /// Only for its questions about the load of the links.
    pub(crate) sink: &'a dyn Sink,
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

impl Writer {
    /// Queues a request until its frame has capacity.
    pub(crate) fn enqueue(&mut self, by: Origin, request: Request) {
        self.outgoing.waiting.push_back((by, request));
    }

    pub(crate) fn has_queued_requests(&self) -> bool {
        !self.outgoing.waiting.is_empty()
    }

    /// The number of writes and messages without a receipt.
    pub(crate) fn unacknowledged(&self) -> usize {
        let unsigned = self.unsigned_records().filter(|record| record.write.is_some()).count();
        self.outgoing.waiting.len() + unsigned + self.disk.queue.waiting_writes()
    }

    /// Takes the next request, if its frame has capacity. A write also waits if `holds_writes`.
    pub(crate) fn next_request(
        &mut self,
        now: Time,
        settings: &Settings,
        holds_writes: bool,
    ) -> Option<(Origin, Request)> {
        let ((_, scope, _), request) = self.outgoing.waiting.front()?;
        let (frame, waits_for_commit) = match request {
            Request::Write(..) if holds_writes => return None,
            Request::Write(..) => (self.next_records(*scope), settings.has_disk),
            Request::Publish(..) => (self.next_messages(*scope), false),
        };
        if !frame.has_capacity(settings.batch_size) {
            return None;
        }

        // Without a commit, only the time since the last record shows the load.
        if !waits_for_commit {
            if self.outgoing.quiet_at <= now {
                self.outgoing.is_urgent = true;
            }
            self.outgoing.quiet_at = now + QUIET;
        }
        self.outgoing.waiting.pop_front()
    }

    /// Sets whether the next frames are signed without waiting for further records.
    pub(crate) const fn set_urgent(&mut self, is_urgent: bool) {
        self.outgoing.is_urgent = is_urgent;
    }

    fn is_urgent(&self) -> bool {
        if self.outgoing.is_urgent {
            return true;
        }

        // Writes that arrive during a commit share the next frame and the next commit.
        self.disk.queue.is_idle() && self.unsigned_records().any(|record| record.write.is_some())
    }

    /// The unsigned records of both scopes, without the messages on topics.
    fn unsigned_records(&self) -> impl Iterator<Item = &Unsigned> {
        self.scopes.iter().flat_map(|writer| writer.own.next.records())
    }

    fn next_frames(&self) -> impl Iterator<Item = &NextFrame> {
        self.scopes.iter().map(|writer| &writer.own.next).chain(&self.messages)
    }

    /// Whether records wait for a signature. Deferred ones wait for their second one, once their
    /// batch is due.
    pub(crate) fn has_unsigned(&self) -> bool {
        Scope::ALL.into_iter().any(|scope| {
            if self.batch_waits(scope) {
                !self.next_records(scope).is_empty()
            } else {
                self.has_unsent(scope)
            }
        })
    }

    /// Whether to sign the frames now. If not, sets the time of the next check.
    pub(crate) fn may_sign(&mut self, ctx: &SendContext<'_>) -> bool {
        let now = ctx.now;
        let Some(last) = self.outgoing.last_signed else { return true };

        if self.next_frames().all(|frame| frame.has_capacity(ctx.settings.batch_size)) {
            // In virtual time a commit is instantaneous; the nanosecond lets simultaneous writes
            // still share a frame.
            let earliest = ctx.send_budget.next().max(last + Duration::from_nanos(1));
            let early = if self.is_urgent() { earliest } else { Time::NEVER };
            self.outgoing.check_at = early.min(last + COALESCE);
            if now < self.outgoing.check_at || ctx.sink.has_more() {
                return false;
            }
        }

        // Peers refuse what exceeds their rate limit.
        let is_too_fast = self.outgoing.rate.ready_at(now, BURST / 2) > now;
        // The wait is bounded, so that a slow peer cannot stop the writers.
        let max_wait = MAX_BUSY_WAIT.min(BUSY_WAIT_PER_BYTE * self.unsent_bytes_due() as u32);
        if now < last + max_wait && (is_too_fast || self.waits_for_links(ctx)) {
            self.outgoing.check_at = now + BUSY_POLL_INTERVAL;
            return false;
        }

        true
    }

    /// Whether busy links delay the next frames. Values do not wait for one slow peer among several
    /// that get them directly, because repair brings it the rest.
    fn waits_for_links(&self, ctx: &SendContext<'_>) -> bool {
        let has_messages = self.messages.iter().any(|frame| !frame.is_empty());
        let peers = ctx.registry.count();
        let sends_to_all = (2..=MAX_BROADCAST).contains(&peers) && ctx.links.len() >= peers;
        if sends_to_all && !has_messages { ctx.sink.busy_links() > 1 } else { ctx.sink.is_busy() }
    }

    /// The bytes of the unsent records in the scopes whose batch is due.
    fn unsent_bytes_due(&self) -> usize {
        let mut bytes = 0;
        for scope in Scope::ALL {
            if !self.batch_waits(scope) {
                bytes += self.deferred_bytes(scope);
                bytes += self.next_records(scope).size() + self.next_messages(scope).size();
            }
        }
        bytes
    }

    /// Notes that the next frames of all scopes are about to be signed.
    pub(crate) const fn begin_signing(&mut self, now: Time) {
        self.outgoing.last_signed = Some(now);
        self.outgoing.is_urgent = false;
        self.outgoing.signings += 1;
    }

    /// The number of times that the next frames were signed.
    #[cfg(test)]
    pub(crate) const fn signings(&self) -> u64 {
        self.outgoing.signings
    }

    /// Counts a frame of this node at the `price` that its peers charge, and a tenth more for its
    /// other messages.
    pub(crate) fn note_sent(&mut self, now: Time, scope: Scope, price: Duration, has_links: bool) {
        self.outgoing.batches[scope as usize].last_sent = now;
        self.outgoing.batches[scope as usize].is_awaited = false;

        // Without links, nobody gets the frame, so there is no rate limit to keep.
        if has_links {
            self.outgoing.rate.charge(now, price + price / 10);
            self.outgoing.rate.limit_debt(now, BURST);
        }
    }

    /// When to check next whether frames can be signed.
    pub(crate) fn next_signing(&self) -> Time {
        let batches = self.outgoing.batches.iter().map(|batch| batch.due);
        let next_batch = batches.min().unwrap_or(Time::NEVER);
        if self.has_unsigned() { next_batch.min(self.outgoing.check_at) } else { next_batch }
    }

    /// A read barrier after all writes that have been acknowledged so far.
    pub(crate) const fn mark(&self) -> Mark {
        Mark(self.outgoing.signings + 1)
    }

    /// Whether every write that was acknowledged before `mark` is signed.
    pub(crate) fn has_signed(&self, mark: Mark) -> bool {
        self.outgoing.signings >= mark.0 || self.unsigned_records().next().is_none()
    }

    /// Whether a write to `key` is queued, or waits for its signature.
    pub(crate) fn is_writing(&self, scope: Scope, key: &Key) -> bool {
        for ((_, request_scope, _), request) in &self.outgoing.waiting {
            if let Request::Write(edit, _) = request
                && *request_scope == scope
                && edit.key() == key
            {
                return true;
            }
        }

        self.scope(scope).own.has_unsigned(key)
    }

    /// Refuses everything that waits for a frame.
    pub(crate) fn refuse_waiting(&mut self, why: &WriteError, sink: &mut dyn Sink) {
        self.outgoing.deferred.clear();
        self.outgoing.batches = [Batch::NEW; 2];

        for (writer, messages) in self.scopes.iter_mut().zip(&mut self.messages) {
            for record in writer.own.next.take().into_iter().chain(messages.take()) {
                if let Some((id, _)) = record.write {
                    sink.done(id, Err(why.clone()));
                }
            }
        }

        for ((id, ..), _) in self.outgoing.waiting.drain(..) {
            sink.done(id, Err(why.clone()));
        }
    }
}
