//! `task logs`.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;
use knhk_mesh_gateway::logs::{Chunk, Log};
use knhk_mesh_gateway::operations::{GetLog, GetTask, WaitForLog};
use knhk_mesh_gateway::tasks::{PastAttempt, Task};
use serde_json::json;
use tokio::time::sleep;

use super::log_tree;
use super::outcome::End;
use super::waiting::{self, POLL_INTERVAL};
use crate::commands::until_timeout;
use crate::control::link::Link;
use crate::failure::{Code, Failure};
use crate::flags::{InScope, QUEUE_SCOPE};
use crate::output::formatting::{bytes, counted, task_state};
use crate::output::terminal::{EscapedStream, escaped_json};
use crate::output::{stdout, warn};

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct Logs {
    /// The name of the queue
    queue: String,
    /// The id of the task
    id: String,
    /// Wait for further output, also of later attempts, until the task is finished or --timeout is
    /// over
    #[arg(short, long)]
    follow: bool,
    /// Only this attempt, as `task show` numbers them [default: the last one]
    #[arg(long, value_name = "N")]
    attempt: Option<u32>,
    /// Only the attempt with this fence, since numbers repeat after a stop or a `task retry`
    #[arg(long, value_name = "N", conflicts_with = "attempt")]
    fence: Option<u64>,
    /// All attempts from the first one, with those of all subtasks; implies --follow
    #[arg(long, conflicts_with_all = ["attempt", "fence"])]
    tree: bool,
    #[command(flatten)]
    at: InScope,
}

/// The read position in the standard output or standard error of an attempt.
#[derive(Default)]
struct Stream {
    offset: u64,
    text: EscapedStream,
}

impl Stream {
    /// Moves past a chunk, and returns what to write.
    fn advance(&mut self, chunk: &Chunk, on_terminal: bool, ended: bool) -> Vec<u8> {
        let data = bytes(&chunk.data);
        self.offset = self.offset.max(chunk.offset.saturating_add(data.len() as u64));
        if !on_terminal {
            return data;
        }
        self.text.push(&data, ended).into_bytes()
    }
}

/// Reads the output of one task.
struct Reader {
    link: Link,
    /// QUEUE/ID.
    path: String,
    json: bool,
}

impl Reader {
    fn request(&self, fence: u64, [out, err]: &[Stream; 2]) -> GetLog {
        GetLog::new(self.path.as_str()).fence(fence).stdout(out.offset).stderr(err.offset)
    }

    async fn task(&self) -> Result<Task, Failure> {
        self.link
            .call_until_answered(&ProgressBar::hidden(), GetTask::new(self.path.as_str()))
            .await
    }

    fn print(&self, log: &Log, [out, err]: &mut [Stream; 2]) -> Result<(), Failure> {
        let both = [("output", &log.stdout, out.offset), ("error", &log.stderr, err.offset)];
        for (name, chunk, asked) in both {
            if chunk.offset > asked && !self.json {
                let lost = counted((chunk.offset - asked) as usize, "byte");
                warn(&format!("({lost} of standard {name} are no longer kept)"), false);
            }
        }
        let output = out.advance(&log.stdout, stdout::is_terminal(), log.ended);
        let errors = err.advance(&log.stderr, io::stderr().is_terminal(), log.ended);
        if self.json {
            return stdout::print_line(&escaped_json(&json!(log).to_string()));
        }
        stdout::write(&output)?;
        // If standard error is closed, nothing can be reported.
        let _ = io::stderr().write_all(&errors);
        Ok(())
    }

    /// Prints an attempt until it has ended.
    async fn follow_attempt(&self, fence: u64) -> Result<(), Failure> {
        let (mut streams, mut has_warned) = (<[Stream; 2]>::default(), false);
        loop {
            let read = self.request(fence, &streams);
            let wait = WaitForLog::new(&read.task).fence(fence);
            let wait = wait.stdout(read.stdout).stderr(read.stderr);
            match waiting::long_poll(&self.link, &ProgressBar::hidden(), wait).await {
                Ok(log) => {
                    if log.ended
                        || [&log.stdout, &log.stderr]
                            .iter()
                            .any(|chunk| !bytes(&chunk.data).is_empty())
                    {
                        self.print(&log, &mut streams)?;
                    }
                    if log.ended {
                        return Ok(());
                    }
                }
                // The node of the worker is away, or has no output of an attempt that is over.
                Err(why) if why.is_any(&[Code::Unavailable, Code::NotFound]) => {
                    let task = self.task().await?;
                    if !std::mem::replace(&mut has_warned, true) {
                        warn(&format!("({why})"), self.json);
                    }
                    if task.fence != fence || task.state != "held" {
                        return Ok(());
                    }
                    sleep(POLL_INTERVAL).await;
                }
                Err(why) => return Err(why),
            }
        }
    }

    /// Prints the last attempt, and all that follow it.
    async fn follow_task(&self, mut task: Task) -> Result<(), Failure> {
        let (mut printed, mut is_first) = (task.fence.saturating_sub(1), true);
        if task.fence == 0 && task.state == "waiting" && io::stderr().is_terminal() && !self.json {
            warn("(waiting for the first attempt)", false);
        }
        loop {
            let fences = task.history.iter().map(|attempt| attempt.fence).chain([task.fence]);
            if let Some(fence) = fences.filter(|fence| *fence > printed).min() {
                let attempt = task.history.iter().find(|attempt| attempt.fence == fence);
                if !std::mem::take(&mut is_first) && !self.json {
                    let named = attempt
                        .map(|attempt| format!("attempt {} at {}", attempt.number, attempt.worker));
                    warn(&format!("({})", named.as_deref().unwrap_or("next attempt")), false);
                }
                self.follow_attempt(fence).await?;
                printed = fence;
                task = self.task().await?;
            } else if End::of(&task) == End::Unfinished {
                let bar = ProgressBar::hidden();
                task = waiting::task(&self.link, &bar, &self.path, Some(printed)).await?;
            } else {
                if task.state != "done" && !self.json {
                    warn(
                        &format!("(the state of {} is {})", task.id, task_state(&task.state)),
                        false,
                    );
                }
                return Ok(());
            }
        }
    }
}

pub(super) async fn run(logs: Logs, json: bool) -> Result<(), Failure> {
    let Logs { queue, id, follow, attempt, fence, tree, at } = logs;
    // The node may wait that long for the worker's node, before it reports why there is no output.
    let link = Link::in_scope(&at)?.persistent().with_extra_timeout(Duration::from_secs(10));
    let limit = Link::in_scope(&at)?;
    let reader = Reader { link, path: format!("{queue}/{id}"), json };
    let task = reader.link.call_retrying(GetTask::new(reader.path.as_str())).await?;
    let is_chosen = |past: &&PastAttempt| Some(past.number) == attempt || Some(past.fence) == fence;
    let chosen = task.history.iter().rfind(is_chosen).map(|attempt| attempt.fence);
    if chosen.is_none() && (attempt.is_some() || fence.is_some()) {
        let help = format!("`knhk-mesh task show {queue} {id}` lists its attempts");
        return Err(Failure::new(Code::NotFound, &format!("{id} has no such attempt"), &help));
    }
    if !follow && !tree {
        let mut streams = <[Stream; 2]>::default();
        let log = reader.link.call_retrying(reader.request(chosen.unwrap_or(0), &streams)).await?;
        if log.fence == 0 && !json {
            warn(&format!("({id} is {}, and has had no attempt)", task_state(&task.state)), false);
        }
        return reader.print(&log, &mut streams);
    }
    until_timeout(&limit, async {
        tokio::select! {
            () = stdout::reader_gone() => Ok(()),
            result = async {
                match chosen {
                    Some(fence) => reader.follow_attempt(fence).await,
                    None if tree => log_tree::follow(&reader.link, &reader.path, json).await,
                    None => reader.follow_task(task).await,
                }
            } => result,
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use knhk_mesh_gateway::Data;

    use super::*;

    #[test]
    fn a_terminal_gets_whole_characters_and_no_control_characters() {
        let (text, mut stream, mut shown) =
            ("é\u{1b}[2J🦀\n".as_bytes(), Stream::default(), vec![]);
        for (offset, byte) in text.chunks(1).enumerate() {
            let chunk = json!({ "offset": offset, "data": Data::from(byte) });
            shown.extend(stream.advance(&serde_json::from_value(chunk).unwrap(), true, false));
        }
        assert_eq!(shown, "é\\u{1b}[2J🦀\n".as_bytes());
        assert_eq!(stream.offset, text.len() as u64);
    }
}
