//! Events and counters of a node. The simulator checks them, and the shell exports them.

use core::time::Duration;

use crate::error::Refused;
use crate::identity::{Incarnation, NodeId};

/// An event in a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Event {
    /// A round was sent.
    Round {
        /// The number of links that were chosen.
        links: u32,
    },
    /// A member was added to the directory.
    MemberJoined(NodeId),
    /// A member failed: it is not listed until it is reachable again, and still counts for the
    /// quorum.
    MemberFailed(NodeId),
    /// A member left the mesh.
    MemberLeft(NodeId),
    /// A proof of a fork convicted an incarnation of an author.
    Convicted(NodeId, Incarnation),
    /// The reputation of a peer fell below the threshold, because of this message.
    Distrusted(NodeId, Refused),
    /// The operator denied a node.
    Denied(NodeId),
    /// The operator made the records of a node up to an incarnation void, with `forget`. This
    /// is unrelated to the garbage collection of ephemeral members.
    Forgotten(NodeId, Incarnation),
    /// The node recovered its records from peers and accepts writes again.
    Recovered {
        /// The number of peers that answered.
        peers: u32,
        /// The number of records that they returned.
        records: u32,
    },
    /// A reconciliation session ended.
    Session {
        /// The number of steps.
        steps: u32,
        /// The number of signed messages that this node sent.
        sent: u32,
    },
    /// The node is cut off from its quorum.
    Partitioned {
        /// The number of reachable members or witnesses, including this node.
        reachable: u32,
        /// The number that the quorum needs.
        required: u32,
    },
    /// The quorum is reachable again, and the node is recovering.
    Recovering,
    /// The node has recovered from a partition.
    Healed {
        /// The time since the quorum became reachable, in milliseconds.
        recovery_ms: u32,
    },
    /// A peer got another latency group.
    Regrouped(Regrouping),
    /// A message was refused.
    Refused(Refused),
    /// A member shut down cleanly: it does not count for the quorum until it is back.
    MemberStopped(NodeId),
    /// A node was frozen.
    Frozen(NodeId),
    /// A node is no longer frozen.
    Unfrozen(NodeId),
}

/// Work whose duration a caller can measure. Operations of different kinds may be nested.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Checking the root and the signature of a frame.
    Verify,
    /// Merging the records of a received frame.
    Merge,
    /// A round.
    Round,
    /// Choosing the peers of a round.
    Selection,
    /// Comparing this node's root hash with those of the peers.
    ConvergenceCheck,
    /// Counting the reachable witnesses.
    PartitionCheck,
    /// Adapting the latency groups.
    Rebalance,
    /// Adding up and sending the summary of a region.
    Aggregation,
}

/// The move of a peer to another latency group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Regrouping {
    /// The peer.
    pub node: NodeId,
    /// The round-trip time of its old group, if it had one.
    pub from: Option<Duration>,
    /// The round-trip time of its new group.
    pub to: Duration,
    /// Its own round-trip time.
    pub rtt: Duration,
    /// Why it moved.
    pub cause: Cause,
}

/// Why a peer got another latency group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// Its link is new, and has been measured.
    Measured,
    /// Its round trips became much longer than those of its group.
    Slower,
    /// Its round trips became much shorter than those of its group.
    Faster,
    /// Its group came close to another one.
    Merged,
}

impl Cause {
    /// The name in the status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Cause::Measured => "measured",
            Cause::Slower => "slower",
            Cause::Faster => "faster",
            Cause::Merged => "merged",
        }
    }
}

/// The counters of a node since its start. Counters of 32 bits stop at their maximum.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Records that changed the state.
    pub merged: u64,
    /// Verified records that were not newer than those in their slots.
    pub stale: u64,
    /// Signed messages that contained nothing new.
    pub duplicates: u64,
    /// Records in all signed messages that arrived, including duplicates.
    pub copies: u64,
    /// Signed messages with records that arrived from other regions, including duplicates.
    pub crossings: u64,
    /// Signed messages that were forwarded over the tree.
    pub forwarded: u64,
    /// Rounds.
    pub rounds: u32,
    /// Peers that were chosen for rounds, indexed by [`Strategy`](crate::config::Strategy).
    pub selections: [u64; 4],
    /// Digests that arrived.
    pub digests: u32,
    /// Sessions that this node started.
    pub sessions: u32,
    /// Signed messages that were sent as repair.
    pub repairs: u64,
    /// Messages that were dropped because a queue of a link was full.
    pub congested: u32,
    /// Refused messages, indexed by [`Refused::index`].
    refused: [u32; Refused::ALL.len()],
}

impl Counters {
    /// Counts a refused message.
    pub(crate) fn refuse(&mut self, why: Refused) {
        let count = &mut self.refused[why.index()];
        *count = count.saturating_add(1);
    }

    /// The number of messages that were refused for one reason.
    #[must_use]
    pub fn refused_for(&self, why: Refused) -> u32 {
        self.refused[why.index()]
    }

    /// The number of refused messages.
    #[must_use]
    pub fn refused_total(&self) -> u64 {
        self.refused.iter().map(|&n| u64::from(n)).sum()
    }
}
