//! The constants that `make explore` changes, so that a run of a minute reaches what otherwise
//! takes days, a full node or an older release. No configuration sets them.

use core::time::Duration;

use crate::PROTOCOL_VERSION;

/// How long a node keeps what another one has hidden, unless it needs the capacity.
pub const RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);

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
    /// The shortest time between two regular passes of garbage collection.
    pub gc_interval: Duration,
}

pub(crate) static DEFAULT_TUNING: Tuning = Tuning {
    protocol: PROTOCOL_VERSION,
    slots_per_pool: u32::MAX,
    retention: RETENTION,
    gc_interval: Duration::from_secs(3_600),
};

impl Default for Tuning {
    fn default() -> Self {
        DEFAULT_TUNING
    }
}
