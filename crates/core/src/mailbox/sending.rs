//! The way of a message into the outbox and from there to its receiver, and the links that are
//! dialled for that.

use core::time::Duration;

use super::{Context, Mailbox};
use crate::crdt::op::MAX_VALUE;
use crate::error::WriteError;
use crate::identity::{NodeId, PeerIx};
use crate::mail::MAIL_DISCOUNT;
use crate::mail::{Draft, MAX_BATCH, MAX_MAILS, Mail, OnDisk, Reach};
use crate::messages::sink::WriteId;
use crate::messages::{Lane, Message, Receipt};
use crate::phase::Phase;
use crate::position::Written;
use crate::presence::Roster;
use crate::time::Time;

/// The time between two batches or read receipts of an overloaded node for one peer. A packet costs
/// far more than a further message in it.
pub(super) const OVERLOADED_PAUSE: Duration = Duration::from_secs(2);

/// How long a link that was dialled only for direct messages stays open.
pub(super) const LINGER: Duration = Duration::from_secs(30);

impl Mailbox {
    /// The number of messages that wait until the node is ready.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Queues a direct message. It is sent at the next timeout, which is due at once.
    pub(crate) fn send(
        &mut self,
        context: &mut Context<'_>,
        id: WriteId,
        draft: Draft,
        written: Written,
    ) {
        self.waiting.push_back((id, draft, written));
        self.queue_waiting(context);
    }

    /// Moves the waiting messages to the outbox, once the node has an incarnation for their ids.
    pub(super) fn queue_waiting(&mut self, context: &mut Context<'_>) {
        if matches!(context.roster.phase, Phase::Recovering | Phase::Starting) {
            return;
        }

        while let Some((id, draft, written)) = self.waiting.pop_front() {
            match self.queue(context, draft, written) {
                Ok((receipt, on_disk)) => {
                    context.persist(vec![(id, receipt)], vec![on_disk]);
                }
                Err(why) => context.sink.done(id, Err(why)),
            }
        }
        context.store_unsynced(self.outbox.delete_surplus_copies());
    }

    fn queue(
        &mut self,
        context: &Context<'_>,
        draft: Draft,
        written: Written,
    ) -> Result<(Receipt, OnDisk), WriteError> {
        let policy = &context.roster.policy;
        if let Some(why) = context.shown_phase.refuses_writes().or_else(|| policy.own_exclusion()) {
            return Err(why);
        }

        let Draft { to, to_agent, from_agent, payload } = draft;
        let len = payload.len();
        if len > MAX_VALUE {
            return Err(WriteError::TooLarge { len, max: MAX_VALUE });
        }
        if context.is_receiver(&to) != Some(true) {
            return Err(WriteError::NoReceiver);
        }
        policy.may_send(&to, &to_agent)?;

        let id = self.last_id.next(context.incarnation);
        let time = context.times.stamping.max(context.latest_stamp.wall());
        let mail = Mail { id, from_agent, to_agent, time, payload, written };
        if let Some(waiting) = self.outbox.is_full_for(&to, &mail) {
            return Err(WriteError::OutboxFull { waiting });
        }

        let receipt = context.receipt(&to, Some(id))?;
        self.last_id = id;
        Ok((receipt, self.outbox.push(context.now, to, mail)))
    }

    /// Sends the batches that are due, and dials the receivers without a link.
    pub(super) fn send_batches(&mut self, context: &mut Context<'_>) {
        let (me, roster) = (context.me(), context.roster);
        let steps = self.outbox.due(context.now, context.send_budget.next() <= context.now, |to| {
            reach_of(&roster, to)
        });

        for (to, batch) in steps {
            match (batch, roster.linked_peer(&to)) {
                (Some(batch), _) if to == me => self.receive(context, me, &batch),
                (Some(batch), Some(peer)) => self.send_batch(context, &to, peer, batch),
                _ => self.dial(context, to),
            }
        }
    }

    fn send_batch(
        &mut self,
        context: &mut Context<'_>,
        to: &NodeId,
        peer: PeerIx,
        batch: Vec<Mail>,
    ) {
        let len: usize = batch.iter().map(Mail::wire_len).sum();
        let is_small = len < MAX_BATCH / 2 && batch.len() < MAX_MAILS / 2;

        context.spend(len / MAIL_DISCOUNT as usize);
        context.sink.send(&[peer], Lane::Bulk, &Message::Mail(batch));

        if context.sink.is_overloaded() && is_small {
            self.outbox.back_off(to, OVERLOADED_PAUSE);
        }
    }

    /// Retries the messages for `node` at once: its member record is new, so it may have restarted.
    pub(crate) fn retry_unlinked(&mut self, roster: &Roster<'_>, now: Time, node: &NodeId) {
        if roster.linked_peer(node).is_none() {
            self.outbox.retry(now, node);
        }
    }

    pub(super) fn dial(&mut self, context: &mut Context<'_>, node: NodeId) {
        self.dialled.insert(node, context.now + LINGER);
        context.sink.connect(node, false);
    }

    /// Whether `node` was dialled for direct messages. A link with it does not count among those
    /// that the node chooses for gossip.
    pub(crate) fn has_dialled(&self, node: &NodeId) -> bool {
        self.dialled.contains_key(node)
    }

    /// Returns the peers that were dialled for direct messages, and that neither those nor gossip
    /// need any more.
    pub(super) fn take_idle_links(&mut self, context: &Context<'_>) -> Vec<PeerIx> {
        let (now, roster) = (context.now, &context.roster);
        let mut idle = Vec::new();

        self.dialled.retain(|node, ends| {
            if *ends > now {
                return true;
            }

            let link = roster.linked_peer(node).and_then(|peer| roster.links.get(peer));
            let is_used = link.is_some_and(|link| link.used_until > now || link.carries_frames());
            if is_used || self.outbox.waits_for(node) {
                *ends = now + LINGER;
                return true;
            }

            if let Some(link) = link
                && !link.chosen()
            {
                idle.push(link.peer);
            }
            false
        });
        idle
    }
}

fn reach_of(roster: &Roster<'_>, to: &NodeId) -> Reach {
    if *to == roster.policy.me || roster.linked_peer(to).is_some() {
        Reach::Linked
    } else {
        Reach::Away
    }
}
