//! How `task run` and `task results` print what became of each task.

use std::fmt::Write as _;

use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::Data;
use knhk_mesh_gateway::tasks::Task;
use serde_json::json;
use tokio::sync::oneshot;

use super::git::view::{self, View};
use super::table::{payload, shortened};
use crate::control::link::Link;
use crate::control::payloads::Payload;
use crate::failure::{Code, Failure};
use crate::git::task::{GitTask, prompt};
use crate::output::formatting::{standalone_value, task_state};
use crate::output::missing_writes_warning;
use crate::output::stdout;
use crate::output::terminal::{continued, escaped, escaped_json};
use crate::process::spawn;

/// How many long results are fetched at a time.
pub(super) const MAX_CONCURRENT_FETCHES: usize = 8;
/// The maximum display width of a body in a remark.
const MAX_BODY_WIDTH: usize = 200;
/// The maximum number of lines from the end of an error in a remark.
const MAX_ERROR_LINES: usize = 12;

/// What became of a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum End {
    Done,
    Failed,
    Cancelled,
    Unfinished,
    /// It is done, but its long result cannot be fetched.
    Unreadable,
    /// The queue no longer has it: it was cleared, expired, or evicted.
    Forgotten,
}

impl End {
    pub(super) fn of(task: &Task) -> End {
        match task.state.as_str() {
            "done" => End::Done,
            "failed" => End::Failed,
            "cancelled" => End::Cancelled,
            _ => End::Unfinished,
        }
    }
}

/// What is printed for one task.
pub(super) struct Outcome {
    pub(super) end: End,
    /// For standard output.
    pub(super) output: Vec<u8>,
    /// For standard error.
    pub(super) remark: String,
}

/// What the node may have left out of a task because it is long.
pub(super) struct Fetched {
    /// Only for the output in JSON.
    body: Option<Data>,
    /// A task that is not done has no bytes.
    result: Vec<u8>,
}

/// The same while it is fetched in the background.
pub(super) type Fetch = oneshot::Receiver<Result<Fetched, Failure>>;

/// Begins to fetch what the output for a task needs.
pub(super) fn fetch(link: &Link, task: &Task, json: bool) -> Fetch {
    let (body, result) = (Payload::of(task, Purpose::Body), Payload::of(task, Purpose::Result));
    let (link, is_done) = (link.clone(), End::of(task) == End::Done);
    let git = GitTask::of(task);
    spawn(async move {
        let result = result.load(&link).await?;
        let body = match git {
            _ if !json => Ok(None),
            // A long prompt is a file that expires, and the result is of use without it.
            Some(git) => Ok(prompt(&link, &git).await.ok().map(|whole| whole[..].into())),
            None => body.whole(&link).await,
        };
        match body {
            // Its own error says more, and fails the command too.
            Err(_) if !is_done => Ok(Fetched { body: None, result }),
            body => Ok(Fetched { body: body?, result }),
        }
    })
}

/// Awaits what [`fetch`] has begun.
pub(super) async fn fetched(fetch: Fetch) -> Result<Fetched, Failure> {
    fetch.await.unwrap_or_else(|error| Err(Failure::new(Code::Failed, &error, "")))
}

/// Ends a result with a newline, so that it does not run into the next one.
fn as_line(mut result: Vec<u8>, media_type: Option<&str>) -> Vec<u8> {
    // The empty text of a function is a result, but a command that prints nothing has no line.
    // Binary results are often the parts of one file, which a newline would damage.
    let is_text = matches!(media_type, Some("text/plain" | "application/json"))
        || (!result.is_empty() && str::from_utf8(&result).is_ok());
    if is_text && !result.ends_with(b"\n") {
        result.push(b'\n');
    }
    result
}

fn json_line(object: &serde_json::Value) -> Vec<u8> {
    format!("{}\n", escaped_json(&object.to_string())).into_bytes()
}

fn remark(id: &str, body: Option<String>, what: &str) -> String {
    let body =
        body.map(|body| format!(" ({})", shortened(&body, MAX_BODY_WIDTH))).unwrap_or_default();
    format!("{}{body} {}\n", escaped(id), continued(what.trim_end()))
}

/// The first line of an error, which has the cause, and its last lines.
fn abridged(error: &str) -> String {
    let lines: Vec<_> = error.trim_end().lines().collect();
    match lines.len().checked_sub(MAX_ERROR_LINES) {
        Some(skipped @ 2..) => format!("{}\n...\n{}", lines[0], lines[skipped..].join("\n")),
        _ => error.into(),
    }
}

impl Outcome {
    pub(super) fn new(mut task: Task, fetched: Result<Fetched, Failure>, json: bool) -> Outcome {
        let mut git = View::of(&mut task);
        let result = fetched.map(|Fetched { body, result }| {
            task.body = body.or(task.body.take());
            result
        });
        let result = match &mut git {
            Some(git) => result.and_then(|bytes| git.read(&mut task, &bytes)),
            None => result,
        };
        let end = if result.is_ok() { End::of(&task) } else { End::Unreadable };
        match &result {
            Ok(bytes) if json && end == End::Done && git.is_none() => {
                task.result = Some(bytes[..].into());
            }
            Ok(_) => {}
            Err(why) => task.error = Some(format!("its result cannot be read: {why}")),
        }
        if json {
            let output = json_line(&view::to_json(&task, git.as_ref()));
            return Outcome { end, output, remark: String::new() };
        }
        let error = task.error.as_deref().unwrap_or_default();
        let what = match end {
            End::Done => {
                let mut output = as_line(result.unwrap_or_default(), task.result_type.as_deref());
                if !output.is_empty() && stdout::is_terminal() {
                    output = standalone_value(&output[..].into(), true);
                }
                let remark = missing_writes_warning(task.missing_writes.as_deref());
                return Outcome { end, output, remark };
            }
            End::Failed => format!("failed: {}", abridged(error)),
            End::Cancelled => "was cancelled".into(),
            End::Unreadable => format!("is done, but {error}"),
            End::Unfinished | End::Forgotten => format!("is {}", task_state(&task.state)),
        };
        let body = payload(task.body.as_ref(), task.body_file.as_deref());
        Outcome { end, output: Vec::new(), remark: remark(&task.id, body, &what) }
    }

    pub(super) fn forgotten(id: &str, body: Option<String>, json: bool) -> Outcome {
        let (output, remark) = match json {
            true => (json_line(&json!({ "id": id, "state": "forgotten" })), String::new()),
            false => (Vec::new(), remark(id, body, "is no longer in the queue")),
        };
        Outcome { end: End::Forgotten, output, remark }
    }
}

/// How many tasks had each [`End`].
#[derive(Default)]
pub(super) struct Tally([u64; 6]);

impl Tally {
    pub(super) fn add(&mut self, end: End, count: u64) {
        self.0[end as usize] += count;
    }

    pub(super) fn of(&self, end: End) -> u64 {
        self.0[end as usize]
    }

    pub(super) fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Fails unless all are done. `retry` is the advice for failed tasks.
    pub(super) fn verdict(&self, queue: &str, retry: &str) -> Result<(), Failure> {
        let failed = format!("`knhk-mesh task logs {queue} ID` has the output of a task; {retry}");
        let unfinished = format!("`knhk-mesh task wait {queue}` waits");
        let unreadable = "start the node that has the long results, and try again";
        let forgotten = "finished tasks are forgotten by `task clear`, 7 days after their job \
                         has ended, and when they exceed their quota";
        let kinds = [
            (End::Cancelled, "cancelled", "`knhk-mesh task retry` takes the id of a cancelled one"),
            (End::Unfinished, "unfinished", &unfinished),
            (End::Unreadable, "unreadable", unreadable),
            (End::Forgotten, "forgotten", forgotten),
            // Last, so that no text follows the suggested command.
            (End::Failed, "failed", &failed[..]),
        ];
        let (total, done) = (self.total(), self.of(End::Done));
        let mut message = format!("no result for {} of {total} tasks", total - done);
        let (mut help, mut details) = (Vec::new(), serde_json::Map::new());
        for (end, word, advice) in kinds {
            details.insert(word.into(), self.of(end).into());
            if self.of(end) > 0 {
                let separator = if help.is_empty() { ':' } else { ',' };
                // Writing into a text cannot fail.
                let _ = write!(message, "{separator} {} {word}", self.of(end));
                help.push(advice);
            }
        }
        if help.is_empty() {
            return Ok(());
        }
        Err(Failure::new(Code::Failed, &message, &help.join("; ")).with_details(details))
    }
}
