//! The pools: ranges of slots with one size and purpose.

use core::ops::Range;

use crate::crdt::op::MAX_VALUE;
use crate::frame::{Slot, SlotId};
use crate::records::context::Context;

/// Slots of one size and purpose. The `First` pools have no wide slots, and the spare
/// ones are reserved for deletions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Pool {
    FirstSpare,
    FirstSmall,
    FirstLarge,
    Small,
    Spare,
    Medium,
    Large,
}

impl Pool {
    pub(super) const ALL: [Pool; 7] = {
        use Pool::{FirstLarge, FirstSmall, FirstSpare, Large, Medium, Small, Spare};
        [FirstSpare, FirstSmall, FirstLarge, Small, Spare, Medium, Large]
    };
    pub(crate) const SMALL: &[Pool] = &[Pool::FirstSmall, Pool::Small];
    pub(crate) const LARGE: &[Pool] = &[Pool::FirstLarge, Pool::Large];
    pub(crate) const SPARE: &[Pool] = &[Pool::FirstSpare, Pool::Spare];
    /// The pools for small, medium and large values.
    pub(crate) const SIZE_CLASSES: [&[Pool]; 3] = [Pool::SMALL, &[Pool::Medium], Pool::LARGE];

    /// Those of `pools` whose slots all members accept.
    pub(crate) fn usable(pools: &[Pool], ctx: Context<'_>) -> impl Iterator<Item = Pool> + Clone {
        let is_wide = ctx.is_wide;
        pools.iter().copied().filter(move |pool| is_wide || !SlotId(pool.ids().start).is_wide())
    }

    pub(crate) const fn ids(self) -> Range<u32> {
        SlotId::all_of(&match self {
            Pool::FirstSpare => Slot::FIRST_SPARE,
            Pool::FirstSmall => Slot::SMALL,
            Pool::FirstLarge => Slot::LARGE,
            Pool::Small => Slot::MORE_SMALL,
            Pool::Spare => Slot::SPARE,
            Pool::Medium => Slot::MEDIUM,
            Pool::Large => Slot::MORE_LARGE,
        })
    }

    pub(super) fn of(slot: SlotId) -> Option<Pool> {
        Pool::ALL.into_iter().find(|pool| pool.ids().contains(&slot.0))
    }

    /// The pools for a payload of `len` bytes, and the longest value that they hold with any key.
    pub(crate) const fn for_payload(len: usize) -> (&'static [Pool], usize) {
        if len <= Slot(Slot::SMALL.start).max_payload() {
            (Pool::SMALL, 1_024)
        } else if len <= Slot(Slot::MEDIUM.start).max_payload() {
            (&[Pool::FirstLarge, Pool::Medium], 4_096)
        } else {
            (Pool::LARGE, MAX_VALUE)
        }
    }
}

/// Whether this slot is for the values of applications, and not for a record of the node itself.
pub(crate) fn is_for_values(slot: SlotId) -> bool {
    Pool::of(slot).is_some()
}

/// Whether this slot is reserved for deletions.
pub(crate) fn is_spare(slot: SlotId) -> bool {
    Pool::of(slot).is_some_and(|pool| Pool::SPARE.contains(&pool))
}
