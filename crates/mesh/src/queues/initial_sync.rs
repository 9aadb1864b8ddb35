//! Whether this node has its copy of the tasks and claims of one group, with their long bodies and
//! results, or the group needs no copy here.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_leaders::Leaders;
use knhk_mesh_leaders::context::Context;
use knhk_mesh_leaders::members::{has_stopped, is_gone, label};
use knhk_mesh_leaders::protocol::{Announcement, VoterAddress, VoterId};
use knhk_mesh_leaders::raft::contents::has_contents;
use knhk_mesh_leaders::raft::learners::COPIES;
use knhk_mesh_leaders::raft::voter::Voter;
use knhk_mesh_node::members::{Presence, presence};
use knhk_mesh_node::node_task::NodeView;
use knhk_mesh_node::protocol::NodeKey;
use knhk_mesh_node::protocol::files::Content;

use super::Queues;
use crate::blobs::Blobs;
use crate::error::Stopped;
use crate::health::warning::tasks_of;
use crate::sync_verdict::{Verdict, cause_of_delay, megabytes};

/// The progress of the copy of one scope.
pub(crate) struct TaskCopy {
    scope: Scope,
    /// Set once the own log is a member of the group.
    contents: Option<Contents>,
    /// Whether the voters have confirmed their long contents to this node, which has no copy.
    are_voters_confirmed: bool,
}

/// The contents that a log needs.
struct Contents {
    log: VoterId,
    /// The last entry of the log when it was first seen as a member.
    applied: u64,
    /// Those that it lacked then, and still lacks; `None` until the tasks were scanned.
    wanted: Option<BTreeSet<Content>>,
}

impl TaskCopy {
    pub(crate) const fn new(scope: Scope) -> Self {
        TaskCopy { scope, contents: None, are_voters_confirmed: false }
    }

    /// While the node `is_settling`, the announcement may be older than the loss of a voter.
    pub(crate) async fn check(
        &mut self,
        queues: &Queues,
        blobs: &Blobs,
        is_settling: bool,
    ) -> Result<Verdict, Stopped> {
        let leaders = &queues.leaders;
        let context = &leaders.context;
        let Some(known) = context.announced(context.region_of(self.scope)) else {
            return Ok(Verdict::Complete);
        };
        let known = Arc::new(known);
        let voter = leaders.voters.voter(self.scope).filter(|it| it.log.owner.group == known.group);

        if let Some(voter) = &voter
            && let Some(applied) = applied_as_member(voter)
        {
            let log = voter.log.owner.id;
            self.contents.take_if(|contents| contents.log != log);
            let contents = self.contents.get_or_insert(Contents { log, applied, wanted: None });
            return contents.check(leaders, blobs, &known).await;
        }

        let group = Arc::clone(&known);
        let found = context.handle.read(move |view| {
            (is_needed(view, &group, is_settling), check_other_copies(view, &group))
        });
        let (is_needed, of_others) = found.await.ok_or(Stopped)?;
        if !is_needed {
            if is_settling && matches!(of_others, Verdict::Complete) {
                return self.ask_voters(context, &known).await;
            }
            return Ok(of_others);
        }

        let region = region_of(&known);
        let leader = context.name_of(known.leader).await?;
        let progress = if voter.is_none() && known.leader == context.me {
            "this node was the last leader, and no new one is known".to_owned()
        } else {
            progress(voter.as_deref(), &leader)
        };
        Ok(Verdict::Lacks(format!("its copy of {}: {progress}", tasks_of(region))))
    }

    /// The leader needs some seconds to announce that a voter lacks long contents. The second copy
    /// of the latest ones may have been on the machine that this node replaces.
    async fn ask_voters(
        &mut self,
        context: &Context,
        known: &Arc<Announcement>,
    ) -> Result<Verdict, Stopped> {
        if self.are_voters_confirmed {
            return Ok(Verdict::Complete);
        }

        let group = Arc::clone(known);
        let voters = context.handle.read(move |view| voters_to_ask(view, &group));
        let voters = voters.await.ok_or(Stopped)?;
        let asked = voters.iter().map(|it| has_contents(context, it.id, it.node, known.index));
        let answers = join_all(asked).await;

        for (voter, has_all) in voters.iter().zip(answers) {
            if !has_all {
                return Ok(Verdict::Lacks(format!(
                    "a second copy of {}: {} has not confirmed the long bodies and results",
                    tasks_of(region_of(known)),
                    context.name_of(voter.node).await?
                )));
            }
        }
        self.are_voters_confirmed = true;
        Ok(Verdict::Complete)
    }
}

/// The voters that are announced as current, and may run. They answer only a node that may lead.
fn voters_to_ask(view: &NodeView<'_>, known: &Announcement) -> Vec<VoterAddress> {
    if !view.node.may_lead(&view.node.id()) {
        return Vec::new();
    }

    let mut voters = known.voters.clone();
    voters.retain(|it| !has_stopped(view.node, it.node) && !is_gone(view.node, it.node));
    voters.retain(|it| !known.trailer.learners.behind.contains(&it.node));
    voters
}

/// The last applied index, if the log is a full member of its group: a voter, or a learner of a
/// single voter. The entry that has made it one is later than all that existed at the join.
fn applied_as_member(voter: &Voter) -> Option<u64> {
    let metrics = voter.raft.metrics().borrow().clone();
    let members = metrics.membership_config.membership();
    let is_applied = metrics.last_applied >= *metrics.membership_config.log_id();

    // While the voters change, a majority of the former ones is needed too.
    let [voters] = &members.get_joint_config()[..] else { return None };
    let is_learner = voters.len() == 1 && members.get_node(&metrics.id).is_some();
    let is_member = voters.contains(&metrics.id) || is_learner;
    if !is_applied || !is_member {
        return None;
    }
    metrics.last_applied.map(|last| last.index)
}

fn copy_holders(known: &Announcement) -> BTreeSet<NodeKey> {
    let learners = &known.trailer.learners;
    known.voter_nodes().chain(learners.in_sync.iter().chain(&learners.behind).copied()).collect()
}

fn is_here(view: &NodeView<'_>, node: NodeKey) -> bool {
    let id = NodeId(node);
    presence(view, &id, view.is_linked(&id)) == Presence::Here
}

/// Whether the leader gives this node a copy: it names the node already, or the group lacks a
/// running member that this one can replace.
fn is_needed(view: &NodeView<'_>, known: &Announcement, is_settling: bool) -> bool {
    let node = view.node;
    let holders = copy_holders(known);
    if !node.may_lead(&node.id()) {
        return false;
    }
    if holders.contains(&node.id().0) {
        return true;
    }

    // The leader does not replace a member that only this node fails to reach.
    let is_running = |holder: &NodeKey| {
        let is_missed_by_leader = known.trailer.learners.behind.contains(holder)
            || *holder == known.leader
            || has_stopped(node, *holder)
            || is_gone(node, *holder);
        is_here(view, *holder) || !(is_settling || is_missed_by_leader)
    };
    let voters = known.voters.len();
    if voters == 1 {
        return holders.into_iter().filter(is_running).count() < COPIES;
    }

    // If most voters are always on, another member gets no seat that one of them still has.
    let is_reserved = |voter: &NodeKey| node.is_always_on(&NodeId(*voter));
    let may_vote = node.is_always_on(&node.id())
        || 2 * known.voter_nodes().filter(is_reserved).count() <= voters
        || known.voter_nodes().any(|voter| !is_reserved(&voter) && !is_running(&voter));
    let after_next_loss = known.voter_nodes().filter(is_running).count().saturating_sub(1);
    may_vote && 2 * after_next_loss <= voters
}

/// For a node that needs no copy itself. Another member may have taken the seat of the machine that
/// has gone, and still be fetching from the last current copy.
fn check_other_copies(view: &NodeView<'_>, known: &Announcement) -> Verdict {
    let running = copy_holders(known).into_iter().filter(|holder| is_here(view, *holder));
    let (behind, current): (Vec<_>, Vec<_>) =
        running.partition(|holder| known.trailer.learners.behind.contains(holder));

    match (&current[..], behind.first()) {
        ([only], Some(fetching)) => Verdict::Lacks(format!(
            "a second copy of {}: {} is still fetching them from {}",
            tasks_of(region_of(known)),
            label(view.node, *fetching),
            label(view.node, *only)
        )),
        // The warning `contents_missing` reports this.
        ([], Some(_)) => Verdict::Unavailable,
        _ => Verdict::Complete,
    }
}

fn region_of(known: &Announcement) -> Option<&str> {
    Some(known.group.region.as_str()).filter(|region| !region.is_empty())
}

fn progress(voter: Option<&Voter>, leader: &str) -> String {
    let Some(Voter { log, .. }) = voter else {
        return format!("the leader {leader} has not begun to send it");
    };
    if let Some(size) = log.lacks_room_for() {
        return format!("it has over {}, and this disk is too full for that", megabytes(size));
    }

    match (log.received_bytes(), log.state().last_log_id()) {
        (0, None) => format!("the leader {leader} has not begun to send it"),
        (0, Some(last)) => format!("{leader} has sent the log up to entry {}", last.index),
        (bytes, _) => format!("{leader} has sent {} of a snapshot", megabytes(bytes)),
    }
}

impl Contents {
    async fn check(
        &mut self,
        leaders: &Leaders,
        blobs: &Blobs,
        known: &Announcement,
    ) -> Result<Verdict, Stopped> {
        if blobs.store.as_ref().is_none_or(|store| store.quota == 0) {
            return Ok(Verdict::Complete);
        }

        let context = &leaders.context;
        let (wanted, has_tried_all) = {
            let missing = context.missing[known.group.scope() as usize].borrow();
            if missing.applied < self.applied {
                return Ok(Verdict::Lacks("the list of the long bodies and results".into()));
            }
            let wanted =
                self.wanted.get_or_insert_with(|| missing.contents.keys().copied().collect());
            wanted.retain(|content| missing.contents.contains_key(content));
            (Vec::from_iter(wanted.iter().copied()), wanted.is_subset(&missing.failed))
        };
        if wanted.is_empty() {
            return Ok(Verdict::Complete);
        }
        if has_tried_all && !may_be_held(leaders, blobs, known, &wanted).await? {
            return Ok(Verdict::Unavailable);
        }

        Ok(Verdict::Lacks(format!(
            "{} of the long bodies and results of tasks ({}){}",
            wanted.len(),
            megabytes(wanted.iter().map(|content| content.size).sum()),
            cause_of_delay(blobs)
        )))
    }
}

/// Whether a running member has one of `contents`, or a running voter or learner does not tell. A
/// download also fails on a slow line or with a full quota, so its failure proves nothing.
async fn may_be_held(
    leaders: &Leaders,
    blobs: &Blobs,
    known: &Announcement,
    contents: &[Content],
) -> Result<bool, Stopped> {
    let mut holders = copy_holders(known);
    holders.remove(&leaders.context.me);
    let running = leaders.context.handle.read(move |view| {
        holders.retain(|it| is_here(view, *it));
        BTreeSet::from_iter(holders.into_iter().map(NodeId))
    });
    let mut unanswered = running.await.ok_or(Stopped)?;

    let answers = blobs.ask_for_copies(&known.group.region, contents, unanswered.clone()).await?;
    for (member, holds) in answers {
        if holds.contains(&true) {
            return Ok(true);
        }
        unanswered.remove(&member);
    }
    Ok(!unanswered.is_empty())
}
