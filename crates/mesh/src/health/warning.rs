//! What needs attention although writes and claims work. Each text gives the cause and one remedy,
//! and docs/TROUBLESHOOTING.md lists each name.

use super::{Quota, QuotaKind};

/// Something that puts data or availability at risk. Only the initial sync fails `status --check`.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Warning {
    /// This permanent node began with an empty disk or a backup, and lacks data that existed when
    /// it joined. It is not ready meanwhile.
    #[error(
        "this node began with an empty disk or a backup, and is not ready, because it lacks \
         {lacks}. Do not remove another permanent machine until it is ready"
    )]
    #[non_exhaustive]
    InitialSync {
        /// What it lacks, with the progress and the cause of a delay.
        lacks: String,
    },
    /// The tasks and claims of a group are on one disk, although another member may keep a copy.
    #[error("{} have only one copy, on {only}: {why}", tasks_of(region.as_deref()))]
    #[non_exhaustive]
    OneCopy {
        /// The region of the group; `None` for the mesh.
        region: Option<String>,
        /// The name of the member with the copy.
        only: String,
        /// Why there is no second one.
        why: String,
    },
    /// Each copy of a group's tasks lacks long bodies or results.
    #[error(
        "no copy of {} has all long bodies and results. Start the members that are offline, and \
         check the file quota of {behind}",
        tasks_of(region.as_deref())
    )]
    #[non_exhaustive]
    ContentsMissing {
        /// The region of the group; `None` for the mesh.
        region: Option<String>,
        /// The names of the members with those copies.
        behind: String,
    },
    /// No leader tells this node where the tasks and claims of a group are.
    #[error(
        "no copy of {} is known to be current, because no leader confirms one; they were last \
         stored on {behind}",
        tasks_of(region.as_deref())
    )]
    #[non_exhaustive]
    CopiesUnconfirmed {
        /// The region of the group; `None` for the mesh.
        region: Option<String>,
        /// The names of the last known voters and learners.
        behind: String,
    },
    /// Voters are offline, so the next failure may stop their group.
    #[error(
        "an offline copy may lack the latest tasks and claims{}: {names}",
        region.as_ref().map(|region| format!(" of region {region}")).unwrap_or_default()
    )]
    #[non_exhaustive]
    OfflineCopy {
        /// The region of the group; `None` for the mesh.
        region: Option<String>,
        /// Their names.
        names: String,
    },
    /// This node is a single voter, and has not compared its log with some copies since its start.
    #[error(
        "the log of {} was not compared with that of {names} since this node started. If this disk \
         was rolled back, finished work may run again until they are back",
        tasks_of(region.as_deref())
    )]
    #[non_exhaustive]
    LogNotCompared {
        /// The region of the group; `None` for the mesh.
        region: Option<String>,
        /// The names of the members with those copies.
        names: String,
    },
    /// No running member is known to hold some files.
    #[error(
        "no running member holds {}, such as {example:?}. `knhk-mesh file list` names the holders: \
         start those that are offline. It omits damaged copies, and two of those can repair each \
         other. If a file has no holder while all members run, put it again or delete it",
        if *count == 1 { "1 file".into() } else { format!("{count} files") }
    )]
    #[non_exhaustive]
    FilesWithoutHolder {
        /// Their number.
        count: usize,
        /// The name of one of them.
        example: String,
    },
    /// A group has most of its voters in one zone, although its members are in several.
    #[error(
        "zone {zone} of region {zone_region} has {in_zone} of the {voters} voters of {}, so tasks \
         and claims stop without that zone. Run a node that may vote in each of three zones, with \
         the same `--always-on` and `node.level` as the voters",
        if region.is_some() { "that region" } else { "the mesh" }
    )]
    #[non_exhaustive]
    ZoneMajority {
        /// The region of the group; `None` for the mesh.
        region: Option<String>,
        /// The zone.
        zone: String,
        /// The region of the zone.
        zone_region: String,
        /// The number of voters in it.
        in_zone: usize,
        /// The number of all voters.
        voters: usize,
    },
    /// Finished tasks fill four fifths of their budget.
    #[error(
        "the quota `{}` is {} % full, and beyond it the oldest results are forgotten. Read them, \
         and run `knhk-mesh task clear`, or raise `knhk-mesh task budget`",
        .0.kind.name(),
        100 * .0.used as u128 / .0.limit.max(1) as u128
    )]
    TaskBudget(Quota),
}

/// The tasks and claims of a group, in words.
pub(crate) fn tasks_of(region: Option<&str>) -> String {
    match region {
        None => "tasks and claims".into(),
        Some(region) => format!("the tasks and claims of region {region}"),
    }
}

impl Warning {
    /// The name in JSON and in metrics.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Warning::InitialSync { .. } => "initial_sync",
            Warning::OneCopy { .. } => "one_copy",
            Warning::ContentsMissing { .. } => "contents_missing",
            Warning::CopiesUnconfirmed { .. } => "copies_unconfirmed",
            Warning::OfflineCopy { .. } => "offline_copy",
            Warning::LogNotCompared { .. } => "log_not_compared",
            Warning::FilesWithoutHolder { .. } => "files_without_holder",
            Warning::ZoneMajority { .. } => "zone_majority",
            Warning::TaskBudget(_) => "task_budget",
        }
    }

    /// What distinguishes this warning from others of the same name, such as the region. It stays
    /// the same while the warning's figures change.
    #[must_use]
    pub fn subject(&self) -> &str {
        match self {
            Warning::OneCopy { region, .. }
            | Warning::ContentsMissing { region, .. }
            | Warning::CopiesUnconfirmed { region, .. }
            | Warning::OfflineCopy { region, .. }
            | Warning::LogNotCompared { region, .. }
            | Warning::ZoneMajority { region, .. } => region.as_deref().unwrap_or_default(),
            Warning::TaskBudget(quota) => quota.kind.name(),
            Warning::InitialSync { .. } | Warning::FilesWithoutHolder { .. } => "",
        }
    }

    /// The warning of `quota`, if it is a budget of finished tasks that is nearly used up.
    pub(crate) fn of_budget(quota: &Quota) -> Option<Warning> {
        let is_budget =
            matches!(quota.kind, QuotaKind::FinishedTasks(_) | QuotaKind::FinishedTaskCount(_));
        let is_short = quota.limit > 0 && quota.used >= quota.limit / 5 * 4;
        (is_budget && is_short).then(|| Warning::TaskBudget(quota.clone()))
    }
}
