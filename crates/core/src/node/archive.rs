//! Puts the records of denied members into the [archive](crate::records::gc::Archive), and merges
//! archived records again when the cause of their removal has ceased to count.

use std::sync::Arc;

use bytes::Bytes;

use super::Node;
use crate::access::Postponed;
use crate::admission::CATALOGUE;
use crate::frame::{Job, Tag, Unverified, verify};
use crate::identity::{NodeId, Scope};
use crate::messages::{Message, Sink};
use crate::time::Now;

impl Node {
    /// The messages in the archive, the oldest first, and the notes about retained values. The next
    /// start takes them with the records of others.
    pub fn archived(&self) -> impl Iterator<Item = Bytes> {
        self.records.export(stores!(self), self.id())
    }

    /// About the size of [`Node::archived`] in bytes.
    #[must_use]
    pub fn archived_bytes(&self) -> usize {
        self.records.export_size()
    }

    /// The archived messages that may have records of the file catalogue. Their files have to stay.
    pub fn archived_catalogue(&self) -> impl Iterator<Item = Unverified> {
        let postponed = self.access.postponed().into_iter().flat_map(Postponed::messages);
        let postponed = postponed
            .filter(|message| message.windows(CATALOGUE.len()).any(|part| part == CATALOGUE))
            .filter_map(|message| Unverified::read(message).ok());
        self.records.archive.catalogue().chain(postponed)
    }

    /// Archives all records of `node`, which an admin's denial is about to drop.
    pub(super) fn archive_author(&mut self, now: Now, node: &NodeId) {
        let mut messages = Vec::new();
        for store in stores!(self) {
            messages.extend(store.export(&store.entries_by(node), usize::MAX).messages);
        }
        // The proof comes last, so that it is the last to go when the archive is full.
        messages.extend(self.access.proof_message(node));

        for message in messages {
            self.records.archive.add(now.mono, *node, &message);
        }
    }

    /// Archives a message of `author` that is void, if the operator's key can revoke the denial.
    pub(super) fn archive_if_revocable(&mut self, now: Now, author: &NodeId, message: &[u8]) {
        if self.store(Scope::Mesh).denial_of(author).is_some_and(|it| it.admin().is_some()) {
            self.records.archive.add(now.mono, *author, message);
        }
    }

    /// Merges again what was archived because of `cause`. What is still void returns to the
    /// archive.
    pub(super) fn restore_archived(&mut self, now: Now, cause: &NodeId, sink: &mut dyn Sink) {
        let messages = self.records.archive.take(cause);
        self.merge_all_archived(now, &messages, sink);
    }

    /// Merges `messages` from the archive. Proofs come first, because they admit the authors.
    pub(super) fn merge_all_archived(&mut self, now: Now, messages: &[Bytes], sink: &mut dyn Sink) {
        let (signed, proofs): (Vec<_>, Vec<_>) =
            messages.iter().partition(|bytes| Tag::of(bytes).is_some());

        for bytes in proofs {
            let Ok(Message::Proofs(proofs)) = Message::decode(bytes) else { continue };
            for proof in &proofs {
                self.access.admit(&self.settings, proof);
                self.archive_if_revocable(now, &proof.node, bytes);
            }
        }

        for bytes in signed {
            self.merge_archived(now, bytes, sink);
        }
    }

    fn merge_archived(&mut self, now: Now, bytes: &Bytes, sink: &mut dyn Sink) {
        let Ok(message) = Unverified::read(bytes) else { return };
        let header = Arc::clone(message.header());
        let author = header.fields.author;
        let Ok(scope) = self.scope_for(message.tag(), &header) else {
            return self.archive_if_revocable(now, &author, bytes);
        };

        let job = Job::new(message, self.settings.mesh).with_known_header(&header);
        let Ok(verified) = verify(job) else { return };
        if !self.access.admit_author(access_context!(self), &verified) {
            return;
        }
        if let Some(cause) = self.forgetter_of_message(&verified) {
            return self.records.archive.add(now.mono, cause, bytes);
        }

        self.prepare_access(now, scope, &author, sink);
        let (store, mut changed) = (&mut self.replicas[scope as usize].store, Vec::new());
        let on_change = &mut |kind, key: &[u8]| sink.changed(scope, kind, key);
        if store.merge(&verified, &mut changed, on_change).is_err() {
            return;
        }

        self.drop_erased(now, scope, &author, &mut changed);
        if !changed.is_empty() {
            sink.keep(bytes);
            self.after_merge(now, scope, &author, &changed, header.fields.hlc_max, sink);
        }
    }
}
