//! What the sequences of calls with known answers have in common. Each has a queue of its own, and
//! ends at the first call without an answer.

use std::fmt::Debug;
use std::time::Duration;

use knhk_mesh::tasks::{NewTask, Next, Queue, TakeOptions, TaskError, TaskInfo};

use crate::random::next_number;

pub(super) const ID: &str = "task";
pub(super) const SECOND: Duration = Duration::from_secs(1);
/// It outlasts a run.
pub(super) const LONG_LEASE: Duration = Duration::from_secs(1_500);

/// Why a sequence ends early.
pub(super) enum End {
    NoAnswer,
    Wrong(String),
}

impl From<TaskError> for End {
    fn from(error: TaskError) -> End {
        match error {
            TaskError::Leaders(_) => End::NoAnswer,
            _ if error.is_transient() => End::NoAnswer,
            _ => End::Wrong(format!("a call fails with {error:?}")),
        }
    }
}

pub(super) fn expect<T: PartialEq + Debug + Copy>(
    what: &str,
    found: T,
    wanted: T,
) -> Result<(), End> {
    if found != wanted {
        return Err(End::Wrong(format!("{what} is {found:?}, and not {wanted:?}")));
    }
    Ok(())
}

pub(super) fn expect_refusal(what: &str, result: Result<(), TaskError>) -> Result<(), End> {
    match result {
        Ok(()) => Err(End::Wrong(format!("{what} is accepted"))),
        Err(TaskError::Lost | TaskError::State(_) | TaskError::NoQuestion) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

pub(super) async fn add(queue: &Queue, ids: &[&str]) -> Result<(), End> {
    queue.add_all(ids.iter().map(|id| NewTask::new("body").id(*id)).collect()).await?;
    Ok(())
}

pub(super) async fn try_take(queue: &Queue, ttl: Duration) -> Result<Option<TaskInfo>, End> {
    let mut options = TakeOptions::new(next_number(), 1);
    options.ttl = ttl;
    options.wait = Duration::ZERO;
    match queue.take_with(options).await? {
        Next::Task(task) => Ok(Some(*task)),
        _ => Ok(None),
    }
}

pub(super) async fn take(queue: &Queue, ttl: Duration) -> Result<TaskInfo, End> {
    match try_take(queue, ttl).await? {
        Some(task) => Ok(task),
        // A grant that arrives late is not handed out.
        None if ttl < LONG_LEASE => Err(End::NoAnswer),
        None => Err(End::Wrong("a task that is ready is not handed out".into())),
    }
}

pub(super) async fn expect_no_task(queue: &Queue) -> Result<(), End> {
    let next = try_take(queue, LONG_LEASE).await?;
    expect("the next task", next.as_ref().map(|task| &task.id), None)
}
