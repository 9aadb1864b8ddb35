//! `task logs --tree`: the output of all attempts of a task and of its descendants.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal, Write};

use knhk_mesh_gateway::logs::LogEvent;
use knhk_mesh_gateway::operations::FollowLogs;
use serde_json::json;

use crate::control::link::Link;
use crate::control::retry::Retry;
use crate::failure::Failure;
use crate::output::formatting::{bytes, counted, task_state};
use crate::output::terminal::{EscapedStream, escaped_json};
use crate::output::{stdout, warn};

/// Prints the stream of the task at QUEUE/ID until that task is finished.
pub(super) async fn follow(link: &Link, path: &str, json: bool) -> Result<(), Failure> {
    let mut printer = Printer { json, ..Printer::default() };
    let mut retry = Retry::forever();
    loop {
        let request = FollowLogs::new(path).after(printer.cursor.clone()).tree(true);
        let mut events = match link.stream(request).await {
            Ok(events) => events,
            Err(why) => {
                retry.after(why).await?;
                continue;
            }
        };

        // A stream that breaks off does not say why. The next request does, or resumes it.
        while let Ok(event) = events.next().await {
            let event = event.parse()?;
            printer.print(&event)?;
            if event.kind == "end" {
                return Ok(());
            }
        }
        retry.wait().await;
    }
}

#[derive(Default)]
struct Printer {
    json: bool,
    /// That of the last event.
    cursor: Option<String>,
    /// The attempt whose output was printed last.
    last_fence: Option<u64>,
    /// The fences of the attempts that follow a wait, and have printed nothing yet.
    resumed: BTreeSet<u64>,
    /// Whether the last output has left a line of the terminal unfinished.
    has_open_line: bool,
}

impl Printer {
    fn print(&mut self, event: &LogEvent) -> Result<(), Failure> {
        self.cursor = Some(event.cursor.clone());
        if self.json {
            return stdout::print_line(&escaped_json(&json!(event).to_string()));
        }

        let LogEvent { queue, id, .. } = event;
        match event.kind.as_str() {
            "output" => return self.print_output(event),
            "attempt" if event.reason.as_deref() == Some("waited") => {
                self.resumed.insert(event.fence);
            }
            "gap" => {
                let amount = match event.skipped {
                    Some(count @ 1..) => counted(count as usize, "byte"),
                    _ => "a part".into(),
                };
                self.remark(&format!("({amount} of the output of {queue} {id} is missing)"));
            }
            "end" => {
                if let Some(state) = event.state.as_deref().filter(|state| *state != "done") {
                    self.remark(&format!("(the state of {id} is {})", task_state(state)));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn print_output(&mut self, event: &LogEvent) -> Result<(), Failure> {
        let LogEvent { queue, id, attempt, fence, .. } = event;
        if self.last_fence.replace(*fence) != Some(*fence) {
            let again = if self.resumed.remove(fence) { ", starts again after a wait" } else { "" };
            self.remark(&format!("({queue} {id}, attempt {attempt}{again})"));
        }

        let is_error = event.stream.as_deref() == Some("stderr");
        let on_terminal = if is_error { io::stderr().is_terminal() } else { stdout::is_terminal() };
        let mut data = event.data.as_ref().map(bytes).unwrap_or_default();
        if on_terminal {
            // An event never ends inside a character.
            data = EscapedStream::default().push(&data, true).into_bytes();
            self.has_open_line = !data.ends_with(b"\n");
        }

        if is_error {
            // If standard error is closed, nothing can be reported.
            let _ = io::stderr().write_all(&data);
            return Ok(());
        }
        stdout::write(&data).map(drop)
    }

    /// Writes a line of its own to standard error.
    fn remark(&mut self, text: &str) {
        if std::mem::take(&mut self.has_open_line) {
            let _ = io::stderr().write_all(b"\n");
        }
        warn(text, false);
    }
}
