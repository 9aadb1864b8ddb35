//! Deferred writes: without a token of the send budget, or before its batch is due, a write is
//! signed and stored at once, but its frame is not sent. The next frame that is sent repeats its
//! record (ADR 0111).
//!
//! The copy replaces the original in its slot, so peers never need the first frame. After a crash
//! in between, repair brings them the original.

use core::time::Duration;

use super::{Node, Now, Scope, Unsigned};
use crate::crdt::{ValueKind, key_of};
use crate::frame::Record;
use crate::identity::{Incarnation, Seq};
use crate::messages::Sink;

/// The most bytes of deferred records. With its header, their frame stays within the 4 KiB for
/// which peers charge one token.
const MAX_BYTES: usize = 3 * 1_024;
/// Writes are deferred only if the next token comes within this time. That bounds the debt which
/// [`Node::send_deferred`] can cause.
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
pub(in crate::node) enum Sending {
    Now { repeated: Repeated },
    Deferred,
}

impl Sending {
    /// Returns true once for each repeated record of this key.
    pub(in crate::node) fn take_repeated(&mut self, kind: ValueKind, key: &[u8]) -> bool {
        let Sending::Now { repeated } = self else { return false };
        let Some(at) = repeated.iter().position(|value| value.0 == kind && value.1 == key) else {
            return false;
        };

        repeated.swap_remove(at);
        true
    }
}

impl Node {
    /// Signs and stores the next records without sending them, if only the send budget delays them.
    pub(super) fn defer_writes(&mut self, now: Now, sink: &mut dyn Sink) {
        let debt = self.send_budget.next().since(now.mono);
        if debt.is_zero() || debt > MAX_DEBT || sink.has_more() || !self.writer.disk.is_idle() {
            return;
        }

        for scope in Scope::ALL {
            let next = &self.replicas[scope as usize].writer.next;
            let fits = self.deferred_bytes(scope) + next.size <= MAX_BYTES
                && self.deferred_in(scope).count() + next.records.len() < self.settings.batch_size;
            // Other records, such as a member record, may be referred to by their position.
            let are_writes = next.records.iter().all(|it| it.write.is_some() || it.is_trace());
            if fits && are_writes {
                self.defer_next_frame(now, scope, sink);
            }
        }
    }

    /// Signs and stores the next records of `scope`, which have to fit into one frame.
    pub(super) fn defer_next_frame(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        let next = &self.replicas[scope as usize].writer.next;
        if next.records.is_empty() {
            return;
        }

        for (seq, record) in (next.chain.next.0..).zip(&next.records) {
            self.outgoing.deferred.push(Deferred {
                scope,
                position: (next.chain.incarnation, Seq(seq)),
                // The write is acknowledged only once, when the original is stored.
                record: Unsigned { bytes: record.bytes.clone(), write: None, ..*record },
            });
        }

        self.sign_records(now, scope, Sending::Deferred, sink);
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

    /// Sends the writes that are acknowledged and not sent yet, unless they wait for their batch in
    /// a busy mesh. Call it before a request, an answer or a direct message, whose receiver may
    /// read them next.
    pub fn send_deferred(&mut self, now: Now, sink: &mut dyn Sink) {
        if self.outgoing.deferred.iter().all(|deferred| self.batch_waits(deferred.scope)) {
            return;
        }

        self.paced(now, sink, |node, sink| {
            node.schedule_batches(now, sink);
            node.sign_frames(now, sink);
        });
    }

    /// Puts the deferred records of `scope` at the start of its next frame, except replaced ones.
    pub(super) fn repeat_deferred(&mut self, scope: Scope) -> Repeated {
        let me = self.id();
        let replica = &mut self.replicas[scope as usize];
        replica.gossip.note_sent();

        let next = &mut replica.writer.next;
        let mut records = Vec::new();
        for deferred in self.outgoing.deferred.extract_if(.., |deferred| deferred.scope == scope) {
            let slot = deferred.record.slot;
            let Some(stored) = replica.store.record_in(&me, slot) else { continue };
            let is_newest = (stored.incarnation, stored.seq) == deferred.position
                && stored.incarnation == next.chain.incarnation
                && next.records.iter().all(|record| record.slot != slot);
            if is_newest || deferred.record.is_trace() {
                records.push(deferred.record);
            }
        }

        let mut repeated = Vec::new();
        for unsigned in &records {
            next.size += unsigned.bytes.len();
            if let Some(record) = Record::stored(&unsigned.bytes)
                && let Some((kind, key)) = key_of(record.head.kind, record.payload)
            {
                repeated.push((kind, key.to_vec()));
            }
        }

        next.records.splice(..0, records);
        repeated
    }
}
