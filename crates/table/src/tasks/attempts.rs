//! How attempts begin and end, and their history. Only a table of version 3 records one, and the
//! rules of that version apply only to attempts with a record.

use std::time::Duration;

use super::exclusion::keep_undone;
use super::millis;
use super::output::trim_history_leaving_marks;
use super::prefetch::{is_prefetched, set_prefetched};
use super::queue::Detail;
use super::queue_mut::QueueMut;
use crate::protocol::attempts::{AttemptEnd, AttemptRecord, Logs, TakeRequest, worker_key};
use crate::protocol::reasons::{TIMED_OUT, reports_time_limit};
use crate::protocol::tasks::TaskAction::{
    AwaitOtherSubtasks, AwaitSignals, AwaitSubtasks, Cancel, Decline, Fail, Finish, GiveUp,
    NeedsInput, Release, Renew, Retry, RetryLater,
};
use crate::protocol::tasks::TaskState::{Cancelled, Done, Failed, Held, Waiting};
use crate::protocol::tasks::{Status, Task, TaskAction, TaskOutcome};
use crate::protocol::transitions::TransitionKind;
use crate::protocol::{Holder, NodeKey, Outcome};

/// The backoff after the first failed attempt. It doubles with each further one.
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
pub(super) const MAX_BACKOFF: Duration = Duration::from_secs(300);
/// A task that is released more often in a row backs off too, or it could block its queue for ever.
const RELEASES_WITHOUT_BACKOFF: usize = 2;
const MAX_BACKOFF_AFTER_RELEASE: Duration = Duration::from_secs(30);
/// Beyond these bytes, the oldest attempts lose their errors and logs, and then their records.
pub(super) const MAX_HISTORY_BYTES: usize = 24 << 10;
/// So many of the last attempts keep their errors and logs.
pub(super) const KEPT_WHOLE: usize = 3;

impl QueueMut<'_> {
    pub(super) fn take(
        &mut self,
        holder: Holder,
        take: &TakeRequest,
        detail: Detail,
        fence: &mut u64,
    ) -> Outcome {
        // A repeated request gets the same task again, and only extends its lease.
        if let Some(&number) = self.queue.holders.get(&holder) {
            let until = self.clock.saturating_add(take.ttl);
            self.change(number, |task| hold_until(task, until));
            return self.taken(number, detail);
        }

        let selected = self.totals.select(self.name, self.queue, &holder, take, self.clock);
        let Some(number) = selected else { return self.empty(take) };

        *fence = fence.saturating_add(1);
        self.take_tokens(number);
        self.begin(number, holder, take, *fence, false);
        self.taken(number, detail)
    }

    pub(super) fn empty(&self, take: &TakeRequest) -> Outcome {
        let counts =
            self.totals.throttled(self.name, self.queue, self.queue.counts_for(take), self.clock);
        Outcome::Task(TaskOutcome::Empty(counts))
    }

    pub(super) fn taken(&self, number: u64, detail: Detail) -> Outcome {
        let Some(task) = self.queue.tasks.get(number) else { return Outcome::Lost };

        let mut seen = detail.of(&task, self.clock);
        seen.spec.after.clear();
        seen.details.after_batches.clear();
        self.totals.mark_steps(self.queue, &mut seen);
        Outcome::Task(TaskOutcome::Taken(Box::new(seen)))
    }

    pub(super) fn begin(
        &mut self,
        number: u64,
        holder: Holder,
        take: &TakeRequest,
        fence: u64,
        is_prefetched: bool,
    ) {
        let clock = self.clock;
        let unix_ms = self.totals.unix_ms(clock);
        let worker = worker_key(&holder, take.worker);
        let trim = self.history_trimmer();

        // Without an id, several processes may look like one worker.
        let also_held: Vec<u64> = if take.worker == 0 {
            Vec::new()
        } else {
            self.queue.numbers_held_by(worker).take(2).collect()
        };
        // If the worker holds several tasks, they are marked as shared already.
        if let [only] = also_held[..] {
            self.change(only, |task| {
                if let Some(attempt) = running(task) {
                    attempt.is_shared = true;
                }
            });
        }

        self.change(number, |task| {
            keep_undone(task);
            task.attempts = task.attempts.saturating_add(1);

            // The wall clock and the history exist from protocol version 3 on.
            if let Some(started_ms) = unix_ms {
                task.details.history.reserve_exact(1);
                task.details.history.push(AttemptRecord {
                    number: task.attempts,
                    fence,
                    node: holder.node,
                    agent: holder.agent.clone(),
                    worker,
                    is_shared: !also_held.is_empty(),
                    is_prefetched,
                    started_ms,
                    duration_ms: 0,
                    end: None,
                    error: String::new(),
                    logs: None,
                });
                trim(task);
            }

            task.holder = Some(holder);
            task.fence = fence;
            task.deadline = clock.saturating_add(task.spec.limit);
            hold_until(task, clock.saturating_add(take.ttl));
        });
    }

    pub(super) fn give_back(&mut self, holder: &Holder) -> Outcome {
        self.note_stopped_holder(holder);
        let Some(number) = self.queue.holders.get(holder).copied() else { return Outcome::Applied };
        let Some(task) = self.queue.tasks.get(number) else { return Outcome::Applied };

        let fence = task.fence;
        if is_prefetched(&task) {
            self.undo_prefetch(number);
        } else {
            self.release(number);
        }
        Outcome::Granted { fence }
    }

    pub(super) fn act(&mut self, id: String, by: &Holder, action: TaskAction) -> Outcome {
        let found = match action {
            Cancel | Retry => self.queue.find_shown(&id),
            _ => self.queue.find(&id),
        };
        let Some(task) = found else { return Outcome::Task(TaskOutcome::Unknown { id }) };
        let number = task.number;
        let mut state = task.state();
        let clock = self.clock;

        if let Some((fence, _)) = action.on_attempt()
            && !self.owns_last_attempt(by, &task, fence)
        {
            return Outcome::Lost;
        }
        if self.queue.keys.contains(number) && state == Cancelled && ends_attempt(&action) {
            self.note_stopped(number);
        }
        if self.totals.has_version_3() && brings_other_result(&action, &task) {
            return Outcome::Lost;
        }
        if matches!((&action, state), (Retry, Failed | Cancelled)) {
            return self.retry_for(number, by);
        }

        // A worker whose lease has expired may go on while nobody else has the task (ADR 0084).
        if !matches!(action, Fail(..) | Release(_) | Cancel | Retry) && self.can_resume(&task) {
            // Only a renewal keeps the attempt running. A late result needs no slot.
            if matches!(action, Renew(..)) && self.lacks_slot_to_resume() {
                return Outcome::Lost;
            }
            self.change(number, resume);
            state = Held;
        }

        match (action, state) {
            (Renew(_, ttl), Held) => {
                self.change(number, |task| renew(task, clock.saturating_add(ttl)));
            }
            (Finish(_, result), Held) => self.finish(number, Done, |task| {
                end_attempt(task, AttemptEnd::Done, "", clock);
                task.result = Some(result);
                task.details.change_progress(|progress| progress.checkpoint = None);
                task.details.result_signature = None;
            }),
            (Fail(_, error), Held) => self.fail(number, AttemptEnd::Failed, error),
            (Release(_), Held) => self.release(number),
            (RetryLater(_, request), Held) => self.retry_later(&task, request),
            (GiveUp(_, error), Held) => self.give_up(number, error),
            (Decline(_, error), Held) => self.decline(&task, error),
            (NeedsInput(_, question), Held) => self.ask(number, question),
            (AwaitSignals(_), Held) => self.await_signals(&task),
            (AwaitSubtasks(_, wait), Held) => self.await_subtasks(&task, &wait, None),
            (AwaitOtherSubtasks(_, wait, skipped), Held) => {
                self.await_subtasks(&task, &wait, Some(skipped));
            }
            (Cancel, Waiting | Held) => {
                self.note_managed(number, by.node);
                self.cancel(number);
            }
            (Fail(_, error), Waiting | Failed) => {
                self.change(number, |task| explain_timeout(task, error));
            }
            // Duplicates of an action that has been applied.
            (Finish(..), Done)
            | (Release(_), Waiting | Failed)
            | (Cancel, Cancelled)
            | (Retry, Waiting | Held) => {}
            (action, Waiting | Failed) if repeats_end(&action, &task) => {}
            (Cancel | Retry, _) => return Outcome::Task(TaskOutcome::State(state)),
            _ => return Outcome::Lost,
        }
        Outcome::Applied
    }

    /// Whether `by` may act on an attempt of this node and agent. From version 3 on, an agent that
    /// names itself has only its own attempts.
    pub(super) fn acts_for(&self, by: &Holder, node: NodeKey, agent: &str) -> bool {
        let is_any_agent = by.agent.is_empty() || !self.totals.has_version_3();
        by.node == node && (is_any_agent || by.agent == agent)
    }

    /// Whether the last attempt of `task` has this `fence`, and `by` may act on it.
    pub(super) fn owns_last_attempt(&self, by: &Holder, task: &Task, fence: u64) -> bool {
        let Some(holder) = &task.holder else { return false };
        task.fence == fence && self.acts_for(by, holder.node, &holder.agent)
    }

    fn retry_for(&mut self, number: u64, by: &Holder) -> Outcome {
        if let Some(blocker) = self.blocker(number) {
            return Outcome::Task(TaskOutcome::Blocked { dependency: blocker });
        }
        if self.queue.tasks.get(number).is_some_and(|task| !self.has_room_to_retry(&task)) {
            return Outcome::Full;
        }

        self.note_managed(number, by.node);
        self.note_event(number, |events, id| events.reset = id);
        self.retry(number)
    }

    /// Whether the last attempt has only lost its lease, and nothing has happened since.
    pub(super) fn can_resume(&self, task: &Task) -> bool {
        if task.state() != Waiting || self.clock >= task.deadline || task.marks().undone.is_some() {
            return false;
        }
        let Some(last) = task.details.history.last() else { return false };
        let Some(holder) = &task.holder else { return false };

        // `fail` does not count a lost attempt that shared its worker.
        let attempts_begun = task.attempts.saturating_add(last.is_shared.into());
        let is_lost = last.end == Some(AttemptEnd::Lost) && attempts_begun == last.number;
        (last.is_prefetched || is_lost) && !self.queue.is_holder(holder)
    }

    /// Keeps the output of an attempt, which may have ended already.
    pub(super) fn keep_logs(
        &mut self,
        id: String,
        by: &Holder,
        fence: u64,
        logs: Box<Logs>,
    ) -> Outcome {
        let Some(task) = self.queue.find(&id) else {
            return Outcome::Task(TaskOutcome::Unknown { id });
        };
        let position = task.details.history.iter().position(|attempt| {
            attempt.fence == fence && self.acts_for(by, attempt.node, &attempt.agent)
        });
        let Some(position) = position else { return Outcome::Lost };

        let trim = self.history_trimmer();
        self.change(task.number, |task| {
            task.details.history[position].logs = Some(logs);
            trim(task);
        });
        Outcome::Applied
    }

    /// How a table of this version shortens a long history.
    const fn history_trimmer(&self) -> fn(&mut Task) {
        if self.totals.version_8.is_some() { trim_history_leaving_marks } else { trim_history }
    }

    /// The lease, the backoff or the delay of a task is over, or the retention of a hidden one.
    pub(super) fn on_timer(&mut self, number: u64) {
        let Some(task) = self.queue.tasks.get(number) else { return };
        if task.is_hidden() {
            self.remove(number);
            return;
        }
        if task.state() == Waiting && self.has_waits() {
            self.time_out(number);
            return;
        }
        if task.is_stopping() {
            self.note_stopped(number);
            return;
        }
        if is_prefetched(&task) {
            if task.state() == Held {
                self.record(&task, TransitionKind::LeaseExpired);
            }
            self.expire_prefetch(number);
            return;
        }

        match task.status {
            Status::Held { lease_ends } if lease_ends == Some(task.deadline) => {
                self.fail(number, AttemptEnd::Timeout, TIMED_OUT.into());
            }
            Status::Held { .. } => {
                self.record(&task, TransitionKind::LeaseExpired);
                self.fail(number, AttemptEnd::Lost, "the worker stopped answering".into());
            }
            _ => self.change(number, |task| task.status = Status::new(task.state(), None)),
        }
    }

    pub(super) fn fail(&mut self, number: u64, end: AttemptEnd, error: String) {
        let clock = self.clock;
        self.change(number, |task| {
            // Any task of a dead worker may be the cause. A loss counts once the task runs alone.
            if end == AttemptEnd::Lost && running(task).is_some_and(|attempt| attempt.is_shared) {
                task.attempts = task.attempts.saturating_sub(1);
            }
            end_attempt(task, end, &error, clock);

            let pause = backoff(task.attempts as usize).min(MAX_BACKOFF);
            task.status = Status::Waiting { not_before: Some(clock.saturating_add(pause)) };
            task.error = error;
        });

        let task = self.queue.tasks.get(number);
        let was_last_attempt = task.is_some_and(|task| task.attempts >= task.spec.max_attempts);
        if was_last_attempt {
            self.finish(number, Failed, |_| ());
        } else {
            self.fail_if_blocked(number);
        }
    }

    pub(super) fn cancel(&mut self, number: u64) {
        let clock = self.clock;
        self.finish(number, Cancelled, |task| end_attempt(task, AttemptEnd::Cancelled, "", clock));
    }

    pub(super) fn release(&mut self, number: u64) {
        let clock = self.clock;
        self.change(number, |task| {
            end_attempt(task, AttemptEnd::Released, "", clock);

            let pause = backoff_after_release(&task.details.history);
            let not_before = pause.map(|pause| clock.saturating_add(pause));
            task.status = Status::Waiting { not_before };
            task.attempts = task.attempts.saturating_sub(1);
        });

        self.fail_if_blocked(number);
    }
}

/// A repeated `Finish` is a duplicate only if it has the same result.
fn brings_other_result(action: &TaskAction, task: &Task) -> bool {
    let (Finish(_, new), Some(kept)) = (action, &task.result) else { return false };
    new.fingerprint() != kept.fingerprint()
}

/// Whether `action` gives a reason for the end of an attempt that has ended with one.
fn repeats_end(action: &TaskAction, task: &Task) -> bool {
    let has_reason = matches!(
        action,
        RetryLater(..)
            | GiveUp(..)
            | NeedsInput(..)
            | Decline(..)
            | AwaitSubtasks(..)
            | AwaitOtherSubtasks(..)
            | AwaitSignals(..)
    );
    let last_end = task.details.history.last().and_then(|last| last.end);
    has_reason && matches!(last_end, Some(AttemptEnd::Released | AttemptEnd::Failed))
}

const fn ends_attempt(action: &TaskAction) -> bool {
    !matches!(action, Renew(..) | Cancel | Retry)
}

pub(super) fn backoff(times: usize) -> Duration {
    FIRST_BACKOFF * (1 << times.saturating_sub(1).min(16))
}

/// The backoff of a task that was released too often in a row.
fn backoff_after_release(history: &[AttemptRecord]) -> Option<Duration> {
    // Postponements and questions also end as `Released`, but have their reason in `error`.
    let releases = history
        .iter()
        .rev()
        .take_while(|attempt| attempt.end == Some(AttemptEnd::Released) && attempt.error.is_empty())
        .count();
    if releases <= RELEASES_WITHOUT_BACKOFF {
        return None;
    }

    Some(backoff(releases - RELEASES_WITHOUT_BACKOFF).min(MAX_BACKOFF_AFTER_RELEASE))
}

/// Begins or extends the lease. It never gets shorter, and never passes the limit of the attempt.
pub(super) fn hold_until(task: &mut Task, until: Duration) {
    let until = match task.status {
        Status::Held { lease_ends: Some(earlier) } => until.max(earlier),
        _ => until,
    };
    task.status = Status::Held { lease_ends: Some(until.min(task.deadline)) };
}

/// The first renewal of a prefetched task replaces its lease, also by a shorter one.
fn renew(task: &mut Task, until: Duration) {
    if is_prefetched(task) {
        set_prefetched(task, false);
        task.status = Status::Held { lease_ends: None };
    }
    hold_until(task, until);
}

fn running(task: &mut Task) -> Option<&mut AttemptRecord> {
    task.details.history.last_mut().filter(|attempt| attempt.end.is_none())
}

/// Notes how long the running attempt has taken at `clock`.
pub(super) fn set_duration(task: &mut Task, clock: Duration) {
    let duration = task.spec.limit.saturating_sub(task.deadline.saturating_sub(clock));
    if let Some(attempt) = running(task) {
        attempt.duration_ms = millis(duration);
    }
}

pub(super) fn end_attempt(task: &mut Task, end: AttemptEnd, error: &str, clock: Duration) {
    set_duration(task, clock);
    set_prefetched(task, false);
    if let Some(attempt) = running(task) {
        attempt.end = Some(end);
        attempt.error = error.into();
        trim_history(task);
    }
}

/// The error of the last attempt that has failed.
pub(super) fn last_error(history: &[AttemptRecord]) -> String {
    for attempt in history.iter().rev() {
        if !attempt.error.is_empty() && attempt.end != Some(AttemptEnd::Released) {
            return attempt.error.clone();
        }
    }
    String::new()
}

/// Undoes the expiry of the lease, because the worker is alive.
fn resume(task: &mut Task) {
    let [earlier @ .., last] = &mut task.details.history[..] else { return };
    last.end = None;
    last.error = String::new();
    last.is_prefetched = false;

    task.error = last_error(earlier);
    task.attempts = last.number;
    task.status = Status::Held { lease_ends: None };
}

/// Replaces the leader's timeout error by the worker's, which arrives later and has the end of the
/// output.
fn explain_timeout(task: &mut Task, error: String) {
    if let Some(last) = task.details.history.last_mut()
        && last.end == Some(AttemptEnd::Timeout)
        && reports_time_limit(&error)
    {
        last.error.clone_from(&error);
        task.error = error;
    }
}

fn trim_history(task: &mut Task) {
    let history = &mut task.details.history;
    let mut bytes: usize = history.iter().map(AttemptRecord::weight).sum();

    let old = history.len().saturating_sub(KEPT_WHOLE);
    for attempt in &mut history[..old] {
        if bytes <= MAX_HISTORY_BYTES {
            return;
        }
        bytes -= attempt.weight();
        attempt.error = String::new();
        attempt.logs = None;
        bytes += attempt.weight();
    }

    while bytes > MAX_HISTORY_BYTES && history.len() > KEPT_WHOLE {
        bytes -= history.remove(0).weight();
    }
}
