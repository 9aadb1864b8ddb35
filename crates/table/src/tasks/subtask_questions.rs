//! Finds the questions of the descendants of a task. The search begins at the questions, which are
//! few, and follows their parents.

use std::ops::Bound;

use super::Tasks;
use super::families::{FamilyKey, Stage};
use crate::protocol::Name;
use crate::protocol::subtasks::{MAX_DEPTH, QuestionPage, SubtaskQuestion};
use crate::protocol::tasks::PART_BYTES;

/// How many questions one step looks at.
const QUESTIONS_PER_STEP: usize = 1_024;
/// An upper bound of the bytes of a row besides its question.
const ROW_BYTES: usize = 400;

impl Tasks {
    /// The questions below the task `id` of the queue `name`, or below any of its tasks.
    pub(super) fn subtask_questions(
        &self,
        name: &Name,
        id: Option<&str>,
        after: Option<&(Name, u64)>,
    ) -> QuestionPage {
        let mut page = QuestionPage::default();
        let mut bytes = 0;
        let mut looked_at = 0;

        // A task without subtasks has only the questions of its own waits, however many others ask.
        let own_waits = id.and_then(|id| self.family_of_only_steps(name, id));

        for of in self.names_in(&name.region) {
            let start = match after {
                Some((queue, _)) if of < queue => continue,
                Some((queue, number)) if of == queue => Bound::Excluded(*number),
                _ => Bound::Unbounded,
            };
            let Some(queue) = self.queues.get(of) else { continue };

            let numbers: Box<dyn Iterator<Item = u64> + '_> = match own_waits {
                Some(family) => {
                    let last = if let Bound::Excluded(number) = start { number } else { 0 };
                    Box::new(queue.relatives.subtasks(family, Stage::Unfinished, last))
                }
                None => Box::new(queue.asking.keys_in((start, Bound::Unbounded))),
            };
            for number in numbers {
                let family = queue.relatives.family_of(number);
                let mut ancestors = self.ancestors_in(name, family);
                ancestors.retain(|ancestor| id.is_none_or(|id| id == ancestor));

                if let Some(ancestor) = ancestors.pop()
                    && let Some(task) = queue.tasks.get(number)
                    && let Some(question) = task.details.question()
                {
                    let id = match task.spec.parent().zip(task.spec.step()) {
                        Some((parent, step)) if of.is_for_steps() => {
                            SubtaskQuestion::id_for_wait(&parent, &step)
                        }
                        _ => task.spec.id.clone(),
                    };
                    bytes += ROW_BYTES + id.len() + question.len();
                    page.questions.push(SubtaskQuestion {
                        ancestor,
                        queue: of.text.clone(),
                        id,
                        fence: task.fence,
                        question: question.into(),
                        signal: None,
                    });
                }

                looked_at += 1;
                if looked_at == QUESTIONS_PER_STEP || bytes >= PART_BYTES {
                    page.next = Some((of.clone(), number));
                    return page;
                }
            }
        }
        page
    }

    /// The family of the task `id`, if it has steps or waits, and no other subtask.
    fn family_of_only_steps(&self, name: &Name, id: &str) -> Option<FamilyKey> {
        let queue = self.queues.get(name)?;
        let (key, family) = self.totals.family_with_steps(queue, queue.find_shown(id)?.number)?;
        if family.steps.all == family.counts.total() { Some(key) } else { None }
    }

    /// The ids of the parent of `family` and of its ancestors that are in the queue `name`. The
    /// highest one is the last.
    fn ancestors_in(&self, name: &Name, mut family: Option<FamilyKey>) -> Vec<String> {
        let mut ids = Vec::new();
        for _ in 0..MAX_DEPTH {
            let Some(known) = family.and_then(|key| self.totals.families.all.get(&key)) else {
                break;
            };
            let Some(parent) = self.parent_of(known) else { break };

            if known.parent_queue == *name && !parent.is_hidden() {
                ids.push(parent.spec.id.clone());
            }
            family = parent.spec.parent().map(|above| above.family(&name.region));
        }
        ids
    }
}
