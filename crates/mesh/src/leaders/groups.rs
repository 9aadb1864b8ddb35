//! Lists the groups of leaders, and starts new ones.

use std::io;

use knhk_mesh_core::identity::{Keypair, NodeId, Scope};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::time::Now;
use tokio::task::JoinSet;

use super::duties::announcement;
use super::log::Log;
use super::members::label;
use super::protocol::{Announcement, Answer, GroupId, Query, Request};
use super::repair::Trouble;
use super::table::Table;
use super::{Context, Leaders};
use crate::error::Stopped;
use crate::mesh::Mesh;

/// The leaders of the mesh or of a region.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Group {
    /// The region; `None` for the mesh.
    pub region: Option<String>,
    /// It rises with each recovery, and is the upper 16 bits of a fence.
    pub epoch: u16,
    /// It rises with each election.
    pub term: u64,
    /// The voter that was elected last.
    pub leader: NodeId,
    /// The voters. Claims need more than half of them.
    pub voters: Vec<NodeId>,
}

impl Group {
    /// Whether at least half of the voters are asleep, as `node` sees it. Voters that it does not
    /// watch count as awake, unless they are known to have failed.
    #[must_use]
    pub fn lacks_majority(&self, node: &Node, now: Now) -> bool {
        let answers = |peer| node.reaches(peer, now) != Some(false);
        let is_awake = |id: &&NodeId| **id == node.id() || node.peer(id).is_some_and(answers);
        2 * self.voters.iter().filter(is_awake).count() <= self.voters.len()
    }
}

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
}

/// # Leaders
///
/// Leaders decide about [claims](Mesh::claim). The node that [founds](crate::MeshBuilder::found) a
/// mesh is its first leader, and others are added as they join.
impl Mesh {
    /// The groups as their leaders announced them last, that of the mesh first.
    #[must_use]
    pub fn leaders(&self) -> Vec<Group> {
        self.inner.leaders.groups()
    }

    /// Asks the leader of each group which voters are silent. The result is `None` for a group
    /// whose leader does not answer or has no majority.
    pub async fn check_leaders(&self) -> Vec<(Group, Option<Vec<NodeId>>)> {
        let mut asked = JoinSet::new();
        for group in self.leaders() {
            let context = self.inner.leaders.context.clone();
            asked.spawn(async move {
                let silent = context.silent_voters(group.region.as_deref().unwrap_or("")).await;
                (group, silent)
            });
        }
        let mut all = asked.join_all().await;
        all.sort_by(|(a, _), (b, _)| a.region.cmp(&b.region));
        all
    }

    /// Makes this node the first leader of a mesh without a founder: an open one, or one with
    /// certificates. Call it once in the life of the mesh, on one node. `operator` is needed if the
    /// mesh has an operator's key and this node does not hold it.
    ///
    /// # Errors
    /// [`FoundError`].
    pub async fn init_leaders(&self, operator: Option<&Keypair>) -> Result<(), FoundError> {
        let leaders = &self.inner.leaders;
        leaders.context.read_announcements().await;
        if leaders.context.announced("").is_some() || leaders.voter(Scope::Mesh).is_some() {
            return Err(FoundError::Exists);
        }
        leaders.found(Scope::Mesh, 0, operator).await
    }

    /// Replaces the group of the handle's scope, whose majority is gone for good, by a new one that
    /// begins with this node.
    ///
    /// Only the claims in the log of this node are kept, so call it on a voter if one is left.
    /// Other claims can be granted a second time, and so can all if the old majority still runs
    /// somewhere, so this is refused while any member that answers has a working leader. New
    /// fences are greater than all old ones.
    ///
    /// # Errors
    /// [`FoundError`].
    pub async fn recover_leaders(&self, operator: Option<&Keypair>) -> Result<(), FoundError> {
        let leaders = &self.inner.leaders;
        if self.claims_work().await {
            // A leader still answers for a moment after it has lost its majority.
            tokio::time::sleep(leaders.context.settings.silence()).await;
            if self.claims_work().await {
                return Err(FoundError::Works);
            }
        }
        // A mesh of one region has one group.
        let region = leaders.context.node.region.clone();
        let others = self.with_node(move |task| task.node.registry().members_outside(&region));
        let has_regions = others.await? > 0 || self.leaders().len() > 1;
        let scope = if has_regions { self.scope } else { Scope::Mesh };
        if let Some(member) = leaders.context.member_with_leader(scope).await {
            if member == self.node_id().0 {
                return Err(FoundError::Works);
            }
            let member = self.with_node(move |task| label(task.node, member)).await?;
            return Err(FoundError::WorksElsewhere { member });
        }
        let last = self.leaders().iter().map(|group| group.epoch).max();
        leaders.found(scope, last.unwrap_or(0).saturating_add(1), operator).await
    }
}

impl Context {
    async fn silent_voters(&self, region: &str) -> Option<Vec<NodeId>> {
        let leader = self.announced(region)?.leader;
        let request = Request::Leader(region.into(), Query::Silent);
        match self.peers.ask(leader, &request, self.settings.failover).await? {
            Answer::Silent(silent) => Some(silent.into_iter().map(NodeId).collect()),
            _ => None,
        }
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

    async fn found(
        &self,
        scope: Scope,
        epoch: u16,
        operator: Option<&Keypair>,
    ) -> Result<(), FoundError> {
        let context = &self.context;
        let own = context.peers.with_node(|task| {
            (task.transport.trust().operator.clone(), task.node.may_lead(&task.node.id()))
        });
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
        if self.is_restored() || matches!(self.trouble(source), Some(Trouble::Copy)) {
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
        self.add_backup_to(&mut table).await?;
        let parts = table.export((scope == Scope::Region).then_some(&group.region), epoch);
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
