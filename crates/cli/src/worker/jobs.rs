//! The jobs of a worker. Each takes one task after the other, and pauses if it can do none.

use std::rc::Rc;
use std::time::Duration;

use knhk_mesh_core::backoff::Backoff;
use knhk_mesh_gateway::operations::GetQueue;
use knhk_mesh_gateway::progress::Question;
use knhk_mesh_gateway::tasks::{Paused, Rejected, Taken};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::attempt;
use super::list::{Held, List};
use super::options::Work;
use super::shared::{LONG_POLL, Phase, Shared};
use crate::control::worker::Worker;
use crate::failure::{Failure, Local};
use crate::output::formatting::counted;
use crate::output::terminal::{escaped, escaped_json};
use crate::output::{question_lines, wait_lines};
use crate::supervisor::slot::Slot;

/// The pauses of a job that can do no task: its node has no space, or its agent is unavailable.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
/// The pause of a job that cannot do one task, but may do the next.
const SKIP_PAUSE: Duration = Duration::from_secs(5);
/// How often a paused job with `--until-empty` looks at the queue.
const EMPTY_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Shared {
    pub(super) async fn run_jobs(self: Rc<Self>) -> Result<(), Failure> {
        let mut jobs = JoinSet::new();
        for _ in 0..self.work.options.jobs {
            jobs.spawn_local(Rc::clone(&self).run_job());
        }
        let mut result = Ok(());
        while let Some(ended) = jobs.join_next().await {
            let ended = ended.unwrap_or_else(|_| Err(Failure::interrupted()));
            if ended.is_err() {
                self.enter(Phase::Stopping);
            }
            result = result.and(ended);
        }
        result?;
        for Question { queue, id, fence, question, signal, .. } in self.questions.take() {
            let lines = match signal {
                Some(name) => wait_lines(&queue, &id, &name, &question, self.json),
                None => question_lines(&queue, &id, fence, &question, self.json),
            };
            self.stderr.write(lines.as_bytes()).await;
        }
        if self.is_in(Phase::Stopping) { Err(Failure::interrupted()) } else { Ok(()) }
    }

    /// Does one task after the other.
    async fn run_job(self: Rc<Self>) -> Result<(), Failure> {
        let Work { queues, options, until_empty, .. } = &self.work;
        let (mut slot, mut backoff) = (Slot::default(), BACKOFF);
        let mut list = List::new(&self);
        while !self.is_in(Phase::Draining) {
            let mut worker = Worker::new(&self.link, &queues[0], options.ttl);
            worker.also = queues[1..].into();
            let session = slot.session().await.map(|pid| pid.as_raw_nonzero());
            worker.ends_with = session.map(|session| format!("{},{session}", std::process::id()));
            worker.authors.clone_from(&self.authors);
            let taken = tokio::select! {
                biased;
                () = self.until(Phase::Draining) => {
                    worker.give_back().await;
                    break;
                }
                taken = self.retry(async || worker.take(LONG_POLL, *until_empty).await) => taken?,
            };
            self.note_pause(&taken).await;
            if let Some(rejected) = &taken.rejected {
                self.note_rejected(rejected).await;
            }
            let task = match taken.task {
                Some(task) => task,
                None if taken.empty && *until_empty => {
                    self.questions.set(taken.questions);
                    break;
                }
                None => continue,
            };
            worker.also.clear();
            worker.queue = taken.queue.unwrap_or(worker.queue);
            match Box::pin(list.run(Held { worker, task }, &mut slot)).await {
                Ok(()) => backoff.reset(),
                Err(why) if why.is(Local::AgentUnavailable) => {
                    self.pause(backoff.next_delay(), &why).await;
                }
                // With --until-empty, somebody waits for the end, which might never come.
                Err(why) if *until_empty => return Err(why),
                Err(why)
                    if attempt::is_out_of_space(&why)
                        || why.is(Local::AgentRefused)
                        || why.is(Local::UnreadyWorktree) =>
                {
                    self.pause(backoff.next_delay(), &why).await;
                }
                Err(why) if why.is(Local::MissingCommit) || why.is(Local::NeedsWorktree) => {
                    self.pause(SKIP_PAUSE, &why).await;
                }
                Err(why) => return Err(why),
            }
        }
        Ok(())
    }

    /// Says once for each pause that the voters have paused this worker.
    async fn note_pause(&self, taken: &Taken) {
        let Some(Paused { failures, left_ms, others_succeed, .. }) = taken.paused else {
            if taken.task.is_some() {
                self.paused_for.set(None);
            }
            return;
        };
        // Without time left, it only waits for the one task that it tries.
        if left_ms == 0 || self.paused_for.replace(Some(failures)) == Some(failures) {
            return;
        }
        // Standard output has only attempts, also in JSON.
        let line = match self.json {
            true => json!({ "paused": { "failures": failures, "left_ms": left_ms } }).to_string(),
            false => format!(
                "paused for {} s: this worker has failed {} in a row{}",
                left_ms.div_ceil(1_000),
                counted(failures as usize, "attempt"),
                match others_succeed {
                    true => " while others succeed; check the command on this machine",
                    false => ", and it is not known yet whether the tasks succeed elsewhere",
                },
            ),
        };
        self.stderr.write(format!("{line}\n").as_bytes()).await;
    }

    async fn note_rejected(&self, rejected: &Rejected) {
        let line = match self.json {
            true => escaped_json(&json!({ "rejected": rejected }).to_string()),
            false => escaped(&format!("{} is not run: {}", rejected.id, rejected.reason)),
        };
        self.stderr.write(format!("{line}\n").as_bytes()).await;
    }

    /// Says why a job pauses, and waits. With `--until-empty`, an empty queue ends the pause.
    async fn pause(&self, time: Duration, why: &Failure) {
        if self.json {
            let paused = json!({ "left_ms": time.as_millis() as u64, "error": why.to_json() });
            let line = escaped_json(&json!({ "paused": paused }).to_string());
            self.stderr.write(format!("{line}\n").as_bytes()).await;
        }
        self.notify(&format!("paused for {time:?}: {why}; {}", why.help)).await;
        let until_empty = async {
            for name in &self.work.queues {
                let counts = || self.link.call(GetQueue::new(name));
                while !counts().await.is_ok_and(|queue| queue.waiting + queue.held == 0) {
                    sleep(EMPTY_POLL_INTERVAL).await;
                }
            }
        };
        tokio::select! {
            () = sleep(time) => {}
            () = self.until(Phase::Draining) => {}
            () = until_empty, if self.work.until_empty => {}
        }
    }
}
