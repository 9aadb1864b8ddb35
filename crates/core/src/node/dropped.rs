//! Reports the visible records that this replica drops without a successor. A slot holds two, so
//! that takes a third: from overlapping rollbacks of the author's disk, or from a malicious author
//! (ADR 0152).

use bytes::Bytes;

use super::{Node, NodeId, Now, Scope};
use crate::frame::Verified;
use crate::time::Time;

/// The most keys that a report names. Further ones are only counted.
const MAX_NAMED: usize = 10;

/// The records that this process has dropped, of the author for which that has happened last.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DroppedRecords {
    /// Their author.
    pub author: NodeId,
    /// Their number.
    pub count: u64,
    /// The keys of the first ones.
    pub keys: Vec<Bytes>,
    /// When the last one was dropped.
    pub noticed: Time,
}

impl Node {
    /// What this process has dropped because a slot had no place for it.
    #[doc(hidden)]
    #[must_use]
    pub fn dropped_records(&self) -> Option<&DroppedRecords> {
        self.dropped.as_deref()
    }

    /// Notes the visible records that the merge of `message` is about to push out of their slots.
    pub(super) fn note_pushed_out(&mut self, now: Now, scope: Scope, message: &Verified) {
        let author = message.header().fields.author;
        let store = self.store(scope);
        if !store.has_seconds(&author) {
            return;
        }

        let mut entries = Vec::new();
        for leaf in message.leaves() {
            entries.extend(store.effect_of(message, leaf).pushes_out);
        }
        entries.sort_unstable();
        entries.dedup();

        let mut keys = Vec::new();
        for old in entries.into_iter().filter_map(|entry| store.live_record(entry)) {
            if old.shows(self.mesh_time(now))
                && let Some(subject) = old.subject()
            {
                keys.push(Bytes::copy_from_slice(subject.key));
            }
        }
        if keys.is_empty() {
            return;
        }

        self.dropped.take_if(|report| report.author != author);
        let report = self.dropped.get_or_insert_with(|| {
            Box::new(DroppedRecords { author, count: 0, keys: Vec::new(), noticed: now.mono })
        });
        report.count += keys.len() as u64;
        report.noticed = now.mono;
        report.keys.extend(keys);
        report.keys.truncate(MAX_NAMED);
    }
}
