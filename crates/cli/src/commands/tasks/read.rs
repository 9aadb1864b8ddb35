//! `task list`, `task wait` and `task result`.

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::operations::{GetQueue, GetTask, ListQueues};
use knhk_mesh_gateway::queues::Queue;
use knhk_mesh_gateway::tasks::Task;
use serde_json::json;

use super::git::guards;
use super::git::view::{self, View};
use super::key_filter::KeyFilter;
use super::{listing, questions, throttle, waiting};
use crate::commands::{show, until_timeout};
use crate::control::batch;
use crate::control::link::Link;
use crate::control::payloads::Payload;
use crate::control::queues::{Pages, has_no_tasks, total};
use crate::failure::{Code, Failure};
use crate::flags::{InScope, QUEUE_SCOPE};
use crate::output::formatting::{counted, standalone_value, task_state};
use crate::output::table::aligned;
use crate::output::terminal::{escaped, escaped_json};
use crate::output::{eprint, missing_writes_warning, stdout};

pub(super) const NO_LIMIT: &str = "Give up after this time, such as 2m [default: never]";

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct List {
    /// The name of the queue [default: list the queues]
    queue: Option<String>,
    /// Only the tasks in this state; `held` is the name of `running` in JSON
    #[arg(long, requires = "queue")]
    #[arg(value_parser = ["waiting", "running", "held", "done", "failed", "cancelled"])]
    state: Option<String>,
    #[command(flatten)]
    keys: KeyFilter,
    #[command(flatten)]
    at: InScope,
}

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
#[command(mut_arg("timeout", |arg| arg.help(NO_LIMIT)))]
pub(crate) struct Wait {
    /// The name of the queue
    queue: String,
    /// Only these tasks
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// Only the tasks NAME-1, NAME-2 and so on
    #[arg(long, value_name = "NAME", conflicts_with = "ids")]
    batch: Option<String>,
    #[command(flatten)]
    at: InScope,
}

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct OneTask {
    /// The name of the queue
    pub(super) queue: String,
    /// The id of the task
    pub(super) id: String,
    #[command(flatten)]
    pub(super) at: InScope,
}

pub(super) async fn list(List { queue, state, keys, at }: List, json: bool) -> Result<(), Failure> {
    let link = Link::in_scope(&at)?;
    let Some(queue) = queue else {
        return show(&link, ListQueues::new(), json, |all| {
            let rows: Vec<_> =
                all.iter().map(|queue| [queue.name.clone(), in_words(queue)]).collect();
            aligned(&rows)
        })
        .await;
    };
    let state = state.map(|state| state.replace("running", "held"));
    let pages = keys.pages(&link, &queue, state.as_deref());
    if json {
        return listing::print_json(&link, &queue, pages).await;
    }

    let count = listing::print_table(&link, &queue, pages).await?;
    if count == 0 && state.is_none() {
        let which = if keys.is_given() { " with such a key" } else { "" };
        eprint(&format!("the queue {queue} has no tasks{which}\n"));
    }
    Ok(())
}

fn in_words(queue: &Queue) -> String {
    let Queue { done, held, waiting, failed, cancelled, forgotten, .. } = queue;
    let others =
        [(held, "running"), (waiting, "waiting"), (failed, "failed"), (cancelled, "cancelled")];
    let others =
        others.into_iter().chain([(forgotten, "forgotten")]).filter(|(count, _)| **count > 0);
    let mut counts = others
        .fold(format!("{done} done"), |text, (count, state)| format!("{text}, {count} {state}"));
    if queue.forgotten_failed > 0 {
        counts = format!("{counts} ({} failed or cancelled)", queue.forgotten_failed);
    }
    match throttle::obstacles(queue) {
        none if none.is_empty() => counts,
        obstacles => format!("{counts}; {obstacles}"),
    }
}

pub(super) fn progress_bar(length: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:12} {pos} of {len}, {elapsed}: {wide_msg}");
    let style = style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("██░");
    ProgressBar::new(length).with_style(style).with_finish(ProgressFinish::AndClear)
}

/// Fails if tasks have left the queue between two answers, and may not be done.
fn check_none_vanished(before: &Queue, now: &Queue) -> Result<(), Failure> {
    let known = total(now) + now.forgotten.saturating_sub(before.forgotten);
    let (expected, what) = if now.epoch != before.epoch {
        (total(before), "lost with the former voters")
    } else if now.waiting + now.held == 0 {
        (before.waiting + before.held, "cleared or lost, perhaps without a result")
    } else {
        return Ok(());
    };
    if known >= expected {
        return Ok(());
    }
    let tasks = counted((expected - known) as usize, "task");
    let message = format!("{tasks} vanished from the queue {}: {what}", now.name);
    let help = format!("`knhk-mesh task list {}` shows what is left; add the rest again", now.name);
    Err(Failure::new(Code::NotFound, &message, &help))
}

pub(super) async fn wait(wait: Wait, json: bool) -> Result<(), Failure> {
    let Wait { queue, mut ids, batch, at } = wait;
    let link = Link::in_scope(&at)?.persistent().reporting_outages(!json);
    let mut first = link.call_retrying(GetQueue::new(&queue)).await?;
    if has_no_tasks(&first) {
        let help = "`knhk-mesh task list` shows the queues";
        return Err(Failure::new(Code::NotFound, &format!("the queue {queue} has no tasks"), help));
    }
    if let Some(batch) = batch {
        ids = batch::ids(&link, &queue, &batch, |_| true).await?;
        // A task that is forgotten after the listing makes the wait for its id fail.
        first.forgotten_failed = batch::forgotten_failed(&link, &queue, &batch).await?;
    } else if !ids.is_empty() {
        first.forgotten_failed = 0;
    }
    let bar = progress_bar(ids.len() as u64);
    until_timeout(&link, async {
        let waiting = async {
            match ids.is_empty() {
                true => whole_queue(&link, &bar, first).await,
                false => some_tasks(&link, &bar, first, &ids).await,
            }
        };
        let is_wanted = |id: &str| ids.is_empty() || ids.iter().any(|wanted| wanted == id);
        let only = if let [id] = &ids[..] { Some(id.as_str()) } else { None };
        let announcing = questions::announce(&link, &bar, &queue, only, is_wanted, json);
        let (counts, missing_branch) = tokio::select! {
            biased;
            waited = waiting => waited?,
            never = announcing => match never {},
        };
        bar.finish_and_clear();
        stdout::print_line(&if json { json!(counts).to_string() } else { in_words(&counts) })?;
        if counts.forgotten_failed > 0 {
            return Err(forgotten_failures(&counts));
        }
        if counts.failed + counts.cancelled == 0 {
            return missing_branch.map_or(Ok(()), Err);
        }
        let help = format!("`knhk-mesh task list {queue}` says why, and `task retry` tries again");
        Err(Failure::new(Code::Failed, &"not all tasks are done", &help))
    })
    .await
}

fn forgotten_failures(counts: &Queue) -> Failure {
    let tasks = counted(counts.forgotten_failed as usize, "forgotten task");
    let message = format!("not all tasks are done: {tasks} had failed or been cancelled");
    let help = format!(
        "add what is missing again, which works for the first 64 such ids; or read the results \
         and run `knhk-mesh task clear {}`, which resets the count only with the right `manage`",
        counts.name
    );
    Failure::new(Code::Failed, &message, &help)
}

/// Like [`some_tasks`], for all.
async fn whole_queue(
    link: &Link,
    bar: &ProgressBar,
    first: Queue,
) -> Result<(Queue, Option<Failure>), Failure> {
    let mut counts = until_finished(link, bar, first).await?;
    let mut missing_branch = None;
    if counts.failed + counts.cancelled + counts.forgotten_failed > 0 {
        return Ok((counts, missing_branch));
    }

    // The counts are the leader's word. The node checks a signature only when the task is read.
    bar.set_message("checking the results");
    let mut pages = Pages::new(link, &counts.name, None);
    while let Some(tasks) = pages.next().await? {
        for task in &tasks {
            count_if_rejected(&mut counts, task);
            if missing_branch.is_none() {
                missing_branch = guards::check_branch(link, task).await.err();
            }
        }
    }
    Ok((counts, missing_branch))
}

/// The leader counts a task as done even if its signature, or that of its result, is wrong.
fn count_if_rejected(counts: &mut Queue, task: &Task) {
    if task.rejected.is_some() && matches!(task.state.as_str(), "done" | "failed") {
        counts.done = counts.done.saturating_sub(1);
        counts.failed += 1;
    }
}

async fn until_finished(link: &Link, bar: &ProgressBar, first: Queue) -> Result<Queue, Failure> {
    let mut counts = first;
    loop {
        let finished = counts.done + counts.failed + counts.cancelled;
        if counts.waiting + counts.held == 0 {
            return Ok(counts);
        }
        bar.set_length(finished + counts.waiting + counts.held);
        bar.set_position(finished);
        let is_idle = counts.held == 0 && counts.ready > 0;
        bar.set_message(in_words(&counts) + if is_idle { "; nobody works on it" } else { "" });
        let now = waiting::counts(link, bar, &counts).await?;
        check_none_vanished(&counts, &now)?;
        counts = now;
    }
}

/// Returns the counts of these tasks, and the error for the first git task without a branch.
async fn some_tasks(
    link: &Link,
    bar: &ProgressBar,
    mut counts: Queue,
    ids: &[String],
) -> Result<(Queue, Option<Failure>), Failure> {
    let mut missing_branch = None;
    counts.questions = 0;
    let Queue { name, waiting, ready, held, done, failed, cancelled, .. } = &mut counts;
    (*waiting, *ready, *held, *done, *failed, *cancelled) = Default::default();
    for id in ids {
        let path = format!("{name}/{id}");
        let mut task = link.call_until_answered(bar, GetTask::new(&path)).await?;
        loop {
            bar.set_message(escaped(&format!("{id} is {}", task_state(&task.state))));
            match task.state.as_str() {
                "done" => break *done += 1,
                "failed" => break *failed += 1,
                "cancelled" => break *cancelled += 1,
                _ => task = waiting::task(link, bar, &path, None).await?,
            }
        }
        if missing_branch.is_none() {
            missing_branch = guards::check_branch(link, &task).await.err();
        }
        bar.inc(1);
    }
    Ok((counts, missing_branch))
}

pub(super) async fn result(OneTask { queue, id, at }: OneTask, json: bool) -> Result<(), Failure> {
    let link = Link::in_scope(&at)?;
    let mut task = link.call_retrying(GetTask::new(format!("{queue}/{id}"))).await?;
    if task.state != "done" {
        let why = task.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
        let (code, help) = match task.state.as_str() {
            _ if task.rejected.is_some() => {
                (Code::Failed, "to do the work again, add a task with a new id".into())
            }
            _ if task.is_lost() => (Code::Failed, format!("add it again with `--id {id}`")),
            "waiting" | "held" => {
                (Code::NotFound, format!("`knhk-mesh task wait {queue} {id}` waits"))
            }
            _ => (Code::Failed, format!("`knhk-mesh task retry {queue} {id}` tries it again")),
        };
        let message =
            format!("{id} has no result, because its state is {}{why}", task_state(&task.state));
        return Err(Failure::new(code, &message.trim_end(), &help));
    }

    if json {
        task.body = Payload::of(&task, Purpose::Body).whole(&link).await?;
    }
    let mut git = View::of(&mut task);
    let bytes = match &mut git {
        Some(git) => git.load(&link, &mut task).await?,
        None => Payload::of(&task, Purpose::Result).load(&link).await?,
    };

    if json {
        if git.is_none() {
            task.result = Some(bytes[..].into());
        }
        return stdout::print_line(&escaped_json(&view::to_json(&task, git.as_ref()).to_string()));
    }

    eprint(&missing_writes_warning(task.missing_writes.as_deref()));
    if task.signed_by.is_some() && task.result_signed_by.is_none() {
        eprint("warning: the result is unsigned, so only the leader says who has reported it\n");
    }
    let bytes =
        if stdout::is_terminal() { standalone_value(&bytes[..].into(), true) } else { bytes };
    stdout::write(&bytes).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_counts_a_rejected_result_as_failed() {
        let counts = json!({
            "name": "q", "waiting": 0, "ready": 0, "held": 0, "done": 2, "failed": 0,
            "cancelled": 0,
        });
        let mut counts: Queue = serde_json::from_value(counts).unwrap();
        for (state, rejected) in [("done", None), ("failed", Some("result"))] {
            let task = json!({
                "id": "a", "number": 1, "state": state, "after": [], "attempts": 1, "fence": 1,
                "max_attempts": 1, "limit_ms": 0, "priority": 0, "rejected": rejected,
            });
            count_if_rejected(&mut counts, &serde_json::from_value(task).unwrap());
        }
        assert_eq!((counts.done, counts.failed), (1, 1));
    }

    #[test]
    fn a_wait_fails_if_tasks_are_lost_or_leave_unseen_but_not_if_finished_ones_are_cleared() {
        let queue = |[epoch, waiting, done, forgotten]: [u64; 4]| -> Queue {
            let counts = json!({
                "name": "q", "waiting": waiting, "ready": 0, "held": 0, "done": done, "failed": 0,
                "cancelled": 0, "forgotten": forgotten, "epoch": epoch,
            });
            serde_json::from_value(counts).unwrap()
        };
        let passes = |now| check_none_vanished(&queue([0, 3, 5, 0]), &queue(now)).is_ok();
        for now in [[0, 0, 8, 0], [0, 0, 3, 0], [0, 2, 0, 0], [0, 0, 1, 7], [1, 8, 0, 0]] {
            assert!(passes(now), "{now:?}");
        }
        for now in [[0, 0, 0, 0], [0, 0, 2, 0], [1, 0, 0, 0], [1, 0, 5, 0], [1, 2, 5, 0]] {
            assert!(!passes(now), "{now:?}");
        }
        let (before, now) = (queue([0, 3, 5, 90]), queue([1, 0, 5, 90]));
        assert!(check_none_vanished(&before, &now).is_err(), "these were forgotten earlier");
    }
}
