//! Lists of tasks (ADR 0143). The table does not remember a list: each of its tasks is held under
//! a nonce of its own, and ends like any other.

use std::time::Duration;

use super::attempts::hold_until;
use super::queue::{Detail, Queue};
use super::queue_mut::QueueMut;
use super::{Tasks, Totals};
use crate::protocol::lists::TakeList;
use crate::protocol::tasks::{PART_BYTES, TaskOutcome};
use crate::protocol::{Holder, Name, Outcome};

/// A list takes no further task once the attachable bodies of its tasks have so many bytes.
const MAX_BODY_BYTES: u64 = 512 << 10;

impl Queue {
    /// Whether the agent of `by` has a task under one of `nonces`.
    pub fn holds_any(&self, by: &Holder, nonces: &[u64]) -> bool {
        let mut holder = by.clone();
        for nonce in nonces {
            holder.nonce = *nonce;
            if self.is_holder(&holder) {
                return true;
            }
        }
        false
    }
}

impl Totals {
    /// The next task, unless it has to go singly. A list never passes over such a task.
    fn next_in_list(
        &self,
        name: &Name,
        queue: &Queue,
        by: &Holder,
        list: &TakeList,
        clock: Duration,
    ) -> Option<u64> {
        let task = self.next_to_prefetch(name, queue, by, &list.take, clock)?;

        // A crash can repeat the calls of a list, which the author of this task has ruled out.
        if list.is_prefetch && task.spec.max_attempts == 1 {
            return None;
        }
        Some(task.number)
    }
}

impl Tasks {
    /// Whether `list` would get a task now.
    pub fn has_task_for_list(&self, name: &Name, by: &Holder, list: &TakeList) -> bool {
        let Some(queue) = self.queues.get(name) else { return false };
        self.totals.next_in_list(name, queue, by, list, self.totals.clock).is_some()
            || queue.holds_any(by, &list.nonces)
    }
}

impl QueueMut<'_> {
    pub(super) fn take_list(&mut self, by: &Holder, list: &TakeList, fence: &mut u64) -> Outcome {
        let is_repeated = self.queue.holds_any(by, &list.nonces);
        let mut tasks = Vec::new();
        let mut bytes = 0;
        let mut body_bytes = 0;
        let mut last_number = 0;

        for nonce in &list.nonces {
            let holder = Holder { nonce: *nonce, ..by.clone() };
            let outcome = if self.queue.is_holder(&holder) {
                self.take(holder, &list.take, Detail::NoHistory, fence)
            } else if is_repeated {
                tasks.push(None);
                continue;
            } else {
                let next = self.totals.next_in_list(self.name, self.queue, by, list, self.clock);
                let Some(number) = next else { break };
                // Readers get the results of one commit in the order of their numbers, which has
                // to be the order in which the worker ran them.
                if list.is_prefetch && number < last_number {
                    break;
                }
                last_number = number;

                *fence = fence.saturating_add(1);
                self.begin(number, holder, &list.take, *fence, list.is_prefetch);
                self.taken(number, Detail::NoHistory)
            };

            let Outcome::Task(TaskOutcome::Taken(task)) = outcome else { break };
            // All voters have to stop at the same task, so these sums are part of the protocol.
            bytes += task.weight();
            if self.totals.is_version_7 {
                body_bytes += task.spec.body.attachable_size();
            }
            tasks.push(Some(task));
            if bytes >= PART_BYTES || body_bytes >= MAX_BODY_BYTES {
                break;
            }
        }
        Outcome::Task(TaskOutcome::TakenList(tasks))
    }

    /// Extends leases, and confirms no prefetch. The list is lost if none of its tasks is held.
    pub(super) fn renew_list(&mut self, by: &Holder, nonces: &[u64], ttl: Duration) -> Outcome {
        let until = self.clock.saturating_add(ttl);
        let mut outcome = Outcome::Lost;

        for nonce in nonces {
            let holder = Holder { nonce: *nonce, ..by.clone() };
            if let Some(&number) = self.queue.holders.get(&holder) {
                self.change(number, |task| hold_until(task, until));
                outcome = Outcome::Applied;
            }
        }
        outcome
    }
}
