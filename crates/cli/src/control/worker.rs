//! The requests about tasks that commands and MCP tools share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use indicatif::ProgressBar;
use knhk_mesh::clock::WallClock;
use knhk_mesh::identity::NodeId;
use knhk_mesh::lease::{Deadline, Renewal};
use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::operations::{
    ActOnTask, AddTasks, GetAuthor, GiveBackTask, ReplyToTask, SendSignal, TakeTask, WaitForTask,
};
use knhk_mesh_gateway::progress::NewReply;
use knhk_mesh_gateway::queues::{Added, NewTask, NewTasks};
use knhk_mesh_gateway::steps::NewSignal;
use knhk_mesh_gateway::tasks::{Taken, Taking, TaskAct, TaskVerb};

use super::claimant::random_nonce;
use super::lease::{Held, OnExpiry, Renew};
use super::link::Link;
use super::payloads;
use crate::failure::{Code, Failure};
use crate::flags::millis;
use crate::process::boxed;

/// Limits of one request, whose tasks are added atomically.
const MAX_TASKS_PER_REQUEST: usize = 256;
const MAX_BYTES_PER_REQUEST: usize = 40_000;
/// How long the node holds the wait for the end of a running task.
const LONG_POLL: Duration = Duration::from_secs(30);

/// Tells the leader which attempts belong to this process.
static WORKER_ID: LazyLock<u64> = LazyLock::new(|| (random_nonce() >> 11).max(1));

/// Adds tasks in order, and calls `on_added` for each request that the voters have committed.
pub(crate) async fn add(
    link: &Link,
    queue: &str,
    tasks: impl IntoIterator<Item = NewTask>,
    mut on_added: impl FnMut(Vec<Added>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // An id makes a retry idempotent.
    let with_id = |mut task: NewTask| {
        task.id.get_or_insert_with(|| format!("{:016x}", random_nonce()));
        task
    };
    // The node waits until long bodies are replicated.
    let link = link.with_extra_timeout(Duration::from_secs(30));
    for part in into_requests(tasks.into_iter().map(with_id)) {
        on_added(link.call_retrying(AddTasks::new(queue, part)).await?)?;
    }
    Ok(())
}

/// Returns the ids that are already in use with another body, in the queue or earlier in `tasks`.
pub(crate) async fn check(
    link: &Link,
    queue: &str,
    tasks: &[NewTask],
) -> Result<Vec<String>, Failure> {
    let (mut differing, mut bodies) = (Vec::new(), BTreeMap::new());
    for task in tasks {
        let body = (&task.body, &task.body_file);
        let id = task.id.as_ref().filter(|id| *bodies.entry(*id).or_insert(body) != body);
        differing.extend(id.cloned());
    }
    let with_ids: Vec<_> = tasks.iter().filter(|task| task.id.is_some()).cloned().collect();
    for part in into_requests(with_ids.into_iter()) {
        let mut part = NewTasks::from(part);
        part.check = true;
        let all = link.call_retrying(AddTasks::new(queue, part)).await?;
        differing.extend(all.into_iter().filter(|added| added.differs).map(|added| added.id));
    }
    let mut seen = BTreeSet::new();
    differing.retain(|id| seen.insert(id.clone()));
    Ok(differing)
}

fn into_requests(tasks: impl Iterator<Item = NewTask>) -> impl Iterator<Item = Vec<NewTask>> {
    let mut tasks = tasks.peekable();
    std::iter::from_fn(move || {
        tasks.peek()?;
        let (mut part, mut bytes) = (Vec::new(), 0);
        while part.len() < MAX_TASKS_PER_REQUEST
            && bytes < MAX_BYTES_PER_REQUEST
            && let Some(task) = tasks.next()
        {
            bytes += serde_json::to_vec(&task).map_or(0, |json| json.len());
            part.push(task);
        }
        Some(part)
    })
}

/// The ids of the nodes that `authors` name, for [`Worker::authors`]. A worker looks them up once,
/// because another node can take a name later.
pub(crate) async fn ids_of_authors(
    link: &Link,
    authors: &[String],
) -> Result<Option<String>, Failure> {
    if authors.is_empty() {
        return Ok(None);
    }
    let mut ids = Vec::new();
    for author in authors {
        ids.push(match author.parse::<NodeId>() {
            Ok(_) => author.clone(),
            Err(_) => link.call(GetAuthor::new(author)).await?.node,
        });
    }
    Ok(Some(ids.join(",")))
}

/// Answers the question that a task had with `fence`, or without one its first question.
pub(crate) async fn reply(
    link: &Link,
    path: &str,
    fence: Option<u64>,
    text: String,
) -> Result<(), Failure> {
    let mut reply = NewReply::default();
    reply.fence = fence;
    reply.text = text;
    link.call_retrying(ReplyToTask::new(path, reply)).await
}

/// What a wait is to return.
pub(crate) enum SignalValue {
    Text(String),
    Json(String),
}

impl SignalValue {
    /// A text stays one, except for `true` and `false`: a program would take the text `false` for
    /// a yes.
    pub(crate) fn typed_by_a_person(text: String) -> Self {
        if text == "true" || text == "false" { Self::Json(text) } else { Self::Text(text) }
    }
}

/// Ends the wait `name` of a task with `value`, or keeps that until the task waits.
pub(crate) async fn signal(
    link: &Link,
    queue: &str,
    id: &str,
    name: String,
    value: SignalValue,
) -> Result<(), Failure> {
    let mut signal = NewSignal::default();
    signal.name = name;
    let text = match value {
        SignalValue::Text(text) => text,
        SignalValue::Json(text) => {
            signal.value_type = Some("application/json".into());
            text
        }
    };
    (signal.value, signal.value_file) =
        payloads::store(link, queue, Purpose::Body, text.into_bytes()).await?;
    link.call_retrying(SendSignal::new(format!("{queue}/{id}"), signal)).await
}

/// One take of a task from `queue`, and then the attempt at that task. The nonce identifies it.
#[derive(Clone)]
pub(crate) struct Worker {
    pub(crate) link: Link,
    pub(crate) queue: String,
    pub(crate) nonce: u64,
    /// The leader counts the attempts of an agent with one id as those of one worker.
    pub(crate) id: u64,
    pub(crate) ttl: Duration,
    /// From [`ids_of_authors`]: it takes only tasks that one of these has signed.
    pub(crate) authors: Option<String>,
    /// The queues from which it takes if `queue` has no task, until it has taken one.
    pub(crate) also: Vec<String>,
    /// The processes with whose end the attempt is lost, separated by commas.
    pub(crate) ends_with: Option<String>,
}

impl Worker {
    pub(crate) fn new(link: &Link, queue: &str, ttl: Duration) -> Self {
        Worker {
            link: link.clone(),
            queue: queue.into(),
            nonce: random_nonce(),
            id: *WORKER_ID,
            ttl,
            authors: None,
            also: Vec::new(),
            ends_with: None,
        }
    }

    /// Long-polls up to `wait` for a task.
    pub(crate) async fn take(&self, wait: Duration, until_empty: bool) -> Result<Taken, Failure> {
        let mut taking = Taking::default();
        (taking.nonce, taking.ttl_ms) = (self.nonce, Some(millis(self.ttl)));
        (taking.wait_ms, taking.until_empty) = (millis(wait), until_empty);
        taking.worker = self.id;

        let mut take = TakeTask::new(&self.queue, taking).authors(self.authors.clone());
        take.also = (!self.also.is_empty()).then(|| self.also.join(","));
        self.link.with_extra_timeout(wait).call(take.ends_with(self.ends_with.clone())).await
    }

    /// Frees what this worker has taken. If that fails, the attempt expires.
    pub(crate) async fn give_back(&self) {
        for queue in [&self.queue].into_iter().chain(&self.also) {
            let _ = self.link.call_retrying(GiveBackTask::new(queue).nonce(self.nonce)).await;
        }
    }

    pub(crate) fn request(&self, id: &str, act: TaskAct) -> ActOnTask {
        ActOnTask::new(format!("{}/{id}", self.queue), act)
    }

    /// Keeps renewing an attempt until the leader refuses that. While no leader answers, the work
    /// can go on: the fence makes sure that a late result counts only if nobody has taken over.
    pub(crate) fn hold(&self, id: &str, fence: u64) -> Held {
        let (worker, id) = (self.clone(), id.to_owned());
        let renew: Renew = Box::new(move || {
            let (worker, id) = (worker.clone(), id.clone());
            boxed(async move { worker.renew(&id, fence).await })
        });
        let deadline = Deadline::after(self.ttl, WallClock::system());
        Held::new(deadline, OnExpiry::KeepTrying { ttl: self.ttl }, renew)
    }

    /// Returns when the task `id` is finished, as after a cancellation, or cannot be read.
    pub(crate) async fn until_finished(&self, id: &str) {
        let link = self.link.with_extra_timeout(LONG_POLL).reporting_outages(false);
        let wait = WaitForTask::new(format!("{}/{id}", self.queue)).wait_ms(millis(LONG_POLL));
        while let Ok(task) = link.call_until_answered(&ProgressBar::hidden(), wait.clone()).await {
            if !["waiting", "held"].contains(&task.state.as_str()) {
                return;
            }
        }
    }

    /// Asks once to extend an attempt.
    pub(crate) async fn renew(&self, id: &str, fence: u64) -> Renewal {
        let mut act = TaskAct::new(TaskVerb::Renew, fence);
        act.ttl_ms = Some(millis(self.ttl));
        match self.link.with_extra_timeout(self.ttl).call(self.request(id, act)).await {
            Ok(()) => Renewal::Granted,
            Err(why) if why.is_any(&[Code::Lost, Code::NotFound]) => Renewal::Refused,
            Err(_) => Renewal::Failed,
        }
    }
}
