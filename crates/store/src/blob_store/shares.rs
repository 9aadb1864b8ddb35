//! Each other member's share of the quota, and the release of space that a partial copy has
//! reserved (ADR 0099).

use std::fs;

use knhk_mesh_core::identity::NodeId;

use super::{BlobStore, FileError, Item, PART, State};
use crate::protocol::files::Content;

/// How much of the space for replicas the blobs of one member may take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Share {
    /// The member.
    pub owner: NodeId,
    /// Its limit, in quarters of what all others leave.
    pub quarters: u8,
}

/// What the blobs of one member take.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Usage {
    bytes: u64,
    /// The numbers of file blobs and of task blobs.
    items: [u64; 2],
}

impl Share {
    /// Whether the owner may have `own` of `capacity`, if all together then have `all`.
    fn allows(self, own: u64, all: u64, capacity: u64) -> bool {
        let left_by_others = capacity.saturating_sub(all.saturating_sub(own));
        4 * u128::from(own) <= u128::from(self.quarters) * u128::from(left_by_others)
    }
}

fn subtract(from: &mut [u64; 2], [bytes, blobs]: [u64; 2]) {
    *from = [from[0] - bytes, from[1] - blobs];
}

impl State {
    /// Takes a blob out of the totals. The caller removes it, or charges it again.
    pub(super) fn uncharge(&mut self, content: &Content) {
        let Some(item) = self.items.get(content) else { return };
        self.used -= item.charged;
        if let Some(Share { owner, .. }) = item.share
            && let Some(usage) = self.usage.get_mut(&owner)
        {
            usage.bytes -= item.charged;
            usage.items[usize::from(content.of_task)] -= 1;
            if *usage == Usage::default() {
                self.usage.remove(&owner);
            }
        }
    }

    /// Sets the bytes that a blob is charged, and its share unless it has one.
    pub(super) fn charge(&mut self, content: Content, bytes: u64, share: Option<Share>) {
        let share = self.item(content).share.or(share);
        self.uncharge(&content);
        let item = self.item(content);
        item.charged = bytes;
        item.share = share;
        self.used += bytes;
        if let Some(Share { owner, .. }) = share {
            let usage = self.usage.entry(owner).or_default();
            usage.bytes += bytes;
            usage.items[usize::from(content.of_task)] += 1;
        }
    }
}

impl BlobStore {
    /// Reserves the whole size of a replica. Replicas may use nine tenths of the quota, which
    /// leaves the rest for the node's own files.
    pub(super) fn reserve(&self, content: Content, share: Option<Share>) -> Result<(), FileError> {
        let mut state = self.state.lock();
        let item = state.items.get(&content).copied();
        let charged = item.map_or(0, |item| item.charged);
        if item.is_none() || charged < content.size {
            self.fits(&state, content.size, content.of_task, charged, 9)?;
            let known = item.and_then(|item| item.share);
            if let Some(share) = known.or(share) {
                let usage = state.usage.get(&share.owner).copied().unwrap_or_default();
                let own = usage.bytes - known.map_or(0, |_| charged) + content.size;
                let used = state.used - charged;
                if !share.allows(own, used + content.size, self.quota - self.quota / 10) {
                    return Err(FileError::Quota { needed: content.size, used, quota: self.quota });
                }
                let (count, max) = state.count(content.of_task);
                let own = usage.items[usize::from(content.of_task)];
                if item.is_none() && !share.allows(own + 1, count as u64 + 1, max as u64 / 10 * 9) {
                    return Err(FileError::TooMany(count));
                }
            }
        }
        state.charge(content, content.size, share);
        Ok(())
    }

    /// Reserves `content` for `share` as if the `evictable` blobs were not here. Returns those that
    /// the caller has to remove to stay within the space for replicas: first the owner's, then the
    /// others, each in their order. Returns `None` if it does not fit, or is reserved already.
    pub fn reserve_evicting(
        &self,
        content: Content,
        share: Share,
        evictable: &[Content],
    ) -> Option<Vec<Content>> {
        let mut state = self.state.lock();
        let known = state.items.get(&content).copied();
        if known.is_some_and(|item| item.charged == content.size) {
            return None;
        }
        let is_own = |item: &Item| item.share.is_some_and(|it| it.owner == share.owner);
        let evictable = evictable.iter().filter(|it| **it != content);
        let mut evictable =
            Vec::from_iter(evictable.filter_map(|it| Some((*it, *state.items.get(it)?))));
        evictable.sort_by_key(|(_, item)| !is_own(item));
        // Each pair below is `[bytes, number of blobs of the same kind as the new one]`.
        let size = |(other, item): &(Content, Item)| {
            [item.charged, u64::from(other.of_task == content.of_task)]
        };
        let usage = state.usage.get(&share.owner).copied().unwrap_or_default();
        let (count, max) = state.count(content.of_task);
        let capacity = [self.quota - self.quota / 10, max as u64 / 10 * 9];
        let mut all = [state.used + content.size, count as u64 + 1];
        let mut own = [usage.bytes + content.size, usage.items[usize::from(content.of_task)] + 1];
        let mut needed = all;
        let partial = known.map(|item| (content, item));
        for blob in partial.iter().chain(&evictable) {
            subtract(&mut needed, size(blob));
            subtract(&mut own, if is_own(&blob.1) { size(blob) } else { [0; 2] });
        }
        if !(0..2).all(|at| share.allows(own[at], needed[at], capacity[at])) {
            return None;
        }
        subtract(&mut all, partial.as_ref().map_or([0; 2], size));
        let mut evicted = Vec::new();
        for blob in &evictable {
            if (0..2).any(|at| all[at] > capacity[at] && size(blob)[at] > 0) {
                subtract(&mut all, size(blob));
                evicted.push(blob.0);
            }
        }
        state.charge(content, content.size, Some(share));
        Some(evicted)
    }

    /// Charges a partial copy that nobody is writing only for the bytes that have arrived. A
    /// damaged blob keeps its space, so that it can be repaired. Blocks.
    pub fn release_reservation(&self, content: &Content) {
        let arrived = fs::metadata(self.path(content, PART)).map_or(0, |part| part.len());
        let mut state = self.state.lock();
        let item = state.items.get(content);
        if item.is_some_and(|item| !item.is_whole && !item.was_whole && item.pins == 0) {
            state.charge(*content, arrived.min(content.size), None);
        }
    }

    /// Counts a stored blob against `share`, unless it has one. Shares are not stored on disk.
    pub fn note_share(&self, content: &Content, share: Share) {
        let mut state = self.state.lock();
        if let Some(charged) = state.items.get(content).map(|item| item.charged) {
            state.charge(*content, charged, Some(share));
        }
    }
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::identity::Scope;

    use super::super::Part;
    use super::*;

    fn content(number: u32, size: u64) -> Content {
        let mut hash = [0; 32];
        hash[..4].copy_from_slice(&number.to_le_bytes());
        Content::new(Scope::Mesh, hash, size).unwrap()
    }

    fn share(owner: u8, quarters: u8) -> Option<Share> {
        Some(Share { owner: NodeId([owner; 32]), quarters })
    }

    #[test]
    fn a_member_gets_its_share_of_the_bytes_and_of_the_number_of_files() {
        let folder = tempfile::tempdir().unwrap();
        for (quota, size, expected) in [(1_000, 10, [45, 33]), (1 << 30, 1, [4_500, 3_375])] {
            let store = BlobStore::new(folder.path(), quota);
            let fill = |first: u32, share| {
                let fits = |n: &u32| store.reserve(content(*n, size), share).is_ok();
                (first..first + 10_000).take_while(fits).count()
            };
            assert_eq!([fill(0, share(1, 2)), fill(10_000, share(2, 3))], expected);
            assert!(store.reserve(content(0, size), share(1, 2)).is_ok(), "it is reserved");
            store.items().0.keys().for_each(|content| store.remove(content, u64::MAX));
            assert!(store.used() == 0 && store.state.lock().usage.is_empty());
        }
    }

    #[test]
    fn spare_blobs_count_against_no_share_and_go_only_when_the_store_is_full() {
        let folder = tempfile::tempdir().unwrap();
        let evictable = [content(1, 400), content(2, 200)];
        let evicted = |size| {
            let store = BlobStore::new(folder.path(), 1_000);
            store.reserve(evictable[0], share(1, 2)).unwrap();
            store.reserve(evictable[1], share(2, 2)).unwrap();
            let evicted =
                store.reserve_evicting(content(3, size), share(2, 3).unwrap(), &evictable);
            assert_eq!(store.reserve(content(3, size), share(2, 3)).is_ok(), evicted.is_some());
            evicted
        };
        assert_eq!(evicted(300), Some(vec![]));
        assert_eq!(evicted(500), Some(vec![evictable[1]]));
        assert_eq!(evicted(675), Some(vec![evictable[1], evictable[0]]));
        assert_eq!(evicted(676), None);
    }

    #[test]
    fn an_abandoned_copy_takes_only_what_has_arrived_also_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let store = BlobStore::new(folder.path(), 1_000);
        let large = content(1, 400);
        let part = Part::begin(&store, large, share(1, 2)).unwrap();
        fs::write(store.path(&large, PART), [0; 7]).unwrap();
        store.release_reservation(&large);
        assert_eq!(store.used(), 400, "it is still being written");
        drop(part);
        store.release_reservation(&large);
        assert_eq!((store.used(), BlobStore::open(folder.path(), 1_000).used()), (7, 7));
        store.reserve(content(2, 400), share(1, 2)).unwrap();
        let again = Part::begin(&store, large, None);
        assert!(matches!(again, Err(FileError::Quota { .. })), "a retry needs the share again");
    }
}
