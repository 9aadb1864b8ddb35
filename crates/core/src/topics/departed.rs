//! The logs of members that have left. Peers before protocol version 5 drop them at once, so their
//! digest leaves these logs out. Otherwise the two would exchange headers in every round.

use super::Topics;
use crate::digest::Root;
use crate::identity::{Incarnation, NodeId};

impl Topics {
    /// Sets whether `author` has left, for its present logs.
    pub(crate) fn set_departed(&mut self, author: &NodeId, is_departed: bool) {
        let Some(ends) = &self.ends else { return };
        let all = (*author, Incarnation(0))..=(*author, Incarnation(u64::MAX));
        for (_, log) in self.logs.range_mut(all) {
            if log.is_departed == is_departed {
                continue;
            }

            log.is_departed = is_departed;
            let of_members = self.ends_of_members.get_or_insert_with(|| ends.clone());
            if is_departed {
                of_members.remove(&log.id());
            } else {
                of_members.add(&log.id());
            }
        }
    }

    /// The authors that have left, once for each of their logs.
    pub(crate) fn departed(&self) -> impl Iterator<Item = NodeId> {
        self.logs.iter().filter(|(_, log)| log.is_departed).map(|((author, _), _)| *author)
    }

    /// [`Topics::digest`], with or without the logs of authors that have left.
    pub(crate) fn digest_with(&self, departed: bool) -> Root {
        match &self.ends_of_members {
            Some(ends) if !departed => ends.root(),
            _ => self.digest(),
        }
    }

    /// Whether the two kinds of digest may differ.
    pub(crate) const fn has_had_departed(&self) -> bool {
        self.ends_of_members.is_some()
    }
}
