//! Whether a record still matters to readers, or its slot can hold something else.
//!
//! Whether one record hides another is decided for each pair alone ([`hides`]). Beside all others,
//! two records that hide the same value would each seem redundant, and both would be dropped.

use std::collections::BTreeSet;

use super::clear::{self, Cleared};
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

/// Whether readers may see other values without the record `own`, or would have within the last
/// second. `live_records` are all records of its key.
#[must_use]
pub(crate) fn is_needed(
    own: &LiveRecord<'_>,
    live_records: &[LiveRecord<'_>],
    now: WallMs,
) -> bool {
    if own.subject().is_none() {
        return true;
    }

    if own.shows(now) {
        if is_visible(own, live_records, now) {
            return true;
        }
        if live_records.iter().any(|newer| supersedes(newer, own)) {
            return false;
        }
    }
    live_records.iter().any(|other| hides(own, other, now))
}

/// Whether readers see the value of `own` beside `live_records`, or did within the last second.
pub(crate) fn is_visible(
    own: &LiveRecord<'_>,
    live_records: &[LiveRecord<'_>],
    now: WallMs,
) -> bool {
    let Some(subject) = own.subject() else { return true };

    let mut records = vec![*own];
    for live in live_records {
        if !live.is(own) && live.subject().is_some_and(|other| subject.is_affected_by(&other)) {
            records.push(*live);
        }
    }

    // Only in these types does one value hide another.
    let overwrites = matches!(subject.kind, ValueKind::Lww | ValueKind::Multi | ValueKind::Set);
    shown(subject, &records, now).into_iter().any(|(stamp, author, ..)| {
        let is_own = (stamp, author) == (own.record.head.hlc, own.author);
        is_own || (overwrites && stamp.wall().0 + SPREAD_MS > now.0)
    })
}

/// Whether readers at `now` see less of `value` beside `record` than without it. The deletion of a
/// counter also hides a part of the shares that have grown since.
pub(crate) fn hides(record: &LiveRecord<'_>, value: &LiveRecord<'_>, now: WallMs) -> bool {
    if !value.shows(now) || record.is(value) || !can_hide(record) {
        return false;
    }
    let (Some(subject), Some(other)) = (value.subject(), record.subject()) else { return false };
    if !subject.is_affected_by(&other) {
        return false;
    }

    let beside = shown(subject, &[*value, *record], now);
    shown(subject, &[*value], now).iter().any(|alone| !beside.contains(alone))
}

/// Whether `record` is of a kind that hides others. Shares and candidates do not.
pub(crate) fn can_hide(record: &LiveRecord<'_>) -> bool {
    record.subject().is_some_and(|subject| !subject.kind.accumulates() || record.clears())
}

/// Whether `record` can hide a write of another author. A list of seen writes has to name one.
pub(crate) fn can_hide_others(record: &LiveRecord<'_>) -> bool {
    can_hide(record) && record.causal_write().is_none_or(|write| write.seen.iter().next().is_some())
}

/// Whether `newer` hides `older`, and every record that `older` could hide, known or not.
pub(crate) fn supersedes(newer: &LiveRecord<'_>, older: &LiveRecord<'_>) -> bool {
    let (Some(subject), Some(other)) = (newer.subject(), older.subject()) else { return false };
    if newer.record.head.hlc <= older.record.head.hlc || !subject.is_affected_by(&other) {
        return false;
    }

    if subject.kind == ValueKind::Lww {
        return true;
    }
    if newer.clears() {
        return clear::subtracted_authors(older).next().is_none();
    }
    match (newer.causal_write(), older.causal_write()) {
        (Some(newer), Some(older)) => newer.includes(&older),
        _ => false,
    }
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
