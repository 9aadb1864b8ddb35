//! `task show` and `task workers`.

use std::fmt::Write as _;

use clap::Args;
use jiff::Timestamp;
use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::operations::{GetTask, ListWorkers};
use knhk_mesh_gateway::steps::Step;
use knhk_mesh_gateway::tasks::{PastAttempt, Task, TreeTask};
use knhk_mesh_gateway::workers::Worker;
use serde_json::json;

use super::git::view::{self, View};
use super::read::OneTask;
use super::table::{author, payload, worker};
use super::{previews, questions, steps};
use crate::control::link::Link;
use crate::control::payloads::Payload;
use crate::failure::{Code, Failure};
use crate::flags::{InScope, QUEUE_SCOPE};
use crate::git::task::has_unfinished_work;
use crate::output::formatting::{age, counted, length, task_state};
use crate::output::table::aligned;
use crate::output::terminal::{escaped, escaped_json};
use crate::output::{eprint, reply_command, stdout};

/// How much of a long body or result is shown.
const PREVIEW_BYTES: usize = 1_000;

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct Workers {
    /// The name of the queue [default: all queues]
    queue: Option<String>,
    #[command(flatten)]
    at: InScope,
}

/// A time in UTC, as the log of a node has it.
fn time(ms: u64) -> String {
    let time = Timestamp::from_second((ms / 1_000) as i64);
    time.map(|time| time.to_string()).unwrap_or_default()
}

fn facts(task: &Task) -> Vec<[String; 2]> {
    let state = match (task.state.as_str(), task.left_ms, &task.holder) {
        ("waiting", ..) if task.waits_for.as_deref() == Some("subtasks") => {
            "waiting for subtasks".into()
        }
        ("waiting", ..) if task.waits_for.as_deref() == Some("signal") => {
            "waiting for a signal".into()
        }
        ("waiting", ..) if task.key_holder.is_some() => {
            format!("waiting for {}, which has its key", task.key_holder.as_deref().unwrap_or(""))
        }
        ("waiting", Some(left), _) => format!("waiting, for at least {}", length(left)),
        ("waiting", ..) if task.question.is_some() => "waiting for input".into(),
        ("waiting", ..) if task.waits_for.is_some() => "waiting for the throttle".into(),
        ("held", _, Some(holder)) => format!("running at {holder}"),
        (state, ..) => state.into(),
    };
    let added = task.added_ms.map(|ms| format!("{}, {} ago", time(ms), age(ms)));
    let attempts =
        format!("{} of {}, each up to {}", task.attempts, task.max_attempts, length(task.limit_ms));
    let facts = [
        ("id", Some(task.id.clone())),
        ("state", Some(state)),
        ("subtask of", task.parent.as_ref().map(|parent| parent.replacen('/', " ", 1))),
        ("author", Some(author(task))),
        ("added", added),
        ("priority", (task.priority != 0).then(|| task.priority.to_string())),
        ("weight", task.weight.map(|weight| weight.to_string())),
        ("key", task.key.clone()),
        ("after", (!task.after.is_empty()).then(|| task.after.join(", "))),
        ("attempts", Some(attempts)),
        ("body", payload(task.body.as_ref(), task.body_file.as_deref())),
        ("result", payload(task.result.as_ref(), task.result_file.as_deref())),
        ("checkpoint", payload(task.checkpoint.as_ref(), task.checkpoint_file.as_deref())),
        ("worker", (task.state == "done").then(|| worker(task))),
        ("error", if task.state == "done" { None } else { task.error.clone() }),
        ("warning", replaced_subtasks(task)),
        ("warning", task.missing_writes.as_deref().map(crate::output::missing_writes)),
    ];
    let row = |(name, text): (&str, Option<String>)| Some([name.into(), escaped(text?.trim_end())]);
    let replies = task.replies.iter().flat_map(|it| {
        [
            ("asked", Some(it.question.clone())),
            ("reply", Some(format!("{} (by {})", it.text, it.by))),
        ]
    });
    facts
        .into_iter()
        .chain(replies)
        .chain([("question", task.question.clone())])
        .filter_map(row)
        .collect()
}

fn replaced_subtasks(task: &Task) -> Option<String> {
    let count = task.history.iter().filter_map(|attempt| attempt.replaced_subtasks).max()?;
    let finished = counted(count as usize, "finished subtask");
    Some(format!(
        "a later run of the task has added other subtasks in place of {finished}, as after a deploy"
    ))
}

fn attempts(history: &[PastAttempt]) -> String {
    let row = |attempt: &PastAttempt| {
        let end = attempt.end.as_deref().unwrap_or("running");
        let error = attempt.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
        [
            attempt.number.to_string(),
            attempt.fence.to_string(),
            escaped(&attempt.worker),
            time(attempt.started_ms),
            length(attempt.duration_ms),
            escaped(format!("{end}{error}").trim_end()),
        ]
    };
    let titles = ["attempt", "fence", "worker", "started", "took", "end"].map(String::from);
    aligned(&[titles].into_iter().chain(history.iter().map(row)).collect::<Vec<_>>())
}

/// The descendants of a task with their steps and waits, each indented below its parent.
fn tree(tasks: &[TreeTask]) -> String {
    let mut rows = vec![["queue and task", "state", "its subtasks and steps"].map(String::from)];
    let mut subtasks = 0;
    for task in tasks {
        let counts = [
            (task.failed, "failed or cancelled"),
            (task.unfinished, "unfinished"),
            (task.done, "done"),
        ];
        let mut parts = Vec::new();
        for (count, state) in counts {
            subtasks = count.saturating_add(subtasks);
            if count > 0 {
                parts.push(format!("{count} {state}"));
            }
        }

        let (name, state) = match &task.step {
            // The table does not record whether a wait has asked for a signal that came early.
            Some(step) if step.kind == "wait" && task.state == "done" && !step.timed_out => {
                (format!("signal: {}", step.name), "received".into())
            }
            Some(step) => (
                format!("{}: {}", step.kind, step.name),
                steps::state(&task.state, step.timed_out, step.left_ms),
            ),
            None => (format!("{} {}", task.queue, task.id), task_state(&task.state).into()),
        };
        let name = "  ".repeat(task.level.into()) + &name;
        rows.push([escaped(&name), escaped(&state), parts.join(", ")]);
    }

    let mut text = aligned(&rows);
    let left_out = subtasks.saturating_sub(tasks.len() as u64 - 1);
    if left_out > 0 {
        text += &format!(
            "and {left_out} more; `knhk-mesh task list QUEUE` has all of a queue, and -o json all \
             steps\n"
        );
    }
    text
}

pub(super) async fn task(OneTask { queue, id, at }: OneTask, json: bool) -> Result<(), Failure> {
    let link = Link::in_scope(&at)?;
    let mut task = link.call_retrying(GetTask::new(format!("{queue}/{id}"))).await?;
    let mut git = View::of(&mut task);

    // The rest of the task may explain why a part cannot be read, so it is shown before the error.
    let loaded = match &mut git {
        Some(git) => git.load(&link, &mut task).await.map(drop),
        None if json => load_whole(&link, &mut task).await,
        None => Ok(()),
    };
    let listed = own_steps(&link, &queue, &task, json).await;
    let steps = listed.as_deref().unwrap_or_default();
    if json {
        let mut shown = view::to_json(&task, git.as_ref());
        if !steps.is_empty() {
            shown["steps"] = json!(steps);
        }
        stdout::print_line(&escaped_json(&shown.to_string()))?;
        return loaded.and(listed.map(drop));
    }

    let has_work = git.is_some() && has_unfinished_work(&task);
    if git.is_some() {
        // It is a bundle.
        (task.checkpoint, task.checkpoint_file) = (None, None);
    } else {
        let tasks = std::slice::from_mut(&mut task);
        previews::load(&link, tasks, PREVIEW_BYTES, previews::TIME_LIMIT).await;
    }
    let mut rows = facts(&task);
    if task.question.is_some() {
        rows.push(["to answer".into(), escaped(&reply_command(&queue, &id, task.fence))]);
    }
    rows.extend(git.iter().flat_map(|git| git.facts(&queue, &id)));
    let fetch = format!("is saved; `knhk-mesh task fetch {queue} --failed` makes it a branch");
    rows.extend(has_work.then(|| ["unfinished work".into(), fetch]));
    let mut text = aligned(&rows);
    if !task.history.is_empty() {
        // Writing into a text cannot fail.
        let _ = write!(text, "\n{}", attempts(&task.history));
    } else if task.fence > 0 {
        eprint("the attempts of this task were not recorded\n");
    }
    if !task.tree.is_empty() {
        text += &format!("\n{}", tree(&task.tree));
    }
    text += &steps::signals(steps);
    text += &steps::open_waits(&queue, &id, steps);
    for asked in task.subtask_questions.iter().filter(|it| it.queue != queue || it.id != id) {
        text += &format!("\n{}", questions::lines(asked, false));
    }
    stdout::print(&text)?;
    loaded.and(listed.map(drop))
}

/// The tree shows only some children, so this reads all steps and waits of the task itself.
async fn own_steps(
    link: &Link,
    queue: &str,
    task: &Task,
    json: bool,
) -> Result<Vec<Step>, Failure> {
    // A text needs only the waits. One that the tree leaves out has mostly caused another start.
    let has_waits = |row: &TreeTask| {
        row.unfinished > 0 || row.step.as_ref().is_some_and(|step| step.kind == "wait")
    };
    let has_started_again = task.history.len() > 1;
    if !task.tree.iter().any(|row| json || has_started_again || has_waits(row)) {
        return Ok(Vec::new());
    }
    match steps::list(link, queue, &task.id).await {
        // A mesh that cannot store steps yet has none.
        Err(why) if why.is(Code::Conflict) => Ok(Vec::new()),
        listed => listed,
    }
}

async fn load_whole(link: &Link, task: &mut Task) -> Result<(), Failure> {
    task.body = Payload::of(task, Purpose::Body).whole(link).await?;
    task.result = Payload::of(task, Purpose::Result).whole(link).await?;
    task.checkpoint = Payload::of_checkpoint(task).whole(link).await?;
    Ok(())
}

pub(super) async fn workers(Workers { queue, at }: Workers, json: bool) -> Result<(), Failure> {
    let workers =
        Link::in_scope(&at)?.call_retrying(ListWorkers::new().queue(queue.clone())).await?;
    if json {
        return stdout::print_line(&escaped_json(&json!(workers).to_string()));
    }
    if workers.is_empty() {
        let on = queue.map_or_else(|| "any queue".into(), |name| format!("the queue {name}"));
        eprint(&format!("nobody works on {on}\n"));
        return Ok(());
    }
    let row = |worker: &Worker| {
        let mut state = match worker.paused_ms {
            Some(left) => format!("paused for {}", length(left)),
            None if worker.tasks.is_empty() => "idle".into(),
            None => "working".into(),
        };
        if worker.failures > 0 {
            state += &format!(", after {}", counted(worker.failures as usize, "failure"));
        }
        [&worker.queue, &worker.name, &state, &worker.tasks.join(" ")].map(|text| escaped(text))
    };
    let titles = ["queue", "worker", "state", "holds"].map(String::from);
    stdout::print(&aligned(
        &[titles].into_iter().chain(workers.iter().map(row)).collect::<Vec<_>>(),
    ))
}
