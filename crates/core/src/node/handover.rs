//! Handover: the records and direct messages of a node that leaves, and the messages addressed to
//! it.

use bytes::Bytes;

use super::{Node, NodeId, Now, Phase, Scope};
use crate::crdt::op::MAX_VALUE;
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

    /// Bounces the direct messages whose receivers have left or were retired back to the agents
    /// that sent them.
    pub(super) fn return_mail(&mut self, now: Now, sink: &mut dyn Sink) {
        let mut on_disk = Vec::new();
        for to in self.mail.outbox.due_receivers(now.mono) {
            // A node that the operator has denied has no member record left, so no bounce can name
            // it.
            let gone = self.is_receiver(&to) == Some(false);
            let Some(member) = self.member(&to).filter(|_| gone) else { continue };
            for mail in self.mail.outbox.give_up(&to, &mut on_disk) {
                let at = if mail.to_agent.is_empty() { "" } else { "@" };
                let mut text = format!(
                    "Not delivered to {}{at}{}, which is gone for good: ",
                    mail.to_agent, member.name,
                )
                .into_bytes();
                text.extend_from_slice(&mail.payload);
                text.truncate(MAX_VALUE);
                self.mail.last_id = self.mail.last_id.next(self.writer_incarnation());
                let notice = Mail {
                    id: self.mail.last_id,
                    from_agent: String::new(),
                    to_agent: mail.from_agent,
                    time: self.mesh_time(now),
                    payload: Bytes::from(text),
                };
                let me = self.id();
                on_disk.push(self.mail.outbox.push(now.mono, me, notice));
            }
        }
        self.store_mail(on_disk, sink);
    }
}
