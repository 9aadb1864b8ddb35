//! Starts a group when there is none that works: the first one, or one that goes on from the newest
//! copy of a lost log, or from a backup. It also merges what has diverged into the group.

pub mod backup;
pub(crate) mod error;
pub mod founding;
mod from_saved;
mod leader_check;
mod offers;
mod payloads;
pub mod report;
pub(crate) mod restore;
mod resumption;
pub(crate) mod review;
pub mod signing;
pub mod table_transfer;

use std::collections::BTreeSet;
use std::sync::Arc;

use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_core::identity::{Keypair, Scope};
use knhk_mesh_table::Table;
use parking_lot::Mutex;

use super::client::Client;
use super::context::Context;
use super::group::voters::Voters;
use super::members::label;
use crate::error::Stopped;
use crate::protocol::{NodeKey, SeatState, VoterAddress};
use error::FoundError;
use founding::found;
use leader_check::member_with_leader;
use offers::Stage;
use report::{Recovery, RecoverySource};
use signing::check_may_recover;

/// The recoveries of this node and of others. The arrays are by scope.
pub struct Recoveries {
    context: Arc<Context>,
    client: Arc<Client>,
    voters: Arc<Voters>,
    /// The lock is held during a recovery at this node.
    running: tokio::sync::Mutex<()>,
    stages: Mutex<[Stage; 2]>,
    last: Mutex<[Option<Recovery>; 2]>,
}

impl Recoveries {
    pub(crate) fn new(client: Arc<Client>, voters: Arc<Voters>) -> Self {
        Recoveries {
            context: Arc::clone(&client.context),
            client,
            voters,
            running: tokio::sync::Mutex::default(),
            stages: Mutex::default(),
            last: Mutex::default(),
        }
    }

    /// The result of the last recovery of `scope` since this node started.
    pub fn last(&self, scope: Scope) -> Option<Recovery> {
        self.last.lock()[scope as usize].clone()
    }

    /// Replaces the group of `scope`: see `Mesh::recover_leaders`.
    pub fn recover<'a>(
        &'a self,
        scope: Scope,
        operator: Option<&'a Keypair>,
    ) -> BoxFuture<'a, Result<(), FoundError>> {
        Box::pin(async move {
            let _alone = self.running.lock().await;
            let epoch = self.context.announcements.last_epoch();
            if self.context.is_retired().await {
                return Err(FoundError::Retired);
            }
            if self.client.claims_work(scope).await {
                // A leader still answers for a moment after it has lost its majority.
                tokio::time::sleep(self.context.settings.silence()).await;
                if self.client.claims_work(scope).await {
                    return Err(FoundError::Works);
                }
            }
            // A mesh of one region has one group.
            let region = self.context.node.region.clone();
            let others =
                self.context.handle.read(move |view| view.node.registry().members_outside(&region));
            let has_regions =
                others.await.ok_or(Stopped)? > 0 || self.context.announcements.groups().len() > 1;
            let scope = if has_regions { scope } else { Scope::Mesh };
            if let Some(member) = member_with_leader(&self.context, scope).await {
                if member == self.context.me {
                    return Err(FoundError::Works);
                }
                return Err(FoundError::WorksElsewhere {
                    member: self.context.name_of(member).await?,
                });
            }
            check_may_recover(&self.context, scope, operator).await?;
            let recovery = Box::pin(self.replace_group(scope, epoch, operator)).await?;
            self.last.lock()[scope as usize] = Some(recovery);
            Ok(())
        })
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
            return Ok(Recovery::of(&Table::default(), source));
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
        let epoch = self.context.announcements.last_epoch().unwrap_or(0).saturating_add(1);
        let mut recovery = found(&self.voters, scope, epoch, operator, newest).await?;
        recovery.was_alone = !offers.has_copy() && !offers.unreached.is_empty();
        for node in offers.unreached {
            recovery.unreached.push(context.name_of(node).await?);
        }
        recovery.unreached.sort_unstable();
        Ok(recovery)
    }

    /// The name of a running voter among the `unreached`; `None` if the `holder` of the newest copy
    /// is a voter itself. Its log may have what the newest copy lacks.
    async fn voter_with_unsent_log(
        &self,
        scope: Scope,
        holder: Option<NodeKey>,
        unreached: &BTreeSet<NodeKey>,
    ) -> Option<String> {
        let context = Arc::clone(&self.context);
        let mut voters = context.announced(context.region_of(scope))?.voters;
        if self.voters.is_restored() || voters.iter().any(|voter| Some(voter.node) == holder) {
            return None;
        }
        voters.retain(|voter| unreached.contains(&voter.node));
        let find = self.context.handle.read(move |view| {
            let votes = |&VoterAddress { id, node }: &VoterAddress| {
                context.announcements.state_of(view, id, node) == Some(SeatState::Votes)
            };
            voters.into_iter().find(votes).map(|voter| label(view.node, voter.node))
        });
        find.await?
    }
}
