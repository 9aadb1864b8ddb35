//! The result of a run, which is the last line of its process.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use knhk_mesh_base::simulation::{Rare, count};
use knhk_mesh_machine::now;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::timeline;

pub(crate) static TORN_WRITES: AtomicU64 = AtomicU64::new(0);
/// How often a worker got several tasks in one answer.
pub(crate) static LISTS: AtomicU64 = AtomicU64::new(0);
/// How many records only other disks had after a disaster, so that they had to return.
pub(crate) static RETURNED: AtomicU64 = AtomicU64::new(0);
pub(crate) static RECOVERIES: AtomicU64 = AtomicU64::new(0);
/// How often a node began to report overload.
pub(crate) static OVERLOADS: AtomicU64 = AtomicU64::new(0);

static FURTHER_COUNTS: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());

/// Adds to a count that a search shows, and need not reach.
pub(crate) fn add_count(name: &str, amount: u64) {
    if amount > 0 {
        *FURTHER_COUNTS.lock().entry(name.into()).or_default() += amount;
    }
}

/// The result of one seed.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Report {
    /// Of the timeline, and of the time, addresses and size of each datagram.
    pub hash: String,
    /// How long it ran.
    pub virtual_seconds: u64,
    /// How often each rare path was reached.
    pub counts: BTreeMap<String, u64>,
    /// `None` if it has passed.
    pub failure: Option<Failure>,
}

/// The rule that broke.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Failure {
    /// Its name.
    pub rule: String,
    /// Where the manual promises it.
    pub promise: String,
    /// What was seen.
    pub detail: String,
}

/// Prints the report, and ends the process.
pub(crate) fn finish(failure: Option<Failure>) -> ! {
    let counts = [
        ("replayed logs", count(Rare::ReplayedLog)),
        ("torn writes", TORN_WRITES.load(Relaxed)),
        ("installed snapshots", count(Rare::InstalledSnapshot)),
        ("reads of paged tasks", count(Rare::PagedTask)),
        ("lists of tasks", LISTS.load(Relaxed)),
        ("recoveries", RECOVERIES.load(Relaxed)),
        ("records that their authors had lost", RETURNED.load(Relaxed)),
        ("merges", count(Rare::Merge)),
        ("overloads", OVERLOADS.load(Relaxed)),
        ("virtual seconds", now().as_secs()),
    ];
    let mut counts = BTreeMap::from(counts.map(|(name, count)| (name.to_owned(), count)));
    counts.append(&mut FURTHER_COUNTS.lock());

    let report = Report {
        hash: format!("{:016x}", timeline::hash()),
        virtual_seconds: now().as_secs(),
        counts,
        failure,
    };
    timeline::print_raw(&serde_json::to_string(&report).unwrap_or_default());
    std::process::exit(report.failure.is_some().into())
}
