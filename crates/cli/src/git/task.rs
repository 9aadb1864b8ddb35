//! Git tasks as the commands meet them: inside a task, and with errors for the user.

use knhk_mesh_gateway::Data;
use knhk_mesh_gateway::tasks::Task;

use super::format::RESULT_PREFIX;
pub(crate) use super::format::{GitResult, GitTask, Oid, Size, Tokens, branch, prompt_file};
use crate::control::link::Link;
use crate::control::payloads::Payload;
use crate::failure::{Failure, Local};

pub(crate) const NO_BRANCH: &str = "it has no branch, because a worker without --worktree did it";

impl GitTask {
    pub(crate) fn of(task: &Task) -> Option<Self> {
        Self::parse(&task.body.as_ref()?.bytes()?)
    }
}

/// The error of a worker without worktrees that has taken the git task `id`.
pub(crate) fn needs_worktree(queue: &str, id: &str) -> Failure {
    let message = format!("{id} was added with --git, so it needs a worktree");
    let help = format!("in a clone, run `knhk-mesh work {queue}` with --worktree or --agent");
    Failure::new(Local::NeedsWorktree, &message, &help)
}

/// Names the `tools` for which an agent had no permission, if there are any.
pub(crate) fn denial(tools: &[String]) -> Option<String> {
    (!tools.is_empty()).then(|| format!("the agent was denied: {:.200}", tools.join(", ")))
}

impl std::fmt::Display for Size {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let files = crate::output::formatting::counted(self.files, "file");
        write!(f, "{files}, +{} -{}", self.insertions, self.deletions)
    }
}

impl GitResult {
    /// Whether `result` claims to be that of a git task.
    pub(crate) fn is_marked(result: &[u8]) -> bool {
        result.starts_with(RESULT_PREFIX)
    }

    /// The first line and the bundle.
    pub(crate) fn parse(result: &[u8]) -> Result<(Self, &[u8]), Failure> {
        let help = "add the task again with a new id, and stop or upgrade that worker";
        let cause = if Self::is_marked(result) { "its result is malformed" } else { NO_BRANCH };
        Self::decode(result).ok_or_else(|| Failure::new(Local::Git, &cause, help))
    }
}

/// Whether a git task is done with a result that is no branch. A long result is not looked at.
pub(crate) fn lacks_branch(task: &Task) -> bool {
    let result = task.result.as_ref().and_then(Data::bytes);
    task.state == "done" && result.is_some_and(|bytes| !GitResult::is_marked(&bytes))
}

/// The whole prompt of a task.
pub(crate) async fn prompt(link: &Link, task: &GitTask) -> Result<Vec<u8>, Failure> {
    match &task.prompt_hash {
        Some(hash) => Payload::of_file(prompt_file(hash), hash.clone()).load(link).await,
        None => Ok(task.prompt.clone().into_bytes()),
    }
}

/// The unfinished work of a git task is its checkpoint.
pub(crate) const fn has_unfinished_work(task: &Task) -> bool {
    task.checkpoint.is_some() || task.checkpoint_file.is_some()
}

/// The git tasks among `tasks`.
pub(crate) fn only_git_tasks(tasks: Vec<Task>) -> Vec<(Task, GitTask)> {
    tasks.into_iter().filter_map(|task| GitTask::of(&task).map(|git| (task, git))).collect()
}
