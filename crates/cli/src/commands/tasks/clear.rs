//! `task clear`: forgets the finished tasks of a queue, or the tasks with some ids or keys.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use knhk_mesh_gateway::operations::{ClearQueue, GetQueue, GetTask, WithdrawTasks};
use knhk_mesh_gateway::results::{Withdrawal, Withdrawn};
use knhk_mesh_gateway::tasks::Task;
use serde_json::json;

use super::git::guards;
use super::key_filter::KeyFilter;
use crate::commands::show;
use crate::control::link::Link;
use crate::failure::{Code, Failure};
use crate::flags::{InScope, QUEUE_SCOPE};
use crate::git::task::GitTask;
use crate::output::formatting::counted;
use crate::output::{eprint, stdout, warn};

/// The most ids that the node takes in one request.
const IDS_PER_REQUEST: usize = 256;

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct Clear {
    /// The name of the queue
    queue: String,
    /// Only these tasks
    #[arg(value_name = "ID", conflicts_with = "KeyFilter")]
    ids: Vec<String>,
    #[command(flatten)]
    keys: KeyFilter,
    /// Clear it even if that drops branches which `task fetch` has not fetched on this machine, or
    /// cancels tasks that are chosen by id or key
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    at: InScope,
}

pub(super) async fn run(clear: Clear, json: bool) -> Result<(), Failure> {
    let link = Link::in_scope(&clear.at)?;
    if clear.ids.is_empty() && !clear.keys.is_given() {
        return whole_queue(&link, &clear, json).await;
    }

    let markers = check_chosen(&link, &clear).await?;
    let is_by_key = clear.keys.is_given();
    let removed = forget(&link, clear).await?;
    remove(&markers);
    if is_by_key && removed == 0 {
        warn("no task has such a key: --key is a whole key, and --key-prefix takes no `*`", json);
    }
    if json {
        return stdout::print_line(&json!({ "removed": removed }));
    }
    stdout::print_line(&format!("forgot {}", counted(removed as usize, "task")))
}

async fn whole_queue(link: &Link, clear: &Clear, json: bool) -> Result<(), Failure> {
    let Clear { queue, force, .. } = clear;
    let markers = if *force { Vec::new() } else { guards::check_clear(link, queue).await? };
    show(link, ClearQueue::new(queue), json, |cleared| {
        format!("forgot {}\n", counted(cleared.removed as usize, "task"))
    })
    .await?;
    remove(&markers);

    if !json {
        say_what_is_kept(link, queue).await;
    }
    Ok(())
}

/// A marker that cannot be removed is harmless: an empty file in the cache.
fn remove(markers: &[PathBuf]) {
    for file in markers {
        drop(std::fs::remove_file(file));
    }
}

/// Explains the finished tasks that a clear has left. It has succeeded, so an error is not told.
async fn say_what_is_kept(link: &Link, queue: &str) {
    let Ok(counts) = link.call(GetQueue::new(queue)).await else { return };
    let finished = counts.done + counts.failed + counts.cancelled;
    let kept = counted(finished as usize, "finished task");
    if finished > 0 && counts.waiting + counts.held > 0 {
        eprint(&format!(
            "kept {kept} of a job that still runs. To clear that too, cancel it first: `knhk-mesh \
             task cancel {queue} --batch NAME`, or `--all`\n"
        ));
    } else if finished > 0 {
        eprint(&format!(
            "kept {kept}, such as the last result of a key. `knhk-mesh task clear {queue} --key \
             TEXT` forgets that too\n"
        ));
    }
}

/// Fails if an id is unknown, or without `--force` if work could be lost. Returns the markers of
/// fetched branches that the clear outdates.
async fn check_chosen(link: &Link, clear: &Clear) -> Result<Vec<PathBuf>, Failure> {
    let Clear { queue, ids, keys, force, .. } = clear;
    let mut tasks = Vec::new();
    for id in BTreeSet::from_iter(ids) {
        tasks.push(link.call_retrying(GetTask::new(format!("{queue}/{id}"))).await?);
    }
    if *force {
        return Ok(Vec::new());
    }

    let is_unfinished = |task: &Task| ["waiting", "held"].contains(&task.state.as_str());
    if keys.is_given() {
        let could_lose_work = |task: &Task| is_unfinished(task) || GitTask::of(task).is_some();
        tasks = keys.pages(link, queue, None).matching(could_lose_work).await?;
    }
    if let Some(task) = tasks.iter().find(|task| is_unfinished(task)) {
        let message = format!("nothing is forgotten, because {} is not finished", task.id);
        let help = "wait for these tasks, or cancel and forget them with --force";
        return Err(Failure::new(Code::Conflict, &message, help));
    }

    tasks.retain(|task| GitTask::of(task).is_some());
    guards::check_forgetting(queue, &tasks)
}

/// Returns how many tasks are forgotten. Fails if one that is chosen remains.
async fn forget(link: &Link, Clear { queue, ids, keys, .. }: Clear) -> Result<u64, Failure> {
    let mut withdrawal = Withdrawal::default();
    withdrawal.forget = true;
    if keys.is_given() {
        (withdrawal.key, withdrawal.key_prefix) = (keys.key, keys.key_prefix);
        return Ok(link.call_retrying(WithdrawTasks::new(&queue, withdrawal)).await?.forgotten);
    }

    let mut forgotten = 0;
    for part in ids.chunks(IDS_PER_REQUEST) {
        withdrawal.ids = part.to_vec();
        let answer = link.call_retrying(WithdrawTasks::new(&queue, withdrawal.clone())).await?;
        forgotten += answer.forgotten;
        check_none_skipped(&answer, forgotten)?;
    }
    Ok(forgotten)
}

fn check_none_skipped(answer: &Withdrawn, forgotten: u64) -> Result<(), Failure> {
    // An unknown task existed a moment ago, so it is gone as it should be.
    let Some(skipped) = answer.skipped.iter().find(|it| it.reason != "unknown") else {
        return Ok(());
    };
    let (code, why, help) = match skipped.reason.as_str() {
        "not_own" => (Code::Denied, "somebody else has added it", "this needs the right `manage`"),
        _ => (Code::Conflict, "its attempt may still run", "try again when its worker has stopped"),
    };
    let others = counted(forgotten as usize, "other task");
    let message = format!("{} is not forgotten: {why}; the command forgot {others}", skipped.id);
    Err(Failure::new(code, &message, help))
}
