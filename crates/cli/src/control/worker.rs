//! The requests about tasks that the commands and the tools of `mcp` share.

use std::time::Duration;

use knhk_mesh::lease::Renewal;
use knhk_mesh_gateway::operations::{ActOnTask, AddTasks, GiveBackTask, TakeTask};
use knhk_mesh_gateway::queues::{Added, NewTask};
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
    let mut tasks = tasks.into_iter().peekable();
    while tasks.peek().is_some() {
        let (mut part, mut bytes) = (Vec::new(), 0);
        while part.len() < TASKS_AT_ONCE
            && bytes < BYTES_AT_ONCE
            && let Some(mut task) = tasks.next()
        {
            // With an id, a repetition adds nothing twice.
            task.id.get_or_insert_with(|| format!("{:016x}", random_nonce()));
            bytes += serde_json::to_vec(&task).map_or(0, |json| json.len());
            part.push(task);
        }
        told(insist(link, AddTasks::new(queue, part)).await?)?;
    }
    Ok(())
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
        patient(&self.link, wait).call(TakeTask::new(&self.queue, taking)).await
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
