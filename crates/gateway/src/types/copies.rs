//! Where the claims and tasks are stored, as part of `/v1/status`.

use knhk_mesh::leaders::{self, RecoverySource};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The machines that store the claims and tasks of the mesh or of a region.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Copies {
    /// The region; null for the mesh.
    pub region: Option<String>,
    /// The names of the voters, and then of the learners, that have everything, with the long
    /// bodies and results. It is empty while no leader confirms that.
    pub current: Vec<String>,
    /// The names of the other voters and learners.
    pub behind: Vec<String>,
    /// The names of the voters whose loss would stop the group now: none if it can spare any one,
    /// and all if the node reaches no majority.
    #[serde(default)]
    pub single_points_of_failure: Vec<String>,
    /// One line for people: whether one machine can stop the group, and what would end that.
    #[serde(default)]
    pub availability: String,
    /// Why there is only one copy although another member may keep a second, or why the copies are
    /// not confirmed or compared.
    pub warning: Option<String>,
    /// The result of the last `leaders recover` at this node since its start.
    pub recovery: Option<Recovery>,
}

/// What a recovery has kept.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Recovery {
    /// `copy`, `backup`, `nothing`, or `other_recovery` if another node was first and has the
    /// numbers.
    pub source: String,
    /// The name of the node with that copy or that recovery.
    pub from: Option<String>,
    /// The number of all tasks.
    pub tasks: u64,
    /// The number of those that are done.
    pub done_tasks: u64,
    /// The number of claims that are held.
    pub held_claims: u64,
    /// The number of claims that are done.
    pub done_claims: u64,
    /// The names of the voters and learners that offered no copy, and may have a newer one.
    pub unreached: Vec<String>,
    /// Whether there are such nodes, and no other member has offered a copy either.
    pub was_alone: bool,
    /// How many of the tasks a damaged disk has lost. Each is in its queue as a failed task.
    pub lost_tasks: u64,
}

impl From<leaders::Copies> for Copies {
    fn from(copies: leaders::Copies) -> Self {
        Copies {
            region: copies.region,
            current: copies.current,
            behind: copies.behind,
            single_points_of_failure: copies.single_points_of_failure,
            availability: copies.availability,
            warning: copies.warning,
            recovery: copies.recovery.map(Recovery::from),
        }
    }
}

impl From<leaders::Recovery> for Recovery {
    fn from(recovery: leaders::Recovery) -> Self {
        let leaders::Recovery { tasks, done_tasks, held_claims, done_claims, was_alone, .. } =
            recovery;
        let (source, from) = match recovery.source {
            RecoverySource::Copy(name) => ("copy", Some(name)),
            RecoverySource::OtherRecovery(name) => ("other_recovery", Some(name)),
            RecoverySource::Backup => ("backup", None),
            _ => ("nothing", None),
        };
        let (source, unreached) = (source.into(), recovery.unreached);
        Recovery {
            source,
            from,
            tasks,
            done_tasks,
            held_claims,
            done_claims,
            unreached,
            was_alone,
            lost_tasks: recovery.lost_tasks,
        }
    }
}
