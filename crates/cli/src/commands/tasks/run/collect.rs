//! Finds the finished tasks of a run, in any order, and puts their outcomes into the spool.
//!
//! It follows the stream of results. If that ends without all tasks, a cursor scans the batch
//! once, by task number. The unfinished tasks behind it are polled, by pages where their numbers
//! are close. The cursor pauses while a window of them is open.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use knhk_mesh_gateway::operations::{GetQueue, GetTask, ListResults, ListTasks};
use knhk_mesh_gateway::tasks::Task;
use tokio::time::{sleep, timeout};

use super::super::outcome::{End, MAX_CONCURRENT_FETCHES, Outcome, fetch, fetched};
use super::super::waiting::{DISPLAY_INTERVAL, POLL_INTERVAL};
use super::Job;
use super::progress::Progress;
use crate::control::batch;
use crate::control::queues::PAGE_SIZE;
use crate::failure::{Code, Failure};
use crate::flags::millis;

/// The cursor pauses at this many unfinished tasks, not counting held ones.
const WINDOW: usize = 128;
/// Tasks are re-read when the queue's counts change, and at this interval, because changes can
/// cancel out.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// How long to retry a long result whose node is unavailable.
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);

/// A task whose outcome is not known yet.
struct OpenTask {
    index: usize,
    /// When fetching its result first failed.
    unreadable_since: Option<Instant>,
}

pub(super) struct Collector<'a> {
    job: &'a Job,
    /// The number of the last task that was passed.
    cursor: u64,
    /// How many tasks had been added when the cursor was last at the start of the queue.
    covered: usize,
    /// For each task of the run, whether the cursor has passed it.
    seen: Vec<bool>,
    first_unseen: usize,
    /// By task number.
    open: BTreeMap<u64, OpenTask>,
    finished: usize,
    failed: u64,
}

impl<'a> Collector<'a> {
    pub(super) fn new(job: &'a Job) -> Self {
        let skipped = job.printed.get();
        Collector {
            job,
            cursor: 0,
            covered: 0,
            seen: (0..job.count).map(|index| index < skipped).collect(),
            first_unseen: skipped,
            open: BTreeMap::new(),
            finished: skipped,
            failed: 0,
        }
    }

    pub(super) async fn run(mut self) -> Result<(), Failure> {
        let job = self.job;
        while job.added.get() == 0 {
            job.has_added.notified().await;
        }
        let mut progress = Progress::new();
        self.follow(&mut progress).await?;
        if self.finished == job.count {
            return Ok(());
        }
        self.skip_seen();
        // Earlier tasks of the queue need not be read.
        match self.get(self.first_unseen).await? {
            Some(first) => self.cursor = first.number.saturating_sub(1),
            None => self.covered = job.added.get(),
        }
        let mut last = None::<(_, Instant)>;
        loop {
            let queue = job.link.call_until_answered(&job.bar, GetQueue::new(&job.queue)).await?;
            if last
                .as_ref()
                .is_none_or(|(old, at)| *old != queue || at.elapsed() >= REFRESH_INTERVAL)
            {
                self.refresh().await?;
                self.advance(WINDOW + queue.held as usize).await?;
                last = Some((queue.clone(), Instant::now()));
            }
            if self.finished == job.count {
                return Ok(());
            }
            progress.show(job, &queue, self.finished as u64, self.failed).await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads the results of the batch as they come, until none of its tasks is unfinished.
    async fn follow(&mut self, progress: &mut Progress) -> Result<(), Failure> {
        let job = self.job;
        let link = job.link.with_extra_timeout(DISPLAY_INTERVAL).preferring_inline();
        let mut request = ListResults::new(&job.queue).batch(job.batch.clone()).as_finished(true);
        request.bodies = job.json;
        while self.finished < job.count {
            let added = job.added.get();
            // The open tasks are those whose long results could not be fetched yet.
            let wait = if self.open.is_empty() { DISPLAY_INTERVAL } else { POLL_INTERVAL };
            let asked = link.call_until_answered(&job.bar, request.clone().wait_ms(millis(wait)));
            let page = match asked.await {
                // A recovery has replaced the voters.
                Err(why) if why.is(Code::Conflict) => break,
                page => page?,
            };
            request.after = Some(page.next);
            self.refresh().await?;
            let tasks =
                self.track_new(page.results.into_iter().map(|it| it.task).collect(), added)?;
            self.collect_finished(tasks).await?;
            progress.show(job, &page.queue, self.finished as u64, self.failed).await;
            if page.last && added == job.count {
                break;
            } else if page.last {
                // The display goes on while a full queue takes no more tasks.
                let _ = timeout(DISPLAY_INTERVAL, job.has_added.notified()).await;
            }
        }
        Ok(())
    }

    fn skip_seen(&mut self) {
        self.first_unseen +=
            self.seen[self.first_unseen..].iter().take_while(|seen| **seen).count();
    }

    async fn get(&self, index: usize) -> Result<Option<Task>, Failure> {
        let Job { link, bar, queue, batch, .. } = self.job;
        let request = GetTask::new(format!("{queue}/{}", batch::id(batch, index)));
        match link.call_until_answered(bar, request).await {
            Err(why) if why.is(Code::NotFound) => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// The next tasks of the batch.
    async fn page(&self, after: u64, limit: usize) -> Result<Vec<Task>, Failure> {
        let Job { link, bar, queue, batch, .. } = self.job;
        let request = ListTasks::new().queue(queue.clone()).after(after).limit(limit);
        link.call_until_answered(bar, request.batch(batch.clone())).await
    }

    /// Reads the open tasks again.
    async fn refresh(&mut self) -> Result<(), Failure> {
        let mut from = 0;
        while let Some((&first, open)) = self.open.range(from..).next() {
            let near = self.open.range(first..first.saturating_add(PAGE_SIZE as u64));
            let mut absent = BTreeMap::from_iter(near.map(|(number, open)| (*number, open.index)));
            let last = absent.keys().next_back().copied().unwrap_or(first);
            let mut tasks = match last - first {
                0 => Vec::from_iter(self.get(open.index).await?),
                span => self.page(first.saturating_sub(1), span as usize + 1).await?,
            };
            // After a clear, another task may have the same number.
            tasks.retain(|task| {
                let index = batch::index(&self.job.batch, &task.id);
                index.is_some()
                    && absent.get(&task.number).copied() == index
                    && absent.remove(&task.number).is_some()
            });
            for (number, index) in absent {
                self.open.remove(&number);
                self.finish(index, self.job.forgotten(index))?;
            }
            self.collect_finished(tasks).await?;
            let Some(next) = last.checked_add(1) else { break };
            from = next;
        }
        Ok(())
    }

    /// Moves the cursor until `window` tasks are open, or all that were added have been seen.
    async fn advance(&mut self, window: usize) -> Result<(), Failure> {
        while self.open.len() < window && self.first_unseen < self.job.added.get() {
            let added = self.job.added.get();
            let tasks = self.page(self.cursor, PAGE_SIZE).await?;
            let is_end = tasks.len() < PAGE_SIZE;
            self.cursor = tasks.last().map_or(self.cursor, |last| last.number);
            let tasks = self.track_new(tasks, added)?;
            self.collect_finished(tasks).await?;
            self.job.bar.set_position(self.finished as u64);
            if is_end {
                for index in self.first_unseen..self.covered {
                    if !std::mem::replace(&mut self.seen[index], true) {
                        self.finish(index, self.job.forgotten(index))?;
                    }
                }
            }
            self.skip_seen();
            if is_end && self.first_unseen < added {
                // A task that was added again, or after a clear, may lie before the cursor.
                (self.cursor, self.covered) = (0, added);
            }
        }
        Ok(())
    }

    /// Opens and returns the tasks that belong to the run and are seen for the first time. The run
    /// had `added` so many when they were read.
    fn track_new(&mut self, tasks: Vec<Task>, added: usize) -> Result<Vec<Task>, Failure> {
        let mut admitted = Vec::new();
        for task in tasks {
            let index = batch::index(&self.job.batch, &task.id);
            let Some(index) = index.filter(|index| self.seen.get(*index) == Some(&false)) else {
                continue;
            };
            if task.is_lost() && index >= added {
                // This run is about to add it again.
                continue;
            }
            // Somebody else may have used the id since the run has checked it.
            let tasks = self.job.tasks.borrow();
            let body = tasks.get(index).and_then(|line| line.body.as_ref());
            if !task.is_lost()
                && body.zip(task.body.as_ref()).is_some_and(|(line, known)| line != known)
            {
                let message = format!("the queue has the id {} with another body", task.id);
                return Err(Failure::new(Code::Conflict, &message, "use another --id, or none"));
            }
            self.seen[index] = true;
            if let Some(cleared) =
                self.open.insert(task.number, OpenTask { index, unreadable_since: None })
            {
                self.finish(cleared.index, self.job.forgotten(cleared.index))?;
            }
            admitted.push(task);
        }
        Ok(admitted)
    }

    /// Finishes those of these open tasks that have ended, and whose results can be fetched.
    async fn collect_finished(&mut self, mut tasks: Vec<Task>) -> Result<(), Failure> {
        tasks.retain(|task| End::of(task) != End::Unfinished);
        for part in tasks.chunks(MAX_CONCURRENT_FETCHES) {
            let fetching: Vec<_> =
                part.iter().map(|task| fetch(&self.job.link, task, self.job.json)).collect();
            for (task, fetching) in part.iter().zip(fetching) {
                let result = fetched(fetching).await;
                let Some(open) = self.open.get_mut(&task.number) else { continue };
                if let Err(why) = &result
                    && !why.is(Code::TooLarge)
                    && open.unreadable_since.get_or_insert_with(Instant::now).elapsed()
                        < FETCH_TIMEOUT
                {
                    self.job.stalled.replace(Some(format!("cannot fetch a result yet: {why}")));
                    continue;
                }
                let index = open.index;
                self.open.remove(&task.number);

                self.finish(index, Outcome::new(task.clone(), result, self.job.json))?;
            }
        }
        if self.open.values().all(|open| open.unreadable_since.is_none()) {
            self.job.stalled.take();
        }
        Ok(())
    }

    fn finish(&mut self, index: usize, outcome: Outcome) -> Result<(), Failure> {
        self.finished += 1;
        self.failed += u64::from(outcome.end != End::Done);
        self.job.spool.borrow_mut().put(index, outcome)?;
        self.job.spooled.notify_one();
        Ok(())
    }
}
