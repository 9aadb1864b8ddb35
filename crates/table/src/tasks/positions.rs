//! Which positions a request about tasks leaves, and which of them a task passes on (ADR 0168).

use std::collections::BTreeMap;
use std::time::Duration;

use super::Tasks;
use crate::positions::{listed, merge_into};
use crate::protocol::attempts::AttemptEnd;
use crate::protocol::positions::{NodePosition, Writes};
use crate::protocol::tasks::{Task, TaskAction, TaskOp, TaskState};
use crate::protocol::{Holder, Name, NodeKey};

impl Tasks {
    /// Keeps the position that `by` hands on with `op`, before that is applied.
    pub(super) fn note_position(&mut self, name: &Name, by: &Holder, op: &TaskOp, clock: Duration) {
        let Some(positions) = self.positions() else { return };
        if !op.hands_on() || positions.handed_on_by(&by.node).is_empty() {
            return;
        }

        let added_ms = if op.adds_tasks() { self.unix_ms(clock) } else { None };
        let fence = self.fence_handed_on(name, by, op);
        let Some(positions) = self.positions_mut() else { return };
        if let Some(added_ms) = added_ms {
            positions.note_added(&by.node, added_ms);
        }
        if let Some(fence) = fence {
            positions.note_attempt(&by.node, name, fence);
        }
    }

    /// The fence of the attempt that `op` is about.
    fn fence_handed_on(&self, name: &Name, by: &Holder, op: &TaskOp) -> Option<u64> {
        match op {
            TaskOp::Act { id, action: TaskAction::Retry } => {
                Some(self.queues.get(name)?.find(id)?.fence)
            }
            TaskOp::GiveBack => {
                let queue = self.queues.get(name)?;
                Some(queue.tasks.get(*queue.holders.get(by)?)?.fence)
            }
            TaskOp::Act { action, .. } => action.on_attempt().map(|(fence, _)| fence),
            TaskOp::Finish { fence, .. } => Some(*fence),
            TaskOp::FinishAndTake(both) => Some(both.fence),
            TaskOp::Checkpoint { checkpoint, .. } => Some(checkpoint.fence),
            TaskOp::Reply { reply, .. } => Some(reply.fence),
            TaskOp::Step(new) | TaskOp::Signal(new) => {
                Some(self.queues.get(name)?.find(&new.spec.parent()?.id)?.fence)
            }
            _ => None,
        }
    }

    /// What the node `worker` has to reach before it runs the task with this `number`.
    pub fn positions_for_worker(
        &self,
        name: &Name,
        number: u64,
        worker: &NodeKey,
    ) -> Vec<NodePosition> {
        let Some(positions) = self.positions().filter(|all| !all.has_no_nodes()) else {
            return Vec::new();
        };
        let Some(queue) = self.queues.get(name) else { return Vec::new() };
        let Some(task) = queue.tasks.get(number) else { return Vec::new() };

        // A batch may have millions of members, so the workers of the queue stand for them. They
        // also stand for those who have added steps and signals.
        let has_steps = self.totals.family_with_steps(queue, number).is_some();
        let follows_others = task.has_dependencies() || task.spec.key().is_some() || has_steps;
        let mut all = if follows_others { positions.of_workers(name) } else { BTreeMap::new() };

        if let Some(author) = task.author() {
            merge_into(&mut all, author, positions.when_added(&author, task.details.added_ms));
        }
        for (node, fence) in earlier_attempts(&task) {
            merge_into(&mut all, node, positions.at_attempt(&node, fence));
        }

        let mut awaited = self.of_other_members(all, worker);
        positions.keep_recent(&mut awaited, |position| position.node);
        awaited
    }

    /// What the node `reader` has to reach before it shows the result, the error or the question
    /// of `task`.
    pub fn positions_for_reader(&self, task: &Task, reader: &NodeKey) -> Vec<NodePosition> {
        let has_ended = matches!(task.state(), TaskState::Done | TaskState::Failed);

        let mut all = BTreeMap::new();
        if let Some(positions) = self.positions()
            && let Some(Holder { node, .. }) = &task.holder
            && (has_ended || task.details.question().is_some())
        {
            merge_into(&mut all, *node, positions.at_attempt(node, task.fence));
        }
        self.of_other_members(all, reader)
    }

    /// Nobody waits for itself, or for the writes of a frozen or denied node.
    fn of_other_members(
        &self,
        mut all: BTreeMap<NodeKey, Writes>,
        own: &NodeKey,
    ) -> Vec<NodePosition> {
        all.retain(|node, _| node != own && !self.exclusions.nodes.contains_key(node));
        listed(all)
    }
}

/// The nodes that have handed `task` on since it was added, each with the fence of the attempt.
fn earlier_attempts(task: &Task) -> Vec<(NodeKey, u64)> {
    let mut all = Vec::new();
    for attempt in &task.details.history {
        // A worker that was lost has told nothing, unless it has saved a checkpoint.
        if !matches!(attempt.end, None | Some(AttemptEnd::Lost)) {
            all.push((attempt.node, attempt.fence));
        }
    }

    if let Some(progress) = &task.details.progress {
        all.extend(progress.checkpoint.iter().map(|saved| (saved.by.node, saved.fence)));
        all.extend(progress.replies.iter().map(|reply| (reply.by.node, reply.fence)));
    }
    all.extend(task.marks().managed.map(|retry| (retry.by, retry.fence)));
    all
}
