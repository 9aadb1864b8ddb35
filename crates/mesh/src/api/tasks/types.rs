//! What is put into a queue, and what comes out of it.

use std::time::Duration;

use knhk_mesh_core::config::is_name;
use knhk_mesh_core::identity::NodeId;

use crate::leaders::orders::check_id;
use crate::protocol::tasks::{Payload, Task, TaskState};
use crate::protocol::{ClaimError, TraceContext};

/// A task to add.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct NewTask {
    /// What to do.
    pub body: Payload,
    /// Its id in its queue; without one, a random one. Adding an id again changes nothing.
    pub id: Option<String>,
    /// The ids of up to 256 earlier tasks of the queue that have to be done first.
    pub after: Vec<String>,
    /// How often it is tried, from 1 to 100 (default 3).
    pub attempts: u32,
    /// How long one attempt may take, from one second to seven days (default 30 minutes).
    pub limit: Duration,
}

impl NewTask {
    /// A task with the defaults.
    pub fn new(body: impl Into<Payload>) -> Self {
        let limit = Duration::from_secs(30 * 60);
        NewTask { body: body.into(), id: None, after: Vec::new(), attempts: 3, limit }
    }

    /// Sets the id.
    #[must_use]
    pub fn id(self, id: impl Into<String>) -> Self {
        NewTask { id: Some(id.into()), ..self }
    }

    /// Adds a dependency.
    #[must_use]
    pub fn after(mut self, id: impl Into<String>) -> Self {
        self.after.push(id.into());
        self
    }

    /// Sets the number of attempts.
    #[must_use]
    pub fn attempts(self, attempts: u32) -> Self {
        NewTask { attempts, ..self }
    }

    /// Sets the limit of one attempt.
    #[must_use]
    pub fn limit(self, limit: Duration) -> Self {
        NewTask { limit, ..self }
    }
}

/// What became of a task that was to be added.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Added {
    /// Its id.
    pub id: String,
    /// False if the queue had it already, which includes a repetition during an election.
    pub is_new: bool,
}

/// A task as the leaders know it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TaskInfo {
    /// Its id.
    pub id: String,
    /// Its place in its queue, from 1.
    pub number: u64,
    /// Its state.
    pub state: TaskState,
    /// What to do.
    pub body: Payload,
    /// Its dependencies. They are left out when it is taken, and in a sample.
    pub after: Vec<String>,
    /// How many attempts have begun.
    pub attempts: u32,
    /// How many it may have.
    pub max_attempts: u32,
    /// How long one may take.
    pub limit: Duration,
    /// The node of the last attempt.
    pub node: Option<NodeId>,
    /// The agent of that attempt; empty for the node itself.
    pub agent: String,
    /// The fence of that attempt, which is greater than those of all earlier ones.
    pub fence: u64,
    /// What is left of its pause, of its lease, or of the time for which it is kept.
    pub left: Option<Duration>,
    /// The accepted result.
    pub result: Option<Payload>,
    /// Why the last failed attempt did so, or why the task got none.
    pub error: Option<String>,
    /// The trace in which it was added. For its worker, this is the parent of the work.
    pub trace: Option<TraceContext>,
}

impl From<Task> for TaskInfo {
    fn from(task: Task) -> Self {
        let Task { number, draft, state, attempts, holder, fence, due, result, error, .. } = task;
        // A leader must not put text of its own before a language model.
        let agent = holder.as_ref().map(|it| it.agent.clone()).filter(|agent| is_name(agent));
        TaskInfo {
            id: if check_id(&draft.id).is_ok() { draft.id } else { String::new() },
            number,
            state,
            body: draft.body,
            after: draft.after,
            attempts,
            max_attempts: draft.max_attempts,
            limit: draft.limit,
            node: holder.map(|holder| NodeId(holder.node)),
            agent: agent.unwrap_or_default(),
            fence,
            left: due,
            result,
            error: Some(error).filter(|error| !error.is_empty()),
            trace: draft.trace.map(|context| *context),
        }
    }
}

/// Why a request about tasks failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TaskError {
    /// A value is not valid, or the leaders cannot be asked. After [`ClaimError::Unavailable`] the
    /// request may have taken effect, and it is safe to repeat it if its tasks have ids.
    #[error(transparent)]
    Leaders(#[from] ClaimError),
    /// The queue has no task with this id.
    #[error("the queue has no task {0}")]
    Unknown(String),
    /// The attempt is over, so its result does not count.
    #[error("the attempt has expired or was cancelled, and somebody else may have the task now")]
    Lost,
    /// Too many tasks wait, or there are too many queues. No task was dropped.
    #[error("the leaders have no room for more tasks in this queue")]
    Full,
    /// The state of the task does not allow the action.
    #[error("the task is {}", .0.name())]
    State(TaskState),
    /// The task cannot be retried before this dependency.
    #[error("its dependency {0} failed or was cancelled")]
    Blocked(String),
    /// The file of a long body or result cannot be stored or read.
    #[error(transparent)]
    File(#[from] crate::storage::shelf::FileError),
}
