//! Verified frames whose timestamps are a little ahead of mesh time. They wait here until they are
//! due.

use crate::frame::Verified;
use crate::identity::{NodeId, PeerIx};
use crate::messages::Lane;
use crate::time::Time;

/// The maximum number of frames that wait.
pub(crate) const MAX_DELAYED: usize = 256;

/// A frame that waits, and how it has arrived.
pub(crate) struct Delayed {
    pub(crate) due: Time,
    pub(crate) via: PeerIx,
    pub(crate) lane: Lane,
    pub(crate) message: Verified,
}

/// The frames that wait. Each author has at most one, so that no author takes all capacity.
#[derive(Default)]
pub(crate) struct DelayedFrames(Vec<Delayed>);

impl Delayed {
    fn author(&self) -> &NodeId {
        &self.message.header().fields.author
    }
}

impl DelayedFrames {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn has_capacity_for(&self, author: &NodeId) -> bool {
        self.len() < MAX_DELAYED && self.0.iter().all(|frame| frame.author() != author)
    }

    pub(crate) fn push(&mut self, frame: Delayed) {
        self.0.push(frame);
    }

    /// Drops the frame of an author that was denied.
    pub(crate) fn drop_author(&mut self, author: &NodeId) {
        self.0.retain(|frame| frame.author() != author);
    }

    pub(crate) fn next_timeout(&self) -> Option<Time> {
        self.0.iter().map(|frame| frame.due).min()
    }

    /// Takes one of the frames that are due.
    pub(crate) fn pop_due(&mut self, now: Time) -> Option<Delayed> {
        let at = self.0.iter().position(|frame| frame.due <= now)?;
        Some(self.0.swap_remove(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{Chain, Kind, RecordHead, Slot, sign_frame};
    use crate::identity::{Incarnation, MeshId, ScopeId};
    use crate::presence::tests::{id, key};
    use crate::time::Hlc;

    #[test]
    fn an_author_has_one_frame_that_waits_until_it_is_due() {
        let mut chain = Chain::start(ScopeId::MESH, Incarnation(1), Default::default());
        let record = RecordHead::new(Slot(16), Kind(99), Hlc::default()).encode(b"x");
        let message = sign_frame(&mut chain, &[record], &MeshId([0; 32]), &key(2));
        let due = Time::from_ms(700);
        let mut frames = DelayedFrames::default();
        frames.push(Delayed { due, via: PeerIx::new(0, 0), lane: Lane::Delta, message });

        assert!(!frames.has_capacity_for(&id(2)) && frames.has_capacity_for(&id(3)));
        assert_eq!(frames.next_timeout(), Some(due));
        assert!(frames.pop_due(Time::from_ms(699)).is_none());
        assert!(frames.pop_due(due).is_some());
        assert!(frames.has_capacity_for(&id(2)));
    }
}
