//! The progress bar of `task run`, and why a run does not advance.

use std::time::{Duration, Instant};

use indicatif::{HumanDuration, ProgressBar};
use knhk_mesh_gateway::operations::ListWorkers;
use knhk_mesh_gateway::queues::Queue;

use super::super::throttle::obstacles;
use super::Job;
use crate::output::eprint;
use crate::output::formatting::counted;
use crate::output::terminal::escaped;

/// How often the workers are listed.
const WORKERS_INTERVAL: Duration = Duration::from_secs(2);
/// Without a terminal, the reason for a stall is printed once it has lasted this long.
const REPORT_AFTER: Duration = Duration::from_secs(5);

pub(super) struct Progress {
    /// When the work began, and how many tasks were finished by then.
    start: Option<(Instant, u64)>,
    /// When a task was last held or finished.
    active: Instant,
    workers_listed: Instant,
    paused: usize,
    reported: Option<String>,
}

impl Progress {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Progress { start: None, active: now, workers_listed: now, paused: 0, reported: None }
    }

    /// Shows that `finished` tasks of the job have ended, of which `failed` have no result.
    pub(super) async fn show(&mut self, job: &Job, queue: &Queue, finished: u64, failed: u64) {
        let (bar, now) = (&job.bar, Instant::now());
        if queue.held > 0 || finished > bar.position() {
            self.active = now;
        }
        bar.set_position(finished);
        if self.start.is_none_or(|(_, before)| before == finished && queue.held == 0) {
            self.start = Some((now, finished));
        }
        if now - self.workers_listed >= WORKERS_INTERVAL {
            // The list only adds to the display, so a failure does not end the run.
            let list = ListWorkers::new().queue(job.queue.clone());
            let workers = job.link.call(list).await.unwrap_or_default();
            self.paused = workers.iter().filter(|worker| worker.paused_ms.is_some()).count();
            self.workers_listed = now;
        }
        let obstacle = self.obstacle(job, queue);
        let is_lasting = self.active.elapsed() >= REPORT_AFTER;
        if let Some(text) = &obstacle
            && bar.is_hidden()
            && is_lasting
            && !job.json
            && self.reported.replace(text.clone()).as_ref() != Some(text)
        {
            eprint(&format!("{text}\n"));
        }
        let failed = if failed > 0 { Some(format!("{failed} failed")) } else { None };
        let parts = [self.time_left(bar), failed, obstacle];
        let mut parts: Vec<_> = parts.into_iter().flatten().collect();
        if parts.is_empty() {
            parts.push(format!("{} held", queue.held));
        }
        bar.set_message(parts.join("; "));
    }

    /// Estimated from the average rate, because one task may take longer than the window of
    /// indicatif's own estimate.
    fn time_left(&self, bar: &ProgressBar) -> Option<String> {
        let (began, before) = self.start?;
        let (finished, left) = (bar.position() - before, bar.length()? - bar.position());
        let seconds = began.elapsed().as_secs_f64() * left as f64 / finished as f64;
        Some(format!("{:#} left", HumanDuration(Duration::try_from_secs_f64(seconds).ok()?)))
    }

    fn obstacle(&self, job: &Job, queue: &Queue) -> Option<String> {
        let (name, is_idle) = (&job.queue, self.active.elapsed() >= WORKERS_INTERVAL);
        let obstacles = obstacles(queue);
        if let Some(why) = job.stalled.borrow().as_deref() {
            Some(escaped(why))
        } else if self.paused > 0 {
            let paused = counted(self.paused, "worker");
            Some(format!("{paused} paused after failures: see `knhk-mesh task workers {name}`"))
        } else if queue.questions > 0 || (is_idle && queue.ready == 0 && !obstacles.is_empty()) {
            Some(format!("{obstacles}: see `knhk-mesh task list {name}`"))
        } else if is_idle && queue.ready > 0 {
            Some("nobody works on the queue: see `knhk-mesh work`".into())
        } else if job.is_full.get() {
            Some("the queue is full, so the rest is added later".into())
        } else if is_idle && queue.waiting > 0 {
            let causes = "a key, a retry, a delay, a dependency or subtasks";
            Some(format!("waiting for {causes}: see `knhk-mesh task list {name}`"))
        } else {
            None
        }
    }
}
