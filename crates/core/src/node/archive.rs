//! The archive: signed records that this replica has dropped because of another node's erasure or
//! an admin's denial. They are restored if that erasure or denial ceases to count (ADR 0095).
//! It also has the names of files that a rollback has displaced, so that their bytes stay.
//!
//! The archive is local and in no digest. So each replica counts the seven days by its own clock,
//! which a backdated erasure cannot shorten, and replicas still agree at once. One replica with a
//! record is enough, because repair spreads it again.

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::retention::NOTE_LEN;
use super::{Node, NodeId, Now, Scope};
use crate::admission::CATALOGUE;
use crate::codec::{Reader, Writer};
use crate::crdt::store::EntryIx;
use crate::frame::{Hash, Job, Unverified, verify};
use crate::messages::{Message, Sink};
use crate::time::{Time, WallMs};

/// How long a node keeps what another one has hidden, unless the room is needed.
pub const RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The most bytes in the archive. The oldest messages go first.
const CAPACITY: usize = 64 << 20;
/// The memory that a message takes in addition to its bytes.
const OVERHEAD: usize = 256;
/// No message has this tag, so nodes of other releases skip a note with dates.
const DATES_TAG: u8 = 0xec;
const DATES_PER_NOTE: usize = 1_024;

/// The node whose erasure or denial removed a message, and the hash of the message.
type Id = (NodeId, Hash);

#[derive(Default)]
pub(super) struct Archive {
    /// Each message, and whether it may name a file.
    messages: BTreeMap<Id, (Bytes, bool)>,
    by_age: VecDeque<(Time, Id)>,
    size: usize,
    /// When each message was first found here, by its hash, and when each author was found gone, by
    /// its id. These are kept on disk, so that a restart does not begin the seven days again.
    dates: BTreeMap<Hash, WallMs>,
}

/// Encodes dates for the disk: the tag, and for each a hash and a `u64` time.
fn notes_of<'a>(dates: impl IntoIterator<Item = (&'a Hash, &'a WallMs)>) -> Vec<Bytes> {
    let mut notes = Vec::new();
    for part in Vec::from_iter(dates).chunks(DATES_PER_NOTE) {
        let mut note = Writer::default();
        note.u8(DATES_TAG);
        for &(hash, date) in part {
            note.bytes(hash).u64(date.0);
        }
        notes.push(note.into_vec().into());
    }
    notes
}

impl Archive {
    /// Keeps `message` until [`Node::restore_archived`] is called for `cause`.
    pub(super) fn add(&mut self, now: Time, cause: NodeId, message: &[u8]) {
        let id = (cause, Sha256::digest(message).into());
        if self.messages.contains_key(&id) {
            return;
        }
        let names_file = message.windows(CATALOGUE.len()).any(|part| part == CATALOGUE);
        self.messages.insert(id, (Bytes::copy_from_slice(message), names_file));
        self.by_age.push_back((now, id));
        self.size += message.len() + OVERHEAD;
        self.expire(now);
    }

    pub(super) fn expire(&mut self, now: Time) {
        while let Some((since, id)) = self.by_age.front()
            && (self.size > CAPACITY || now.since(*since) >= RETENTION)
        {
            self.size -= self.messages.remove(id).map_or(0, |(bytes, _)| bytes.len() + OVERHEAD);
            self.by_age.pop_front();
        }
    }

    fn take(&mut self, cause: &NodeId) -> Vec<Bytes> {
        if self.messages.range((*cause, [0; 32])..=(*cause, [0xff; 32])).next().is_none() {
            return Vec::new();
        }
        let ids = self.by_age.iter().map(|(_, id)| id).filter(|id| id.0 == *cause);
        let taken: Vec<_> = ids.filter_map(|id| Some(self.messages.remove(id)?.0)).collect();
        self.by_age.retain(|(_, id)| id.0 != *cause);
        self.size -= taken.iter().map(|bytes| bytes.len() + OVERHEAD).sum::<usize>();
        taken
    }
}

impl Node {
    /// The messages in the archive, the oldest first, and the notes about retained values. The next
    /// start takes them with the records of others.
    pub fn archived(&self) -> impl Iterator<Item = Bytes> {
        let archived = self.archive.iter().flat_map(|archive| {
            archive.by_age.iter().filter_map(|(_, id)| Some(archive.messages.get(id)?.0.clone()))
        });
        let notes = Scope::ALL.into_iter().flat_map(|scope| {
            let slots = self.replicas[scope as usize].writer.slots.retained();
            self.retention_notes(scope, &Vec::from_iter(slots))
        });
        let dates = self.archive.iter().flat_map(|archive| notes_of(&archive.dates));
        archived
            .chain(dates)
            .chain(notes)
            .chain(self.writer.gaps.as_ref().and_then(|gaps| gaps.note()))
    }

    /// Reads `bytes` if they are a note with dates.
    pub(super) fn restore_archive_dates(&mut self, bytes: &[u8]) {
        let [DATES_TAG, rest @ ..] = bytes else { return };
        let mut note = Reader::new(rest);
        while let (Ok(hash), Ok(date)) = (note.array(), note.u64()) {
            self.archive.get_or_insert_default().dates.insert(hash, WallMs(date));
        }
    }

    /// When this node noticed that `author` is gone, up to two hours after it went.
    pub(super) fn gone_since(&self, author: &NodeId) -> Option<WallMs> {
        self.archive.as_ref()?.dates.get(&author.0).copied()
    }

    fn gone_authors(&self) -> Vec<Hash> {
        let gone = self.store(Scope::Mesh).authors().filter(|author| self.is_gone(author));
        gone.map(|author| author.0).collect()
    }

    /// Dates the new messages of the archive, and the authors that have gone.
    pub(super) fn date_archive(&mut self, now: Now, sink: &mut dyn Sink) {
        let today = self.stamping_time(now);
        let gone = self.gone_authors();
        if gone.is_empty() && self.archive.is_none() {
            return;
        }

        let archive = self.archive.get_or_insert_default();
        let all = archive.messages.keys().map(|(_, hash)| hash).chain(&gone);
        let known = core::mem::take(&mut archive.dates);
        for hash in all {
            archive.dates.insert(*hash, known.get(hash).copied().unwrap_or(today));
        }

        let new = archive.dates.iter().filter(|(hash, _)| !known.contains_key(*hash));
        notes_of(new).iter().for_each(|note| sink.keep(note));
    }

    /// Drops the messages whose date is seven days ago.
    pub(super) fn expire_archive(&mut self, now: Now) {
        let limit = WallMs(self.verified_time(now).0.saturating_sub(RETENTION.as_millis() as u64));
        let Some(Archive { messages, by_age, size, dates }) = self.archive.as_deref_mut() else {
            return;
        };

        messages.retain(|(_, hash), (bytes, _)| {
            let has_expired = dates.get(hash).is_some_and(|date| *date <= limit);
            if has_expired {
                *size -= bytes.len() + OVERHEAD;
            }
            !has_expired
        });
        by_age.retain(|(_, id)| messages.contains_key(id));
    }

    /// Archives a record that is about to be dropped because of a record by `cause`, unless it has
    /// expired and hides nothing.
    pub(super) fn archive_entry(&mut self, now: Now, scope: Scope, entry: EntryIx, cause: NodeId) {
        let store = self.store(scope);
        if let Some(live) = store.live_record(entry)
            && live.record.expired(self.verified_time(now))
            && !live.record.head.shared
            && live.subject().is_some_and(|subject| store.stored_about(subject).nth(1).is_none())
        {
            return;
        }

        // One message for each record, so that the archive recognizes a repetition.
        for message in store.export(&[entry], usize::MAX).messages {
            self.archive.get_or_insert_default().add(now.mono, cause, &message);
        }
    }

    /// About the size of [`Node::archived`] in bytes.
    #[must_use]
    pub fn archived_bytes(&self) -> usize {
        let retained = self.replicas.iter().map(|replica| replica.writer.slots.retained().len());
        self.archive.as_ref().map_or(0, |archive| archive.size) + NOTE_LEN * retained.sum::<usize>()
    }

    /// The archived messages that may have records of the file catalogue. Their files have to stay.
    pub fn archived_catalogue(&self) -> impl Iterator<Item = Unverified> {
        let all = self.archive.iter().flat_map(|archive| archive.messages.values());
        let named = all.filter(|(_, names_file)| *names_file);
        named.filter_map(|(bytes, _)| Unverified::read(bytes).ok())
    }

    /// Archives all records of `node`, which an admin's denial is about to drop.
    pub(super) fn archive_author(&mut self, now: Now, node: &NodeId) {
        let records = Scope::ALL.into_iter().flat_map(|scope| {
            let store = self.store(scope);
            store.export(&store.entries_by(node), usize::MAX).messages
        });
        // The proof comes last, so that it is the last to go when room is needed.
        for message in records.chain(self.access.proof_message(node)).collect::<Vec<_>>() {
            self.archive.get_or_insert_default().add(now.mono, *node, &message);
        }
    }

    /// Archives a message of `author` that is void, if the operator's key can revoke the denial.
    pub(super) fn archive_if_revocable(&mut self, now: Now, author: &NodeId, message: &[u8]) {
        if self.store(Scope::Mesh).denial_of(author).is_some_and(|it| it.admin().is_some()) {
            self.archive.get_or_insert_default().add(now.mono, *author, message);
        }
    }

    /// Removes the messages that were archived because of `cause`, and returns them.
    pub(super) fn take_archived(&mut self, cause: &NodeId) -> Vec<Bytes> {
        self.archive.as_mut().map(|archive| archive.take(cause)).unwrap_or_default()
    }

    /// Merges again what was archived because of `cause`. What is still void returns to the
    /// archive.
    pub(super) fn restore_archived(&mut self, now: Now, cause: &NodeId, sink: &mut dyn Sink) {
        let messages = self.take_archived(cause);
        self.merge_all_archived(now, &messages, sink);
    }

    pub(super) fn merge_all_archived(&mut self, now: Now, messages: &[Bytes], sink: &mut dyn Sink) {
        let (signed, proofs): (Vec<_>, Vec<_>) =
            messages.iter().partition(|bytes| crate::frame::Tag::of(bytes).is_some());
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
        let Ok(scope) = self.scope_for(&header.fields) else {
            return self.archive_if_revocable(now, &author, bytes);
        };
        let job = Job::new(message, self.settings.mesh).with_known_header(&header);
        let Some(verified) =
            verify(job).ok().filter(|it| self.access.admit_author(access_context!(self), it))
        else {
            return;
        };
        if let Some(cause) = self.forgetter_of_message(&verified) {
            return self.archive.get_or_insert_default().add(now.mono, cause, bytes);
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
