//! The next frame of a chain: records that have their place in it, and no signature yet.

use crate::config::Settings;
use crate::crdt::Key;
use crate::frame::header::MAX_BODY;
use crate::frame::{Chain, Slot, SlotId, Verified, sign_frame};
use crate::identity::{Incarnation, ScopeId, Seq, Signer};
use crate::messages::Receipt;
use crate::messages::sink::WriteId;
use crate::time::Hlc;

/// A frame with this many bytes is full.
pub(crate) const FRAME_BYTES: usize = 96 * 1_024;

/// The next frame of a chain.
pub(crate) struct NextFrame {
    pub(crate) chain: Chain,
    records: Vec<Unsigned>,
    size: usize,
}

/// A record that is not signed yet.
pub(crate) struct Unsigned {
    pub(crate) slot: SlotId,
    pub(crate) hlc: Hlc,
    pub(crate) bytes: Vec<u8>,
    /// The write to acknowledge when the record is on disk.
    pub(crate) write: Option<(WriteId, Key)>,
}

impl Unsigned {
    /// Whether it only carries the trace context of a write, and so travels with that.
    pub(crate) fn is_trace(&self) -> bool {
        self.slot == Slot::TRACE.into()
    }
}

impl NextFrame {
    pub(crate) const fn start(scope: ScopeId, incarnation: Incarnation) -> Self {
        let chain = Chain::start(scope, incarnation, (Incarnation(0), Seq(0)));
        NextFrame { chain, records: Vec::new(), size: 0 }
    }

    pub(crate) fn records(&self) -> &[Unsigned] {
        &self.records
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// The bytes of its records.
    pub(crate) const fn size(&self) -> usize {
        self.size
    }

    pub(crate) const fn has_capacity(&self, batch_size: usize) -> bool {
        self.records.len() < batch_size && self.size < FRAME_BYTES
    }

    /// Adds a record and returns its position in the chain.
    pub(crate) fn push(&mut self, record: Unsigned) -> Seq {
        let seq = Seq(self.chain.next.0 + self.records.len() as u64);
        self.size += record.bytes.len();
        self.records.push(record);
        seq
    }

    /// Puts `records` before the others, whose positions change.
    pub(crate) fn prepend(&mut self, records: Vec<Unsigned>) {
        self.size += records.iter().map(|record| record.bytes.len()).sum::<usize>();
        self.records.splice(..0, records);
    }

    /// Removes all records.
    pub(crate) fn take(&mut self) -> Vec<Unsigned> {
        self.size = 0;
        core::mem::take(&mut self.records)
    }

    /// Signs the records, or as many as a frame may contain. Returns the writes to acknowledge when
    /// these are on disk.
    pub(crate) fn sign(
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
