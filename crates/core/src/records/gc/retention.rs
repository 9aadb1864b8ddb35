//! When this node noticed that others hide its values (ADR 0095). The times are kept with the
//! records of others, so that a restart does not begin the seven days again. If they are lost, the
//! values only stay longer.
//!
//! ```text
//!   u8 0xee, u8 scope, and at most 4,096 times: u32 slot, u64 stamp of the value, u64 time
//! ```

use bytes::Bytes;

use crate::codec::{Reader, Writer};
use crate::crdt::Store;
use crate::error::Refused;
use crate::frame::SlotId;
use crate::identity::{NodeId, Scope};
use crate::records::slots::{SlotState, Slots};
use crate::time::{Hlc, WallMs};

/// No message has this tag, so nodes of other releases skip a note.
pub(crate) const TAG: u8 = 0xee;
const MAX_SLOTS: usize = 4_096;
/// The bytes that one slot takes in a note.
pub(crate) const BYTES_PER_SLOT: usize = 20;

/// The notes about those of `slots` that are retained.
pub(crate) fn encode(
    table: &Slots,
    scope: Scope,
    store: &Store,
    me: &NodeId,
    slots: &[SlotId],
) -> Vec<Bytes> {
    let mut notes = Vec::new();
    for part in slots.chunks(MAX_SLOTS) {
        let mut note = Writer::default();
        note.u8(TAG).u8(scope as u8);

        for &slot in part {
            if let SlotState::Retained { since } = table.state(slot)
                && let Some(value) = store.record_in(me, slot)
            {
                note.u32(slot.0).u64(value.record.head.hlc.0).u64(since.0);
            }
        }
        notes.push(note.into_vec().into());
    }
    notes
}

/// The scope and the body of `bytes`, if they are such a note.
pub(crate) fn split(bytes: &[u8]) -> Option<(Scope, &[u8])> {
    let [TAG, scope, body @ ..] = bytes else { return None };
    Some((*Scope::ALL.get(usize::from(*scope))?, body))
}

/// Marks the slots in the `body` of a note as retained, if they still have the same values.
pub(crate) fn restore(table: &mut Slots, store: &Store, me: &NodeId, body: &[u8]) {
    let mut body = Reader::new(body);
    while let Ok((slot, stamp, mut since)) = read_slot(&mut body) {
        if store.record_in(me, slot).is_none_or(|value| value.record.head.hlc != stamp) {
            continue;
        }

        // The value may have been shown again between two notes.
        if let SlotState::Retained { since: known } = table.state(slot) {
            since = since.max(known);
        }
        table.set_state(slot, SlotState::Retained { since });
    }
}

fn read_slot(body: &mut Reader<'_>) -> Result<(SlotId, Hlc, WallMs), Refused> {
    Ok((SlotId(body.u32()?), Hlc(body.u64()?), WallMs(body.u64()?)))
}
