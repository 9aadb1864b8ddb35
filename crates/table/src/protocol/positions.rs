//! How far a node had written when it handed on a lock, a task or a result (ADR 0168). Since
//! version 8.

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::position::{Position, Written};
use serde::{Deserialize, Serialize};

use super::{Name, NodeKey};

/// An upper bound of the encoded length of a [`NodePosition`].
pub const POSITION_BYTES: usize = 82;

/// A [`Written`] in the form that serde writes. The default has no writes.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Writes([u64; 5]);

impl From<Written> for Writes {
    fn from(written: Written) -> Self {
        Writes(written.to_words())
    }
}

impl Writes {
    /// Whether there are no writes.
    pub fn is_empty(self) -> bool {
        Written::from_words(self.0).is_empty()
    }

    /// The writes of both, which have to be of one node.
    #[must_use]
    pub fn later(self, other: Writes) -> Writes {
        Written::from_words(self.0).later(Written::from_words(other.0)).into()
    }

    /// Whether they include all of `other`.
    pub fn covers(self, other: Writes) -> bool {
        self.later(other) == self
    }
}

/// A [`Position`] in the form that serde writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct NodePosition {
    /// The node that wrote.
    pub node: NodeKey,
    /// How far it had written.
    pub writes: Writes,
}

impl From<NodePosition> for Position {
    fn from(NodePosition { node, writes }: NodePosition) -> Self {
        Position { author: NodeId(node), written: Written::from_words(writes.0) }
    }
}

impl From<Position> for NodePosition {
    fn from(Position { author, written }: Position) -> Self {
        NodePosition { node: author.0, writes: written.into() }
    }
}

/// A lease that has expired, so that its holder has told no position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ExpiredLease {
    /// The node of the holder.
    pub node: NodeKey,
    /// The fence of the lease.
    pub fence: u64,
}

/// What a node has to have before it hands out a claim.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EarlierHolders {
    /// The positions at which they have freed the claim. It fails without them.
    pub released: Vec<NodePosition>,
    /// The nodes with which it compares, if they run.
    pub expired: Vec<ExpiredLease>,
    /// The positions of claims whose names the table has dropped for its capacity. They may be of
    /// other claims, so this one does not fail without them.
    pub unnamed: Vec<NodePosition>,
}

impl EarlierHolders {
    /// An upper bound of its encoded length in bytes; 0 if it is empty.
    pub const fn weight(&self) -> usize {
        POSITION_BYTES * (self.released.len() + self.expired.len() + self.unnamed.len())
    }
}

/// What one node has left with a claim.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClaimPosition {
    /// Its position when it last freed the claim.
    pub(crate) writes: Writes,
    /// The fence of a later lease of it that has expired.
    pub(crate) expired: Option<u64>,
    /// The time of the last change on the table's clock, in seconds.
    pub(crate) changed_at: u64,
}

/// The positions of one node by a number that mostly grows, such as a fence. Each step holds from
/// its number up to that of the next one.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Steps(pub(crate) Vec<(u64, Writes)>);

/// What one node has left with tasks.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskPositions {
    /// By the time at which it added a task, in milliseconds since 1970.
    pub(crate) added: Steps,
    /// By the fence of the attempt that it has ended, saved, replied to or retried.
    pub(crate) attempts: Steps,
    /// The last of those in each queue, by the hash of its name.
    pub(crate) queues: Vec<(u64, Writes)>,
    /// The same for all queues that are not listed.
    pub(crate) other_queues: Writes,
}

/// A chunk of the positions of a new group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PositionChunk {
    /// Those of claims.
    Claims(Vec<(Name, NodeKey, ClaimPosition)>),
    /// See [`EarlierHolders::unnamed`].
    Unnamed(Vec<NodePosition>),
    /// Those of the tasks of some nodes.
    Tasks(Vec<(NodeKey, TaskPositions)>),
}
