//! Whether a record still matters to readers, or its slot can hold something else.

use std::collections::BTreeSet;

use super::clear::Cleared;
use super::seen::Overwritten;
use super::value::{Subject, ValueKind};
use super::view::{LiveRecord, lww};
use crate::identity::NodeId;
use crate::time::{Hlc, WallMs};

/// The time allowed for a write to reach every connected replica. Until then, the records that it
/// overwrites are still needed.
const SPREAD_MS: u64 = 1_000;

/// A visible record: its timestamp and author, and for a counter its effective `up` and `down`.
type Shown = (Hlc, NodeId, u64, u64);

/// Whether readers would see other values without the record `own`, or would have within the last
/// second. `live_records` are all records of its key.
#[must_use]
pub fn is_needed(own: &LiveRecord<'_>, live_records: &[LiveRecord<'_>], now: WallMs) -> bool {
    let Some(subject) = own.subject() else { return true };

    // Judge a deletion against values only. Otherwise two deletions of one value would each make
    // the other redundant, and both would be dropped.
    let mut records = Vec::new();
    for live in live_records {
        if !live.is(own)
            && (own.shows(now) || live.shows(now))
            && live.subject().is_some_and(|other| subject.is_affected_by(&other))
        {
            records.push(*live);
        }
    }

    let without = shown(subject, &records, now);
    records.push(*own);
    let with = shown(subject, &records, now);
    if with != without {
        return true;
    }

    // Only in these types does one value hide another.
    let overwrites = matches!(subject.kind, ValueKind::Lww | ValueKind::Multi | ValueKind::Set);
    overwrites && with.iter().any(|(hlc, ..)| hlc.wall().0 + SPREAD_MS > now.0)
}

/// Whether one of `live_records` names `own` in its list of the writes that it has seen.
pub(crate) fn is_overwritten(own: &LiveRecord<'_>, live_records: &[LiveRecord<'_>]) -> bool {
    let Some(write) = own.causal_write() else { return false };
    Overwritten::by(live_records.iter().filter_map(LiveRecord::causal_write)).covers(&write)
}

/// The stamps and authors of those `records` that readers of `subject` see at `now`.
pub(crate) fn visible(
    subject: Subject<'_>,
    records: &[LiveRecord<'_>],
    now: WallMs,
) -> BTreeSet<(Hlc, NodeId)> {
    shown(subject, records, now).into_iter().map(|(stamp, author, ..)| (stamp, author)).collect()
}

/// The records that readers of `subject` see at `now`.
fn shown(subject: Subject<'_>, records: &[LiveRecord<'_>], now: WallMs) -> Vec<Shown> {
    let cleared = Cleared::by(subject.kind, records.iter().copied());

    let mut shown = Vec::new();
    match (subject.kind, subject.member) {
        (ValueKind::Lww, _) => {
            if let Some(entry) = lww(records.iter().copied(), now) {
                shown.push((entry.clock, entry.author, 0, 0));
            }
        }
        (ValueKind::Counter, _) => {
            for live in records {
                if let Some(share) = cleared.rest_of(live, now) {
                    shown.push((live.record.head.hlc, live.author, share.up, share.down));
                }
            }
        }
        (ValueKind::Multi, _) | (ValueKind::Set, Some(_)) => {
            let overwritten = Overwritten::by(records.iter().filter_map(LiveRecord::causal_write));
            for live in records {
                if let Some(write) = live.causal_write()
                    && cleared.is_visible(live, now)
                    && !overwritten.covers(&write)
                {
                    shown.push((live.record.head.hlc, live.author, 0, 0));
                }
            }
        }
        // The members of a whole set do not overwrite each other. Of a maximum or minimum, every
        // candidate counts, because the best one may expire.
        (ValueKind::Set, None) | (ValueKind::Max | ValueKind::Min, _) => {
            for live in records {
                if cleared.is_visible(live, now) {
                    shown.push((live.record.head.hlc, live.author, 0, 0));
                }
            }
        }
    }
    shown
}
