//! The records that the view ignores (ADR 0095): those that their author may not write, all of a
//! frozen author, and those that an erasure names. They are stored and replicated like the others,
//! so that replicas have equal digests whatever they know about the author.

use std::collections::BTreeMap;

use super::{Entry, EntryIx, NodeId, OnChange, Store, ValueKind};
use crate::admission::{Denial, Rights};
use crate::crdt::LiveRecord;

/// What makes the view ignore records of an author.
#[derive(Default)]
pub(super) struct Restrictions {
    /// The latest freeze or unfreeze and its entry, by node and admin.
    pub(super) freezes: BTreeMap<(NodeId, Option<NodeId>), (Denial, EntryIx)>,
    /// The authors whose access is not [`Access::ALL`].
    access: BTreeMap<NodeId, Access>,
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
        let before = match *access == Access::ALL {
            true => self.restrictions.as_mut().and_then(|it| it.access.remove(author)),
            false => {
                self.restrictions.get_or_insert_default().access.insert(*author, access.clone())
            }
        };
        let before = before.unwrap_or(Access::ALL);
        if before == *access {
            return false;
        }
        for ix in self.entries_by(author) {
            let named = self.named_by(ix).map(|(_, named)| named).unwrap_or_default();
            for ix in named.into_iter().chain([ix]) {
                if let Some((kind, key)) = self.entries[ix as usize].key()
                    && before.allows(author, Some(key)) != access.allows(author, Some(key))
                {
                    on(kind, key);
                }
            }
        }
        true
    }

    /// Forgets the access of the authors without records.
    pub(crate) fn forget_unused_access(&mut self) {
        let Some(mut restrictions) = self.restrictions.take() else { return };
        restrictions.access.retain(|author, _| self.find_author(author).is_some());
        self.restrictions = Some(restrictions);
    }

    /// The authors whose access is restricted; `None` if there are none.
    fn restricted(&self) -> Option<&BTreeMap<NodeId, Access>> {
        self.restrictions.as_ref().map(|it| &it.access).filter(|all| !all.is_empty())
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
        self.entries.get(ix as usize).is_some_and(|entry: &Entry| {
            self.restricted().is_none() || self.allows(entry.author, entry.key().map(|key| key.1))
        })
    }

    /// Whether the view reads the record of this entry.
    #[must_use]
    pub fn counts(&self, ix: EntryIx) -> bool {
        self.is_allowed(ix) && !self.is_erased(ix)
    }

    /// Whether the view reads the record of this entry, or may do so after a freeze or an unfreeze.
    pub(crate) fn may_count(&self, ix: EntryIx) -> bool {
        matches!(self.access(self.entries[ix as usize].author), Some((_, Access::Frozen)))
            || self.is_allowed(ix)
    }

    /// Whether a record of this key counts.
    pub(super) fn has_counting_record(&self, kind: ValueKind, key: &[u8]) -> bool {
        let subject = super::Subject { kind, key, member: None };
        (self.restricted().is_none() && !self.has_erasures())
            || self.entries_about(subject).next().is_some()
    }

    /// Reports the keys whose views depend on this entry, if it is an erasure.
    pub(super) fn report_erased(&self, ix: EntryIx, on: OnChange<'_>) {
        let void = self.voided_by(ix).map(|(_, void)| void).unwrap_or_default();
        let keys = void.into_iter().filter_map(|ix| self.entries[ix as usize].key());
        keys.for_each(|(kind, key)| on(kind, key));
    }

    /// The records of one key that the view reads, or may read after a freeze or an unfreeze.
    #[must_use]
    pub fn restorable_records(&self, kind: ValueKind, key: &[u8]) -> Vec<LiveRecord<'_>> {
        let entries = self.stored_about(super::Subject { kind, key, member: None });
        entries.filter(|&ix| self.may_count(ix)).filter_map(|ix| self.live_record(ix)).collect()
    }
}
