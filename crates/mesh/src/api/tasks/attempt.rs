//! The side of a worker: it waits for a task, keeps its lease, and ends its attempt.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::{Counts, Payload, Purpose, Queue, TaskAction, TaskError, TaskInfo};
use crate::lease::{self, Deadline, Renewal};
use crate::protocol::tasks::{TaskOutcome, Verb};
use crate::protocol::{ClaimError, Outcome};

/// How long others wait for the task of a worker that has died.
const TTL: Duration = Duration::from_secs(30);
/// The time that stands for no limit. It can be added to an `Instant`.
const FOR_EVER: Duration = Duration::from_secs(u32::MAX as u64);
/// The pause before a request is repeated.
const RETRY: Duration = Duration::from_millis(200);

/// What a worker that asks for a task gets.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Next {
    /// It holds this task now.
    Task(Box<TaskInfo>),
    /// No task is ready. The queue has these.
    Nothing(Counts),
}

/// Gives back the task of a holder when it is dropped, unless the nonce was taken out.
#[derive(Debug)]
struct Pledge {
    queue: Queue,
    nonce: Option<u64>,
}

impl Drop for Pledge {
    fn drop(&mut self) {
        let (Some(nonce), Ok(runtime)) = (self.nonce, tokio::runtime::Handle::try_current()) else {
            return;
        };
        let context = self.queue.mesh.inner.leaders.context.clone();
        let order = self.queue.order_for(nonce, Verb::GiveBack);
        // If this fails, the attempt expires.
        runtime.spawn(async move { context.order(order).await });
    }
}

const fn may_pass(error: &TaskError) -> bool {
    matches!(error, TaskError::Leaders(ClaimError::Unavailable | ClaimError::NoLeaders))
}

impl Queue {
    /// Waits for the next task that is ready, also while there is no leader. Cancel safe.
    ///
    /// # Errors
    /// Fails if the node stops, or if the mesh needs an upgrade.
    pub async fn take(&self) -> Result<Attempt, TaskError> {
        loop {
            if let Some(attempt) = self.attempt(false).await? {
                return Ok(attempt);
            }
        }
    }

    /// Does the same, but returns `None` when no task waits or is held.
    ///
    /// # Errors
    /// Fails like [`Queue::take`].
    pub async fn take_until_empty(&self) -> Result<Option<Attempt>, TaskError> {
        self.attempt(true).await
    }

    async fn attempt(&self, until_empty: bool) -> Result<Option<Attempt>, TaskError> {
        let context = &self.mesh.inner.leaders.context;
        let nonce = context.random();
        let mut pledge = Pledge { queue: self.clone(), nonce: None };
        loop {
            match self.take_as(nonce, TTL, FOR_EVER, until_empty).await {
                Ok(Next::Task(task)) => {
                    pledge.nonce = Some(nonce);
                    let (deadline, ends) = (context.deadline(TTL), Instant::now() + task.limit);
                    return Ok(Some(Attempt { task: *task, pledge, deadline, ends }));
                }
                Ok(Next::Nothing(_)) => return Ok(None),
                Err(error) if may_pass(&error) => pledge.nonce = Some(nonce),
                Err(error) => return Err(error),
            }
            sleep(RETRY).await;
        }
    }

    /// Takes a task for `ttl`, for a worker in another process that [renews](Queue::act) it itself.
    /// Waits up to `wait` for one, and with `until_empty` only while tasks wait or are held.
    ///
    /// The worker chooses a random `nonce` for each attempt. As long as it has a task under that
    /// nonce, it gets the same one again. Cancel safe.
    ///
    /// # Errors
    /// After [`ClaimError::Unavailable`], repeat the call with the same nonce, or
    /// [give back](Queue::give_back) what it may have taken.
    pub async fn take_as(
        &self,
        nonce: u64,
        ttl: Duration,
        wait: Duration,
        until_empty: bool,
    ) -> Result<Next, TaskError> {
        let end = Instant::now() + wait.min(FOR_EVER);
        loop {
            let mut pledge = Pledge { queue: self.clone(), nonce: Some(nonce) };
            let outcome = self.order(nonce, Verb::Take(ttl)).await;
            pledge.nonce = None;
            let counts = match outcome? {
                Outcome::Task(TaskOutcome::Taken(task)) => {
                    return Ok(Next::Task(Box::new(self.note_taken((*task).into(), ttl))));
                }
                Outcome::Task(TaskOutcome::Empty(counts)) => counts,
                _ => return Err(ClaimError::Unavailable.into()),
            };
            let work = self.mesh.inner.leaders.context.until_work(&self.name, until_empty);
            if (until_empty && counts.is_empty())
                || Instant::now() >= end
                || timeout_at(end, work).await.is_err()
            {
                return Ok(Next::Nothing(counts));
            }
        }
    }

    /// Frees the task that was taken with this nonce, if there is one. The attempt does not count.
    ///
    /// # Errors
    /// After an error, the task is free when its lease ends.
    pub async fn give_back(&self, nonce: u64) -> Result<(), TaskError> {
        if let Outcome::Granted(fence) = self.order(nonce, Verb::GiveBack).await? {
            self.mesh.inner.spans.end_attempt((self.mesh.scope, fence), false);
        }
        Ok(())
    }
}

/// A task that this worker holds. It expires within 30 s unless it is [kept](Attempt::keep).
/// Dropping it gives the task back, and the attempt does not count.
#[derive(Debug)]
#[must_use = "dropping an attempt gives its task back"]
pub struct Attempt {
    task: TaskInfo,
    pledge: Pledge,
    deadline: Deadline,
    ends: Instant,
}

impl Attempt {
    /// The task.
    #[must_use]
    pub const fn task(&self) -> &TaskInfo {
        &self.task
    }

    /// Renews the lease, and returns when the work has to stop: the lease is lost, the task was
    /// cancelled, or the attempt has reached its limit. Cancel safe.
    pub async fn keep(&mut self) {
        let (queue, TaskInfo { id, fence, .. }) = (&self.pledge.queue, &self.task);
        let renew = |_| async move {
            match queue.act(id, TaskAction::Renew(*fence, TTL)).await {
                Ok(()) => Renewal::Granted,
                Err(error) if may_pass(&error) => Renewal::Failed,
                Err(_) => Renewal::Refused,
            }
        };
        tokio::select! {
            _ = lease::keep(&mut self.deadline, Duration::ZERO, renew) => {}
            // This attempt has to count.
            () = sleep_until(self.ends) => self.pledge.nonce = None,
        }
    }

    /// Ends the attempt with a result. If the leaders do not answer, this tries again for the time
    /// of the lease that is left.
    ///
    /// # Errors
    /// After [`TaskError::Lost`], the result does not count.
    pub async fn finish(mut self, result: impl Into<Payload>) -> Result<(), TaskError> {
        let (mut result, queue) = (result.into(), self.pledge.queue.clone());
        // Storing a long result may take longer than the lease.
        let stored = tokio::select! {
            biased;
            stored = queue.shorten(&mut result, Purpose::Result) => stored,
            () = self.keep() => return Err(TaskError::Lost),
        };
        if let Err(error) = stored {
            drop(self.fail(format!("the result cannot be stored: {error}")).await);
            return Err(error);
        }
        let action = TaskAction::Finish(self.task.fence, result);
        self.end(action).await
    }

    /// Ends the attempt with an error, of which the last 1,024 bytes are kept. If the task has
    /// attempts left, it is ready again after a pause.
    ///
    /// # Errors
    /// After an error, the attempt fails when its lease ends.
    pub async fn fail(self, error: impl Into<String>) -> Result<(), TaskError> {
        let action = TaskAction::Fail(self.task.fence, error.into());
        self.end(action).await
    }

    async fn end(mut self, action: TaskAction) -> Result<(), TaskError> {
        self.pledge.nonce = None;
        loop {
            match self.pledge.queue.act(&self.task.id, action.clone()).await {
                Err(error) if may_pass(&error) && !self.deadline.left().is_zero() => {}
                result => return result,
            }
        }
    }
}
