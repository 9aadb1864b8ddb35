//! `/v1/budget`: how much the tasks of the mesh or of a region may take.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::tasks::{LEADER_ERRORS, with_advice};
use crate::error::{Code, Error};
use crate::operation::{Call, JsonBody, Needs, operation};

/// What all tasks of a scope may take, and what they take. Unfinished tasks get two thirds of it,
/// and those of one node in one queue a sixth. Long bodies, results and logs count as files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Budget {
    /// The limit of their bytes.
    pub bytes: u64,
    /// The limit of their number.
    pub tasks: u64,
    /// Their bytes.
    pub used_bytes: u64,
    /// Their number. Eight dependencies, or one on a batch, count as a further task.
    pub used_tasks: u64,
}

operation! {
    /// Returns the budget of tasks.
    GetBudget {
        route: get("/v1/budget").in_scope(),
        answer: Budget,
        errors: [; LEADER_ERRORS],
        needs: Needs::Look,
        handler: get_budget,
    }
}

async fn get_budget(_: GetBudget, call: Call) -> Result<Budget, Error> {
    let budget = with_advice(&call, call.node.task_budget().await).await?;
    let knhk_mesh::tasks::Budget { bytes, tasks, used_bytes, used_tasks, .. } = budget;
    Ok(Budget { bytes, tasks, used_bytes, used_tasks })
}

/// New limits. One that is left out stays as it is.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct BudgetChange {
    /// The limit of the bytes of all tasks.
    pub bytes: Option<u64>,
    /// The limit of their number.
    pub tasks: Option<u64>,
    /// Allows limits below what is in use. Finished tasks are then forgotten at once.
    pub force: bool,
}

impl JsonBody for BudgetChange {}

operation! {
    /// Changes the budget of tasks, at an admin or a voter.
    SetBudget {
        route: put("/v1/budget").in_scope(),
        body: { change: BudgetChange },
        answer: Budget,
        errors: [; LEADER_ERRORS],
        needs: Needs::Socket,
        handler: set_budget,
    }
}

async fn set_budget(SetBudget { change }: SetBudget, call: Call) -> Result<Budget, Error> {
    let old = with_advice(&call, call.node.task_budget().await).await?;
    let (bytes, tasks) = (change.bytes.unwrap_or(old.bytes), change.tasks.unwrap_or(old.tasks));
    with_advice(&call, knhk_mesh::tasks::Budget::check(bytes, tasks)).await?;
    let is_short = |new: u64, limit: u64, used: u64| new < limit && new < used;
    let forgets =
        is_short(bytes, old.bytes, old.used_bytes) || is_short(tasks, old.tasks, old.used_tasks);
    if forgets && !change.force {
        let message = format!(
            "the queues have {} tasks with {} bytes, so this budget would forget finished ones",
            old.used_tasks, old.used_bytes
        );
        let help = "nothing was changed: read the results and clear their queues, or use --force";
        return Err(Error::with_code(Code::Conflict, message, help));
    }
    with_advice(&call, call.node.change_task_budget(change.bytes, change.tasks).await).await?;
    get_budget(GetBudget::new(), call).await
}
