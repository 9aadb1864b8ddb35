//! Causal context, as a version vector: for each other author of the key, the latest timestamp that
//! the writer had seen. With these lists a view can tell an overwritten value from a concurrent
//! one, whichever records the replica holds.
//!
//! ```text
//!   A: a1 ----------------- a2 {B: b1}          b1 had seen a1, a2 had seen b1: only a2 remains
//!        \                 /
//!   B:    `-- b1 {A: a1} -'---- b2 {A: a1}      a2 and b2 had not seen each other: both remain
//! ```
//!
//! The timestamps of an author increase, so one of them covers all its earlier records, also those
//! that this replica never held, and a list is as short as the number of authors. A new list
//! includes the older ones. So an overwritten value stays overwritten if the record that overwrote
//! it is replaced or has not arrived.
//!
//! A member of a set is a register of this kind with the values "present" and "absent". The member
//! is in the set if one of its values is "present", which equals an observed-remove set.
//!
//! A write that has to name more authors than a list holds gets further records, which have a list
//! and no value. Readers combine the lists of all records.
//!
//! A list cannot do much harm: it only counts for timestamps below that of its own record, and
//! records from the future are refused. A malicious author can hide older writes, as any later
//! write can, but not the next write of another author.

use std::collections::BTreeMap;

use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::identity::NodeId;
use crate::time::Hlc;

/// The maximum number of entries in a list.
pub(crate) const MAX_SEEN: usize = 64;
/// The length of an entry in bytes: a tag and a timestamp.
pub(super) const ENTRY_LEN: usize = 16;

/// The first 8 bytes of the id of an author. To find another key with the same tag takes 2^64
/// attempts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct AuthorTag(pub [u8; 8]);

impl AuthorTag {
    /// The tag of `author`.
    #[must_use]
    pub(crate) fn of(author: &NodeId) -> Self {
        let mut tag = [0; 8];
        tag.copy_from_slice(&author.0[..8]);
        AuthorTag(tag)
    }
}

/// An encoded list: the number of entries, then for each author in ascending order its tag and the
/// latest timestamp that was seen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Seen<'a>(&'a [u8]);

impl<'a> Seen<'a> {
    /// Reads a list and advances `r` past it.
    ///
    /// # Errors
    /// Returns [`Refused::Oversize`] if there are more than 64 entries,
    /// [`Refused::Malformed`] if they are not in ascending order, or [`Refused::Truncated`].
    pub(crate) fn read(r: &mut Reader<'a>) -> Result<Self, Refused> {
        let count = usize::from(r.u8()?);
        if count > MAX_SEEN {
            return Err(Refused::Oversize);
        }

        let seen = Seen(r.take(count * ENTRY_LEN)?);
        if !seen.iter().is_sorted_by(|a, b| a.0 < b.0) {
            return Err(Refused::Malformed);
        }
        Ok(seen)
    }

    /// Appends the list.
    pub(crate) fn write(self, w: &mut Writer) {
        w.u8((self.0.len() / ENTRY_LEN) as u8).bytes(self.0);
    }

    pub(super) const fn wire_len(self) -> usize {
        1 + self.0.len()
    }

    /// The tag and timestamp of each entry.
    pub fn iter(self) -> impl Iterator<Item = (AuthorTag, Hlc)> + Clone + 'a {
        let mut r = Reader::new(self.0);
        core::iter::from_fn(move || Some((AuthorTag(r.array().ok()?), Hlc(r.u64().ok()?))))
    }

    /// The list with these entries, which [`Candidates::into_lists`] encoded.
    pub(super) const fn of(entries: &'a [u8]) -> Self {
        Seen(entries)
    }
}

/// The causal metadata of one record of a key or set member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Write<'a> {
    pub(super) author: AuthorTag,
    pub(super) hlc: Hlc,
    pub(super) seen: Seen<'a>,
}

impl Write<'_> {
    /// The writes that this one overwrites: the entries of its list that precede its own timestamp,
    /// and all earlier records of its author.
    fn overwrites(&self) -> impl Iterator<Item = (AuthorTag, Hlc)> {
        let author = self.author;
        let hlc = self.hlc;
        let own = hlc.0.checked_sub(1).map(|below| (author, Hlc(below)));
        self.seen.iter().filter(move |&(tag, seen)| tag != author && seen < hlc).chain(own)
    }

    /// Whether this write overwrites `older`, and all that `older` overwrites.
    pub(super) fn includes(&self, older: &Write<'_>) -> bool {
        let covered: BTreeMap<AuthorTag, Hlc> = self.overwrites().collect();
        let mut wanted = older.overwrites().chain([(older.author, older.hlc)]);
        wanted.all(|(tag, hlc)| covered.get(&tag) >= Some(&hlc))
    }
}

/// For each author of a set of writes, the latest timestamp that another write overwrites.
pub(super) struct Overwritten(Vec<(AuthorTag, Option<Hlc>)>);

impl Overwritten {
    pub(super) fn by<'a>(writes: impl Iterator<Item = Write<'a>> + Clone) -> Self {
        Self::of_authors(writes.clone().map(|w| (w.author, None)).collect(), writes)
    }

    /// Which of `all` writes are overwritten by `some` of them.
    pub(super) fn by_some<'a>(all: &[Write<'_>], some: impl Iterator<Item = Write<'a>>) -> Self {
        Self::of_authors(all.iter().map(|w| (w.author, None)).collect(), some)
    }

    fn of_authors<'a>(
        mut authors: Vec<(AuthorTag, Option<Hlc>)>,
        writes: impl Iterator<Item = Write<'a>>,
    ) -> Self {
        authors.sort_unstable();
        authors.dedup();

        for write in writes {
            for (tag, seen) in write.overwrites() {
                if let Ok(at) = authors.binary_search_by_key(&tag, |&(author, _)| author) {
                    authors[at].1 = authors[at].1.max(Some(seen));
                }
            }
        }
        Overwritten(authors)
    }

    pub(super) fn covers(&self, write: &Write<'_>) -> bool {
        self.0
            .binary_search_by_key(&write.author, |&(author, _)| author)
            .is_ok_and(|at| Some(write.hlc) <= self.0[at].1)
    }
}

/// The authors that a new write can list, each with its latest timestamp.
pub(super) struct Candidates {
    /// Those that it has to list come first, and then the newest of the others.
    entries: Vec<(AuthorTag, Hlc)>,
    /// How many it has to list.
    pub(super) needed: usize,
}

impl Candidates {
    /// The candidates for a write by `me`, given the current records `writes`. It has to list those
    /// for which `is_needed` holds.
    pub(super) fn of(
        me: AuthorTag,
        writes: &[Write<'_>],
        is_needed: impl Fn(usize) -> bool,
    ) -> Self {
        let mut latest: BTreeMap<AuthorTag, (bool, Hlc)> = BTreeMap::new();
        for (position, write) in writes.iter().enumerate() {
            if write.author != me {
                let (needed, hlc) = latest.entry(write.author).or_default();
                *needed |= is_needed(position);
                *hlc = write.hlc.max(*hlc);
            }

            for (author, seen) in write.overwrites() {
                if author != me && author != write.author {
                    let (_, hlc) = latest.entry(author).or_default();
                    *hlc = seen.max(*hlc);
                }
            }
        }

        let mut ranked = Vec::from_iter(latest);
        ranked.sort_by_key(|&(_, rank)| core::cmp::Reverse(rank));
        let needed = ranked.iter().filter(|(_, (needed, _))| *needed).count();
        let entries = ranked.into_iter().map(|(author, (_, hlc))| (author, hlc)).collect();
        Candidates { entries, needed }
    }

    /// Encodes the needed entries in lists of up to `capacity`. If they are fewer than `padded`,
    /// the only list is filled up to that with others.
    pub(super) fn into_lists(mut self, capacity: usize, padded: usize) -> Vec<Vec<u8>> {
        self.entries.truncate(self.needed.max(padded.min(capacity)));
        if self.entries.is_empty() {
            return vec![Vec::new()];
        }

        let mut lists = Vec::new();
        for part in self.entries.chunks_mut(capacity) {
            part.sort_unstable();
            let mut w = Writer::with_capacity(part.len() * ENTRY_LEN);
            for (author, hlc) in part {
                w.bytes(&author.0).u64(hlc.0);
            }
            lists.push(w.into_vec());
        }
        lists
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(author: u8, hlc: u64, seen: &[u8]) -> Write<'_> {
        Write { author: AuthorTag([author; 8]), hlc: Hlc(hlc), seen: Seen::of(seen) }
    }

    fn entries(list: &[(u8, u64)]) -> Vec<u8> {
        let mut w = Writer::default();
        list.iter().for_each(|&(author, hlc)| {
            w.bytes(&[author; 8]).u64(hlc);
        });
        w.into_vec()
    }

    /// The lists of author 1, which has to name the writes that nobody else has overwritten.
    fn lists(writes: &[Write<'_>], capacity: usize) -> Vec<Vec<(u8, u64)>> {
        let me = AuthorTag([1; 8]);
        let overwritten = Overwritten::by(writes.iter().filter(|it| it.author != me).copied());
        let candidates = Candidates::of(me, writes, |at| !overwritten.covers(&writes[at]));

        let lists = candidates.into_lists(capacity, 32);
        let decode = |list| Seen::of(list).iter().map(|(tag, hlc)| (tag.0[0], hlc.0)).collect();
        lists.iter().map(|list| decode(list)).collect()
    }

    #[test]
    fn a_list_counts_only_below_the_timestamp_of_its_record() {
        let honest = entries(&[(1, 10)]);
        let liar = entries(&[(1, u64::MAX)]);
        let victim = write(1, 10, &[]);
        let covered =
            |seen: &[u8]| Overwritten::by([victim, write(2, 11, seen)].into_iter()).covers(&victim);
        assert!(covered(&honest));
        assert!(!covered(&liar));
        assert!(!covered(&[]));
    }

    #[test]
    fn old_entries_are_dropped_before_necessary_ones() {
        let history: Vec<_> = (10..70).map(|n| (n as u8, n)).collect();
        let history = entries(&history);
        let writes = [write(2, 100, &history), write(3, 5, &[]), write(1, 99, &[])];
        assert_eq!(lists(&writes, 2), [[(2, 100), (3, 5)]]);
        assert_eq!(lists(&writes, 4), [[(2, 100), (3, 5), (68, 68), (69, 69)]]);
        assert_eq!(lists(&writes, 60)[0].len(), 32);
        assert_eq!(lists(&writes, 1), [[(2, 100)], [(3, 5)]]);
    }

    #[test]
    fn a_list_includes_entries_of_the_replaced_record() {
        // One entry fits. Author 3 has no record here, so it is left out.
        let seen = entries(&[(2, 5), (3, 8)]);
        assert_eq!(lists(&[write(1, 9, &seen), write(2, 5, &[])], 1), [[(2, 5)]]);
    }

    #[test]
    fn an_unsorted_list_is_refused() {
        for list in [&[(2, 1), (1, 1)][..], &[(1, 1), (1, 2)][..]] {
            let mut bytes = vec![2];
            bytes.extend(entries(list));
            assert_eq!(Seen::read(&mut Reader::new(&bytes)), Err(Refused::Malformed));
        }
        assert_eq!(Seen::read(&mut Reader::new(&[65; 2_000])), Err(Refused::Oversize));
        assert_eq!(Seen::read(&mut Reader::new(&[2; 20])), Err(Refused::Truncated));
    }
}
