//! Counts the forgotten failures of each queue and batch, which would otherwise seem to have
//! succeeded (ADR 0154). A count ends with the last task of its queue or batch, so the budget
//! bounds their number. A batch also keeps its highest forgotten number, because its last members
//! leave no gap in its ids.

use super::Tasks;
use super::ids::batch_name;
use super::queue::Queue;
use crate::protocol::forgotten::{ForgottenFailures, MAX_FAILED_IDS, batch_of_end_key, end_key};
use crate::protocol::tasks::Task;
use crate::protocol::{Name, hash_prefix};

fn hash_of_id(id: &str) -> u64 {
    hash_prefix(blake3::hash(id.as_bytes()).as_bytes())
}

fn is_end_key(key: Option<&str>) -> bool {
    key.and_then(batch_of_end_key).is_some()
}

impl Queue {
    fn has_batch(&self, batch: &str) -> bool {
        self.members(batch).next().is_some()
    }

    /// The keys of the counts that cover the task `id`.
    fn failure_keys(&self, id: &str) -> Vec<Option<String>> {
        match batch_name(id) {
            Some(batch) if self.has_batch(batch) => vec![None, Some(batch.into())],
            _ => vec![None],
        }
    }

    pub(super) fn count_forgotten_failure(&mut self, id: &str) {
        for key in self.failure_keys(id) {
            let failures = self.forgotten_failures.entry(key).or_default();
            failures.count = failures.count.saturating_add(1);
            if failures.ids.len() < MAX_FAILED_IDS {
                failures.ids.push(hash_of_id(id));
            }
        }
    }

    /// Notes how far the batch of the forgotten task `id` went, unless nothing of it is left.
    pub(super) fn note_forgotten_member(&mut self, id: &str) {
        let Some(batch) = batch_name(id) else { return };
        let Ok(index) = id[batch.len() + 1..].parse::<u64>() else { return };
        if !self.has_batch(batch) {
            return;
        }

        let end = self.forgotten_failures.entry(Some(end_key(batch))).or_default();
        end.count = end.count.max(index);
    }

    /// A task that is added again replaces its forgotten failure, as a retry would.
    pub(super) fn replace_forgotten_failure(&mut self, id: &str) {
        if self.forgotten_failures.is_empty() {
            return;
        }

        let hash = hash_of_id(id);
        let keys = self.failure_keys(id);
        let mut counts = keys.iter().filter_map(|key| self.forgotten_failures.get(key));
        if !counts.any(|failures| failures.ids.contains(&hash)) {
            return;
        }

        for key in keys {
            let Some(failures) = self.forgotten_failures.get_mut(&key) else { continue };
            failures.ids.retain(|other| *other != hash);
            failures.count = failures.count.saturating_sub(1);
            if failures.count == 0 {
                self.forgotten_failures.remove(&key);
            }
        }
    }

    /// Drops the counts of the batch of the removed task `id`, if that was its last member.
    pub(super) fn prune_forgotten_failures(&mut self, id: &str) {
        if !self.forgotten_failures.is_empty()
            && let Some(batch) = batch_name(id)
            && !self.has_batch(batch)
        {
            self.forgotten_failures.remove(&Some(batch.into()));
            self.forgotten_failures.remove(&Some(end_key(batch)));
        }
    }

    /// A batch that `task` waits for, and that has a forgotten failure.
    pub(super) fn forgotten_obstacle(&self, task: &Task) -> Option<String> {
        let mut keys = task.details.after_batches.iter().cloned().map(Some);
        keys.find(|key| self.forgotten_failures.contains_key(key))?
    }
}

impl Tasks {
    /// Up to `limit` counts of the queue `name`, from that of the batch `from` on.
    pub(crate) fn forgotten_failures(
        &self,
        name: &Name,
        from: Option<String>,
        limit: usize,
    ) -> Vec<ForgottenFailures> {
        let Some(queue) = self.queues.get(name) else { return Vec::new() };
        if queue.forgotten_failures.is_empty() {
            return Vec::new();
        }

        let cleared_ms = self.journal.last_cleared_ms(name);
        let mut page = Vec::new();
        for (batch, failures) in queue.forgotten_failures.range(from..).take(limit) {
            page.push(ForgottenFailures {
                queue: name.clone(),
                batch: batch.clone(),
                failures: failures.clone(),
                cleared_ms,
            });
        }
        page
    }

    /// The forgotten failures of all queues of `region`.
    pub fn forgotten_failures_in(&self, region: &str) -> Vec<ForgottenFailures> {
        let names = self.names_in(region);
        names.flat_map(|name| self.forgotten_failures(name, None, usize::MAX)).collect()
    }

    /// A voter of version 7 would keep these counts after their batches.
    pub(super) fn drop_batch_ends(&mut self) {
        for queue in self.queues.values_mut() {
            queue.forgotten_failures.retain(|key, _| !is_end_key(key.as_deref()));
        }
    }

    /// Whether a merge adopts the count of another copy.
    pub(crate) fn lacks_failures(&self, theirs: &ForgottenFailures) -> bool {
        (self.has_version_8() || !is_end_key(theirs.batch.as_deref())) && self.is_higher(theirs)
    }

    /// Whether the count of another copy is higher, and was not cleared here since.
    fn is_higher(&self, theirs: &ForgottenFailures) -> bool {
        let Some(queue) = self.queues.get(&theirs.queue) else { return false };
        let own = queue.forgotten_failures.get(&theirs.batch).map_or(0, |own| own.count);
        let batch = theirs.batch.as_deref().map(|key| batch_of_end_key(key).unwrap_or(key));

        theirs.failures.count > own
            && batch.is_none_or(|batch| queue.has_batch(batch))
            && self.journal.last_cleared_ms(&theirs.queue) <= theirs.cleared_ms
    }

    /// Adopts the count of another copy, whose tasks have to be here already.
    pub(crate) fn import_failures(&mut self, theirs: ForgottenFailures) {
        if self.is_higher(&theirs)
            && let Some(queue) = self.queues.get_mut(&theirs.queue)
        {
            // Readers ask for the failures only if the queue has forgotten tasks.
            let is_end = is_end_key(theirs.batch.as_deref());
            let at_least = if is_end { 1 } else { theirs.failures.count };
            queue.forgotten = queue.forgotten.max(at_least);
            queue.forgotten_failures.insert(theirs.batch, theirs.failures);
        }
    }
}
