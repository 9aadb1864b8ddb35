//! Deferred writes: without a token of the send budget, or before its batch is due, a write is
//! signed and stored at once, but its frame is not sent. The next frame that is sent repeats its
//! record (ADR 0111).
//!
//! The copy replaces the original in its slot, so peers never need the first frame. After a crash
//! in between, repair brings them the original.

use core::time::Duration;

use super::{SendContext, Writer};
use crate::crdt::{Store, ValueKind, key_of};
use crate::frame::Record;
use crate::frame::header::MAX_BODY;
use crate::identity::{Incarnation, NodeId, Scope, Seq};
use crate::records::next_frame::Unsigned;
use crate::records::slots::is_for_values;

/// The most bytes of deferred records. With its header, their frame stays within the 4 KiB for
/// which peers charge one token.
const MAX_BYTES: usize = 3 * 1_024;
/// Writes are deferred only if the next token comes within this time. That bounds the debt which
/// `Node::send_deferred` can cause.
const MAX_DEBT: Duration = Duration::from_millis(20);

/// A record that is signed and was not sent.
pub(super) struct Deferred {
    scope: Scope,
    position: (Incarnation, Seq),
    record: Unsigned,
}

/// The kinds and keys of the repeated records in a frame. Local watches have reported them already.
type Repeated = Vec<(ValueKind, Vec<u8>)>;

/// Whether a frame of the node's own records is sent.
pub(crate) enum Sending {
    Now { repeated: Repeated },
    Deferred,
}

impl Sending {
    /// The number of repeated records that [`Sending::take_repeated`] has not taken.
    pub(crate) const fn repeats(&self) -> usize {
        match self {
            Sending::Now { repeated } => repeated.len(),
            Sending::Deferred => 0,
        }
    }

    /// Returns true once for each repeated record of this key.
    pub(crate) fn take_repeated(&mut self, kind: ValueKind, key: &[u8]) -> bool {
        let Sending::Now { repeated } = self else { return false };
        let Some(at) = repeated.iter().position(|value| value.0 == kind && value.1 == key) else {
            return false;
        };

        repeated.swap_remove(at);
        true
    }
}

impl Writer {
    /// Whether only the send budget delays the next records, and not for long.
    pub(crate) fn may_defer(&self, ctx: &SendContext<'_>) -> bool {
        let debt = ctx.send_budget.next().since(ctx.now);
        !debt.is_zero() && debt <= MAX_DEBT && !ctx.sink.has_more() && self.disk.queue.is_idle()
    }

    /// Whether the next records of `scope` are writes, and fit into a frame with the deferred ones.
    pub(crate) fn can_defer(&self, scope: Scope, batch_size: usize) -> bool {
        let next = self.next_records(scope);
        let fits = self.deferred_bytes(scope) + next.size() <= MAX_BYTES
            && self.deferred_in(scope).count() + next.records().len() < batch_size;

        // Other records, such as a member record, may be referred to by their position.
        fits && next.records().iter().all(|record| record.write.is_some() || record.is_trace())
    }

    /// Copies the next records of `scope`, which are about to be signed as one frame and not sent.
    pub(crate) fn defer(&mut self, scope: Scope) {
        let next = &self.scopes[scope as usize].own.next;
        for (seq, record) in (next.chain.next.0..).zip(next.records()) {
            self.outgoing.deferred.push(Deferred {
                scope,
                position: (next.chain.incarnation, Seq(seq)),
                // The write is acknowledged only once, when the original is stored.
                record: Unsigned { bytes: record.bytes.clone(), write: None, ..*record },
            });
        }
    }

    pub(super) fn deferred_in(&self, scope: Scope) -> impl Iterator<Item = &Unsigned> {
        self.outgoing
            .deferred
            .iter()
            .filter(move |deferred| deferred.scope == scope)
            .map(|deferred| &deferred.record)
    }

    pub(super) fn deferred_bytes(&self, scope: Scope) -> usize {
        self.deferred_in(scope).map(|record| record.bytes.len()).sum()
    }

    /// Whether some deferred records do not wait for their batch.
    pub(crate) fn has_due_deferred(&self) -> bool {
        self.outgoing.deferred.iter().any(|deferred| !self.batch_waits(deferred.scope))
    }

    /// Whether the deferred and the next records of `scope` may take more than one frame.
    pub(crate) fn overflows(&self, scope: Scope, batch_size: usize) -> bool {
        let next = self.next_records(scope);
        self.deferred_in(scope).count() + next.records().len() > batch_size
            || self.deferred_bytes(scope) + next.size() > MAX_BODY
    }

    /// Where the next records of `scope` end at the least, if there is a value among them.
    pub(crate) fn end_of_unsigned_values(&self, scope: Scope) -> Option<(Incarnation, Seq)> {
        let next = self.next_records(scope);
        let last = next.records().iter().rposition(|record| is_for_values(record.slot))?;
        Some((next.chain.incarnation, Seq(next.chain.next.0 + last as u64 + 1)))
    }

    /// Puts the deferred records of `scope` at the start of its next frame, except replaced ones.
    pub(crate) fn repeat_deferred(&mut self, scope: Scope, store: &Store, me: &NodeId) -> Repeated {
        let next = &mut self.scopes[scope as usize].own.next;
        let mut records = Vec::new();
        for deferred in self.outgoing.deferred.extract_if(.., |deferred| deferred.scope == scope) {
            let slot = deferred.record.slot;
            let Some(stored) = store.record_in(me, slot) else { continue };
            let is_newest = (stored.incarnation, stored.seq) == deferred.position
                && stored.incarnation == next.chain.incarnation
                && next.records().iter().all(|record| record.slot != slot);
            if is_newest || deferred.record.is_trace() {
                records.push(deferred.record);
            }
        }

        let mut repeated = Vec::new();
        for unsigned in &records {
            if let Some(record) = Record::stored(&unsigned.bytes)
                && let Some((kind, key)) = key_of(record.head.kind, record.payload)
            {
                repeated.push((kind, key.to_vec()));
            }
        }

        next.prepend(records);
        repeated
    }
}
