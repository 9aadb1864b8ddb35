//! Handover: the records and direct messages of a node that leaves, and the messages addressed to
//! it.

use super::{Node, NodeId, Now, Phase, Scope};
use crate::frame::Slot;
use crate::mail::Mail;
use crate::messages::Sink;

impl Node {
    /// The number of application records of `author` that this node holds in `scope`, and a
    /// fingerprint that is equal on two nodes if they hold the same ones. O(records of `author`).
    #[must_use]
    pub fn holdings(&self, scope: Scope, author: &NodeId) -> (usize, [u8; 32]) {
        let store = self.store(scope);
        let records = store.entries_by(author).into_iter().filter_map(|ix| store.live_record(ix));
        let (mut count, mut sum) = (0, [0; 32]);
        for live in records {
            let slot = live.record.head.slot;
            count += usize::from(slot.0 >= Slot::FIRST_SPARE.start);
            if slot.0 >= Slot::FIRST_SPARE.start || slot == Slot::RETIRED {
                sum.iter_mut().zip(live.id).for_each(|(sum, byte)| *sum ^= byte);
            }
        }
        (count, sum)
    }

    /// Sends the root of each scope to `node`, so that the two repair what differs now.
    pub fn compare_with(&mut self, now: Now, node: &NodeId, sink: &mut impl Sink) {
        let Some(peer) = self.peer(node) else { return };
        for scope in Scope::ALL {
            if self.links.in_scope_mut(peer, scope).is_some() {
                let (gossip, mut context) = self.gossip_context(scope, now, sink);
                gossip.send_root(&mut context, peer);
            }
        }
    }

    /// Stores direct messages of `sender` that another member has forwarded. The caller has checked
    /// that `sender` wrote them. [`Inbox::status`](crate::mail::Inbox::status) shows when they are
    /// on disk; until then the caller repeats this call.
    pub fn take_forwarded(
        &mut self,
        now: Now,
        sender: NodeId,
        mail: &[Mail],
        sink: &mut impl Sink,
    ) {
        if self.phase == Phase::Ready {
            self.take_mail(now, sender, mail, sink);
        }
    }
}
