//! The shares of a counter that an author's earlier starts have left (ADR 0152). No start continues
//! the share of another, because it may have forgotten increments of that one. So the author has to
//! keep these shares few, and let them expire together with its newest one.

use super::clear::{Cleared, Share};
use super::value::ValueKind;
use super::view::LiveRecord;
use crate::frame::RecordHead;
use crate::identity::NodeId;
use crate::time::{Hlc, WallMs};

/// Shares that were last written so long ago are folded into one. If a rollback has made the author
/// forget increments of one of those, the sum is wrong once they arrive.
const FOLD_AFTER_MS: u64 = 30 * 24 * 3_600 * 1_000;
/// The most recent shares that are not folded. It bounds what a crash loop leaves.
const MAX_SHARES: usize = 32;
/// The unit of a time to live.
const TTL_UNIT_MS: u64 = 100;

/// Which shares to fold.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fold {
    /// The old ones, and those beyond the limit.
    Old,
    /// All, because their slots are needed.
    All,
}

/// A new version of the record at `position` of the input.
pub(crate) struct Rewrite {
    pub(crate) position: usize,
    pub(crate) head: RecordHead,
    pub(crate) payload: Vec<u8>,
}

/// Folds shares of `me`, and gives the rest the expiry of its newest one. `records` are all records
/// of the counter `key`. Deletions come first, so that a part of the result never counts twice.
pub(crate) fn tidy(
    key: &[u8],
    records: &[LiveRecord<'_>],
    me: NodeId,
    fold: Fold,
    now: WallMs,
) -> Vec<Rewrite> {
    let cleared = Cleared::by(ValueKind::Counter, records.iter().copied());
    let mut shares = Vec::new();
    for (position, live) in records.iter().enumerate() {
        if live.author == me
            && let Some(rest) = cleared.rest_of(live, now)
        {
            shares.push((position, live, rest));
        }
    }
    shares.sort_by_key(|(_, live, _)| live.version().rank());
    let Some((_, newest, _)) = shares.last() else { return Vec::new() };
    let expiry = expiry_of(&newest.record.head);

    // The shares before `target` are folded into it.
    let target = match fold {
        Fold::All => shares.len() - 1,
        Fold::Old => {
            let is_old = |stamp: Hlc| stamp.wall().0.saturating_add(FOLD_AFTER_MS) <= now.0;
            let old = shares.iter().take_while(|(_, live, _)| is_old(live.record.head.hlc)).count();
            old.max(shares.len().saturating_sub(MAX_SHARES)).saturating_sub(1)
        }
    };

    let mut rewrites = Vec::new();
    let mut sums = Share::of(shares[target].1).unwrap_or_default();
    for (number, &(position, live, rest)) in shares.iter().enumerate() {
        if number < target
            && let Some(up) = sums.up.checked_add(rest.up)
            && let Some(down) = sums.down.checked_add(rest.down)
        {
            sums = Share { up, down, ..sums };
            let (head, payload) = live.emptied();
            rewrites.push(Rewrite { position, head, payload });
            continue;
        }

        let head = expiring_at(live.record.head, expiry, cleared.at);
        let payload =
            if number == target { sums.encode(key).1 } else { live.record.payload.into() };
        if head != live.record.head || payload != live.record.payload {
            rewrites.push(Rewrite { position, head, payload });
        }
    }
    rewrites
}

fn expiry_of(head: &RecordHead) -> Option<u64> {
    let ttl_ms = u64::from(head.ttl_ds) * TTL_UNIT_MS;
    if ttl_ms == 0 { None } else { Some(head.hlc.wall().0.saturating_add(ttl_ms)) }
}

/// Changes the time to live of a share. Its stamp moves by less than the unit of that, so that all
/// shares expire in the same millisecond, and a deletion that is on its way still hides it.
fn expiring_at(head: RecordHead, expiry: Option<u64>, cleared_at: Option<Hlc>) -> RecordHead {
    if expiry_of(&head) == expiry {
        return head;
    }
    let Some(expiry) = expiry else { return RecordHead { ttl_ds: 0, ..head } };

    let written = head.hlc.wall().0;
    let mut stamp = written - written % TTL_UNIT_MS + expiry % TTL_UNIT_MS;
    if Some(Hlc::at(WallMs(stamp))) <= cleared_at {
        stamp += TTL_UNIT_MS;
    }
    let ttl_ds = u32::try_from(expiry.saturating_sub(stamp) / TTL_UNIT_MS).unwrap_or(u32::MAX);
    RecordHead { hlc: Hlc::at(WallMs(stamp)), ttl_ds: ttl_ds.max(1), ..head }
}
