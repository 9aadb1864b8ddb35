//! A single voter does not trust its log after a start, because its disk may have gone back in time
//! (ADR 0114). It compares the log with every copy before it sends entries there.
//!
//! ```text
//!   the other log          at the start                 later
//!   is a part of this one  gets the entries             the same
//!   continues this one     replaces it (resumption.rs)  has diverged by then
//!   has diverged           is merged and replaced       the same
//!   has later voters       wins, and this one is merged the same
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_node::node_task::NodeView;
use openraft::raft::AppendEntriesRequest;
use openraft::{StoredMembership, Vote};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::learners::COPIES;
use super::voter::Voter;
use crate::context::Context;
use crate::error::Stopped;
use crate::members::{is_gone, reaches};
use crate::protocol::copies::{LogComparison, LogEnd, LogReport};
use crate::protocol::{Command, GroupId, NodeKey, RequestError, VoterId, typed};

/// How long a voter waits for the other copies after its start.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// The most members that are asked at once. The others are asked when the voter leads.
pub(crate) const MAX_ASKED: usize = 16;
/// The pause after a member could not be asked.
const RETRY: Duration = Duration::from_millis(100);

/// The answers of the members that were asked at a start.
#[derive(Default)]
pub(crate) struct Reports {
    answers: Vec<(NodeKey, Option<LogReport>)>,
    pub(crate) unanswered: BTreeSet<NodeKey>,
    /// The members that the log or an announcement names.
    named: BTreeSet<NodeKey>,
}

impl Reports {
    /// The logs of those members that have one.
    pub(crate) fn logs(&self) -> impl Iterator<Item = (NodeKey, &LogReport)> {
        self.answers.iter().filter_map(|(node, log)| Some((*node, log.as_ref()?)))
    }
}

/// The members that may have a copy of the log of `group`. The `named` ones had one, but if they
/// are few, any other may have got one in the part of the log that is lost.
fn copy_holders(
    view: &NodeView<'_>,
    group: &GroupId,
    mut named: BTreeSet<NodeKey>,
) -> Vec<NodeKey> {
    let node = view.node;
    let counts = |key: &NodeKey| *key != node.id().0 && !is_gone(node, *key);
    named.retain(counts);
    let mut others = Vec::new();
    if named.len() < COPIES - 1 {
        let peers = node.registry().all().filter_map(|peer| node.registry().get(peer));
        let peers = peers.filter(|peer| group.region.is_empty() || peer.region == group.region);
        let may_keep = |id: &NodeId| node.may_lead(id) && !node.is_ephemeral(id);
        others.extend(peers.filter(|it| it.is_member() && may_keep(&it.id)).map(|it| it.id.0));
        others.retain(|key| counts(key) && !named.contains(key));
        others.sort_by_key(|key| reaches(view, *key) != Some(true));
    }
    named.into_iter().chain(others).take(MAX_ASKED).collect()
}

/// Asks `node` about its log of `group`, and follows the announcement that it knows.
async fn ask_for_log(
    context: &Context,
    node: NodeKey,
    group: &GroupId,
    own: LogEnd,
) -> Result<Option<LogReport>, RequestError> {
    let limit = 2 * context.settings.failover;
    let request = typed::compare_log(group.clone(), own);
    let LogComparison { log, announced } = context.handle.ask(node, request, limit).await?;
    if let Some(announced) = announced {
        context.announcements.learn_from(node, announced).await;
    }
    Ok(log)
}

/// Repeats [`ask_for_log`] until `node` answers.
async fn ask_until_answered(
    context: &Context,
    node: NodeKey,
    group: &GroupId,
    own: LogEnd,
) -> Option<LogReport> {
    loop {
        match ask_for_log(context, node, group, own).await {
            Ok(log) => return log,
            Err(_) => sleep(RETRY).await,
        }
    }
}

/// How the wait for one member has ended.
enum Reply {
    Log(Option<LogReport>),
    /// This is no answer: a frozen member may return, and its log has to be compared then.
    Gone,
}

/// A node that has just started may learn only now that `node` has left.
async fn await_reply(context: &Context, node: NodeKey, group: &GroupId, own: LogEnd) -> Reply {
    tokio::select! {
        biased;
        log = ask_until_answered(context, node, group, own) => Reply::Log(log),
        Some(()) = context.handle.wait_until(move |view| is_gone(view.node, node)) => Reply::Gone,
    }
}

/// Asks all members that may have a copy of the log of `group`, until each has answered or is gone,
/// or the time is up. The own log ends at `own`, and names these `members`.
pub(crate) async fn ask_copy_holders(
    context: &Arc<Context>,
    group: &GroupId,
    own: LogEnd,
    members: &StoredMembership<VoterId, NodeKey>,
) -> Result<Reports, Stopped> {
    let deadline = Instant::now() + MAX_WAIT.min(5 * context.settings.failover);
    let named = BTreeSet::from_iter(members.nodes().map(|(_, node)| *node));
    let mut reports = Reports { named, ..Reports::default() };
    let mut asked = JoinSet::new();
    loop {
        context.announcements.read().await;
        if let Some(known) = context.announced(&group.region) {
            reports.named.extend(known.voter_nodes());
            let learners = known.trailer.learners;
            reports.named.extend(learners.in_sync.into_iter().chain(learners.behind));
        }
        let of = group.clone();
        let named = reports.named.clone();
        for node in
            context.handle.read(move |view| copy_holders(view, &of, named)).await.ok_or(Stopped)?
        {
            let is_new = reports.answers.iter().all(|(other, _)| *other != node);
            if is_new && reports.unanswered.insert(node) {
                let context = Arc::clone(context);
                let group = group.clone();
                asked.spawn(async move { (node, await_reply(&context, node, &group, own).await) });
            }
        }
        let Ok(Some(Ok((node, reply)))) = timeout_at(deadline, asked.join_next()).await else {
            return Ok(reports);
        };
        reports.unanswered.remove(&node);
        if let Reply::Log(log) = reply {
            reports.answers.push((node, log));
        }
    }
}

/// Waits until a member that may have a copy and has not answered may be online, or until one that
/// has answered is offline. Asking again could bring other `reports` then.
pub(crate) fn until_holders_change<'a>(
    context: &'a Context,
    group: &GroupId,
    reports: &Reports,
) -> impl Future<Output = ()> + use<'a> {
    let (group, named) = (group.clone(), reports.named.clone());
    let answered = BTreeSet::from_iter(reports.answers.iter().map(|(node, _)| *node));
    let has_changed = move |view: &NodeView<'_>| {
        let mut holders = copy_holders(view, &group, named.clone()).into_iter();
        holders.any(|node| answered.contains(&node) == (reaches(view, node) == Some(false)))
    };
    async move {
        context.handle.wait_until(has_changed).await;
    }
}

/// Whether other members have become voters in a part of the log that `voter` has lost.
pub(crate) fn is_replaced(voter: &Voter, reports: &Reports) -> bool {
    was_replaced_by_announcement(voter) || reports.logs().any(|(_, it)| was_replaced_in(voter, it))
}

/// Lets a single voter lead, in a term above all that the `reports` of its start show.
pub(crate) async fn begin_term(voter: Arc<Voter>, reports: Reports) {
    let comparison = &voter.comparison;
    let logs = || reports.logs().map(|(_, log)| log);
    let announced = voter.context.announcements.of_group(&voter.log.owner.group);
    let was_in_sync =
        |node| announced.as_ref().is_some_and(|it| it.trailer.learners.in_sync.contains(node));
    let unanswered =
        reports.unanswered.iter().filter(|it| logs().next().is_none() || was_in_sync(it));
    *comparison.unanswered.lock() = unanswered.copied().collect();
    let terms = logs().map(|log| log.term).chain(announced.map(|known| known.term.number));
    campaign_above(&voter, terms.max().unwrap_or(0)).await;
    let leading = voter.raft.wait(Some(voter.context.settings.longest_wait()));
    if leading.metrics(|now| now.state.is_leader(), "").await.is_ok() {
        for (node, log) in &reports.answers {
            if log.as_ref().is_none_or(|log| has_all_of(&voter, log)) {
                voter.comparison.note_agreement(*node);
            }
        }
        voter.propose_best_effort(Command::Tick).await;
    }
    comparison.end_start();
}

/// A single voter calls this before it hands over. A member whose log it has not compared may
/// follow a lost announcement with a later term, and would ignore the successor for ever. So the
/// term rises by the clock, as the fences do.
pub(crate) async fn skip_lost_terms(voter: &Voter) {
    let is_compared = voter.comparison.unanswered.lock().is_empty();
    if is_compared || !voter.members().voter_ids().eq([voter.log.owner.id]) {
        return;
    }

    let own_term = voter.raft.metrics().borrow().current_term;
    let term = own_term.max(voter.context.clock.now().0 / 1_000);
    voter.context.begin_hand_over();
    campaign_above(voter, term).await;

    let elected = voter.raft.wait(Some(voter.context.settings.longest_wait()));
    if elected.metrics(|now| now.state.is_leader() && now.current_term > term, "").await.is_ok() {
        voter.propose_best_effort(Command::Tick).await;
    }
}

/// Starts an election in a term above `term`, also if this voter leads.
pub(crate) async fn campaign_above(voter: &Voter, term: u64) {
    let own = voter.raft.metrics().borrow().clone();
    // Either call fails only if the voter has stopped, which `group/repair.rs` notices.
    if own.state.is_leader() || term > own.current_term {
        let _ = voter.raft.append_entries(foreign_append(voter, term)).await;
    }
    let _ = voter.raft.trigger().elect().await;
}

/// openraft cannot skip terms, but it follows a leader of a later one.
fn foreign_append(voter: &Voter, above: u64) -> AppendEntriesRequest<crate::protocol::Types> {
    let term = voter.raft.metrics().borrow().current_term.max(above);
    let vote = Vote::new_committed(term.saturating_add(1), !voter.log.owner.id);
    AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None }
}

fn has_all_of(voter: &Voter, other: &LogReport) -> bool {
    let term = voter.raft.metrics().borrow().current_term;
    other.term <= term && voter.log.state().contains(other.end)
}

/// Whether `other` names further voters in an entry that this log has lost. Of two voters that
/// both have started alone, this holds for one.
fn was_replaced_in(voter: &Voter, other: &LogReport) -> bool {
    let Some(members) = &other.members else { return false };
    let own = voter.comparison.members_at_start;
    let is_later = match other.started_alone {
        Some(theirs) => Some(theirs) > own,
        None => other.leads || *members.log_id() > own,
    };
    is_later
        && members.voter_ids().any(|id| id != voter.log.owner.id)
        && !voter.log.state().contains(other.end)
}

/// The same, according to the announcement of the group.
fn was_replaced_by_announcement(voter: &Voter) -> bool {
    let owner = &voter.log.owner;
    let own = voter.comparison.members_at_start.unwrap_or_default();
    voter.context.announcements.of_group(&owner.group).is_some_and(|known| {
        known.voters.iter().any(|voter| voter.id != owner.id)
            && known.index > own.index
            && known.term.number >= own.leader_id.term
    })
}

/// Makes sure that `node` can get entries without losing any of its own.
pub(crate) async fn compare_with(voter: &Voter, node: NodeKey) -> Result<(), RequestError> {
    if node == voter.context.me || voter.comparison.allows(node) {
        return Ok(());
    }
    let group = &voter.log.owner.group;
    let own = voter.log.state().end();
    let log = ask_for_log(&voter.context, node, group, own).await?;
    if let Some(log) = log.as_ref().filter(|log| !has_all_of(voter, log)) {
        if was_replaced_in(voter, log) {
            voter.give_up_log();
            return Err(RequestError::Refused);
        }

        // The lost part of this log may have had other leaders. Members follow their announcements
        // until a later term begins, and this node does not trust those, so it would never notice.
        let own_term = voter.raft.metrics().borrow().current_term;
        if log.term >= own_term {
            campaign_above(voter, log.term).await;
        }

        // The status names the member until it has set its log aside.
        voter.comparison.unanswered.lock().insert(node);
        let id = log.id.ok_or(RequestError::Unreadable)?;
        let limit = voter.context.settings.longest_wait();
        voter.context.handle.ask(node, typed::discard_log(group.clone(), id), limit).await?;
        let member = voter.context.name_of(node).await.unwrap_or_default();
        tracing::warn!(
            target: "knhk_mesh", %member,
            "a member has claims or tasks that this log has lost, and merges them; work \
             that was done meanwhile may have run twice"
        );
    }
    voter.comparison.note_agreement(node);
    Ok(())
}
