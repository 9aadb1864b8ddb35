//! The one merge for all copies that have diverged (ADR 0114). The copy that lost lists its items,
//! and the table of the group decides about each. `tasks/merge.rs` has the rules for tasks.
//!
//! A done claim of the copy is done here too, also if somebody holds it, unless it was reopened
//! here since the copies parted. One that the copy has reopened is reopened, unless it was done
//! again here.

use super::{MAX_CLAIMS, Table};
use crate::protocol::merge::MergeOutcome::{Known, Merged, Unmerged};
use crate::protocol::merge::{
    EventId, EventRow, Events, Merge, MergeItem, MergeOutcome, MergeTerms,
};
use crate::protocol::tasks::TaskOutcome;
use crate::protocol::{ClaimState, Holder, Lease, Name, Outcome};
use crate::tasks::difference::Difference;
use crate::tasks::journal::Note;
use crate::tasks::merge::{Step, derived_id};

/// A merge raises the fence up to this number within its epoch, which leaves 2^44 further ones.
const MAX_MERGED_FENCE: u64 = 0xf0 << 40;
/// The most ranges in one [`MergeItem::Removed`].
const RANGES_PER_ITEM: usize = 1_024;

/// The event that marked a claim as done. Before version 4 it has no id, so one is derived.
fn done_event(lease: &Lease, events: Events) -> EventId {
    match events.created {
        0 => derived_id(&(&lease.name, lease.fence, lease.holder.nonce)),
        id => id,
    }
}

impl Table {
    pub(super) fn merge(&mut self, name: &Name, by: &Holder, merge: Merge) -> Outcome {
        let Merge { items, terms } = merge;
        let highest = u64::from(self.epoch()) << 48 | MAX_MERGED_FENCE;
        self.last_fence = self.last_fence.max(terms.last_fence.min(highest));

        let mut outcomes = Vec::with_capacity(items.len());
        let mut merged_tasks = 0;
        for item in items {
            let is_task = item.task().is_some() || matches!(item, MergeItem::Cleared { .. });
            let outcome = self.merge_item(name, by, item, &terms);
            if is_task && outcome == Merged {
                merged_tasks += 1;
            }
            outcomes.push(outcome);
        }

        if merged_tasks > 0 {
            self.note_merge(name, by, merged_tasks);
        }
        self.tasks.evict(self.clock);
        Outcome::Task(TaskOutcome::Merged(outcomes))
    }

    /// The outcome of an item for the queue `name`, if it changes nothing.
    pub fn outcome_without_change(
        &self,
        name: &Name,
        item: &MergeItem,
        terms: &MergeTerms,
    ) -> Option<MergeOutcome> {
        match item {
            MergeItem::Decided(outcome) => Some(*outcome),
            MergeItem::Head(head) => Some(if self.knows(*head) { Known } else { Unmerged }),
            MergeItem::Progress(task) => self.tasks.adopter_of(name, task).err(),
            MergeItem::Settings(theirs) => self.tasks.merged_settings(theirs, terms).err(),
            MergeItem::ForgottenFailures(theirs) => {
                if self.tasks.lacks_failures(theirs) {
                    None
                } else {
                    Some(Known)
                }
            }
            MergeItem::Removed(ranges) => {
                let events = self.tasks.events();
                if ranges.iter().all(|range| events.covers(*range)) { Some(Known) } else { None }
            }
            MergeItem::Task { task, events, seen }
            | MergeItem::NumberedTask { task, events, seen } => {
                match self.tasks.step_for(name, task, *events, *seen, terms) {
                    Step::Nothing(outcome) => Some(outcome),
                    _ => None,
                }
            }
            MergeItem::Cleared { id, last, .. } => {
                let is_unchanged = self.tasks.number_if_unchanged(name, id, *last).is_some();
                if is_unchanged { None } else { Some(Known) }
            }
            MergeItem::Done { lease, events } => self.outcome_for_done(lease, *events),
            MergeItem::Reopened { name: text, done, .. } => {
                let claim = Name { region: name.region.clone(), text: text.clone() };
                let is_unchanged = self.claim_events.done.get(&claim) == Some(done);
                if is_unchanged { None } else { Some(Known) }
            }
        }
    }

    /// The outcome for a done claim of the copy, or `None` if it has to be merged.
    fn outcome_for_done(&self, lease: &Lease, events: Events) -> Option<MergeOutcome> {
        let is_reopened_there = events.reset != 0 && !self.knows(events.reset);
        let is_reopened_here = match self.claim_events.reopened.get(&lease.name) {
            None => false,
            // A backup, or a claim from before version 4, has no events. The fences tell the order.
            Some(own) if events.last == 0 => own.fence >= lease.fence,
            Some(own) => own.event != events.reset && !is_reopened_there,
        };
        if self.knows(done_event(lease, events)) || is_reopened_here {
            return Some(Known);
        }

        if let Some(own) = self.leases.get(&lease.name)
            && own.state == ClaimState::Done
        {
            let is_same = own.fence == lease.fence && own.holder == lease.holder;
            return if is_same { Some(Known) } else { None };
        }

        if self.done_quota_used(&lease.holder.node) >= MAX_CLAIMS {
            return Some(Unmerged);
        }
        None
    }

    fn merge_item(
        &mut self,
        name: &Name,
        by: &Holder,
        item: MergeItem,
        terms: &MergeTerms,
    ) -> MergeOutcome {
        if let Some(outcome) = self.outcome_without_change(name, &item, terms) {
            return outcome;
        }

        match item {
            MergeItem::Task { task, events, seen } => {
                let step = self.tasks.step_for(name, &task, events, seen, terms);
                return self.tasks.merge_task(name, by.node, *task, events, step, self.clock);
            }
            MergeItem::NumberedTask { task, events, seen } => {
                let step = match self.tasks.step_for(name, &task, events, seen, terms) {
                    Step::Append => Step::Insert,
                    step => step,
                };
                return self.tasks.merge_task(name, by.node, *task, events, step, self.clock);
            }
            MergeItem::Progress(task) => return self.tasks.merge_progress(name, *task, self.clock),
            MergeItem::Settings(theirs) => match self.tasks.merged_settings(&theirs, terms) {
                Ok(merged) => self.tasks.import_settings(merged, self.clock),
                Err(outcome) => return outcome,
            },
            MergeItem::ForgottenFailures(theirs) => self.tasks.import_failures(*theirs),
            MergeItem::Removed(ranges) => self.tasks.events_mut().insert_changes(ranges),
            MergeItem::Cleared { id, last, was_done } => {
                let Some(number) = self.tasks.number_if_unchanged(name, &id, last) else {
                    return Known;
                };
                return self.tasks.merge_clear(name, number, was_done, self.clock);
            }
            MergeItem::Done { lease, events } => return self.merge_done(*lease, events, by),
            MergeItem::Reopened { name: text, reopened, .. } => {
                let claim = Name { region: name.region.clone(), text };
                let fence = self.leases.get(&claim).map_or(0, |lease| lease.fence);
                self.reopen(&claim, by, None);
                self.claim_events.note_reopening(&claim, reopened, fence);
                self.tasks.events_mut().insert(reopened);
            }
            MergeItem::Head(_) | MergeItem::Decided(_) => {}
        }
        Merged
    }

    /// If both copies have done the claim, the one that stays done for longer counts.
    fn merge_done(&mut self, lease: Lease, events: Events, by: &Holder) -> MergeOutcome {
        let name = lease.name.clone();
        let event = done_event(&lease, events);
        self.tasks.events_mut().insert(event);

        if let Some(own) = self.leases.get(&name)
            && own.state == ClaimState::Done
            && own.seen_at(self.clock).left >= lease.left
        {
            return Known;
        }

        // The copy has reopened the claim before it did it again.
        if events.reset != 0 && !self.knows(events.reset) {
            self.claim_events.note_reopening(&name, events.reset, 0);
            self.tasks.events_mut().insert(events.reset);
        }

        self.claim_events.note_done(&name, event);
        self.note(lease.clone());
        self.insert(lease);
        self.note_merge(&name, by, 0);
        Merged
    }

    /// A count of 0 stands for the claim `name`.
    fn note_merge(&mut self, name: &Name, by: &Holder, tasks: u64) {
        if self.tasks.has_version_3()
            && let Some(at_ms) = self.tasks.unix_ms(self.clock)
        {
            self.tasks.journal.note(at_ms, name, by, Note::Merged { count: tasks }, None);
        }
    }

    /// Begins to compare the queue `name` with that of the group.
    pub fn difference(&self, name: &Name) -> Difference<'_> {
        Difference::new(&self.tasks, name, self.clock)
    }

    /// The events of all that this copy has cleared, forgotten or reopened, as items of a merge.
    pub fn removed_items(&self) -> Vec<MergeItem> {
        // A salvage does not know all events of the tasks that it could not read.
        if self.tasks.lost() > 0 {
            return Vec::new();
        }

        let mut present = self.tasks.events_of_tasks();
        present.extend(self.claim_events.done.values());
        present.extend(self.claim_events.reopened.values().map(|reopening| reopening.event));

        let removed = self.tasks.events().changes_without(present);
        removed.chunks(RANGES_PER_ITEM).map(|ranges| MergeItem::Removed(ranges.into())).collect()
    }

    /// The done claims of `region`, as items of a merge.
    pub fn done_items(&self, region: &str) -> Vec<MergeItem> {
        let mut items = Vec::new();
        for lease in self.leases_of(region) {
            if lease.state == ClaimState::Done {
                let events = self.claim_events.of(&lease.name);
                items.push(MergeItem::Done { lease: lease.into(), events });
            }
        }
        items
    }

    /// The claims of `region` that were reopened, and are not done again.
    pub fn reopened_claims(&self, region: &str) -> Vec<String> {
        let reopened = self.claim_events.reopened.keys();
        let open = reopened.filter(|name| name.region == region && !self.is_done(name));
        open.map(|name| name.text.clone()).collect()
    }

    /// What this copy has reopened of the done claims that the group lists as `theirs`.
    pub fn reopened_items(&self, region: &str, theirs: Vec<EventRow>) -> Vec<MergeItem> {
        let mut items = Vec::new();
        for EventRow { id, events, .. } in theirs {
            let name = Name { region: region.into(), text: id };
            let done = events.created;
            let reopened = self.claim_events.of(&name).reset;

            // If this copy does not know `done`, the group did the claim after they parted.
            if self.knows(done) && reopened != events.reset {
                items.push(MergeItem::Reopened { name: name.text, done, reopened });
            }
        }
        items
    }
}
