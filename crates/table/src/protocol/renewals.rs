//! The command that renews many leases of one node. Since protocol version 4.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::NodeKey;

/// The leases of one node in one scope whose holders ask for a renewal. The others are not renewed,
/// so each lease still ends with its holder.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Renewals {
    /// The node that has the leases.
    pub node: NodeKey,
    /// Empty in the scope of the mesh.
    pub region: String,
    /// The leases, by their kind.
    pub groups: Vec<LeaseGroup>,
}

/// Claims, or attempts of one queue, that are renewed for the same time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaseGroup {
    /// `None` for claims.
    pub queue: Option<String>,
    /// The length of the leases from now.
    pub ttl: Duration,
    /// Their fences in ascending order, each minus the one before it, so most take a byte or two.
    gaps: Vec<u64>,
}

impl Renewals {
    /// The most leases in one command.
    pub const MAX_LEASES: usize = 4_096;
    /// The most groups in one command.
    pub const MAX_GROUPS: usize = 16;

    /// The number of leases.
    pub fn count(&self) -> usize {
        self.groups.iter().map(|group| group.gaps.len()).sum()
    }

    /// An upper bound of its encoded length in bytes.
    pub(crate) fn weight(&self) -> usize {
        let mut bytes = 40 + self.region.len();
        for group in &self.groups {
            bytes += 20 + group.queue.as_ref().map_or(0, String::len);
            for &gap in &group.gaps {
                // A varint has seven bits in each byte.
                bytes += (gap.max(1).ilog2() / 7 + 1) as usize;
            }
        }
        bytes
    }
}

impl LeaseGroup {
    /// The leases with these fences.
    pub fn new(queue: Option<String>, ttl: Duration, fences: &BTreeSet<u64>) -> Self {
        let mut gaps = Vec::with_capacity(fences.len());
        let mut previous = 0;
        for &fence in fences {
            gaps.push(fence - previous);
            previous = fence;
        }
        LeaseGroup { queue, ttl, gaps }
    }

    /// The fences of the leases.
    pub(crate) fn fences(&self) -> BTreeSet<u64> {
        let mut fences = Vec::with_capacity(self.gaps.len());
        let mut fence: u64 = 0;
        for &gap in &self.gaps {
            fence = fence.saturating_add(gap);
            fences.push(fence);
        }
        fences.into_iter().collect()
    }
}
