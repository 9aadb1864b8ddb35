//! Orders and questions of protocol version 2: how a member sends them, and how a leader answers.
//!
//! A worker without a task causes no entry in the log. The leader refuses its order from the table,
//! and then holds its question until a task is ready.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use knhk_mesh_core::config::is_name;
use knhk_mesh_core::node::Node;
use tokio::time::{Instant, sleep, timeout_at};

use super::members::{is_outdated, label, reads_version_2};
use super::pace::Pace;
use super::voter::Voter;
use super::{Context, claims, lock};
use crate::error::{Stopped, VersionError};
use crate::protocol::tasks::{
    Draft, Look, MAX_INLINE, Order, PART_BYTES, Payload, Seen, Task, TaskAction, TaskOutcome, Verb,
};
use crate::protocol::{
    Action, Answer, ClaimError, Command, Name, NodeKey, Outcome, Query, Request,
};

/// The longest error of an attempt, in bytes.
pub(crate) const MAX_ERROR: usize = 1_024;
/// The most paths in one reservation, and the longest name of the claim for one of them.
pub(crate) const MAX_PATHS: usize = 64;
const MAX_PATH: usize = 512;
const LIMITS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(7 * 86_400);
const DONE_FOR: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(365 * 86_400);
/// How long a leader holds the question of an idle worker.
const HOLD: Duration = Duration::from_secs(10);
/// The pause after such a question got no answer.
const RETRY: Duration = Duration::from_millis(200);

type Checked = Result<(), ClaimError>;
type Turn = tokio::sync::Mutex<()>;

fn require(holds: bool, rule: &'static str) -> Checked {
    holds.then_some(()).ok_or(ClaimError::Invalid(rule))
}

pub(crate) fn check_queue(name: &str) -> Checked {
    require(is_name(name), "the name of a queue has 1 to 64 letters, digits, - _ and .")
}

/// An id is shown to language models and put into variables, so it cannot be a sentence.
pub(crate) fn check_id(id: &str) -> Checked {
    let may_follow = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:".contains(&byte);
    let begins_well = id.starts_with(|first: char| first.is_ascii_alphanumeric());
    require(
        begins_well && id.len() <= 128 && id.bytes().all(may_follow),
        "the id of a task has 1 to 128 letters, digits, - _ . / and :, first a letter or a digit",
    )
}

fn check_payload(payload: &Payload) -> Checked {
    match payload {
        Payload::Bytes(bytes) => {
            require(bytes.len() <= MAX_INLINE, "a body or a result has up to 4,096 bytes")
        }
        Payload::File(name) => {
            require((1..=255).contains(&name.len()), "the name of a file has 1 to 255 bytes")
        }
    }
}

/// Checks all of a new task except the length of its body.
pub(crate) fn check_draft(Draft { id, after, max_attempts, limit, .. }: &Draft) -> Checked {
    require((1..=100).contains(max_attempts), "a task has 1 to 100 attempts")?;
    require(LIMITS.contains(limit), "the limit of an attempt is from one second to seven days")?;
    require(after.len() <= 256, "a task depends on up to 256 others")?;
    after.iter().chain([id]).try_for_each(|id| check_id(id))
}

/// Checks an order. Its sender does so, and the leader does it again.
pub(super) fn check(order: &Order) -> Checked {
    let Order { name, holder, verb } = order;
    let action = match verb {
        Verb::Take(ttl) | Verb::Act(_, TaskAction::Renew(_, ttl)) => Action::Take(*ttl),
        Verb::Paths(_, action) => *action,
        _ => Action::Release,
    };
    match verb {
        Verb::Paths(paths, _) => {
            require(action != Action::Done, "a path is released, and never done")?;
            require((1..=MAX_PATHS).contains(&paths.len()), "a reservation has 1 to 64 paths")?;
            let fits = |path: &String| path.len() <= MAX_PATH && path.starts_with(&name.text);
            require(paths.iter().all(fits), "a path has up to 440 bytes")?;
        }
        Verb::DoneFor(time) => {
            require(DONE_FOR.contains(time), "a claim stays done from one second to 365 days")?;
        }
        Verb::Reopen => {}
        _ => check_queue(&name.text)?,
    }
    claims::check(name, holder, action)?;
    match verb {
        Verb::Add(drafts) => {
            require(order.weight() <= 2 * PART_BYTES, "too many tasks are added at once")?;
            drafts.iter().try_for_each(|it| check_draft(it).and(check_payload(&it.body)))
        }
        Verb::Act(id, TaskAction::Finish(_, result)) => check_id(id).and(check_payload(result)),
        Verb::Act(id, TaskAction::Fail(_, error)) => {
            check_id(id).and(require(error.len() <= MAX_ERROR, "an error has up to 1,024 bytes"))
        }
        Verb::Act(id, _) => check_id(id),
        _ => Ok(()),
    }
}

/// What a node keeps for its own orders.
pub(super) struct Orders {
    /// By scope: whether the leaders have understood the last request.
    understood: [AtomicBool; 2],
    pace: Pace,
    /// Of the workers that wait for the same thing, one at a time asks the leader.
    turns: Mutex<BTreeMap<(Name, bool), Weak<Turn>>>,
}

impl Orders {
    pub(super) fn new(rate_limit_per_peer: u32) -> Self {
        let pace = Pace::of_requests(rate_limit_per_peer);
        Orders { understood: Default::default(), pace, turns: Mutex::default() }
    }
}

impl Context {
    /// Fails if a member keeps the mesh at version 1, or a voter for `region` reads only that.
    async fn require_version_2(&self, region: &str) -> Checked {
        let voters = self.deciding(region).map(|known| known.voters).unwrap_or_default();
        let outdated = self.handle.with_node(move |task| {
            let node = &*task.node;
            let all = node.announced_by_members().filter(|(_, told)| told.protocol < 2);
            let counts = |id: &_| node.mesh_version() < 2 || voters.iter().any(|it| it.1 == *id);
            Vec::from_iter(all.map(|(id, _)| id.0).filter(counts).map(|id| label(node, id)))
        });
        let mut machines = outdated.await.ok_or(Stopped)?;
        machines.sort_unstable();
        match machines.is_empty() {
            true => Ok(()),
            false => Err(VersionError::Outdated { needed: 2, machines }.into()),
        }
    }

    /// Asks the leader something that version 1 lacks. `bytes` is the length of the request.
    async fn ask_anew(
        &self,
        region: &str,
        query: Query,
        bytes: usize,
    ) -> Result<Answer, ClaimError> {
        let understood = &self.orders.understood[usize::from(!region.is_empty())];
        if !understood.load(Ordering::Relaxed) {
            self.require_version_2(region).await?;
        }
        let is_remote = self.deciding(region).is_some_and(|known| known.leader != self.me);
        if is_remote {
            self.orders.pace.admit(bytes).await;
        }
        let answer = match self.ask(region, query).await {
            Ok(Answer::Outcome(Outcome::Outdated)) => {
                let unseen = VersionError::MeshNotSeen { needed: 2 }.into();
                Err(self.require_version_2(region).await.err().unwrap_or(unseen))
            }
            answer => answer,
        };
        understood.store(answer.is_ok(), Ordering::Relaxed);
        match &answer {
            Ok(Answer::Seen(Seen::Tasks(tasks))) if is_remote => {
                self.orders.pace.admit(tasks.iter().map(Task::weight).sum()).await;
            }
            Ok(Answer::Outcome(Outcome::Task(TaskOutcome::Taken(task)))) if is_remote => {
                self.orders.pace.admit(task.draft.weight()).await;
            }
            _ => {}
        }
        answer
    }

    /// Has the leader carry out `order`.
    pub(crate) async fn order(&self, order: Order) -> Result<Outcome, ClaimError> {
        check(&order)?;
        let Order { name, holder, verb } = &order;
        let query = Query::Orders(vec![order.clone()]);
        let answer = self.ask_anew(&name.region, query, order.weight()).await;
        self.note_result(&name.region, &answer.as_ref().map(|_| None).map_err(Clone::clone));
        let Answer::Outcome(outcome) = answer? else { return Err(ClaimError::Unavailable) };
        let note = |name: &str, number, ttl| self.holds.note(&holder.agent, name, number, ttl);
        match (verb, &outcome) {
            (Verb::Take(ttl), Outcome::Task(TaskOutcome::Taken(task))) => {
                note(&name.text, task.fence, Some(*ttl));
            }
            (Verb::Act(_, TaskAction::Renew(fence, ttl)), _) => {
                note(&name.text, *fence, (outcome == Outcome::Applied).then_some(*ttl));
            }
            (Verb::Act(_, TaskAction::Finish(fence, _) | TaskAction::Fail(fence, _)), _)
            | (Verb::Act(_, TaskAction::Release(fence)), _)
            | (Verb::GiveBack, Outcome::Granted(fence)) => note(&name.text, *fence, None),
            (Verb::Paths(paths, action), _) => {
                let ttl = action.ttl().filter(|_| matches!(outcome, Outcome::Granted(_)));
                let is_known = !matches!(outcome, Outcome::Taken(_) | Outcome::Full);
                paths.iter().filter(|_| is_known).for_each(|path| note(path, holder.nonce, ttl));
            }
            (Verb::DoneFor(_), _) => note(&name.text, holder.nonce, None),
            _ => {}
        }
        Ok(outcome)
    }

    pub(crate) async fn look(&self, name: &Name, look: Look) -> Result<Seen, ClaimError> {
        match self.ask_anew(&name.region, Query::Look(name.clone(), look), 0).await? {
            Answer::Seen(seen) => Ok(seen),
            _ => Err(ClaimError::Unavailable),
        }
    }

    /// Returns when it may be worth asking for a task again.
    pub(crate) async fn until_work(&self, name: &Name, until_empty: bool) {
        let turn = {
            let mut turns = lock(&self.orders.turns);
            turns.retain(|_, turn| turn.strong_count() > 0);
            let kept = turns.entry((name.clone(), until_empty)).or_default();
            let turn = kept.upgrade().unwrap_or_default();
            *kept = Arc::downgrade(&turn);
            turn
        };
        let _turn = turn.lock().await;
        let mut groups = self.groups.subscribe();
        let leader = || self.deciding(&name.region).map(|it| (it.group.region, it.leader));
        while let Some((region, node)) = leader() {
            let before = Some((region.clone(), node));
            let query = Query::Look(name.clone(), Look::Wait { until_empty });
            let request = Request::Leader(region, query);
            let replaced = async { while leader() == before && groups.changed().await.is_ok() {} };
            let answer = tokio::select! {
                biased;
                answer = self.handle.ask(node, &request, HOLD + self.settings.failover) => answer,
                () = replaced => return,
            };
            let Some(Answer::Seen(Seen::Counts(counts))) = answer else { break };
            if counts.ready > 0 || (until_empty && counts.is_empty()) {
                return;
            }
        }
        sleep(RETRY).await;
    }
}

impl Voter {
    /// Whether the log may get commands of version 2. A voter of version 1 would not take them.
    pub(super) async fn may_use_version_2(&self) -> bool {
        if self.log.state().table.is_version_2 {
            return true;
        }
        let members = self.members();
        let all_read_it = self.context.handle.with_node(move |task| {
            task.node.update_mesh_version(task.now, task.effects);
            task.node.mesh_version() >= 2
                && members.nodes().all(|(_, node)| reads_version_2(task.node, *node))
        });
        all_read_it.await == Some(true)
    }

    /// Whether `node` cannot keep this log.
    pub(super) fn excludes(&self, own: &Node, node: NodeKey) -> bool {
        is_outdated(own, node) && self.log.state().table.is_version_2
    }

    /// Carries out the orders that are allowed.
    pub(super) async fn on_orders(&self, all: Vec<Option<Order>>) -> Answer {
        if self.has_quorum() && !self.may_use_version_2().await {
            return Answer::Outcomes(all.iter().map(|_| Some(Outcome::Outdated)).collect());
        }
        let is_current = self.is_current();
        let (known, commands): (Vec<_>, Vec<_>) = {
            let table = &self.log.state().table;
            let sort = |order: Option<Order>| {
                let decided =
                    order.as_ref().filter(|it| is_current && table.decides(&it.name.region));
                match decided.and_then(|order| table.tasks.has_nothing_for(order)) {
                    Some(counts) => (Some(Outcome::Task(TaskOutcome::Empty(counts))), None),
                    None => (None, order.map(Command::Order)),
                }
            };
            all.into_iter().map(sort).unzip()
        };
        let outcomes = self.propose_all(commands).await.into_iter().zip(known);
        Answer::Outcomes(outcomes.map(|(outcome, known)| outcome.or(known)).collect())
    }

    pub(super) async fn on_look(&self, name: &Name, look: &Look) -> Option<Answer> {
        let (mut changes, end) = (self.raft.metrics(), Instant::now() + HOLD);
        loop {
            self.is_current().then_some(())?;
            let seen = {
                let state = self.log.state();
                state.table.decides(&name.region).then_some(())?;
                let elapsed = state.last_batch.map_or(Duration::ZERO, |at| at.elapsed());
                state.table.look(name, look, elapsed)
            };
            let goes_on = match (look, &seen) {
                (Look::Wait { until_empty }, Seen::Counts(counts)) => {
                    counts.ready == 0 && !(*until_empty && counts.is_empty())
                }
                _ => false,
            };
            if !goes_on || !matches!(timeout_at(end, changes.changed()).await, Ok(Ok(()))) {
                return Some(Answer::Seen(seen));
            }
        }
    }
}
