//! Lists of forgotten members: ephemeral ones of which replicas keep nothing else (ADR 0156). An
//! entry stays for ever, so that no old disk brings back a deleted value of such a member. The node
//! decides whether an entry applies.
//!
//! ```text
//!   u64 incarnation of the list's author, and at most 79 times: the first 16 bytes of a node's id
//! ```

use super::{EntryIx, Kind, NONE, NodeId, Record, Slot, Store};
use crate::crdt::LiveRecord;
use crate::identity::Incarnation;

pub(crate) type ShortId = [u8; 16];

/// The most members in one list, which has to fit into a small slot.
pub(crate) const MAX_LISTED: usize = 79;

pub(crate) fn short_id(node: &NodeId) -> ShortId {
    node.0.first_chunk().copied().unwrap_or_default()
}

/// The incarnation keeps the lists from before and after a rollback from replacing each other.
pub(crate) fn encode(start: Incarnation, members: &[ShortId]) -> Vec<u8> {
    [&start.0.to_le_bytes(), members.as_flattened()].concat()
}

/// The members that `record` lists. Only the spare slots count, which bounds the index.
pub(crate) fn listed_in<'a>(record: &Record<'a>) -> &'a [ShortId] {
    let slot = record.head.slot.0;
    let is_spare = Slot::FIRST_SPARE.contains(&slot) || Slot::SPARE.contains(&slot);
    if record.head.kind != Kind::FORGOTTEN || !is_spare {
        return &[];
    }
    record.payload.get(8..).unwrap_or_default().as_chunks().0
}

impl Store {
    /// Adds the members of a list to the index, or removes them.
    pub(super) fn index_forgotten(&mut self, ix: EntryIx, is_added: bool) {
        if self.kind_of(ix) != Some(Kind::FORGOTTEN) {
            return;
        }
        let entry = &self.entries[ix as usize];
        let Some(record) = Record::stored(entry.bytes()) else { return };

        let index = &mut self.restrictions.get_or_insert_default().forgotten;
        for &member in listed_in(&record) {
            if is_added {
                index.insert((member, entry.author, ix));
            } else {
                index.remove(&(member, entry.author, ix));
            }
        }
    }

    /// The lists that name `node`: one of each author that has all rights and is not frozen.
    pub(crate) fn lists_naming(&self, node: &NodeId) -> Vec<LiveRecord<'_>> {
        let Some(restrictions) = &self.restrictions else { return Vec::new() };
        let id = short_id(node);

        let mut lists = Vec::new();
        let mut from = 0;
        while let Some(&(_, author, ix)) =
            restrictions.forgotten.range((id, from, 0)..=(id, NONE, NONE)).next()
        {
            if self.allows(author, None) {
                lists.extend(self.live_record(ix));
            }
            from = author + 1;
        }
        lists
    }

    pub(crate) fn has_forgotten_members(&self) -> bool {
        self.restrictions.as_ref().is_some_and(|it| !it.forgotten.is_empty())
    }
}
