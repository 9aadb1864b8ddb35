//! A single voter does not trust its log after a start, because its disk may have gone back in time
//! (ADR 0114). It compares the log with every copy before it sends entries there.
//!
//! ```text
//!   the other log          at the start                 later
//!   is a part of this one  gets the entries             the same
//!   continues this one     replaces this one            has diverged by then
//!   has diverged           is merged and replaced       the same
//!   has later voters       wins, and this one is merged the same
//! ```

use std::collections::BTreeSet;
use std::io::{self, Cursor};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knhk_mesh_core::identity::{NodeId, Scope};
use openraft::raft::AppendEntriesRequest;
use openraft::{LogId, Snapshot, Vote};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::learners::COPIES;
use super::log::{self, Log, Meta};
use super::members::{is_gone, is_outdated, reaches};
use super::repair::LogFault;
use super::voter::Voter;
use super::{Context, Leaders, lock};
use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::node_task::NodeView;
use crate::protocol::copies::{LogComparison, LogEnd, LogPosition, LogReport};
use crate::protocol::{Answer, Command, GroupId, NodeKey, RequestError, VoterId, typed};

/// How long a voter waits for the other copies after its start.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// The most members that are asked at once. The others are asked when the voter leads.
pub(super) const MAX_ASKED: usize = 16;
/// The pause after a member could not be asked.
const RETRY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    Asking,
    Electing,
    #[default]
    Done,
}

/// What a voter knows about the other copies of its log.
#[derive(Default)]
pub(super) struct Comparison {
    stage: watch::Sender<Stage>,
    /// The members whose logs are a part of this one; `None` if this one needs no comparison.
    agreed: Mutex<Option<BTreeSet<NodeKey>>>,
    /// The entry that named the voters when the voter started.
    members_at_start: Option<LogId<VoterId>>,
    /// The members that may have a newer log, and were not compared yet.
    unanswered: Mutex<BTreeSet<NodeKey>>,
    /// Whether the group has gone on with other voters, so that this log has to be given up.
    pub(super) is_outdated: AtomicBool,
}

impl Comparison {
    /// If `log` has a single voter, it may not lead before [`at_start`] has run.
    pub(super) fn of(log: &Log) -> Self {
        let mut state = log.state();
        let members = state.members();
        if !members.voter_ids().eq([log.owner.id]) {
            return Comparison::default();
        }
        state.end_term();
        Comparison {
            stage: watch::Sender::new(Stage::Asking),
            agreed: Mutex::new(Some(BTreeSet::new())),
            members_at_start: *members.log_id(),
            ..Comparison::default()
        }
    }

    pub(super) fn is_asking(&self) -> bool {
        *self.stage.borrow() == Stage::Asking
    }

    pub(super) async fn until_started(&self) {
        if *self.stage.borrow() != Stage::Done {
            // The sender is a part of `self`.
            let _ = self.stage.subscribe().wait_for(|stage| *stage == Stage::Done).await;
        }
    }

    /// Lets the requests go on that wait for the start.
    pub(super) fn end_start(&self) {
        self.stage.send_replace(Stage::Done);
    }

    /// Another voter leads, so Raft's own rules protect the copies from now on.
    pub(super) fn end(&self) {
        *lock(&self.agreed) = None;
        lock(&self.unanswered).clear();
    }

    fn started_alone(&self) -> Option<LogId<VoterId>> {
        lock(&self.agreed).as_ref().and(self.members_at_start)
    }

    /// Whether `node` may get entries.
    pub(super) fn allows(&self, node: NodeKey) -> bool {
        lock(&self.agreed).as_ref().is_none_or(|agreed| agreed.contains(&node))
    }
}

/// The answers of the members that were asked at a start.
#[derive(Default)]
struct Reports {
    answers: Vec<(NodeKey, Option<LogReport>)>,
    unanswered: BTreeSet<NodeKey>,
}

impl Reports {
    /// The logs that continue the one that ends at `own`, the newest first.
    fn newer_than(&self, own: LogEnd) -> Vec<(NodeKey, &LogReport)> {
        let logs = self.answers.iter().filter_map(|(node, log)| Some((*node, log.as_ref()?)));
        let newer = logs.filter(|(_, log)| log.contains_other && log.end.last > own.last);
        let mut newer = Vec::from_iter(newer);
        newer.sort_by_key(|(_, log)| std::cmp::Reverse(log.end.last));
        newer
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
    let counts =
        |key: &NodeKey| *key != node.id().0 && !is_gone(node, *key) && !is_outdated(node, *key, 3);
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

impl Context {
    /// Asks `node` about its log of `group`, and follows the announcement that it knows.
    async fn ask_for_log(
        &self,
        node: NodeKey,
        (group, own): (&GroupId, LogEnd),
    ) -> Result<Option<LogReport>, RequestError> {
        let limit = 2 * self.settings.failover;
        let version = self.handle.protocol_of(NodeId(node)).await.ok_or(RequestError::Stopped)?;
        let LogComparison { log, announced } = match version {
            Some(..3) => return Ok(None),
            Some(3) => {
                let offer =
                    self.handle.ask(node, typed::recover(group.region.clone()), limit).await?;
                let position = offer.copy.filter(|it| it.group == (group.epoch, group.random));
                // Such a node tells only its last entry. Within a term, the longer log has all.
                let report = |LogPosition { last, .. }| LogReport {
                    id: None,
                    end: LogEnd { last, head: 0 },
                    term: last.map_or(0, |last| last.leader_id.term),
                    contains_other: last.map(|it| it.leader_id) == own.last.map(|it| it.leader_id),
                    members: None,
                    started_alone: None,
                    leads: false,
                };
                LogComparison { log: position.map(report), announced: offer.announced }
            }
            _ => self.handle.ask(node, typed::compare_log(group.clone(), own), limit).await?,
        };
        if let Some(announced) = announced {
            self.learn_from(node, announced).await;
        }
        Ok(log)
    }

    /// Asks all members that may have a copy of `log`, until they have answered or the time is up.
    async fn ask_for_logs(self: &Arc<Self>, log: &Log) -> Option<Reports> {
        let deadline = Instant::now() + MAX_WAIT.min(5 * self.settings.failover);
        let (group, own) = (&log.owner.group, log.state().end());
        let mut named = BTreeSet::from_iter(log.state().members().nodes().map(|(_, node)| *node));
        let (mut reports, mut asked) = (Reports::default(), JoinSet::new());
        loop {
            self.read_announcements().await;
            if let Some(known) = self.announced(&group.region) {
                let learners = known.trailer.learners;
                named.extend(known.voters.iter().map(|(_, node)| *node));
                named.extend(learners.in_sync.into_iter().chain(learners.behind));
            }
            let (of, named) = (group.clone(), named.clone());
            for node in self.handle.read(move |view| copy_holders(view, &of, named)).await? {
                let is_new = reports.answers.iter().all(|(other, _)| *other != node);
                if is_new && reports.unanswered.insert(node) {
                    let (context, group) = (Arc::clone(self), group.clone());
                    asked.spawn(async move {
                        loop {
                            match context.ask_for_log(node, (&group, own)).await {
                                Ok(log) => return (node, log),
                                Err(_) => sleep(RETRY).await,
                            }
                        }
                    });
                }
            }
            let Ok(Some(Ok(answer))) = timeout_at(deadline, asked.join_next()).await else {
                return Some(reports);
            };
            reports.unanswered.remove(&answer.0);
            reports.answers.push(answer);
        }
    }
}

/// Compares the log of a single voter with the copies, goes on from the newest, and begins a term.
pub(super) async fn at_start(voter: Arc<Voter>) -> Option<()> {
    let comparison = &voter.comparison;
    comparison.is_asking().then_some(())?;
    let reports = voter.context.ask_for_logs(&voter.log).await?;
    let logs = || reports.answers.iter().filter_map(|(_, log)| log.as_ref());
    if voter.was_replaced_by_announcement() || logs().any(|log| voter.was_replaced_in(log)) {
        voter.give_up_log();
        return None;
    }
    let own = voter.log.state().end();
    for (node, log) in reports.newer_than(own) {
        if voter.continue_from(node, log).await.is_some() {
            break;
        }
    }
    comparison.stage.send_replace(Stage::Electing);
    let announced = voter.context.announced(&voter.log.owner.group.region);
    let announced = announced.filter(|known| known.group == voter.log.owner.group);
    let was_in_sync =
        |node| announced.as_ref().is_some_and(|it| it.trailer.learners.in_sync.contains(node));
    let unanswered =
        reports.unanswered.iter().filter(|it| logs().next().is_none() || was_in_sync(it));
    *lock(&comparison.unanswered) = unanswered.copied().collect();
    let terms = logs().map(|log| log.term).chain(announced.map(|known| known.term.0));
    voter.campaign_above(terms.max().unwrap_or(0)).await;
    let leading = voter.raft.wait(Some(voter.context.settings.longest_wait()));
    if leading.metrics(|now| now.state.is_leader(), "").await.is_ok() {
        for (node, log) in &reports.answers {
            if log.as_ref().is_none_or(|log| voter.contains(log)) {
                voter.note_agreement(*node);
            }
        }
        voter.propose(Command::Tick).await;
    }
    comparison.end_start();
    Some(())
}

impl Voter {
    /// Starts an election in a term above `term`, also if this voter leads.
    pub(super) async fn campaign_above(&self, term: u64) -> Option<()> {
        let own = self.raft.metrics().borrow().clone();
        if own.state.is_leader() || term > own.current_term {
            self.raft.append_entries(self.foreign_append(term)).await.ok()?;
        }
        self.raft.trigger().elect().await.ok()
    }

    /// openraft cannot skip terms, but it follows a leader of a later one.
    fn foreign_vote(&self, above: u64) -> Vote<VoterId> {
        let term = self.raft.metrics().borrow().current_term.max(above);
        Vote::new_committed(term.saturating_add(1), !self.log.owner.id)
    }

    fn foreign_append(&self, above: u64) -> AppendEntriesRequest<crate::protocol::Types> {
        let vote = self.foreign_vote(above);
        AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None }
    }

    /// Replaces the log by the newer copy on `node`.
    async fn continue_from(&self, node: NodeKey, newer: &LogReport) -> Option<()> {
        let group = &self.log.owner.group;
        let position = LogPosition::new(group, newer.end.last);
        let table = self.context.fetch_copy(group.scope(), node, position).await?;
        let bytes = blocking(move || table.freeze().encode()).await;
        let last_membership = newer.members.clone().unwrap_or_else(|| self.log.state().members());
        let snapshot_id = format!("{:?}", newer.end.last);
        let meta = Meta { last_log_id: newer.end.last, last_membership, snapshot_id };
        let snapshot = Snapshot { meta, snapshot: Box::new(Cursor::new(bytes)) };
        let installed = self.raft.install_full_snapshot(self.foreign_vote(newer.term), snapshot);
        installed.await.or_warn("the newer copy of the log cannot be stored")?;
        let from = self.context.name_of(node).await.ok()?;
        tracing::warn!(
            target: "knhk_mesh", %from,
            "the log of claims and tasks had lost its end, and continues from a newer copy"
        );
        Some(())
    }

    fn contains(&self, other: &LogReport) -> bool {
        let term = self.raft.metrics().borrow().current_term;
        other.term <= term && self.log.state().contains(other.end)
    }

    /// Whether `other` names further voters in an entry that this log has lost. Of two voters that
    /// both have started alone, this holds for one.
    fn was_replaced_in(&self, other: &LogReport) -> bool {
        let (Some(members), own) = (&other.members, self.comparison.members_at_start) else {
            return false;
        };
        let is_later = match other.started_alone {
            Some(theirs) => Some(theirs) > own,
            None => other.leads || *members.log_id() > own,
        };
        is_later
            && members.voter_ids().any(|id| id != self.log.owner.id)
            && !self.log.state().contains(other.end)
    }

    /// The same, according to the announcement of the group.
    fn was_replaced_by_announcement(&self) -> bool {
        let (owner, own) = (&self.log.owner, self.comparison.members_at_start.unwrap_or_default());
        self.context.announced(&owner.group.region).is_some_and(|known| {
            known.group == owner.group
                && known.voters.iter().any(|(id, _)| *id != owner.id)
                && known.index > own.index
                && known.term.0 >= own.leader_id.term
        })
    }

    fn give_up_log(&self) {
        self.comparison.is_outdated.store(true, Relaxed);
        self.context.voter_failed.notify_one();
    }

    fn note_agreement(&self, node: NodeKey) {
        if let Some(agreed) = &mut *lock(&self.comparison.agreed) {
            agreed.insert(node);
        }
        lock(&self.comparison.unanswered).remove(&node);
    }

    /// Makes sure that `node` can get entries without losing any of its own.
    pub(super) async fn compare_with(&self, node: NodeKey) -> Result<(), RequestError> {
        if node == self.context.me || self.comparison.allows(node) {
            return Ok(());
        }
        let (group, own) = (&self.log.owner.group, self.log.state().end());
        let log = self.context.ask_for_log(node, (group, own)).await?;
        if let Some(log) = log.as_ref().filter(|log| !self.contains(log)) {
            if self.was_replaced_in(log) {
                self.give_up_log();
                return Err(RequestError::Refused);
            }
            // An older release cannot merge its log, so it keeps that until it is upgraded.
            lock(&self.comparison.unanswered).insert(node);
            let id = log.id.ok_or(RequestError::Unreadable)?;
            let limit = self.context.settings.longest_wait();
            self.context.handle.ask(node, typed::discard_log(group.clone(), id), limit).await?;
            let member = self.context.name_of(node).await.unwrap_or_default();
            tracing::warn!(
                target: "knhk_mesh", %member,
                "a member has claims or tasks that this log has lost, and merges them; work \
                 that was done meanwhile may have run twice"
            );
        }
        self.note_agreement(node);
        Ok(())
    }
}

impl Leaders {
    pub(crate) async fn on_compare_log(&self, group: &GroupId, other: LogEnd) -> Option<Answer> {
        let _tasks = self.tasks[group.scope() as usize].lock().await;
        let log = self.own_log(group.scope()).await.or_warn("the log of claims cannot be read")?;
        let voter = self.voter(group.scope());
        let leads = voter.as_ref().is_some_and(|voter| voter.has_quorum());
        let started_alone = voter.and_then(|voter| voter.comparison.started_alone());
        let log = log.filter(|log| log.owner.group == *group).map(|log| {
            let state = log.state();
            LogReport {
                id: Some(log.owner.id),
                end: state.end(),
                term: state.term(),
                contains_other: state.contains(other),
                members: Some(state.members()),
                started_alone,
                leads,
            }
        });
        let announced = self.context.announced(&group.region);
        Some(Answer::LogComparison(Box::new(LogComparison { log, announced })))
    }

    /// The leader `from` has found that the log `id` has diverged from its own.
    pub(crate) async fn on_discard_log(
        &self,
        from: NodeKey,
        group: &GroupId,
        id: VoterId,
    ) -> Option<Answer> {
        let mut tasks = self.tasks[group.scope() as usize].lock().await;
        let log = self.own_log(group.scope()).await.or_warn("the log of claims cannot be read")?;
        if let Some(log) = log.filter(|log| log.owner.group == *group && log.owner.id == id) {
            let members = log.state().members();
            let mut voters = members.voter_ids().map(|id| members.membership().get_node(&id));
            let is_leader =
                self.context.announced(&group.region).is_some_and(|it| it.leader == from);
            (is_leader || voters.all(|node| node == Some(&from))).then_some(())?;
            self.discard(&log, &mut tasks).await.or_warn("a diverged log cannot be saved")?;
        }
        Some(Answer::Yes)
    }

    /// Stops the voter of `log`, sets the log aside for a merge, and deletes its file.
    pub(super) async fn discard(&self, log: &Log, tasks: &mut JoinSet<()>) -> io::Result<()> {
        let scope = log.owner.group.scope();
        self.stop_voter(scope, tasks).await;
        log.close().await;
        self.set_aside(log).await?;
        self.set_log_fault(scope, None);
        self.folder.as_ref().map_or(Ok(()), |folder| log::remove(folder, scope))
    }

    /// A copied folder does not vote, because it may lack the end of its log. If it is that of a
    /// single voter, and a member has that end, it goes on like one whose disk went back.
    pub(super) async fn resume_copy(self: Arc<Self>, closed: Log) -> Option<()> {
        let (scope, own) = (closed.owner.group.scope(), closed.state().end());
        let is_single = closed.state().members().voter_ids().eq([closed.owner.id]);
        is_single.then_some(())?;
        let reports = self.context.ask_for_logs(&closed).await?;
        reports.newer_than(own).first()?;
        let _alone = self.recoveries.running.lock().await;
        let mut tasks = self.tasks[scope as usize].lock().await;
        let is_unchanged = matches!(self.log_fault(scope), Some(LogFault::Copy));
        (is_unchanged && !self.is_stopping.load(Relaxed)).then_some(())?;
        let what = "the copied log of claims cannot be opened";
        let log = Log::open_as_original(self.folder.as_ref()?, scope).await.or_warn(what)??;
        self.set_log_fault(scope, None);
        self.resume(log, true, &mut tasks).await;
        Some(())
    }

    /// The members whose copies the voter of `scope` could not compare with its log.
    pub(super) fn uncompared(&self, scope: Scope) -> Vec<NodeKey> {
        self.voter(scope)
            .map(|it| Vec::from_iter(lock(&it.comparison.unanswered).clone()))
            .unwrap_or_default()
    }
}
