//! How a recovery finds the newest copy of a group's log, and how two recoveries take turns.
//!
//! ```text
//!   Recover ─► every member within reach ─► Offer ─► CopyPart, from the newest ─► a new group
//! ```
//!
//! A node marks itself as recovering before it asks. So of two that reach each other, at least one
//! learns of the other, and one waits for the other's group.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Arc;

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_node::node_task::budget::Class;
use knhk_mesh_table::Frozen;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Recoveries;
use super::backup::skip_unknown_epochs;
use super::error::FoundError;
use crate::dropped::Dropped;
use crate::error::Stopped;
use crate::fs::blocking;
use crate::group::voters::{Outgoing, OwnCopies};
use crate::members::reaches;
use crate::protocol::copies::{LogPosition, Offer};
use crate::protocol::{Answer, NodeKey, typed};
use crate::raft::log::read_part;
use crate::raft::log_copy::{COPY_PART_BYTES, LogCopy, fetch_newest};
use crate::refusal::RefusalCause;

/// The most members without a link that are asked.
const MAX_DIALLED: usize = 16;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    #[default]
    Idle,
    /// It asks the members, and still yields to a node with a greater key.
    Asking,
    Founding,
}

/// Other recoveries of the scope wait until this is dropped.
pub(crate) struct Turn<'a> {
    recoveries: &'a Recoveries,
    scope: Scope,
}

impl Turn<'_> {
    fn set(&self, stage: Stage) -> Stage {
        std::mem::replace(&mut self.recoveries.stages.lock()[self.scope as usize], stage)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.set(Stage::Idle);
    }
}

/// What the members have answered.
#[derive(Default)]
pub(crate) struct Offers {
    newest: Option<(LogPosition, NodeKey)>,
    another_goes_first: bool,
    /// The voters and learners that gave no answer.
    pub(crate) unreached: BTreeSet<NodeKey>,
}

impl Offers {
    pub(crate) const fn has_copy(&self) -> bool {
        self.newest.is_some()
    }
}

impl Recoveries {
    /// Collects the offers once no other recovery goes first. Returns `None` if one has started a
    /// working group after `epoch`.
    pub(super) async fn take_turn(
        &self,
        scope: Scope,
        epoch: Option<u16>,
    ) -> Result<Option<(Turn<'_>, Offers)>, Stopped> {
        let context = &self.context;
        loop {
            let turn = Turn { recoveries: self, scope };
            turn.set(Stage::Asking);
            let offers = self.ask_for_offers(scope).await.ok_or(Stopped)?;
            if self.context.announcements.last_epoch() > epoch
                && self.client.has_leader(context.region_of(scope)).await
            {
                return Ok(None);
            }
            if !offers.another_goes_first && turn.set(Stage::Founding) == Stage::Asking {
                return Ok(Some((turn, offers)));
            }
            drop(turn);
            sleep(context.settings.failover / 2).await;
        }
    }

    async fn ask_for_offers(&self, scope: Scope) -> Option<Offers> {
        let context = &self.context;
        let region = context.region_of(scope).to_owned();
        let mut voters = Vec::new();
        let mut learners = Vec::new();
        if let Some(known) = context.announced(&region) {
            voters.extend(known.voter_nodes());
            learners = [known.trailer.learners.in_sync, known.trailer.learners.behind].concat();
        }
        let unreached = voters.iter().chain(&learners).copied().filter(|node| *node != context.me);
        let mut offers = Offers { unreached: unreached.collect(), ..Offers::default() };
        let me = context.me;
        let of_region = region.clone();
        let nodes = context.handle.read(move |view| {
            let node = view.node;
            let registry = view.node.registry();
            let peers = registry.all().filter_map(|peer| registry.get(peer));
            let peers = peers.filter(|peer| of_region.is_empty() || peer.region == of_region);
            let is_here = |key: &NodeKey| reaches(view, *key) == Some(true);
            // A learner that was reached through the lost machine seems absent until it is dialled.
            voters.retain(|key| reaches(view, *key).is_none());
            let dialled = learners.into_iter().chain(voters).take(MAX_DIALLED);
            let linked = peers.map(|peer| peer.id.0).filter(is_here);
            let all = BTreeSet::from_iter(linked.chain(dialled)).into_iter();
            all.filter(|key| *key != me && node.may_lead(&NodeId(*key)))
                .map(|key| (key, is_here(&key)))
                .collect::<Vec<_>>()
        });
        let asked = JoinSet::from_iter(nodes.await?.into_iter().map(|(node, is_here)| {
            let handle = context.handle.clone();
            let request = typed::recover(region.clone());
            let limit = context.settings.failover * if is_here { 10 } else { 2 };
            async move { (node, handle.ask(node, request, limit).await) }
        }));
        for (node, answer) in asked.join_all().await {
            let Ok(Offer { goes_first, copy, announced }) = answer else { continue };
            offers.unreached.remove(&node);
            offers.another_goes_first |= goes_first;
            offers.newest = offers.newest.max(copy.map(|position| (position, node)));
            if let Some(announced) = announced {
                context.announcements.learn_from(node, announced).await;
            }
        }
        Some(offers)
    }

    /// The newest among the own copy and those that were offered, and the node that had it.
    pub(super) async fn newest_copy(
        &self,
        scope: Scope,
        offers: &Offers,
    ) -> Result<Option<(LogCopy, NodeKey)>, FoundError> {
        let own = self.voters.own_copy(scope).await?;
        let own_position = own.as_ref().map(|own| own.position);
        // An older copy would lack what was acknowledged, so only the newest one is tried.
        let Some(newest) = offers.newest.filter(|(at, _)| Some(*at) > own_position) else {
            return Ok(own.map(|own| (own, self.context.me)));
        };
        drop(own);
        let fetched = fetch_newest(&self.context, scope, vec![newest]).await;
        if let Some(copy) = fetched.or_warn("the newest copy of the tasks has not arrived") {
            return Ok(copy);
        }
        Err(FoundError::CopyNotFetched { member: self.context.name_of(newest.1).await? })
    }

    fn scope_of(&self, region: &str) -> Result<Scope, RefusalCause> {
        let scope = Scope::ALL.into_iter().find(|scope| self.context.region_of(*scope) == region);
        scope.ok_or(RefusalCause::NotHere("the group of that region"))
    }

    /// The node `from` wants to recover the group of `region`.
    pub async fn on_recover(&self, from: NodeKey, region: &str) -> Result<Answer, RefusalCause> {
        let scope = self.scope_of(region)?;
        let goes_first = {
            let stage = &mut self.stages.lock()[scope as usize];
            if *stage == Stage::Asking && from > self.context.me {
                *stage = Stage::Idle;
            }
            *stage != Stage::Idle
        };
        let copy = match goes_first {
            true => None,
            false => self
                .voters
                .own_copy(scope)
                .await
                .map_err(RefusalCause::warn_of_disk("the log of claims cannot be read"))?,
        };
        let copy = copy.map(|copy| copy.position);
        let announced = self.context.announced(region);
        Ok(Answer::Offer(Box::new(Offer { goes_first, copy, announced })))
    }

    /// The own copy at `position`. A log is sent unchanged, because its voter may go on from it.
    async fn copy_to_send(
        &self,
        scope: Scope,
        position: LogPosition,
    ) -> Result<LogCopy, RefusalCause> {
        let OwnCopies { of_log, other } = self.voters.own_copies(scope).await?;
        if let Some(copy) = of_log.filter(|copy| copy.position == position) {
            return Ok(copy);
        }

        let copy = other.filter(|copy| copy.position == position);
        let mut copy = copy.ok_or(RefusalCause::NotHere("a copy at that position"))?;
        if self.voters.superseded().backup_position(scope) == Some(position) {
            skip_unknown_epochs(&mut copy);
        }
        Ok(copy)
    }

    /// The node `from` fetches the copy that this one has offered. A short part is the last.
    pub async fn on_copy_part(
        &self,
        from: NodeKey,
        region: &str,
        position: LogPosition,
        offset: u64,
    ) -> Result<Answer, RefusalCause> {
        let scope = self.scope_of(region)?;
        let (table, rest) = if let Some(cached) = self.voters.continue_outgoing(scope, position) {
            (cached.table, cached.rest)
        } else {
            let copy = self.copy_to_send(scope, position).await?;
            (Arc::new(blocking(move || copy.table.freeze()).await), None)
        };
        // A part that is asked for again is encoded again, with all before it.
        let rest = rest.filter(|(at, _)| *at <= offset);
        let (at, mut rest) = rest.unwrap_or_else(|| (0, Frozen::clone(&table).whole()));
        let skip =
            move || Ok((io::copy(&mut (&mut rest).take(offset - at), &mut io::sink())?, rest));
        let (skipped, rest) = blocking::<io::Result<_>>(skip).await?;
        if at + skipped < offset {
            return Err(RefusalCause::NotHere("a copy of that length"));
        }
        let (rest, part) = read_part(rest, COPY_PART_BYTES).await?;
        let rest = Some((offset + part.len() as u64, rest));
        let outgoing = (part.len() == COPY_PART_BYTES).then(|| Outgoing { position, table, rest });
        self.voters.set_outgoing(scope, outgoing);
        self.context.handle.admit(from, Class::Log, part.len()).await;
        Ok(Answer::CopyPart(part))
    }
}
