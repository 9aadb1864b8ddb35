//! What the agents know about each task.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::losses::Ack;

/// The queue whose tasks all have to be done in the end.
pub(super) const JOBS: &str = "jobs";
/// Like [`JOBS`], but without a throttle, so that its tasks travel in lists.
pub(super) const SHORT: &str = "short";
/// The queue whose tasks end at their first attempt, or ask a question that nobody answers. So
/// what a merge or recovery loses of them stays lost.
pub(super) const PARKED: &str = "parked";
/// How many tasks of [`JOBS`] run at a time.
pub(super) const CONCURRENCY: u32 = 3;
/// A body, result or checkpoint is inline up to 4,096 bytes, attached up to 32 KiB, and a file
/// above that.
pub(super) const LONGEST: u32 = 45_000;

#[derive(Clone, Default, Debug)]
pub(super) struct Task {
    pub(super) queue: &'static str,
    pub(super) after: Option<u64>,
    pub(super) added: Option<Ack>,
    /// The fences of its attempts.
    pub(super) attempts: Vec<u64>,
    /// The fence with which a worker got it in a list, and let its lease end, and when it asked.
    pub(super) abandoned: Option<(u64, Duration)>,
    /// When its first result was sent.
    pub(super) first_result: Option<Duration>,
    /// By the numbers of their contents.
    pub(super) results: BTreeMap<u64, Option<Ack>>,
    pub(super) checkpoints: BTreeMap<u64, Option<Ack>>,
    pub(super) replied: Option<Ack>,
}

/// By the number of its body, which is also its id.
pub(super) static TASKS: Mutex<BTreeMap<u64, Task>> = Mutex::new(BTreeMap::new());
/// The queues that were throttled, each with its concurrency and the time.
pub(super) static THROTTLED: Mutex<Vec<(String, u32, Ack)>> = Mutex::new(Vec::new());

pub(super) fn with_task<R>(number: u64, work: impl FnOnce(&mut Task) -> R) -> R {
    work(TASKS.lock().entry(number).or_default())
}
