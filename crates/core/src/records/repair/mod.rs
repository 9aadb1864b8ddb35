//! Repair of what a node's own disk, key or clock has damaged. Records that were only lost on the
//! network are the job of [`crate::gossip`].
//!
//! ```text
//!   the disk is lost, or is a backup    recovery.rs    asks peers for the own records
//!   the disk has gone back in time      rollback.rs    writes displaced records again
//!   two processes use one key           twin.rs        the earlier one hands over, and ends
//!   the disk is older than all goodbyes refetch.rs     fetches the records of others again
//!   the clock was ahead                 restamping.rs  lowers the timestamps
//!   a slot has three rival records      dropped.rs     reports the one that is lost
//! ```

pub(crate) mod displaced;
pub(crate) mod dropped;
pub(crate) mod recovery;
mod refetch;
mod restamping;
mod rollback;
pub(crate) mod twin;

use displaced::Unreturned;
pub use dropped::DroppedRecords;
use recovery::{EarlyRequests, Recovery};
use refetch::Refetch;
pub(crate) use restamping::Lowering;
use rollback::Gaps;
pub use rollback::Rollback;
use twin::Twin;

/// The state of all kinds of repair. Most of it is allocated on first use.
#[derive(Default)]
pub(crate) struct Repair {
    /// `None` unless the node is waiting for its own records.
    pub(crate) recovery: Option<Box<Recovery>>,
    pub(crate) early_requests: Option<Box<EarlyRequests>>,
    /// `None` at the first start of a key, and during a recovery.
    pub(crate) gaps: Option<Box<Gaps>>,
    pub(crate) twin: Twin,
    pub(crate) refetch: Refetch,
    pub(crate) unreturned: Option<Box<Unreturned>>,
    pub(crate) dropped: Option<Box<DroppedRecords>>,
}
