//! What commands print. Results go to standard output, and everything else to standard error.

pub(crate) mod formatting;
pub(crate) mod pipe;
pub(crate) mod stdout;
pub(crate) mod table;
pub(crate) mod terminal;

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use serde_json::json;

use crate::failure::{Failure, Local, exit};
use terminal::{continued, escaped, escaped_json, escaped_lines, safe};

/// Writes to standard error.
pub(crate) fn eprint(text: &str) {
    // If standard error is closed, nothing can be reported.
    let _ = io::stderr().lock().write_all(safe(text).as_bytes());
}

/// Writes a line to standard error. With `json`, it is an object.
pub(crate) fn warn(text: &str, json: bool) {
    eprint(&warning_line(text, json));
}

pub(crate) fn warning_line(text: &str, json: bool) -> String {
    let message = text.trim_start_matches("warning: ");
    match json {
        true => escaped_json(&json!({ "warning": message }).to_string()) + "\n",
        false => escaped(text) + "\n",
    }
}

/// What people are told about the field `missing_writes`, which names `node`.
pub(crate) fn missing_writes(node: &str) -> String {
    format!("earlier writes of {node} have not arrived, so values and files here may be outdated")
}

/// The line for standard error that says so. It is empty without a `node`.
pub(crate) fn missing_writes_warning(node: Option<&str>) -> String {
    let Some(node) = node else { return String::new() };
    warning_line(&format!("warning: {}", missing_writes(node)), false)
}

/// The lines for standard error that show a question.
pub(crate) fn question_lines(
    queue: &str,
    id: &str,
    fence: u64,
    question: &str,
    json: bool,
) -> String {
    if json {
        let asked = json!({ "queue": queue, "id": id, "fence": fence, "question": question });
        return format!("{}\n", escaped_json(&json!({ "question": asked }).to_string()));
    }
    let (id, question) = (escaped(id), continued(question.trim_end()));
    format!("{id} asks: {question}\n  help: {}\n", reply_command(queue, &id, fence))
}

/// The same for the question of the wait `name`.
pub(crate) fn wait_lines(queue: &str, id: &str, name: &str, question: &str, json: bool) -> String {
    if json {
        let asked = json!({ "queue": queue, "id": id, "signal": name, "question": question });
        return format!("{}\n", escaped_json(&json!({ "question": asked }).to_string()));
    }
    let help = escaped(&signal_command(queue, id, name));
    format!("{} asks: {}\n  help: {help}\n", escaped(id), continued(question.trim_end()))
}

/// The command that answers the question that a task has with `fence`, and no later one.
pub(crate) fn reply_command(queue: &str, id: &str, fence: u64) -> String {
    format!("knhk-mesh task reply {queue} {id} TEXT --fence {fence}")
}

/// The command that answers the wait `name` of a task.
pub(crate) fn signal_command(queue: &str, id: &str, name: &str) -> String {
    let end_of_options = if name.starts_with('-') { "-- " } else { "" };
    let name = shlex::try_quote(name).unwrap_or_default();
    format!("knhk-mesh task signal {queue} {id} {end_of_options}{name} TEXT")
}

/// Asks a person for a yes or a no. Returns `None` without a terminal.
pub(crate) fn ask(question: &str) -> Option<bool> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return None;
    }
    eprint(&format!("{} [y/N] ", escaped_lines(question)));
    let mut answer = String::new();
    // An answer that cannot be read is no consent.
    let _ = io::stdin().read_line(&mut answer);
    Some(["y", "yes"].contains(&&*answer.trim().to_lowercase()))
}

/// A progress bar on standard error, if that is a terminal. It is cleared when dropped.
pub(crate) fn bar(stage: &'static str, size: Option<u64>) -> ProgressBar {
    let template = match size {
        Some(_) => "{msg} {bar:20} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left",
        None => "{msg} {bytes}, {bytes_per_sec}",
    };
    let style = ProgressStyle::with_template(template);
    let style = style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("██░");
    let bar = ProgressBar::with_draw_target(size, ProgressDrawTarget::stderr_with_hz(10));
    bar.with_style(style).with_message(stage).with_finish(ProgressFinish::AndClear)
}

/// Prints why a command failed, and returns the exit code for that.
pub(crate) fn failed(failure: &Failure, json: bool) -> ExitCode {
    match &failure.text {
        _ if failure.exit_code == exit::INTERRUPTED || failure.is(Local::Interrupted) => {}
        _ if json => eprint(&format!("{}\n", json!({ "error": failure.to_json() }))),
        Some(text) => eprint(text),
        None => {
            // The message may contain lines of a file, or of another member.
            let (message, help) = (continued(&failure.message), escaped_lines(&failure.help));
            // Some messages of the library say what to do.
            let help = if help.is_empty() { help } else { format!("\n  help: {help}") };
            eprint(&format!("error: {message}{help}\n"));
        }
    }
    ExitCode::from(failure.exit_code)
}
