//! Batching in a busy mesh: the writes of a scope are signed, stored and acknowledged as usual, but
//! [deferred](super::deferred) until its batch is due (ADR 0117). Messages on topics wait unsigned.
//!
//! A batch is due when the interval of its scope has passed since the last one, and no frames wait
//! for the rate limit of a peer. So a write after a pause leaves at once. So does a full batch, and
//! one with a record of the node itself.

use super::{FRAME_BYTES, Node, Now, Scope};
use crate::gossip::MAX_BATCH_INTERVAL;
use crate::messages::Sink;
use crate::node::slots::is_for_values;
use crate::time::Time;

/// The timing of the batches of one scope.
#[derive(Clone, Copy)]
pub(super) struct Batch {
    pub(super) last_sent: Time,
    /// When the next batch is due; never unless it has to wait.
    pub(super) due: Time,
}

impl Batch {
    pub(super) const NEW: Batch = Batch { last_sent: Time::ZERO, due: Time::NEVER };
}

impl Node {
    /// Decides for each scope whether its batch has to wait.
    pub(super) fn schedule_batches(&mut self, now: Now, sink: &mut dyn Sink) {
        for scope in Scope::ALL {
            let due = self.batch_due(now, scope, sink);
            self.outgoing.batches[scope as usize].due = due.unwrap_or(Time::NEVER);
        }
    }

    /// When the batch of `scope` is due; `None` if it is empty or need not wait.
    fn batch_due(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) -> Option<Time> {
        if !self.has_unsent(scope) {
            return None;
        }

        let is_limited = sink.is_rate_limited();
        let (gossip, context) = self.gossip_context(scope, now, sink);
        let mut interval = gossip.batch_interval(&context);
        if is_limited {
            // This is decided again whenever the pacer has sent something.
            interval = interval.max(MAX_BATCH_INTERVAL);
        }

        let due = self.outgoing.batches[scope as usize].last_sent + interval;
        if now.mono >= due || !self.fits_into_batch(scope) {
            return None;
        }
        Some(due)
    }

    /// Whether `scope` has writes or messages that are not sent yet.
    pub(super) fn has_unsent(&self, scope: Scope) -> bool {
        let replica = &self.replicas[scope as usize];
        !replica.writer.next.records.is_empty()
            || !replica.publisher.records.is_empty()
            || self.deferred_in(scope).next().is_some()
    }

    fn fits_into_batch(&self, scope: Scope) -> bool {
        let replica = &self.replicas[scope as usize];
        let next = &replica.writer.next.records;
        if !next.iter().all(|record| is_for_values(record.slot) || record.is_trace()) {
            return false;
        }

        let mut count = 0;
        let mut bytes = 0;
        for record in self.deferred_in(scope).chain(next) {
            count += 1;
            bytes += record.bytes.len();
        }

        count < self.settings.batch_size
            && bytes < FRAME_BYTES
            && replica.publisher.has_room(self.settings.batch_size)
    }

    /// Whether the batch of `scope` is not due yet.
    pub(super) fn batch_waits(&self, scope: Scope) -> bool {
        self.outgoing.batches[scope as usize].due != Time::NEVER
    }
}
