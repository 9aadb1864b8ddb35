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
        let mut tasks = 0;
        let merge_one = |item: MergeItem| {
            let is_task = item.task().is_some() || matches!(item, MergeItem::Cleared { .. });
            let outcome = self.merge_item(name, by, item, &terms);
            tasks += u64::from(is_task && outcome == Merged);
            outcome
        };
        let outcomes = items.into_iter().map(merge_one).collect();
        if tasks > 0 {
            self.note_merge(name, by, tasks);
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
            MergeItem::Task { task, events, seen }
            | MergeItem::NumberedTask { task, events, seen } => {
                match self.tasks.step_for(name, task, *events, *seen, terms) {
                    Step::Nothing(outcome) => Some(outcome),
                    _ => None,
                }
            }
            MergeItem::Cleared { id, last, .. } => {
                self.tasks.number_if_unchanged(name, id, *last).is_none().then_some(Known)
            }
            MergeItem::Done { lease, events } => self.outcome_for_done(lease, *events),
            MergeItem::Reopened { name: text, done, .. } => {
                let claim = Name { region: name.region.clone(), text: text.clone() };
                (self.claim_events.done.get(&claim) != Some(done)).then_some(Known)
            }
        }
    }

    fn outcome_for_done(&self, lease: &Lease, events: Events) -> Option<MergeOutcome> {
        let is_reopened_there = events.reset != 0 && !self.knows(events.reset);
        let is_reopened_here =
            self.claim_events.reopened.get(&lease.name).is_some_and(|own| match events.last {
                0 => own.fence >= lease.fence,
                _ => own.event != events.reset && !is_reopened_there,
            });
        if self.knows(done_event(lease, events)) || is_reopened_here {
            return Some(Known);
        }
        match self.leases.get(&lease.name).filter(|own| own.state == ClaimState::Done) {
            Some(own) if own.fence == lease.fence && own.holder == lease.holder => Some(Known),
            Some(_) => None,
            None => (self.done_quota_used(&lease.holder.node) >= MAX_CLAIMS).then_some(Unmerged),
        }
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
            MergeItem::Cleared { id, last, was_done } => {
                let number = self.tasks.number_if_unchanged(name, &id, last);
                let clear = |number| self.tasks.merge_clear(name, number, was_done, self.clock);
                return number.map_or(Known, clear);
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
        let own = self.leases.get(&name).filter(|own| own.state == ClaimState::Done);
        if own.is_some_and(|own| own.seen_at(self.clock).left >= lease.left) {
            return Known;
        }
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
        if let Some(at_ms) = self.tasks.unix_ms(self.clock) {
            self.tasks.journal.note(at_ms, name, by, Note::Merged { count: tasks }, None);
        }
    }

    /// Begins to compare the queue `name` with that of the group.
    pub fn difference(&self, name: &Name) -> Difference<'_> {
        Difference::new(&self.tasks, name, self.clock)
    }

    /// The done claims of `region`, as items of a merge.
    pub fn done_items(&self, region: &str) -> Vec<MergeItem> {
        let done = self.leases_of(region).into_iter().filter(|it| it.state == ClaimState::Done);
        let item = |lease: Lease| {
            let events = self.claim_events.of(&lease.name);
            MergeItem::Done { lease: lease.into(), events }
        };
        done.map(item).collect()
    }

    /// The claims of `region` that were reopened, and are not done again.
    pub fn reopened_claims(&self, region: &str) -> Vec<String> {
        let all = self.claim_events.reopened.keys();
        let open = all.filter(|name| name.region == region && !self.is_done(name));
        open.map(|name| name.text.clone()).collect()
    }

    /// What this copy has reopened of the done claims that the group lists as `theirs`.
    pub fn reopened_items(&self, region: &str, theirs: Vec<EventRow>) -> Vec<MergeItem> {
        let item = |EventRow { id, events, .. }| {
            let name = Name { region: region.into(), text: id };
            let done = events.created;
            let reopened = self.claim_events.of(&name).reset;
            let is_since = self.knows(done) && reopened != events.reset;
            is_since.then_some(MergeItem::Reopened { name: name.text, done, reopened })
        };
        theirs.into_iter().filter_map(item).collect()
    }
}
