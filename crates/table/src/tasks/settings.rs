//! Reads, changes, imports and merges the throttles, the budget, and the counts of forgotten tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::queue::Queue;
use super::queue_mut::QueueMut;
use super::throttle::Bucket;
use super::{MAX_QUEUES, Tasks, Totals};
use crate::protocol::merge::{MergeOutcome, MergeTerms};
use crate::protocol::quotas::{BudgetChange, Size};
use crate::protocol::settings::{Settings, Stamped};
use crate::protocol::throttle::{Hold, Throttle, ThrottleChange};
use crate::protocol::{Name, Outcome, PAGE};

/// When the limits were last changed, in milliseconds since 1970. A merge keeps the later change.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct ChangeTimes {
    budget_ms: u64,
    /// Also of throttles that were removed.
    pub(super) throttles: BTreeMap<Name, ThrottleTimes>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ThrottleTimes {
    rate_ms: u64,
    concurrency_ms: u64,
}

/// A change counts as later than the one before it, whatever the clocks of their leaders showed.
fn advance(changed_ms: &mut u64, now_ms: u64) {
    *changed_ms = now_ms.max(changed_ms.saturating_add(1));
}

impl Totals {
    fn throttle_times(&self, name: &Name) -> ThrottleTimes {
        self.change_times.throttles.get(name).copied().unwrap_or_default()
    }

    fn set_throttle_times(&mut self, name: &Name, times: ThrottleTimes) {
        let by_queue = &mut self.change_times.throttles;
        if by_queue.len() >= 2 * MAX_QUEUES {
            // A later merge may bring back one of the removed throttles, and lifts none.
            by_queue.retain(|name, _| self.buckets.contains_key(name));
        }

        if times != ThrottleTimes::default() {
            by_queue.insert(name.clone(), times);
        }
    }
}

impl QueueMut<'_> {
    /// The outcome is [`Outcome::Lost`] if the change has a burst, and the queue no rate.
    pub(super) fn change_throttle(&mut self, change: ThrottleChange) -> Outcome {
        let old = self.totals.buckets.get(self.name).copied().unwrap_or_default().throttle;
        let Some(new) = change.applied_to(old) else { return Outcome::Lost };
        let outcome = self.set_throttle(new);
        if outcome != Outcome::Applied || !self.totals.has_version_5() {
            return outcome;
        }

        let now_ms = self.totals.unix_ms(self.clock).unwrap_or(0);
        let mut times = self.totals.throttle_times(self.name);
        if change.rate.is_some() || change.burst.is_some() {
            advance(&mut times.rate_ms, now_ms);
        }
        if change.concurrency.is_some() {
            advance(&mut times.concurrency_ms, now_ms);
        }
        self.totals.set_throttle_times(self.name, times);
        Outcome::Applied
    }
}

impl Queue {
    /// What the queue has beside its tasks. See [`Tasks::settings_of`] for why all is named.
    const fn forgotten_and_hold(&self) -> (u64, Option<&Hold>) {
        let Queue {
            forgotten,
            hold,
            // These travel in parts of their own.
            tasks: _,
            forgotten_failures: _,
            // A new group counts waits from its start, and finds the overdue tasks by their timers.
            delay_origins: _,
            hold_origin: _,
            expiry: _,
            // These only wake waiters.
            removals: _,
            recent_questions: _,
            // These follow from the tasks.
            by_id: _,
            by_batch: _,
            by_state: _,
            ready: _,
            by_author: _,
            holders: _,
            dependents: _,
            unmet: _,
            with_dependencies: _,
            with_batch_dependencies: _,
            timers: _,
            open: _,
            open_batches: _,
            with_contents: _,
            shares: _,
            batches: _,
            by_worker: _,
            prefetched: _,
            retried: _,
            attempts: _,
            asking: _,
            delayed: _,
            lost: _,
            without_id: _,
            relatives: _,
            keys: _,
            by_key: _,
            conversations: _,
        } = self;
        (*forgotten, hold.as_ref())
    }
}

impl Tasks {
    pub(crate) const fn set_version_5(&mut self, is_version_5: bool) {
        self.totals.is_version_5 = is_version_5;
    }

    /// What a snapshot has from version 5 on.
    pub(crate) fn version_5(&self) -> Option<ChangeTimes> {
        if !self.has_version_5() {
            return None;
        }
        Some(self.totals.change_times.clone())
    }

    pub(crate) fn restore_version_5(&mut self, times: ChangeTimes) {
        self.set_version_5(true);
        self.totals.change_times = times;
    }

    pub(crate) fn change_budget(&mut self, change: BudgetChange, now_ms: u64) {
        self.set_budget(Some(change.applied_to(self.totals.budget())));
        advance(&mut self.totals.change_times.budget_ms, now_ms);
    }

    /// The settings of a queue or of the group, without the time of the last clear.
    ///
    /// The patterns name every field, so that a new one does not compile before it has its place in
    /// a snapshot (`table/snapshot.rs`), and here for backups, recoveries and merges.
    fn settings_of(&self, name: Name, clock: Duration) -> Settings {
        // The next leader derives the exclusions again, and the journal stays with its group.
        let Tasks { queues, totals, exclusions: _, journal: _ } = self;
        let Totals {
            budget,
            buckets,
            change_times,
            // A recovery carries these in chunks of their own. A backup does without them.
            events: _,
            version_8: _,
            // Each group has its own.
            origin_ms: _,
            clock: _,
            is_version_5: _,
            is_version_7: _,
            origins: _,
            paging: _,
            removals: _,
            transitions: _,
            // A cascade ends within its request, and the rest of this follows from the tasks.
            families: _,
            // These follow from the tasks.
            files: _,
            timers: _,
            finished: _,
            with_expired: _,
            open: _,
            finished_size: _,
            shares: _,
            in_use: _,
            in_use_digest: _,
            open_bodies: _,
            // A backup has these as files, and a merge attaches them to their tasks.
            content_store: _,
            question_digest: _,
        } = totals;

        let mut settings = Settings::new(name);
        if settings.name.text.is_empty() {
            settings.budget = Stamped { value: *budget, changed_ms: change_times.budget_ms };
            return settings;
        }

        let Bucket { throttle: Throttle { rate, concurrency }, full_at, spending: _ } =
            buckets.get(&settings.name).copied().unwrap_or_default();
        let ThrottleTimes { rate_ms, concurrency_ms } = totals.throttle_times(&settings.name);
        settings.rate = Stamped { value: rate, changed_ms: rate_ms };
        settings.concurrency = Stamped { value: concurrency, changed_ms: concurrency_ms };
        settings.refill = full_at.saturating_sub(clock);

        if let Some((forgotten, hold)) = queues.get(&settings.name).map(Queue::forgotten_and_hold) {
            settings.forgotten = forgotten;
            if let Some(Hold { by, until }) = hold
                && *until > clock
            {
                settings.hold = Some(Hold { by: by.clone(), until: *until - clock });
            }
        }
        settings
    }

    /// A page of the settings of the queues of `region` that follow `after`, also of those that
    /// have only tasks. Without `after`, it begins with those of the group.
    pub(crate) fn settings_page(
        &self,
        region: &str,
        after: Option<&str>,
        clock: Duration,
    ) -> Vec<Settings> {
        let start = Name { region: region.into(), text: after.unwrap_or_default().into() };
        let later = (Excluded(&start), Unbounded);

        // A queue without tasks may still have a throttle, or the time at which one was removed.
        let mut names = BTreeSet::new();
        if after.is_none() {
            names.insert(&start);
        }
        names.extend(self.queues.range(later).map(|(name, _)| name).take(PAGE));
        names.extend(self.totals.buckets.range(later).map(|(name, _)| name).take(PAGE));
        let throttle_times = &self.totals.change_times.throttles;
        names.extend(throttle_times.range(later).map(|(name, _)| name).take(PAGE));

        let mut page = Vec::new();
        for name in names.into_iter().filter(|name| name.region == region).take(PAGE) {
            let mut settings = self.settings_of(name.clone(), clock);
            if settings.forgotten > 0 {
                settings.cleared_ms = self.journal.last_cleared_ms(name);
            }
            page.push(settings);
        }
        page
    }

    /// Replaces the settings of a queue, whose tasks have to be there already.
    pub(crate) fn import_settings(&mut self, settings: Settings, clock: Duration) {
        let throttle = settings.throttle();
        let Settings { name, budget, rate, concurrency, refill, hold, forgotten, cleared_ms: _ } =
            settings;
        if name.text.is_empty() {
            self.set_budget(budget.value);
            self.totals.change_times.budget_ms = budget.changed_ms;
            return;
        }

        if throttle == Throttle::default() {
            self.totals.buckets.remove(&name);
        } else {
            let full_at = clock.saturating_add(refill);
            let bucket = Bucket::new(throttle, full_at, self.totals.origin());
            self.totals.buckets.insert(name.clone(), bucket);
        }
        let times =
            ThrottleTimes { rate_ms: rate.changed_ms, concurrency_ms: concurrency.changed_ms };
        self.totals.set_throttle_times(&name, times);

        if let Some(queue) = self.queues.get_mut(&name) {
            queue.forgotten = forgotten;
            queue.hold_origin = self.totals.origin();
            queue.hold = hold.map(|hold| Hold { until: clock.saturating_add(hold.until), ..hold });
        }
    }

    /// `theirs` without the times of their changes. Returns `None` if a merge of those would keep
    /// another limit of this table, although nobody knows which of the two is later.
    pub fn undated_settings(&self, theirs: &Settings) -> Option<Settings> {
        let mut undated = theirs.clone();
        undated.budget.changed_ms = 0;
        undated.rate.changed_ms = 0;
        undated.concurrency.changed_ms = 0;

        let own = self.settings_of(theirs.name.clone(), self.totals.clock);
        let merged = own.merged_with(&undated, true)?;
        if merged.throttle() != theirs.throttle() || merged.budget.value != theirs.budget.value {
            return None;
        }
        Some(undated)
    }

    /// The settings after a merge with `theirs`, or the outcome if that changes nothing.
    pub(crate) fn merged_settings(
        &self,
        theirs: &Settings,
        terms: &MergeTerms,
    ) -> Result<Settings, MergeOutcome> {
        let name = &theirs.name;
        let mut own = self.settings_of(name.clone(), self.totals.clock);
        if theirs.forgotten > own.forgotten {
            // A queue without tasks has no count.
            let has_tasks = self.queues.contains_key(name);
            own.cleared_ms = if has_tasks { self.journal.last_cleared_ms(name) } else { u64::MAX };
        }

        let merged = own.merged_with(theirs, terms.adds_unfinished);
        let mut merged = merged.ok_or(MergeOutcome::Unmerged)?;
        if merged == own {
            return Err(MergeOutcome::Known);
        }
        if merged.rate.value != own.rate.value {
            merged.refill = Duration::ZERO;
        }

        // A merge must not evict tasks by a smaller budget, or exceed the limit of throttles.
        let budget = merged.budget.value.unwrap_or(Size::DEFAULT_BUDGET);
        let would_forget = merged.budget.value != own.budget.value && !self.size().fits(budget);
        let is_new = own.throttle() == Throttle::default() && merged.throttle() != own.throttle();
        if would_forget || (is_new && self.totals.buckets.len() >= MAX_QUEUES) {
            return Err(MergeOutcome::Unmerged);
        }
        Ok(merged)
    }
}
