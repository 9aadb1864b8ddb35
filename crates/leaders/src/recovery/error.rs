//! Why no group was started.

use std::io;

use crate::error::Stopped;

/// Why no group was started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FoundError {
    /// The mesh has had leaders before.
    #[error("the mesh already has voters")]
    Exists,
    /// A majority of the voters works.
    #[error("the voters are healthy, so there is nothing to recover")]
    Works,
    /// The mesh has an operator's key, it was not given, and this node is no admin. Nor has a
    /// single voter made it a delegate, or the delegates have used up their epochs.
    #[error("only an admin or the operator's key of this mesh can start a group of voters")]
    NoOperatorKey,
    /// The pass of this node does not allow it to lead.
    #[error("the pass of this node does not allow it to lead")]
    MayNotLead,
    /// The log could not be written.
    #[error("the log of the group could not be written: {0}")]
    Disk(#[from] io::Error),
    /// The node stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// Another member reaches a leader with a majority.
    #[error("the voters are healthy for {member}, although this node does not reach them")]
    #[non_exhaustive]
    WorksElsewhere {
        /// The name of that member.
        member: String,
    },
    /// This node has no voter's log, and a voter that runs has one, but does not send it.
    #[error("{member} does not send its log, so the claims and tasks that it holds would be lost")]
    #[non_exhaustive]
    LogElsewhere {
        /// The name of that voter.
        member: String,
    },
    /// A member has a newer copy than this node, but did not send all of it.
    #[error("{member} has the newest copy of the claims and tasks, and stopped sending it")]
    #[non_exhaustive]
    CopyNotFetched {
        /// The name of that member.
        member: String,
    },
    /// This node was retired. Its group would compete with that of the members.
    #[error("this node was retired, and is not a member of the mesh")]
    Retired,
    /// The newest copy is forged or damaged. A group that began with it would leave too few epochs.
    #[error(
        "the copy on {member} claims epoch {epoch}, which no recovery of this mesh has reached"
    )]
    #[non_exhaustive]
    EpochTooHigh {
        /// The name of the member that has the copy.
        member: String,
        /// The epoch of the copy.
        epoch: u16,
    },
}
