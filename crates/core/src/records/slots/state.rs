//! The state of one of the node's own slots, which says when the slot can be reused.

use crate::frame::{Kind, RecordHead};
use crate::time::WallMs;

/// The state of a slot that has a record. States are sorted by how soon the slot can be reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum SlotState {
    /// Other records hide this one, so its slot can be reused at once.
    Hidden,
    /// A deletion, or a value that expires. It has no value from this time on.
    EndsAt(WallMs),
    /// A value that only other nodes hide. It is kept in case those are frozen or denied.
    Retained {
        /// When this node noticed that, in mesh time. The timestamps of the others prove nothing.
        since: WallMs,
    },
    /// A deletion or an expired value that may hide another record. It keeps its slot until a
    /// search finds that it hides nothing.
    Hiding,
    /// A value without expiry.
    Live,
}

impl SlotState {
    /// The state that a record with this head has, if other records are disregarded.
    pub(crate) fn of(head: &RecordHead, now: WallMs) -> Self {
        end_of(head, now).map_or(SlotState::Live, SlotState::EndsAt)
    }

    /// The state of a slot into which a record with this head has just been written.
    pub(crate) fn after_write(head: &RecordHead, now: WallMs) -> Self {
        let hides = head.shared && is_deletion(head) && head.ttl_ds == 0;
        if hides { SlotState::Hiding } else { SlotState::of(head, now) }
    }
}

/// A [`SlotState`] in eight bytes and with the same order, because the table has two for each slot.
/// The upper two bits are the variant, and the others its time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PackedState(u64);

const TIME_BITS: u32 = 62;
const MAX_TIME: u64 = (1 << TIME_BITS) - 1;

impl From<SlotState> for PackedState {
    fn from(state: SlotState) -> Self {
        let (variant, time): (u64, u64) = match state {
            // A record that has ended before any other is as good as hidden.
            SlotState::Hidden => (0, 0),
            SlotState::EndsAt(end) => (0, end.0),
            SlotState::Retained { since } => (1, since.0),
            SlotState::Hiding => (2, 0),
            SlotState::Live => (3, 0),
        };
        PackedState((variant << TIME_BITS) | time.min(MAX_TIME))
    }
}

impl From<PackedState> for SlotState {
    fn from(packed: PackedState) -> Self {
        match (packed.0 >> TIME_BITS, packed.0 & MAX_TIME) {
            (0, 0) => SlotState::Hidden,
            (0, end) => SlotState::EndsAt(WallMs(end)),
            (1, since) => SlotState::Retained { since: WallMs(since) },
            (2, _) => SlotState::Hiding,
            _ => SlotState::Live,
        }
    }
}

fn is_deletion(head: &RecordHead) -> bool {
    head.tombstone || head.kind == Kind::SET_REMOVE
}

/// The time from which a record has no value; `None` if it has a value without expiry.
pub(crate) fn end_of(head: &RecordHead, now: WallMs) -> Option<WallMs> {
    let lifetime = u64::from(head.ttl_ds) * 100;
    let begin = match (is_deletion(head), lifetime) {
        (false, 0) => return None,
        (false, _) => head.hlc.wall(),
        (true, 0) => head.hlc.wall().min(now),
        // A deletion with a time to live may hide values that cannot arrive yet.
        (true, _) => now,
    };
    Some(WallMs(begin.0.saturating_add(lifetime)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::Slot;
    use crate::time::Hlc;

    #[test]
    fn a_deletion_with_a_time_to_live_keeps_its_slot_for_that_time_however_old_it_is() {
        let now = WallMs(1 << 40);
        let plain = RecordHead::new(Slot(Slot::SMALL.start), Kind::SET_REMOVE, Hlc::at(WallMs(1)));
        assert_eq!(end_of(&plain, now), Some(WallMs(1)));
        let lasting = RecordHead { ttl_ds: 600, ..plain };
        assert_eq!(end_of(&lasting, now), Some(WallMs(now.0 + 60_000)));
    }

    #[test]
    fn packing_keeps_each_state_and_the_order_of_all() {
        let states = [
            SlotState::Hidden,
            SlotState::EndsAt(WallMs(1)),
            SlotState::EndsAt(WallMs(MAX_TIME)),
            SlotState::Retained { since: WallMs(0) },
            SlotState::Retained { since: WallMs(MAX_TIME) },
            SlotState::Hiding,
            SlotState::Live,
        ];
        let packed = states.map(PackedState::from);

        assert!(states.is_sorted() && packed.is_sorted());
        assert_eq!(packed.map(SlotState::from), states);
    }
}
