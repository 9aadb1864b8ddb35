//! Counts a node's operations on tasks and files, for its observer.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Monitor;
use crate::node_task::observer::{Deed, Work};

/// The number of each [`Deed`] since the start.
#[derive(Default)]
pub(crate) struct Counters([AtomicU64; Deed::ALL.len()]);

impl Counters {
    pub(crate) fn add(&self, deed: Deed, count: usize) {
        self.0[deed as usize].fetch_add(count as u64, Ordering::Relaxed);
    }
}

impl Monitor {
    pub(super) fn work(&self) -> Work {
        let count = |deed: &Deed| (*deed, self.counters.0[*deed as usize].load(Ordering::Relaxed));
        let (secure_files, lone_files) = self.blobs.replication_counts();
        Work {
            deeds: Deed::ALL.iter().map(count).collect(),
            queues: self.leaders.diagnostics.led_queues(),
            file_bytes: self.blobs.store.as_ref().map_or(0, |store| store.used()),
            secure_files,
            lone_files,
        }
    }
}
