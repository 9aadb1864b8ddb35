//! `task budget`, and the warning of `task add` when the budget is nearly used up.

use std::time::Duration;

use clap::Args;
use indicatif::{HumanBytes, HumanCount};
use knhk_mesh_gateway::budget::{Budget, BudgetChange};
use knhk_mesh_gateway::operations::{GetBudget, GetStatus, SetBudget};
use tokio::time::timeout;

use crate::commands::show;
use crate::control::link::Link;
use crate::failure::Failure;
use crate::flags::{InScope, QUEUE_SCOPE};
use crate::output::table::aligned;
use crate::output::warn;

/// How long a command that has added tasks waits for the status of its node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct Options {
    /// Set the size of all tasks with their results, which each voter and learner needs on its disk
    #[arg(long, value_name = "N")]
    size_mib: Option<u32>,
    /// Set their number; each takes up to 200 bytes of memory at each voter and learner
    #[arg(long, value_name = "N")]
    tasks: Option<u64>,
    /// Apply it even if more than that is in use, so that finished tasks are forgotten at once
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    at: InScope,
}

fn in_words(budget: Budget) -> String {
    let row = |name: &str, used: u64, limit: u64, text: fn(u64) -> String| {
        [name.into(), text(used), text(limit), text(limit / 6)]
    };
    aligned(&[
        ["", "used", "budget", "unfinished in one queue"].map(String::from),
        row("tasks", budget.used_tasks, budget.tasks, |it| HumanCount(it).to_string()),
        row("size", budget.used_bytes, budget.bytes, |it| HumanBytes(it).to_string()),
    ])
}

pub(super) async fn run(options: Options, json: bool) -> Result<(), Failure> {
    let Options { size_mib, tasks, force, at } = options;
    let link = Link::in_scope(&at)?;
    if size_mib.is_none() && tasks.is_none() {
        return show(&link, GetBudget::new(), json, in_words).await;
    }
    let mut change = BudgetChange::default();
    change.bytes = size_mib.map(|mib| u64::from(mib) << 20);
    (change.tasks, change.force) = (tasks, force);
    show(&link, SetBudget::new(change), json, in_words).await
}

/// Warns if the voters are about to forget finished tasks early.
pub(super) async fn warn_if_short(link: &Link, json: bool) {
    if let Ok(Ok(status)) = timeout(STATUS_TIMEOUT, link.call(GetStatus::new())).await {
        status.budget_warnings().iter().for_each(|text| warn(&format!("warning: {text}"), json));
    }
}
