//! The members that could not join the group, and when they may be asked again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::group::choice::{Candidate, State};
use crate::protocol::{NodeKey, RequestError};

/// A node that could not join is not asked again for this long.
const PAUSE: Duration = Duration::from_secs(10);
/// For this long after its pause, a node comes after those that never failed.
const REMEMBER_FOR: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Pauses {
    /// When the last pause of each node ends, or has ended.
    ends: BTreeMap<NodeKey, Instant>,
    /// Those among them that have been out of reach since. They are asked as soon as they are back.
    unreached: BTreeSet<NodeKey>,
}

impl Pauses {
    pub(super) fn is_paused(&self, node: NodeKey) -> bool {
        self.ends.get(&node).is_some_and(|end| Instant::now() < *end)
    }

    /// A sort key: nodes that never failed come first, and then those that failed longest ago.
    pub(super) fn last_end(&self, node: NodeKey) -> Option<Instant> {
        self.ends.get(&node).copied()
    }

    pub(super) fn pause(&mut self, node: NodeKey) {
        self.ends.insert(node, Instant::now() + PAUSE);
    }

    /// Records that a request to `node` has failed.
    pub(super) fn note_failure(&mut self, node: NodeKey, error: RequestError) {
        if error == RequestError::Refused {
            // A node that refuses may not know this one yet, so it may be asked again at once.
            self.ends.insert(node, Instant::now());
        } else {
            self.pause(node);
        }
    }

    /// Records that `node` is out of reach, so that its pause ends when it is back.
    pub(super) fn note_unreached(&mut self, node: NodeKey) {
        self.unreached.insert(node);
    }

    pub(super) fn end_all(&mut self) {
        for end in self.ends.values_mut() {
            *end = Instant::now().min(*end);
        }
    }

    /// Removes the paused members from `candidates`, and moves those that have failed to the end.
    /// Voters are exempt from both, and a paused learner stays as one that is away.
    pub(super) fn apply_to(&mut self, candidates: &mut Vec<Candidate>) {
        self.ends.retain(|_, end| end.elapsed() < REMEMBER_FOR);
        self.end_for_returned(candidates);

        // Nodes that never failed come first, so that many dead ones do not hide a living one.
        candidates.sort_by_key(|candidate| match candidate.seat {
            Some(_) => None,
            None => self.last_end(candidate.node),
        });
        candidates.retain_mut(|candidate| {
            if candidate.seat.is_some() || !self.is_paused(candidate.node) {
                return true;
            }
            candidate.state = State::Away;
            candidate.learner.is_some()
        });
    }

    /// Ends the pause of each node that was out of reach, and is back.
    fn end_for_returned(&mut self, candidates: &[Candidate]) {
        let mut reached = BTreeSet::new();
        for candidate in candidates {
            if candidate.state == State::Here {
                reached.insert(candidate.node);
            }
        }

        let unreached_before = std::mem::take(&mut self.unreached);
        for (node, end) in &mut self.ends {
            if !reached.contains(node) {
                self.unreached.insert(*node);
            } else if unreached_before.contains(node) {
                *end = Instant::now().min(*end);
            }
        }
    }
}
