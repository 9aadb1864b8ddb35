//! The signed tasks of a queue by their authors, for workers that take only those of some. The
//! table verifies no signature: the node of each worker and reader does (ADR 0097).

use std::sync::Arc;

use super::queue::{Queue, ReadyKey, ready_key};
use super::queue_mut::QueueMut;
use super::task_map::Place;
use crate::protocol::attempts::TakeRequest;
use crate::protocol::signatures::Signature;
use crate::protocol::tasks::TaskState::{Done, Held};
use crate::protocol::tasks::{Counts, Payload, Task, TaskAction};
use crate::protocol::{Holder, NodeKey, Outcome};
use crate::sorted::SortedSet;

/// The unfinished tasks that one node has signed.
#[derive(Clone, Default, Debug)]
pub(super) struct OpenTasks {
    waiting: u64,
    held: u64,
    /// Those that wait for a reply.
    asking: u64,
    ready: SortedSet<ReadyKey>,
}

fn signer_of(task: &Task) -> Option<NodeKey> {
    task.author().filter(|_| task.details.signature.is_some())
}

impl Queue {
    /// Enters a task into the index of its author, or takes it out.
    pub(super) fn index_by_author(&mut self, task: &Task, is_in: bool, is_ready: bool) {
        let Some(author) = signer_of(task).filter(|_| !task.state().is_finished()) else { return };
        let open = self.by_author.entry(author).or_default();
        let count = if task.state() == Held { &mut open.held } else { &mut open.waiting };
        *count = if is_in { *count + 1 } else { *count - 1 };
        open.ready.set(ready_key(task), is_ready);
        if task.details.question().is_some() {
            open.asking = if is_in { open.asking + 1 } else { open.asking - 1 };
        }
        if open.waiting + open.held == 0 {
            self.by_author.remove(&author);
        }
    }

    /// Marks a waiting task as ready, because its dependencies are done.
    pub(super) fn mark_ready(&mut self, task: &Task) {
        self.ready.set(ready_key(task), true);
        if let Some(open) = signer_of(task).and_then(|author| self.by_author.get_mut(&author)) {
            open.ready.set(ready_key(task), true);
        }
    }

    fn open_of<'a>(&'a self, authors: &'a [NodeKey]) -> impl Iterator<Item = &'a OpenTasks> {
        authors.iter().filter_map(|author| self.by_author.get(author))
    }

    /// The numbers of the ready tasks that `take` allows, in the order in which they are taken.
    pub(super) fn candidates<'a>(&'a self, take: &'a TakeRequest) -> impl Iterator<Item = u64> {
        let all = take.authors.is_empty().then_some(&self.ready);
        let sets = all.into_iter().chain(self.open_of(&take.authors).map(|open| &open.ready));
        let mut sets: Vec<_> = sets.map(|ready| ready.keys().peekable()).collect();
        std::iter::from_fn(move || {
            let heads = sets.iter_mut().filter_map(|set| Some((set.peek().copied()?, set)));
            let (_, first) = heads.min_by_key(|(head, _)| *head)?;
            first.next().map(|key| key.number)
        })
    }

    /// The counts without the unfinished tasks that `take` does not allow, so that its worker can
    /// tell when nothing is left for it.
    pub(super) fn counts_for(&self, take: &TakeRequest) -> Counts {
        if take.authors.is_empty() {
            return self.counts();
        }
        let sum =
            |count: fn(&OpenTasks) -> u64| self.open_of(&take.authors).map(count).sum::<u64>();
        let (waiting, held) = (sum(|open| open.waiting), sum(|open| open.held));
        let all = self.counts();
        let all_ask = held == 0 && waiting == sum(|open| open.asking);
        Counts {
            waiting,
            needs_input: waiting > 0 && (all_ask || all.needs_input),
            ready: sum(|open| open.ready.len() as u64),
            held,
            ..all
        }
    }
}

impl QueueMut<'_> {
    /// Finishes an attempt, and keeps the signature if its result is the one that is accepted.
    pub(super) fn finish_signed(
        &mut self,
        id: String,
        by: &Holder,
        fence: u64,
        result: Payload,
        signature: Box<Signature>,
    ) -> Outcome {
        let open = self.queue.find(&id).filter(|task| task.state() != Done).map(|task| task.number);
        let outcome = self.act(id, by, TaskAction::Finish(fence, result));
        let task = open.and_then(|number| self.queue.tasks.get(number));
        if let Some(mut task) = task.filter(|task| task.state() == Done) {
            // No index or capacity depends on it.
            Arc::make_mut(&mut task).details.result_signature = Some(signature);
            self.queue.tasks.put(task.number, Place::Memory(task), &mut self.totals.paging);
        }
        outcome
    }
}
