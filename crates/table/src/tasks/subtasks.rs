//! The rules of subtasks (ADR 0159): who may add them, how their parent waits, and how its
//! cancellation or retry reaches them.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::families::{FamilyKey, Stage};
use super::queue_mut::QueueMut;
use super::steps::step_row;
use super::{FORGOTTEN_AT_ONCE, Tasks};
use crate::protocol::attempts::AttemptRecord;
use crate::protocol::reasons::{RecordedWait, with_open_waits};
use crate::protocol::steps::parent_queue;
use crate::protocol::subtasks::{
    MAX_DEPTH, MAX_SUBTASKS, Skipped, SubtaskCounts, SubtaskLimit, SubtaskWait, TreeRow,
};
use crate::protocol::tasks::TaskState::{Cancelled, Done, Failed, Held, Waiting};
use crate::protocol::tasks::{Task, TaskOp, TaskOutcome, TaskReply, TaskSpec, TaskState};
use crate::protocol::{Holder, Name, Outcome};

/// So many starts in a row may leave unread what the one before has waited for, as after a deploy.
/// The next one fails the task.
const MAX_UNREAD_STARTS: usize = 1;
const NEVER_READS: &str = "the function asks for other subtasks at each start, and never reads \
    those that it has waited for. Keep its items the same, for example by reading them from its \
    checkpoint. If they are the same, their results were forgotten: raise `knhk-mesh task budget`";
/// The most rows of a tree, and the most subtasks of one task in it.
const MAX_TREE_ROWS: usize = 200;
const MAX_SIBLINGS: usize = 10;
/// The most steps and waits of its root. Of other tasks, it has as many as subtasks.
const MAX_STEPS_OF_ROOT: usize = 100;

/// What has to be passed on to the subtasks of a task. That takes several batches if they are many.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Cascade {
    is_retry: bool,
    /// The queue and the number of the last subtask that it has reached.
    after: Option<(Name, u64)>,
}

/// The call for which the attempt before the running one has waited, and how many starts in a row
/// have not read the results of the one before. An attempt that has ended in another way may have
/// read them, so it begins the count anew. So does one that a wait may have woken early.
pub(super) fn last_wait(history: &[AttemptRecord]) -> Option<(u32, usize)> {
    let ended = history.iter().rev().skip(1).take_while(|it| it.open_waits().is_none());
    let mut waits = ended.map_while(AttemptRecord::subtask_wait).peekable();

    let call = waits.peek()?.call?;
    Some((call, waits.take_while(|wait| wait.has_not_read).count()))
}

impl QueueMut<'_> {
    pub(super) fn await_subtasks(
        &mut self,
        task: &Task,
        wait: &SubtaskWait,
        skipped: Option<Skipped>,
    ) {
        let mut has_not_read = false;
        if let Some((call, unread_starts)) = last_wait(&task.details.history)
            && !wait.read.contains(&call)
        {
            if unread_starts >= MAX_UNREAD_STARTS {
                self.give_up(task.number, NEVER_READS.into());
                return;
            }
            has_not_read = true;
        }

        let mut reason = RecordedWait::encode(wait.call, has_not_read, skipped);
        if let Some(open_waits) = self.waits_to_record(task) {
            reason = with_open_waits(&reason, open_waits);
        }
        self.suspend(task.number, &reason, None);
        self.fail_if_blocked(task.number);
    }

    /// Passes the new state of a task, which was `before`, on to its subtasks.
    pub(super) fn note_change_of_parent(&mut self, task: &Task, before: TaskState) {
        let Some(&family) = self.queue.relatives.family_of_parent.get(&task.number) else { return };
        match (before, task.state()) {
            (Failed | Cancelled, Waiting) => self.begin_cascade(family, true),
            // Nobody would read their results, or could stop them through their parent.
            (Waiting | Held, Failed | Cancelled) => self.begin_cascade(family, false),
            _ => {}
        }

        // Nobody should be asked a question whose answer has no effect.
        let with_steps = self.totals.family_with_steps(self.queue, task.number);
        let has_open_waits = with_steps.is_some_and(|(_, it)| it.steps.open_waits > 0);
        if has_open_waits && before != Done && task.state() == Done {
            self.begin_cascade(family, false);
        }
        self.totals.families.changed.insert(family);
    }

    fn begin_cascade(&mut self, family: FamilyKey, is_retry: bool) {
        self.totals.families.cascades.insert(family, Cascade { is_retry, after: None });
    }

    /// Retries a subtask that has failed. If that is not possible, its parent learns of the
    /// failure.
    fn retry_subtask(&mut self, number: u64) {
        let Some(task) = self.queue.tasks.get(number) else { return };
        if matches!(task.state(), Failed | Cancelled)
            && !task.is_hidden()
            && self.blocker(number).is_none()
            && self.has_room_to_retry(&task)
        {
            self.note_event(number, |events, id| events.reset = id);
            self.retry(number);
        }
    }
}

impl Tasks {
    /// The outcome of a request that adds subtasks and may not. Only the last attempt of a task can
    /// add them, or any author could make it wait.
    pub(super) fn refuse_subtasks(&self, name: &Name, by: &Holder, op: &TaskOp) -> Option<Outcome> {
        let specs: Vec<&TaskSpec> = match op {
            TaskOp::Submit(tasks) => tasks.iter().map(|task| &task.spec).collect(),
            TaskOp::Add(specs) => specs.iter().collect(),
            _ => return None,
        };
        let parent = specs.iter().find_map(|spec| spec.parent())?;
        if specs.iter().any(|spec| spec.parent().as_ref() != Some(&parent)) {
            return Some(Outcome::Lost);
        }

        let parent_queue = Name { region: name.region.clone(), text: parent.queue.clone() };
        let found = self.queues.get(&parent_queue).and_then(|queue| queue.find_shown(&parent.id));
        let Some(task) = found else { return Some(Outcome::Lost) };
        let is_holder = task.holder.as_ref().is_some_and(|holder| {
            holder.node == by.node && (by.agent.is_empty() || by.agent == holder.agent)
        });
        let is_same = task.details.added_ms == parent.added_ms
            && task.spec.depth().checked_add(1) == Some(parent.depth);
        if !is_holder || !is_same || task.fence != parent.fence || task.state().is_finished() {
            return Some(Outcome::Lost);
        }

        if parent.depth > MAX_DEPTH {
            return Some(Outcome::Task(TaskOutcome::SubtaskLimit(SubtaskLimit::Depth)));
        }

        let queue = self.queues.get(name);
        let new = specs.iter().filter(|spec| queue.is_none_or(|it| it.find(&spec.id).is_none()));
        let known = self.subtask_counts(parent.family(&name.region)).total();
        if known + new.count() as u64 > MAX_SUBTASKS {
            return Some(Outcome::Task(TaskOutcome::SubtaskLimit(SubtaskLimit::Number)));
        }
        None
    }

    pub(super) fn subtask_counts(&self, family: FamilyKey) -> SubtaskCounts {
        self.totals.families.all.get(&family).map(|family| family.counts).unwrap_or_default()
    }

    /// Whether a cancellation, a retry or a removal has yet to reach some subtasks, which takes
    /// further batches.
    pub fn is_cascading(&self) -> bool {
        self.is_deleting() || !self.totals.families.cascades.is_empty()
    }

    /// Takes one step of the cascades, at the end of a batch.
    pub(crate) fn continue_cascades(&mut self, clock: Duration) {
        let mut left = FORGOTTEN_AT_ONCE;
        while left > 0
            && let Some((&family, cascade)) = self.totals.families.cascades.first_key_value()
        {
            let is_retry = cascade.is_retry;
            let Some((name, numbers)) = self.next_of_cascade(family, cascade, left) else {
                self.totals.families.cascades.remove(&family);
                self.totals.families.changed.insert(family);
                self.update_families(clock);
                left -= 1;
                continue;
            };

            left -= numbers.len();
            let after = numbers.last().map(|number| (name.clone(), *number));
            self.totals.families.cascades.insert(family, Cascade { is_retry, after });
            self.at(&name, clock, |edit| {
                for number in numbers {
                    if is_retry {
                        edit.retry_subtask(number);
                    } else if edit.queue.state_of(number).is_some_and(|it| !it.is_finished()) {
                        edit.cancel(number);
                    }
                }
            });
        }
    }

    /// Up to `limit` subtasks of one queue that the cascade has to change; `None` at its end.
    fn next_of_cascade(
        &self,
        key: FamilyKey,
        cascade: &Cascade,
        limit: usize,
    ) -> Option<(Name, Vec<u64>)> {
        let family = self.totals.families.all.get(&key)?;
        // A merge retries a task on the way to its result.
        if cascade.is_retry && self.parent_of(family)?.state().is_finished() {
            return None;
        }

        let stage = if cascade.is_retry { Stage::Failed } else { Stage::Unfinished };
        // A task that is done ends its waits, and lets its subtasks run.
        let is_done = self.parent_of(family).is_some_and(|parent| parent.state() == Done);
        let only_waits = is_done && self.has_version_8();
        for name in family.queues.keys() {
            let after = match &cascade.after {
                _ if only_waits && !name.is_for_steps() => continue,
                Some((queue, _)) if name < queue => continue,
                Some((queue, number)) if name == queue => *number,
                _ => 0,
            };

            let subtasks = self.queues.get(name)?.relatives.subtasks(key, stage, after);
            let numbers: Vec<u64> = subtasks.take(limit).collect();
            if !numbers.is_empty() {
                return Some((name.clone(), numbers));
            }
        }
        None
    }

    /// The ids of the unfinished ancestors of `subtasks` that are in their queue `name`.
    pub(super) fn ancestors_in_queue(&self, name: &Name, subtasks: &[u64]) -> Vec<String> {
        let Some(queue) = self.queues.get(name) else { return Vec::new() };

        let mut ids = Vec::new();
        let mut seen = BTreeSet::new();
        let mut pending =
            Vec::from_iter(subtasks.iter().flat_map(|it| queue.relatives.family_of(*it)));
        while let Some(key) = pending.pop() {
            if seen.insert(key)
                && let Some(family) = self.totals.families.all.get(&key)
                && let Some(parent) = self.parent_of(family)
                && !parent.state().is_finished()
            {
                if family.parent_queue == *name {
                    ids.push(parent.spec.id.clone());
                }
                let region = &name.region;
                pending.extend(parent.spec.parent().map(|above| above.family(region)));
            }
        }
        ids
    }

    /// Marks a reader's copies of the tasks that wait for their subtasks.
    pub(super) fn mark_waiting_parents(&self, name: &Name, tasks: &mut [Task]) {
        let Some(queue) = self.queues.get(name) else { return };
        for task in tasks {
            if task.state() == Waiting && queue.relatives.waiting.contains(&task.number) {
                let with_steps = self.totals.family_with_steps(queue, task.number);
                let has_only_waits = with_steps
                    .is_some_and(|(_, it)| it.steps.open_waits > 0 && it.running_subtasks() == 0);
                if has_only_waits {
                    task.mark_as_waiting_for_signal();
                } else {
                    task.mark_as_waiting_for_subtasks();
                }
            }
        }
    }

    /// A tree without steps keeps the encoding that release 0.1.6 reads.
    pub(super) fn tree_reply(&self, name: &Name, id: &str, clock: Duration) -> TaskReply {
        let rows = self.tree(name, id, clock);
        if rows.iter().all(|row| row.step.is_none()) {
            return TaskReply::Tree(rows);
        }

        let mut with_steps = Vec::with_capacity(rows.len());
        for mut row in rows {
            let step = row.step.take();
            with_steps.push((row, step));
        }
        TaskReply::TreeWithSteps(with_steps)
    }

    /// The task `id` and some of its descendants: of each task first those that have failed.
    pub(super) fn tree(&self, name: &Name, id: &str, clock: Duration) -> Vec<TreeRow> {
        let Some(root) = self.queues.get(name).and_then(|queue| queue.find_shown(id)) else {
            return Vec::new();
        };

        let mut rows = Vec::new();
        let mut pending = vec![(0, name, root.number)];
        while rows.len() < MAX_TREE_ROWS
            && let Some((level, name, number)) = pending.pop()
        {
            let Some(queue) = self.queues.get(name) else { continue };
            let Some(task) = queue.tasks.get(number) else { continue };
            if task.is_hidden() {
                continue;
            }

            let family = queue.relatives.family_of_parent.get(&number).copied();
            rows.push(TreeRow {
                level,
                queue: parent_queue(&name.text).into(),
                id: task.spec.id.clone(),
                state: task.state(),
                subtasks: family.map(|family| self.subtask_counts(family)).unwrap_or_default(),
                step: if name.is_for_steps() { step_row(&task, clock) } else { None },
            });

            let Some(family) = family else { continue };
            let mut children = Vec::new();
            if self.has_version_8() {
                let limit = if level == 0 { MAX_STEPS_OF_ROOT } else { MAX_SIBLINGS };
                children = self.first_subtasks(family, limit, Name::is_for_steps);
            }
            if level < MAX_DEPTH {
                children.extend(self.first_subtasks(family, MAX_SIBLINGS, |it| !it.is_for_steps()));
            }
            let below = level.saturating_add(1);
            pending.extend(children.into_iter().rev().map(|(name, number)| (below, name, number)));
        }
        rows
    }

    /// Up to `limit` subtasks in the queues that are wanted.
    fn first_subtasks(
        &self,
        key: FamilyKey,
        limit: usize,
        is_wanted: fn(&Name) -> bool,
    ) -> Vec<(&Name, u64)> {
        let Some(family) = self.totals.families.all.get(&key) else { return Vec::new() };

        let mut found = Vec::new();
        for stage in [Stage::Failed, Stage::Unfinished, Stage::Done] {
            for name in family.queues.keys().filter(|name| is_wanted(name)) {
                let Some(queue) = self.queues.get(name) else { continue };
                let numbers = queue.relatives.subtasks(key, stage, 0);
                found.extend(numbers.take(limit - found.len()).map(|it| (name, it)));
            }
        }
        found
    }
}
