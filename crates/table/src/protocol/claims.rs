//! Claims, and the commands in the Raft log with their outcomes.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::attachments::ContentChunk;
use super::changes::Excluded;
use super::forgotten::ForgottenFailures;
use super::kept::KeepChunk;
use super::merge::EventChunk;
use super::positions::{EarlierHolders, NodePosition, POSITION_BYTES, PositionChunk};
use super::quotas::{BudgetChange, Size};
use super::renewals::Renewals;
use super::settings::Settings;
use super::tasks::{PART_BYTES, Part, Task, TaskOp, TaskOutcome, TaskRequest};
use super::throttle::Throttle;
use super::{NodeKey, VoterId};

/// The most claims or changes in one answer.
pub const PAGE: usize = 128;

/// What to do with a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Gets the claim for this time, unless somebody else has it.
    Take(Duration),
    /// Keeps the claim for this time from now.
    Renew(Duration),
    /// Frees the claim.
    Release,
    /// Marks the claim as done, so that nobody gets it for 30 days.
    Done,
}

impl Action {
    /// The time to live of the claim after this action, if it is still held then.
    #[doc(hidden)]
    pub const fn ttl(self) -> Option<Duration> {
        match self {
            Action::Take(ttl) | Action::Renew(ttl) => Some(ttl),
            Action::Release | Action::Done => None,
        }
    }
}

/// The state of a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClaimState {
    /// Somebody holds it.
    Held,
    /// Its holder finished the work.
    Done,
    /// Its holder freed it. Only a stream of changes shows this.
    Released,
    /// Its time ran out. Only a stream of changes shows this.
    Expired,
}

/// The name of a claim in its scope.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Name {
    /// Empty in the scope of the mesh.
    pub region: String,
    /// The name that callers use.
    pub text: String,
}

impl Name {
    /// Whether it has the scope of `prefix`, and begins with its text.
    pub(crate) fn starts_with(&self, prefix: &Name) -> bool {
        self.region == prefix.region && self.text.starts_with(&prefix.text)
    }
}

impl Ord for Name {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        // An empty string has no valid address, at which glibc's `memcmp` is slow with AVX-512.
        let regions = self.region.bytes().cmp(other.region.bytes());
        regions.then_with(|| self.text.cmp(&other.text))
    }
}

impl PartialOrd for Name {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Who has a claim. Two holders differ if any of the fields does.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Holder {
    /// The node that sends the requests.
    pub node: NodeKey,
    /// The agent for which it does so; empty for the node itself.
    pub agent: String,
    /// A random number of the holder. A retry has the same one, which makes requests idempotent.
    pub nonce: u64,
}

/// A claim with its holder, as readers and other tables get it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lease {
    /// What is claimed.
    pub name: Name,
    /// Who holds it, or has marked it as done.
    pub holder: Holder,
    /// Greater than that of every earlier holder.
    pub fence: u64,
    /// In the table, a claim is held or done. A change can also have the other states.
    pub state: ClaimState,
    /// The time until it is free.
    pub left: Duration,
}

impl Lease {
    /// A copy that is older by `elapsed`.
    #[must_use]
    pub fn seen_at(&self, elapsed: Duration) -> Lease {
        Lease { left: self.left.saturating_sub(elapsed), ..self.clone() }
    }

    pub(crate) fn stored_at(self, clock: Duration) -> StoredLease {
        let Lease { name, holder, fence, state, left } = self;
        StoredLease { name, holder, fence, state, expires_at: left.saturating_add(clock) }
    }
}

/// A [`Lease`] as a table keeps it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct StoredLease {
    pub(crate) name: Name,
    pub(crate) holder: Holder,
    pub(crate) fence: u64,
    pub(crate) state: ClaimState,
    /// On the clock of the table.
    pub(crate) expires_at: Duration,
}

impl StoredLease {
    pub(crate) fn seen_at(&self, clock: Duration) -> Lease {
        let StoredLease { name, holder, fence, state, expires_at } = self.clone();
        Lease { name, holder, fence, state, left: expires_at.saturating_sub(clock) }
    }
}

/// A chunk of the initial claims of a new group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Import {
    /// The claims, whose times count from now.
    pub leases: Vec<Lease>,
    /// The new group issues only greater fences.
    pub last_fence: u64,
    /// Whether this chunk opens the table.
    pub is_last: bool,
}

/// A change of the table, which all voters make in the order of the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Takes, renews or ends a claim.
    Claim {
        /// The claim.
        name: Name,
        /// Who asks.
        holder: Holder,
        /// What to do with it.
        action: Action,
    },
    /// Names the founder of a region's group, unless there is one. From then on, the claims of the
    /// region do not change here.
    Appoint {
        /// The region that gets a group.
        region: String,
        /// The id of the first voter.
        voter: VoterId,
        /// Its node.
        node: NodeKey,
    },
    /// A chunk of the initial claims of a new group.
    Import(Import),
    /// Only advances the clock.
    Tick,
    /// Only marks the table as one of version 2.
    Upgrade,
    /// Changes a queue, or claims in a way that version 1 lacks.
    TaskRequest(TaskRequest),
    /// A chunk of the initial tasks of a new group.
    Tasks(Part),
    /// Forgets the tasks of a region, whose own group has them now. A table of version 5 forgets
    /// its claims too.
    Moved {
        /// The name of the region.
        region: String,
    },
    /// Sets the time for the history of tasks, and marks the table as one of version 3.
    WallClock {
        /// The leader's time in milliseconds since 1970.
        unix_ms: u64,
    },
    /// Replaces the list of the nodes that are frozen or denied. Since version 3.
    Exclude(Excluded),
    /// Starts new ids for events, and marks the table as one of version 4.
    Begin {
        /// The number from which this leader counts.
        random: u64,
    },
    /// A chunk of the events of the group that a new one continues.
    Events(EventChunk),
    /// Renews many leases of one node.
    Renew(Renewals),
    /// Sets the budget of the tasks.
    Budget(Size),
    /// A chunk of the throttles of a new group, from before version 5.
    Throttles(Vec<(Name, Throttle)>),
    /// A chunk of the settings of a new group. Like the next command, it marks the table as one of
    /// version 5.
    Settings(Vec<Settings>),
    /// Changes the budget of the tasks.
    ChangeBudget {
        /// The new limits.
        change: BudgetChange,
        /// The leader's time in milliseconds since 1970.
        unix_ms: u64,
    },
    /// Tells when the delays and done claims that follow begin. It marks the table as one of
    /// version 6, like a chunk of forgotten failures.
    LeaderTime {
        /// The leader's time in milliseconds since 1970, which may be wrong.
        unix_ms: u64,
    },
    /// Takes the outages up to a time off delays, holds, rates and done claims.
    VerifiedTime {
        /// A time that has surely been reached, in milliseconds since 1970.
        unix_ms: u64,
    },
    /// A chunk of the forgotten failures of a new group.
    ForgottenFailures(Vec<ForgottenFailures>),
    /// A chunk of the contents of a new group, after its tasks. It marks the table as one of
    /// version 7.
    Contents(ContentChunk),
    /// Raises the table to version 8, or drops all that this version adds. The commands that follow
    /// here change only a table that has it.
    Version8 {
        /// False if a member of the last release may get the log.
        is_on: bool,
    },
    /// The positions that the following requests of these nodes hand on.
    Positions(Vec<NodePosition>),
    /// Forgets the positions up to these, for which no member has to wait any more.
    Settled(Vec<NodePosition>),
    /// A chunk of the positions of a new group.
    ImportPositions(PositionChunk),
    /// A chunk of what the denial of a node keeps.
    Keep(Box<KeepChunk>),
    /// Forgets some finished tasks, if their files exceed these bytes or this number.
    EvictFiles(Size),
}

impl Command {
    /// Whether a node of the last release cannot decode it.
    pub const fn needs_version_8(&self) -> bool {
        match self {
            Command::TaskRequest(request) if request.op.is_about_steps() => true,
            Command::TaskRequest(request) if request.op.is_about_conversations() => true,
            Command::TaskRequest(request) => matches!(request.op, TaskOp::ClearEnded { .. }),
            Command::Version8 { .. } | Command::ImportPositions(_) => true,
            Command::Positions(_) | Command::Settled(_) | Command::Keep(_) => true,
            Command::EvictFiles(_) => true,
            _ => false,
        }
    }

    /// An estimate of its encoded length in bytes.
    pub fn weight(&self) -> usize {
        match self {
            Command::Claim { name, holder, .. } => {
                56 + name.region.len() + name.text.len() + holder.agent.len()
            }
            Command::Renew(renewals) => renewals.weight(),
            Command::TaskRequest(request) => request.weight(),
            Command::Tasks(part) => part.tasks.iter().map(Task::weight).sum(),
            Command::Keep(chunk) => 128 + size_of_val(&chunk.hashes[..]),
            Command::Exclude(nodes) => 64 + 33 * nodes.len(),
            Command::Events(_) | Command::Throttles(_) | Command::Settings(_) => PART_BYTES,
            Command::ForgottenFailures(_) | Command::ImportPositions(_) => PART_BYTES,
            Command::Positions(all) | Command::Settled(all) => 8 + POSITION_BYTES * all.len(),
            Command::Contents(chunk) => 64 + chunk.weight(),
            _ => 64,
        }
    }
}

/// The result of applying a [`Command`] to the table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// The caller holds the claim.
    Granted {
        /// Greater than that of every earlier holder.
        fence: u64,
    },
    /// Any other command was carried out.
    Applied,
    /// Somebody else holds this claim, or it is done.
    Taken(Box<Lease>),
    /// The caller does not hold the claim.
    Lost,
    /// The request would exceed the quota of its node.
    Full,
    /// This group does not decide about the claim, or not yet.
    Elsewhere,
    /// A leader of release 0.1.6 has not raised its table to the version of the request.
    Outdated,
    /// An outcome that only tasks have.
    Task(TaskOutcome),
    /// The leader did not put the request into its log. Since version 3.
    Refused(Refusal),
    /// The outcome of a [`Command::Renew`]. Since version 4.
    Renewed {
        /// The fences that the node does not hold. All others are renewed.
        missing: Vec<u64>,
    },
    /// Too many commands wait, so the leader did not put the request into its log. Since version 6.
    Busy,
    /// A leader answers this in place of [`Outcome::Granted`] if the caller's node has to wait for
    /// writes. No table gives it. Since version 8.
    GrantedAfter {
        /// Greater than that of every earlier holder.
        fence: u64,
        /// What they have written.
        earlier: Box<EarlierHolders>,
    },
}

/// Why a leader refuses a request for good.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Refusal {
    /// The sender lacks the right that the request needs.
    MissingRight {
        /// For paths, the first one that it may not claim.
        path_index: u8,
    },
    /// The sender is no admin, or the holder is neither frozen nor denied.
    NotRevocable,
    /// The region has no group, and no member that could start one.
    NoRegionLeaders,
    /// The sender may not merge a backup into this group.
    NotMergeable,
    /// The sender is neither an admin nor a voter. Since version 4.
    NotAdmin,
}

/// An entry of the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Batch {
    /// The number of batches that the leader had applied when it proposed this one.
    pub after: u64,
    /// The time since the last of them.
    pub elapsed: Duration,
    /// Shared, because openraft clones an entry for each follower and each read of the log.
    pub commands: Arc<[Command]>,
}
