//! The hooks of `make explore` (ADR 0132). They do nothing without the feature `simulation`, and
//! with it nothing before [`start`].

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// What the sizes of caches and logs are divided by; 0 outside a simulation.
static DIVISOR: AtomicUsize = AtomicUsize::new(0);
static COUNTS: [AtomicU64; Rare::Merge as usize + 1] = [const { AtomicU64::new(0) }; _];

/// A rare code path that a search has to reach.
#[derive(Clone, Copy, Debug)]
pub enum Rare {
    /// The entries that a crash had left in a write-ahead log were applied.
    ReplayedLog,
    /// A snapshot of another node has replaced a Raft log.
    InstalledSnapshot,
    /// Tasks were read from a block on disk.
    PagedTask,
    /// A diverged copy of the claims and tasks was merged.
    Merge,
}

/// Turns the hooks on for the whole process, and makes caches and logs `divisor` times smaller.
pub fn start(divisor: usize) {
    DIVISOR.store(divisor, Relaxed);
}

/// Whether this process runs a simulation, which has time for expensive assertions.
#[inline]
pub fn is_running() -> bool {
    cfg!(feature = "simulation") && DIVISOR.load(Relaxed) > 0
}

/// The size of a cache or log, which is `usual` outside a simulation.
#[inline]
pub fn scaled(usual: usize) -> usize {
    if is_running() { usual.div_ceil(DIVISOR.load(Relaxed)) } else { usual }
}

/// Counts that `path` was reached.
#[inline]
pub fn reached(path: Rare) {
    if is_running() {
        COUNTS[path as usize].fetch_add(1, Relaxed);
    }
}

/// How often `path` was reached.
pub fn count(path: Rare) -> u64 {
    COUNTS[path as usize].load(Relaxed)
}
