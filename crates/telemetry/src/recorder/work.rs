//! The tasks, files and exposed servers of a node as metrics.

use std::collections::BTreeSet;

use knhk_mesh::observer::{Deed, ServerLoad, Work};
use knhk_mesh::tasks::Counts;

use crate::registry::{FileAction, FileCopies, TaskAction, TaskState, metric};
use crate::table::Table;

/// Cardinality limit: clients choose these names, so further ones are labelled `other`.
const MAX_NAMES: usize = 32;

#[derive(Default)]
pub(super) struct Tables {
    pub(super) counters: Table,
    pub(super) gauges: Table,
    /// Every queue that the node has led. Each keeps reporting zero, because a collector repeats
    /// the last value of a series that stops.
    queues: BTreeSet<String>,
    /// The same for exposed servers.
    servers: BTreeSet<String>,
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
            record(&mut self.gauges, label(&mut self.queues, name), counts);
        }
        self.queues.iter().for_each(|name| record(&mut self.gauges, name, &Counts::default()));
        for (name, ServerLoad { open, calls, failures, is_down, .. }) in &work.servers {
            let name = label(&mut self.servers, name);
            self.counters.record(metric::server_calls(name), *calls as f64);
            self.counters.record(metric::server_failures(name), *failures as f64);
            self.gauges.record(metric::server_active(name), (*open).into());
            self.gauges.record(metric::server_up(name), (!is_down).into());
        }
        for name in &self.servers {
            self.gauges.record(metric::server_active(name), 0.0);
            self.gauges.record(metric::server_up(name), 0.0);
        }
    }
}

fn label<'a>(seen: &mut BTreeSet<String>, name: &'a str) -> &'a str {
    let is_within_limit = seen.len() < MAX_NAMES || seen.contains(name);
    let name = if is_within_limit && !name.is_empty() { name } else { "other" };
    seen.insert(name.into());
    name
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
