//! The phases in the life of a node.

use crate::error::WriteError;

/// The phase of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// The node lost its records and requests them from peers. Writes wait.
    Recovering,
    /// The incarnation is being written to disk. Writes wait.
    Starting,
    /// The node accepts writes.
    Ready,
    /// The key of the node signed three forks, which others can prove. Peers refuse all its
    /// records.
    Convicted,
    /// The operator denied the node. Peers refuse all its records.
    Denied,
    /// Another process keeps the same key. This one has stopped writing.
    KeyInUse,
    /// The node has left the mesh.
    Left,
}

impl Phase {
    pub(crate) const fn takes_part(self) -> bool {
        matches!(self, Phase::Recovering | Phase::Starting | Phase::Ready)
    }

    pub(crate) const fn refuses_writes(self) -> Option<WriteError> {
        match self {
            Phase::Recovering | Phase::Starting | Phase::Ready => None,
            Phase::Left => Some(WriteError::Left),
            Phase::Convicted => Some(WriteError::Convicted),
            Phase::Denied => Some(WriteError::Denied),
            Phase::KeyInUse => Some(WriteError::KeyInUse),
        }
    }
}
