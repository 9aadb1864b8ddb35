//! Requests and queries about tasks, in the newest protocol version that the leader understands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use knhk_mesh_base::future::{BoxFuture, boxed};
use knhk_mesh_core::identity::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::idle_workers::IdleWorkers;
use super::renewer::{Grant, LeaseKey};
use super::{Client, RETRY_IF_BUSY};
use crate::dropped::Dropped;
use crate::error::{Stopped, VersionError};
use crate::leaders::members::label;
use crate::leaders::rights::error_of;
use crate::leaders::timeouts::LONG_POLL;
use crate::leaders::validation::check_request;
use crate::leaders::verifier::{Cache, accepts_unsigned};
use crate::members::{labels, members};
use crate::node_task::budget::Class;
use crate::protocol::attempts::TakeRequest;
use crate::protocol::inspection::SearchStep;
use crate::protocol::tasks::{
    PART_BYTES, Task, TaskAction, TaskOp, TaskOutcome, TaskQuery, TaskReply, TaskRequest, TaskState,
};
use crate::protocol::{Answer, ClaimError, Holder, Name, Outcome, PAGE, Query, Typed, typed};

/// The protocol version from which a leader can be told that a worker has disconnected.
const DISCONNECT_VERSION: u8 = 4;
/// For how long a refusal of version 3 is cached.
const RECHECK: Duration = Duration::from_secs(1);
/// The pause after the long poll of an idle worker has failed.
const RETRY: Duration = Duration::from_millis(200);

/// The client state of a node's task requests.
#[derive(Default)]
pub(crate) struct TaskRequests {
    /// By scope: the highest version in which the voters have lately understood a request.
    understood: [AtomicU8; 2],
    /// By scope: why version 3 was last refused, and until when this is not checked again.
    refused: Mutex<[Option<(VersionError, Instant)>; 2]>,
    /// Held from reading to replacing a throttle or the budget, while the mesh lacks version 5.
    pub(crate) changing_limits: tokio::sync::Mutex<()>,
    /// The id of the workers in this process, once one has asked.
    worker_id: OnceLock<u64>,
    /// For each recent take from several queues, the position of the one that was asked last.
    pub(crate) last_asked: Mutex<Cache<usize, u64>>,
    /// By queue, and by whether they leave when it is empty.
    idle_workers: Mutex<BTreeMap<(Name, bool), Weak<IdleWorkers>>>,
    /// The long polls of workers with several queues. A channel closes when its poll ends.
    open_polls: Mutex<BTreeMap<(Name, bool), watch::Receiver<()>>>,
}

/// Restores the fields that the encodings of version 3 lack.
fn unflatten(outcome: Outcome) -> Outcome {
    Outcome::Task(match outcome {
        Outcome::Task(TaskOutcome::NeedsInput(mut counts)) => {
            counts.needs_input = true;
            TaskOutcome::Empty(counts)
        }
        Outcome::Task(TaskOutcome::Blamed { mut pause, counts }) => {
            pause.others_succeed = true;
            TaskOutcome::Paused { pause, counts }
        }
        outcome => return outcome,
    })
}

/// How many of the first `requests` share a message, and their bytes.
fn first_message(requests: &[TaskRequest]) -> (usize, usize) {
    let mut bytes = 0;
    for (count, request) in requests.iter().enumerate() {
        if count == PAGE || bytes >= 2 * PART_BYTES {
            return (count, bytes);
        }
        bytes += request.weight();
    }
    (requests.len(), bytes)
}

impl Client {
    pub(crate) fn worker_id(&self) -> u64 {
        *self.tasks.worker_id.get_or_init(|| self.context.random().max(1))
    }

    /// Fails if a voter for `region` lacks protocol version `needed`. With `check_all_members`, it
    /// also fails if another member keeps the mesh below that version.
    async fn require_version(
        &self,
        region: &str,
        needed: u8,
        check_all_members: bool,
    ) -> Result<(), ClaimError> {
        let voters = self
            .context
            .announcements
            .deciding(region)
            .map(|known| known.voters)
            .unwrap_or_default();
        let outdated = self.context.handle.read(move |view| {
            let node = view.node;
            let all = node.announced_by_members().filter(|(_, told)| told.protocol < needed);
            let counts = |id: &NodeId| {
                (check_all_members && node.mesh_version() < needed)
                    || voters.iter().any(|voter| voter.node == id.0)
            };
            let outdated: Vec<_> = all.map(|(id, _)| id).filter(counts).collect();
            let mut names =
                if outdated.is_empty() { BTreeMap::new() } else { labels(&members(node)) };
            let name = |id: &NodeId| names.remove(id).unwrap_or_else(|| label(node, id.0));
            outdated.iter().map(name).collect::<Vec<_>>()
        });
        let mut machines = outdated.await.ok_or(Stopped)?;
        machines.sort_unstable();
        match machines.is_empty() {
            true => Ok(()),
            false => Err(VersionError::Outdated { needed, machines }.into()),
        }
    }

    /// Asks the leader something that needs `version`. `bytes` is the length of the request.
    async fn ask_in_version(
        &self,
        region: &str,
        version: u8,
        query: Query,
        bytes: usize,
    ) -> Result<Answer, ClaimError> {
        let scope = usize::from(!region.is_empty());
        // During an upgrade, each request tries version 3 before it falls back.
        if version == 3
            && let Some((why, until)) = &self.tasks.refused.lock()[scope]
            && Instant::now() < *until
        {
            return Err(why.clone().into());
        }
        let understood = &self.tasks.understood[scope];
        let answer = async {
            if understood.load(Ordering::Relaxed) < version {
                // Version 2 replies lack details, so try 3 unless a voter is outdated.
                self.require_version(region, version, version != 3).await?;
            }
            match self.ask_paced(region, query, bytes).await? {
                Answer::Outcome(Outcome::Outdated) => {
                    self.require_version(region, version, true).await?;
                    // A leader must not talk a node into dropping signatures.
                    let may_fall_back =
                        self.context.handle.read_now(|view| accepts_unsigned(view.node));
                    if version == 3 && !may_fall_back.await.ok_or(Stopped)? {
                        return Err(ClaimError::Unavailable);
                    }
                    Err(VersionError::MeshNotSeen { needed: version }.into())
                }
                answer => Ok(answer),
            }
        };
        let answer = answer.await;
        match &answer {
            Ok(_) => drop(understood.fetch_max(version, Ordering::Relaxed)),
            Err(ClaimError::Busy) => {}
            Err(ClaimError::Version(_)) if version > 3 => {}
            Err(ClaimError::Version(why)) if version == 3 => {
                understood.fetch_min(version - 1, Ordering::Relaxed);
                self.tasks.refused.lock()[scope] = Some((why.clone(), Instant::now() + RECHECK));
            }
            Err(_) => understood.store(0, Ordering::Relaxed),
        }
        answer
    }

    async fn ask_paced(
        &self,
        region: &str,
        query: Query,
        bytes: usize,
    ) -> Result<Answer, ClaimError> {
        let leader = self.context.announcements.leader_for(region).map(|leader| leader.node);
        let Some(leader) = leader.filter(|leader| *leader != self.context.me) else {
            return self.ask_untyped(region, query).await;
        };
        let admit = |bytes: usize| self.context.handle.admit(leader, Class::Tasks, bytes);
        admit(bytes).await;
        let answer = self.ask_untyped(region, query).await?;
        match &answer {
            Answer::TaskReply(
                TaskReply::Tasks(tasks) | TaskReply::Found(SearchStep { found: tasks, .. }),
            ) => {
                admit(tasks.iter().map(Task::weight).sum()).await;
            }
            Answer::TaskReply(TaskReply::Results(page)) => {
                admit(page.tasks.iter().map(|(_, task)| task.weight()).sum()).await;
            }
            Answer::TaskReply(TaskReply::Events(rows)) => {
                admit(rows.iter().map(|row| 40 + row.id.len()).sum()).await;
            }
            Answer::Outcomes(outcomes) => {
                if let Some(Some(Outcome::Task(last))) = outcomes.last() {
                    admit(last.taken_bytes()).await;
                }
            }
            Answer::Outcome(Outcome::Task(TaskOutcome::Taken(task))) => {
                admit(task.spec.weight()).await;
            }
            _ => {}
        }
        Ok(answer)
    }

    /// Has the leader apply a request.
    pub(crate) fn request(
        &self,
        request: TaskRequest,
    ) -> BoxFuture<'_, Result<Outcome, ClaimError>> {
        Box::pin(async move {
            check_request(&request)?;
            let TaskRequest { name, op, .. } = &request;
            let Typed { body: query, read_reply } = typed::task_request(request.clone());
            let answer = match self.renew_with_others(&request).await {
                true => Ok(Answer::Outcome(Outcome::Applied)),
                false => {
                    self.ask_in_version(&name.region, op.version(), query, request.weight()).await
                }
            };
            self.note_result(&name.region, &answer.as_ref().map(|_| None).map_err(Clone::clone));
            let outcome = unflatten(read_reply(answer?).ok_or(ClaimError::Unavailable)?);
            if let Outcome::Refused(refusal) = outcome {
                return Err(error_of(&request, refusal));
            }
            self.note_leases(&request, &outcome);
            Ok(outcome)
        })
    }

    /// Like [`Client::request`], but waits for as long as the leader is busy.
    pub(crate) async fn request_despite_load(
        &self,
        request: TaskRequest,
    ) -> Result<Outcome, ClaimError> {
        loop {
            match self.request(request.clone()).await {
                Err(ClaimError::Busy) => sleep(RETRY_IF_BUSY).await,
                result => return result,
            }
        }
    }

    /// Has the leader apply valid requests about one queue in their order, in few messages. Returns
    /// an outcome for each.
    pub(crate) async fn request_all(
        &self,
        requests: &[TaskRequest],
    ) -> Result<Vec<Outcome>, ClaimError> {
        let mut all = Vec::with_capacity(requests.len());
        while all.len() < requests.len() {
            let unsent = &requests[all.len()..];
            let (count, bytes) = first_message(unsent);
            let part = &unsent[..count];
            let region = &part[0].name.region;
            let version = part.iter().map(|request| request.op.version()).max().unwrap_or(2);

            let Typed { body, read_reply } = typed::batch(Query::TaskRequests(part.to_vec()));
            let answer = self.ask_in_version(region, version, body, bytes).await;
            self.note_result(region, &answer.as_ref().map(|_| None).map_err(Clone::clone));

            let mut outcomes = read_reply(answer?).unwrap_or_default().into_iter();
            for request in part {
                let outcome = outcomes.next().flatten().ok_or(ClaimError::Unavailable)?;
                if let Outcome::Refused(refusal) = outcome {
                    return Err(error_of(request, refusal));
                }
                self.note_leases(request, &outcome);
                all.push(outcome);
            }
        }
        Ok(all)
    }

    /// Returns true if `request` renews an attempt, and a shared command has done that.
    async fn renew_with_others(&self, TaskRequest { name, holder, op }: &TaskRequest) -> bool {
        let TaskOp::Act { id, action: TaskAction::Renew(fence, ttl) } = op else { return false };
        let key = LeaseKey::of_attempt(name, holder, id, *fence);
        boxed(self.renewer.renew(&key, *ttl)).await.is_some()
    }

    /// Records which leases begin, go on or end with `outcome`.
    fn note_leases(&self, TaskRequest { name, holder, op }: &TaskRequest, outcome: &Outcome) {
        let note = |name: &str, number, ttl| self.holds.note(&holder.agent, name, number, ttl);
        let note_attempt = |id: &str, fence, ttl: Option<Duration>| {
            note(&name.text, fence, ttl);
            let key = LeaseKey::of_attempt(name, holder, id, fence);
            self.renewer.note(key, ttl.map(|ttl| Grant { fence, ttl }));
        };
        match (op, outcome) {
            (
                TaskOp::Take { ttl } | TaskOp::TakeAs(TakeRequest { ttl, .. }),
                Outcome::Task(TaskOutcome::Taken(task)),
            ) => note_attempt(&task.spec.id, task.fence, Some(*ttl)),
            (TaskOp::TakeList(list), Outcome::Task(TaskOutcome::TakenList(tasks)))
                if !list.is_prefetch =>
            {
                for task in tasks.iter().flatten() {
                    note_attempt(&task.spec.id, task.fence, Some(list.take.ttl));
                }
            }
            (TaskOp::FinishAndTake(both), _) => {
                note_attempt(&both.id, both.fence, None);
                if let Outcome::Task(TaskOutcome::Taken(task)) = outcome
                    && !both.is_prefetch
                {
                    note_attempt(&task.spec.id, task.fence, Some(both.take.ttl));
                }
            }
            (
                TaskOp::Act { id, action: TaskAction::Renew(fence, ttl) }
                | TaskOp::Confirm { id, fence, ttl },
                _,
            ) => note_attempt(id, *fence, (*outcome == Outcome::Applied).then_some(*ttl)),
            (
                TaskOp::Act {
                    id,
                    action:
                        TaskAction::Finish(fence, _)
                        | TaskAction::Fail(fence, _)
                        | TaskAction::Release(fence)
                        | TaskAction::RetryLater(fence, _)
                        | TaskAction::GiveUp(fence, _)
                        | TaskAction::Decline(fence, _)
                        | TaskAction::AwaitSubtasks(fence, _)
                        | TaskAction::NeedsInput(fence, _),
                }
                | TaskOp::Finish { id, fence, .. },
                _,
            ) => note_attempt(id, *fence, None),
            (TaskOp::GiveBack, Outcome::Granted { fence }) => note(&name.text, *fence, None),
            (TaskOp::Paths { paths, action }, _) => {
                let is_granted = matches!(outcome, Outcome::Granted { .. });
                let ttl = if is_granted { action.ttl() } else { None };
                let is_known = !matches!(outcome, Outcome::Taken(_) | Outcome::Full);
                if is_known {
                    for path in paths {
                        note(path, holder.nonce, ttl);
                    }
                }
            }
            (TaskOp::DoneFor(_), _) => {
                note(&name.text, holder.nonce, None);
                self.renewer.note(LeaseKey::of_claim(name, holder), None);
            }
            _ => {}
        }
    }

    /// Reads from the queue `name` at the leader.
    pub(crate) async fn task_query<R>(
        &self,
        name: &Name,
        task_query: Typed<R, TaskQuery>,
    ) -> Result<R, ClaimError> {
        let answer = self.task_query_untyped(name, task_query.body, None).await?;
        (task_query.read_reply)(answer).ok_or(ClaimError::Unavailable)
    }

    /// Asks `old` instead of `new` while the voters lack version 3.
    pub(crate) async fn task_query_or<R>(
        &self,
        name: &Name,
        new: Typed<R, TaskQuery>,
        old: TaskQuery,
    ) -> Result<R, ClaimError> {
        let answer = self.task_query_untyped(name, new.body, Some(old)).await?;
        (new.read_reply)(answer).ok_or(ClaimError::Unavailable)
    }

    fn task_query_untyped<'a>(
        &'a self,
        name: &'a Name,
        mut task_query: TaskQuery,
        mut fallback: Option<TaskQuery>,
    ) -> BoxFuture<'a, Result<Answer, ClaimError>> {
        Box::pin(async move {
            loop {
                let version = task_query.version();
                let bytes = task_query.weight();
                let query = Query::ReadQueue { name: name.clone(), query: task_query };
                let answer = self.ask_in_version(&name.region, version, query, bytes).await;
                match (answer, fallback.take()) {
                    (Err(ClaimError::Version(_)), Some(old)) => task_query = old,
                    (answer, _) => return answer,
                }
            }
        })
    }

    /// Asks the leader something about its table that needs this protocol version.
    pub(crate) async fn ask_from_version<R>(
        &self,
        version: u8,
        region: &str,
        query: Typed<R, Query>,
    ) -> Result<R, ClaimError> {
        let answer = self.ask_in_version(region, version, query.body, 0).await?;
        (query.read_reply)(answer).ok_or(ClaimError::Unavailable)
    }

    /// A page of the tasks in a state that follow a number.
    pub(crate) async fn page(
        &self,
        name: &Name,
        state: Option<TaskState>,
        after: u64,
        with_history: bool,
    ) -> Result<Vec<Task>, ClaimError> {
        let new = typed::tasks(TaskQuery::TasksInFull { state, after, with_history });
        self.task_query_or(name, new, TaskQuery::Tasks { state, after }).await
    }

    /// Long-polls the leader, and returns when a task may be ready.
    pub(crate) async fn until_work(&self, name: &Name, until_empty: bool) {
        let idle = {
            let mut all = self.tasks.idle_workers.lock();
            all.retain(|_, idle| idle.strong_count() > 0);
            let kept = all.entry((name.clone(), until_empty)).or_default();
            let idle = kept.upgrade().unwrap_or_default();
            *kept = Arc::downgrade(&idle);
            idle
        };
        idle.reset();
        let _polling = idle.polling.lock().await;
        if idle.take_wake_up() {
            return;
        }

        let mut groups = self.context.announcements.subscribe();
        let leader = || self.context.announcements.leader_for(&name.region);
        while let Some(before) = leader() {
            let query = typed::counts(TaskQuery::Wait { until_empty });
            let request = query.for_queue(name.clone()).for_group(before.region.clone());
            let replaced = async {
                while leader().as_ref() == Some(&before) && groups.changed().await.is_ok() {}
            };
            let limit = LONG_POLL + self.context.settings.failover;
            let answer = tokio::select! {
                biased;
                answer = self.context.handle.ask(before.node, request, limit) => answer,
                () = replaced => return,
            };
            let Ok(counts) = answer else { break };
            if counts.ready > 0 {
                return idle.wake(counts.ready);
            }
            if until_empty && counts.is_over() {
                return idle.wake(u64::MAX);
            }
        }
        self.pause_before_retry(RETRY).await;
    }

    /// Like [`Self::until_work`], for a caller that often stops waiting. The next call joins the
    /// same long poll, because the leader would keep each abandoned one until its timeout.
    pub(crate) async fn join_poll_for_work(self: &Arc<Self>, name: &Name, until_empty: bool) {
        let start = || {
            let (client, name, (open, ended)) = (self.clone(), name.clone(), watch::channel(()));
            tokio::spawn(boxed(timeout(LONG_POLL, async move {
                client.until_work(&name, until_empty).await;
                drop(open);
            })));
            ended
        };
        let mut ended = {
            let mut polls = self.tasks.open_polls.lock();
            polls.retain(|_, ended| ended.has_changed().is_ok());
            polls.entry((name.clone(), until_empty)).or_insert_with(start).clone()
        };
        let _ = ended.changed().await;
    }

    pub(crate) async fn queue_names(&self, region: &str) -> Result<BTreeSet<Name>, ClaimError> {
        let mut all = BTreeSet::new();
        let mut name = Name { region: region.into(), text: "".into() };
        loop {
            let before = all.len();
            for (queue, _) in self.task_query(&name, typed::queues()).await? {
                name.text = queue;
                all.insert(name.clone());
            }
            if all.len() == before {
                return Ok(all);
            }
        }
    }

    /// Tells the leader that the connection of a worker has ended. If that fails, the worker is
    /// listed until its leases end.
    pub(crate) async fn report_disconnected(&self, name: Name, holder: Holder, id: u64) {
        let Some(known) = self.context.announcements.deciding(&name.region) else { return };
        let version = self.context.handle.protocol_of(NodeId(known.leader)).await.flatten();
        if version.is_none_or(|version| version < DISCONNECT_VERSION) {
            return;
        }
        let region = name.region.clone();
        let answer =
            self.ask_untyped(&region, Query::WorkerDisconnected { name, holder, worker: id }).await;
        answer.or_debug("the leader is not told that a worker has disconnected");
    }
}
