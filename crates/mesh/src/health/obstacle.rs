//! Why claims do not work.

/// Why claims do not work, and what to do about it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{cause}")]
#[non_exhaustive]
pub struct Obstacle {
    /// Its kind.
    pub kind: ObstacleKind,
    /// What is wrong, with the names of the nodes.
    pub cause: String,
    /// What to do.
    pub remedy: String,
}

/// The kinds of [`Obstacle`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ObstacleKind {
    /// This node knows no group of voters.
    NoLeaders,
    /// Too many voters do not answer.
    VotersAbsent,
    /// Enough voters answer, but none of them leads.
    NoLeader,
    /// The disk of a voter has failed or stalled.
    Disk,
    /// The folder of a voter was copied, restored or moved to another disk.
    CopiedFolder,
    /// Too many voters have lost their logs or are no members any more.
    VotersLost,
}
