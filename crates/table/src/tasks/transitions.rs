//! Records the transitions of tasks for the log of the node.

use super::Tasks;
use super::queue_mut::QueueMut;
use crate::protocol::tasks::{Task, TaskState};
use crate::protocol::transitions::{Transition, TransitionKind, Transitions};

impl Tasks {
    /// The transitions of the batch that is being applied.
    pub(crate) const fn transitions(&mut self) -> &mut Transitions {
        &mut self.totals.transitions
    }
}

impl QueueMut<'_> {
    pub(super) fn record(&mut self, task: &Task, kind: TransitionKind) {
        let transition = || Transition {
            name: self.name.clone(),
            id: task.spec.id.clone(),
            holder: task.holder.clone(),
            attempts: task.attempts,
            kind,
        };
        match kind {
            TransitionKind::Changed { .. } => self.totals.transitions.record_change(transition),
            _ => self.totals.transitions.record(transition),
        }
    }

    /// Records the state of `task` if it differs from `before`, which is `None` for a new task.
    pub(super) fn record_state(&mut self, task: &Task, before: Option<TaskState>) {
        let state = task.state();
        if before == Some(state) {
            return;
        }

        if self.totals.transitions.is_verbose {
            self.record(task, TransitionKind::Changed { from: before, to: state });
        }
        if state == TaskState::Failed {
            let last_attempt = match task.details.blocked_by {
                Some(_) => None,
                None => task.details.history.last().and_then(|attempt| attempt.end),
            };
            self.record(task, TransitionKind::Failed { last_attempt });
        }
    }
}
