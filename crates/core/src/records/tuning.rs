//! The constants that decide when a record is freed. Tests change them, so that a run of a minute
//! reaches what otherwise takes days, many authors, a full node or the last release. No
//! configuration sets them.

use core::time::Duration;

use crate::PROTOCOL_VERSION;
use crate::crdt::drafting::LISTED_AUTHORS;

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
    /// How long the node retains a value that other nodes hide. For garbage collection, an
    /// ephemeral pass lasts as long.
    pub retention: Duration,
    /// How long the archive keeps a dropped record.
    pub archive_time: Duration,
    /// The shortest time between two regular passes of garbage collection, and between two
    /// fingerprints.
    pub gc_interval: Duration,
    /// How long the slot of an ended record is left unused, if there are other slots. It also
    /// counts from a start, and is the time in which the records of others have to be synced.
    pub reuse_delay: Duration,
    /// An expired value is dropped after this time, when it has expired by every member's clock. A
    /// node that keeps writing has reused most slots by then.
    pub drop_delay: Duration,
    /// A share of a counter is folded when a later one was last written so long ago.
    pub fold_delay: Duration,
    /// How many shares one deletion of a counter subtracts. A list of seen writes is padded to as
    /// many authors, and has at most twice as many. The formats allow no more than the default.
    pub listed_authors: usize,
}

pub(crate) static DEFAULT_TUNING: Tuning = Tuning {
    protocol: PROTOCOL_VERSION,
    slots_per_pool: u32::MAX,
    retention: RETENTION,
    archive_time: RETENTION,
    gc_interval: Duration::from_secs(3_600),
    reuse_delay: Duration::from_secs(1),
    drop_delay: Duration::from_secs(15),
    fold_delay: Duration::from_secs(30 * 24 * 3_600),
    listed_authors: LISTED_AUTHORS,
};

impl Default for Tuning {
    fn default() -> Self {
        DEFAULT_TUNING
    }
}
