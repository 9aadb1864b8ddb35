//! Clearing: deletes a whole counter, set, multi-value register, maximum or minimum with one
//! record, which hides all earlier records of the value, even those not yet received (ADR 0072).
//!
//! Counters need more. An author's share is a running sum, so an increment by an author that has
//! not seen the deletion would bring its whole share back. The deletion therefore lists the shares
//! that it has seen (the offsets), and readers subtract them. An author whose whole share is
//! deleted starts a new one, which is told from the old one by its start time. A record holds
//! 32 offsets, so the deletion of a counter with more authors has several.

use core::cmp::Reverse;
use std::collections::BTreeSet;

use super::seen::AuthorTag;
use super::value::{Body, OFFSET_LEN, Payload, ValueKind, clearing_of};
use super::view::LiveRecord;
use crate::codec::{Reader, Writer};
use crate::frame::Kind;
use crate::time::{Hlc, WallMs};

/// What one author has added to a counter.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Share {
    /// The start time of the sums; zero in a counter that was never deleted.
    pub(super) since: Hlc,
    pub(super) up: u64,
    pub(super) down: u64,
}

impl Share {
    pub(super) fn of(live: &LiveRecord<'_>) -> Option<Share> {
        let Body::Counter { up, down } = live.body()? else { return None };
        let since = match live.record.head.kind {
            Kind::COUNTER_SINCE => u64::from_le_bytes(*live.record.payload.last_chunk()?),
            _ => 0,
        };
        Some(Share { since: Hlc(since), up, down })
    }

    pub(super) fn sum(self) -> i128 {
        i128::from(self.up) - i128::from(self.down)
    }

    pub(super) fn encode(self, key: &[u8]) -> (Kind, Vec<u8>) {
        let Share { since, up, down } = self;
        let mut payload = Payload { key, body: Body::Counter { up, down } }.encode();
        if since == Hlc(0) {
            return (Kind::COUNTER, payload);
        }

        payload.extend(since.0.to_le_bytes());
        (Kind::COUNTER_SINCE, payload)
    }
}

/// The combined effect of all deletions of one value.
#[derive(Default)]
pub(super) struct Cleared {
    /// The timestamp of the latest one.
    pub(super) at: Option<Hlc>,
    /// The shares to subtract, sorted by author and start time.
    offsets: Vec<(AuthorTag, Share)>,
}

impl Cleared {
    pub(super) fn by<'a>(kind: ValueKind, records: impl Iterator<Item = LiveRecord<'a>>) -> Self {
        let mut cleared = Cleared::default();
        for LiveRecord { record, .. } in records {
            if kind.clear_kind() != Some(record.head.kind) {
                continue;
            }
            let Some((_, offsets)) = clearing_of(record.head.kind, record.payload) else {
                continue;
            };
            cleared.at = cleared.at.max(Some(record.head.hlc));

            // Ignore shares that start after the deletion, so that a malicious author cannot cancel
            // future increments.
            for (tag, share) in offsets.chunks(OFFSET_LEN).filter_map(read_offset) {
                if share.since < record.head.hlc {
                    cleared.offsets.push((tag, share));
                }
            }
        }

        cleared.offsets.sort_unstable_by_key(|(tag, share)| (*tag, share.since));
        cleared
    }

    /// Whether the record has a value at `now` and is not hidden by a deletion of the whole value.
    pub(super) fn is_visible(&self, live: &LiveRecord<'_>, now: WallMs) -> bool {
        live.shows(now) && Some(live.record.head.hlc) > self.at
    }

    /// The part of the share in `live` that counts at `now`; `None` if it is deleted or expired.
    pub(super) fn rest_of(&self, live: &LiveRecord<'_>, now: WallMs) -> Option<Share> {
        let share = Share::of(live)?;
        if !self.is_visible(live, now) {
            return None;
        }

        // Several deletions may list this share. Each has a running sum, so the greatest counts.
        let wanted = (AuthorTag::of(&live.author), share.since);
        let first = self.offsets.partition_point(|(tag, offset)| (*tag, offset.since) < wanted);
        let mut deleted = Share::default();
        for (tag, offset) in &self.offsets[first..] {
            if (*tag, offset.since) != wanted {
                break;
            }
            deleted.up = deleted.up.max(offset.up);
            deleted.down = deleted.down.max(offset.down);
        }

        Some(Share {
            since: share.since,
            up: share.up.saturating_sub(deleted.up),
            down: share.down.saturating_sub(deleted.down),
        })
    }
}

fn read_offset(bytes: &[u8]) -> Option<(AuthorTag, Share)> {
    let mut r = Reader::new(bytes);
    let tag = AuthorTag(r.array().ok()?);
    let since = Hlc(r.u64().ok()?);
    Some((tag, Share { since, up: r.u64().ok()?, down: r.u64().ok()? }))
}

/// The authors whose shares `live` subtracts, if it deletes a counter.
pub(super) fn subtracted_authors<'a>(
    live: &LiveRecord<'a>,
) -> impl Iterator<Item = AuthorTag> + use<'a> {
    let clearing = clearing_of(live.record.head.kind, live.record.payload);
    let offsets = clearing.map_or(&[][..], |(_, offsets)| offsets);
    offsets.chunks(OFFSET_LEN).filter_map(read_offset).map(|(tag, _)| tag)
}

/// The payloads of the records that delete a whole value; `others` are the records of other
/// authors. They list the newest share of each author, which is the one that can grow. Earlier ones
/// only fill the last record.
pub(super) fn payloads<'a>(
    key: &[u8],
    others: impl Iterator<Item = LiveRecord<'a>>,
    offsets_per_record: usize,
) -> Vec<Vec<u8>> {
    let others = others.filter(|live| !live.record.head.tombstone);
    let mut shares: Vec<_> = others.filter_map(|live| Some((live, Share::of(&live)?))).collect();
    shares.sort_unstable_by_key(|(live, _)| Reverse(live.record.head.hlc));
    let mut authors = BTreeSet::new();
    let (newest, earlier): (Vec<_>, Vec<_>) =
        shares.into_iter().partition(|(live, _)| authors.insert(live.author));

    let records = newest.len().div_ceil(offsets_per_record).max(1);
    let mut offsets = newest.into_iter().chain(earlier);
    let mut payloads = Vec::with_capacity(records);
    for _ in 0..records {
        let mut w = Writer::default();
        w.u8(key.len() as u8).bytes(key);
        for (live, Share { since, up, down }) in offsets.by_ref().take(offsets_per_record) {
            w.bytes(&AuthorTag::of(&live.author).0).u64(since.0).u64(up).u64(down);
        }
        payloads.push(w.into_vec());
    }
    payloads
}
