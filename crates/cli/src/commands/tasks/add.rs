//! `task add`.

use std::io::{self, IsTerminal, Read};
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish};
use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::queues::{Added, NewTask};

use super::SCOPE;
use crate::control::link::Link;
use crate::control::payloads::{self, MAX_PAYLOAD};
use crate::control::worker;
use crate::failure::{Code, Failure, Local};
use crate::flags::{InScope, duration, millis};
use crate::output::words::counted;
use crate::output::{eprint, stdout};

/// The most bytes that are read for `--lines`. No queue has room for more.
const MAX_LINES: usize = 128 << 20;

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(SCOPE)))]
pub(crate) struct Add {
    /// The name of the queue, such as review
    queue: String,
    /// What to do; - reads standard input to its end
    #[arg(allow_negative_numbers = true, default_value = "-")]
    text: String,
    /// The id of the task; adding it again changes nothing. With --lines, the ids are ID-1, ID-2
    /// and so on [default: a random one]
    #[arg(long)]
    id: Option<String>,
    /// An earlier task of the queue that has to be done first; can be repeated
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    after: Vec<String>,
    /// How often the task is tried, from 1 to 100
    #[arg(long, value_name = "N", default_value_t = 3)]
    attempts: u32,
    /// How long one attempt may take, from 1s to 7d
    #[arg(long, value_name = "D", value_parser = duration, default_value = "30m")]
    limit: Duration,
    /// Add one task for each line that is not empty
    #[arg(long)]
    lines: bool,
    #[command(flatten)]
    at: InScope,
}

impl Add {
    fn input(&self) -> Result<Vec<u8>, Failure> {
        if self.text != "-" {
            return Ok(self.text.clone().into_bytes());
        }
        if io::stdin().is_terminal() {
            eprint("(reading from the terminal; Ctrl-D ends the text)\n");
        }
        let (mut input, most) = (Vec::new(), if self.lines { MAX_LINES } else { MAX_PAYLOAD });
        let read = io::stdin().lock().take(most as u64 + 1).read_to_end(&mut input);
        read.map_err(|error| Failure::new(Local::Input, &error, "give the text as an argument"))?;
        if input.len() > most {
            let message = format!("the input has more than {most} bytes, so nothing was added");
            return Err(Failure::new(Code::TooLarge, &message, "divide the work into parts"));
        }
        Ok(input)
    }
}

pub(super) async fn run(add: Add, json: bool) -> Result<(), Failure> {
    let input = add.input()?;
    let link = Link::in_scope(&add.at)?;
    let lines = input.split(|byte| *byte == b'\n').map(|it| it.strip_suffix(b"\r").unwrap_or(it));
    let bodies = match add.lines {
        true => lines.filter(|line| !line.trim_ascii().is_empty()).collect(),
        false => vec![&input[..]],
    };
    if input.is_empty() && add.text == "-" && !add.lines {
        let help = "give the text as an argument, or '' for a task without one";
        return Err(Failure::new(Code::Usage, &"standard input is empty", help));
    }
    let mut tasks = Vec::new();
    for (body, number) in bodies.into_iter().zip(1..) {
        let mut task = NewTask::default();
        let stored = payloads::store(&link, &add.queue, Purpose::Body, body.to_vec());
        (task.body, task.body_file) = stored.await?;
        task.id = add.id.clone().map(|id| if add.lines { format!("{id}-{number}") } else { id });
        task.after.clone_from(&add.after);
        (task.attempts, task.limit_ms) = (Some(add.attempts), Some(millis(add.limit)));
        tasks.push(task);
    }
    let (count, mut all) = (tasks.len(), Vec::new());
    let bar = if count > 1 { ProgressBar::new(count as u64) } else { ProgressBar::hidden() };
    let bar = bar.with_finish(ProgressFinish::AndClear);
    let told = |part: Vec<Added>| {
        bar.inc(part.len() as u64);
        let ids = String::from_iter(part.iter().flat_map(|added| [&added.id, "\n"]));
        all.extend(part);
        if json { Ok(()) } else { bar.suspend(|| stdout::print(&ids)) }
    };
    let added = worker::add(&link, &add.queue, tasks, told).await;
    bar.finish_and_clear();
    added.map_err(|mut why| {
        if !all.is_empty() {
            why.message += &format!("; the first {} of {count} tasks were added", all.len());
        }
        why
    })?;
    // A random id can be there already only if the request was repeated.
    let old = all.iter().filter(|added| !added.new).count();
    if old > 0 && add.id.is_some() && !json {
        eprint(&format!("not added, because the id is in the queue: {}\n", counted(old, "task")));
    }
    match &all[..] {
        _ if !json => Ok(()),
        [one] if !add.lines => stdout::print_line(&serde_json::json!(one)),
        all => stdout::print_line(&serde_json::json!(all)),
    }
}
