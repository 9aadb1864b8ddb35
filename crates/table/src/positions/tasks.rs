//! What each node had written when it added a task or ended an attempt. A task has the time and
//! the fence by which that is found, so it needs no byte of its own.

use std::collections::BTreeMap;

use super::{Positions, merge_into};
use crate::protocol::positions::{Steps, TaskPositions, Writes};
use crate::protocol::{Name, NodeKey, encode, hash_prefix};

/// The most steps of one kind for each node.
const MAX_STEPS: usize = 24;
/// The most queues that are told apart for each node.
const MAX_QUEUES: usize = 32;

impl Steps {
    /// From now on, `number` has at least these `writes`, which cover those of all steps.
    fn note(&mut self, number: u64, writes: Writes) {
        let steps = &mut self.0;
        steps.truncate(steps.partition_point(|(first, _)| *first < number));
        if steps.last().is_none_or(|(_, last)| *last != writes) {
            steps.push((number, writes));
        }
        if steps.len() <= MAX_STEPS {
            return;
        }

        // Two steps become one: those that are the shortest for their age. So the recent ones stay
        // exact, and an old one grows only to a position that most nodes have long reached.
        let length_for_age = |at: &usize| {
            let age = number - steps[*at].0;
            let length = steps[*at + 2].0 - steps[*at].0;
            (u128::from(length) << 32) / u128::from(age)
        };
        if let Some(at) = (0..steps.len() - 2).min_by_key(length_for_age) {
            steps[at].1 = steps.remove(at + 1).1;
        }
    }

    fn at(&self, number: u64) -> Writes {
        let begun = self.0.partition_point(|(first, _)| *first <= number);
        self.0[..begun].last().map(|(_, writes)| *writes).unwrap_or_default()
    }
}

impl TaskPositions {
    pub(super) fn settle(&mut self, settled: Writes) {
        self.added.0.retain(|(_, writes)| !settled.covers(*writes));
        self.attempts.0.retain(|(_, writes)| !settled.covers(*writes));
        self.queues.retain(|(_, writes)| !settled.covers(*writes));
        if settled.covers(self.other_queues) {
            self.other_queues = Writes::default();
        }
    }

    pub(super) fn latest(&self) -> Writes {
        self.added.at(u64::MAX).later(self.attempts.at(u64::MAX))
    }
}

fn hash_of(queue: &Name) -> u64 {
    hash_prefix(blake3::hash(&encode(queue)).as_bytes())
}

impl Positions {
    /// `node` adds tasks at this time, in milliseconds since 1970.
    pub(crate) fn note_added(&mut self, node: &NodeKey, added_ms: u64) {
        if let Some(known) = self.nodes.get_mut(node).filter(|known| !known.is_settled) {
            known.tasks.added.note(added_ms, known.writes);
        }
    }

    /// `node` hands on the attempt with this fence.
    pub(crate) fn note_attempt(&mut self, node: &NodeKey, queue: &Name, fence: u64) {
        let Some(known) = self.nodes.get_mut(node).filter(|known| !known.is_settled) else {
            return;
        };
        let TaskPositions { attempts, queues, other_queues, .. } = &mut known.tasks;
        attempts.note(fence, known.writes);

        let queue = hash_of(queue);
        queues.retain(|(other, _)| *other != queue);
        queues.push((queue, known.writes));
        if queues.len() > MAX_QUEUES {
            *other_queues = other_queues.later(queues.remove(0).1);
        }
    }

    pub(crate) fn when_added(&self, node: &NodeKey, added_ms: u64) -> Writes {
        self.nodes.get(node).map(|known| known.tasks.added.at(added_ms)).unwrap_or_default()
    }

    pub(crate) fn at_attempt(&self, node: &NodeKey, fence: u64) -> Writes {
        self.nodes.get(node).map(|known| known.tasks.attempts.at(fence)).unwrap_or_default()
    }

    /// The position of each node at the last attempt that it has handed on in `queue`.
    pub(crate) fn of_workers(&self, queue: &Name) -> BTreeMap<NodeKey, Writes> {
        let queue = hash_of(queue);
        let mut all = BTreeMap::new();
        for (node, known) in &self.nodes {
            let listed = known.tasks.queues.iter().find(|(other, _)| *other == queue);
            let writes = listed.map_or(known.tasks.other_queues, |(_, writes)| *writes);
            merge_into(&mut all, *node, writes);
        }
        all
    }

    /// Whether no node has told a position.
    pub(crate) fn has_no_nodes(&self) -> bool {
        self.nodes.is_empty()
    }
}
