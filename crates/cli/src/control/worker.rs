//! The requests about tasks that the commands and the tools of `mcp` share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use knhk_mesh::lease::Renewal;
use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::Data;
use knhk_mesh_gateway::operations::{ActOnTask, AddTasks, GiveBackTask, ListTasks, TakeTask};
use knhk_mesh_gateway::queues::{Added, NewTask, NewTasks};
use knhk_mesh_gateway::tasks::{Taken, Taking, TaskAct, TaskVerb};
use tokio::time::{Instant, sleep};

use super::claimant::{NO_QUORUM, random_nonce};
use super::link::{Link, Question};
use crate::failure::{Code, Failure, Local};
use crate::flags::millis;

/// The pause before a request is repeated.
pub(crate) const RETRY: Duration = Duration::from_millis(200);
/// So many tasks and bytes are added together or not at all.
const TASKS_AT_ONCE: usize = 256;
const BYTES_AT_ONCE: usize = 40_000;

/// Tells the leader which attempts belong to this process.
static WORKER_ID: LazyLock<u64> = LazyLock::new(|| (random_nonce() >> 11).max(1));

/// Whether an error may end with an election or a restart of the node.
pub(crate) fn may_pass(why: &Failure) -> bool {
    why.is_any(NO_QUORUM) || why.is_any(&[Code::Unreachable, Code::Busy]) || why.is(Local::Timeout)
}

/// Sends a request that can be repeated, also through an election, for as long as `--timeout` says.
pub(crate) async fn insist<O: Question>(link: &Link, request: O) -> Result<O::Answer, Failure> {
    let end = Instant::now() + link.reach.patience();
    loop {
        match link.call(request.clone()).await {
            Err(why) if why.is_any(NO_QUORUM) && Instant::now() < end => {}
            result => return result,
        }
        sleep(RETRY).await;
    }
}

/// A link whose requests may take `wait` longer.
pub(crate) fn patient(link: &Link, wait: Duration) -> Link {
    let mut link = link.clone();
    link.reach.timeout = Some(link.reach.patience() + wait);
    link
}

/// Adds tasks in their order, and calls `told` for each part that the leaders have.
pub(crate) async fn add(
    link: &Link,
    queue: &str,
    tasks: impl IntoIterator<Item = NewTask>,
    mut told: impl FnMut(Vec<Added>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // With an id, a repetition adds nothing twice.
    let with_id = |mut task: NewTask| {
        task.id.get_or_insert_with(|| format!("{:016x}", random_nonce()));
        task
    };
    // The node waits for the second copies of long bodies.
    let link = patient(link, Duration::from_secs(30));
    for part in parts(tasks.into_iter().map(with_id)) {
        told(insist(&link, AddTasks::new(queue, part)).await?)?;
    }
    Ok(())
}

/// The ids that the queue or the list itself has with another body.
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
    let with_ids = Vec::from_iter(tasks.iter().filter(|task| task.id.is_some()).cloned());
    for part in parts(with_ids.into_iter()) {
        let mut part = NewTasks::from(part);
        part.check = true;
        match insist(link, AddTasks::new(queue, part)).await {
            Ok(all) => differing.extend(all.into_iter().filter(|it| it.differs).map(|it| it.id)),
            Err(why) if is_unknown_field(&why, "check") => {
                differing.extend(compare_with_list(link, queue, tasks).await?);
                break;
            }
            Err(why) => return Err(why),
        }
    }
    let mut seen = BTreeSet::new();
    differing.retain(|id| seen.insert(id.clone()));
    Ok(differing)
}

/// A node of release 0.1.1 does not compare bodies. It names the file of a long one after its hash.
async fn compare_with_list(
    link: &Link,
    queue: &str,
    tasks: &[NewTask],
) -> Result<Vec<String>, Failure> {
    let by_id: BTreeMap<_, _> = tasks.iter().filter_map(|it| Some((it.id.as_ref()?, it))).collect();
    let (mut differing, mut after) = (Vec::new(), 0);
    loop {
        let page = insist(link, ListTasks::new().queue(queue.to_owned()).after(after)).await?;
        let Some(last) = page.last() else { return Ok(differing) };
        after = last.number;
        for known in page {
            let Some(new) = by_id.get(&known.id) else { continue };
            let bytes = new.body.as_ref().and_then(Data::bytes).unwrap_or_default();
            let file =
                new.body_file.clone().unwrap_or_else(|| Purpose::Body.file_name(queue, &bytes));
            let is_same = known.body_file.map_or(known.body == new.body, |name| name == file);
            differing.extend((!is_same).then_some(known.id));
        }
    }
}

fn parts(tasks: impl Iterator<Item = NewTask>) -> impl Iterator<Item = Vec<NewTask>> {
    let mut tasks = tasks.peekable();
    std::iter::from_fn(move || {
        tasks.peek()?;
        let (mut part, mut bytes) = (Vec::new(), 0);
        while part.len() < TASKS_AT_ONCE
            && bytes < BYTES_AT_ONCE
            && let Some(task) = tasks.next()
        {
            bytes += serde_json::to_vec(&task).map_or(0, |json| json.len());
            part.push(task);
        }
        Some(part)
    })
}

/// Whether a node of an older release has refused a request for this field.
fn is_unknown_field(why: &Failure, field: &str) -> bool {
    why.is(Code::Usage) && why.message.contains(&format!("unknown field `{field}`"))
}

/// Somebody who wants one task of `queue`, or holds it.
#[derive(Clone)]
pub(crate) struct Worker {
    pub(crate) link: Link,
    pub(crate) queue: String,
    pub(crate) nonce: u64,
    pub(crate) ttl: Duration,
}

impl Worker {
    pub(crate) fn new(link: &Link, queue: &str, ttl: Duration) -> Self {
        Worker { link: link.clone(), queue: queue.into(), nonce: random_nonce(), ttl }
    }

    /// Sends one request, which waits up to `wait` for a task.
    pub(crate) async fn take(&self, wait: Duration, until_empty: bool) -> Result<Taken, Failure> {
        let mut taking = Taking::default();
        (taking.nonce, taking.ttl_ms) = (self.nonce, Some(millis(self.ttl)));
        (taking.wait_ms, taking.until_empty) = (millis(wait), until_empty);
        let link = patient(&self.link, wait);
        let mut with_id = taking;
        with_id.worker = *WORKER_ID;
        match link.call(TakeTask::new(&self.queue, with_id)).await {
            Err(why) if is_unknown_field(&why, "worker") => {
                link.call(TakeTask::new(&self.queue, taking)).await
            }
            taken => taken,
        }
    }

    /// Frees what this worker has taken. If that fails, the attempt expires.
    pub(crate) async fn give_back(&self) {
        let _ = insist(&self.link, GiveBackTask::new(&self.queue).nonce(self.nonce)).await;
    }

    pub(crate) fn request(&self, id: &str, act: TaskAct) -> ActOnTask {
        ActOnTask::new(format!("{}/{id}", self.queue), act)
    }

    /// Asks once to extend an attempt.
    pub(crate) async fn renew(&self, id: &str, fence: u64) -> Renewal {
        let mut act = TaskAct::new(TaskVerb::Renew, fence);
        act.ttl_ms = Some(millis(self.ttl));
        match self.link.call(self.request(id, act)).await {
            Ok(()) => Renewal::Granted,
            Err(why) if why.is_any(&[Code::Lost, Code::NotFound]) => Renewal::Refused,
            Err(_) => Renewal::Failed,
        }
    }
}
