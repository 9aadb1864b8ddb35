//! `task reply`, and how commands show the questions of tasks.

use std::collections::HashSet;
use std::convert::Infallible;
use std::io::{self, Read};

use clap::Args;
use indicatif::ProgressBar;
use knhk_mesh_gateway::operations::{GetTask, ListTasks, WaitForQuestions, WaitForQueue};
use knhk_mesh_gateway::tasks::SubtaskQuestion;
use serde_json::json;
use tokio::time::sleep;

use super::git::follow_up;
use super::waiting::{DISPLAY_INTERVAL, LONG_POLL};
use crate::commands::decoded;
use crate::control::link::Link;
use crate::control::queues::PAGE_SIZE;
use crate::control::worker;
use crate::failure::{Code, Failure, Local};
use crate::flags::{InScope, QUEUE_SCOPE};
use crate::git::task::{GitTask, branch};
use crate::output::terminal::{escaped, escaped_lines};
use crate::output::{eprint, question_lines, reply_command, signal_command, stdout, wait_lines};

/// How much of standard input is read, which is more than the node takes.
const MAX_INPUT: u64 = 64 << 10;

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct Reply {
    /// The name of the queue
    queue: String,
    /// The id of the task
    id: String,
    /// The answer, up to 4,096 bytes; - reads standard input to its end
    #[arg(allow_negative_numbers = true)]
    text: String,
    /// The number that was shown with the question, so that this answers no later one. Only the
    /// first question of a task can be answered without it
    #[arg(long, value_name = "N")]
    fence: Option<u64>,
    #[command(flatten)]
    at: InScope,
}

/// Returns `text`, or for `-` up to `limit` bytes of standard input without their last line end.
pub(super) fn text_or_input(text: String, limit: u64) -> Result<String, Failure> {
    if text != "-" {
        return Ok(text);
    }
    let mut input = String::new();
    decoded(io::stdin(), limit)
        .and_then(|text| text.take(limit).read_to_string(&mut input))
        .map_err(|why| Failure::new(Local::Input, &why, "give a text in UTF-8"))?;
    Ok(input.trim_end_matches(['\r', '\n']).into())
}

/// The lines that show the question of a subtask or of a wait.
pub(super) fn lines(asked: &SubtaskQuestion, json: bool) -> String {
    let SubtaskQuestion { queue, id, fence, question, signal, .. } = asked;
    match signal {
        Some(name) => wait_lines(queue, id, name, question, json),
        None => question_lines(queue, id, *fence, question, json),
    }
}

pub(super) async fn reply(
    Reply { queue, id, text, fence, at }: Reply,
    json: bool,
) -> Result<(), Failure> {
    let text = text_or_input(text, MAX_INPUT)?;
    let (link, path) = (Link::in_scope(&at)?, format!("{queue}/{id}"));
    let task = link.call_retrying(GetTask::new(&path)).await?;
    let is_finished = !["waiting", "held"].contains(&&*task.state);
    // With a fence, it was meant for a question, and is no review.
    if is_finished
        && fence.is_none()
        && let Some(git) = GitTask::of(&task)
    {
        let new = Box::pin(follow_up::add(&link, &queue, &task, &git, &text)).await?;
        if json {
            return stdout::print_line(&json!({ "replied": id, "added": new }).to_string());
        }
        eprint(&escaped_lines(&format!(
            "{id} is finished, so a new task continues from {}\n",
            branch(&queue, &id)
        )));
        return stdout::print_line(&escaped(&new));
    }

    // A reply is not passed on, because the subtask that asks may be another one by then.
    if let (None, None, Some(asked)) = (fence, &task.question, task.subtask_questions.first()) {
        let (message, help) = match &asked.signal {
            Some(name) => (
                format!("{} waits for a signal, and not for a reply", asked.id),
                signal_command(&asked.queue, &asked.id, name),
            ),
            None => (
                format!("{id} has no question of its own, but its subtask has one"),
                reply_command(&asked.queue, &asked.id, asked.fence),
            ),
        };
        return Err(Failure::new(Code::Conflict, &message, &help));
    }

    worker::reply(&link, &path, fence, text).await?;
    match json {
        true => stdout::print_line(&json!({ "replied": id }).to_string()),
        false => stdout::print_line(&escaped(&format!("{id} has its reply, and runs again"))),
    }
}

/// Prints each question of the tasks that are wanted, and of their descendants, once. `only`
/// names the wanted task if there is just one.
pub(super) async fn announce(
    link: &Link,
    bar: &ProgressBar,
    queue: &str,
    only: Option<&str>,
    is_wanted: impl Fn(&str) -> bool,
    json: bool,
) -> Infallible {
    // A failure ends only the announcements: the wait for results goes on.
    let _ = tokio::join!(
        announce_own(link, bar, queue, &is_wanted, json),
        announce_those_of_subtasks(link, bar, queue, only, &is_wanted, json),
    );
    std::future::pending().await
}

/// What tells a question from all others. A wait stays open through later attempts of its task.
fn identity(asked: &SubtaskQuestion) -> String {
    match &asked.signal {
        Some(name) => format!("{} {} {name}", asked.queue, asked.id),
        None => asked.fence.to_string(),
    }
}

async fn announce_those_of_subtasks(
    link: &Link,
    bar: &ProgressBar,
    queue: &str,
    only: Option<&str>,
    is_wanted: impl Fn(&str) -> bool,
    json: bool,
) -> Result<Infallible, Failure> {
    let link = link.with_extra_timeout(LONG_POLL).reporting_outages(false);
    let mut request = WaitForQuestions::new(queue);
    request.id = only.map(String::from);
    let mut shown = HashSet::new();
    loop {
        let answer = link.call_until_answered(&ProgressBar::hidden(), request.clone()).await?;
        for asked in &answer.questions {
            // `announce_own` shows a subtask that is wanted itself.
            let is_own = asked.signal.is_none() && asked.queue == queue && is_wanted(&asked.id);
            if is_wanted(&asked.ancestor) && !is_own && !shown.contains(&identity(asked)) {
                bar.suspend(|| eprint(&lines(asked, json)));
            }
        }

        shown = answer.questions.iter().map(identity).collect();
        // Each question of any subtask ends the wait, and the answer lists all others again.
        if request.after.replace(answer.next).is_some() {
            sleep(DISPLAY_INTERVAL).await;
        }
    }
}

async fn announce_own(
    link: &Link,
    bar: &ProgressBar,
    queue: &str,
    is_wanted: impl Fn(&str) -> bool,
    json: bool,
) -> Result<Infallible, Failure> {
    let (mut known, mut shown) = (0, HashSet::new());
    let link = link.with_extra_timeout(LONG_POLL).reporting_outages(false);
    let quiet = ProgressBar::hidden();
    loop {
        let counts =
            link.call_until_answered(&quiet, WaitForQueue::new(queue).questions(known)).await?;
        known = counts.questions;
        let mut open = HashSet::new();
        let mut after = (known > 0).then_some(0);
        while let Some(number) = after {
            let list = ListTasks::new().queue(queue.to_owned()).questions(true).limit(PAGE_SIZE);
            let page = link.call_until_answered(&quiet, list.after(number)).await?;
            after =
                if page.len() == PAGE_SIZE { page.last().map(|last| last.number) } else { None };
            for task in page.into_iter().filter(|task| is_wanted(&task.id)) {
                if let Some(question) = task.question
                    && !shown.contains(&task.fence)
                {
                    let text = question_lines(queue, &task.id, task.fence, &question, json);
                    bar.suspend(|| eprint(&text));
                }
                open.insert(task.fence);
            }
        }
        shown = open;
        // An empty queue answers at once, and each new question would list all others again.
        if counts.waiting + counts.held == 0 || known > 0 {
            sleep(DISPLAY_INTERVAL).await;
        }
    }
}
