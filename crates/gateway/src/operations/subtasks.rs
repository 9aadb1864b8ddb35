//! The JSON of subtasks: how a request names their parent, and the tree that a task shows.

use knhk_mesh::tasks::{Queue, TaskError, TaskInfo, TreeRow, WaitsFor};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::tasks::ID;
use crate::types::NAME;

/// The attempt that adds subtasks.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ParentAttempt {
    /// The queue of its task, in the same scope.
    #[schemars(pattern(NAME))]
    pub queue: String,
    /// The id of its task.
    #[schemars(pattern(ID))]
    pub id: String,
    /// Its fence.
    pub fence: u64,
}

/// One task in a tree of subtasks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct TreeTask {
    /// 0 for the root, 1 for its subtasks, and so on.
    pub level: u8,
    /// The name of its queue.
    pub queue: String,
    /// Its id.
    pub id: String,
    /// `waiting`, `held`, `done`, `failed` or `cancelled`.
    pub state: String,
    /// How many of its own subtasks wait or are running.
    pub unfinished: u64,
    /// How many are done.
    pub done: u64,
    /// How many have failed or were cancelled.
    pub failed: u64,
}

/// The tree of a task that was read with its history; empty if it has no subtasks.
pub(super) async fn tree_of(queue: &Queue, task: &TaskInfo) -> Result<Vec<TreeTask>, TaskError> {
    // Most tasks have none, and should cost no second request to the leader.
    let has_waited = task.history.iter().any(|attempt| attempt.has_awaited_subtasks);
    if !has_waited && task.waits_for != Some(WaitsFor::Subtasks) {
        return Ok(Vec::new());
    }

    let rows = queue.tree(&task.id).await?;
    if rows.len() == 1 {
        return Ok(Vec::new());
    }

    let describe = |TreeRow { level, queue, id, state, subtasks, .. }| TreeTask {
        level,
        queue,
        id,
        state: state.name().into(),
        unfinished: subtasks.unfinished,
        done: subtasks.done,
        failed: subtasks.failed,
    };
    Ok(rows.into_iter().map(describe).collect())
}
