//! `task signal`, and how `task show` describes steps and waits.

use clap::Args;
use knhk_mesh_gateway::operations::{GetTask, ListSteps};
use knhk_mesh_gateway::steps::Step;
use serde_json::{Value, json};

use super::questions::text_or_input;
use super::table::payload;
use crate::control::link::Link;
use crate::control::payloads::MAX_PAYLOAD;
use crate::control::worker::{self, SignalValue};
use crate::failure::{Code, Failure};
use crate::flags::{InScope, QUEUE_SCOPE};
use crate::output::formatting::{length, task_state};
use crate::output::table::aligned;
use crate::output::terminal::{escaped, escaped_json};
use crate::output::{signal_command, stdout};

/// How many open waits a text names, and how many signals.
const MAX_SHOWN: usize = 20;

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct Signal {
    /// The name of the queue
    queue: String,
    /// The id of the task that waits
    id: String,
    /// The name of its wait
    name: String,
    /// What the wait returns: this text, but true and false are booleans; - reads standard input
    /// to its end
    #[arg(allow_negative_numbers = true, default_value = "true")]
    text: String,
    /// Read TEXT as JSON, such as 42 or '{"approved": true}'
    #[arg(long = "json")]
    is_json: bool,
    #[command(flatten)]
    at: InScope,
}

pub(super) async fn signal(signal: Signal, json: bool) -> Result<(), Failure> {
    let Signal { queue, id, name, text, is_json, at } = signal;
    // One byte more lets the upload refuse what is too long.
    let text = text_or_input(text, MAX_PAYLOAD as u64 + 1)?;
    let value = if is_json { json_value(text)? } else { SignalValue::typed_by_a_person(text) };

    let link = Link::in_scope(&at)?;
    // The steps only explain the outcome, so a caller without the right to read them goes on.
    let remark = if json { Ok(None) } else { remark_if_early(&link, &queue, &id, &name).await };
    worker::signal(&link, &queue, &id, name.clone(), value).await?;

    if json {
        let answer = json!({ "signalled": id, "name": name });
        return stdout::print_line(&escaped_json(&answer.to_string()));
    }
    if let Ok(Some(remark)) = remark {
        return stdout::print(&remark);
    }
    stdout::print_line(&escaped(&format!("{id} has the signal {name}")))
}

fn json_value(text: String) -> Result<SignalValue, Failure> {
    if let Err(why) = serde_json::from_str::<Value>(&text) {
        let help = "put a text into double quotes, or leave out --json";
        return Err(Failure::new(Code::Usage, &format!("the value is no JSON: {why}"), help));
    }
    Ok(SignalValue::Json(text))
}

/// A signal may come before its wait, but a misspelt name looks the same.
async fn remark_if_early(
    link: &Link,
    queue: &str,
    id: &str,
    name: &str,
) -> Result<Option<String>, Failure> {
    // A wait with a question comes with its task, which saves reading all steps.
    let task = link.call_retrying(GetTask::new(format!("{queue}/{id}"))).await?;
    let mut own = task.subtask_questions.iter().filter(|it| it.queue == queue && it.id == id);
    if own.any(|asked| asked.signal.as_deref() == Some(name)) {
        return Ok(None);
    }
    let steps = list(link, queue, id).await?;
    if steps.iter().any(|step| step.kind == "wait" && step.name == name) {
        return Ok(None);
    }

    let mut remark = format!("{id} does not wait for {name} yet, so the signal is kept");
    let open = steps.iter().filter(|step| is_open_wait(step)).take(MAX_SHOWN);
    let names = Vec::from_iter(open.map(|step| step.name.as_str()));
    if !names.is_empty() {
        remark += &format!("; it waits for {}", names.join(", "));
    }
    Ok(Some(escaped(&remark) + "\n"))
}

/// All steps and waits of a task, the oldest first.
pub(super) async fn list(link: &Link, queue: &str, id: &str) -> Result<Vec<Step>, Failure> {
    let mut request = ListSteps::new(format!("{queue}/{id}"));
    let mut steps = Vec::new();
    loop {
        let page = link.call_retrying(request.clone()).await?;
        steps.extend(page.steps);
        let Some(next) = page.next else { return Ok(steps) };
        request = request.after(next);
    }
}

fn is_open_wait(step: &Step) -> bool {
    step.kind == "wait" && step.state == "waiting"
}

/// The state of a step or a wait in words.
pub(super) fn state(state: &str, has_timed_out: bool, left_ms: Option<u64>) -> String {
    match left_ms {
        _ if has_timed_out => "timed out".into(),
        Some(left) if state == "waiting" => format!("waiting, for at most {}", length(left)),
        _ => task_state(state).into(),
    }
}

/// A table of the last signals that a task has got, with their values and their senders.
pub(super) fn signals(steps: &[Step]) -> String {
    let is_signal = |step: &&Step| step.kind == "wait" && step.state == "done" && !step.timed_out;
    let all = Vec::from_iter(steps.iter().filter(is_signal));
    if all.is_empty() {
        return String::new();
    }

    let mut rows = vec![["signal", "by", "question", "value"].map(String::from)];
    for signal in &all[all.len().saturating_sub(MAX_SHOWN)..] {
        rows.push([
            escaped(&signal.name),
            escaped(signal.by.as_deref().unwrap_or_default()),
            escaped(signal.question.as_deref().unwrap_or_default().trim_end()),
            payload(signal.result.as_ref(), signal.result_file.as_deref()).unwrap_or_default(),
        ]);
    }

    let mut text = format!("\n{}", aligned(&rows));
    if all.len() > MAX_SHOWN {
        text += &format!("and {} earlier signals; -o json has all\n", all.len() - MAX_SHOWN);
    }
    text
}

/// A paragraph for each open wait of a task, with the command that answers it.
pub(super) fn open_waits(queue: &str, id: &str, steps: &[Step]) -> String {
    let open = Vec::from_iter(steps.iter().filter(|step| is_open_wait(step)));
    let mut text = String::new();
    for wait in open.iter().take(MAX_SHOWN) {
        let facts = [
            ("waits for", Some(wait.name.clone())),
            ("question", wait.question.clone()),
            ("times out", wait.left_ms.map(|left| format!("in {}", length(left)))),
            ("to answer", Some(signal_command(queue, id, &wait.name))),
        ];
        let mut rows = Vec::new();
        for (title, fact) in facts {
            rows.extend(fact.map(|fact| [title.into(), escaped(fact.trim_end())]));
        }
        text += &format!("\n{}", aligned(&rows));
    }

    if open.len() > MAX_SHOWN {
        text += &format!("and {} more waits; -o json has all\n", open.len() - MAX_SHOWN);
    }
    text
}
