//! Stored keep lists (ADR 0170). Each part is an entry of the mesh scope, like its denial. A list
//! applies once it is complete. Until then, the replica takes the frames of the denied node as if
//! it had not heard of the denial, so that what is kept is never missing in between.

use std::collections::BTreeMap;
use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use super::{Content, EntryIx, Hash, NONE, NodeId, OnChange, Slot, Store};
use crate::crdt::keep_list::{KeepList, KeepListPart};
use crate::digest::{Position, author_salt};
use crate::frame::Age;
use crate::rng::mix;

/// The keep list of the denial that is in force.
#[derive(Default)]
pub(super) struct StoredList {
    /// The entries of the parts that have arrived, by their index.
    parts: BTreeMap<u16, EntryIx>,
    /// Set once all have arrived.
    complete: Option<Arc<KeepList>>,
}

impl Store {
    fn stored_list(&self, node: &NodeId) -> Option<&StoredList> {
        self.restrictions.as_ref()?.keep_lists.get(node)
    }

    /// Whether the denial of `node` has a keep list, which may not be complete here.
    #[must_use]
    pub fn keeps(&self, node: &NodeId) -> bool {
        self.stored_list(node).is_some()
    }

    /// The keep list of `node`, if it has one that is complete.
    #[must_use]
    pub fn keep_list(&self, node: &NodeId) -> Option<&Arc<KeepList>> {
        self.stored_list(node)?.complete.as_ref()
    }

    /// The indexes of the stored parts of the keep list of `node`.
    pub(crate) fn stored_parts(&self, node: &NodeId) -> Vec<u16> {
        self.stored_list(node).iter().flat_map(|list| list.parts.keys().copied()).collect()
    }

    /// Whether `part` belongs to the denial that is in force, and is not stored yet.
    pub(crate) fn lacks_part(&self, part: &KeepListPart) -> bool {
        let node = &part.denial.node;
        self.stored_list(node).is_some_and(|list| !list.parts.contains_key(&part.index))
            && self.denial_of(node).as_ref() == Some(&part.denial)
    }

    /// Stores `part` if the replica lacks it, and returns its entry.
    pub(crate) fn put_part(&mut self, part: &KeepListPart) -> Option<EntryIx> {
        if !self.lacks_part(part) {
            return None;
        }

        let node = part.denial.node;
        let salt = author_salt(&node.0) ^ mix(2 + u64::from(part.index));
        let message = part.encode();
        let id = Sha256::digest(&message).into();
        let content = Content::KeepList(Box::new((Position::of(salt, Slot::DENIAL.0), message)));
        let entry = self.add_marker(NONE, NONE, Slot::DENIAL, id, content);

        let list = self.restrictions.as_mut()?.keep_lists.get_mut(&node)?;
        list.parts.insert(part.index, entry);
        if list.parts.len() == usize::from(part.denial.list_root()?.parts) {
            let mut complete = KeepList::default();
            for &entry in list.parts.values() {
                let stored = KeepListPart::decode(self.entries[entry as usize].bytes()).ok()?;
                complete.add_part(&stored);
            }
            list.complete = Some(Arc::new(complete));
        }
        Some(entry)
    }

    pub(super) fn remove_keep_list(&mut self, node: &NodeId) {
        let Some(restrictions) = &mut self.restrictions else { return };
        let Some(list) = restrictions.keep_lists.remove(node) else { return };
        for entry in list.parts.into_values() {
            self.remove_entry(entry, &mut |_, _| ());
        }
    }

    /// The frames of `node` that begin after `after`, the oldest first: where each begins, and its
    /// id for a keep list.
    pub fn frame_ids(
        &self,
        node: &NodeId,
        after: Option<Age>,
    ) -> impl Iterator<Item = (Age, Hash)> + use<'_> {
        let frames = self.frames_of(node);
        let first = frames.partition_point(|&it| Some(self.frames[it as usize].key()) <= after);
        frames[first..].iter().map(|&it| (self.frames[it as usize].key(), self.id_of_frame(it)))
    }

    fn frames_of(&self, node: &NodeId) -> &[u32] {
        match self.find_author(node) {
            Some(author) => &self.authors[author as usize].frames,
            None => &[],
        }
    }

    fn id_of_frame(&self, frame: u32) -> Hash {
        self.frames[frame as usize].header.id(&self.settings.mesh)
    }

    /// The records of `node` in the frames that `list` lacks.
    pub(crate) fn unlisted_entries(&self, node: &NodeId, list: &KeepList) -> Vec<EntryIx> {
        let mut entries = Vec::new();
        for &frame in self.frames_of(node) {
            if !list.has_frame(&self.id_of_frame(frame)) {
                entries.extend(self.frames[frame as usize].live());
            }
        }
        entries
    }

    /// Drops the frames of `node` that `list` lacks, with their floors and the forks that they
    /// prove. Repair brings back the kept records that those have replaced.
    pub(crate) fn drop_unlisted(&mut self, node: &NodeId, list: &KeepList, on: OnChange<'_>) {
        let Some(author) = self.find_author(node) else { return };
        let (listed, unlisted): (Vec<u32>, Vec<u32>) =
            self.frames_of(node).iter().partition(|&&it| list.has_frame(&self.id_of_frame(it)));

        self.drop_frames(author, &unlisted, on);
        for &frame in &listed {
            // Its records are needed again if a dropped one has replaced them.
            self.frames[frame as usize].complete = false;
        }
        self.authors[author as usize].frames = listed;

        self.drop_convictions(author, on);
        self.advance_head(author, &mut Vec::new(), on);
        self.update_departed(author);
        self.vacate(author);
    }
}
