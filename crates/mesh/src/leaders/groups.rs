//! Lists the groups of leaders, and starts new ones.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_core::identity::{Keypair, NodeId, Scope};
use knhk_mesh_table::Table;

use super::copies::{Recovery, RecoverySource};
use super::duties::announcement;
use super::members::label;
use super::recovery::LogCopy;
use super::repair::LogFault;
use super::{Context, Leaders, lock};
#[cfg(doc)]
use crate::api::Mesh;
use crate::error::{Stopped, VersionError};
use crate::protocol::copies::Origin;
use crate::protocol::{Announcement, Group, GroupId, NodeKey, SeatState, typed};

/// Why no group was started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FoundError {
    /// The mesh has had leaders before.
    #[error("the mesh has leaders already")]
    Exists,
    /// A majority of the voters works.
    #[error("the leaders work, so there is nothing to recover")]
    Works,
    /// The mesh has an operator's key, it was not given, and this node is no admin.
    #[error("only an admin or the operator's key of this mesh starts a group of leaders")]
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
    #[error("the leaders work for {member}, although this node does not reach them")]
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
    /// Some members would not follow a group that an admin starts.
    #[error("older releases do not accept what an admin signs: {0}")]
    Version(#[from] VersionError),
    /// This node was retired. Its group would compete with that of the members.
    #[error("this node was retired, and is no member of the mesh")]
    Retired,
}

impl Context {
    /// Whether this node knows that it was retired.
    pub(super) async fn is_retired(&self) -> bool {
        self.handle.read(|view| view.node.is_retired(&view.node.id())).await == Some(true)
    }

    pub(super) async fn name_of(&self, node: NodeKey) -> Result<String, Stopped> {
        self.handle.read(move |view| label(view.node, node)).await.ok_or(Stopped)
    }

    pub(crate) async fn silent_voters(&self, region: &str) -> Option<Vec<NodeId>> {
        let leader = self.announced(region)?.leader;
        let request = typed::silent_voters().for_group(region.into());
        let silent = self.handle.ask(leader, request, self.settings.failover).await.ok()?;
        Some(silent.into_iter().map(NodeId).collect())
    }
}

impl Leaders {
    pub(crate) fn groups(&self) -> Vec<Group> {
        let describe = |announced: &Announcement| Group {
            region: Some(announced.group.region.clone()).filter(|region| !region.is_empty()),
            epoch: announced.group.epoch,
            term: announced.term.0,
            leader: NodeId(announced.leader),
            voters: announced.voters.iter().map(|(_, node)| NodeId(*node)).collect(),
        };
        self.context.groups.borrow().values().map(describe).collect()
    }

    /// Starts the first group of the mesh: see [`Mesh::init_leaders`].
    pub(crate) fn init<'a>(
        &'a self,
        operator: Option<&'a Keypair>,
    ) -> BoxFuture<'a, Result<(), FoundError>> {
        Box::pin(async move {
            self.context.read_announcements().await;
            if self.context.announced("").is_some() || self.voter(Scope::Mesh).is_some() {
                return Err(FoundError::Exists);
            }
            self.found(Scope::Mesh, 0, operator, None).await.map(drop)
        })
    }

    /// Replaces the group of `scope`: see [`Mesh::recover_leaders`].
    pub(crate) fn recover<'a>(
        &'a self,
        scope: Scope,
        operator: Option<&'a Keypair>,
    ) -> BoxFuture<'a, Result<(), FoundError>> {
        Box::pin(async move {
            let _alone = self.recoveries.running.lock().await;
            let epoch = self.last_epoch();
            if self.context.is_retired().await {
                return Err(FoundError::Retired);
            }
            if self.context.claims_work(scope).await {
                // A leader still answers for a moment after it has lost its majority.
                tokio::time::sleep(self.context.settings.silence()).await;
                if self.context.claims_work(scope).await {
                    return Err(FoundError::Works);
                }
            }
            // A mesh of one region has one group.
            let region = self.context.node.region.clone();
            let others =
                self.context.handle.read(move |view| view.node.registry().members_outside(&region));
            let has_regions = others.await.ok_or(Stopped)? > 0 || self.groups().len() > 1;
            let scope = if has_regions { scope } else { Scope::Mesh };
            if let Some(member) = self.context.member_with_leader(scope).await {
                if member == self.context.me {
                    return Err(FoundError::Works);
                }
                return Err(FoundError::WorksElsewhere {
                    member: self.context.name_of(member).await?,
                });
            }
            self.context.check_may_found(operator).await?;
            let recovery = Box::pin(self.replace_group(scope, epoch, operator)).await?;
            lock(&self.recoveries.last)[scope as usize] = Some(recovery);
            Ok(())
        })
    }

    /// The greatest epoch among all groups.
    pub(super) fn last_epoch(&self) -> Option<u16> {
        self.context.groups.borrow().values().map(|known| known.group.epoch).max()
    }

    /// Starts a group from the newest copy, unless another node has done so since `epoch`.
    async fn replace_group(
        &self,
        scope: Scope,
        epoch: Option<u16>,
        operator: Option<&Keypair>,
    ) -> Result<Recovery, FoundError> {
        let context = &self.context;
        let Some((_turn, offers)) = self.take_turn(scope, epoch).await? else {
            let leader = context.announced(context.region_of(scope)).ok_or(Stopped)?.leader;
            let source = RecoverySource::OtherRecovery(context.name_of(leader).await?);
            return Ok(Recovery::of(&Table::default(), source, Vec::new()));
        };
        // A node that has just started learns of its retirement from the members that it asked.
        if context.is_retired().await {
            return Err(FoundError::Retired);
        }
        let newest = self.newest_copy(scope, &offers).await?;
        let holder = newest.as_ref().map(|(_, holder)| *holder);
        if let Some(member) = self.voter_with_unsent_log(scope, holder, &offers.unreached).await {
            return Err(FoundError::LogElsewhere { member });
        }
        let epoch = self.last_epoch().unwrap_or(0).saturating_add(1);
        let mut recovery = self.found(scope, epoch, operator, newest).await?;
        recovery.was_alone = !offers.has_copy() && !offers.unreached.is_empty();
        for node in offers.unreached {
            recovery.unreached.push(context.name_of(node).await?);
        }
        recovery.unreached.sort_unstable();
        Ok(recovery)
    }

    /// The name of a running voter among the `unreached`; `None` if the `holder` of the newest copy
    /// is a voter itself. A release before protocol version 3 offers no copy, and deletes its log
    /// when it hears of a new group.
    async fn voter_with_unsent_log(
        &self,
        scope: Scope,
        holder: Option<NodeKey>,
        unreached: &BTreeSet<NodeKey>,
    ) -> Option<String> {
        let context = Arc::clone(&self.context);
        let mut voters = context.announced(context.region_of(scope))?.voters;
        if self.is_restored() || voters.iter().any(|(_, node)| Some(*node) == holder) {
            return None;
        }
        voters.retain(|(_, node)| unreached.contains(node));
        let find = self.context.handle.read(move |view| {
            let votes =
                |&(id, node): &(_, _)| context.state_of(view, id, node) == Some(SeatState::Votes);
            voters.into_iter().find(votes).map(|(_, node)| label(view.node, node))
        });
        find.await?
    }

    async fn found(
        &self,
        scope: Scope,
        epoch: u16,
        operator: Option<&Keypair>,
        newest: Option<(LogCopy, NodeKey)>,
    ) -> Result<Recovery, FoundError> {
        let context = &self.context;
        let may_lead = context.handle.read(|view| view.node.may_lead(&view.node.id()));
        if !may_lead.await.ok_or(Stopped)? {
            return Err(FoundError::MayNotLead);
        }
        let position = newest.as_ref().map(|(copy, _)| copy.position);
        let (mut table, holder, source) = match newest {
            Some((copy, holder)) => (copy.table, holder, scope),
            // The claims of a region may never have left the group of the mesh.
            None => (self.last_table(Scope::Mesh).await?, context.me, Scope::Mesh),
        };
        // A restored log may be of a later epoch than all announcements that this node has.
        let last = table.epoch().max(position.map_or(0, |position| position.group.0));
        let epoch = if table.is_open { epoch.max(last.saturating_add(1)) } else { epoch };
        let epoch = self.epoch_after_backup(epoch);
        let may_have_forgotten = self.is_restored() || self.is_of_fleet.load(Relaxed);
        if may_have_forgotten || matches!(self.log_fault(source), Some(LogFault::Copy)) {
            table.skip_fences(epoch, context.clock.now().0);
        }
        let region = context.region_of(scope).to_owned();
        let mut group = GroupId::new(epoch, region, context.me, context.random());
        context.sign_group(&mut group, operator).await?;
        // The operator says that no node with a disk will return.
        context.handle.end_recovery_if(|view| view.node.recovers_silently()).await;
        if epoch > 0 {
            table.start_fences(group.epoch, group.random);
        }
        let (source, as_of_ms) =
            self.fall_back_on_backup(&mut table, &group.region, holder).await?;
        let as_of_ms = position.and(table.changed_ms()).unwrap_or(as_of_ms);
        let (founded_ms, last_added_ms) = (context.clock.now().0, table.tasks.last_added_ms());
        let origin = Origin { founded_ms, as_of_ms, last_added_ms, source: position };
        let region = (scope == Scope::Region).then_some(&group.region[..]);
        let parts = table.successor_commands(region, epoch, context.unique_random());
        let voter = self.join(group, table).await?;
        voter.learners.origin.get_or_init(|| origin);
        for part in parts {
            voter.found(part).await.ok_or_else(|| io::Error::from(io::ErrorKind::TimedOut))?;
        }
        announcement(&voter).into_iter().for_each(|own| context.learn(own));
        Ok(Recovery::of(&voter.log.state().table, source, Vec::new()))
    }

    /// Falls back on the backup if `table` is no copy from `holder`. Returns where the claims of
    /// `region` come from, and the time of the backup or 0.
    async fn fall_back_on_backup(
        &self,
        table: &mut Table,
        region: &str,
        holder: NodeKey,
    ) -> Result<(RecoverySource, u64), FoundError> {
        let (was_open, is_copy) = (table.is_open, table.decides(region));
        Ok(match self.add_backup_to(table).await? {
            _ if is_copy => (RecoverySource::Copy(self.context.name_of(holder).await?), 0),
            Some(taken) if !was_open => (RecoverySource::Backup, taken),
            _ => (RecoverySource::Nothing, 0),
        })
    }

    /// What this node knows of the claims of `scope`; a table that is not open if nothing.
    pub(super) async fn last_table(&self, scope: Scope) -> io::Result<Table> {
        Ok(self.own_copy(scope).await?.map(|copy| copy.table).unwrap_or_default())
    }
}
