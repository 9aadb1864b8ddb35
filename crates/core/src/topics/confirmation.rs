//! How much of its own log a node that stops knows to be at a peer.

use core::ops::Range;
use std::collections::BTreeSet;

use bytes::Bytes;

use super::Topics;
use crate::frame::{FrameRef, write_head};
use crate::identity::{Incarnation, NodeId, PeerIx, Seq};

#[derive(Debug, Default)]
pub(super) struct Confirmation {
    /// The peers whose answers count.
    asked: BTreeSet<PeerIx>,
    position: Seq,
}

impl Topics {
    /// The positions in the newest log of `author` that no peer has confirmed.
    pub(crate) fn unconfirmed(&self, author: &NodeId) -> Range<u64> {
        let Some(log) = self.of(author, Incarnation(0)).last() else { return 0..0 };
        log.confirmation.as_ref().map_or(0, |it| it.position.0)..log.next.0
    }

    /// Notes that `peer` is asked about the newest log of `author`, and returns the incarnation and
    /// the last header of that log.
    pub(crate) fn await_confirmation(
        &mut self,
        author: &NodeId,
        peer: PeerIx,
    ) -> Option<(Incarnation, Bytes)> {
        let all = (*author, Incarnation(0))..=(*author, Incarnation(u64::MAX));
        let ((_, incarnation), log) = self.logs.range_mut(all).next_back()?;
        log.confirmation.get_or_insert_default().asked.insert(peer);
        Some((*incarnation, write_head(&log.head, None)))
    }

    /// The answer to `question`: the position after the last delivered message of that log, and
    /// as its tag the end of the last gap that was skipped.
    pub(crate) fn position(&self, question: &FrameRef) -> FrameRef {
        let log = self.logs.get(&(question.author, question.incarnation));
        let (seq_lo, tag) = log.map_or((Seq(0), 0), |log| (log.next, log.skipped_to.0));
        FrameRef { seq_lo, tag, ..*question }
    }

    /// Records the [`Topics::position`] of `peer`.
    pub(crate) fn confirm(&mut self, answer: &FrameRef, peer: PeerIx) {
        let Some(log) = self.logs.get_mut(&(answer.author, answer.incarnation)) else { return };
        // This node may have the only copy of the messages that the peer has skipped.
        let limit = match log.first_frame() {
            Some(first) if first.0 < answer.tag => first,
            _ => log.next,
        };

        if let Some(confirmation) = &mut log.confirmation
            && confirmation.asked.contains(&peer)
        {
            confirmation.position = confirmation.position.max(answer.seq_lo.min(limit));
        }
    }
}
