//! What disasters may have cost of claims, tasks and contents. `destruction.rs` decides that.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use knhk_mesh_machine::now;
use parking_lot::Mutex;

use crate::report;
use crate::timeline::note;

/// A call that has succeeded. It had its effect at some time between these two.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ack {
    pub(crate) asked: Duration,
    pub(crate) answered: Duration,
}

impl Ack {
    /// For a call that has just returned.
    pub(crate) fn new(asked: Duration) -> Ack {
        Ack { asked, answered: now() }
    }
}

#[derive(Default)]
pub(crate) struct Losses(Mutex<State>);

#[derive(Default)]
struct State {
    /// When the entries were committed that no surviving disk has.
    entries: Vec<Range<Duration>>,
    /// The contents that no surviving disk has, each with the time of the backup that may have it.
    contents: BTreeMap<u64, Duration>,
    /// The contents of which a victim had a copy.
    lost_copies: BTreeSet<u64>,
    diverged_since: Option<Duration>,
    last_merge: Option<Duration>,
    /// The epoch of the group that a member without a log has replaced, until they are merged.
    replaced_by_empty: Option<u16>,
    /// The earliest time from which a copy of the log may lack entries; `None` before a disaster.
    copies_agree_until: Option<Duration>,
    /// How many tasks a damaged disk may have turned into placeholders.
    destroyed_tasks: u64,
    /// When each node has last reported `writes_displaced`.
    reporters: BTreeMap<usize, Duration>,
}

impl Losses {
    /// Allows the loss of the entries that were committed from `since` until now.
    pub(crate) fn allow_loss_of_entries(&self, since: Duration) {
        note!("exception: too few disks have the claims and tasks since {since:.3?}");
        self.0.lock().entries.push(since..now());
    }

    /// Whether the effect of a call about claims or tasks has to stay, if it has succeeded.
    pub(crate) fn must_keep(&self, ack: Option<Ack>) -> bool {
        let Some(Ack { asked, answered }) = ack else { return false };
        !self.0.lock().entries.iter().any(|lost| lost.start <= answered && asked <= lost.end)
    }

    pub(crate) fn may_lack_entries(&self) -> bool {
        !self.0.lock().entries.is_empty()
    }

    pub(crate) fn note_lost_copies(&self, numbers: &BTreeSet<u64>) {
        self.0.lock().lost_copies.extend(numbers);
    }

    pub(crate) fn has_lost_copy(&self, number: u64) -> bool {
        self.0.lock().lost_copies.contains(&number)
    }

    pub(crate) fn allow_loss_of_content(&self, number: u64, backed_up: Duration) {
        note!("exception: no disk has content #{number}, except in a backup of {backed_up:.3?}");
        let mut state = self.0.lock();
        let time = state.contents.entry(number).or_insert(backed_up);
        *time = backed_up.min(*time);
    }

    /// The contents whose last copies a disaster has taken. A backup may have brought them back.
    pub(crate) fn destroyed_contents(&self) -> BTreeSet<u64> {
        self.0.lock().contents.keys().copied().collect()
    }

    /// Whether the bytes of a file, body, result or checkpoint have to stay.
    pub(crate) fn must_keep_content(&self, number: u64, ack: Option<Ack>) -> bool {
        match self.0.lock().contents.get(&number) {
            Some(backed_up) => ack.is_some_and(|ack| ack.answered < *backed_up),
            None => true,
        }
    }

    /// Until [`Losses::end_divergence`], two copies of the log may grant the same claim or task.
    pub(crate) fn allow_divergence(&self) {
        let mut state = self.0.lock();
        if state.diverged_since.is_none() {
            note!("exception: the copies of the log may diverge");
            state.diverged_since = Some(now());
        }
    }

    pub(crate) fn end_divergence(&self) {
        let mut state = self.0.lock();
        state.replaced_by_empty = None;
        if let Some(since) = state.diverged_since.take() {
            note!("end of the exception: the copies of the log are merged");
            report::add_count(
                "virtual seconds in which logs may diverge",
                (now() - since).as_secs(),
            );
            state.last_merge = Some(now());
        }
    }

    pub(crate) fn may_diverge(&self) -> bool {
        self.0.lock().diverged_since.is_some()
    }

    /// Notes that a member which neither has nor reaches a log replaces the group of `epoch`.
    pub(crate) fn note_recovery_from_nothing(&self, epoch: u16) {
        self.0.lock().replaced_by_empty = Some(epoch);
    }

    /// Whether the group of `epoch` began empty, and the merges into it have not ended.
    pub(crate) fn began_empty(&self, epoch: u16) -> bool {
        self.0.lock().replaced_by_empty.is_some_and(|replaced| epoch > replaced)
    }

    /// Whether the log may have had two histories at any time from `time` until now.
    pub(crate) fn may_have_diverged_since(&self, time: Duration) -> bool {
        self.may_diverge() || self.0.lock().last_merge >= Some(time)
    }

    /// Notes that a disaster may leave a copy of the log that lacks the entries from `time` on.
    pub(crate) fn note_outdated_copy(&self, time: Duration) {
        let mut state = self.0.lock();
        state.copies_agree_until = Some(state.copies_agree_until.map_or(time, |it| it.min(time)));
    }

    /// Whether the effect of a call may have been in only one of two copies that were merged.
    pub(crate) fn may_be_in_one_copy(&self, ack: Ack) -> bool {
        let is_in_all = self.0.lock().copies_agree_until.is_some_and(|time| ack.answered < time);
        !(is_in_all && self.must_keep(Some(ack))) && self.may_have_diverged_since(ack.asked)
    }

    pub(crate) fn allow_destroyed_task(&self) {
        note!("exception: one task may be reported as lost");
        self.0.lock().destroyed_tasks += 1;
    }

    pub(crate) fn destroyed_tasks(&self) -> u64 {
        self.0.lock().destroyed_tasks
    }

    pub(crate) fn note_reported_loss(&self, node: usize) {
        self.0.lock().reporters.insert(node, now());
    }

    /// Whether `node` has reported that it has displaced some of its own writes.
    pub(crate) fn has_reported_loss_since(&self, node: usize, time: Duration) -> bool {
        self.0.lock().reporters.get(&node) >= Some(&time)
    }
}
