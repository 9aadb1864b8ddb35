//! The constants that `make explore` changes, so that a run of a minute reaches what otherwise
//! takes days, a full node or an older release. No configuration sets them.

use core::time::Duration;

use super::Node;
use super::archive::RETENTION;
use crate::PROTOCOL_VERSION;

/// The default is what every real node uses.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tuning {
    /// The highest protocol version that the node announces and uses.
    pub protocol: u8,
    /// The most slots that the node fills in each pool, except in those reserved for deletions.
    pub slots_per_pool: u32,
    /// How long the node retains a value that other nodes hide.
    pub retention: Duration,
    /// The shortest time between two regular searches for hidden values.
    pub tidy_interval: Duration,
}

pub(super) static DEFAULT: Tuning = Tuning {
    protocol: PROTOCOL_VERSION,
    slots_per_pool: u32::MAX,
    retention: RETENTION,
    tidy_interval: Duration::from_secs(3_600),
};

impl Default for Tuning {
    fn default() -> Self {
        DEFAULT
    }
}

impl Node {
    /// Call this before the first input, and before [`Node::found_mesh`].
    #[doc(hidden)]
    pub fn set_tuning(&mut self, tuning: Tuning) {
        if tuning != *self.tuning {
            // Only the search gets here, and each of its runs is a process.
            self.tuning = Box::leak(Box::new(tuning));
            self.swept = None;
        }
    }
}
