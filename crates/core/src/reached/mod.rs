//! Which [position](crate::position) of each author this node has reached (ADR 0167). It has
//! reached an end if it holds each earlier record of that author, or what has replaced it.
//!
//! Catching up is unordered, and replaced records vanish, so one record proves nothing. These do:
//!
//! ```text
//!   an unbroken run of whole frames that begins at a reached end      Reached::note_frame
//!   a comparison with a node that has reached it (comparison.rs)      Reached::raise
//!   a root of the author that equals this node's                      Reached::raise
//! ```
//!
//! The last two leave a note among the records of others on disk. A start replays the notes and the
//! frames in their order, so it never finds more than the disk holds.

pub mod comparison;

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::codec::{Reader, Writer};
use crate::crdt::Store;
use crate::error::Refused;
use crate::frame::Header;
use crate::identity::{Incarnation, NodeId, ScopeId, Seq};
use crate::position::{End, NOTHING};

/// The first byte of a note. No message begins with it.
const NOTE_TAG: u8 = 0xeb;
/// The most runs that are kept beyond a gap. A comparison finds the records of older ones.
const MAX_RUNS: usize = 8;
/// Authors without records are not searched for among fewer.
const MIN_PRUNE: usize = 64;

/// The reached ends of the authors of one scope.
#[derive(Default)]
pub(crate) struct Reached {
    by_author: BTreeMap<NodeId, Progress>,
    /// The number of authors at which those without records are dropped next.
    prune_at: usize,
}

#[derive(Default)]
struct Progress {
    end: End,
    /// The runs of frames beyond a gap, as start and end. They ascend, and do not touch.
    runs: Vec<(End, End)>,
}

impl Progress {
    /// Adds the records from `start` up to `end`.
    fn add(&mut self, mut start: End, mut end: End) {
        self.runs.retain(|&(run_start, run_end)| {
            let touches = run_start <= end && start <= run_end;
            if touches {
                start = start.min(run_start);
                end = end.max(run_end);
            }
            !touches
        });

        if start <= self.end {
            self.end = self.end.max(end);
            return;
        }

        let at = self.runs.partition_point(|run| run.0 < start);
        self.runs.insert(at, (start, end));
        if self.runs.len() > MAX_RUNS {
            self.runs.remove(0);
        }
    }
}

impl Reached {
    /// The end that is reached of `author`.
    pub(crate) fn of(&self, author: &NodeId) -> End {
        self.by_author.get(author).map_or(NOTHING, |progress| progress.end)
    }

    /// Notes that `store` has merged the whole frame with these `fields`.
    pub(crate) fn note_frame(&mut self, store: &Store, fields: &Header) {
        let start = (fields.incarnation, fields.seq_lo);
        let end = (fields.incarnation, fields.seq_end());
        self.progress_mut(store, fields.author).add(start, end);
    }

    /// Notes that `store` has all records of `author` before `end`. Returns the note for the disk,
    /// if that is new. An end beyond the newest signed header is cut, so that nobody can declare
    /// future writes as reached.
    pub(crate) fn raise(&mut self, store: &Store, author: NodeId, end: End) -> Option<Bytes> {
        let end = end.min(store.end_of_records(&author));
        if end <= self.of(&author) {
            return None;
        }

        self.progress_mut(store, author).add(NOTHING, end);
        Some(note(store.scope(), &author, self.of(&author)))
    }

    fn progress_mut(&mut self, store: &Store, author: NodeId) -> &mut Progress {
        if self.by_author.len() >= self.prune_at {
            self.by_author.retain(|author, _| store.head(author).is_some());
            self.prune_at = MIN_PRUNE.max(2 * self.by_author.len());
        }
        self.by_author.entry(author).or_default()
    }

    /// The notes that follow all records of `store` in a new file.
    pub(crate) fn notes(&self, store: &Store) -> Vec<Bytes> {
        let mut notes = Vec::new();
        for (author, progress) in &self.by_author {
            if progress.end > NOTHING && store.head(author).is_some() {
                notes.push(note(store.scope(), author, progress.end));
            }
        }
        notes
    }

    /// Reads `bytes` if they are a note about the scope of `store`.
    pub(crate) fn restore_note(&mut self, store: &Store, bytes: &[u8]) {
        if let Ok((scope, author, end)) = read_note(bytes)
            && scope == store.scope()
        {
            self.raise(store, author, end);
        }
    }
}

/// Whether `message` is a note of a reached position. It is only true in a file that has lost none
/// of the other messages.
#[must_use]
pub fn is_note(message: &[u8]) -> bool {
    read_note(message).is_ok()
}

fn note(scope: ScopeId, author: &NodeId, (incarnation, seq): End) -> Bytes {
    let mut w = Writer::default();
    w.u8(NOTE_TAG).u64(scope.0).bytes(&author.0).u64(incarnation.0).u64(seq.0);
    w.into_vec().into()
}

fn read_note(bytes: &[u8]) -> Result<(ScopeId, NodeId, End), Refused> {
    let mut r = Reader::new(bytes);
    if r.u8()? != NOTE_TAG {
        return Err(Refused::Malformed);
    }

    let note = (ScopeId(r.u64()?), NodeId(r.array()?), (Incarnation(r.u64()?), Seq(r.u64()?)));
    r.end()?;
    Ok(note)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn at(seq: u64) -> End {
        (Incarnation(1), Seq(seq))
    }

    proptest! {
        #[test]
        fn frames_in_any_order_reach_exactly_the_first_gap(
            frames in proptest::collection::vec((0..12u64, 1..3u64), 0..16),
        ) {
            let mut progress = Progress::default();
            progress.add(NOTHING, at(0));
            for (first, count) in &frames {
                progress.add(at(*first), at(first + count));
            }

            let is_held = |seq: &u64| frames.iter().any(|(at, len)| (*at..at + len).contains(seq));
            prop_assert_eq!(progress.end, at((0..20).find(|seq| !is_held(seq)).unwrap()));
        }
    }

    #[test]
    fn the_first_frame_of_a_start_says_nothing_about_earlier_starts() {
        let mut progress = Progress::default();
        progress.add(NOTHING, at(5));
        progress.add((Incarnation(2), Seq(0)), (Incarnation(2), Seq(9)));
        assert_eq!(progress.end, at(5));

        progress.add(NOTHING, (Incarnation(2), Seq(1)));
        assert_eq!(progress.end, (Incarnation(2), Seq(9)));
    }
}
