//! Builds a table from what is readable of a damaged log (ADR 0130).
//!
//! The entries after the snapshot cannot simply be applied. Without a lost task, each request for a
//! task would get another one than it got, and all results after it would be refused. So those
//! requests are skipped, and an attempt begins when an entry reports on it.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use super::Table;
use super::snapshot::Damage;
use crate::blocks::BlockStore;
use crate::protocol::tasks::{TaskOp, TaskOutcome, TaskRequest};
use crate::protocol::{Action, Batch, Command, Name, Outcome};
use crate::tasks::merge::derived_id;

/// A table that is being salvaged. It writes no block.
#[derive(Default)]
pub struct Salvage {
    table: Table,
    /// Whether it lacks a task or an entry, so that it differs from the sound copies.
    has_diverged: bool,
    /// By queue: the number of the first placeholder whose id is unknown.
    unnamed: BTreeMap<Name, u64>,
    /// The numbers of the placeholders, by queue and id. A later entry may clear them.
    placeholders: BTreeMap<(Name, String), u64>,
    /// The last fence before it diverged. The table knows which task each earlier one was for.
    known_fence: u64,
    diverged_at: Duration,
}

/// The task and the fence of the attempt that `op` reports on.
fn attempt_in(op: &TaskOp) -> Option<(&str, u64)> {
    match op {
        TaskOp::Act { id, action } => {
            let (fence, _) = action.on_attempt()?;
            Some((id, fence))
        }
        TaskOp::Finish { id, fence, .. } | TaskOp::Log { id, fence, .. } => Some((id, *fence)),
        TaskOp::Checkpoint { id, checkpoint } => Some((id, checkpoint.fence)),
        _ => None,
    }
}

impl Salvage {
    /// Begins with a snapshot as [`Table::read_stored`] takes it, which `open` returns. A task with
    /// a damaged body, result or checkpoint is lost like one with a damaged record.
    pub fn of_snapshot<R: Read>(
        open: impl Fn() -> io::Result<R>,
        store: &Arc<dyn BlockStore>,
    ) -> io::Result<Salvage> {
        let mut damage = Damage::default();
        let mut table = Table::read_index(open()?, store, None, Some(&mut damage))?;
        if !damage.contents.is_empty() {
            // The contents follow the tasks, so only a second pass can leave those out.
            damage.tasks.clear();
            table = Table::read_index(open()?, store, None, Some(&mut damage))?;
        }

        let mut salvage = Salvage { table, ..Salvage::default() };
        for (task, events) in damage.tasks {
            salvage.diverge();
            let Table { tasks, clock, .. } = &mut salvage.table;
            // A merge must not take the task for one that was cleared here.
            for event in [events.created, events.reset, events.last] {
                tasks.events_mut().remove(event);
            }

            let (id, is_known) = tasks.add_placeholder(&task, *clock);
            salvage.placeholders.insert((task.queue.clone(), id), task.number);
            if !is_known {
                salvage.unnamed.entry(task.queue).or_insert(task.number);
            }
        }
        Ok(salvage)
    }

    /// Notes that something is missing. Sound copies do not count as a part of this table then,
    /// and later events get other ids than they have there.
    pub fn diverge(&mut self) {
        if self.has_diverged {
            return;
        }

        self.has_diverged = true;
        self.known_fence = self.table.last_fence;
        self.diverged_at = self.table.clock;

        if self.table.tasks.has_version_4() {
            let events = self.table.tasks.events_mut();
            events.forget_batches();
            events.cursor.begin(derived_id(&events.cursor));
        }
    }

    /// Applies the next readable entry.
    pub fn apply(&mut self, batch: &Batch) {
        if !self.has_diverged {
            self.table.apply(batch);
            return;
        }

        // An empty batch advances the clock, and fires the timers.
        let after = self.table.batches;
        self.table.apply(&Batch { after, elapsed: batch.elapsed, commands: [].into() });

        for command in batch.commands.iter().cloned() {
            match command {
                Command::TaskRequest(request) => self.replay_request(request),
                Command::Begin { random } => {
                    self.table.execute(Command::Begin { random: derived_id(&random) });
                }
                Command::Claim { name, holder, action: Action::Done } => {
                    // Its renewals name a fence that it may not have here, so it may have expired.
                    self.table.claim(name.clone(), holder.clone(), Action::Take(Duration::ZERO));
                    self.table.claim(name, holder, Action::Done);
                }
                other => {
                    self.table.execute(other);
                }
            }
        }
    }

    fn replay_request(&mut self, mut request: TaskRequest) {
        let table = &mut self.table;
        let TaskRequest { name, holder, op } = &mut request;
        match op {
            TaskOp::Take { .. } | TaskOp::TakeAs(_) | TaskOp::Prefetch(_) => {
                // It is skipped, but may have used a fence in the sound copies.
                table.last_fence = table.last_fence.saturating_add(1);
                return;
            }
            TaskOp::TakeList(list) => {
                table.last_fence = table.last_fence.saturating_add(list.nonces.len() as u64);
                return;
            }
            TaskOp::FinishAndTake(both) => {
                table.last_fence = table.last_fence.saturating_add(1);
                *op = both.without_take();
            }
            TaskOp::DoneFor(_) => {
                // The claim may have expired here, as in `apply`.
                table.claim(name.clone(), holder.clone(), Action::Take(Duration::ZERO));
            }
            TaskOp::Add(specs) => {
                for spec in specs {
                    self.placeholders.remove(&(name.clone(), spec.id.clone()));
                }
            }
            TaskOp::Submit(tasks) => {
                for task in tasks {
                    self.placeholders.remove(&(name.clone(), task.spec.id.clone()));
                }
            }
            _ => {}
        }

        if let Some((id, fence)) = attempt_in(op) {
            table.last_fence = table.last_fence.max(fence);
            if fence > self.known_fence {
                table.tasks.replay_attempt(
                    name,
                    (id, fence),
                    holder,
                    self.diverged_at,
                    table.clock,
                );
            }
        }

        // Neither a lost task nor a lost dependency may take a whole list of new tasks with it.
        // Only version 5 replaces placeholders, but the later entries need the old rules again.
        let stays_version_5 = table.tasks.has_version_5() || request.op.version() >= 5;
        // A renewal has to follow the rules under which it was answered.
        table.tasks.set_version_5(stays_version_5 || attempt_in(&request.op).is_none());
        while let Outcome::Task(TaskOutcome::Unknown { id }) = table.request(request.clone())
            && request.op.adds_tasks()
        {
            table.tasks.append_placeholder(&request.name, id, table.clock);
        }
        table.tasks.set_version_5(stays_version_5);
    }

    /// The table after the last entry.
    pub fn finish(self) -> Table {
        let Salvage { mut table, has_diverged, mut unnamed, placeholders, .. } = self;
        if has_diverged {
            table.tasks.release_all(table.clock);
        }

        for ((queue, id), number) in placeholders {
            if !table.tasks.renew_placeholder(&queue, &id, table.clock) {
                // It was cleared as a failed task, although the lost one may be unfinished.
                table.tasks.append_placeholder(&queue, id, table.clock);
                let first = unnamed.entry(queue).or_insert(number);
                *first = number.min(*first);
            }
        }

        for (queue, number) in unnamed {
            table.tasks.fail_possible_dependents(&queue, number, table.clock);
        }
        table.tasks.remove_unused_contents();
        table
    }
}
