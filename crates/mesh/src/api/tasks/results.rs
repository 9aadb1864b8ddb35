//! Reads the results of a queue while its job runs (ADR 0121).

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use tokio::time::timeout;

use super::verify::Source;
use super::{Counts, Queue, TaskError, TaskInfo};
use crate::leaders::client::subscriptions::Awaited;
use crate::leaders::validation::check_id;
use crate::protocol::results::{LogTime, ResultCursor, ResultPage, ResultQuery};
use crate::protocol::{ClaimError, typed};

/// After so long among the tasks of other batches, a call returns an empty page.
const MAX_SKIPPING: Duration = Duration::from_secs(1);

/// A position in the results of a queue. It stays valid across restarts and elections, and has a
/// text form.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cursor(ResultCursor);

impl Cursor {
    /// The start, for results in the order in which their tasks were added.
    pub const IN_ORDER: Cursor = Cursor(ResultCursor::Added { number: 0, added_ms: 0 });
    /// The start, for results in the order in which they came. A task that is retried after it has
    /// failed comes again.
    pub const AS_FINISHED: Cursor =
        Cursor(ResultCursor::Finished { time: LogTime { group: 0, nanos: 0 }, number: 0 });

    /// The group whose clock it names.
    const fn group(self) -> Option<u64> {
        match self.0 {
            ResultCursor::Finished { time: LogTime { group, nanos: 1.. }, .. } => Some(group),
            _ => None,
        }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            ResultCursor::Added { number, added_ms } => write!(f, "{number}-{added_ms}"),
            ResultCursor::Finished { time: LogTime { group, nanos }, number } => {
                write!(f, "{number}-{nanos}-{group}")
            }
        }
    }
}

impl FromStr for Cursor {
    type Err = ClaimError;

    fn from_str(text: &str) -> Result<Self, ClaimError> {
        let numbers: Result<Vec<u64>, _> = text.splitn(3, '-').map(str::parse).collect();
        Ok(Cursor(match numbers.as_deref() {
            Ok(&[number, added_ms]) => ResultCursor::Added { number, added_ms },
            Ok(&[number, nanos, group]) => {
                ResultCursor::Finished { time: LogTime { group, nanos }, number }
            }
            _ => {
                return Err(ClaimError::Invalid(
                    "the cursor is malformed; use one that came with a result",
                ));
            }
        }))
    }
}

/// The next finished tasks: see [`Queue::results`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Results {
    /// Those that are done, failed or cancelled, each with the cursor that follows it. There may
    /// be none although more follow.
    pub tasks: Vec<(Cursor, TaskInfo)>,
    /// Where the next call goes on.
    pub next: Cursor,
    /// Whether no task of the queue or the batch is unfinished, and all others have been read.
    pub is_last: bool,
    /// Those of the whole queue. [`Counts::forgotten`] tells whether results may be missing.
    /// In the stream of a batch, [`Counts::forgotten_failed`] is that of the batch.
    pub counts: Counts,
}

impl Queue {
    /// The finished tasks that follow `after`: all, or the members of `batch`. If there is none
    /// yet, this waits up to `wait` for one. Cancel safe.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use knhk_mesh::tasks::{Cursor, NewTask};
    /// # let mesh = knhk_mesh::Mesh::builder().found().join().await?;
    /// # let queue = mesh.queue("embed");
    /// # queue.add(NewTask::new("text")).await?;
    /// # queue.take().await?.finish("vector").await?;
    /// let mut after = Cursor::AS_FINISHED;
    /// loop {
    ///     let page = queue.results(None, after, std::time::Duration::from_secs(30)).await?;
    ///     for (_, task) in &page.tasks {
    ///         println!("{}: {:?}", task.id, task.result);
    ///     }
    ///     after = page.next;
    ///     if page.is_last {
    ///         break;
    ///     }
    /// }
    ///
    /// mesh.close().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if no leader with a majority answers in time. A cursor of [`Cursor::AS_FINISHED`] is
    /// invalid after a recovery of the voters.
    pub async fn results(
        &self,
        batch: Option<&str>,
        mut after: Cursor,
        wait: Duration,
    ) -> Result<Results, TaskError> {
        if let Some(batch) = batch {
            check_id(batch)?;
        }

        let began = tokio::time::Instant::now();
        let mut listener = self.listen(Awaited::AnyTask)?;
        loop {
            let query = ResultQuery { batch: batch.map(String::from), after: after.0 };
            let page = self.task_query(typed::results(query)).await?;
            let ResultPage { tasks, next, has_more, unfinished, mut counts, forgotten } = page;
            if after.group().is_some_and(|group| Cursor(next).group() != Some(group)) {
                return Err(TaskError::StaleCursor);
            }

            let has_advanced = has_more && next != after.0;
            after = Cursor(next);
            let is_last = !has_more && unfinished == 0;
            if tasks.is_empty() && !is_last {
                let reads_again = if has_advanced {
                    // The page had only tasks of other batches.
                    began.elapsed() < MAX_SKIPPING
                } else {
                    let left = wait.saturating_sub(began.elapsed());
                    timeout(left, listener.woken()).await.is_ok()
                };
                if reads_again {
                    continue;
                }
            }

            counts.forgotten = forgotten;
            if forgotten > 0 {
                counts.forgotten_failed = self.forgotten_failed(batch).await?;
            }
            let (cursors, tasks): (Vec<_>, Vec<_>) = tasks.into_iter().unzip();
            let tasks = self.verified(tasks, Source::List).await?;
            let tasks = cursors.into_iter().map(Cursor).zip(tasks).collect();
            return Ok(Results {
                tasks,
                next: after,
                is_last,
                counts: counts.in_epoch(self.epoch()),
            });
        }
    }
}
