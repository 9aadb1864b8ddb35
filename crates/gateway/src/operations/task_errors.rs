//! The code and the remedy of each error about tasks.

use knhk_mesh::tasks::TaskError;
use serde_json::json;

use super::claims::explained_for_tasks;
use crate::error::{Code, Error};
use crate::operation::Call;

/// Converts a [`TaskError`] to an [`Error`] with a remedy.
pub(super) async fn with_advice<T>(call: &Call, result: Result<T, TaskError>) -> Result<T, Error> {
    let error = match result {
        Ok(value) => return Ok(value),
        Err(TaskError::Leaders(error)) => return Err(explained_for_tasks(call, error).await),
        Err(TaskError::File(error)) => return Err(super::files::failed(error)),
        Err(TaskError::OtherBody(id)) => return Err(other_body(id)),
        Err(error) => error,
    };

    let (code, help) = match error {
        TaskError::Unknown(_) => (
            Code::NotFound,
            "`knhk-mesh task list QUEUE` shows its tasks; a finished one is forgotten after seven \
             days, or earlier when `knhk-mesh task budget` is used up or the queue is cleared. A \
             new task can depend only on what was added before it",
        ),
        TaskError::Vanished(_) => {
            (Code::NotFound, "add them again; `knhk-mesh task list QUEUE` shows what is left")
        }
        TaskError::Lost => (Code::Lost, "stop the work, and take the next task"),
        TaskError::Full => (
            Code::QuotaExceeded,
            "no task was dropped: start workers, cancel tasks or forget old conversations, and add \
             the rest later, or raise `knhk-mesh task budget`",
        ),
        TaskError::DiskFull => (
            Code::DiskFull,
            "no task was dropped: free space on the leader's disk, for example with `knhk-mesh \
             task clear QUEUE`, and add the rest then",
        ),
        TaskError::NotAdmin => {
            (Code::Denied, "run it at an admin or a voter; `knhk-mesh leaders` lists the voters")
        }
        TaskError::State(_) => (Code::Conflict, "to do the work again, add a task with a new id"),
        TaskError::NoRate => (Code::Conflict, "give it a rate too"),
        TaskError::Destroyed => {
            (Code::Conflict, "add it again, with its id, dependencies and options")
        }
        TaskError::Blocked(_) => (Code::Conflict, "retry that task, which retries this one too"),
        TaskError::NoLog(_) => {
            (Code::Unavailable, "`knhk-mesh task show QUEUE ID` lists the attempts")
        }
        TaskError::NoQuestion => {
            (Code::Conflict, "`knhk-mesh task show QUEUE ID` shows its question and its replies")
        }
        TaskError::FenceRequired => (
            Code::Conflict,
            "pass the `fence` that the task had with the question; `knhk-mesh task show QUEUE ID` \
             shows the open question, and the command that answers it",
        ),
        TaskError::TooLate => {
            (Code::TooLate, "`knhk-mesh task show QUEUE ID` shows how it went on")
        }
        TaskError::OtherSignal => (Code::Conflict, "the first signal counts; it cannot be changed"),
        TaskError::PreviousGone => (
            Code::Conflict,
            "`knhk-mesh task list QUEUE --key KEY` shows what is left: retry a task whose result \
             is withheld, or begin anew with `knhk-mesh task clear QUEUE --key KEY --force`",
        ),
        TaskError::NoKey => (Code::Usage, "add the task with the key of its conversation"),
        TaskError::StaleCursor => (Code::Conflict, "read the results from the start"),
        TaskError::Overloaded => (Code::Busy, "`knhk-mesh status` says how far it is behind"),
        TaskError::TooDeep => (Code::TooLarge, "end the recursion sooner, with wider levels"),
        TaskError::TooManySubtasks => (Code::TooLarge, "let subtasks add the items in groups"),
        TaskError::TooManyLogs => (Code::Busy, "run fewer tasks at a time at this node"),
        _ => (Code::Failed, "see the message and the log of the node"),
    };
    Err(Error::with_code(code, error, help))
}

/// The conflict for an id that is in use, which programs find in `ids`.
fn other_body(id: String) -> Error {
    let details = json!({ "ids": [id] });
    let help = "nothing was added: use other ids. `knhk-mesh task clear QUEUE` frees those of \
                finished jobs, but deletes their results";
    Error::with_code(Code::Conflict, TaskError::OtherBody(id), help).with(&details)
}
