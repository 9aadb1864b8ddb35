//! Whether a record still matters to readers, or its slot can hold something else.

use super::clear::Cleared;
use super::seen::{Overwritten, Write};
use super::value::{Body, Subject, ValueKind};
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
    let counts = |live: &&LiveRecord<'_>| {
        !live.is(own)
            && (own.shows(now) || live.shows(now))
            && live.subject().is_some_and(|other| subject.is_affected_by(&other))
    };
    let mut records: Vec<_> = live_records.iter().filter(counts).copied().collect();
    let without = shown(subject, &records, now);
    records.push(*own);
    let with = shown(subject, &records, now);
    // Only in these types does one value hide another.
    let overwrites = matches!(subject.kind, ValueKind::Lww | ValueKind::Multi | ValueKind::Set);
    with != without || (overwrites && with.iter().any(|(hlc, ..)| hlc.wall().0 + SPREAD_MS > now.0))
}

/// Whether one of `live_records` names `own` in its list of the writes that it has seen.
pub(crate) fn is_overwritten(own: &LiveRecord<'_>, live_records: &[LiveRecord<'_>]) -> bool {
    let overwritten = || Overwritten::by(live_records.iter().filter_map(causal_write));
    causal_write(own).is_some_and(|write| overwritten().covers(&write))
}

fn causal_write<'a>(live: &LiveRecord<'a>) -> Option<Write<'a>> {
    match live.body()? {
        Body::Multi { seen, .. } | Body::Add { seen, .. } | Body::Remove { seen, .. } => {
            Some(live.write(seen))
        }
        _ => None,
    }
}

fn shown(subject: Subject<'_>, records: &[LiveRecord<'_>], now: WallMs) -> Vec<Shown> {
    let all = records.iter().copied();
    let cleared = Cleared::by(subject.kind, all.clone());
    let plain = |live: LiveRecord<'_>| (live.record.head.hlc, live.author, 0, 0);
    match subject.kind {
        ValueKind::Lww => {
            lww(all, now).map(|entry| (entry.clock, entry.author, 0, 0)).into_iter().collect()
        }
        ValueKind::Counter => all
            .filter_map(|live| {
                let share = cleared.rest_of(&live, now)?;
                Some((live.record.head.hlc, live.author, share.up, share.down))
            })
            .collect(),
        // A whole set takes the last arm: its members do not overwrite each other.
        ValueKind::Multi | ValueKind::Set
            if subject.kind == ValueKind::Multi || subject.member.is_some() =>
        {
            let writes = all.filter_map(|live| Some((live, causal_write(&live)?)));
            let overwritten = Overwritten::by(writes.clone().map(|(_, write)| write));
            let shown = writes.filter(|(live, _)| cleared.is_visible(live, now));
            shown
                .filter(|(_, write)| !overwritten.covers(write))
                .map(|(live, _)| plain(live))
                .collect()
        }
        // Every candidate counts, not only the best one, because the best one may expire.
        _ => all.filter(|live| cleared.is_visible(live, now)).map(plain).collect(),
    }
}
