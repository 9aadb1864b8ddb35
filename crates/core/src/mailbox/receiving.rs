//! The way of a batch into the inbox and onto the disk, and the messages that are held back while
//! their sender is frozen or denied.

use super::{Context, Mailbox, reading};
use crate::access::{Policy, require_send};
use crate::admission::Rights;
use crate::identity::{NodeId, PeerIx};
use crate::links::Link;
use crate::mail::{MAX_BATCH, Mail, Taken};
use crate::messages::sink::PersistId;

/// How many more senders than members are remembered. After a restart, the node may not know all
/// members yet.
const EXTRA_SENDERS: usize = 1_024;

/// A write of one sender's messages that has not completed.
pub(super) struct PendingWrite {
    id: PersistId,
    sender: NodeId,
    /// Whether it only moves messages that were held back to new places.
    is_release: bool,
    /// Whether the batch had one short message, so that the sender has no backlog.
    is_single: bool,
}

impl Mailbox {
    /// Handles a batch from a peer. The sender repeats it if there is no answer.
    pub(crate) fn on_batch(&mut self, context: &mut Context<'_>, via: PeerIx, batch: &[Mail]) {
        let roster = context.roster;
        let Some(peer) = roster.registry.get(via) else { return };

        // An empty batch only asks for the status. After a restore, it may come before the sender's
        // member record, and it is not repeated.
        if batch.is_empty() {
            return self.send_status(context, &peer.id);
        }

        let is_retired = roster.links.get(via).is_some_and(Link::is_retired);
        if (peer.is_member() || is_retired) && context.is_ready() {
            self.receive(context, peer.id, batch);
        }
    }

    /// Begins to store the new messages in `batch`.
    pub(crate) fn receive(&mut self, context: &mut Context<'_>, sender: NodeId, batch: &[Mail]) {
        if self.is_writing(&sender) {
            return;
        }

        // The node's own messages were checked when they were queued, or are notices.
        let policy = context.roster.policy;
        let rights =
            if sender == policy.me { Some(Rights::all()) } else { policy.rights_of(&sender) };
        let Some(rights) = rights else { return };

        self.return_overdue(context);
        self.free_share(context, &sender, batch);
        self.limit_senders(context, &sender);

        let is_allowed =
            |mail: &Mail| require_send(&rights, &mail.to_agent, &policy.settings.name).is_ok();
        let mut refused = Vec::new();
        for mail in batch {
            if !is_allowed(mail) && !self.inbox.acknowledges(&sender, mail) {
                refused.push(mail);
            }
        }

        let (stamping, verified) = (context.times.stamping, context.times.verified);
        let places = reading::places(&mut self.last_id, context.incarnation);
        match self.inbox.take_allowed(stamping, verified, sender, batch, &is_allowed, places) {
            Taken::Write(mut on_disk) => {
                // The sender repeats the others, and gets their notices then.
                for mail in refused {
                    if self.inbox.acknowledges(&sender, mail) {
                        on_disk.extend(self.return_refused(context, sender, mail));
                    }
                }

                let id = context.persist(Vec::new(), on_disk);
                let is_single = matches!(batch, [mail] if mail.wire_len() < MAX_BATCH / 8);
                self.writing.push_back(PendingWrite { id, sender, is_release: false, is_single });
            }
            Taken::Answer => self.send_status(context, &sender),
            Taken::Wait => {}
        }
    }

    fn is_writing(&self, sender: &NodeId) -> bool {
        self.writing.iter().any(|write| write.sender == *sender)
    }

    /// Drops what the inbox remembers of former members, if `sender` is one sender too many.
    fn limit_senders(&mut self, context: &mut Context<'_>, sender: &NodeId) {
        let limit = context.roster.registry.members() + EXTRA_SENDERS;
        if !self.inbox.knows(sender) && self.inbox.senders() >= limit {
            let on_disk = self.inbox.forget_senders(|node| context.is_receiver(node) == Some(true));
            context.store(on_disk);
        }
    }

    /// Handles the result of the disk writes up to `id`.
    pub(crate) fn on_persisted(
        &mut self,
        context: &mut Context<'_>,
        id: PersistId,
        is_stored: bool,
    ) {
        self.reading.persisted(id, is_stored);

        while self.writing.front().is_some_and(|first| first.id <= id)
            && let Some(write) = self.writing.pop_front()
        {
            let PendingWrite { sender, is_release, is_single, .. } = write;
            if is_release {
                // Even if the write failed: no sender repeats released messages, and they are still
                // on disk at their old places.
                self.inbox.released(&sender);
            } else if is_stored {
                self.inbox.stored(&sender);
            } else {
                self.inbox.failed(&sender);
            }

            if is_stored || is_release {
                self.acknowledge(context, sender, is_single);
                context.sink.mail();
            }
            if self.inbox.is_held(&sender) && !context.roster.policy.is_excluded(&sender) {
                self.release(context, &sender);
            }
        }
    }

    /// Holds back the messages on disk whose senders are excluded.
    pub(crate) fn hold_restored(&mut self, policy: &Policy<'_>) {
        for sender in policy.excluded() {
            if sender != policy.me {
                self.inbox.hold(&sender);
            }
        }
    }

    /// Holds back, releases or deletes the unread messages of `sender`, whose exclusion may have
    /// changed.
    pub(crate) fn on_exclusion_changed(&mut self, context: &mut Context<'_>, sender: &NodeId) {
        let policy = context.roster.policy;
        if !policy.is_excluded(sender) {
            return self.release(context, sender);
        }

        self.inbox.hold(sender);
        if policy.store.denial_of(sender).is_some_and(|denial| denial.is_final()) {
            context.store(self.inbox.delete_held(|from, _| from == sender));
        }
    }

    /// Gives the messages of `sender` that were held back to their readers. They get new places,
    /// because readers may have passed the old ones.
    fn release(&mut self, context: &mut Context<'_>, sender: &NodeId) {
        if self.is_writing(sender) {
            // `on_persisted` calls this again when that write has ended.
            return;
        }

        let places = reading::places(&mut self.last_id, context.incarnation);
        let on_disk = self.inbox.release(sender, places);
        if !on_disk.is_empty() {
            let id = context.persist(Vec::new(), on_disk);
            let write = PendingWrite { id, sender: *sender, is_release: true, is_single: false };
            self.writing.push_back(write);
        }
    }
}
