//! Why a node refuses the request of a peer. The answer has no room for the cause, so it is logged.

use std::io;

use knhk_mesh_core::admission::Verb;

use crate::error::Stopped;
use crate::protocol::tasks::{TaskOutcome, TaskState};
use crate::protocol::{Answer, ClaimError, Outcome, Refusal};

/// Why a command was not committed, or why that is not known.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of a variant describes it")]
pub enum CommitError {
    #[error("this voter does not lead, reaches no majority, or its disk has stalled")]
    NoQuorum,
    #[error("too many commands wait for the log")]
    QueueFull,
    #[error("the commit took too long or lost its majority, and may still happen")]
    Overdue,
    #[error("Raft has not committed the batch")]
    Rejected,
    #[error("the voter has stopped")]
    Stopped,
}

/// Why a request is refused. No variant holds a body, a result or a secret.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of a variant describes it")]
pub enum RefusalCause {
    #[error("this node is stopping")]
    Stopped,
    /// The text names what was asked for.
    #[error("this node does not have {0}")]
    NotHere(&'static str),
    #[error("the pass of the caller does not allow it to lead")]
    MayNotLead,

    #[error("this node is not a voter or learner of the group")]
    NoVoter,
    #[error("the voter has stopped")]
    VoterStopped,
    #[error("this voter does not lead a majority, or has not applied the log of earlier terms")]
    NotLeader,
    #[error("this node reaches no leader of the group")]
    NoLeader,
    #[error(transparent)]
    Commit(#[from] CommitError),
    #[error("the log cannot be read or written: {0}")]
    Disk(#[from] io::Error),
    #[error("the disk of the log has stalled")]
    Stalled,

    #[error(transparent)]
    Invalid(ClaimError),
    #[error("the request names a node other than the caller as its holder")]
    OtherHolder,
    #[error("the name does not belong to the caller's region")]
    CallerOutsideRegion,
    #[error("the table has tasks or claims of another region than the caller's")]
    TableHasOtherRegion,
    #[error("another group decides for the region")]
    OtherGroup,
    #[error("the pass of the caller has not arrived yet")]
    RightsUnknown,
    /// `position` is that of the name among those of the request.
    #[error("the caller lacks the right `{verb}` for the name")]
    MissingRight { verb: Verb, position: u8 },
    #[error("only an admin or the operator's key revokes, and only the claim of an excluded node")]
    NotRevocable,
    #[error("only a voter or an admin merges a backup, except for a day after a recovery")]
    NotMergeable,
    #[error("only an admin or a voter can set the budget of tasks")]
    NotAdmin,
    #[error("the disk of this leader is nearly full, so it adds no tasks")]
    DiskFull,
    #[error("a job of the queue still runs, and some member lacks the command that keeps it")]
    JobRuns,
    #[error("a member that may get the log cannot read the request")]
    Outdated,
    #[error("the dependency {0} names both a task and a batch")]
    AmbiguousDependency(String),
    #[error("no member of the region can lead its group, and its tasks must not leave it")]
    NoRegionLeaders,
    #[error("the tasks and claims of the region move to a group of its own")]
    RegionMoves,
    #[error("the search is too long")]
    SearchTooLong,

    #[error("the caller is not a voter of the group")]
    UnknownSender,
    #[error("the caller is not the leader of the group")]
    SenderNotLeader,
    #[error("only a voter of the mesh starts a group, and only that of a region")]
    MayNotFound,
    #[error("this single voter has just started, and still compares its log with the copies")]
    Comparing,
    #[error("the caller's log has diverged from this voter's")]
    WouldOverwrite,
    #[error("the leader has not said whether it has the commits of this voter")]
    NotCompared,
    #[error("this voter is transferring its leadership")]
    Resigned,
    #[error("this voter is in contact with a leader")]
    HearsLeader,
    #[error("this voter is not much nearer to a majority than the leader")]
    NotNearer,
    #[error("the disk of this voter is nearly full, so it does not offer to lead")]
    SuccessorDiskFull,
    #[error("the log of the candidate is behind this one")]
    CandidateBehind,
    #[error("this voter is in another term")]
    OtherTerm,
    #[error("the snapshot does not fit on the disk of this node")]
    SnapshotTooLarge,
    #[error("the group is of another region, was replaced, or lacks the operator's signature")]
    GroupNotAccepted,
    #[error("this node knows of a group, or cannot tell yet")]
    MayKnowGroup,
    #[error("the change of the voters has failed or timed out")]
    SeatNotReleased,
    #[error("too many voters are stopping at once")]
    TooManyStops,
    #[error("long bodies or results have not arrived yet")]
    ContentsMissing,
}

impl From<Stopped> for RefusalCause {
    fn from(_: Stopped) -> Self {
        RefusalCause::Stopped
    }
}

impl RefusalCause {
    /// Converts an error of the own disk, and logs it as a warning with the message `what`.
    pub(crate) fn warn_of_disk(what: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |error| {
            tracing::warn!(target: "knhk_mesh", %error, "{what}");
            RefusalCause::Disk(error)
        }
    }

    /// What the caller is told. Without an outcome, it tries again.
    pub(crate) fn outcome(&self) -> Option<Outcome> {
        match self {
            Self::MissingRight { position, .. } => {
                Some(Outcome::Refused(Refusal::MissingRight { path_index: *position }))
            }
            Self::NotRevocable => Some(Outcome::Refused(Refusal::NotRevocable)),
            Self::NotMergeable => Some(Outcome::Refused(Refusal::NotMergeable)),
            Self::NoRegionLeaders => Some(Outcome::Refused(Refusal::NoRegionLeaders)),
            Self::NotAdmin => Some(Outcome::Refused(Refusal::NotAdmin)),
            Self::DiskFull => Some(Outcome::Task(TaskOutcome::DiskFull)),
            // Release 0.1.6 reads these two outcomes, and does not try again.
            Self::AmbiguousDependency(name) => {
                Some(Outcome::Task(TaskOutcome::Blocked { dependency: name.clone() }))
            }
            Self::JobRuns => Some(Outcome::Task(TaskOutcome::State(TaskState::Waiting))),
            Self::Outdated => Some(Outcome::Outdated),
            Self::RegionMoves | Self::TableHasOtherRegion => Some(Outcome::Elsewhere),
            _ => None,
        }
    }

    /// The answer to a request that is no batch.
    pub fn answer(&self) -> Answer {
        self.outcome().map_or(Answer::No, Answer::Outcome)
    }
}
