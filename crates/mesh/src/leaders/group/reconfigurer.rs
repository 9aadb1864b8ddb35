//! Membership changes: the leader adds and replaces the voters of its group, and founds the groups
//! of regions. One task makes all changes, so they never overlap. A step that fails is retried.

mod candidates;
mod distance;
mod placement;
mod resignation;

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh_core::config::Level;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::Commands;
use openraft::{ChangeMembers, LogId};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::choice::{Candidate, State, plan};
use super::duties::{announce, until_leading};
use super::regions::{defer_other_regions, forget_moved_regions};
use crate::dropped::Dropped;
use crate::error::Stopped;
use crate::leaders::members::{reaches, until_unlinked};
use crate::leaders::raft::remote::Remote;
use crate::leaders::raft::rollback::{MAX_ASKED, compare_with};
use crate::leaders::raft::voter::{Voter, has_entry};
use crate::leaders::timeouts::CHECK_EVERY;
use crate::node_task::budget::Class;
use crate::protocol::{
    Command, GroupId, NodeKey, RequestError, Rpc, StopOutcome, VoterAddress, VoterId, typed,
};
use candidates::candidates;
use resignation::resign;

/// A voter that was silent for this long is replaced.
const REPLACE_AFTER: Duration = Duration::from_secs(30);
/// A node that could not join is not asked again for this long.
const PAUSE: Duration = Duration::from_secs(10);
/// How long a change of the voters may take.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// From this many candidates on, the group of the mesh has five voters instead of three.
const FIVE_VOTERS_FROM: usize = 15;

/// Why a change of the group was not made. It is tried again in the next round.
#[derive(Debug, thiserror::Error)]
enum ChangeError {
    #[error("this voter does not lead a majority")]
    NotLeader,
    #[error("Raft has not changed the members: {0}")]
    Raft(String),
    #[error("the new voters have not caught up")]
    NotCaughtUp,
    #[error("no member of the region has agreed to start its group")]
    NoFounder,
    #[error("the founder of a region's group has not taken its table: {0}")]
    Founder(RequestError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// What is logged with a [`ChangeError`].
const NOT_CHANGED: &str = "the members of the group were not changed";

/// The request of a node that is about to stop. It waits for the decision about its seat.
pub(crate) struct StopRequest {
    pub(crate) node: NodeKey,
    pub(crate) for_good: bool,
    pub(crate) reply: oneshot::Sender<StopOutcome>,
}

/// Runs until the voter stops. The request of a stopping node interrupts the routine work.
pub(crate) async fn run(voter: Arc<Voter>, mut stops: mpsc::Receiver<StopRequest>) {
    let mut reconfigurer = Reconfigurer {
        voter,
        paused: BTreeMap::new(),
        unreached: BTreeSet::new(),
        imports: BTreeMap::new(),
        placement: placement::Placement::default(),
        distance: distance::DistanceCheck::default(),
        knows_founder: None,
    };
    loop {
        let routine = async {
            until_leading(&reconfigurer.voter).await?;
            let voter = Arc::clone(&reconfigurer.voter);
            if let Some(checked) = voter.while_advancing(CHANGE_TIMEOUT, reconfigurer.check()).await
            {
                checked.or_debug(NOT_CHANGED);
            }
            reconfigurer.distance.resign_if_far(&voter).await;
            voter.context.handle.sleep_coalesced(CHECK_EVERY).await;
            Ok::<_, Stopped>(())
        };
        let stop = tokio::select! {
            biased;
            Some(stop) = stops.recv() => stop,
            goes_on = routine => if goes_on.is_ok() { continue } else { return },
        };
        let released = timeout(CHANGE_TIMEOUT, reconfigurer.release_seat(stop.node, stop.for_good));
        if let Ok(released) = released.await
            && let Some(outcome) = released.or_debug(NOT_CHANGED)
        {
            // The node may have stopped waiting.
            let _ = stop.reply.send(outcome);
        }
    }
}

struct Reconfigurer {
    voter: Arc<Voter>,
    /// The nodes that could not join, and when they may be asked again.
    paused: BTreeMap<NodeKey, Instant>,
    /// Those among them that have been out of reach since. They are asked as soon as they are back.
    unreached: BTreeSet<NodeKey>,
    /// The chunks of the initial table that the founder of each region still lacks.
    imports: BTreeMap<String, Peekable<Commands>>,
    placement: placement::Placement,
    distance: distance::DistanceCheck,
    /// Whether the group's id names a known node as its founder. It is cached, because that scans
    /// all members.
    knows_founder: Option<bool>,
}

impl Reconfigurer {
    async fn check(&mut self) -> Result<(), ChangeError> {
        self.settle().await?;
        let (mut all, max) = self.candidates().await?;
        let deferred = defer_other_regions(&self.voter, &mut all).await?;
        self.find_new_logs(&mut all).await;
        self.rearrange(&mut all, max, false).await.or_debug(NOT_CHANGED);
        self.settle().await?;
        if !self.voter.is_voter() {
            resign(&self.voter, &[], None).await;
            return Ok(());
        }
        self.place_learners(&all).await.or_debug(NOT_CHANGED);
        self.compare_logs(&all).await;
        all.extend(deferred);
        all.retain(Candidate::is_awake);
        let group = self.voter.log.owner.group.clone();
        forget_moved_regions(&self.voter, &all).await;
        let regions: BTreeSet<&String> = all.iter().map(|candidate| &candidate.region).collect();
        let spans_regions = regions.len() > 1 || self.voter.spans_regions.load(Relaxed);
        if !spans_regions || !group.region.is_empty() {
            return Ok(());
        }

        for &region in &regions {
            if self.voter.context.announced(region).is_none() {
                let there = all.iter().filter(|candidate| candidate.region == *region);
                // One that has just declined must not keep the region from getting a group.
                let first = there.min_by_key(|c| {
                    let failed = self.paused.get(&c.node).copied();
                    (failed, c.is_diskless, !c.is_always_on, c.rank(Level::Aggregator), c.state)
                });
                let first = first.ok_or(ChangeError::NoFounder)?;
                let group = GroupId { region: region.clone(), ..group.clone() };
                self.found(group, first.node)
                    .await
                    .or_debug("a region has no group of its own yet");
            }
        }
        Ok(())
    }

    /// A member that is not invited may still have a log from a part that this voter has lost.
    async fn compare_logs(&mut self, all: &[Candidate]) {
        let is_due = |c: &&Candidate| {
            let is_other = c.node != self.voter.context.me && !self.is_paused(c.node);
            c.may_learn
                && c.state == State::Here
                && is_other
                && !self.voter.comparison.allows(c.node)
        };
        let asked = JoinSet::from_iter(all.iter().filter(is_due).take(MAX_ASKED).map(|c| {
            let voter = Arc::clone(&self.voter);
            let node = c.node;
            async move { compare_with(&voter, node).await.err().map(|error| (node, error)) }
        }));
        for (node, error) in asked.join_all().await.into_iter().flatten() {
            self.pause(node, error);
        }
    }

    fn pause(&mut self, node: NodeKey, error: RequestError) {
        // A node that refuses may not know this one yet.
        let pause = if error == RequestError::Refused { Duration::ZERO } else { PAUSE };
        self.paused.insert(node, Instant::now() + pause);
    }

    /// Reconfigures the group so that it works without `node`.
    async fn release_seat(
        &mut self,
        node: NodeKey,
        for_good: bool,
    ) -> Result<StopOutcome, ChangeError> {
        self.settle().await?;
        // A spare that did not answer may have restarted since.
        self.paused.values_mut().for_each(|until| *until = Instant::now().min(*until));
        let (mut all, max) = self.candidates().await?;
        defer_other_regions(&self.voter, &mut all).await?;
        if self.voter.is_seated(node) {
            let state = if for_good { State::Gone } else { State::Stopping };
            all.iter_mut().filter(|c| c.node == node).for_each(|c| c.state = state);
            if all.iter().any(|c| c.seat.is_none() && c.state == State::Here) {
                // There is no time to dial a better spare, which may not exist any more.
                all.retain(|candidate| candidate.state != State::Unknown);
            }
            self.rearrange(&mut all, max, true).await?;
        }
        let seats = self.voter.seats();
        let stays = |node: &NodeKey| all.iter().any(|c| c.node == *node && c.is_awake());
        let absent: Vec<_> = seats.values().copied().filter(|node| !stays(node)).collect();
        let goes_on = 2 * absent.len() < seats.len();
        if !self.voter.is_voter() || (goes_on && node == self.voter.context.me) {
            resign(&self.voter, &absent, None).await;
        } else if goes_on {
            // In a rolling restart, the majority may now depend on a voter that has just returned.
            self.until_majority_without(&absent).await;
        }
        Ok(match (self.voter.is_seated(node), goes_on) {
            (false, _) => StopOutcome::Released,
            (true, true) => StopOutcome::NoSpare,
            (true, false) => StopOutcome::NoSuccessor,
        })
    }

    /// Waits a moment until a majority has the whole log without the voters at `absent`.
    async fn until_majority_without(&self, absent: &[NodeKey]) {
        let seats = self.voter.seats();
        let last = self.voter.log.state().last_log_id();
        let wait = self.voter.raft.wait(Some(2 * self.voter.context.settings.failover));
        let have_all = wait.metrics(
            |now| {
                let others = seats.iter().filter(|(_, node)| !absent.contains(node));
                2 * others.filter(|(id, _)| has_entry(now, **id, last)).count() > seats.len()
            },
            "",
        );
        // The node stops in any case.
        let _ = have_all.await;
    }

    /// Finishes a change that was interrupted. Fails unless this voter can make changes.
    async fn settle(&self) -> Result<(), ChangeError> {
        let voter = &self.voter;
        if !voter.is_current() || !voter.log.state().table.is_open {
            return Err(ChangeError::NotLeader);
        }
        let members = voter.members();
        if let [_, .., last] = &members.membership().get_joint_config()[..] {
            self.change(ChangeMembers::ReplaceAllVoters(last.clone())).await?;
        }
        Ok(())
    }

    /// Former voters stay as learners at first. A leader that removes itself can then finish the
    /// change after a crash, which nobody else could do if it alone has the last entry.
    async fn change(
        &self,
        change: ChangeMembers<VoterId, NodeKey>,
    ) -> Result<LogId<VoterId>, ChangeError> {
        let written = self.voter.raft.change_membership(change, true).await;
        let written = written.map_err(|error| ChangeError::Raft(error.to_string()))?.log_id;
        let wait = self.voter.raft.wait(Some(PAUSE));
        let applied = wait.metrics(|now| *now.membership_config.log_id() >= Some(written), "");
        applied.await.map_err(|error| ChangeError::Raft(error.to_string()))?;
        Ok(written)
    }

    /// The voters and the members that could become one, and the size that the group should have.
    async fn candidates(&mut self) -> Result<(Vec<Candidate>, usize), Stopped> {
        let voter = Arc::clone(&self.voter);
        let knows_founder = self.knows_founder;
        let found = self.voter.context.handle.read(move |view| {
            let mut nodes = view.node.store(Scope::Mesh).authors().copied().chain([view.node.id()]);
            let group = &voter.log.owner.group;
            let knows = knows_founder.unwrap_or_else(|| nodes.any(|id| group.was_founded_by(id.0)));
            (candidates(view, &voter, knows), knows)
        });
        let (mut all, knows_founder) = found.await.ok_or(Stopped)?;
        self.knows_founder = Some(knows_founder);
        let max = match self.voter.log.owner.group.scope() {
            Scope::Region => self.voter.context.settings.region_voters,
            Scope::Mesh
                if all.iter().filter(|c| c.state <= State::Quiet).count() >= FIVE_VOTERS_FROM =>
            {
                5
            }
            Scope::Mesh => 3,
        };
        // Nodes that never failed come first, so that many dead ones do not hide a living one.
        self.paused.retain(|_, until| until.elapsed() < 60 * PAUSE);
        self.end_pauses_of_returned(&all);
        all.sort_by_key(|c| match c.seat {
            Some(_) => None,
            None => self.paused.get(&c.node).copied(),
        });
        all.retain(|candidate| candidate.seat.is_some() || !self.is_paused(candidate.node));
        Ok((all, max))
    }

    fn end_pauses_of_returned(&mut self, all: &[Candidate]) {
        let here =
            BTreeSet::from_iter(all.iter().filter(|c| c.state == State::Here).map(|c| c.node));
        let before = std::mem::take(&mut self.unreached);
        for (node, until) in &mut self.paused {
            if !here.contains(node) {
                self.unreached.insert(*node);
            } else if before.contains(node) {
                *until = Instant::now().min(*until);
            }
        }
    }

    fn is_paused(&self, node: NodeKey) -> bool {
        self.paused.get(&node).is_some_and(|until| Instant::now() < *until)
    }

    /// A reachable node whose voter is silent may have lost its log, or have only a copy of it. It
    /// gets a new log at once, without waiting for [`REPLACE_AFTER`].
    async fn find_new_logs(&mut self, all: &mut [Candidate]) {
        let is_silent = |c: &&Candidate| matches!(c.state, State::Quiet | State::Away);
        let silent = all.iter().filter(is_silent).map(|candidate| candidate.node);
        let mut nodes: Vec<_> = silent.filter(|node| !self.is_paused(*node)).collect();
        if nodes.is_empty() {
            return;
        }
        let here = self.voter.context.handle.read(move |view| {
            nodes.retain(|node| reaches(view, *node) == Some(true));
            nodes.into_iter().map(|node| (node, State::Here)).collect::<Vec<_>>()
        });
        let nodes = here.await.unwrap_or_default();
        let group = self.voter.log.owner.group.clone();
        let joined = self.invite(&group, nodes, self.voter.context.settings.failover).await;
        for candidate in all {
            if let Some(id) = joined.get(&candidate.node) {
                candidate.seat = Some(*id);
                candidate.state = State::Here;
            }
        }
    }

    /// Asks `nodes` to keep a log for `group`, and returns the ids of those that do. A voter
    /// answers with its id, and a node that is about to stop refuses.
    async fn invite(
        &mut self,
        group: &GroupId,
        nodes: Vec<(NodeKey, State)>,
        limit: Duration,
    ) -> BTreeMap<NodeKey, VoterId> {
        // A node may return while its invitation times out, and must not be paused for that.
        let unreached = nodes.iter().filter(|(_, state)| *state != State::Here);
        self.unreached.extend(unreached.map(|(node, _)| *node));
        let asked = JoinSet::from_iter(nodes.into_iter().map(|(node, state)| {
            let voter = Arc::clone(&self.voter);
            let group = group.clone();
            async move {
                let handle = &voter.context.handle;
                let join = async {
                    if group == voter.log.owner.group {
                        compare_with(&voter, node).await?;
                    }
                    handle.ask(node, typed::join(group), limit).await
                };
                tokio::select! {
                    biased;
                    answer = join => (node, answer),
                    // Nodes that stop together must not wait for each other.
                    () = until_unlinked(handle, node), if state == State::Here => {
                        (node, Err(RequestError::Refused))
                    }
                }
            }
        }));
        let mut joined = BTreeMap::new();
        for (node, answer) in asked.join_all().await {
            match answer {
                Ok(id) => drop(joined.insert(node, id)),
                Err(error) => self.pause(node, error),
            }
        }
        joined
    }

    /// Chooses voters and invites them, until all chosen ones have agreed, and then makes the
    /// change. Except in a hand-over, it invites nobody while the voters stay the same.
    async fn rearrange(
        &mut self,
        all: &mut [Candidate],
        max: usize,
        is_hand_over: bool,
    ) -> Result<(), ChangeError> {
        let group = self.voter.log.owner.group.clone();
        let level = if group.region.is_empty() { Level::Coordinator } else { Level::Aggregator };
        let limit = 2 * self.voter.context.settings.failover;
        let seats = self.voter.seats();
        let mut agreed: BTreeMap<NodeKey, VoterId> = BTreeMap::new();
        while let Some(chosen) = plan(all, max, level) {
            let id_of = |c: &Candidate| agreed.get(&c.node).copied().or(c.seat);
            let wanted: Option<BTreeMap<VoterId, NodeKey>> =
                chosen.iter().map(|c| Some((id_of(c)?, c.node))).collect();
            let unasked = chosen.iter().filter(|c| c.is_awake() && !agreed.contains_key(&c.node));
            let unasked: Vec<_> = unasked.map(|c| (c.node, c.state)).collect();
            let is_ready = |wanted: &_| unasked.is_empty() || (!is_hand_over && *wanted == seats);
            if let Some(wanted) = wanted.filter(is_ready) {
                return self.change_voters(wanted, is_hand_over).await;
            }
            agreed.extend(self.invite(&group, unasked.clone(), limit).await);
            if !self.voter.has_quorum() {
                return Err(ChangeError::NotLeader);
            }
            let failed = |c: &Candidate| {
                unasked.iter().any(|(node, _)| *node == c.node) && !agreed.contains_key(&c.node)
            };
            // Any number of unknown members may be dead, so after one failure the others wait for
            // the next round.
            let no_unknown = all.iter().any(|c| c.state == State::Unknown && failed(c));
            for candidate in all.iter_mut() {
                if agreed.contains_key(&candidate.node) {
                    candidate.state = State::Here;
                } else if failed(candidate) || (no_unknown && candidate.state == State::Unknown) {
                    candidate.state = State::Away;
                }
            }
        }
        Ok(())
    }

    /// Lets the new ones among `wanted` catch up, and then makes them the voters in one change.
    async fn change_voters(
        &mut self,
        wanted: BTreeMap<VoterId, NodeKey>,
        is_hand_over: bool,
    ) -> Result<(), ChangeError> {
        let old = self.voter.seats();
        if old != wanted {
            // A new voter that catches up slows the group down, which must not fail claims.
            let context = Arc::clone(&self.voter.context);
            let extend_timeouts = || is_hand_over.then(|| context.begin_hand_over());
            extend_timeouts();
            self.voter.learners.passive.lock().retain(|id| !wanted.contains_key(id));
            let added = self.change(ChangeMembers::AddNodes(wanted.clone())).await?;
            self.until_caught_up(&wanted, &old, added).await?;
            extend_timeouts();
            self.change(wanted.into_keys().into()).await?;
            announce(&self.voter).await;
        }
        let members = self.voter.members();
        let learners = members.membership().learner_ids();
        let unwanted = BTreeSet::from_iter(learners.filter(|id| *id != self.voter.log.owner.id));
        // The learners of a single voter are its copies.
        if !unwanted.is_empty() && members.voter_ids().count() > 1 {
            self.change(ChangeMembers::RemoveNodes(unwanted)).await?;
        }
        Ok(())
    }

    /// Waits until a majority of `wanted`, and all that are not `old`, have the entry `added`.
    async fn until_caught_up(
        &mut self,
        wanted: &BTreeMap<VoterId, NodeKey>,
        old: &BTreeMap<VoterId, NodeKey>,
        added: LogId<VoterId>,
    ) -> Result<(), ChangeError> {
        let voter = Arc::clone(&self.voter);
        let new = || wanted.iter().filter(|(id, _)| !old.contains_key(id));
        // The next change would make the transfer of a snapshot begin again.
        let began = Instant::now();
        while began.elapsed().min(voter.since_catch_up()) < CHANGE_TIMEOUT / 2 {
            let wait = voter.raft.wait(Some(voter.context.settings.heartbeat));
            let caught_up = wait.metrics(
                |now| {
                    let has_it = |id: &VoterId| has_entry(now, *id, Some(added));
                    new().all(|(id, _)| has_it(id))
                        && 2 * wanted.keys().filter(|id| has_it(id)).count() > wanted.len()
                },
                "",
            );
            if caught_up.await.is_ok() {
                return Ok(());
            }
            voter.leads().ok_or(ChangeError::NotLeader)?;
            let limit = 2 * voter.context.settings.failover;
            let is_silent = |id: VoterId| !voter.answers(id) && voter.silence_of(id) >= limit;
            // A transfer that advances is finished first, whoever gets it.
            let is_idle = voter.since_catch_up() >= 2 * limit;
            if let Some((_, node)) = new().find(|(id, _)| is_idle && is_silent(**id)) {
                self.paused.insert(*node, Instant::now() + PAUSE);
                break;
            }
        }
        Err(ChangeError::NotCaughtUp)
    }

    /// Appoints the founder of a region's group, and gives it the claims of the region.
    async fn found(&mut self, group: GroupId, candidate: NodeKey) -> Result<(), ChangeError> {
        let voter = Arc::clone(&self.voter);
        let limit = 2 * voter.context.settings.failover;
        let founder = || voter.log.state().table.founders.get(&group.region).copied();
        if founder().is_none() {
            let id = self
                .invite(&group, vec![(candidate, State::Unknown)], limit)
                .await
                .remove(&candidate)
                .ok_or(ChangeError::NoFounder)?;
            voter
                .propose_best_effort(Command::Appoint {
                    region: group.region.clone(),
                    voter: id,
                    node: candidate,
                })
                .await;
        }
        let VoterAddress { id, node } = founder().ok_or(ChangeError::NoFounder)?;
        let founder = Remote::new(&voter.context.handle, id, node);
        let version = voter.context.version_of_all().await?;
        let export = || {
            voter
                .log
                .state()
                .table
                .export_commands(Some(&group.region), group.epoch, version)
                .peekable()
        };
        let parts = self.imports.entry(group.region.clone()).or_insert_with(export);
        while let Some(part) = parts.peek().cloned() {
            voter.context.handle.admit(node, Class::Tasks, part.weight()).await;
            let rpc = match part {
                Command::Import(claims) => Rpc::FoundGroup(claims),
                Command::Tasks(tasks) => Rpc::FoundWith(tasks),
                settings => Rpc::FoundWithSettings(settings),
            };
            founder.ask(typed::yes_or_no(rpc), limit).await.map_err(ChangeError::Founder)?;
            parts.next();
        }
        Ok(())
    }
}
