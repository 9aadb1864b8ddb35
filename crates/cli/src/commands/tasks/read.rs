//! `task list`, `task wait` and `task result`.

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::operations::{GetQueue, GetTask, ListQueues};
use knhk_mesh_gateway::queues::Queue;
use serde_json::json;

use super::git::guards;
use super::git::view::{self, View};
use super::{previews, questions, table, throttle, waiting};
use crate::commands::{show, until_timeout};
use crate::control::link::Link;
use crate::control::queues::{self, has_no_tasks, is_lost, total};
use crate::control::{batch, payloads};
use crate::failure::{Code, Failure};
use crate::flags::{InScope, QUEUE_SCOPE};
use crate::output::formatting::{counted, standalone_value, task_state};
use crate::output::table::aligned;
use crate::output::terminal::{escaped, escaped_json};
use crate::output::{eprint, stdout};

pub(super) const NO_LIMIT: &str = "Give up after this time, such as 2m [default: never]";
/// How much of a long body or result a list shows.
const PREVIEW_BYTES: usize = 200;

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

pub(super) async fn list(List { queue, state, at }: List, json: bool) -> Result<(), Failure> {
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
    let mut tasks = queues::all(&link, &queue, state.as_deref()).await?;
    if !json {
        tasks.iter_mut().for_each(|task| view::for_list(&queue, task));
        previews::load(&link, &mut tasks, PREVIEW_BYTES).await;
    }
    if tasks.is_empty() && state.is_none() && !json {
        eprint(&format!("the queue {queue} has no tasks\n"));
    }
    match json {
        true => stdout::print_line(&escaped_json(&json!(tasks).to_string())),
        false => stdout::print(&table::of_tasks(&tasks, stdout::columns())),
    }?;
    if !json && tasks.iter().any(|task| task.waits_for.is_some()) {
        let obstacles = throttle::obstacles(&link.call_retrying(GetQueue::new(&queue)).await?);
        if !obstacles.is_empty() {
            eprint(&format!("{queue}: {obstacles}\n"));
        }
    }
    Ok(())
}

fn in_words(queue: &Queue) -> String {
    let Queue { done, held, waiting, failed, cancelled, forgotten, .. } = queue;
    let others =
        [(held, "running"), (waiting, "waiting"), (failed, "failed"), (cancelled, "cancelled")];
    let others =
        others.into_iter().chain([(forgotten, "forgotten")]).filter(|(count, _)| **count > 0);
    let counts = others
        .fold(format!("{done} done"), |text, (count, state)| format!("{text}, {count} {state}"));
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
    let first = link.call_retrying(GetQueue::new(&queue)).await?;
    if has_no_tasks(&first) {
        let help = "`knhk-mesh task list` shows the queues";
        return Err(Failure::new(Code::NotFound, &format!("the queue {queue} has no tasks"), help));
    }
    if let Some(batch) = batch {
        if first.failed > 0 {
            batch::warn_of_lost_ids(&link, &queue, json).await?;
        }
        ids.extend(batch::tasks(&link, &queue, &batch).await?.into_iter().map(|task| task.id));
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
        let counts = tokio::select! {
            biased;
            counts = waiting => counts?,
            Ok(never) = questions::announce(&link, &bar, &queue, is_wanted, json) => match never {},
        };
        bar.finish_and_clear();
        stdout::print_line(&if json { json!(counts).to_string() } else { in_words(&counts) })?;
        if counts.failed + counts.cancelled == 0 {
            return guards::check_branches(&link, &queue, &ids).await;
        }
        let help = format!("`knhk-mesh task list {queue}` says why, and `task retry` tries again");
        Err(Failure::new(Code::Failed, &"not all tasks are done", &help))
    })
    .await
}

async fn whole_queue(link: &Link, bar: &ProgressBar, first: Queue) -> Result<Queue, Failure> {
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

async fn some_tasks(
    link: &Link,
    bar: &ProgressBar,
    mut counts: Queue,
    ids: &[String],
) -> Result<Queue, Failure> {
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
        bar.inc(1);
    }
    Ok(counts)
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
            _ if is_lost(&task) => (Code::Failed, format!("add it again with `--id {id}`")),
            "waiting" | "held" => {
                (Code::NotFound, format!("`knhk-mesh task wait {queue} {id}` waits"))
            }
            _ => (Code::Failed, format!("`knhk-mesh task retry {queue} {id}` tries it again")),
        };
        let message =
            format!("{id} has no result, because its state is {}{why}", task_state(&task.state));
        return Err(Failure::new(code, &message.trim_end(), &help));
    }
    let mut git = View::of(&mut task);
    let words = match &mut git {
        Some(git) => Some(git.load(&link, &mut task).await?),
        None => None,
    };
    if json {
        return stdout::print_line(&escaped_json(&view::to_json(&task, git.as_ref()).to_string()));
    }
    if task.signed_by.is_some() && task.result_signed_by.is_none() {
        eprint("warning: the result is unsigned, so only the leader says who has reported it\n");
    }
    let bytes = match words {
        Some(words) => words,
        None => payloads::Payload::of(&task, Purpose::Result).load(&link).await?,
    };
    let bytes =
        if stdout::is_terminal() { standalone_value(&bytes[..].into(), true) } else { bytes };
    stdout::write(&bytes).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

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
