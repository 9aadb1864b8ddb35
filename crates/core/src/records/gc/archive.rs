//! The archive: signed records that this replica has dropped because of another node's erasure or
//! an admin's denial. They are restored if that erasure or denial ceases to count (ADR 0095).
//! It also has the names of files that a rollback has displaced, so that their bytes stay.
//!
//! The archive is local and in no digest. So each replica counts the seven days by its own clock,
//! which a backdated erasure cannot shorten, and replicas still agree at once. One replica with a
//! record is enough, because repair spreads it again.

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use crate::admission::CATALOGUE;
use crate::codec::{Reader, Writer};
use crate::crdt::Store;
use crate::crdt::store::EntryIx;
use crate::frame::{Hash, Unverified};
use crate::identity::{NodeId, Scope};
use crate::messages::Sink;
use crate::records::context::MeshContext;
use crate::time::{Time, WallMs};
use crate::timekeeping::Times;

/// The most bytes in the archive. The oldest messages go first.
const CAPACITY: usize = 64 << 20;
/// The memory that a message takes in addition to its bytes.
const OVERHEAD: usize = 256;
/// No message has this tag, so nodes of other releases skip a note with dates.
const DATES_TAG: u8 = 0xec;
const DATES_PER_NOTE: usize = 1_024;

/// The node whose erasure or denial removed a message, and the hash of the message.
type Id = (NodeId, Hash);

/// The archive of both scopes. It is allocated on first use, because a simulation has many nodes.
#[derive(Default)]
pub(crate) struct Archive(Option<Box<Contents>>);

#[derive(Default)]
struct Contents {
    /// Each message, and whether it may name a file.
    messages: BTreeMap<Id, (Bytes, bool)>,
    by_age: VecDeque<(Time, Id)>,
    size: usize,
    /// When each message was first found here, by its hash, and when each author was found gone, by
    /// its id. These are kept on disk, so that a restart does not begin the seven days again.
    dates: BTreeMap<Hash, WallMs>,
}

impl Archive {
    /// Drops all messages and their dates.
    pub(crate) fn clear(&mut self) {
        self.0 = None;
    }

    /// Keeps `message` until [`Archive::take`] is called for `cause`.
    pub(crate) fn add(&mut self, now: Time, cause: NodeId, message: &[u8]) {
        let contents = self.0.get_or_insert_default();
        let id = (cause, Sha256::digest(message).into());
        if contents.messages.contains_key(&id) {
            return;
        }

        let names_file = message.windows(CATALOGUE.len()).any(|part| part == CATALOGUE);
        contents.messages.insert(id, (Bytes::copy_from_slice(message), names_file));
        contents.by_age.push_back((now, id));
        contents.size += message.len() + OVERHEAD;
        self.drop_oldest(now, Duration::MAX);
    }

    /// Archives a record that is about to be dropped because of a record by `cause`, unless it has
    /// expired and hides nothing.
    pub(crate) fn add_entry(&mut self, now: Times, cause: NodeId, store: &Store, entry: EntryIx) {
        if let Some(live) = store.live_record(entry)
            && live.record.expired(now.verified)
            && !live.record.head.shared
            && live.subject().is_some_and(|subject| store.stored_about(subject).nth(1).is_none())
        {
            return;
        }

        // One message for each record, so that the archive recognizes a repetition.
        for message in store.export(&[entry], usize::MAX).messages {
            self.add(now.mono, cause, &message);
        }
    }

    /// Removes the messages that were archived because of `cause`, and returns them, oldest first.
    pub(crate) fn take(&mut self, cause: &NodeId) -> Vec<Bytes> {
        let Some(contents) = self.0.as_deref_mut() else { return Vec::new() };
        let of_cause = (*cause, [0; 32])..=(*cause, [0xff; 32]);
        if contents.messages.range(of_cause).next().is_none() {
            return Vec::new();
        }

        let mut taken = Vec::new();
        for (_, id) in &contents.by_age {
            if id.0 == *cause
                && let Some((message, _)) = contents.messages.remove(id)
            {
                contents.size -= message.len() + OVERHEAD;
                taken.push(message);
            }
        }
        contents.by_age.retain(|(_, id)| id.0 != *cause);
        taken
    }

    /// Drops the messages that exceed the capacity, or that this process has held for `retention`.
    pub(crate) fn drop_oldest(&mut self, now: Time, retention: Duration) {
        let Some(contents) = self.0.as_deref_mut() else { return };
        while let Some((since, id)) = contents.by_age.front()
            && (contents.size > CAPACITY || now.since(*since) >= retention)
        {
            if let Some((message, _)) = contents.messages.remove(id) {
                contents.size -= message.len() + OVERHEAD;
            }
            contents.by_age.pop_front();
        }
    }

    /// Drops the messages whose date is no later than `limit`.
    pub(crate) fn drop_expired(&mut self, limit: WallMs) {
        let Some(Contents { messages, by_age, size, dates }) = self.0.as_deref_mut() else {
            return;
        };

        messages.retain(|(_, hash), (message, _)| {
            let has_expired = dates.get(hash).is_some_and(|date| *date <= limit);
            if has_expired {
                *size -= message.len() + OVERHEAD;
            }
            !has_expired
        });
        by_age.retain(|(_, id)| messages.contains_key(id));
    }

    /// The authors that [`Archive::date`] needs.
    pub(crate) fn gone_authors(mesh: MeshContext<'_>) -> Vec<NodeId> {
        let authors = mesh.store(Scope::Mesh).authors().copied();
        authors.filter(|author| mesh.is_gone(author)).collect()
    }

    /// Dates the new messages and the newly `gone` authors, and keeps those dates on disk.
    pub(crate) fn date(&mut self, today: WallMs, gone: &[NodeId], sink: &mut dyn Sink) {
        if gone.is_empty() && self.0.is_none() {
            return;
        }

        let Contents { messages, dates, .. } = &mut **self.0.get_or_insert_default();
        let known = core::mem::take(dates);
        let of_messages = messages.keys().map(|(_, hash)| hash);
        for hash in of_messages.chain(gone.iter().map(|author| &author.0)) {
            dates.insert(*hash, known.get(hash).copied().unwrap_or(today));
        }

        let new = dates.iter().filter(|(hash, _)| !known.contains_key(*hash));
        for note in encode_dates(new) {
            sink.keep(&note);
        }
    }

    /// When this node noticed that `author` is gone, up to two hours after it went.
    pub(crate) fn gone_since(&self, author: &NodeId) -> Option<WallMs> {
        self.0.as_ref()?.dates.get(&author.0).copied()
    }

    /// Reads `bytes` if they are a note with dates.
    pub(crate) fn restore_dates(&mut self, bytes: &[u8]) {
        let [DATES_TAG, rest @ ..] = bytes else { return };
        let mut note = Reader::new(rest);
        while let (Ok(hash), Ok(date)) = (note.array(), note.u64()) {
            self.0.get_or_insert_default().dates.insert(hash, WallMs(date));
        }
    }

    /// What the next start needs: the messages, oldest first, and then the notes with their dates.
    pub(crate) fn export(&self) -> impl Iterator<Item = Bytes> {
        self.0.iter().flat_map(|contents| {
            let messages = contents.by_age.iter().filter_map(|(_, id)| contents.messages.get(id));
            messages.map(|(message, _)| message.clone()).chain(encode_dates(&contents.dates))
        })
    }

    /// The bytes that count against the capacity.
    pub(crate) fn size(&self) -> usize {
        self.0.as_ref().map_or(0, |contents| contents.size)
    }

    /// The messages that may have records of the file catalogue.
    pub(crate) fn catalogue(&self) -> impl Iterator<Item = Unverified> {
        let all = self.0.iter().flat_map(|contents| contents.messages.values());
        let named = all.filter(|(_, names_file)| *names_file);
        named.filter_map(|(message, _)| Unverified::read(message).ok())
    }
}

/// Encodes dates for the disk: the tag, and for each a hash and a `u64` time.
fn encode_dates<'a>(dates: impl IntoIterator<Item = (&'a Hash, &'a WallMs)>) -> Vec<Bytes> {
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
