//! `task run`: adds a list as a batch, and prints its results in the order of the list.
//!
//! ```text
//!   list ─► add ─► the queue ─► collect ─► spool ─► print
//! ```
//!
//! The three steps run concurrently. Otherwise a slow task or a slow reader could leave results in
//! the queue until it evicts them.

mod collect;
mod progress;
mod spool;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;
use knhk_mesh_gateway::operations::GetQueue;
use knhk_mesh_gateway::queues::{Added, NewTask};
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::add::{Settings, Source};
use super::new_batch::NewBatch;
use super::outcome::{End, Outcome, Tally};
use super::questions::announce;
use super::read::{NO_LIMIT, progress_bar};
use super::records::Records;
use super::{budget, table};
use crate::commands::until_timeout;
use crate::control::link::Link;
use crate::control::retry::Retry;
use crate::control::{batch, worker};
use crate::failure::{Code, Failure, Local};
use crate::flags::{InScope, QUEUE_SCOPE, ScopeFlag};
use crate::output::formatting::counted;
use crate::output::stdout::{self, Reader};
use crate::output::terminal::escaped;
use crate::output::{eprint, warn};
use crate::process::{StopSignals, spawn_blocking};
use collect::Collector;
use spool::Spool;

/// The pause before a full queue is tried again.
const FULL_QUEUE_PAUSE: Duration = Duration::from_secs(1);
/// Results that are ready are joined into one write up to this size.
const MAX_WRITE_BYTES: usize = 64 << 10;
/// The most tasks of a resumed run, each of which takes a byte of memory.
const MAX_COUNT: i64 = 128 << 20;
/// Further forgotten tasks are only counted.
const MAX_FORGOTTEN_NAMED: u64 = 20;

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
#[command(mut_arg("timeout", |arg| arg.help(NO_LIMIT)))]
pub(crate) struct Run {
    /// The name of the queue, such as review
    queue: String,
    /// The name of the batch, whose tasks are ID-1, ID-2 and so on. Those that the queue has
    /// already do not run again [default: a random one, so that all lines run]
    #[arg(long)]
    id: Option<String>,
    /// Accepted because `task add` needs it
    #[arg(long, hide = true)]
    lines: bool,
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    settings: Settings,
    /// Resume this batch of an earlier run, without reading a list
    #[arg(long, value_name = "ID", requires = "count")]
    #[arg(conflicts_with_all = ["id", "Source", "Settings"])]
    resume: Option<String>,
    /// How many tasks that batch has
    #[arg(long, value_name = "N", requires = "resume")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=MAX_COUNT))]
    count: Option<u32>,
    /// Skip its first N tasks, whose results were printed before
    #[arg(long, value_name = "N", requires = "resume")]
    skip: Option<usize>,
    #[command(flatten)]
    at: InScope,
}

/// What the steps of a run share.
struct Job {
    link: Link,
    queue: String,
    batch: String,
    /// Those whose bodies are uploaded. Empty if the run is resumed.
    tasks: RefCell<Vec<NewTask>>,
    count: usize,
    json: bool,
    bar: ProgressBar,
    added: Cell<usize>,
    /// Notified when `added` grows.
    has_added: Notify,
    printed: Cell<usize>,
    is_full: Cell<bool>,
    is_writing: Cell<bool>,
    /// Why a result cannot be fetched.
    stalled: RefCell<Option<String>>,
    spool: RefCell<Spool>,
    spooled: Notify,
    tally: RefCell<Tally>,
}

pub(super) async fn run(run: Run, json: bool) -> Result<(), Failure> {
    // No signal has a handler yet, so Ctrl-C ends the process while it reads and checks the list.
    let bodies = if run.resume.is_some() { Records::new() } else { run.source.list()? };
    let link = Link::in_scope(&run.at)?.persistent().reporting_outages(!json);
    // A node that is down now is an error. Later, it is taken to be restarting.
    link.call_retrying(GetQueue::new(&run.queue)).await?;

    let new_count = bodies.count();
    let (batch, new) = match &run.resume {
        Some(batch) => (batch.clone(), None),
        None => {
            let (id, are_lines) = (run.id.as_deref(), run.source.has_lines());
            let new = run.settings.batch(&link, &run.queue, id, bodies, are_lines).await?;
            (new.name().to_owned(), Some(new))
        }
    };

    let count = run.count.map_or(new_count, |count| count as usize);
    let skipped = run.skip.unwrap_or(0);
    if skipped > count {
        let help = "--skip takes the number of tasks whose results were printed";
        return Err(Failure::new(Code::Usage, &"--skip is more than --count", help));
    }
    if count == 0 {
        warn("the list is empty, so nothing was run", json);
        return Ok(());
    }

    let job = Job {
        queue: run.queue.clone(),
        bar: if json { ProgressBar::hidden() } else { progress_bar(count as u64) },
        added: Cell::new(count - new_count),
        has_added: Notify::new(),
        printed: Cell::new(skipped),
        is_full: Cell::default(),
        is_writing: Cell::default(),
        stalled: RefCell::default(),
        spool: RefCell::default(),
        spooled: Notify::new(),
        tally: RefCell::default(),
        link,
        batch,
        tasks: RefCell::default(),
        count,
        json,
    };
    let ended = job.until_signal(new, run.id.is_some()).await;
    job.bar.finish_and_clear();
    run.conclude(&job, ended)
}

impl Job {
    async fn until_signal(&self, new: Option<NewBatch>, is_named: bool) -> Result<Reader, Failure> {
        let mut signals = StopSignals::listen()?;
        let is_own = |id: &str| batch::index(&self.batch, id).is_some();
        let fill = until_timeout(&self.link, async {
            tokio::try_join!(self.add(new, is_named), Collector::new(self).run()).map(drop)
        });
        tokio::select! {
            biased;
            _ = signals.next() => Err(Failure::interrupted()),
            printed = self.print() => printed,
            Err(why) = fill => Err(why),
            never = announce(&self.link, &self.bar, &self.queue, None, is_own, self.json) => {
                match never {}
            }
        }
    }

    async fn add(&self, mut new: Option<NewBatch>, is_named: bool) -> Result<(), Failure> {
        let (mut old, mut retry) = (0, Retry::forever());
        while let Some(new) = &mut new
            && self.added.get() < self.count
        {
            if self.added.get() == self.tasks.borrow().len() {
                match new.next_chunk(&self.link, &self.queue).await {
                    Ok(tasks) => self.tasks.borrow_mut().extend(tasks),
                    Err(why) if why.is_transient() => {
                        self.bar.set_message(escaped(&why.message));
                        retry.wait().await;
                    }
                    Err(why) => return Err(why),
                }
            }

            let told = |part: Vec<Added>| {
                old += part.iter().filter(|added| !added.new).count();
                self.added.set(self.added.get() + part.len());
                self.has_added.notify_one();
                self.is_full.set(false);
                Ok(())
            };
            let rest = self.tasks.borrow()[self.added.get()..].to_vec();
            match worker::add(&self.link, &self.queue, rest, told).await {
                Ok(()) => {}
                // The tasks of this run make room as they finish.
                Err(why) if why.is(Code::QuotaExceeded) && self.added.get() > 0 => {
                    self.is_full.set(true);
                    sleep(FULL_QUEUE_PAUSE).await;
                }
                Err(why) if why.is_transient() => {
                    self.bar.set_message(escaped(&why.message));
                    retry.wait().await;
                }
                Err(why) => return Err(why),
            }
        }
        budget::warn_if_short(&self.link, self.json).await;
        // A random id can be there already only if a request was repeated.
        if old > 0 && is_named {
            let text =
                format!("not run again, because the id is in the queue: {}", counted(old, "task"));
            self.bar.suspend(|| warn(&text, self.json));
        }
        Ok(())
    }

    fn forgotten(&self, index: usize) -> Outcome {
        let body = |task: &NewTask| table::payload(task.body.as_ref(), task.body_file.as_deref());
        let id = batch::id(&self.batch, index);
        Outcome::forgotten(&id, self.tasks.borrow().get(index).and_then(body), self.json)
    }

    /// Takes the next outcomes up to one with a remark. Returns their number, output and remark.
    fn next_outcomes(&self) -> Result<(usize, Vec<u8>, String), Failure> {
        let (mut spool, mut tally) = (self.spool.borrow_mut(), self.tally.borrow_mut());
        let (mut count, mut output, mut remark) = (0, Vec::new(), String::new());
        while output.len() < MAX_WRITE_BYTES
            && remark.is_empty()
            && let Some(outcome) = spool.take(self.printed.get() + count)?
        {
            count += 1;
            tally.add(outcome.end, 1);
            output.extend(outcome.output);
            if outcome.end != End::Forgotten || tally.of(End::Forgotten) <= MAX_FORGOTTEN_NAMED {
                remark = outcome.remark;
            }
        }
        Ok((count, output, remark))
    }

    async fn print(&self) -> Result<Reader, Failure> {
        while self.printed.get() < self.count {
            let (count, output, remark) = self.next_outcomes()?;
            if count == 0 {
                self.spooled.notified().await;
                continue;
            }
            let bar = if stdout::is_terminal() { self.bar.clone() } else { ProgressBar::hidden() };
            self.is_writing.set(!output.is_empty());
            let write = spawn_blocking(move || bar.suspend(|| stdout::write(&output)));
            if write.await.map_err(|why| Failure::new(Code::Output, &why, ""))?? == Reader::Gone {
                return Ok(Reader::Gone);
            }
            self.is_writing.set(false);
            self.printed.set(self.printed.get() + count);
            if !remark.is_empty() {
                self.bar.suspend(|| eprint(&remark));
            }
        }
        Ok(Reader::Present)
    }
}

/// A command line for a shell.
fn quoted(words: impl IntoIterator<Item = String>) -> String {
    let quote = |word: String| shlex::try_quote(&word).map(String::from).unwrap_or_default();
    words.into_iter().map(quote).collect::<Vec<_>>().join(" ")
}

impl Run {
    /// The command `task VERB` for the same queue and node.
    fn command(&self, verb: &str, options: &[&str]) -> String {
        let InScope { scope, connection } = &self.at;
        let path = |path: &Option<std::path::PathBuf>| Some(path.as_ref()?.display().to_string());
        let node_flags = [
            ("--scope", (*scope == ScopeFlag::Region).then(|| "region".into())),
            ("--control-socket", path(&connection.control_socket)),
            ("--data-dir", path(&connection.data_dir)),
            ("--node", (connection.number > 0).then(|| connection.number.to_string())),
        ];
        let node_flags =
            node_flags.into_iter().filter_map(|(flag, value)| Some([flag.into(), value?]));
        let start = ["knhk-mesh", "task", verb, &self.queue];
        quoted(start.iter().chain(options).map(ToString::to_string).chain(node_flags.flatten()))
    }

    /// The command that resumes a run without starting any task twice.
    fn resume_command(&self, job: &Job) -> String {
        if job.added.get() == job.count {
            let options = ["--resume", &job.batch, "--count", &job.count.to_string(), "-o", "json"];
            return self.command("run", &options[..if job.json { 6 } else { 4 }]);
        }
        let given = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
        let id = self.id.is_none().then(|| ["--id".into(), job.batch.clone()]);
        quoted(["knhk-mesh".into()].into_iter().chain(given).chain(id.into_iter().flatten()))
    }

    fn how_to_resume(&self, job: &Job) -> String {
        let (added, printed, count) = (job.added.get(), job.printed.get(), job.count);
        let mut text = if added == count {
            "the tasks stay in the queue. To resume, and print all results from the first:".into()
        } else {
            let input = if self.source.file().is_some() { "" } else { " on standard input" };
            format!("{added} of {count} tasks were added. To resume, with the same list{input}:")
        };
        text += &format!("\n    {}", self.resume_command(job));
        // Nobody knows how much of an interrupted write has arrived.
        if added == count && printed > 0 && !job.is_writing.get() {
            text += &format!("\n  With --skip {printed}, it skips what was printed.");
        }
        let cancel = self.command("cancel", &["--batch", &job.batch]);
        format!("{text}\n  To cancel the rest:\n    {cancel}")
    }

    fn conclude(&self, job: &Job, ended: Result<Reader, Failure>) -> Result<(), Failure> {
        let resume = self.resume_command(job);
        let with_advice = |mut why: Failure| {
            let separator = if why.help.is_empty() { "" } else { "; " };
            why.help += &format!("{separator}{}", self.how_to_resume(job));
            why.with_details([("resume".into(), resume.clone().into())].into_iter().collect())
        };
        match ended {
            Ok(reader) => {
                if reader == Reader::Gone && !job.json {
                    eprint(&format!("nobody reads the results; {}\n", self.how_to_resume(job)));
                }
                let retry = self.command("retry", &["--batch", &job.batch]);
                let retry = format!("to try the failed ones again:\n    {retry} &&\n    {resume}");
                job.tally.borrow().verdict(&job.queue, &retry)
            }
            Err(why) if why.is(Local::Interrupted) => {
                let message =
                    format!("interrupted after {} of {} tasks", job.printed.get(), job.count);
                let told = with_advice(Failure::new(Local::Interrupted, &message, ""));
                // Otherwise nothing is printed after a signal.
                match job.json {
                    true => eprint(&format!("{}\n", json!({ "error": told.to_json() }))),
                    false => eprint(&format!("{message}; {}\n", told.help)),
                }
                Err(why)
            }
            Err(why) if why.is(Code::Conflict) => Err(why),
            Err(why) if job.added.get() == 0 && !why.is(Local::Timeout) => Err(why),
            Err(why) => Err(with_advice(why)),
        }
    }
}
