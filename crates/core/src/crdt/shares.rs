//! The shares of a counter that an author's earlier starts have left (ADR 0152). No start continues
//! the share of another, because it may have lost increments of that one. So the author has to
//! keep these shares few, and let them expire together with its newest one.
//!
//! Folding should count no increment twice, even if the author's disk has gone back in time:
//!
//! - The sum takes the slot of the oldest share. The history that the author has lost knows
//!   that share too, so if both histories fold it, one sum replaces the other.
//! - The deletion of a folded share also replaces its lost versions, because the sum has a
//!   part of what those count.

use super::clear::{Cleared, Share};
use super::value::ValueKind;
use super::view::LiveRecord;
use crate::frame::{Lineage, RecordHead};
use crate::identity::{Incarnation, NodeId, Seq};
use crate::time::{Hlc, WallMs};

/// The most recent shares that are not folded. It bounds what a crash loop leaves.
const MAX_SHARES: usize = 32;
/// The unit of a time to live.
const TTL_UNIT_MS: u64 = 100;
/// The rank of a folded share's deletion within its start. A floor can still name it.
pub(crate) const END_OF_START: Seq = Seq(u32::MAX as u64 - 2);

/// Which shares to fold.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fold {
    /// Only those beyond the limit, because the sum could replace a lost record.
    Excess,
    /// Those beyond the limit, and those after which a later one was last written before this time.
    /// A share's own age says nothing: the last share of an old backup is the one that lacks
    /// increments.
    Old(WallMs),
    /// All, because their slots are needed.
    All,
}

/// A record for the slot of the one at `position` of the input.
pub(crate) struct Rewrite {
    pub(crate) position: usize,
    pub(crate) head: RecordHead,
    pub(crate) payload: Vec<u8>,
}

/// The node whose shares are folded.
pub(crate) struct Owner<'a> {
    pub(crate) id: NodeId,
    /// Its incarnation.
    pub(crate) start: Incarnation,
    /// Whether the record at a position of the input is the only one in its slot.
    pub(crate) is_alone_in_slot: &'a dyn Fn(usize) -> bool,
}

/// Folds shares of `owner`, and gives the rest the expiry of its newest one. `records` are all
/// records of the counter `key`. Deletions come first, so that a part of the result never counts
/// twice.
pub(crate) fn plan_rewrites(
    key: &[u8],
    records: &[LiveRecord<'_>],
    owner: &Owner<'_>,
    fold: Fold,
    now: WallMs,
) -> Vec<Rewrite> {
    let cleared = Cleared::by(ValueKind::Counter, records.iter().copied());
    let mut shares = Vec::new();
    for (position, live) in records.iter().enumerate() {
        if live.author == owner.id
            && let Some(rest) = cleared.rest_of(live, now)
        {
            shares.push((position, live, rest));
        }
    }
    shares.sort_by_key(|(_, live, _)| live.version().rank());
    let Some((_, newest, _)) = shares.last() else { return Vec::new() };
    let expiry = expiry_of(&newest.record.head);

    // The shares up to `last` become one, which continues that one.
    let excess = shares.len().saturating_sub(MAX_SHARES + 1);
    let last = match fold {
        Fold::Excess => excess,
        Fold::All => shares.len() - 1,
        Fold::Old(limit) => {
            let stamps = shares.iter().map(|(_, live, _)| live.record.head.hlc);
            let old = stamps.take_while(|stamp| stamp.wall() <= limit).count();
            old.saturating_sub(2).max(excess)
        }
    };
    let (last_position, continued, _) = shares[last];

    let mut sums = Share::of(continued).unwrap_or_default();
    let mut folded = Vec::new();
    let mut kept = Vec::new();
    for (number, &(position, _, rest)) in shares.iter().enumerate() {
        if number < last
            && let Some(up) = sums.up.checked_add(rest.up)
            && let Some(down) = sums.down.checked_add(rest.down)
        {
            sums = Share { up, down, ..sums };
            folded.push(position);
        } else if number != last {
            kept.push(position);
        }
    }

    let mut rewrites = Vec::new();
    if folded.is_empty() {
        kept.push(last_position);
    } else {
        // The sum replaces all that is in its slot, so that slot must hold nothing else.
        let oldest = folded.iter().copied().find(|position| (owner.is_alone_in_slot)(*position));
        let sum_position = oldest.unwrap_or(last_position);
        folded.push(last_position);
        for position in folded.into_iter().filter(|position| *position != sum_position) {
            let (head, payload) = deletion_of(&records[position], owner.start);
            rewrites.push(Rewrite { position, head, payload });
        }

        let head = expiring_at(continued.record.head, expiry, cleared.at);
        let mut head = continued.rewritten(head, owner.start);
        if let Some(oldest) = oldest {
            head = in_slot_of(&records[oldest], head, continued.start());
        }
        rewrites.push(Rewrite { position: sum_position, head, payload: sums.encode(key).1 });
    }

    for position in kept {
        let live = &records[position];
        let head = expiring_at(live.record.head, expiry, cleared.at);
        if head != live.record.head {
            let head = live.rewritten(head, owner.start);
            rewrites.push(Rewrite { position, head, payload: live.record.payload.into() });
        }
    }
    rewrites
}

/// The record that ends a folded share, with all that its start may have added to it.
fn deletion_of(share: &LiveRecord<'_>, start: Incarnation) -> (RecordHead, Vec<u8>) {
    let (head, payload) = share.emptied();
    let head = share.rewritten(head, start);

    let mut lineage = Lineage::of(&head);
    if let Some(Lineage { rank: Some((_, seq)), .. }) = &mut lineage {
        *seq = END_OF_START.max(*seq);
    }
    (head.with_lineage(lineage), payload)
}

/// Moves the `head` of a sum whose newest share is from `start` to the slot of `oldest`. There it
/// replaces the records of all earlier starts.
fn in_slot_of(oldest: &LiveRecord<'_>, head: RecordHead, start: Incarnation) -> RecordHead {
    let head = RecordHead { slot: oldest.record.head.slot, ..head };
    // No floor can name an unsigned record, because its seq may still change.
    if oldest.id == LiveRecord::UNSIGNED && oldest.start() == start {
        return head.with_lineage(None);
    }

    let floor = oldest.version().lineage_of_reuse().floor.max((start, Seq(0)));
    head.with_lineage(Lineage::of(&head).map(|lineage| Lineage { floor, ..lineage }))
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
