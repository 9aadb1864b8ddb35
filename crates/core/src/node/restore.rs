//! What a node reads from its disk at the start: its own records and the denials, whose signatures
//! are checked again, and the records of others, which the node verified before it stored them.
//!
//! A replica forgets departed authors if there are too many. A disk older than the oldest goodbye
//! that is still kept would bring such authors back. So a restarted node sends no records in
//! sessions until it has caught up with a peer. If the goodbyes then show that its disk was
//! outdated, it drops the authors of which it has neither a goodbye nor news, and fetches them
//! again. Goodbyes are signed, so no peer can cause this by a false claim. If all nodes restart,
//! the one with the newest disk drops nothing.

use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;

use super::{Node, NodeId, Now, Scope};
use crate::crdt::store::Known;
use crate::frame::{Job, Slot, Unverified, verify};
use crate::identity::Incarnation;
use crate::mail::{Entry, Holes, Marks};
use crate::messages::{Message, Sink};
use crate::time::Time;

/// The first peers may have dropped the same records, so their agreement proves nothing.
const MIN_REFETCH: Duration = Duration::from_secs(3_600);

impl Node {
    /// Merges one of this node's records, or a denial. Records of a region that the node has left
    /// are skipped.
    pub(super) fn restore_own(&mut self, now: Now, bytes: &Bytes) {
        if Entry::is_entry(bytes) || Marks::is_entry(bytes) || Holes::is_entry(bytes) {
            if let Err(why) = self.mailbox.restore(now.mono, bytes) {
                self.counters.refuse(why);
            }
            return;
        }
        if let Ok(Message::Denial(denial)) = Message::decode(bytes) {
            self.replicas[0].store.deny(&denial, &mut |_, _| ());
            return;
        }
        match Unverified::read(bytes).and_then(|message| verify(self.job_for(message))) {
            Ok(verified) => {
                if let Some(scope) = self.settings.scope_of(verified.header().fields.scope) {
                    let store = &mut self.replicas[scope as usize].store;
                    if let Err(why) = store.merge(&verified, &mut Vec::new(), &mut |_, _| ()) {
                        self.counters.refuse(why);
                    }
                }
            }
            Err(why) => self.counters.refuse(why),
        }
    }

    /// Each own record is stored with a copy of its header; verify that signature only once.
    fn job_for(&self, message: Unverified) -> Job {
        let scope = self.settings.scope_of(message.header().fields.scope);
        let known = scope.and_then(|scope| self.store(scope).knows(&message).ok());
        let job = Job::new(message, self.settings.mesh);
        if let Some(Known::Header(header)) = known { job.with_known_header(&header) } else { job }
    }

    /// Merges the records of others, and lists the members among their authors. Messages and
    /// authors that the node would refuse today are skipped.
    pub(super) fn restore_others(&mut self, now: Now, others: impl Iterator<Item = Bytes>) {
        for bytes in others {
            let bytes = &bytes;
            match Message::decode(bytes) {
                Ok(Message::Proofs(proofs)) => {
                    for proof in &proofs {
                        self.access.admit(&self.settings, proof);
                        self.archive_if_revocable(now, &proof.node, bytes);
                    }
                    continue;
                }
                Ok(Message::Denial(_)) => {
                    self.restore_own(now, bytes);
                    continue;
                }
                _ => {}
            }
            let message = Unverified::read(bytes);
            let Ok(message) = message else {
                self.restore_retention(bytes);
                self.restore_archive_dates(bytes);
                self.writer.gaps.get_or_insert_default().restore(bytes);
                continue;
            };
            let header = Arc::clone(message.header());
            if header.fields.author == self.id() {
                continue;
            }
            let Ok(scope) = self.scope_for(&header.fields) else {
                self.archive_if_revocable(now, &header.fields.author, bytes);
                continue;
            };
            let job = Job::new(message, self.settings.mesh).with_known_header(&header);
            let Ok(verified) = verify(job) else { continue };
            let replica = &mut self.replicas[scope as usize];
            if replica.store.merge(&verified, &mut Vec::new(), &mut |_, _| ()).is_ok() {
                replica.gossip.catch_up(now.mono);
                self.writer.clock.observe(header.fields.hlc_max, now.wall);
                self.disk_time = self.disk_time.max(header.fields.hlc_max.wall());
            }
        }
        self.restore_access();
        let authors = self.authors(Scope::Mesh);
        for author in &authors {
            self.access.read_retirements(access_context!(self), author);
            self.note_limits(author);
        }
        let me = self.id();
        for author in authors.iter().filter(|author| **author != me) {
            if !self.unlist_if_offline(now, author) {
                self.list_member(now, author);
            }
        }
    }

    fn authors(&self, scope: Scope) -> Vec<NodeId> {
        self.store(scope).authors().copied().collect()
    }

    /// Called when the node has caught up with a peer. Drops the records of others if its disk was
    /// outdated.
    pub(super) fn caught_up(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        if scope == Scope::Mesh
            && let Some(gaps) = &mut self.writer.gaps
        {
            gaps.end_note(sink);
        }
        if self.store(scope).forgets_before().is_none_or(|time| time <= self.disk_time) {
            return;
        }

        // An author with a goodbye, or with news since the start, is not outdated. This node may
        // have the only copy of its values.
        let mut outdated = self.authors(scope);
        outdated.retain(|author| {
            let store = self.store(scope);
            *author != self.id()
                && store.head(author).is_none_or(|it| it.fields.hlc_max.wall() <= self.disk_time)
                && store.record(author, Slot::MEMBER).is_none_or(|it| !it.record.head.ephemeral)
        });
        for author in outdated {
            let store = &mut self.replicas[scope as usize].store;
            let on_change = &mut |kind, key: &[u8]| sink.changed(scope, kind, key);
            store.drop_up_to(&author, Incarnation(u64::MAX), on_change);
            if scope == Scope::Mesh && self.peer(&author).is_none_or(|peer| !self.has_link(peer)) {
                self.registry.forget(&author);
            }
        }
        self.refetch_until = now.mono + MIN_REFETCH;

        self.archive = None;
        sink.drop_kept();
        self.besides_records().iter().for_each(|message| sink.keep(message));
        for store in Scope::ALL.map(|scope| self.store(scope)) {
            for entries in store.entries_of_others(&self.id()).chunks(256) {
                store.export(entries, usize::MAX).messages.iter().for_each(|it| sink.keep(it));
            }
        }
    }

    /// Whether the node has dropped the records of an outdated disk, and may not have them again
    /// yet. A file whose name is missing meanwhile was not deleted.
    #[doc(hidden)]
    #[must_use]
    pub fn is_refetching(&self) -> bool {
        self.refetch_until != Time::NEVER
    }

    /// Notes that a peer has `count` entries in `scope`.
    pub(super) fn note_refetched(&mut self, now: Now, scope: Scope, count: usize) {
        let has_as_many = self.store(scope).len() >= count || self.has_small_room();
        if scope == Scope::Mesh && has_as_many && now.mono >= self.refetch_until {
            self.refetch_until = Time::NEVER;
        }
    }
}
