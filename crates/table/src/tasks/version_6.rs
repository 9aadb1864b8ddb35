//! The mark of protocol version 6, and what that version adds to a snapshot of the tasks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Tasks;
use super::families::FamilyKey;
use super::outages::{Origin, Origins};
use super::subtasks::Cascade;
use super::throttle::Spending;
use crate::protocol::Name;
use crate::protocol::forgotten::FailureCount;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Version6 {
    origins: Origins,
    queues: Vec<(Name, SavedQueue)>,
    buckets: Vec<(Name, Spending)>,
    cascades: BTreeMap<FamilyKey, Cascade>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct SavedQueue {
    overdue: Vec<u64>,
    forgotten_failures: BTreeMap<Option<String>, FailureCount>,
    delay_origins: Vec<(u64, Origin)>,
    hold_origin: Origin,
}

impl Tasks {
    /// Whether the table follows the rules of protocol version 6.
    pub(crate) const fn has_version_6(&self) -> bool {
        self.totals.origins.is_some()
    }

    /// Raises a table of version 4 or later to version 6.
    pub(crate) fn enable_version_6(&mut self) -> &mut Origins {
        self.set_version_5(true);
        if !self.has_version_6() {
            self.totals.origins = Some(Origins::default());
            self.update_all_families();
        }
        self.totals.origins.get_or_insert_default()
    }

    /// They are all unset before version 6.
    pub(crate) fn origins(&self) -> Origins {
        self.totals.origins.unwrap_or_default()
    }

    pub(crate) fn version_6(&self) -> Option<Version6> {
        let origins = self.totals.origins?;

        let mut queues = Vec::new();
        for (name, queue) in &self.queues {
            let saved = SavedQueue {
                overdue: queue.expiry.overdue.iter().map(|(number, _)| *number).collect(),
                forgotten_failures: queue.forgotten_failures.clone(),
                delay_origins: queue.delay_origins.iter().copied().collect(),
                hold_origin: queue.hold_origin,
            };
            if saved != SavedQueue::default() {
                queues.push((name.clone(), saved));
            }
        }

        let buckets = self.totals.buckets.iter();
        let buckets = buckets.map(|(name, bucket)| (name.clone(), bucket.spending)).collect();
        let cascades = self.totals.families.cascades.clone();
        Some(Version6 { origins, queues, buckets, cascades })
    }

    pub(crate) fn restore_version_6(&mut self, saved: Version6) {
        let Version6 { origins, queues, buckets, cascades } = saved;
        self.totals.origins = Some(origins);
        self.totals.families.cascades = cascades;
        self.update_all_families();

        for (name, saved) in queues {
            self.at(&name, self.totals.clock, |edit| {
                edit.queue.forgotten_failures = saved.forgotten_failures;
                edit.queue.hold_origin = saved.hold_origin;
                for number in saved.overdue {
                    edit.mark_overdue(number);
                }
                for (number, origin) in saved.delay_origins {
                    // A salvaged table may lack the task.
                    if let Some(noted) = edit.queue.delay_origins.get_mut(&number) {
                        *noted = origin;
                    }
                }
            });
        }

        for (name, spending) in buckets {
            if let Some(bucket) = self.totals.buckets.get_mut(&name) {
                bucket.spending = spending;
            }
        }
    }
}
