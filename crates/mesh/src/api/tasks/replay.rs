//! Compares the calls of `subtasks` in one start of a function with those of its earlier starts
//! (ADR 0165). The Python and TypeScript clients have the same rules.

use std::collections::{BTreeMap, HashSet};

use super::{EarlierStarts, Skipped, TaskInfo};

/// What a call has got that an earlier one has had.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Reuse {
    None,
    /// Some results, as a program may intend.
    Shared,
    /// The results of the same list, in a round that the checkpoint has let this start skip.
    EarlierRound,
}

/// The subtasks that one start has asked for.
#[derive(Debug, Default)]
pub(super) struct Replay {
    /// The fence of the checkpoint with which it has begun, or 0.
    since: u64,
    /// Their ids.
    seen: HashSet<String>,
    /// By queue: how many of them are not older than the checkpoint.
    recent: BTreeMap<String, u64>,
    /// The fence of the attempt that has added the newest subtask that it has read.
    newest: u64,
    has_ended_round: bool,
    /// Whether it has read a subtask from before the checkpoint, and so skips no rounds.
    reads_from_start: bool,
    /// In place of how many finished subtasks it has added others.
    pub(super) replaced: u64,
}

impl Replay {
    pub(super) fn new(task: &TaskInfo) -> Self {
        Replay { since: task.checkpoint_fence, ..Replay::default() }
    }

    pub(super) const fn note_end_of_round(&mut self) {
        self.has_ended_round = self.newest > 0;
    }

    /// Notes the finished `tasks` of `call`. `has_name` is whether their ids name their round.
    pub(super) fn note_read(
        &mut self,
        queue: &str,
        call: u32,
        has_name: bool,
        tasks: &[TaskInfo],
    ) -> Reuse {
        let skips_rounds = self.has_ended_round && !self.reads_from_start;
        let mut reuse = Reuse::None;
        for task in tasks {
            let is_old = task.parent_fence < self.since;
            let is_own = task.call == Some(call);
            let may_be_old_round = is_old && (!has_name || (is_own && self.has_ended_round));
            if is_old && is_own && skips_rounds && !has_name {
                reuse = Reuse::EarlierRound;
            } else if may_be_old_round || self.seen.contains(&task.id) {
                reuse = reuse.max(Reuse::Shared);
            }

            // Sharing a result says nothing about skipped rounds.
            self.reads_from_start |= is_old && is_own;
            self.newest = self.newest.max(task.parent_fence);
            self.note_seen(queue, &task.id, task.parent_fence);
        }
        reuse
    }

    /// Notes a subtask that exists, and that a call has not read because it has to wait.
    pub(super) fn note_asked(&mut self, queue: &str, id: &str) {
        self.note_seen(queue, id, self.since);
    }

    fn note_seen(&mut self, queue: &str, id: &str, fence: u64) {
        if self.seen.insert(id.into()) && fence >= self.since {
            *self.recent.entry(queue.into()).or_default() += 1;
        }
    }

    fn unread_in(&self, queue: &str, earlier: &EarlierStarts) -> u64 {
        let added = earlier.subtasks.iter().find(|(name, _)| name == queue).map_or(0, |it| it.1);
        added.saturating_sub(self.recent.get(queue).copied().unwrap_or(0))
    }

    fn all_unread(&self, earlier: &EarlierStarts) -> u64 {
        earlier.subtasks.iter().map(|(name, _)| self.unread_in(name, earlier)).sum()
    }

    /// How many subtasks of the earlier starts it is still expected to ask for.
    pub(super) fn unread(&self, earlier: &EarlierStarts) -> u64 {
        self.all_unread(earlier).saturating_sub(earlier.skipped)
    }

    /// Notes that a call adds tasks to `queue` without those. Returns how many they would replace.
    pub(super) fn note_adding(&mut self, queue: &str, earlier: &EarlierStarts) -> u64 {
        let replaced = self.unread(earlier).min(self.unread_in(queue, earlier));
        self.replaced = self.replaced.max(replaced);
        replaced
    }

    /// What its wait reports.
    pub(super) fn skipped(&self, earlier: &EarlierStarts) -> Option<Skipped> {
        let total = self.all_unread(earlier);
        (total > 0).then_some(Skipped { total, replaced: self.replaced })
    }

    /// Whether it has read subtasks, and a start that has ended with a pause had them all.
    pub(super) const fn has_nothing_new(&self, earlier: &EarlierStarts) -> bool {
        self.has_read() && self.newest < earlier.paused_fence
    }

    pub(super) const fn has_read(&self) -> bool {
        self.newest > 0
    }
}
