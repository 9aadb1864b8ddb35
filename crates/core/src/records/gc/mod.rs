//! Garbage collection. It drops the node's own values that other records hide, and erases the
//! values of former members that its own records hide. After that, the slots of the deletions can
//! be reused. A value that only other nodes hide is retained for seven days first (ADR 0095).
//!
//! ```text
//!   the two questions   settled.rs     up to which time all members have passed on their records
//!                       fingerprint.rs evidence for that without a link
//!                       needed.rs      whether a record hides a stored value
//!   own records         search.rs      finds the records that hide or are hidden, and drops values
//!                       expiry.rs      replaces expired values by deletions
//!                       shares.rs      folds the shares of a counter
//!                       retention.rs   stores since when a value is retained
//!   records of others   erasures.rs    which ones to erase; applies the erasures of all nodes
//!                       collector.rs   the pass over former members, with verdict.rs
//!                       forgetting.rs  drops former members that have left nothing visible
//!                       archive.rs     keeps dropped records for seven days
//! ```
//!
//! A search runs once an hour, when slots are scarce, and soon after a write that hides a value.
//!
//! Dropping a value only rewrites an older record, and must not replace a later write that the node
//! lacks after a rollback of its disk. So the new record inherits the rank of what it rewrites.

mod archive;
pub(crate) mod collector;
pub(crate) mod erasures;
mod expiry;
pub(crate) mod fingerprint;
pub(crate) mod forgetting;
mod needed;
pub(crate) mod retention;
mod search;
mod settled;
mod shares;
mod verdict;

use core::time::Duration;
use std::collections::BTreeSet;

use crate::crdt::Store;
use crate::frame::SlotId;
use crate::rng::Rng;
use crate::time::{Time, WallMs};
pub(crate) use archive::Archive;
use collector::Collector;
pub(crate) use expiry::is_time_confirmed;
pub(crate) use needed::is_erased;
pub(crate) use search::SEARCH_INTERVAL;
pub(crate) use settled::Evidence;
pub(crate) use shares::fold_shares;

/// The maximum number of values dropped in one batch, and the pause between batches, so that
/// garbage collection stays well within the peers' rate limit.
const BATCH_SIZE: usize = 512;
const BATCH_PAUSE: Duration = Duration::from_millis(200);

/// The maximum number of records that one step reads. A malicious author can give one key so many
/// that it would take minutes to compare each with all others.
const MAX_READS: usize = 1 << 20;

/// The timers and the pending work of garbage collection in one scope.
#[derive(Default)]
pub(crate) struct Gc {
    /// `None` until the first call of [`Gc::take_due`], which chooses a random time.
    next_pass: Option<Time>,
    /// When a search is due before the next pass.
    next_search: Option<Time>,
    next_batch: Time,
    /// The end time up to which expired values were queued.
    queued_until: WallMs,
    /// Whether a record other than a fingerprint has changed since the node signed its last one.
    has_news: bool,
    /// Allocated on first use, because a simulation has many nodes.
    queues: Option<Box<Queues>>,
}

#[derive(Default)]
struct Queues {
    /// The slots whose hidden values are still to be dropped.
    hidden: Vec<SlotId>,
    /// The slots whose values may have expired.
    expired: Vec<SlotId>,
    /// The slots of shares whose counter may have further ones of this node.
    shares: BTreeSet<SlotId>,
    /// The key after which the scan for dead keys goes on.
    scanned: Option<Vec<u8>>,
    /// `None` until this node has had former members to look after.
    collector: Option<Box<Collector>>,
}

/// The work that is due. Each variant includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Due {
    /// The next batch of the queued work.
    Batch,
    /// A search for hidden records.
    Search,
    /// The hourly pass over all slots and former members.
    Pass,
}

impl Queues {
    fn has_work(&self) -> bool {
        !self.hidden.is_empty()
            || !self.expired.is_empty()
            || self.scanned.is_some()
            || self.collector.as_deref().is_some_and(Collector::has_work)
    }
}

impl Gc {
    pub(crate) fn next_timeout(&self) -> Option<Time> {
        let has_work = self.queues.as_deref().is_some_and(Queues::has_work);
        let next_batch = has_work.then_some(self.next_batch);
        [self.next_pass, self.next_search, next_batch].into_iter().flatten().min()
    }

    /// Returns what is due, and schedules the next pass one to two times `interval` later.
    pub(crate) fn take_due(&mut self, now: Time, interval: Duration, rng: &mut Rng) -> Option<Due> {
        // The first pass is at a random time within the first interval.
        let next_pass = *self.next_pass.get_or_insert_with(|| now + rng.part_of(interval));
        if self.next_timeout().is_some_and(|at| now < at) {
            return None;
        }

        let is_search_due = self.next_search.take_if(|at| *at <= now).is_some();
        if next_pass <= now {
            self.next_pass = Some(now + interval + rng.part_of(interval));
            return Some(Due::Pass);
        }
        Some(if is_search_due { Due::Search } else { Due::Batch })
    }

    /// Drops the timers and all queued work, because the node may not write.
    pub(crate) fn stop(&mut self) {
        *self = Gc::default();
    }

    /// Whether there is news for the next fingerprint.
    pub(crate) const fn has_news(&self) -> bool {
        self.has_news
    }

    /// Notes that a record other than a fingerprint has changed.
    pub(crate) const fn note_news(&mut self) {
        self.has_news = true;
    }

    /// Notes that the node has signed a fingerprint, which covers all news so far.
    pub(crate) const fn note_fingerprint_signed(&mut self) {
        self.has_news = false;
    }

    fn queues(&mut self) -> &mut Queues {
        self.queues.get_or_insert_default()
    }

    /// `None` until this node has had former members to look after.
    pub(crate) fn collector(&self) -> Option<&Collector> {
        self.queues.as_ref()?.collector.as_deref()
    }

    pub(crate) fn collector_mut(&mut self) -> &mut Collector {
        self.queues().collector.get_or_insert_default()
    }

    /// Starts the scan for dead keys, unless it is running.
    pub(crate) fn begin_key_scan(&mut self) {
        self.queues().scanned.get_or_insert_default();
    }

    /// Lets the store check the next keys, so that listings skip those without a value.
    pub(crate) fn continue_key_scan(&mut self, store: &mut Store, now: WallMs) {
        let Some(after) = self.queues().scanned.take() else { return };

        // The store checks each key for which the visitor has seen no value.
        let last = store.scan_keys((&[], &after), now, &mut |_, _, _| Some(false));
        self.queues().scanned = last.map(|key| key.as_bytes().to_vec());
    }
}
