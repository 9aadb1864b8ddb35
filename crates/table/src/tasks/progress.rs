//! The ends of an attempt that version 4 adds, and the checkpoints and replies of a task
//! (ADR 0123).

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use super::attempts::{MAX_BACKOFF, backoff, end_attempt};
use super::prefetch::is_prefetched;
use super::queue::Queue;
use super::queue_mut::QueueMut;
use crate::protocol::attempts::{AttemptEnd, Author, worker_key};
use crate::protocol::progress::{
    Checkpoint, MAX_POSTPONEMENTS, MAX_REPLY_BYTES, Reply, RetryLater,
};
use crate::protocol::reasons::{NEEDS_INPUT, RETRY_LATER, process_ended};
use crate::protocol::tasks::TaskState::{Done, Failed, Held, Waiting};
use crate::protocol::tasks::{Status, Task, TaskAction, TaskOutcome};
use crate::protocol::throttle::Hold;
use crate::protocol::transitions::TransitionKind;
use crate::protocol::{Holder, Outcome};

/// The longest time for which one worker holds back a queue.
const MAX_HOLD: Duration = Duration::from_secs(600);
/// How much of a question the history has, in characters.
const QUESTION_IN_HISTORY: usize = 200;
/// So many questions are named to the waiters of a queue. For older ones, all waiters look again.
const RECENT_QUESTIONS: usize = 1_024;
/// The shortest lease after a checkpoint.
const CHECKPOINT_LEASE: Duration = Duration::from_secs(1);
/// A task that has failed so often is not declined again. The history holds more attempts.
const MAX_DECLINES: usize = 64;

/// When the last questions were asked, and by which tasks. Voters may differ in it, because it only
/// makes waiters look again.
#[derive(Clone, Default)]
pub(super) struct RecentQuestions(VecDeque<(Duration, u64)>);

impl fmt::Debug for RecentQuestions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecentQuestions")
    }
}

impl Queue {
    /// The numbers of the tasks that have asked after this time.
    pub(super) fn asked_after(&self, time: Duration) -> impl Iterator<Item = u64> {
        let newest_first = self.recent_questions.0.iter().rev();
        newest_first.take_while(move |(asked_at, _)| *asked_at > time).map(|(_, number)| *number)
    }
}

impl QueueMut<'_> {
    /// Ends the running attempt so that it does not count.
    pub(super) fn suspend(&mut self, number: u64, why: &str, not_before: Option<Duration>) {
        let clock = self.clock;
        self.change(number, |task| {
            end_attempt(task, AttemptEnd::Released, why, clock);
            task.attempts = task.attempts.saturating_sub(1);
            task.status = Status::Waiting { not_before };
        });
    }

    pub(super) fn retry_later(&mut self, task: &Task, request: RetryLater) {
        let RetryLater { delay, holds_queue, reason } = request;
        let reason = if reason.is_empty() { reason } else { format!(": {reason}") };
        let count = task.details.progress.as_ref().map_or(0, |progress| progress.postponements);
        let delay = delay.unwrap_or_else(|| backoff(count as usize + 1).min(MAX_BACKOFF));

        let until = self.clock.saturating_add(delay.min(MAX_HOLD));
        if holds_queue
            && let Some(holder) = &task.holder
            && self.queue.hold.as_ref().is_none_or(|hold| hold.until < until)
        {
            self.queue.hold = Some(Hold { by: Author::of(holder), until });
            self.queue.hold_origin = self.totals.origin();
        }

        if count >= MAX_POSTPONEMENTS {
            let error = format!("it was postponed more than {MAX_POSTPONEMENTS} times{reason}");
            self.fail(task.number, AttemptEnd::Failed, error);
            return;
        }

        let not_before = Some(self.clock.saturating_add(delay));
        self.suspend(task.number, &format!("{RETRY_LATER}{reason}"), not_before);
        self.change(task.number, |task| {
            task.details.change_progress(|progress| progress.postponements += 1);
        });
        self.fail_if_blocked(task.number);
    }

    pub(super) fn give_up(&mut self, number: u64, error: String) {
        let clock = self.clock;
        self.finish(number, Failed, |task| {
            end_attempt(task, AttemptEnd::Failed, &error, clock);
            task.error = error;
        });
    }

    /// The leader has found a worker that has not tried the task (ADR 0139).
    pub(super) fn decline(&mut self, task: &Task, error: String) {
        if task.details.failed_at().count() >= MAX_DECLINES {
            self.give_up(task.number, error);
            return;
        }

        // It returns to the same worker while the other one is paused, and must not spin then.
        let clock = self.clock;
        let worker = task.details.history.last().map(|attempt| attempt.worker);
        let not_before = match task.details.failed_at().filter(|at| Some(*at) == worker).count() {
            0 => None,
            repeats => Some(clock.saturating_add(backoff(repeats).min(MAX_BACKOFF))),
        };

        self.change(task.number, |task| {
            end_attempt(task, AttemptEnd::Failed, &error, clock);
            task.attempts = task.attempts.saturating_sub(1);
            task.status = Status::Waiting { not_before };
            task.error = error;
        });
        self.fail_if_blocked(task.number);
    }

    pub(super) fn ask(&mut self, number: u64, question: String) {
        let start: String = question.chars().take(QUESTION_IN_HISTORY).collect();
        self.suspend(number, &format!("{NEEDS_INPUT}: {start}"), None);
        self.change(number, |task| {
            task.details.change_progress(|progress| progress.question = Some(question));
        });

        let recent = &mut self.queue.recent_questions.0;
        recent.push_back((self.clock, number));
        if recent.len() > RECENT_QUESTIONS
            && let Some((time, _)) = recent.pop_front()
        {
            // Waiters that have not heard of the dropped question have to look again.
            self.queue.removals.note_time(time);
        }

        self.fail_if_blocked(number);
    }

    pub(super) fn reply(&mut self, id: String, reply: Reply) -> Outcome {
        let Some(task) = self.queue.find_shown(&id) else {
            return Outcome::Task(TaskOutcome::Unknown { id });
        };
        let progress = task.details.progress.as_deref().cloned().unwrap_or_default();

        let is_duplicate = progress
            .replies
            .iter()
            .any(|known| known.fence == reply.fence && known.text == reply.text);
        if is_duplicate {
            return Outcome::Applied;
        }

        let answers_open_question = task.state() == Waiting
            && task.fence == reply.fence
            && progress.next_reply() == reply.number
            && progress.question.as_ref() == Some(&reply.question);
        if !answers_open_question {
            return Outcome::Task(TaskOutcome::NoQuestion);
        }

        self.change(task.number, |task| {
            task.details.change_progress(|progress| {
                let replies = &mut progress.replies;
                replies.push(reply);
                while replies.iter().map(Reply::weight).sum::<usize>() > MAX_REPLY_BYTES {
                    replies.remove(0);
                }
                progress.question = None;
            });
        });
        Outcome::Applied
    }

    /// A checkpoint also shows that its worker is alive, as a renewal does. After the end of its
    /// attempt, it counts until the next one begins.
    pub(super) fn save(&mut self, id: String, by: &Holder, checkpoint: Checkpoint) -> Outcome {
        let fence = checkpoint.fence;
        let number = match self.queue.find_shown(&id) {
            Some(task) if self.owns_last_attempt(by, &task, fence) && task.state() != Done => {
                Some(task.number)
            }
            _ => None,
        };

        let renewal = self.act(id, by, TaskAction::Renew(fence, CHECKPOINT_LEASE));
        let Some(number) = number else {
            return if renewal == Outcome::Applied { Outcome::Lost } else { renewal };
        };

        self.change(number, |task| {
            task.details.change_progress(|progress| progress.checkpoint = Some(checkpoint));
        });
        Outcome::Applied
    }

    /// Cancels, and perhaps forgets, those of `ids` that `by` has added.
    pub(super) fn withdraw(&mut self, ids: &[String], by: &Holder, forgets: bool) -> Outcome {
        for id in ids {
            let Some(task) = self.queue.find_shown(id) else { continue };
            let Some(author) = &task.details.author else { continue };
            if !self.acts_for(by, author.node, &author.agent) {
                continue;
            }

            if !task.state().is_finished() {
                self.cancel(task.number);
            }
            // One whose attempt may still run has to keep its key.
            if forgets && !self.queue.keys.contains(task.number) {
                self.remove(task.number);
            }
        }
        Outcome::Applied
    }

    /// Ends the attempts of a dead worker. After its first loss, a task is ready at once.
    pub(super) fn lose_attempts(&mut self, by: &Holder, worker: u64, cause: &str) -> Outcome {
        let error = process_ended(cause);
        self.note_stopped_worker(by, worker_key(by, worker));

        let held: Vec<_> = self.queue.held_by(worker_key(by, worker)).collect();
        for task in held {
            if is_prefetched(&task) {
                self.expire_prefetch(task.number);
            } else if task.state() == Held {
                self.record(&task, TransitionKind::WorkerEnded);
                self.fail(task.number, AttemptEnd::Lost, error.clone());
                self.change(task.number, |task| {
                    if task.state() == Waiting && task.details.losses() == 1 {
                        task.status = Status::Waiting { not_before: None };
                    }
                });
            }
        }
        Outcome::Applied
    }
}
