//! The records that the view ignores (ADR 0095): those that their author may not write, all of a
//! frozen author, and those that an erasure names. They are stored and replicated like the others,
//! so that replicas have equal digests whatever they know about the author.

use std::collections::{BTreeMap, BTreeSet};

use super::forgotten::ShortId;
use super::keep_lists::StoredList;
use super::{EntryIx, NodeId, OnChange, Store, ValueKind};
use crate::admission::{Denial, Rights};
use crate::crdt::LiveRecord;
use crate::time::WallMs;

/// What makes a replica ignore or refuse records of an author.
#[derive(Default)]
pub(super) struct Restrictions {
    /// The latest freeze or unfreeze and its entry, by node and admin.
    pub(super) freezes: BTreeMap<(NodeId, Option<NodeId>), (Denial, EntryIx)>,
    /// The keep lists of denied nodes.
    pub(super) keep_lists: BTreeMap<NodeId, StoredList>,
    /// The authors whose access is not [`Access::ALL`].
    access: BTreeMap<NodeId, Access>,
    /// The nodes that denied themselves when they left, and when.
    pub(super) left: BTreeSet<(WallMs, NodeId)>,
    /// The lists of forgotten members, as (member, author of the list, entry).
    pub(super) forgotten: BTreeSet<(ShortId, u32, EntryIx)>,
}

/// Which records of an author count. The node derives it from the replicated state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    /// Those that these rights allow.
    Rights(Rights),
    /// None, because the author is frozen.
    Frozen,
    /// None, because the author has no member record with a valid proof of admission.
    Unproven,
}

impl Access {
    pub(crate) const ALL: Access = Access::Rights(Rights::all());

    /// Whether `author` may write `key`. A record without a key needs all rights.
    pub(super) fn allows(&self, author: &NodeId, key: Option<&[u8]>) -> bool {
        match (self, key) {
            (Access::Rights(rights), Some(key)) => rights.require_key(author, key).is_ok(),
            (Access::Rights(rights), None) => rights.is_all(),
            (Access::Frozen | Access::Unproven, _) => false,
        }
    }
}

impl Store {
    /// Sets the access of `author`, which is [`Access::ALL`] at first. Returns whether it changed.
    pub(crate) fn set_access(
        &mut self,
        author: &NodeId,
        access: &Access,
        on: OnChange<'_>,
    ) -> bool {
        let before = if *access == Access::ALL {
            self.restrictions.as_mut().and_then(|restrictions| restrictions.access.remove(author))
        } else {
            self.restrictions.get_or_insert_default().access.insert(*author, access.clone())
        };
        let before = before.unwrap_or(Access::ALL);
        if before == *access {
            return false;
        }

        // The access also decides whether the author's erasures count, so the keys that they name
        // may change as well.
        for ix in self.entries_by(author) {
            let named = self.named_by(ix).map(|(_, named)| named).unwrap_or_default();
            for ix in named.into_iter().chain([ix]) {
                self.revive_key(ix);
                if let Some((kind, key)) = self.entries[ix as usize].key()
                    && before.allows(author, Some(key)) != access.allows(author, Some(key))
                {
                    on(kind, key);
                }
            }
        }
        true
    }

    /// Drops the access of the authors without records.
    pub(crate) fn drop_unused_access(&mut self) {
        let Some(mut restrictions) = self.restrictions.take() else { return };
        restrictions.access.retain(|author, _| self.find_author(author).is_some());
        self.restrictions = Some(restrictions);
    }

    /// The authors whose access is restricted; `None` if there are none.
    fn restricted(&self) -> Option<&BTreeMap<NodeId, Access>> {
        let access = &self.restrictions.as_ref()?.access;
        if access.is_empty() { None } else { Some(access) }
    }

    fn access(&self, author: u32) -> Option<(&NodeId, &Access)> {
        self.restricted()?.get_key_value(self.authors.get(author as usize)?.id())
    }

    /// Whether a write of `author` to `key` counts.
    #[inline]
    pub(super) fn allows(&self, author: u32, key: Option<&[u8]>) -> bool {
        self.access(author).is_none_or(|(id, access)| access.allows(id, key))
    }

    /// Whether the author of this entry may write its key, and is not frozen.
    pub(crate) fn is_allowed(&self, ix: EntryIx) -> bool {
        let Some(entry) = self.entries.get(ix as usize) else { return false };

        // Without restrictions, the key need not be decoded.
        if self.restricted().is_none() {
            return true;
        }
        self.allows(entry.author, entry.key().map(|(_, key)| key))
    }

    /// Whether the view reads the record of this entry.
    #[must_use]
    pub fn counts(&self, ix: EntryIx) -> bool {
        self.is_allowed(ix) && !self.is_erased(ix)
    }

    /// Whether the view reads the record of this entry, or may do so after a freeze or an unfreeze.
    pub(crate) fn may_count(&self, ix: EntryIx) -> bool {
        let author = self.entries[ix as usize].author;
        let is_frozen = matches!(self.access(author), Some((_, Access::Frozen)));
        is_frozen || self.is_allowed(ix)
    }

    /// Whether a record of this key counts.
    pub(super) fn has_counting_record(&self, kind: ValueKind, key: &[u8]) -> bool {
        if self.restricted().is_none() && !self.has_erasures() {
            return true;
        }

        let subject = super::Subject { kind, key, member: None };
        self.entries_about(subject).next().is_some()
    }

    /// Reports the keys whose views depend on this entry, if it is an erasure.
    pub(super) fn report_erased(&self, ix: EntryIx, on: OnChange<'_>) {
        let Some((_, voided)) = self.voided_by(ix) else { return };
        for entry in voided {
            if let Some((kind, key)) = self.entries[entry as usize].key() {
                on(kind, key);
            }
        }
    }

    /// The records of one key that the view reads, or may read after a freeze or an unfreeze.
    #[must_use]
    pub fn restorable_records(&self, kind: ValueKind, key: &[u8]) -> Vec<LiveRecord<'_>> {
        let entries = self.stored_about(super::Subject { kind, key, member: None });
        entries.filter(|&ix| self.may_count(ix)).filter_map(|ix| self.live_record(ix)).collect()
    }
}
