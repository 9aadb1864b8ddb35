//! The second copy of a group with one voter (ADR 0090). Learners get the log and do not vote. The
//! leader commits alone, but delays each answer until the learners that are *in sync* have it.
//!
//! ```text
//!   commit ─► until_copied ─► answer        in sync: here, and at most two failovers behind
//!                  ▲
//!   track ─► the learners in sync ─► announcement ─► `status` at every member
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::{Incarnation, NodeId, Scope};
use openraft::RaftMetrics;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::remote::Remote;
use super::voter::{Voter, has_entry};
use crate::members::{has_stopped, is_gone, reaches};
use crate::protocol::copies::{Learners, Trailer};
use crate::protocol::{Announcement, NodeKey, Rpc, VoterId, typed};
use crate::refusal::RefusalCause;
use crate::timeouts::CHECK_EVERY;

/// Voters and learners together, unless there are more voters.
pub const COPIES: usize = 3;
/// How often the learners are checked while one of them lacks an entry.
const CHECK_BEHIND_EVERY: Duration = Duration::from_millis(100);
/// A learner that keeps advancing stays in sync up to this multiple of the usual lag.
const LAG_WHILE_ADVANCING: u32 = 4;
/// A learner is starved if it says for this long that it is behind. One pause shows for up to 2 s.
const STARVED_AFTER: Duration = Duration::from_secs(3);
/// For how long it then counts as starved, unless that is confirmed.
const STARVED_FOR: Duration = Duration::from_secs(15);
/// The pause before each question whether a learner is behind.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// Delays an answer until the learners in sync have all that was applied. A recovery may reach
/// only one of them, so it waits for both, but not long for the slower one. Fails if the
/// voter has stopped.
pub(crate) async fn until_copied(voter: &Voter) -> Result<(), RefusalCause> {
    if voter.learners.in_sync.borrow().is_empty() {
        return Ok(());
    }
    let mut in_sync = voter.learners.in_sync.subscribe();
    let mut metrics = voter.raft.metrics();
    let entry = voter.log.state().last_applied();
    let failover = voter.context.settings.failover;
    let began = Instant::now();
    let mut next = began + failover / 4;
    loop {
        let (copies, wanted) = {
            let now = metrics.borrow_and_update();
            let ids = in_sync.borrow_and_update();
            (ids.iter().filter(|id| has_entry(&now, **id, entry)).count(), ids.len())
        };
        if copies == wanted || (copies > 0 && began.elapsed() >= failover / 2) {
            return Ok(());
        }
        tokio::select! {
            changed = metrics.changed() => changed.map_err(|_| RefusalCause::VoterStopped)?,
            changed = in_sync.changed() => changed.map_err(|_| RefusalCause::VoterStopped)?,
            () = sleep_until(next) => {
                // The answer will come, so clients of any release have to keep waiting.
                voter.context.begin_hand_over();
                next = Instant::now() + failover / 4;
            }
        }
    }
}

/// The learners that are current, and the voters and learners that are not.
fn copies(voter: &Voter) -> Learners {
    let members = voter.members();
    let in_sync = voter.learners.in_sync.borrow().clone();
    let seats = voter.seats();
    let has_contents = voter.learners.has_contents.lock().clone();
    let lagging = voter.learners.lagging_voters.lock().clone();
    let uses_contents = voter.log.state().table.tasks.files_digest().is_some();
    let known = voter.context.announcements.of_group(&voter.log.owner.group);
    // A voter gets its seat with the log alone, and fetches the long contents afterwards.
    let is_unconfirmed = |id: VoterId, node: NodeKey| {
        uses_contents && known.as_ref().is_some_and(|known| !was_current(known, id, node))
    };

    let mut copies = Learners { overdue: *voter.learners.overdue.lock(), ..Learners::default() };
    for (id, node) in members.nodes().filter(|(id, _)| **id != voter.log.owner.id) {
        if seats.contains_key(id) {
            let is_silent = !voter.answers(*id) && voter.silence_of(*id) >= max_lag(voter);
            let lacks_contents = match has_contents.get(id) {
                Some(has_all) => !has_all,
                None => is_unconfirmed(*id, *node),
            };
            if is_silent || lagging.contains(id) || lacks_contents {
                copies.behind.push(*node);
            }
        } else if in_sync.contains(id) && has_contents.get(id) == Some(&true) {
            copies.in_sync.push(*node);
        } else if seats.len() == 1 && seats.contains_key(&voter.log.owner.id) {
            copies.behind.push(*node);
        }
    }
    // The former log of a node stays a member for a while.
    copies.behind.retain(|node| *node != voter.context.me && !copies.in_sync.contains(node));
    let missing = voter.context.missing[voter.log.owner.group.scope() as usize].borrow();
    let is_scanned = Some(missing.applied) >= members.log_id().map(|id| id.index);
    let is_fetching = !is_scanned || !missing.contents.is_empty();
    if missing.is_stuck() || (is_fetching && is_unconfirmed(voter.log.owner.id, voter.context.me)) {
        copies.behind.push(voter.context.me);
    }
    copies
}

/// Whether `known` lists the log `id` on `node` as a current copy.
fn was_current(known: &Announcement, id: VoterId, node: NodeKey) -> bool {
    let Learners { in_sync, behind, .. } = &known.trailer.learners;
    let is_voter = known.voters.iter().any(|voter| voter.id == id);
    in_sync.contains(&node) || (is_voter && !behind.contains(&node))
}

fn max_lag(voter: &Voter) -> Duration {
    2 * voter.context.settings.failover
}

/// The end of the announcement. Each leader passes on the origin that it has heard.
pub(crate) fn trailer(voter: &Voter) -> Trailer {
    let known = voter.context.announcements.of_group(&voter.log.owner.group);
    let Trailer { learners: before, origin, delegations } =
        known.map(|it| it.trailer).unwrap_or_default();
    let mut learners = Learners { revision: before.revision, ..copies(voter) };
    learners.revision = before.revision.saturating_add((learners != before).into());
    Trailer { learners, origin: voter.log.owner.source.origin().or(origin), delegations }
}

/// Keeps the set of learners in sync up to date, until the voter stops.
pub(crate) async fn track(voter: Arc<Voter>) {
    let mut server = voter.raft.server_metrics();
    let mut metrics = voter.raft.metrics();
    let mut tracker = Tracker::default();
    let mut starved = Starved::default();
    let mut starts = Starts::default();
    loop {
        let learners: BTreeMap<VoterId, NodeKey> = {
            let now = server.borrow_and_update();
            let members = now.membership_config.membership();
            let decides_alone = now.state.is_leader() && members.voter_ids().eq([now.id]);
            let others = members.nodes().filter(|(id, _)| decides_alone && **id != now.id);
            others.map(|(id, node)| (*id, *node)).collect()
        };
        if learners.is_empty() {
            tracker = Tracker::default();
            publish(&voter, BTreeSet::new()).await;
            if server.changed().await.is_err() {
                return;
            }
            continue;
        }
        let Some(here) = present(&voter, learners.clone()).await else { return };
        let here = starts.without_restarted(&voter, &learners, here);
        let (applied, reports) = {
            let now = metrics.borrow_and_update();
            let report = |id: &VoterId| Report {
                id: *id,
                matched: matched_index(&now, *id),
                is_here: here.contains(id),
            };
            (now.last_applied.map(|last| last.index), Vec::from_iter(learners.keys().map(report)))
        };
        let in_sync = tracker.update(Instant::now(), applied, &reports, max_lag(&voter));
        let is_behind = reports.iter().any(|report| report.matched < applied);
        if is_behind && here.len() > 1 {
            starved.check(&voter, &learners);
        }
        publish(&voter, starved.remove_from(in_sync)).await;
        if is_behind || timeout(CHECK_EVERY, metrics.changed()).await.is_ok() {
            sleep(CHECK_BEHIND_EVERY).await;
        }
    }
}

/// The index of the last entry that `id` has stored, by the metrics of its leader.
fn matched_index(leader: &RaftMetrics<VoterId, NodeKey>, id: VoterId) -> Option<u64> {
    let matched = leader.replication.as_ref()?.get(&id)?;
    matched.map(|last| last.index)
}

/// Finds the voters that lag, by the rule for learners. No commit waits for a minority, so a voter
/// that answers each heartbeat may lack any number of entries.
#[derive(Default)]
pub(crate) struct VoterLag {
    /// The term of this leader, and the time of its first check in it.
    term: Option<(u64, Instant)>,
    tracker: Tracker,
}

impl VoterLag {
    /// The leader calls this before it decides what to announce.
    pub(crate) fn check(&mut self, voter: &Voter) {
        let now = Instant::now();
        let seats = voter.seats();
        let members = voter.members();
        let metrics = voter.raft.metrics().borrow().clone();
        if self.term.is_none_or(|(term, _)| term != metrics.current_term) {
            let term = Some((metrics.current_term, now));
            *self = VoterLag { term, tracker: Tracker::default() };
        }

        let mut reports = Vec::new();
        for &id in seats.keys() {
            if id != metrics.id {
                reports.push(Report { id, matched: matched_index(&metrics, id), is_here: true });
            }
        }
        let applied = metrics.last_applied.map(|last| last.index);
        let in_sync = self.tracker.update(now, applied, &reports, max_lag(voter));

        // A new leader has not heard from all voters yet. Until it can have, it adds none to those
        // that were announced as behind.
        let is_new = self.term.is_some_and(|(_, began)| now - began < max_lag(voter));
        let known = voter.context.announcements.of_group(&voter.log.owner.group);
        let behind = known.map(|known| known.trailer.learners.behind).unwrap_or_default();
        let mut lagging = BTreeSet::new();
        for Report { id, .. } in reports {
            let was_behind =
                members.membership().get_node(&id).is_some_and(|it| behind.contains(it));
            if !in_sync.contains(&id) && (was_behind || !is_new) {
                lagging.insert(id);
            }
        }
        *voter.learners.lagging_voters.lock() = lagging;
    }
}

/// The learners that lack CPU time. Waiting for one would slow down all members (ADR 0149).
#[derive(Default)]
struct Starved {
    until: BTreeMap<VoterId, Instant>,
    checks: JoinSet<Option<VoterId>>,
}

impl Starved {
    /// Starts to ask the learners, unless that is under way.
    fn check(&mut self, voter: &Arc<Voter>, learners: &BTreeMap<VoterId, NodeKey>) {
        if !self.checks.is_empty() {
            return;
        }
        for (&id, &node) in learners {
            let voter = Arc::clone(voter);
            self.checks.spawn(async move { is_starved(&voter, id, node).await.then_some(id) });
        }
    }

    /// Leaves out the starved learners, unless no second copy would remain.
    fn remove_from(&mut self, mut in_sync: BTreeSet<VoterId>) -> BTreeSet<VoterId> {
        let now = Instant::now();
        while let Some(checked) = self.checks.try_join_next() {
            if let Ok(Some(id)) = checked {
                self.until.insert(id, now + STARVED_FOR);
            }
        }
        self.until.retain(|_, until| now < *until);

        if in_sync.iter().any(|id| !self.until.contains_key(id)) {
            in_sync.retain(|id| !self.until.contains_key(id));
        }
        in_sync
    }
}

/// Asks the learner itself, because its delay does not tell starvation from distance.
async fn is_starved(voter: &Voter, id: VoterId, node: NodeKey) -> bool {
    let learner = Remote::new(&voter.context.handle, id, node);
    let end = Instant::now() + ASK_EVERY + STARVED_AFTER;
    while Instant::now() < end {
        sleep(ASK_EVERY).await;
        if learner.ask(typed::yes_or_no(Rpc::IsBehind), STARVED_FOR / 2).await.is_err() {
            return false;
        }
    }
    true
}

/// The incarnation in which each learner has last been seen. A learner can restart with an older
/// disk before the failure detector misses it, and an idle group sends no append that shows that.
#[derive(Default)]
struct Starts {
    known: BTreeMap<VoterId, Option<Incarnation>>,
    probes: JoinSet<Option<(VoterId, Option<Incarnation>)>>,
}

impl Starts {
    /// Leaves out a learner that has restarted, until its log answers. It is then newly in sync, so
    /// [`publish`] sends it an append.
    fn without_restarted(
        &mut self,
        voter: &Voter,
        learners: &BTreeMap<VoterId, NodeKey>,
        here: BTreeMap<VoterId, Option<Incarnation>>,
    ) -> BTreeSet<VoterId> {
        self.known.retain(|id, _| learners.contains_key(id));
        while let Some(probed) = self.probes.try_join_next() {
            self.known.extend(probed.ok().flatten());
        }

        let may_probe = self.probes.is_empty();
        let mut unchanged = BTreeSet::new();
        for (id, incarnation) in here {
            if *self.known.entry(id).or_insert(incarnation) == incarnation {
                unchanged.insert(id);
            } else if may_probe
                && let Some(node) = learners.get(&id)
                && let Some(vote) = voter.leads()
            {
                let learner = Remote::new(&voter.context.handle, id, *node);
                let limit = max_lag(voter);
                self.probes.spawn(async move {
                    let answer = learner.ask(typed::heartbeat(vote, true), limit).await;
                    answer.is_ok().then_some((id, incarnation))
                });
            }
        }
        unchanged
    }
}

/// The learners that answer, according to the failure detector, each with its incarnation.
async fn present(
    voter: &Voter,
    mut all: BTreeMap<VoterId, NodeKey>,
) -> Option<BTreeMap<VoterId, Option<Incarnation>>> {
    let here = voter.context.handle.read(move |view| {
        all.retain(|_, node| {
            reaches(view, *node) == Some(true)
                && !has_stopped(view.node, *node)
                && !is_gone(view.node, *node)
        });
        let store = view.node.store(Scope::Mesh);
        let incarnation = |node| store.head(&NodeId(node)).map(|head| head.fields.incarnation);
        all.into_iter().map(|(id, node)| (id, incarnation(node))).collect()
    });
    here.await
}

async fn publish(voter: &Voter, in_sync: BTreeSet<VoterId>) {
    let has_new = !in_sync.is_subset(&voter.learners.in_sync.borrow());
    voter.learners.in_sync.send_if_modified(|old| std::mem::replace(old, in_sync) != *old);
    if has_new {
        // Only an append shows that a learner has come back with less than it had.
        let _ = voter.raft.trigger().heartbeat().await;
    }
}

/// The state of a learner or voter at one moment.
struct Report {
    id: VoterId,
    /// The index of the last entry that it has stored.
    matched: Option<u64>,
    is_here: bool,
}

/// Decides which copies are in sync, from the age of the oldest entry that each one lacks.
#[derive(Default)]
struct Tracker {
    /// The last applied index at some moments. The first one has no time, and counts as old.
    applied: VecDeque<(Option<u64>, Option<Instant>)>,
    /// The index of each learner in sync, and when it last rose.
    in_sync: BTreeMap<VoterId, (Option<u64>, Instant)>,
}

impl Tracker {
    fn update(
        &mut self,
        now: Instant,
        applied: Option<u64>,
        reports: &[Report],
        max_lag: Duration,
    ) -> BTreeSet<VoterId> {
        let age = |time: Option<Instant>| time.map_or(Duration::MAX, |time| now - time);
        let longest = LAG_WHILE_ADVANCING * max_lag;
        if self.applied.back().is_none_or(|last| last.0 < applied) {
            self.applied.push_back((applied, self.applied.back().map(|_| now)));
        }
        while self.applied.get(1).is_some_and(|second| age(second.1) > longest) {
            self.applied.pop_front();
        }
        let before = std::mem::take(&mut self.in_sync);
        for &Report { id, matched, is_here } in reports {
            let lacking = self.applied.iter().find(|(index, _)| *index > matched);
            let lag = lacking.map_or(Duration::ZERO, |(_, time)| age(*time));
            let advanced = before.get(&id).map(|&(old, at)| if matched > old { now } else { at });
            let is_advancing = advanced.is_some_and(|at| now - at < max_lag);
            if is_here && (lag < max_lag || (is_advancing && lag < longest)) {
                self.in_sync.insert(id, (matched, advanced.unwrap_or(now)));
            }
        }
        self.in_sync.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step is a second, with the leader's index and the learner's. The result has a `+` for
    /// each one in which the learner is in sync.
    fn in_sync(steps: impl IntoIterator<Item = (u64, u64)>) -> String {
        let (mut tracker, began) = (Tracker::default(), Instant::now());
        let step = |((applied, matched), second)| {
            let report = Report { id: 1, matched: Some(matched), is_here: true };
            let now = began + Duration::from_secs(second);
            let ids = tracker.update(now, Some(applied), &[report], Duration::from_secs(2));
            if ids.is_empty() { '-' } else { '+' }
        };
        steps.into_iter().zip(0..).map(step).collect()
    }

    #[test]
    fn a_new_learner_delays_nothing_until_it_has_nearly_caught_up() {
        assert_eq!(in_sync([(90, 0), (91, 40), (92, 80), (93, 92)]), "---+");
    }

    #[test]
    fn a_learner_that_stalls_leaves_the_set_and_returns_when_it_has_caught_up() {
        assert_eq!(in_sync([(5, 5), (6, 5), (6, 5), (7, 5), (8, 5), (9, 6), (9, 9)]), "+++---+");
    }

    #[test]
    fn a_slow_learner_is_waited_for_while_it_advances_but_not_for_ever() {
        let slow = (0..11).map(|second| (100 * second, second));
        assert_eq!(in_sync(slow), "+++++++++--");
    }
}
