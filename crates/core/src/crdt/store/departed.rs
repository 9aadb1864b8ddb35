//! Departed authors: those of which only ephemeral records remain, including their goodbye (the
//! last member record). They accumulate in a mesh of short-lived nodes, so a replica keeps only
//! those with the latest goodbyes; that way replicas agree whatever the order of arrival. While a
//! goodbye is kept, older records of its author are refused.

use super::{NodeId, OnChange, Slot, Store};
use crate::frame::Verified;
use crate::identity::Incarnation;
use crate::time::{Hlc, WallMs};

/// The maximum number of departed authors that are kept.
pub(super) const MAX_DEPARTED: u32 = 4_096;

impl Store {
    /// The number of authors that have left and are still kept.
    #[must_use]
    pub const fn departed_count(&self) -> usize {
        self.departed as usize
    }

    /// A number that changes whenever a member record does, for caches.
    #[doc(hidden)]
    #[must_use]
    pub const fn member_changes(&self) -> u32 {
        self.member_changes
    }

    /// The time of the oldest kept goodbye, if the limit is reached: authors that left before it
    /// may have been forgotten. O(n).
    #[must_use]
    pub fn forgets_before(&self) -> Option<WallMs> {
        if self.departed < self.max_departed {
            return None;
        }

        let goodbyes = (0..self.authors.len() as u32).filter_map(|author| self.goodbye_of(author));
        let oldest = goodbyes.map(|(at, ..)| at).min()?;
        Some(oldest.wall())
    }

    /// Whether so many authors have left that some goodbyes may have been dropped. The number can
    /// fall below the limit again, when a departed author returns, is denied or is listed.
    pub(crate) fn may_have_dropped_goodbyes(&self) -> bool {
        let listed = self.restrictions.as_ref().map_or(0, |it| it.forgotten.len());
        2 * (self.departed as usize + listed) >= self.max_departed as usize
    }

    /// After a merge, updates whether the author has left, and drops the oldest goodbyes beyond the
    /// limit.
    pub(super) fn update_departures(&mut self, author: u32, v: &Verified, on: OnChange<'_>) {
        if self.authors[author as usize].is_departed() || has_member_record(v) {
            self.member_changes = self.member_changes.wrapping_add(1);
            self.update_departed(author);
            self.drop_excess_goodbyes(on);
        }
    }

    pub(super) fn update_departed(&mut self, author: u32) {
        let has_left = self.goodbye_of(author).is_some();
        let who = &mut self.authors[author as usize];
        if who.is_departed() == has_left {
            return;
        }

        who.departed = has_left;
        if has_left {
            self.departed += 1;
        } else {
            self.departed -= 1;
        }
    }

    /// The time of the author's goodbye; `None` if it has not left.
    fn goodbye_of(&self, author: u32) -> Option<(Hlc, NodeId, Incarnation)> {
        let goodbye = self.live_record(self.find_slot(author, Slot::MEMBER)?)?;
        let who = &self.authors[author as usize];
        if !goodbye.record.head.ephemeral || who.convicted() > 0 {
            return None;
        }

        for &frame in &who.frames {
            for entry in self.frames[frame as usize].live() {
                let head = self.live_record(entry)?.record.head;
                if !head.ephemeral || head.has_lineage() {
                    return None;
                }
            }
        }
        Some((goodbye.record.head.hlc, *who.id(), goodbye.incarnation))
    }

    /// Drops the authors that left first, while there are too many.
    pub(crate) fn drop_excess_goodbyes(&mut self, on: OnChange<'_>) {
        while self.departed > self.max_departed {
            let departed = (0..self.authors.len() as u32)
                .filter(|author| self.authors[*author as usize].is_departed());
            let first = departed.filter_map(|author| self.goodbye_of(author)).min();
            let Some((_, id, incarnation)) = first else { return };
            self.drop_up_to(&id, incarnation, on);
        }
    }
}

fn has_member_record(message: &Verified) -> bool {
    // An encoded record begins with its slot.
    let slot = Slot::MEMBER.0.to_le_bytes();
    message.leaves().iter().any(|leaf| message.record_bytes(leaf)[..2] == slot)
}
