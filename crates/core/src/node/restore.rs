//! What a node reads from its disk at the start: its own records and the denials, whose signatures
//! are checked again, and the records of others, which the node verified before it stored them.
//! If that disk turns out to be outdated, the node drops the latter and fetches them again.

use std::sync::Arc;

use bytes::Bytes;

use super::{Node, NodeId, Now, Scope};
use crate::access::Postponed;
use crate::crdt::store::Known;
use crate::frame::{Job, Unverified, verify};
use crate::identity::Incarnation;
use crate::mail::{Copies, Entry, Holes, Marks};
use crate::messages::{Message, Sink};
use crate::reached::Reached;

impl Node {
    /// Merges one of this node's records, or a denial. Records of a region that the node has left
    /// are skipped.
    pub(super) fn restore_own(&mut self, now: Now, bytes: &Bytes) {
        if Entry::is_entry(bytes)
            || Marks::is_entry(bytes)
            || Holes::is_entry(bytes)
            || Copies::is_entry(bytes)
        {
            if let Err(why) = self.mailbox.restore(now.mono, bytes) {
                self.counters.refuse(why);
            }
            return;
        }
        if let Some((node, message)) = Postponed::read_row(bytes) {
            self.access.postponed_mut().add(node, message);
            return;
        }

        let store = &mut self.replicas[0].store;
        match Message::decode(bytes) {
            Ok(Message::Denial(denial)) => {
                store.deny(&denial, &mut |_, _| ());
                return;
            }
            Ok(Message::KeepList(part)) => {
                store.deny(&part.denial, &mut |_, _| ());
                store.put_part(&part);
                return;
            }
            _ => {}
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
        let me = self.id();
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

            let Ok(message) = Unverified::read(bytes) else {
                self.records.restore_note(stores!(self), &me, bytes);
                self.restore_position(bytes);
                continue;
            };

            let header = Arc::clone(message.header());
            if header.fields.author == self.id() {
                continue;
            }
            let Ok(scope) = self.scope_for(message.tag(), &header) else {
                self.archive_if_revocable(now, &header.fields.author, bytes);
                continue;
            };

            let job = Job::new(message, self.settings.mesh).with_known_header(&header);
            let Ok(verified) = verify(job) else { continue };
            let replica = &mut self.replicas[scope as usize];
            if replica.store.merge(&verified, &mut Vec::new(), &mut |_, _| ()).is_ok() {
                replica.gossip.catch_up(now.mono);
                self.records.writer.observe_stamp(header.fields.hlc_max, now.wall);
                self.records.repair.note_restored(header.fields.hlc_max.wall());
                self.reach_by_frame(scope, &verified);
            }
        }

        self.restore_access();
        let authors = self.authors(Scope::Mesh);
        for author in &authors {
            self.access.read_retirements(access_context!(self), author);
            self.note_limits(author);
        }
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
        if scope == Scope::Mesh {
            self.records.repair.end_note_of_gaps(sink);
        }

        let (store, me) = (&self.replicas[scope as usize].store, self.id());
        let Some(outdated) = self.records.repair.begin_refetch(now.mono, store, &me) else {
            return;
        };
        for author in outdated {
            let store = &mut self.replicas[scope as usize].store;
            let on_change = &mut |kind, key: &[u8]| sink.changed(scope, kind, key);
            store.drop_up_to(&author, Incarnation(u64::MAX), on_change);
            if scope == Scope::Mesh && self.peer(&author).is_none_or(|peer| !self.has_link(peer)) {
                self.registry.forget(&author);
            }
        }

        if let Some(reached) = &mut self.reached {
            reached[scope as usize] = Reached::default();
        }
        self.records.archive.clear();
        self.rewrite_kept(sink);
    }

    /// Replaces the records of others on disk by those that the stores hold.
    fn rewrite_kept(&self, sink: &mut dyn Sink) {
        sink.drop_kept();
        for message in self.besides_records() {
            sink.keep(&message);
        }

        for store in stores!(self) {
            for entries in store.entries_of_others(&self.id()).chunks(256) {
                for message in store.export(entries, usize::MAX).messages {
                    sink.keep(&message);
                }
            }
        }
    }

    /// Whether the node has dropped the records of an outdated disk, and may not have them again
    /// yet. A file whose name is missing meanwhile was not deleted.
    #[doc(hidden)]
    #[must_use]
    pub fn is_refetching(&self) -> bool {
        self.records.repair.refetch().is_running()
    }

    /// Notes that a peer has `count` entries in `scope`.
    pub(super) fn note_refetched(&mut self, now: Now, scope: Scope, count: usize) {
        let has_as_many = self.store(scope).len() >= count || self.has_small_room();
        if scope == Scope::Mesh && has_as_many {
            self.records.repair.note_refetched(now.mono);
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
    use crate::records::gc::retention::TAG;
    use crate::time::{Time, WallMs};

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
