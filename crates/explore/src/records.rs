//! Which acknowledged records have to stay: those that a surviving disk has synced.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh_core::time::Hlc;
use knhk_mesh_machine::now;
use parking_lot::Mutex;

use crate::disks::{self, SyncedRecord};
use crate::node::Node;
use crate::report::RETURNED;
use crate::timeline::note;

/// How a record is told from the others of its author and key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Match {
    Time(Hlc),
    AnyValue,
    AnyDeletion,
}

/// Where an acknowledged record is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Durability {
    /// A surviving disk has it.
    Kept,
    /// Only other disks have it, and its author runs again without it. Readers may miss it until
    /// they have met.
    Forgotten,
    /// It was forgotten, and its author has met the others since.
    Returned {
        /// Whether a process ended before that.
        after_restart: bool,
    },
    /// No surviving disk is known to have it.
    MayBeLost,
}

struct Record {
    author: &'static Node,
    key: Vec<u8>,
    matches: Match,
    acknowledged: Duration,
    is_at_author: bool,
    durability: Durability,
}

static RECORDS: Mutex<Vec<Record>> = Mutex::new(Vec::new());

/// A record that was acknowledged.
#[derive(Clone, Copy)]
pub(crate) struct Tracked(usize);

impl Tracked {
    pub(crate) fn new(author: &'static Node, key: &[u8], matches: Match) -> Tracked {
        let mut records = RECORDS.lock();
        records.push(Record {
            author,
            key: key.into(),
            matches,
            acknowledged: now(),
            is_at_author: true,
            durability: Durability::Kept,
        });
        Tracked(records.len() - 1)
    }

    pub(crate) fn durability(self) -> Durability {
        RECORDS.lock()[self.0].durability
    }

    pub(crate) fn acknowledged(self) -> Duration {
        RECORDS.lock()[self.0].acknowledged
    }
}

impl std::fmt::Debug for Tracked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} since {:.3?}", self.durability(), self.acknowledged())
    }
}

impl Record {
    fn is(&self, synced: &SyncedRecord) -> bool {
        let is_match = match self.matches {
            Match::Time(time) => synced.time == time,
            Match::AnyValue => !synced.is_deletion,
            Match::AnyDeletion => synced.is_deletion,
        };
        is_match && synced.key == self.key && self.author.id.get() == Some(&synced.author)
    }
}

/// Notes that `author` has lost its own records since that time.
pub(crate) fn note_destroyed(author: &Node, since: Duration) {
    for record in RECORDS.lock().iter_mut() {
        // A record that has returned to its author may have done so after `since`.
        let is_newer = record.acknowledged >= since || !record.is_at_author;
        if record.author.number != author.number || !is_newer {
            continue;
        }

        record.is_at_author = false;
        let is_intact = matches!(
            record.durability,
            Durability::Kept | Durability::Returned { after_restart: false }
        );
        if is_intact && !author.is_gone() {
            record.durability = Durability::Forgotten;
        }
    }
}

/// Gives up the records that neither their author nor one of the `survivors` has synced.
pub(crate) fn allow_losses(survivors: &[&Node]) {
    let synced = BTreeSet::from_iter(survivors.iter().flat_map(|it| disks::records_of_others(it)));
    for record in RECORDS.lock().iter_mut() {
        let is_at_author = record.is_at_author && !record.author.is_gone();
        if is_at_author
            || record.durability == Durability::MayBeLost
            || synced.iter().any(|it| record.is(it))
        {
            continue;
        }

        record.durability = Durability::MayBeLost;
        let Record { author, key, acknowledged, .. } = record;
        let key = key.escape_ascii();
        note!("exception: no disk has what {author} wrote to {key} at {acknowledged:.3?}");
    }
}

/// Notes that all members have met since the last disaster.
pub(crate) fn note_met(after_restart: bool) {
    for record in RECORDS.lock().iter_mut() {
        if record.durability == Durability::Forgotten {
            record.durability = Durability::Returned { after_restart };
            RETURNED.fetch_add(1, Relaxed);
        }
    }
}
