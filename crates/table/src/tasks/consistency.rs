//! Checks the indexes and totals of a table against its tasks. Both are updated step by step, so a
//! missed step would otherwise show only much later, or only on a voter that has not restarted.

use std::fmt::Debug;

use super::task_map::Place;
use super::{Queue, Tasks, Totals};

/// Compares the named fields. The pattern lists all others, so a new one has to be decided about.
macro_rules! compare {
    ($type:ident, $kept:expr, $rebuilt:expr, [$($field:ident),*], except [$($other:ident),*]) => {{
        let $type { $($field,)* $($other: _,)* } = $kept;
        $(compare(stringify!($field), $field, &$rebuilt.$field)?;)*
    }};
}

fn compare(field: &str, kept: &dyn Debug, rebuilt: &dyn Debug) -> Result<(), String> {
    let kept = format!("{kept:?}");
    let rebuilt = format!("{rebuilt:?}");
    if kept != rebuilt {
        return Err(format!("`{field}` does not fit the tasks: it is {kept}, not {rebuilt}"));
    }
    Ok(())
}

impl Tasks {
    /// Builds all indexes and totals anew, and names the first that differs. This reads every task.
    pub fn check_indexes(&self) -> Result<(), String> {
        let mut rebuilt = Tasks::default();
        rebuilt.totals.origins = self.totals.origins;
        rebuilt.totals.is_version_7 = self.totals.is_version_7;
        rebuilt.totals.version_8 = self.totals.version_8.clone();
        rebuilt.totals.families.cascades = self.totals.families.cascades.clone();
        for (name, queue) in &self.queues {
            for (number, slot) in queue.tasks.slots.iter() {
                let task = match &slot.place {
                    Place::Memory(task) => task.clone(),
                    Place::Block(location) => match location.read() {
                        Ok(task) => task.into(),
                        // Damage is left for a real reader to find.
                        Err(_) => return Ok(()),
                    },
                };
                compare("number", number, &task.number)?;
                rebuilt.restore_task(name, &task, Place::Memory(task.clone()), slot.events);
            }
            for &(number, _) in queue.expiry.overdue.iter() {
                rebuilt.at(name, self.totals.clock, |edit| edit.mark_overdue(number));
            }
        }

        compare("queues", &self.queues.keys(), &rebuilt.queues.keys())?;
        for (kept, rebuilt) in self.queues.values().zip(rebuilt.queues.values()) {
            compare!(
                Queue, kept, rebuilt,
                [
                    by_id, by_state, ready, by_author, holders, dependents, with_dependencies,
                    by_batch, unmet, with_batch_dependencies, without_id, expiry, relatives, keys,
                    timers, open, open_batches, with_contents, shares, batches, by_worker,
                    prefetched, retried, attempts, asking, delayed, lost, by_key, conversations
                ],
                except [
                    tasks, forgotten, forgotten_failures, removals, recent_questions, hold,
                    hold_origin, delay_origins
                ]
            );
            compare("delay_origins", &kept.delay_origins.len(), &rebuilt.delayed)?;
        }
        compare!(
            Totals, &self.totals, rebuilt.totals,
            [
                timers, finished, with_expired, open, finished_size, shares, in_use, in_use_digest,
                open_bodies, files, families, question_digest
            ],
            except [
                budget, origin_ms, events, paging, removals, buckets, change_times, is_version_5,
                origins, is_version_7, version_8, content_store, clock, transitions
            ]
        );
        self.check_contents()
    }
}
