//! The groups of voters: listing them, checking them, and starting new ones.

use std::sync::Arc;

use knhk_mesh_core::identity::{Keypair, NodeId};
use knhk_mesh_core::membership::Presence as Said;
use knhk_mesh_leaders::recovery::founding::init;
use knhk_mesh_leaders::{ClaimsCheck, FoundError, is_closed};
use knhk_mesh_node::protocol::Group;
use tokio::task::JoinSet;

use super::Mesh;
use crate::error::Stopped;
use crate::health::obstacle::Obstacle;
use crate::leaders::Copies;
use crate::leaders::copies::CopyReport;

/// # Leaders
///
/// Leaders decide about [claims](Mesh::claim). The node that [founds](crate::MeshBuilder::found) a
/// mesh is its first leader, and others are added as they join.
impl Mesh {
    /// The groups as their leaders announced them last, that of the mesh first.
    #[must_use]
    pub fn leaders(&self) -> Vec<Group> {
        self.inner.queues.leaders.context.announcements.groups()
    }

    /// The groups, without those of regions that have no members any more.
    async fn groups_in_use(&self) -> Result<Vec<Group>, Stopped> {
        let mut groups = self.leaders();
        self.query(move |view| {
            groups.retain(|group| !is_closed(view.node, group));
            groups
        })
        .await
    }

    /// Where the claims and tasks of the mesh, and then of this node's region, are stored.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn copies(&self) -> Result<Vec<Copies>, Stopped> {
        let leaders = Arc::clone(&self.inner.queues.leaders);
        self.query(move |view| CopyReport::of(&leaders).copies(view)).await
    }

    /// Asks the leader of each group which voters are silent. The result is `None` for a group
    /// whose leader does not answer or has no majority. Regions without members are left out.
    #[doc(hidden)]
    pub async fn check_leaders(&self) -> Vec<(Group, Option<Vec<NodeId>>)> {
        let mut asked = JoinSet::new();
        for group in self.groups_in_use().await.unwrap_or_else(|_| self.leaders()) {
            let client = Arc::clone(&self.inner.queues.leaders.client);
            asked.spawn(async move {
                let silent = client.silent_voters(group.region.as_deref().unwrap_or("")).await;
                (group, silent)
            });
        }
        let mut all = asked.join_all().await;
        all.sort_by(|(a, _), (b, _)| a.region.cmp(&b.region));
        all
    }

    /// Makes this node the first leader of a mesh without a founder: an open one, or one with
    /// certificates. Call it once in the life of the mesh, on one node. `operator` is needed if the
    /// mesh has an operator's key and this node neither holds it nor is an admin.
    ///
    /// # Errors
    /// Fails if the mesh has leaders already, if this node may not lead or lacks the key, or if its
    /// disk fails.
    pub async fn init_leaders(&self, operator: Option<&Keypair>) -> Result<(), FoundError> {
        init(&self.inner.queues.leaders.voters, operator).await
    }

    /// Replaces the group of the handle's scope, whose majority is gone for good, by a new one that
    /// begins with this node.
    ///
    /// It begins with the newest copy of the claims and tasks that this node has or reaches, and
    /// [`Mesh::copies`] then tells what was kept. Other claims can be granted a second time, and so
    /// can all if the old majority still runs somewhere, so this is refused while any member that
    /// answers has a working leader. New fences are greater than all old ones. If another member
    /// recovers the group at the same time, only one of the two starts it, and both succeed.
    ///
    /// `operator` is needed unless this node holds that key, is an admin, or from protocol version
    /// 8 on, is the single voter of the group or one of its learners.
    ///
    /// # Errors
    /// Fails while the group works for any member, if this node may not lead or lacks the key, if
    /// its disk fails, or if the transfer of the newest copy breaks off.
    pub async fn recover_leaders(&self, operator: Option<&Keypair>) -> Result<(), FoundError> {
        self.inner.queues.leaders.recoveries.recover(self.scope, operator).await
    }

    /// Asks the leader that decides about the claims of the handle's scope whether it has a
    /// majority. That takes as long as a claim, and changes nothing.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let mesh = knhk_mesh::Mesh::builder().name("ada").found().join().await?;
    /// let check = mesh.check_claims().await?;
    /// assert_eq!((check.obstacle, check.only_voter), (None, Some("ada".into())));
    /// mesh.close().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn check_claims(&self) -> Result<ClaimsCheck, Stopped> {
        self.inner.queues.leaders.diagnostics.check(self.scope).await.ok_or(Stopped)
    }

    /// Explains the [`Unavailable`](crate::ClaimError::Unavailable) or
    /// [`NoLeaders`](crate::ClaimError::NoLeaders) that a request has just returned. It asks no
    /// other node, and goes by what the voters answered during that request.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn claims_obstacle(&self) -> Result<Obstacle, Stopped> {
        self.inner.queues.leaders.diagnostics.explain(self.scope).await.ok_or(Stopped)
    }

    /// Whether so many voters of a group are gone for good that its claims need
    /// [`Mesh::recover_leaders`].
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    #[doc(hidden)]
    pub async fn has_lost_majority(&self) -> Result<bool, Stopped> {
        Ok(!self.groups_without_majority().await?.is_empty())
    }

    /// The groups for which [`Mesh::has_lost_majority`] holds.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    #[doc(hidden)]
    pub async fn groups_without_majority(&self) -> Result<Vec<Group>, Stopped> {
        let mut groups = self.groups_in_use().await?;
        self.query(move |view| {
            groups.retain(|group| {
                let left =
                    group.voters.iter().filter(|id| view.node.presence(id) != Some(Said::Gone));
                2 * left.count() <= group.voters.len()
            });
            groups
        })
        .await
    }
}
