//! `task add`, and the options that `task run` shares with it.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish};
use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::operations::GetQueue;
use knhk_mesh_gateway::queues::{Added, NewTask};
use serde_json::json;

use super::git::add::GitOptions;
use super::{budget, lines};
use crate::control::link::Link;
use crate::control::payloads::{self, MAX_PAYLOAD};
use crate::control::{batch, worker};
use crate::failure::{Code, Failure, Local};
use crate::flags::{InScope, QUEUE_SCOPE, duration, millis};
use crate::output::formatting::counted;
use crate::output::{eprint, stdout, warn};

/// The maximum size of a list in bytes, which the command holds in memory.
const MAX_LIST: usize = 2 << 30;

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct Add {
    /// The name of the queue, such as review
    queue: String,
    /// What to do; - reads standard input to its end
    #[arg(allow_negative_numbers = true, default_value = "-")]
    text: String,
    /// The id of the task; adding it again changes nothing. A list is a batch with this name, and
    /// has the ids ID-1, ID-2 and so on [default: a random one]
    #[arg(long)]
    id: Option<String>,
    /// Add a list: one task for each line that is not empty. --from and -0 imply it
    #[arg(long)]
    lines: bool,
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    git: GitOptions,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    at: InScope,
}

/// Where a list comes from.
#[derive(Debug, Args)]
pub(super) struct Source {
    /// Read the list from this file, and not from standard input
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// The items of the list end with NUL bytes, as with `find -print0`
    #[arg(short = '0', long)]
    null: bool,
}

/// What all tasks of a list have in common.
#[derive(Debug, Args)]
pub(super) struct Settings {
    /// An earlier task or batch of the queue that has to be done first; can be repeated
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    after: Vec<String>,
    /// How often a task is tried, from 1 to 100
    #[arg(long, value_name = "N", default_value_t = 3)]
    attempts: u32,
    /// How long one attempt may take, from 1s to 7d
    #[arg(long, value_name = "D", value_parser = duration, default_value = "30m")]
    limit: Duration,
    /// Tasks with a higher priority are taken first; it may be negative
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    priority: i32,
    /// Start no earlier than after this time, such as 10m
    #[arg(long = "in", value_name = "D", value_parser = duration)]
    delay: Option<Duration>,
    /// How much of the rate of `task throttle` each attempt takes, such as tokens [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    weight: Option<u32>,
}

impl Source {
    /// The file, unless the list is on standard input.
    pub(super) fn file(&self) -> Option<&Path> {
        self.from.as_deref().filter(|path| *path != Path::new("-"))
    }

    fn read(&self, max_bytes: usize) -> Result<Vec<u8>, Failure> {
        let mut input = Vec::new();
        let mut read =
            |from: &mut dyn Read| from.take(max_bytes as u64 + 1).read_to_end(&mut input);
        if let Some(path) = self.file() {
            File::open(path).and_then(|mut file| read(&mut file)).map_err(|error| {
                let message = format!("cannot read {}: {error}", path.display());
                Failure::new(Local::Input, &message, "--from takes a file with one task a line")
            })?;
        } else {
            if io::stdin().is_terminal() {
                eprint("(reading from the terminal; Ctrl-D ends the text)\n");
            }
            let help = "give the text as an argument, or a list with --from";
            read(&mut io::stdin().lock()).map_err(|why| Failure::new(Local::Input, &why, help))?;
        }
        if input.len() > max_bytes {
            let message =
                format!("the input has more than {max_bytes} bytes, so nothing was added");
            return Err(Failure::new(Code::TooLarge, &message, "divide the work into parts"));
        }
        Ok(input)
    }

    pub(super) fn list(&self, json: bool) -> Result<Vec<Vec<u8>>, Failure> {
        let bodies = lines::split(&self.read(MAX_LIST)?, self.null)?;
        // Trailing spaces are invisible, but may be part of a file name, so they are kept.
        let padded = bodies.iter().filter(|body| body.ends_with(b" ") && !self.null).count();
        if padded > 0 {
            let lines = counted(padded, "line");
            warn(&format!("warning: spaces at the end of {lines} are part of the body"), json);
        }
        Ok(bodies)
    }
}

impl Settings {
    /// A task for each body, without an id. Long bodies are stored.
    async fn tasks(
        &self,
        link: &Link,
        queue: &str,
        bodies: Vec<Vec<u8>>,
    ) -> Result<Vec<NewTask>, Failure> {
        let mut common = NewTask::default();
        common.after = batch::dependencies(link, queue, self.after.clone()).await?;
        (common.attempts, common.limit_ms) = (Some(self.attempts), Some(millis(self.limit)));
        common.weight = self.weight;
        (common.priority, common.delay_ms) = (self.priority, self.delay.map(millis));
        let mut tasks = Vec::with_capacity(bodies.len());
        for body in bodies {
            let mut task = common.clone();
            (task.body, task.body_file) = payloads::store(link, queue, Purpose::Body, body).await?;
            tasks.push(task);
        }
        Ok(tasks)
    }

    /// The name and the tasks of a batch. Fails if the queue has one of its ids with another body.
    pub(super) async fn batch(
        &self,
        link: &Link,
        queue: &str,
        chosen: Option<&str>,
        bodies: Vec<Vec<u8>>,
    ) -> Result<(String, Vec<NewTask>), Failure> {
        let name = chosen.map_or_else(batch::random_name, String::from);
        let mut tasks = self.tasks(link, queue, bodies).await?;
        for (index, task) in tasks.iter_mut().enumerate() {
            task.id = Some(batch::id(&name, index));
        }
        if chosen.is_some()
            && let differing = worker::check(link, queue, &tasks).await?
            && let Some(first) = differing.first()
        {
            let message = format!(
                "the queue has the batch {name} with another body in {}, first in {first}, so \
                 nothing was added",
                counted(differing.len(), "task"),
            );
            let help = "give the changed list another --id, or none; under the same --id, a list \
                        can only grow at its end";
            return Err(Failure::new(Code::Conflict, &message, help));
        }
        Ok((name, tasks))
    }
}

impl Add {
    /// clap parses `-0` as the text, since that may be a negative number. This turns it back into
    /// the flag.
    fn recognise_null(&mut self) {
        let mut options = std::env::args_os().take_while(|argument| argument != "--");
        if self.text == "-0" && options.any(|argument| argument == "-0") {
            (self.text, self.source.null) = ("-".into(), true);
        }
    }

    fn bodies(&self, json: bool) -> Result<Vec<Vec<u8>>, Failure> {
        let Add { text, source, .. } = self;
        if text != "-" && source.from.is_some() {
            let help = "leave out the text: each line of the file is the body of a task";
            return Err(Failure::new(Code::Usage, &"a text and --from exclude each other", help));
        }
        match (text.as_str(), self.lines) {
            ("-", true) => source.list(json),
            ("-", false) => match source.read(MAX_PAYLOAD)? {
                body if body.is_empty() => {
                    let help = "give the text as an argument, or '' for a task without one";
                    Err(Failure::new(Code::Usage, &"standard input is empty", help))
                }
                body => Ok(vec![body]),
            },
            (_, true) => {
                // `--lines "$(ls)"` may name one file too, so this cannot be refused.
                if !text.is_empty() && !text.contains(['\n', '\r']) {
                    let warning = format!(
                        "warning: {text} itself is the body of the only task; to add the lines of \
                         a file, use --from FILE"
                    );
                    warn(&warning, json);
                }
                lines::split(text.as_bytes(), source.null)
            }
            (_, false) => Ok(vec![text.clone().into_bytes()]),
        }
    }
}

pub(super) async fn run(mut add: Add, json: bool) -> Result<(), Failure> {
    add.recognise_null();
    add.lines |= add.source.null || add.source.from.is_some();
    let mut bodies = add.bodies(json)?;
    let link = Link::in_scope(&add.at)?;
    if add.git.git {
        // Nothing is sent for a queue that cannot be used.
        link.call_retrying(GetQueue::new(&add.queue)).await?;
        bodies = add.git.bodies(&link, &add.queue, &add.settings.after, bodies, json).await?;
    }
    match add.lines {
        true => list(&add, &link, bodies, json).await?,
        false => one(add, &link, bodies, json).await?,
    }
    budget::warn_if_short(&link, json).await;
    Ok(())
}

async fn one(add: Add, link: &Link, body: Vec<Vec<u8>>, json: bool) -> Result<(), Failure> {
    let mut tasks = add.settings.tasks(link, &add.queue, body).await?;
    tasks.iter_mut().for_each(|task| task.id.clone_from(&add.id));
    let report = |added: &Added| {
        if added.differs {
            let warning = format!(
                "not added: the queue has the id {} with another body, which stays; use another \
                 --id for the new one",
                added.id
            );
            warn(&warning, json);
        } else if !added.new && add.id.is_some() && !json {
            // A random id can be there already only if the request was repeated.
            eprint("not added, because the id is in the queue: 1 task\n");
        }
        stdout::print_line(&if json { json!(added).to_string() } else { added.id.clone() })
    };
    worker::add(link, &add.queue, tasks, |part| part.iter().try_for_each(report)).await
}

async fn list(add: &Add, link: &Link, bodies: Vec<Vec<u8>>, json: bool) -> Result<(), Failure> {
    let (name, tasks) = add.settings.batch(link, &add.queue, add.id.as_deref(), bodies).await?;
    let (count, mut all) = (tasks.len(), Vec::new());
    let bar = if count > 1 { ProgressBar::new(count as u64) } else { ProgressBar::hidden() };
    let bar = bar.with_finish(ProgressFinish::AndClear);
    let on_added = |part: Vec<Added>| {
        bar.inc(part.len() as u64);
        let ids: String = part.iter().flat_map(|added| [&added.id, "\n"]).collect();
        all.extend(part);
        if json { Ok(()) } else { bar.suspend(|| stdout::print(&ids)) }
    };
    let added = worker::add(link, &add.queue, tasks, on_added).await;
    bar.finish_and_clear();
    added.map_err(|mut why| {
        if !all.is_empty() {
            why.message += &format!("; the first {} of {count} tasks were added", all.len());
            why.help += &format!("; the same list with `--id {name}` adds only the rest");
        }
        why
    })?;
    if json {
        return stdout::print_line(&json!(all));
    }
    let old = all.iter().filter(|added| !added.new).count();
    if count == 0 {
        eprint("the list is empty, so nothing was added\n");
    } else if old > 0 && add.id.is_some() {
        eprint(&format!("not added, because the id is in the queue: {}\n", counted(old, "task")));
    } else if count > 1 && io::stderr().is_terminal() {
        eprint(&format!("added {count} tasks; `--after {name}` waits for all of them\n"));
    }
    Ok(())
}
