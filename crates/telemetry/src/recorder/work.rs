//! The tasks and files of a node as metrics.

use std::collections::BTreeSet;

use knhk_mesh::observer::{Deed, Work};
use knhk_mesh::tasks::Counts;

use crate::registry::{FileAction, FileCopies, TaskAction, TaskState, metric};
use crate::table::Table;

/// Cardinality limit: clients choose queue names, so further ones are labelled `other`.
const MAX_QUEUES: usize = 32;

#[derive(Default)]
pub(super) struct Tables {
    pub(super) counters: Table,
    pub(super) gauges: Table,
    /// Every queue that the node has led. Each keeps reporting zero, because a collector repeats
    /// the last value of a series that stops.
    queues: BTreeSet<String>,
}

impl Tables {
    pub(super) fn set(&mut self, work: &Work) {
        (self.counters, self.gauges) = Default::default();
        for (deed, count) in &work.deeds {
            let series = match deed {
                Deed::TaskAdded => metric::task_actions(TaskAction::Added),
                Deed::TaskTaken => metric::task_actions(TaskAction::Taken),
                Deed::TaskFinished => metric::task_actions(TaskAction::Finished),
                Deed::TaskFailed => metric::task_actions(TaskAction::Failed),
                Deed::FilePut => metric::file_actions(FileAction::Put),
                Deed::FileRead => metric::file_actions(FileAction::Read),
                Deed::FileUnavailable => metric::file_actions(FileAction::Unavailable),
                _ => continue,
            };
            self.counters.record(series, *count as f64);
        }
        self.gauges.record(metric::file_usage(), work.file_bytes as f64);
        self.gauges.record(metric::file_held(FileCopies::Enough), work.secure_files as f64);
        self.gauges.record(metric::file_held(FileCopies::TooFew), work.lone_files as f64);
        for (name, counts) in &work.queues {
            let is_within_limit = self.queues.len() < MAX_QUEUES || self.queues.contains(name);
            let name = if is_within_limit && !name.is_empty() { name } else { "other" };
            self.queues.insert(name.into());
            record(&mut self.gauges, name, counts);
        }
        self.queues.iter().for_each(|name| record(&mut self.gauges, name, &Counts::default()));
    }
}

fn record(gauges: &mut Table, queue: &str, counts: &Counts) {
    for (state, count) in [
        (TaskState::Ready, counts.ready),
        (TaskState::Blocked, counts.waiting.saturating_sub(counts.ready)),
        (TaskState::Held, counts.held),
        (TaskState::Done, counts.done),
        (TaskState::Failed, counts.failed),
        (TaskState::Cancelled, counts.cancelled),
    ] {
        gauges.record(metric::task_count(queue, state), count as f64);
    }
}
