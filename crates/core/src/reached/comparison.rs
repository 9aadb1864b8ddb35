//! The comparison of one author's records with a node that has reached a position.
//!
//! ```text
//!   asker   Query: from this age on, I hold these runs of records   ──>
//!           <──   Page: those that you lack, and the age at which to go on
//! ```
//!
//! A signed record is known by its age, so no hash is needed. The pages go on to the newest record,
//! because one that is replaced meanwhile is only found there. The asker has then reached what the
//! other node had reached at the first page. The work for a page is bounded at both ends.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::crdt::Store;
use crate::crdt::store::EntryIx;
use crate::frame::header::HEADER_LEN;
use crate::gossip::value_before;
use crate::identity::{NodeId, ScopeId, Seq};
use crate::position::{EVERYTHING, End};
use crate::time::WallMs;

/// The most runs in a query.
pub const MAX_RUNS: usize = 1_024;
/// The most records that a query lists, and that are examined for a page.
const MAX_RECORDS: usize = 8_192;
/// A page ends with the record that takes it to so many bytes.
const PAGE_BYTES: usize = 96 * 1_024;
/// The longest Merkle path of a record, with its index.
const MAX_PATH_BYTES: usize = 2 + 8 * 32;

/// Asks for the records of `author` with ages from `from` up to `until`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Query {
    /// The scope of the records.
    pub scope: ScopeId,
    /// Their author.
    pub author: NodeId,
    /// The first age.
    pub from: End,
    /// The end of the range that `held` describes.
    pub until: End,
    /// The records that the asker holds, as ascending runs: the first age, and their number.
    pub held: Vec<(End, u32)>,
}

/// The answer to a [`Query`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Page {
    /// The end that the sender has reached.
    pub reached: End,
    /// The end of the newest frame that it holds.
    pub newest: End,
    /// The age at which the next query begins; `None` after the newest record.
    pub next: Option<End>,
    /// The records that the asker lacks, after the proofs that their authors were admitted.
    pub messages: Vec<Bytes>,
}

/// The entries of a page.
#[derive(Default)]
pub(crate) struct Selection {
    /// Values that have to arrive before a deletion among `records`, which they have caused.
    pub(crate) values: Vec<EntryIx>,
    pub(crate) records: Vec<EntryIx>,
    pub(crate) next: Option<End>,
}

impl Query {
    /// A query for no record, which only finds out what a node has reached.
    #[must_use]
    pub const fn probe(scope: ScopeId, author: NodeId) -> Self {
        Query { scope, author, from: EVERYTHING, until: EVERYTHING, held: Vec::new() }
    }

    /// The query for the next page of records of `author` that `store` may lack.
    #[must_use]
    pub fn new(store: &Store, author: NodeId, from: End) -> Self {
        let mut query = Query { from, ..Query::probe(store.scope(), author) };

        for (count, (age, _)) in store.records_from(&author, from).enumerate() {
            if count == MAX_RECORDS || query.held.len() == MAX_RUNS {
                query.until = age;
                break;
            }
            match query.held.last_mut() {
                Some(run) if end_of(*run) == age => run.1 += 1,
                _ => query.held.push((age, 1)),
            }
        }
        query
    }

    fn holds(&self, age: End) -> bool {
        let at = self.held.partition_point(|run| end_of(*run) <= age);
        self.held.get(at).is_some_and(|(first, _)| *first <= age)
    }

    /// Chooses the entries of `store` for the next page.
    pub(crate) fn select(&self, store: &Store, now: WallMs) -> Selection {
        let mut selection = Selection::default();
        let mut values = BTreeSet::new();
        let mut last_frame = None;
        let mut bytes = 0;

        for (count, (age, entry)) in store.records_from(&self.author, self.from).enumerate() {
            if age >= self.until || count == MAX_RECORDS || bytes >= PAGE_BYTES {
                selection.next = Some(age.min(self.until));
                break;
            }
            if self.holds(age) {
                continue;
            }

            let frame = store.frame_ref(entry);
            if frame != last_frame {
                bytes += HEADER_LEN;
                last_frame = frame;
            }
            bytes += store.len_of(entry) + MAX_PATH_BYTES;
            selection.records.push(entry);

            if let Some(value) = value_before(store, entry, now)
                && values.insert(value)
            {
                bytes += HEADER_LEN + store.len_of(value) + MAX_PATH_BYTES;
                selection.values.push(value);
            }
        }
        selection
    }
}

fn end_of(((incarnation, first), count): (End, u32)) -> End {
    (incarnation, Seq(first.0.saturating_add(count.into())))
}
