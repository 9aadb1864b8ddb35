//! `task results`: the results that a queue has now, or all as they come.

use std::collections::VecDeque;

use clap::Args;
use indicatif::ProgressBar;
use knhk_mesh_gateway::operations::{GetQueue, ListResults};
use knhk_mesh_gateway::tasks::Task;

use super::outcome::{End, MAX_CONCURRENT_FETCHES, Outcome, Tally, fetch, fetched};
use super::waiting::LONG_POLL;
use crate::commands::until_timeout;
use crate::control::batch;
use crate::control::link::Link;
use crate::control::queues::{Pages, total};
use crate::failure::{Code, Failure};
use crate::flags::{InScope, QUEUE_SCOPE};
use crate::output::eprint;
use crate::output::stdout::{self, Reader};

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct Results {
    /// The name of the queue
    queue: String,
    /// Only the tasks NAME-1, NAME-2 and so on
    #[arg(long, value_name = "NAME")]
    batch: Option<String>,
    /// Wait for the results of unfinished tasks too, until --timeout is over
    #[arg(short, long)]
    follow: bool,
    /// Print them in the order in which they finish; implies --follow
    #[arg(long)]
    as_finished: bool,
    #[command(flatten)]
    at: InScope,
}

/// Prints the results of a queue or a batch, and counts them.
struct Printer<'a> {
    link: Link,
    options: &'a Results,
    json: bool,
    tally: Tally,
    /// The highest number in an id of the batch.
    batch_size: u64,
}

impl Printer<'_> {
    /// Keeps the tasks of the batch, and fails if they are not in the order of their ids.
    fn select(&mut self, tasks: &mut Vec<Task>) -> Result<(), Failure> {
        let Results { queue, batch: Some(batch), as_finished, .. } = self.options else {
            return Ok(());
        };
        tasks.retain(|task| batch::is_member(batch, task));
        for index in tasks.iter().filter_map(|task| batch::index(batch, &task.id)) {
            if self.batch_size > index as u64 && !as_finished {
                let id = batch::id(batch, index);
                let message = format!("{id} was added after later tasks of its batch");
                let help =
                    format!("`task run {queue} --resume {batch} --count N` prints them in order");
                return Err(Failure::new(Code::Conflict, &message, &help));
            }
            self.batch_size = self.batch_size.max(index as u64 + 1);
        }
        Ok(())
    }

    async fn print(&mut self, mut tasks: Vec<Task>) -> Result<Reader, Failure> {
        self.select(&mut tasks)?;
        let (mut tasks, mut ahead) = (tasks.into_iter(), VecDeque::new());
        loop {
            let next = tasks.by_ref().take(MAX_CONCURRENT_FETCHES - ahead.len());
            ahead.extend(next.map(|task| (fetch(&self.link, &task, self.json), task)));
            let Some((fetching, task)) = ahead.pop_front() else { return Ok(Reader::Present) };
            let outcome = Outcome::new(task, fetched(fetching).await, self.json);
            self.tally.add(outcome.end, 1);
            // A queue that has just been filled would name all its tasks.
            if outcome.end != End::Unfinished {
                eprint(&outcome.remark);
            }
            if stdout::write(&outcome.output)? == Reader::Gone {
                return Ok(Reader::Gone);
            }
        }
    }

    /// Prints what the queue has now. Returns how many tasks are missing, or `None` if nobody reads
    /// the output.
    async fn list(&mut self) -> Result<Option<u64>, Failure> {
        let queue = &self.options.queue;
        let mut counts = self.link.call_retrying(GetQueue::new(queue)).await?;
        let mut pages =
            Pages::new(&self.link, queue, None).for_batch(self.options.batch.as_deref());
        while let Some(tasks) = pages.next().await? {
            if self.print(tasks).await? == Reader::Gone {
                return Ok(None);
            }
        }

        let mut expected = total(&counts) + counts.forgotten;
        if let Some(batch) = &self.options.batch {
            let of_batch = GetQueue::new(queue).forgotten_in(batch.clone());
            counts = self.link.call_retrying(of_batch).await?;
            expected = self.batch_size.max(counts.forgotten_up_to);
        }

        let expected = expected.max(self.tally.of(End::Done) + counts.forgotten_failed);
        Ok(Some(expected.saturating_sub(self.tally.total())))
    }

    /// Does the same, until no task is unfinished.
    async fn follow(&mut self) -> Result<Option<u64>, Failure> {
        let Results { queue, batch, as_finished, .. } = self.options;
        // A node that is down now is an error. Later, it is taken to be restarting.
        self.link.call_retrying(GetQueue::new(queue)).await?;
        let link = self.link.with_extra_timeout(LONG_POLL).reporting_outages(!self.json);
        let mut request = ListResults::new(queue).batch(batch.clone()).as_finished(*as_finished);
        request.bodies = self.json;
        loop {
            let page = link.call_until_answered(&ProgressBar::hidden(), request.clone()).await?;
            request.after = Some(page.next);
            let tasks = page.results.into_iter().map(|finished| finished.task).collect();
            if self.print(tasks).await? == Reader::Gone {
                return Ok(None);
            } else if page.last {
                return Ok(Some(page.missed));
            }
        }
    }
}

pub(super) async fn run(options: Results, json: bool) -> Result<(), Failure> {
    let Results { queue, batch, follow, as_finished, at } = &options;
    let link = Link::in_scope(at)?.persistent().preferring_inline();
    let tally = Tally::default();
    let mut printer = Printer { link: link.clone(), options: &options, json, tally, batch_size: 0 };
    let mut missed = None;
    if *follow || *as_finished {
        until_timeout(&link, async { printer.follow().await.map(|last| missed = last) }).await?;
    } else {
        missed = printer.list().await?;
    }
    let Some(missed) = missed else { return Ok(()) };

    let mut tally = printer.tally;
    tally.add(End::Forgotten, missed);
    if tally.total() == 0 {
        let of = batch.as_ref().map(|name| format!(" of the batch {name}")).unwrap_or_default();
        let help = "`knhk-mesh task list` shows the queues; finished tasks are forgotten seven \
                    days after their job has ended, or when `knhk-mesh task budget` is used up";
        let message = format!("the queue {queue} has no tasks{of}");
        return Err(Failure::new(Code::NotFound, &message, help));
    }
    tally.verdict(queue, &format!("`knhk-mesh task retry {queue} --all` tries them again"))
}
