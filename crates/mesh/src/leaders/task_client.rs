//! The client side of the task requests and queries of protocol versions 2 and 3: validates and
//! sends them. `queue_service.rs` answers them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_core::config::is_name;
use knhk_mesh_core::identity::NodeId;
use tokio::time::Instant;

use super::members::label;
use super::queue_service::LONG_POLL;
use super::verifier::accepts_unsigned;
use super::{Context, access, claims, lock};
use crate::error::{Stopped, VersionError};
use crate::members::{labels, members};
use crate::node_task::budget::Class;
use crate::protocol::attempts::{MAX_AUTHORS, MAX_INLINE_LOG, MAX_OTHERS, TakeRequest};
use crate::protocol::merge::MergeItem;
use crate::protocol::signatures::Signature;
use crate::protocol::tasks::{
    MAX_INLINE, PART_BYTES, Payload, PayloadRef, Task, TaskAction, TaskOp, TaskOutcome, TaskQuery,
    TaskReply, TaskRequest, TaskSpec, TaskState,
};
use crate::protocol::{Action, Answer, ClaimError, ClaimState, Name, Outcome, Query, Typed, typed};

/// The longest error of an attempt, in bytes.
pub(crate) const MAX_ERROR: usize = 1_024;
/// The most paths in one reservation, and the longest name of the claim for one of them.
pub(crate) const MAX_PATHS: usize = 64;
const MAX_PATH: usize = 512;
const TIME_LIMIT_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(7 * 86_400);
const DONE_FOR: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(365 * 86_400);
const MAX_DELAY: Duration = Duration::from_secs(365 * 86_400);
/// For how long a refusal of version 3 is cached.
const RECHECK: Duration = Duration::from_secs(1);
/// The longest request that adds signed tasks. A client's longest chunk fits, with 256 signatures.
const MAX_SUBMIT_BYTES: usize = 7 * PART_BYTES / 2;
/// The pause after the long poll of an idle worker has failed.
const RETRY: Duration = Duration::from_millis(200);

type Checked = Result<(), ClaimError>;
type PollLock = tokio::sync::Mutex<()>;

fn require(holds: bool, rule: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(ClaimError::Invalid(rule)) }
}

pub(crate) fn check_queue(name: &str) -> Checked {
    require(is_name(name), "the name of a queue has 1 to 64 letters, digits, - _ and .")
}

/// Ids are shown to language models and put into environment variables, so they allow no free text.
pub(crate) fn check_id(id: &str) -> Checked {
    let may_follow = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:".contains(&byte);
    let begins_well = id.starts_with(|first: char| first.is_ascii_alphanumeric());
    require(
        begins_well && id.len() <= 128 && id.bytes().all(may_follow),
        "the id of a task has 1 to 128 letters, digits, - _ . / and :, first a letter or a digit",
    )
}

fn check_payload(payload: &Payload) -> Checked {
    match payload.borrowed() {
        PayloadRef::Bytes(bytes) => {
            require(bytes.len() <= MAX_INLINE, "a body or a result has up to 4,096 bytes")
        }
        PayloadRef::File(name) => {
            require((1..=255).contains(&name.len()), "the name of a file has 1 to 255 bytes")
        }
    }
}

/// Checks all of a new task except the length of its body.
pub(crate) fn check_spec(TaskSpec { id, after, max_attempts, limit, .. }: &TaskSpec) -> Checked {
    require((1..=100).contains(max_attempts), "a task has 1 to 100 attempts")?;
    require(
        TIME_LIMIT_RANGE.contains(limit),
        "the limit of an attempt is from one second to seven days",
    )?;
    require(
        after.len() <= 256,
        "a task names up to 256 dependencies; the batch `part` stands for part-1, part-2 and so on",
    )?;
    after.iter().chain([id]).try_for_each(|id| check_id(id))
}

pub(crate) fn check_delay(delay: Duration) -> Checked {
    require(delay <= MAX_DELAY, "a task can be delayed for up to 365 days")
}

/// Signatures count against no capacity, so their length is limited.
fn check_signature(signature: &Signature) -> Checked {
    require(signature.is_bounded(), "a signature is too long")
}

fn check_take(take: &TakeRequest) -> Checked {
    require(take.authors.len() <= MAX_AUTHORS, "a worker names up to 32 authors")?;
    require(take.others.len() <= MAX_OTHERS, "too many workers")
}

fn check_merged_task(Task { spec, result, details, .. }: &Task) -> Checked {
    details.signatures().try_for_each(check_signature)?;
    check_spec(spec).and(result.iter().chain([&spec.body]).try_for_each(check_payload))
}

fn check_merge_item(queue: &Name, item: &MergeItem) -> Checked {
    match item {
        MergeItem::Task { task, .. } => check_merged_task(task),
        MergeItem::Done { lease, .. } => {
            let is_done = lease.state == ClaimState::Done && lease.left <= *DONE_FOR.end();
            require(is_done && lease.name.region == queue.region, "only a done claim is merged")?;
            claims::check(&lease.name, &lease.holder, Action::Done)
        }
        _ => Ok(()),
    }
}

/// Validates a request. Its sender does so, and the leader does it again.
pub(super) fn check(request: &TaskRequest) -> Checked {
    let TaskRequest { name, holder, op } = request;
    let action = match op {
        TaskOp::Take(ttl)
        | TaskOp::Confirm(.., ttl)
        | TaskOp::Act(_, TaskAction::Renew(_, ttl)) => Action::Take(*ttl),
        TaskOp::Paths(_, action) => *action,
        _ => op.take_request().map_or(Action::Release, |take| Action::Take(take.ttl)),
    };
    match op {
        TaskOp::Paths(paths, _) => {
            require(action != Action::Done, "a path is released, and never done")?;
            require((1..=MAX_PATHS).contains(&paths.len()), "a reservation has 1 to 64 paths")?;
            let fits = |path: &String| path.len() <= MAX_PATH && path.starts_with(&name.text);
            require(paths.iter().all(fits), "a path has up to 440 bytes")?;
        }
        TaskOp::DoneFor(time) => {
            require(DONE_FOR.contains(time), "a claim stays done from one second to 365 days")?;
        }
        TaskOp::Reopen => {}
        TaskOp::Revoke(_, signature) => require(signature.len() <= 64, "a signature is too long")?,
        _ => check_queue(&name.text)?,
    }
    claims::check(name, holder, action)?;
    op.take_request().map_or(Ok(()), check_take)?;
    match op {
        TaskOp::Add(specs) => {
            require(request.weight() <= 2 * PART_BYTES, "too many tasks are added at once")?;
            specs.iter().try_for_each(|spec| check_spec(spec).and(check_payload(&spec.body)))
        }
        TaskOp::Act(id, TaskAction::Finish(_, result)) => check_id(id).and(check_payload(result)),
        TaskOp::Act(id, TaskAction::Fail(_, error)) => {
            check_id(id).and(require(error.len() <= MAX_ERROR, "an error has up to 1,024 bytes"))
        }
        TaskOp::Act(id, _) | TaskOp::Confirm(id, ..) => check_id(id),
        TaskOp::Submit(tasks) => {
            require(request.weight() <= MAX_SUBMIT_BYTES, "too many tasks are added at once")?;
            tasks.iter().try_for_each(|(spec, schedule)| {
                schedule.signature.as_deref().map_or(Ok(()), check_signature)?;
                check_spec(spec).and(check_payload(&spec.body)).and(check_delay(schedule.delay))
            })
        }
        TaskOp::Merge(tasks) => {
            require(request.weight() <= 3 * PART_BYTES, "too many tasks are merged at once")?;
            tasks.iter().try_for_each(check_merged_task)
        }
        TaskOp::MergeCopy(merge) => {
            require(request.weight() <= 3 * PART_BYTES, "too many tasks are merged at once")?;
            merge.items.iter().try_for_each(|item| check_merge_item(name, item))
        }
        TaskOp::Finish(id, _, result, signature) => {
            check_id(id).and(check_payload(result)).and(check_signature(signature))
        }
        TaskOp::FinishAndTake(both) => check_id(&both.id)
            .and(check_payload(&both.result))
            .and(check_signature(&both.signature)),
        TaskOp::Log(id, _, logs) => logs.iter().try_for_each(|(_, tail)| {
            check_id(id).and(require(tail.weight() <= MAX_INLINE_LOG, "a log is too long"))
        }),
        _ => Ok(()),
    }
}

/// The client state of a node's task requests.
#[derive(Default)]
pub(super) struct TaskClient {
    /// By scope: the highest version in which the leaders have lately understood a request.
    understood: [AtomicU8; 2],
    /// By scope: why version 3 was last refused, and until when this is not checked again.
    refused: Mutex<[Option<(VersionError, Instant)>; 2]>,
    /// The id of the workers in this process, once one has asked.
    worker_id: OnceLock<u64>,
    /// Workers that wait for the same condition share a lock, so that only one long poll is open.
    poll_locks: Mutex<BTreeMap<(Name, bool), Weak<PollLock>>>,
}

impl Context {
    pub(crate) fn worker_id(&self) -> u64 {
        *self.task_client.worker_id.get_or_init(|| self.random().max(1))
    }

    /// Fails if a voter for `region` lacks protocol version `needed`. With `check_all_members`, it
    /// also fails if another member keeps the mesh below that version.
    async fn require_version(&self, region: &str, needed: u8, check_all_members: bool) -> Checked {
        let voters = self.deciding(region).map(|known| known.voters).unwrap_or_default();
        let outdated = self.handle.read(move |view| {
            let node = view.node;
            let all = node.announced_by_members().filter(|(_, told)| told.protocol < needed);
            let counts = |id: &NodeId| {
                (check_all_members && node.mesh_version() < needed)
                    || voters.iter().any(|voter| voter.1 == id.0)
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
        (region, version): (&str, u8),
        query: Query,
        bytes: usize,
    ) -> Result<Answer, ClaimError> {
        let scope = usize::from(!region.is_empty());
        // During an upgrade, each request tries version 3 before it falls back.
        if version == 3
            && let Some((why, until)) = &lock(&self.task_client.refused)[scope]
            && Instant::now() < *until
        {
            return Err(why.clone().into());
        }
        let understood = &self.task_client.understood[scope];
        let answer = async {
            if understood.load(Ordering::Relaxed) < version {
                // Version 2 replies lack details, so try 3 unless a voter is outdated.
                self.require_version(region, version, version != 3).await?;
            }
            match self.ask_paced(region, query, bytes).await? {
                Answer::Outcome(Outcome::Outdated) => {
                    self.require_version(region, version, true).await?;
                    // A leader must not talk a node into dropping signatures.
                    let may_fall_back = self.handle.read_now(|view| accepts_unsigned(view.node));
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
            Err(ClaimError::Version(_)) if version > 3 => {}
            Err(ClaimError::Version(why)) if version == 3 => {
                understood.fetch_min(version - 1, Ordering::Relaxed);
                lock(&self.task_client.refused)[scope] =
                    Some((why.clone(), Instant::now() + RECHECK));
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
        let leader = self.leader_for(region).map(|(_, leader)| leader);
        let Some(leader) = leader.filter(|leader| *leader != self.me) else {
            return self.ask_untyped(region, query).await;
        };
        let admit = |bytes: usize| self.handle.admit(leader, Class::Tasks, bytes);
        admit(bytes).await;
        let answer = self.ask_untyped(region, query).await?;
        match &answer {
            Answer::TaskReply(TaskReply::Tasks(tasks) | TaskReply::Found(tasks, _)) => {
                admit(tasks.iter().map(Task::weight).sum()).await;
            }
            Answer::TaskReply(TaskReply::Events(rows)) => {
                admit(rows.iter().map(|row| 40 + row.id.len()).sum()).await;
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
            check(&request)?;
            let TaskRequest { name, holder, op } = &request;
            let Typed { body: query, read_reply } = typed::task_request(request.clone());
            let answer =
                self.ask_in_version((&name.region, op.version()), query, request.weight()).await;
            self.note_result(&name.region, &answer.as_ref().map(|_| None).map_err(Clone::clone));
            let outcome = read_reply(answer?).ok_or(ClaimError::Unavailable)?;
            if let Outcome::Refused(refusal) = outcome {
                return Err(access::error_of(&request, refusal));
            }
            let note = |name: &str, number, ttl| self.holds.note(&holder.agent, name, number, ttl);
            match (op, &outcome) {
                (
                    TaskOp::Take(ttl) | TaskOp::TakeAs(TakeRequest { ttl, .. }),
                    Outcome::Task(TaskOutcome::Taken(task)),
                ) => {
                    note(&name.text, task.fence, Some(*ttl));
                }
                (TaskOp::FinishAndTake(both), _) => {
                    note(&name.text, both.fence, None);
                    if let (Outcome::Task(TaskOutcome::Taken(task)), false) =
                        (&outcome, both.is_prefetch)
                    {
                        note(&name.text, task.fence, Some(both.take.ttl));
                    }
                }
                (
                    TaskOp::Act(_, TaskAction::Renew(fence, ttl)) | TaskOp::Confirm(_, fence, ttl),
                    _,
                ) => {
                    note(&name.text, *fence, (outcome == Outcome::Applied).then_some(*ttl));
                }
                (TaskOp::Act(_, TaskAction::Finish(fence, _) | TaskAction::Fail(fence, _)), _)
                | (TaskOp::Act(_, TaskAction::Release(fence)), _)
                | (TaskOp::Finish(_, fence, ..), _)
                | (TaskOp::GiveBack, Outcome::Granted(fence)) => note(&name.text, *fence, None),
                (TaskOp::Paths(paths, action), _) => {
                    let ttl = action.ttl().filter(|_| matches!(outcome, Outcome::Granted(_)));
                    let is_known = !matches!(outcome, Outcome::Taken(_) | Outcome::Full);
                    paths
                        .iter()
                        .filter(|_| is_known)
                        .for_each(|path| note(path, holder.nonce, ttl));
                }
                (TaskOp::DoneFor(_), _) => note(&name.text, holder.nonce, None),
                _ => {}
            }
            Ok(outcome)
        })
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

    /// Asks `old` instead of `new` while the leaders lack version 3.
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
                let (version, bytes) = (task_query.version(), task_query.weight());
                let query = Query::ReadQueue(name.clone(), task_query);
                let answer = self.ask_in_version((&name.region, version), query, bytes).await;
                match (answer, fallback.take()) {
                    (Err(ClaimError::Version(_)), Some(old)) => task_query = old,
                    (answer, _) => return answer,
                }
            }
        })
    }

    /// A page of the tasks in a state that follow a number.
    pub(crate) async fn page(
        &self,
        name: &Name,
        (state, after): (Option<TaskState>, u64),
        with_history: bool,
    ) -> Result<Vec<Task>, ClaimError> {
        let new = typed::tasks(TaskQuery::TasksInFull(state, after, with_history));
        self.task_query_or(name, new, TaskQuery::Tasks(state, after)).await
    }

    /// Long-polls the leader, and returns when a task may be ready.
    pub(crate) async fn until_work(&self, name: &Name, until_empty: bool) {
        let poll_lock = {
            let mut poll_locks = lock(&self.task_client.poll_locks);
            poll_locks.retain(|_, poll_lock| poll_lock.strong_count() > 0);
            let kept = poll_locks.entry((name.clone(), until_empty)).or_default();
            let poll_lock = kept.upgrade().unwrap_or_default();
            *kept = Arc::downgrade(&poll_lock);
            poll_lock
        };
        let _polling = poll_lock.lock().await;
        let mut groups = self.groups.subscribe();
        let leader = || self.leader_for(&name.region);
        while let Some((region, node)) = leader() {
            let before = Some((region.clone(), node));
            let query = typed::counts(TaskQuery::Wait { until_empty });
            let request = query.for_queue(name.clone()).for_group(region);
            let replaced = async { while leader() == before && groups.changed().await.is_ok() {} };
            let limit = LONG_POLL + self.settings.failover;
            let answer = tokio::select! {
                biased;
                answer = self.handle.ask(node, request, limit) => answer,
                () = replaced => return,
            };
            let Ok(counts) = answer else { break };
            if counts.ready > 0 || (until_empty && counts.is_empty()) {
                return;
            }
        }
        self.pause_before_retry(RETRY).await;
    }
}
