//! Whether a record still matters to readers, or its slot can hold something else.

use super::clear::Cleared;
use super::seen::Overwritten;
use super::value::{Body, Subject, ValueKind};
use super::view::{LiveRecord, lww};
use crate::identity::NodeId;
use crate::time::{Hlc, WallMs};

/// Values that hide others are at every connected replica after this time.
const SPREAD_MS: u64 = 1_000;

/// The timestamp and author of a record that readers see, and in a counter what counts of it.
type Shown = (Hlc, NodeId, u64, u64);

/// Whether readers would see other values without the record `own`, or would have within the last
/// second. `live_records` are all records of its key.
#[must_use]
pub fn is_needed(own: &LiveRecord<'_>, live_records: &[LiveRecord<'_>], now: WallMs) -> bool {
    let Some(subject) = own.subject() else { return true };
    // Two deletions of one value must not rely on each other, or both would go at once.
    let counts = |live: &&LiveRecord<'_>| {
        !live.is(own)
            && (own.shows(now) || live.shows(now))
            && live.subject().is_some_and(|other| subject.is_affected_by(&other))
    };
    let mut records = Vec::from_iter(live_records.iter().filter(counts).copied());
    let without = shown(subject, &records, now);
    records.push(*own);
    let with = shown(subject, &records, now);
    // Only in these types does one value hide another.
    let overwrites = matches!(subject.kind, ValueKind::Lww | ValueKind::Multi | ValueKind::Set);
    with != without || (overwrites && with.iter().any(|(hlc, ..)| hlc.wall().0 + SPREAD_MS > now.0))
}

fn shown(subject: Subject<'_>, records: &[LiveRecord<'_>], now: WallMs) -> Vec<Shown> {
    let all = records.iter().copied();
    let cleared = Cleared::by(subject.kind, all.clone());
    let plain = |live: LiveRecord<'_>| (live.record.head.hlc, live.author, 0, 0);
    match subject.kind {
        ValueKind::Lww => Vec::from_iter(lww(all, now).map(|it| (it.clock, it.author, 0, 0))),
        ValueKind::Counter => Vec::from_iter(all.filter_map(|live| {
            let share = cleared.rest_of(&live, now)?;
            Some((live.record.head.hlc, live.author, share.up, share.down))
        })),
        // The deletion of a whole set is about members that do not overwrite each other.
        ValueKind::Multi | ValueKind::Set
            if subject.kind == ValueKind::Multi || subject.member.is_some() =>
        {
            let writes = all.filter_map(|live| match live.body()? {
                Body::Multi { seen, .. } | Body::Add { seen, .. } | Body::Remove { seen, .. } => {
                    Some((live, live.write(seen)))
                }
                _ => None,
            });
            let overwritten = Overwritten::by(writes.clone().map(|(_, write)| write));
            let shown = writes.filter(|(live, _)| cleared.spares(live, now));
            shown.filter(|(_, it)| !overwritten.covers(it)).map(|(live, _)| plain(live)).collect()
        }
        // A candidate that is not the best one counts, too, because the best one may expire.
        _ => all.filter(|live| cleared.spares(live, now)).map(plain).collect(),
    }
}
