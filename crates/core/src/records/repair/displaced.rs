//! A record is *displaced* if its author has put another one into its slot without knowing it:
//! after a rollback of its disk, or in a twin. Peers return such a record, and its author writes it
//! to a free slot.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::admission::CATALOGUE;
use crate::crdt::shares::END_OF_START;
use crate::crdt::store::EntryIx;
use crate::crdt::value::Subject;
use crate::crdt::version::Version;
use crate::crdt::{LiveRecord, Store};
use crate::frame::{Header, Record, RecordHead, Slot, SlotId, Verified};
use crate::identity::{NodeId, Scope};
use crate::links::Link;
use crate::messages::{Lane, Message, Sink};
use crate::records::context::Context;
use crate::records::write::ScopeWriter;
use crate::time::WallMs;

/// The most bytes that wait for a link with their authors, about 8,000 short records. Beyond it,
/// the oldest are dropped.
const MAX_UNRETURNED_BYTES: usize = 4 << 20;

/// An own record that was displaced.
pub(crate) struct Displaced {
    head: RecordHead,
    agent: String,
    payload: Vec<u8>,
}

impl Displaced {
    pub(crate) fn of(record: &Record<'_>) -> Self {
        Displaced { head: record.head, agent: record.agent.into(), payload: record.payload.into() }
    }
}

/// Writes displaced records again. It takes free slots from the end, because a twin usually takes
/// them in ascending order. Returns whether all have found a slot.
pub(crate) fn rewrite(writer: &mut ScopeWriter, ctx: Context<'_>, records: Vec<Displaced>) -> bool {
    let [mut small, mut large] =
        [Slot::SMALL, Slot::LARGE].map(|all| all.rev().map(Slot).map(SlotId::from));

    let mut has_all = true;
    for Displaced { head, agent, payload } in records {
        let is_large = payload.len() > Slot(Slot::SMALL.start).max_payload();
        let slots = if is_large { &mut large } else { &mut small };
        let unused = slots.find(|slot| writer.own.record_in(ctx, *slot).is_none());

        match unused.or_else(|| writer.take_slot(ctx, payload.len(), false).ok()) {
            Some(slot) => writer.push_new(ctx, slot, head, &agent, &payload),
            None => has_all = false,
        }
    }
    has_all
}

/// Whether `new` may have replaced `old` without knowing it, and so without carrying it on.
pub(super) fn may_displace(new: &Version<'_>, record: &Record<'_>, old: &LiveRecord<'_>) -> bool {
    let Some(subject) = old.subject() else { return false };
    if new.names(&old.version()) {
        return false;
    }

    // The deletion of a folded share also replaces versions that are not in the sum.
    if record.head.tombstone && new.rank().1 == END_OF_START {
        return true;
    }

    // With a lineage, a part of a value that accumulates replaces only that of the same start.
    (subject.kind.accumulates() && (!record.head.has_lineage() || new.rank().0 != old.start()))
        || Subject::of(record.head.kind, record.payload) != Some(subject)
}

/// The records from earlier starts of its author that the merge of `message` is about to displace.
/// Usually the author has replaced them on purpose, and ignores them when they are returned.
pub(crate) fn about_to_be_displaced(
    store: &Store,
    message: &Verified,
    now: WallMs,
) -> Vec<EntryIx> {
    let Header { author, incarnation, .. } = &message.header().fields;

    let mut displaced = Vec::new();
    for leaf in message.leaves() {
        for entry in store.entries_in(author, message.slot(leaf)).into_iter().flatten() {
            // The header is quicker to read than the record.
            if store.header_of(entry).is_some_and(|old| old.incarnation < *incarnation)
                && let Some(old) = store.live_record(entry)
                && !old.record.expired(now)
                && let Some(record) = message.record(leaf)
                && let new = Version::new((*incarnation, message.seq(leaf)), &leaf.id, record)
                && new.replaces(&old.version())
                && may_displace(&new, &record, &old)
                && !displaced.contains(&entry)
            {
                displaced.push(entry);
            }
        }
    }
    displaced
}

/// Whether `entry` is the name of a file. Without a name, the file would lose its bytes before its
/// author has written the name again.
pub(crate) fn names_file(store: &Store, entry: EntryIx) -> bool {
    let Some(live) = store.live_record(entry) else { return false };
    let Some(subject) = live.subject() else { return false };
    matches!(subject.key.strip_prefix(CATALOGUE), Some([b'f', ..])) && !live.record.head.tombstone
}

/// Displaced records of other nodes, until there is a new link with their authors.
#[derive(Default)]
pub(crate) struct Unreturned {
    messages: VecDeque<(NodeId, Scope, Bytes)>,
    bytes: usize,
}

impl Unreturned {
    /// Sends `author` a displaced record over its `link`, if it has one. That may be dead already,
    /// so the next link gets the record too.
    pub(crate) fn send(
        &mut self,
        author: NodeId,
        link: Option<&Link>,
        scope: Scope,
        message: Bytes,
        sink: &mut dyn Sink,
    ) {
        if let Some(link) = link
            && link.in_scope(scope).is_some()
        {
            sink.send(&[link.peer], Lane::Bulk, &Message::Signed(message.clone()));
        }
        self.push(author, scope, message);
    }

    /// Sends `to` its displaced records over a new link, and drops them.
    pub(crate) fn link_up(&mut self, to: &NodeId, link: &Link, sink: &mut dyn Sink) {
        self.messages.retain(|(author, scope, message)| {
            if author != to || link.in_scope(*scope).is_none() {
                return true;
            }

            sink.send(&[link.peer], Lane::Bulk, &Message::Signed(message.clone()));
            self.bytes -= message.len();
            false
        });
    }

    fn push(&mut self, author: NodeId, scope: Scope, message: Bytes) {
        self.bytes += message.len();
        self.messages.push_back((author, scope, message));
        while self.bytes > MAX_UNRETURNED_BYTES
            && let Some((_, _, oldest)) = self.messages.pop_front()
        {
            self.bytes -= oldest.len();
        }
    }
}
