//! The tasks of one queue with their indexes, and how they are read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use crate::protocol::Holder;
use crate::protocol::tasks::{Counts, PART_BYTES, Payload, Task, TaskState};

/// The most bytes of a body, a result or an error in a sample.
const PREVIEW: usize = 200;
/// How many tasks of each state a sample has.
const SAMPLED: [(TaskState, usize); 3] =
    [(TaskState::Held, 20), (TaskState::Failed, 5), (TaskState::Done, 5)];

#[derive(Clone, Default, Debug)]
pub(super) struct Queue {
    pub(super) tasks: BTreeMap<u64, Arc<Task>>,
    pub(super) by_id: BTreeMap<String, u64>,
    pub(super) by_state: [BTreeSet<u64>; TaskState::ALL.len()],
    /// The waiting tasks that have no pause, and no dependency that is not done.
    pub(super) ready: BTreeSet<u64>,
    /// The task that each holder has.
    pub(super) holders: BTreeMap<Holder, u64>,
    /// A task, and one that depends on it.
    pub(super) dependents: BTreeSet<(u64, u64)>,
    pub(super) open_bytes: usize,
}

impl Queue {
    pub(super) fn find(&self, id: &str) -> Option<&Task> {
        self.tasks.get(self.by_id.get(id)?).map(Arc::as_ref)
    }

    /// The dependencies that are still kept. A later task with the id of a forgotten one is none.
    pub(super) fn dependencies<'a>(&'a self, of: &'a Task) -> impl Iterator<Item = &'a Task> {
        of.draft.after.iter().filter_map(|id| self.find(id)).filter(|it| it.number < of.number)
    }

    /// A dependency that failed or was cancelled.
    pub(super) fn obstacle<'a>(&'a self, of: &'a Task) -> Option<&'a Task> {
        self.dependencies(of)
            .find(|it| matches!(it.state, TaskState::Failed | TaskState::Cancelled))
    }

    pub(super) fn dependents_of(&self, number: u64) -> Vec<u64> {
        self.dependents.range((number, 0)..=(number, u64::MAX)).map(|pair| pair.1).collect()
    }

    pub(super) fn is_ready(&self, task: &Task) -> bool {
        task.state == TaskState::Waiting
            && task.due.is_none()
            && self.dependencies(task).all(|it| it.state == TaskState::Done)
    }

    pub(super) fn counts(&self) -> Counts {
        let [waiting, held, done, failed, cancelled] =
            self.by_state.each_ref().map(|numbers| numbers.len() as u64);
        Counts { waiting, ready: self.ready.len() as u64, held, done, failed, cancelled }
    }

    pub(super) fn page(&self, state: Option<TaskState>, after: u64, clock: Duration) -> Vec<Task> {
        let later = (Bound::Excluded(after), Bound::Unbounded);
        let numbers: Box<dyn Iterator<Item = &u64>> = match state {
            Some(state) => Box::new(self.by_state[state as usize].range(later)),
            None => Box::new(self.tasks.range(later).map(|(number, _)| number)),
        };
        let (mut page, mut bytes) = (Vec::new(), 0);
        for task in numbers.filter_map(|number| self.tasks.get(number)) {
            page.push(task.seen_at(clock));
            bytes += task.weight();
            if bytes >= PART_BYTES {
                break;
            }
        }
        page
    }

    pub(super) fn sample(&self, clock: Duration) -> Vec<Task> {
        let last = |(state, most): (TaskState, usize)| {
            self.by_state[state as usize].iter().rev().take(most)
        };
        let tasks = SAMPLED.into_iter().flat_map(last).filter_map(|number| self.tasks.get(number));
        tasks.map(|task| preview(task.seen_at(clock))).collect()
    }
}

fn preview(mut task: Task) -> Task {
    for payload in task.result.iter_mut().chain([&mut task.draft.body]) {
        if let Payload::Bytes(bytes) = payload {
            let end = str::from_utf8(bytes).map_or(PREVIEW, end_of_preview);
            bytes.truncate(end);
        }
    }
    task.error.truncate(end_of_preview(&task.error));
    task.draft.after.clear();
    task
}

fn end_of_preview(text: &str) -> usize {
    (0..=PREVIEW).rfind(|end| text.is_char_boundary(*end)).unwrap_or(0)
}
