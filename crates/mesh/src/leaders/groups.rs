//! Lists the groups of leaders, and starts new ones.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use knhk_mesh_core::identity::{Keypair, NodeId, Scope};

use super::duties::announcement;
use super::log::Log;
use super::members::label;
use super::repair::LogFault;
use super::table::Table;
use super::{Context, Leaders};
#[cfg(doc)]
use crate::api::Mesh;
use crate::error::Stopped;
use crate::protocol::{Announcement, Group, GroupId, SeatState, typed};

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
    /// The mesh has an operator's key, and it was not given.
    #[error("only the operator's key of this mesh starts a group of leaders")]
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
    /// This node of a fleet has no log, and a voter that runs has one.
    #[error("this node has no log, so the claims and tasks that {member} holds would be lost")]
    #[non_exhaustive]
    LogElsewhere {
        /// The name of that voter.
        member: String,
    },
}

impl Context {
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
    pub(crate) async fn init(&self, operator: Option<&Keypair>) -> Result<(), FoundError> {
        self.context.read_announcements().await;
        if self.context.announced("").is_some() || self.voter(Scope::Mesh).is_some() {
            return Err(FoundError::Exists);
        }
        self.found(Scope::Mesh, 0, operator).await
    }

    /// Replaces the group of `scope`: see [`Mesh::recover_leaders`].
    pub(crate) async fn recover(
        &self,
        scope: Scope,
        operator: Option<&Keypair>,
    ) -> Result<(), FoundError> {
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
            let member = self
                .context
                .handle
                .read(move |view| label(view.node, member))
                .await
                .ok_or(Stopped)?;
            return Err(FoundError::WorksElsewhere { member });
        }
        if let Some(member) = self.voter_that_knows_more(scope).await {
            return Err(FoundError::LogElsewhere { member });
        }
        let last = self.groups().iter().map(|group| group.epoch).max();
        self.found(scope, last.unwrap_or(0).saturating_add(1), operator).await
    }

    /// If this node of a fleet has no log: the name of a voter that has one. To the operator, a
    /// node that has lost its disk looks like any other.
    async fn voter_that_knows_more(&self, scope: Scope) -> Option<String> {
        let has_nothing = !self.is_restored() && !self.last_table(scope).await.ok()?.is_open;
        if !has_nothing || !self.is_of_fleet.load(Relaxed) {
            return None;
        }
        let context = Arc::clone(&self.context);
        let voters = context.announced(context.region_of(scope))?.voters;
        let find = self.context.handle.read(move |view| {
            let votes = |&(id, node): &(_, _)| {
                node != context.me && context.state_of(view, id, node) == Some(SeatState::Votes)
            };
            voters.into_iter().find(votes).map(|(_, node)| label(view.node, node))
        });
        find.await?
    }

    async fn found(
        &self,
        scope: Scope,
        epoch: u16,
        operator: Option<&Keypair>,
    ) -> Result<(), FoundError> {
        let context = &self.context;
        let own = context
            .handle
            .read(|view| (view.trust().operator.clone(), view.node.may_lead(&view.node.id())));
        let (own_key, may_lead) = own.await.ok_or(Stopped)?;
        if !may_lead {
            return Err(FoundError::MayNotLead);
        }
        let mut table = self.last_table(scope).await?;
        let mut source = scope;
        if !table.is_open {
            // The claims of a region may never have left the group of the mesh.
            (table, source) = (self.last_table(Scope::Mesh).await?, Scope::Mesh);
        }
        // A restored log may be of a later epoch than all announcements that this node has.
        let epoch = if table.is_open { epoch.max(table.epoch().saturating_add(1)) } else { epoch };
        let epoch = self.epoch_after_backup(epoch);
        let may_have_forgotten = self.is_restored() || self.is_of_fleet.load(Relaxed);
        if may_have_forgotten || matches!(self.log_fault(source), Some(LogFault::Copy)) {
            table.skip_fences(epoch, context.clock.now().0);
        }
        let region = context.region_of(scope).to_owned();
        let mut group = GroupId::new(epoch, region, context.me, context.random());
        if let Some(operator) = operator.or(own_key.as_deref()) {
            group.sign(&context.node.mesh, operator);
        }
        if !context.accepts(&group) {
            return Err(FoundError::NoOperatorKey);
        }
        // The operator says that no node with a disk will return.
        context.handle.end_recovery_if(|view| view.node.recovers_silently()).await;
        self.add_backup_to(&mut table).await?;
        let parts = table.export_commands((scope == Scope::Region).then_some(&group.region), epoch);
        let voter = self.join(group, table).await?;
        for part in parts {
            voter.found(part).await.ok_or_else(|| io::Error::from(io::ErrorKind::TimedOut))?;
        }
        announcement(&voter).into_iter().for_each(|own| context.learn(own));
        Ok(())
    }

    /// What this node knows of the claims of `scope`, also from the copy of a log.
    pub(super) async fn last_table(&self, scope: Scope) -> io::Result<Table> {
        // Only one task at a time can open the file.
        let _tasks = self.tasks[scope as usize].lock().await;
        let log = match (self.voter(scope), &self.folder) {
            (Some(voter), _) => Some(voter.log.clone()),
            (None, Some(folder)) => {
                Log::open(folder, scope).await.map_err(io::Error::other)?.map(|(log, _)| log)
            }
            (None, None) => None,
        };
        Ok(log.map(|log| log.state().newest_table()).unwrap_or_default())
    }
}
