//! Which members are the learners of a group with one voter. A learner that stays away is removed
//! from the group, so that the leader stops sending to it. It keeps its log, and continues from
//! there when it is added again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use tokio::time::Instant;

use super::invitations::invite;
use super::membership::change_members;
use super::{ChangeError, REPLACE_AFTER, Reconfigurer};
use crate::group::choice::{Candidate, State};
use crate::protocol::{NodeKey, VoterId};
use crate::raft::learners::COPIES;

/// How often a learner in sync is asked whether it still has its log.
const CONFIRM_EVERY: Duration = Duration::from_secs(20);
/// A member that could not join comes after all others for this long.
const FAILURE_PENALTY: Duration = Duration::from_secs(60);
/// A single copy is a problem once a member that could keep another has been here for this long.
const OVERDUE_AFTER: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(crate) struct Placement {
    /// When each member was last asked to join, and the id of its log if it agreed.
    asked: BTreeMap<NodeKey, (Instant, Option<VoterId>)>,
    /// Since when each learner has been absent.
    absent: BTreeMap<VoterId, Instant>,
    /// Since when no learner has been in sync, although a member could be.
    alone_since: Option<Instant>,
}

/// Whether the voter and its learners are two always-on members and a third. They vote together
/// once the two run, and the third needs its place in the group for that if it still sleeps.
fn will_all_vote(all: &[Candidate]) -> bool {
    let copies = || all.iter().filter(|it| it.seat.or(it.learner).is_some() && !it.is_diskless);
    copies().count() == COPIES && copies().filter(|it| it.is_always_on).count() == 2
}

impl Reconfigurer {
    /// Adds, confirms and removes learners, after the voters have been chosen among `all`.
    pub(super) async fn place_learners(&mut self, all: &[Candidate]) -> Result<(), ChangeError> {
        let voter = Arc::clone(&self.voter);
        let own = voter.log.owner.id;
        let members = voter.members();
        if !members.voter_ids().eq([own]) {
            self.placement = Placement::default();
            *voter.learners.overdue.lock() = None;
            return Ok(());
        }
        let others = members.nodes().filter(|(id, _)| **id != own);
        let present: BTreeMap<VoterId, NodeKey> = others.map(|(id, node)| (*id, *node)).collect();
        let pool = self.learner_pool(all, &present);
        self.note_overdue(pool.first().map(|best| best.node));
        let mut wanted = self.confirm(&pool[..pool.len().min(COPIES - 1)]).await;
        let keeps_absent = will_all_vote(all);
        let before = std::mem::take(&mut self.placement.absent);
        for (&id, &node) in &present {
            let is_absent = pool.iter().all(|candidate| candidate.node != node);
            let since = match before.get(&id) {
                Some(&since) if is_absent => since,
                _ => Instant::now(),
            };
            if is_absent {
                self.placement.absent.insert(id, since);
            }
            let has_room = wanted.len() < COPIES - 1 && wanted.values().all(|other| *other != node);
            if has_room && (keeps_absent || since.elapsed() < REPLACE_AFTER) {
                wanted.insert(id, node);
            }
        }
        *voter.learners.passive.lock() = wanted.keys().copied().collect();
        let unwanted = present.keys().copied().filter(|id| !wanted.contains_key(id));
        let unwanted = BTreeSet::from_iter(unwanted);
        if !unwanted.is_empty() {
            change_members(&voter, ChangeMembers::RemoveNodes(unwanted)).await?;
        }
        if wanted.keys().any(|id| !present.contains_key(id)) {
            change_members(&voter, ChangeMembers::AddNodes(wanted)).await?;
        }
        Ok(())
    }

    /// The members that could be learners now, the best first.
    fn learner_pool<'a>(
        &mut self,
        all: &'a [Candidate],
        present: &BTreeMap<VoterId, NodeKey>,
    ) -> Vec<&'a Candidate> {
        let context = &self.voter.context;
        let asked = &mut self.placement.asked;
        asked.retain(|_, (at, _)| at.elapsed() < FAILURE_PENALTY);
        let is_learner = |c: &Candidate| present.values().any(|node| *node == c.node);
        // Members without a link are not dialled, because any number of them may be asleep.
        let is_available =
            |c: &Candidate| c.state == State::Here || (c.state == State::Unknown && is_learner(c));
        let pool = all.iter().filter(|c| c.may_learn && c.node != context.me && is_available(c));
        let mut pool = Vec::from_iter(pool);
        pool.sort_by_key(|c| {
            let failed = asked.get(&c.node).filter(|(_, id)| id.is_none()).map(|(at, _)| *at);
            let is_near = (&c.region, &c.zone) == (&context.node.region, &context.node.zone);
            (failed, c.is_diskless, !c.is_always_on, !is_learner(c), c.relayed, is_near)
        });
        pool
    }

    /// Asks those of `chosen` for which that is due, and returns the ones that keep a log.
    async fn confirm(&mut self, chosen: &[&Candidate]) -> BTreeMap<VoterId, NodeKey> {
        let limit = 2 * self.voter.context.settings.failover;
        let in_sync = self.voter.learners.in_sync.borrow().clone();
        let is_due = |c: &&&Candidate| {
            self.placement.asked.get(&c.node).is_none_or(|(at, id)| {
                let is_in_sync = id.is_some_and(|id| in_sync.contains(&id));
                at.elapsed() >= if is_in_sync { CONFIRM_EVERY } else { limit }
            })
        };
        let due: Vec<_> = chosen.iter().filter(is_due).map(|c| (c.node, c.state)).collect();
        let group = &self.voter.log.owner.group;
        let joined = invite(&self.voter, &mut self.pauses, group, &due, limit).await;
        let asked = &mut self.placement.asked;
        for (node, _) in due {
            asked.insert(node, (Instant::now(), joined.get(&node).copied()));
        }
        chosen.iter().filter_map(|c| Some((asked.get(&c.node)?.1?, c.node))).collect()
    }

    fn note_overdue(&mut self, best: Option<NodeKey>) {
        let is_alone = best.is_some() && self.voter.learners.in_sync.borrow().is_empty();
        let since = &mut self.placement.alone_since;
        *since = is_alone.then(|| since.unwrap_or_else(Instant::now));
        let is_overdue = since.is_some_and(|since| since.elapsed() >= OVERDUE_AFTER);
        *self.voter.learners.overdue.lock() = if is_overdue { best } else { None };
    }
}
