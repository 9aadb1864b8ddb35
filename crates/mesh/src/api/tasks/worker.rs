//! A worker loop that runs a function for each task.

use std::error::Error;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use knhk_mesh_base::background::panic_text;
use tokio::task::{JoinError, JoinSet};
use tokio::time::sleep;

use super::several::attempt_from;
use super::{Attempt, Payload, Queue, RetryLater, TaskError, TaskInfo};
use crate::leaders::validation::MAX_ERROR;
use crate::storage::blob_store::FileError;

/// The pause before a long body is read again, if no node that holds it has answered.
const READ_RETRY: Duration = Duration::from_secs(1);

/// Why an attempt ends without a result. `?` turns any error into [`Stop::Fail`] with its message.
/// [`Stop::from_error`] also keeps its sources.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Stop {
    /// The attempt has failed. The task is tried again while it has attempts left.
    Fail(String),
    /// The task waits, and the attempt does not count.
    RetryLater(RetryLater),
    /// The task fails at once.
    GiveUp(String),
    /// The task waits for a [reply](Queue::reply) to this question, and the attempt does not count.
    NeedsInput(String),
}

impl Stop {
    /// A [`Stop::Fail`] with the messages of `error` and of its [sources](Error::source), joined by
    /// colons. The task keeps the last 1,024 bytes.
    ///
    /// ```
    /// use knhk_mesh::tasks::{Stop, Work};
    ///
    /// async fn read_file(work: Work) -> Result<Vec<u8>, Stop> {
    ///     let path = String::from_utf8(work.body)?;
    ///     std::fs::read(path).map_err(Stop::from_error)
    /// }
    /// ```
    #[must_use]
    pub fn from_error(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        let error: Box<dyn Error + Send + Sync> = error.into();
        let mut text = error.to_string();

        let mut next = error.source();
        while let Some(source) = next {
            // Some errors have their source in their own message already.
            let suffix = format!(": {source}");
            if !text.ends_with(&suffix) && text != source.to_string() {
                text.push_str(&suffix);
            }
            next = source.source();
        }

        Stop::Fail(text)
    }
}

impl<E: Display> From<E> for Stop {
    fn from(error: E) -> Self {
        Stop::Fail(error.to_string())
    }
}

/// What the function of a [`Worker`] gets.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Work {
    /// The queue of the task. Its [`Queue::read`] fetches the checkpoint.
    pub queue: Queue,
    /// The task, with its checkpoint and its replies.
    pub task: TaskInfo,
    /// The bytes of its body.
    pub body: Vec<u8>,
}

impl Work {
    /// Saves a state that each later attempt gets.
    ///
    /// # Errors
    /// Fails like [`Queue::save_checkpoint`].
    pub async fn save_checkpoint(&self, state: impl Into<Payload>) -> Result<(), TaskError> {
        self.queue.save_checkpoint(&self.task.id, self.task.fence, state).await
    }
}

/// Does the tasks of some queues with a function. The [module](crate::tasks) shows a whole job.
#[derive(Clone, Debug)]
#[must_use = "a worker does nothing until it is run"]
pub struct Worker {
    queues: Vec<Queue>,
    concurrency: usize,
    until_empty: bool,
}

impl Worker {
    /// A worker that takes from the first of `queues` that has a task.
    pub fn new(queues: impl IntoIterator<Item = Queue>) -> Self {
        Worker { queues: queues.into_iter().collect(), concurrency: 1, until_empty: false }
    }

    /// Sets how many tasks run at a time (default 1, which is also the minimum).
    pub fn concurrency(self, concurrency: usize) -> Self {
        Worker { concurrency: concurrency.max(1), ..self }
    }

    /// Lets it end when no task waits or is running, or only those that depend on a reply.
    pub fn until_empty(self) -> Self {
        Worker { until_empty: true, ..self }
    }

    /// Runs `function` for each task on a tokio task of its own, renews the lease meanwhile, and
    /// aborts it if the attempt is lost. An error or a panic ends only its attempt, and its text
    /// becomes [`TaskInfo::error`]. Dropping the future gives the tasks back. Returns how many it
    /// has finished.
    ///
    /// # Errors
    /// Fails like [`Queue::take_until_empty`].
    pub async fn run<F, R, W>(self, function: F) -> Result<u64, TaskError>
    where
        F: Fn(Work) -> W + Send + Sync + 'static,
        W: Future<Output = Result<R, Stop>> + Send + 'static,
        R: Into<Payload> + Send + 'static,
    {
        self.run_until(function, std::future::pending()).await
    }

    /// Like [`Worker::run`], with a graceful shutdown: once `drain` has completed, it takes no more
    /// tasks, and returns when the running ones have ended. Drop the future to stop sooner.
    ///
    /// # Errors
    /// Fails like [`Worker::run`].
    pub async fn run_until<F, R, W>(
        self,
        function: F,
        drain: impl Future<Output = ()>,
    ) -> Result<u64, TaskError>
    where
        F: Fn(Work) -> W + Send + Sync + 'static,
        W: Future<Output = Result<R, Stop>> + Send + 'static,
        R: Into<Payload> + Send + 'static,
    {
        let drain = drain.shared();
        let function = Arc::new(function);
        let mut slots = Vec::with_capacity(self.concurrency);
        for _ in 0..self.concurrency {
            slots.push(self.run_slot(&function, drain.clone()));
        }

        let finished = try_join_all(slots).await?;
        Ok(finished.into_iter().sum())
    }

    /// Runs one task at a time, and returns how many it has finished.
    async fn run_slot<F, R, W>(
        &self,
        function: &Arc<F>,
        mut drain: impl Future<Output = ()> + Unpin,
    ) -> Result<u64, TaskError>
    where
        F: Fn(Work) -> W + Send + Sync + 'static,
        W: Future<Output = Result<R, Stop>> + Send + 'static,
        R: Into<Payload> + Send + 'static,
    {
        let mut finished = 0;
        loop {
            let next = tokio::select! {
                biased;
                () = &mut drain => None,
                next = Box::pin(attempt_from(&self.queues, self.until_empty)) => next?,
            };
            let Some(attempt) = next else { break };

            let queue = attempt.queue().clone();
            let task = attempt.task().clone();
            let function = Arc::clone(function);

            // Unlike a `JoinHandle`, a `JoinSet` aborts its task when it is dropped.
            let mut running = JoinSet::new();
            running.spawn(async move {
                let work = load(queue, task).await?;
                function(work).await.map(R::into)
            });

            if Box::pin(report(attempt, running)).await {
                finished += 1;
            }
        }
        Ok(finished)
    }
}

async fn load(mut queue: Queue, task: TaskInfo) -> Result<Work, Stop> {
    if let Some(parent) = task.trace {
        queue.mesh = queue.mesh.in_trace(parent);
    }

    loop {
        match queue.read(&task.body).await {
            Ok(body) => return Ok(Work { queue, task, body }),
            // Its holders may come back. The limit of the attempt ends this loop.
            Err(TaskError::File(FileError::Unavailable(_))) => sleep(READ_RETRY).await,
            Err(error) => return Err(Stop::Fail(format!("the body cannot be read: {error}"))),
        }
    }
}

/// Keeps the attempt until its function ends. Returns whether its result counts.
async fn report(mut attempt: Attempt, mut running: JoinSet<Result<Payload, Stop>>) -> bool {
    let outcome = tokio::select! {
        Some(ended) = running.join_next() => ended,
        () = attempt.keep() => {
            let id = &attempt.task().id;
            tracing::warn!(target: "knhk_mesh", id, "a task was cancelled, lost or over its limit");
            return false;
        }
    };

    let id = attempt.task().id.clone();
    let is_result = matches!(outcome, Ok(Ok(_)));
    let reported = match outcome {
        Ok(Ok(result)) => attempt.finish(result).await,
        Ok(Err(stop)) => attempt.stop(stop).await,
        Err(error) => attempt.fail(describe_panic(error)).await,
    };

    if let Err(error) = &reported {
        tracing::warn!(target: "knhk_mesh", id, %error, "the end of an attempt was not accepted");
    }
    is_result && reported.is_ok()
}

/// The error of an attempt whose function has not returned.
fn describe_panic(error: JoinError) -> String {
    let Ok(panic) = error.try_into_panic() else { return "the worker was cancelled".into() };
    let mut text = format!("the worker panicked: {}", panic_text(&*panic));

    // A task keeps the end of a long error, but a panic names its cause at the start.
    let mut end = text.len().min(MAX_ERROR);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text.truncate(end);
    text
}
