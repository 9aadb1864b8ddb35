//! When this node noticed that others hide its values (ADR 0095). The times are kept with the
//! records of others, so that a restart does not begin the seven days again. If they are lost, the
//! values only stay longer.
//!
//! ```text
//!   u8 0xee, u8 scope, and at most 4,096 times: u32 slot, u64 stamp of the value, u64 time
//! ```

use bytes::Bytes;

use super::{Node, Scope};
use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::frame::SlotId;
use crate::messages::Sink;
use crate::time::{Hlc, WallMs};

/// No message has this tag, so nodes of other releases skip a note.
const TAG: u8 = 0xee;
const MAX_SLOTS: usize = 4_096;
/// The bytes that one slot takes in a note.
pub(super) const NOTE_LEN: usize = 20;

fn read(r: &mut Reader<'_>) -> Result<(SlotId, Hlc, WallMs), Refused> {
    Ok((SlotId(r.u32()?), Hlc(r.u64()?), WallMs(r.u64()?)))
}

impl Node {
    /// The notes about those of `slots` that are retained.
    pub(super) fn retention_notes(&self, scope: Scope, slots: &[SlotId]) -> Vec<Bytes> {
        let (replica, me) = (&self.replicas[scope as usize], self.id());
        let note = |slots: &[SlotId]| {
            let mut w = Writer::default();
            w.u8(TAG).u8(scope as u8);
            for slot in slots {
                let since = replica.writer.slots.retained_since(*slot);
                if let (Some(since), Some(own)) = (since, replica.store.record_in(&me, *slot)) {
                    w.u32(slot.0).u64(own.record.head.hlc.0).u64(since.0);
                }
            }
            Bytes::from(w.into_vec())
        };
        slots.chunks(MAX_SLOTS).map(note).collect()
    }

    /// Keeps the times of the values that have become retained since the last call.
    pub(super) fn keep_retention(&mut self, scope: Scope, sink: &mut dyn Sink) {
        let slots = self.replicas[scope as usize].writer.slots.take_newly_retained();
        if !slots.is_empty() {
            self.retention_notes(scope, &slots).iter().for_each(|note| sink.keep(note));
        }
    }

    /// Reads `bytes` if they are such a note, after the node's own records.
    pub(super) fn restore_retention(&mut self, bytes: &[u8]) {
        let [TAG, scope, rest @ ..] = bytes else { return };
        let (me, mut r) = (self.id(), Reader::new(rest));
        let Some(replica) = self.replicas.get_mut(usize::from(*scope)) else { return };
        while let Ok((slot, hlc, since)) = read(&mut r) {
            if replica.store.record_in(&me, slot).is_some_and(|own| own.record.head.hlc == hlc) {
                let slots = &mut replica.writer.slots;
                // It may have been shown again in between.
                slots.set_retained(slot, slots.retained_since(slot).unwrap_or(since).max(since));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::config::{Config, Settings};
    use crate::identity::Keypair;
    use crate::node::Restored;
    use crate::time::{Now, Time};

    proptest! {
        #[test]
        fn a_note_about_unknown_values_retains_nothing(scope in 0..3u8, rest: Vec<u8>) {
            let others = vec![[&[TAG, scope][..], &rest].concat().into()];
            let restored = Restored { others, new_key: true, ..Restored::default() };
            let settings = Settings::new(Config::default()).unwrap();
            let now = Now { mono: Time::ZERO, wall: WallMs(1_000_000) };
            let key = Box::new(Keypair::from_secret(&[1; 32]));
            let node = Node::new(settings, key, &restored, 1, now);
            prop_assert_eq!(node.archived().count(), 0);
        }
    }
}
