//! How a recovery finds the newest copy of a group's log, and how two recoveries take turns.
//!
//! ```text
//!   Recover ─► every member within reach ─► Offer ─► CopyPart, from the newest ─► a new group
//! ```
//!
//! A node marks itself as recovering before it asks. So of two that reach each other, at least one
//! learns of the other, and one waits for the other's group.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex};

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_table::Table;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::copies::Recovery;
use super::log::Log;
use super::members::{reaches, reads_version};
use super::{Context, FoundError, Leaders, lock};
use crate::dropped::Dropped;
use crate::error::Stopped;
use crate::fs::blocking;
use crate::node_task::budget::Class;
use crate::protocol::copies::{LogPosition, Offer};
use crate::protocol::{Answer, NodeKey, typed};

/// The bytes of a copy in one answer.
const PART_BYTES: usize = 128 << 10;
/// A table with the most claims and tasks is shorter.
pub(super) const MAX_TABLE: u64 = 1 << 30;
/// How often one part is asked for.
const TRIES: usize = 3;
/// The most members without a link that are asked.
const MAX_DIALLED: usize = 16;

/// The claims and tasks of a log, after all its entries.
#[derive(Clone)]
pub(super) struct LogCopy {
    pub(super) position: LogPosition,
    pub(super) table: Table,
}

impl LogCopy {
    /// Returns `None` if the log lacks a part of the table with which its group began.
    pub(super) fn of(log: &Log) -> Option<LogCopy> {
        let state = log.state();
        let position = LogPosition::new(&log.owner.group, state.last_log_id());
        Some(LogCopy { position, table: state.newest_table() }).filter(|copy| copy.table.is_open)
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    /// It asks the members, and still yields to a node with a greater key.
    Asking,
    Founding,
}

/// The encoded table that a recovery on another node is fetching.
type Outgoing = Option<(LogPosition, Arc<Vec<u8>>)>;

/// The recoveries of this node and of others. The arrays are by scope.
#[derive(Default)]
pub(super) struct Recoveries {
    /// The lock is held during a recovery at this node.
    pub(super) running: tokio::sync::Mutex<()>,
    stages: Mutex<[Stage; 2]>,
    pub(super) outgoing: Mutex<[Outgoing; 2]>,
    pub(super) last: Mutex<[Option<Recovery>; 2]>,
}

/// Other recoveries of the scope wait until this is dropped.
pub(super) struct Turn<'a>(&'a Recoveries, Scope);

impl Turn<'_> {
    fn set(&self, stage: Stage) -> Stage {
        std::mem::replace(&mut lock(&self.0.stages)[self.1 as usize], stage)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.set(Stage::Idle);
    }
}

/// What the members have answered.
#[derive(Default)]
pub(super) struct Offers {
    newest: Option<(LogPosition, NodeKey)>,
    another_goes_first: bool,
    /// The voters and learners that gave no answer.
    pub(super) unreached: BTreeSet<NodeKey>,
}

impl Offers {
    pub(super) const fn has_copy(&self) -> bool {
        self.newest.is_some()
    }
}

impl Context {
    /// The table of the log on `node`, unless that has moved on from `position`.
    pub(super) async fn fetch_copy(
        &self,
        scope: Scope,
        node: NodeKey,
        position: LogPosition,
    ) -> Option<Table> {
        let (mut bytes, mut failures) = (Vec::new(), 0);
        while failures < TRIES && (bytes.len() as u64) < MAX_TABLE {
            let region = self.region_of(scope).to_owned();
            let request = typed::copy_part(region, position, bytes.len() as u64);
            match self.handle.ask(node, request, 20 * self.settings.failover).await {
                Ok(part) if part.len() < PART_BYTES => {
                    bytes.extend(part);
                    let table = blocking(move || Table::decode(&bytes)).await;
                    return table.or_warn("a member sent a malformed copy of the claims");
                }
                Ok(part) => {
                    bytes.extend(part);
                    failures = 0;
                }
                Err(_) => failures += 1,
            }
        }
        None
    }
}

impl Leaders {
    /// Collects the offers once no other recovery goes first. Returns `None` if one has started a
    /// working group after `epoch`.
    pub(super) async fn take_turn(
        &self,
        scope: Scope,
        epoch: Option<u16>,
    ) -> Result<Option<(Turn<'_>, Offers)>, Stopped> {
        let context = &self.context;
        loop {
            let turn = Turn(&self.recoveries, scope);
            turn.set(Stage::Asking);
            let offers = self.ask_for_offers(scope).await.ok_or(Stopped)?;
            if self.last_epoch() > epoch && context.has_leader(context.region_of(scope)).await {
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
        let (mut voters, mut learners) = (Vec::new(), Vec::new());
        if let Some(known) = context.announced(&region) {
            voters.extend(known.voters.iter().map(|(_, node)| *node));
            learners = [known.trailer.learners.in_sync, known.trailer.learners.behind].concat();
        }
        let unreached = voters.iter().chain(&learners).copied().filter(|node| *node != context.me);
        let mut offers = Offers { unreached: unreached.collect(), ..Offers::default() };
        let (me, of_region) = (context.me, region.clone());
        let nodes = context.handle.read(move |view| {
            let (node, registry) = (view.node, view.node.registry());
            let peers = registry.all().filter_map(|peer| registry.get(peer));
            let peers = peers.filter(|peer| of_region.is_empty() || peer.region == of_region);
            let is_here = |key: &NodeKey| reaches(view, *key) == Some(true);
            // A learner that was reached through the lost machine seems absent until it is dialled.
            voters.retain(|key| reaches(view, *key).is_none());
            let dialled = learners.into_iter().chain(voters).take(MAX_DIALLED);
            let linked = peers.map(|peer| peer.id.0).filter(is_here);
            let all = BTreeSet::from_iter(linked.chain(dialled)).into_iter();
            all.filter(|key| *key != me && node.may_lead(&NodeId(*key)))
                .filter(|key| reads_version(node, *key, 3))
                .map(|key| (key, is_here(&key)))
                .collect::<Vec<_>>()
        });
        let asked = JoinSet::from_iter(nodes.await?.into_iter().map(|(node, is_here)| {
            let (handle, request) = (context.handle.clone(), typed::recover(region.clone()));
            let limit = context.settings.failover * if is_here { 10 } else { 2 };
            async move { (node, handle.ask(node, request, limit).await) }
        }));
        for (node, answer) in asked.join_all().await {
            let Ok(Offer { goes_first, copy, announced }) = answer else { continue };
            offers.unreached.remove(&node);
            offers.another_goes_first |= goes_first;
            offers.newest = offers.newest.max(copy.map(|position| (position, node)));
            if let Some(announced) = announced {
                context.learn_from(node, announced).await;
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
        let own = self.own_copy(scope).await?;
        let own_position = own.as_ref().map(|own| own.position);
        let Some((position, node)) = offers.newest.filter(|(at, _)| Some(*at) > own_position)
        else {
            return Ok(own.map(|own| (own, self.context.me)));
        };
        drop(own);
        if let Some(table) = self.context.fetch_copy(scope, node, position).await {
            return Ok(Some((LogCopy { position, table }, node)));
        }
        Err(FoundError::CopyNotFetched { member: self.context.name_of(node).await? })
    }

    /// The claims and tasks of `scope` that this node has, also in a log that does not vote.
    pub(super) async fn own_copy(&self, scope: Scope) -> io::Result<Option<LogCopy>> {
        // Only one task at a time can open the file.
        let _tasks = self.tasks[scope as usize].lock().await;
        let of_log = self.own_log(scope).await?.as_ref().and_then(LogCopy::of);
        Ok(of_log.or_else(|| self.superseded_copy(scope).map(Arc::unwrap_or_clone)))
    }

    /// The caller holds the lock of the scope's tasks.
    pub(super) async fn own_log(&self, scope: Scope) -> io::Result<Option<Log>> {
        let log = match (self.voter(scope), &self.folder) {
            (Some(voter), _) => Some(voter.log.clone()),
            (None, Some(folder)) => {
                Log::open(folder, scope).await.map_err(io::Error::other)?.map(|(log, _)| log)
            }
            (None, None) => None,
        };
        Ok(log.filter(|log| log.owner.group.region == self.context.region_of(scope)))
    }

    fn scope_of(&self, region: &str) -> Option<Scope> {
        Scope::ALL.into_iter().find(|scope| self.context.region_of(*scope) == region)
    }

    /// The node `from` wants to recover the group of `region`.
    pub(crate) async fn on_recover(&self, from: NodeKey, region: &str) -> Option<Answer> {
        let scope = self.scope_of(region)?;
        let goes_first = {
            let stage = &mut lock(&self.recoveries.stages)[scope as usize];
            if *stage == Stage::Asking && from > self.context.me {
                *stage = Stage::Idle;
            }
            *stage != Stage::Idle
        };
        let copy = match goes_first {
            true => None,
            false => self.own_copy(scope).await.or_warn("the log of claims cannot be read")?,
        };
        let (copy, announced) = (copy.map(|copy| copy.position), self.context.announced(region));
        Some(Answer::Offer(Box::new(Offer { goes_first, copy, announced })))
    }

    /// The node `from` fetches the copy that this one has offered. A short part is the last.
    pub(crate) async fn on_copy_part(
        &self,
        from: NodeKey,
        region: &str,
        (position, offset): (LogPosition, u64),
    ) -> Option<Answer> {
        let scope = self.scope_of(region)?;
        let cached = lock(&self.recoveries.outgoing)[scope as usize].clone();
        let bytes = if let Some((_, bytes)) = cached.filter(|(of, _)| *of == position) {
            bytes
        } else {
            let copy = self.own_copy(scope).await.ok()?.filter(|own| own.position == position)?;
            Arc::new(blocking(move || copy.table.freeze().encode()).await)
        };
        let rest = bytes.get(usize::try_from(offset).ok()?..)?;
        let part = rest[..rest.len().min(PART_BYTES)].to_vec();
        lock(&self.recoveries.outgoing)[scope as usize] =
            (part.len() == PART_BYTES).then(|| (position, Arc::clone(&bytes)));
        self.context.handle.admit(from, Class::Log, part.len()).await;
        Some(Answer::CopyPart(part))
    }
}
