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

use super::budget;
use super::git::add::GitOptions;
use super::lines::Splitter;
use super::new_batch::NewBatch;
use super::records::Records;
use crate::commands::decoded;
use crate::control::link::Link;
use crate::control::payloads::{self, MAX_PAYLOAD};
use crate::control::{batch, worker};
use crate::failure::{Code, Failure, Local};
use crate::flags::{InScope, QUEUE_SCOPE, duration, millis};
use crate::output::formatting::counted;
use crate::output::{eprint, stdout};

/// The maximum size of a list in bytes. It keeps an endless input from filling the disk.
const MAX_LIST: usize = 2 << 30;
/// How much is read or printed at a time.
const CHUNK_BYTES: usize = 64 << 10;

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct Add {
    /// The name of the queue, such as review
    queue: String,
    /// What to do; - reads standard input to its end
    #[arg(allow_negative_numbers = true, default_value = "-")]
    text: String,
    /// The id of the task; adding it again changes nothing, and another body is refused. A list is
    /// a batch with this name, and has the ids ID-1, ID-2 and so on [default: a random one]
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
    /// Tasks of the queue with the same key run one at a time, the oldest first
    #[arg(long, value_name = "TEXT")]
    key: Option<String>,
}

impl Source {
    /// The file, unless the list is on standard input.
    pub(super) fn file(&self) -> Option<&Path> {
        self.from.as_deref().filter(|path| *path != Path::new("-"))
    }

    pub(super) const fn has_lines(&self) -> bool {
        !self.null
    }

    fn unreadable(&self, error: &io::Error) -> Failure {
        if error.kind() == io::ErrorKind::InvalidData {
            let message = format!("{error}, so nothing was added");
            return Failure::new(Code::Usage, &message, "save it as UTF-8");
        }

        let Some(path) = self.file() else {
            let help = "give the text as an argument, or a list with --from";
            return Failure::new(Local::Input, error, help);
        };
        let message = format!("cannot read {}: {error}", path.display());
        Failure::new(Local::Input, &message, "--from takes a file with one task a line")
    }

    fn open(&self) -> Result<Box<dyn Read>, Failure> {
        if let Some(path) = self.file() {
            return Ok(Box::new(File::open(path).map_err(|error| self.unreadable(&error))?));
        }
        if io::stdin().is_terminal() {
            eprint("(reading from the terminal; Ctrl-D ends the text)\n");
        }
        Ok(Box::new(io::stdin()))
    }

    fn read(
        &self,
        mut input: impl Read,
        max_bytes: usize,
        mut on_chunk: impl FnMut(&[u8]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut total = 0;
        loop {
            let length = match input.read(&mut buffer) {
                Ok(0) => return Ok(()),
                Ok(length) => length,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(self.unreadable(&error)),
            };

            total += length;
            if total > max_bytes {
                let message =
                    format!("the input has more than {max_bytes} bytes, so nothing was added");
                return Err(Failure::new(Code::TooLarge, &message, "divide the work into parts"));
            }
            on_chunk(&buffer[..length])?;
        }
    }

    pub(super) fn list(&self) -> Result<Records, Failure> {
        let mut splitter = Splitter::new(self.null);
        let text = decoded(self.open()?, MAX_LIST as u64).map_err(|why| self.unreadable(&why))?;
        self.read(text, MAX_LIST, |chunk| splitter.push(chunk))?;
        splitter.finish()
    }
}

impl Settings {
    /// A task without an id and a body.
    async fn task(&self, link: &Link, queue: &str) -> Result<NewTask, Failure> {
        let mut common = NewTask::default();
        common.after = batch::dependencies(link, queue, self.after.clone()).await?;
        (common.attempts, common.limit_ms) = (Some(self.attempts), Some(millis(self.limit)));
        common.weight = self.weight;
        common.key.clone_from(&self.key);
        (common.priority, common.delay_ms) = (self.priority, self.delay.map(millis));
        Ok(common)
    }

    /// Does all that can refuse a list because of one line, and adds nothing. If the bodies
    /// `are_lines`, `work` gives each its newline back.
    pub(super) async fn batch(
        &self,
        link: &Link,
        queue: &str,
        chosen: Option<&str>,
        bodies: Records,
        are_lines: bool,
    ) -> Result<NewBatch, Failure> {
        let mut common = self.task(link, queue).await?;
        common.line = are_lines;
        NewBatch::prepare(link, queue, chosen, common, bodies).await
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

    /// The body of a single task.
    fn body(&self) -> Result<Vec<u8>, Failure> {
        if self.text != "-" {
            return Ok(self.text.clone().into_bytes());
        }

        let mut body = Vec::new();
        self.source.read(self.source.open()?, MAX_PAYLOAD, |chunk| {
            body.extend_from_slice(chunk);
            Ok(())
        })?;
        if body.is_empty() {
            let help = "give the text as an argument, or '' for a task without one";
            return Err(Failure::new(Code::Usage, &"standard input is empty", help));
        }
        Ok(body)
    }

    /// The bodies of a list.
    fn bodies(&self) -> Result<Records, Failure> {
        let Add { text, source, .. } = self;
        if text == "-" {
            return source.list();
        }
        if source.from.is_some() {
            let help = "leave out the text: each line of the file is the body of a task";
            return Err(Failure::new(Code::Usage, &"a text and --from cannot be combined", help));
        }

        // This may mean the lines of the file, or a list with only its name.
        if Path::new(text).is_file() {
            let message = format!("{text} is the name of a file, so nothing was added");
            let help = "use --from FILE for its lines, or give a list of names on standard input";
            return Err(Failure::new(Code::Usage, &message, help));
        }

        let mut splitter = Splitter::new(source.null);
        splitter.push(text.as_bytes())?;
        splitter.finish()
    }

    /// The body of a git task for each prompt.
    async fn git_bodies(
        &self,
        link: &Link,
        prompts: Vec<Vec<u8>>,
        json: bool,
    ) -> Result<Vec<Vec<u8>>, Failure> {
        // Nothing is sent for a queue that cannot be used.
        link.call_retrying(GetQueue::new(&self.queue)).await?;
        self.git.bodies(link, &self.queue, &self.settings.after, prompts, json).await
    }
}

pub(super) async fn run(mut add: Add, json: bool) -> Result<(), Failure> {
    add.recognise_null();
    if add.lines || add.source.null || add.source.from.is_some() {
        list(&add, json).await
    } else {
        one(&add, json).await
    }
}

async fn one(add: &Add, json: bool) -> Result<(), Failure> {
    let mut body = add.body()?;
    let link = Link::in_scope(&add.at)?;
    if add.git.git {
        body = add.git_bodies(&link, vec![body], json).await?.concat();
    }

    let mut task = add.settings.task(&link, &add.queue).await?;
    task.id.clone_from(&add.id);
    (task.body, task.body_file) = payloads::store(&link, &add.queue, Purpose::Body, body).await?;

    let report = |added: &Added| {
        if !added.new && add.id.is_some() && !json {
            // A random id can be there already only if the request was repeated.
            eprint("not added, because the id is in the queue: 1 task\n");
        }
        stdout::print_line(&if json { json!(added).to_string() } else { added.id.clone() })
    };
    worker::add(&link, &add.queue, [task], |part| part.iter().try_for_each(report)).await?;
    budget::warn_if_short(&link, json).await;
    Ok(())
}

async fn list(add: &Add, json: bool) -> Result<(), Failure> {
    let mut bodies = add.bodies()?;
    let link = Link::in_scope(&add.at)?;
    if add.git.git {
        let prompts = bodies.read()?.collect::<Result<Vec<_>, _>>()?;
        bodies = Records::new();
        for body in add.git_bodies(&link, prompts, json).await? {
            bodies.push(&body)?;
        }
    }

    let count = bodies.count();
    let are_lines = add.source.has_lines();
    let mut batch =
        add.settings.batch(&link, &add.queue, add.id.as_deref(), bodies, are_lines).await?;
    let mut report = Report::new(count, json);
    let sent = send(&link, &add.queue, &mut batch, &mut report).await;
    report.bar.finish_and_clear();

    let name = batch.name();
    if let Err(mut why) = sent {
        if report.added > 0 {
            why.message += &format!("; the first {} of {count} tasks were added", report.added);
            why.help += &format!("; the same list with `--id {name}` adds only the rest");
        }
        return Err(why);
    }

    if let Some(objects) = report.objects {
        print_array(objects)?;
    } else if count == 0 {
        eprint("the list is empty, so nothing was added\n");
    } else if report.known > 0 && add.id.is_some() {
        let known = counted(report.known, "task");
        eprint(&format!("not added, because the id is in the queue: {known}\n"));
    } else if count > 1 && io::stderr().is_terminal() {
        eprint(&format!("added {count} tasks; `--after {name}` waits for all of them\n"));
    }
    budget::warn_if_short(&link, json).await;
    Ok(())
}

async fn send(
    link: &Link,
    queue: &str,
    batch: &mut NewBatch,
    report: &mut Report,
) -> Result<(), Failure> {
    loop {
        let tasks = batch.next_chunk(link, queue).await?;
        if tasks.is_empty() {
            return Ok(());
        }
        worker::add(link, queue, tasks, |part| report.note(&part)).await?;
    }
}

/// Prints and counts the tasks of a list as they are added.
struct Report {
    bar: ProgressBar,
    added: usize,
    /// How many of them the queue had before.
    known: usize,
    /// The output in JSON. It waits, because a command that fails prints only its error.
    objects: Option<Records>,
}

impl Report {
    fn new(count: usize, json: bool) -> Self {
        let bar = if count > 1 { ProgressBar::new(count as u64) } else { ProgressBar::hidden() };
        let bar = bar.with_finish(ProgressFinish::AndClear);
        Report { bar, added: 0, known: 0, objects: json.then(Records::new) }
    }

    fn note(&mut self, part: &[Added]) -> Result<(), Failure> {
        self.bar.inc(part.len() as u64);
        self.added += part.len();
        self.known += part.iter().filter(|added| !added.new).count();

        let Some(objects) = &mut self.objects else {
            let ids: String = part.iter().flat_map(|added| [added.id.as_str(), "\n"]).collect();
            return self.bar.suspend(|| stdout::print(&ids));
        };
        for added in part {
            objects.push(json!(added).to_string().as_bytes())?;
        }
        Ok(())
    }
}

fn print_array(mut objects: Records) -> Result<(), Failure> {
    let mut text = String::from("[");
    for (index, object) in objects.read()?.enumerate() {
        if index > 0 {
            text.push(',');
        }
        text.push_str(&String::from_utf8_lossy(&object?));

        if text.len() >= CHUNK_BYTES {
            stdout::print(&text)?;
            text.clear();
        }
    }
    stdout::print(&format!("{text}]\n"))
}
