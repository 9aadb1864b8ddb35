//! Batching in a busy mesh: the writes of a scope are signed, stored and acknowledged as usual, but
//! [deferred](super::deferred) until its batch is due (ADR 0117). Messages on topics wait unsigned.
//!
//! A batch is due when the interval of its scope has passed since the last one, and no frames wait
//! for the rate limit of a peer. So a write after a pause leaves at once. So does a full batch, and
//! one with a record of the node itself, and one whose position was handed on (ADR 0167).

use core::time::Duration;

use super::Writer;
use crate::gossip::MAX_BATCH_INTERVAL;
use crate::identity::Scope;
use crate::records::next_frame::FRAME_BYTES;
use crate::records::slots::is_for_values;
use crate::time::Time;

/// The timing of the batches of one scope.
#[derive(Clone, Copy)]
pub(super) struct Batch {
    pub(super) last_sent: Time,
    /// When the next batch is due; never unless it has to wait.
    pub(super) due: Time,
    /// Whether a position with its writes was handed on, so that a receiver waits for it.
    pub(super) is_awaited: bool,
}

impl Batch {
    pub(super) const NEW: Batch =
        Batch { last_sent: Time::ZERO, due: Time::NEVER, is_awaited: false };
}

/// How busy a scope and the links are.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    /// The time between two batches that gossip asks for.
    pub(crate) interval: Duration,
    /// Whether frames wait for the rate limit of a peer.
    pub(crate) is_rate_limited: bool,
}

impl Writer {
    /// Decides whether the batch of `scope`, which is not empty, has to wait.
    pub(crate) fn schedule_batch(&mut self, now: Time, scope: Scope, load: Load, size: usize) {
        let is_awaited = self.outgoing.batches[scope as usize].is_awaited;
        let mut interval = if is_awaited { Duration::ZERO } else { load.interval };
        if load.is_rate_limited {
            // This is decided again whenever the pacer has sent something.
            interval = interval.max(MAX_BATCH_INTERVAL);
        }

        let due = self.outgoing.batches[scope as usize].last_sent + interval;
        let waits = now < due && self.fits_into_batch(scope, size);
        self.outgoing.batches[scope as usize].due = if waits { due } else { Time::NEVER };
    }

    /// Lets the batch of `scope` leave with the next signature.
    pub(crate) const fn release_batch(&mut self, scope: Scope) {
        self.outgoing.batches[scope as usize].due = Time::NEVER;
        self.outgoing.batches[scope as usize].is_awaited = false;
    }

    /// Ends the interval of the batch of `scope`, if it has acknowledged writes.
    pub(crate) fn hurry_batch(&mut self, scope: Scope, has_disk: bool) {
        let has_unsigned = !has_disk && self.end_of_unsigned_values(scope).is_some();
        if has_unsigned || self.deferred_in(scope).next().is_some() {
            self.release_batch(scope);
            self.outgoing.batches[scope as usize].is_awaited = true;
        }
    }

    /// Whether `scope` has writes or messages that are not sent yet.
    pub(crate) fn has_unsent(&self, scope: Scope) -> bool {
        !self.next_records(scope).is_empty()
            || !self.next_messages(scope).is_empty()
            || self.deferred_in(scope).next().is_some()
    }

    fn fits_into_batch(&self, scope: Scope, batch_size: usize) -> bool {
        let next = self.next_records(scope).records();
        if !next.iter().all(|record| is_for_values(record.slot) || record.is_trace()) {
            return false;
        }

        let mut count = 0;
        let mut bytes = 0;
        for record in self.deferred_in(scope).chain(next) {
            count += 1;
            bytes += record.bytes.len();
        }

        count < batch_size
            && bytes < FRAME_BYTES
            && self.next_messages(scope).has_capacity(batch_size)
    }

    /// Whether the batch of `scope` is not due yet.
    pub(crate) fn batch_waits(&self, scope: Scope) -> bool {
        self.outgoing.batches[scope as usize].due != Time::NEVER
    }
}
