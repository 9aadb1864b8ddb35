//! The positions that locks, tasks and results pass on (ADR 0168). They are kept beside the claims
//! and the tasks, and change no outcome, so a table without them applies its log alike.
//!
//! ```text
//!   Command::Positions ─► told ──release, expiry──► claims ─► EarlierHolders of a grant
//!                           └────add, result──────► tasks ──► Details::positions of an answer
//! ```
//!
//! Each part has a fixed capacity. Beyond it, a later position stands in for an earlier one.

mod claims;
mod tasks;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::protocol::positions::{NodePosition, PositionChunk, TaskPositions, Writes};
use crate::protocol::{NodeKey, PAGE};
use claims::ClaimPositions;

/// The most nodes whose positions are kept for tasks.
const MAX_NODES: usize = 4_096;
/// The most nodes for which one claim or task waits. Its answer has to fit into a message.
const MAX_AWAITED: usize = 256;
/// So many nodes fit into a chunk.
const NODES_PER_CHUNK: usize = 8;

/// The positions of one table.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Positions {
    nodes: BTreeMap<NodeKey, OfNode>,
    /// How many positions were told so far.
    told: u64,
    pub(crate) claims: ClaimPositions,
}

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct OfNode {
    /// The last position that the node has told.
    writes: Writes,
    /// Whether no member has to wait for it any more.
    is_settled: bool,
    /// [`Positions::told`] at that time.
    order: u64,
    tasks: TaskPositions,
}

impl Positions {
    /// Whether telling `position` would change nothing.
    pub(crate) fn knows(&self, position: &NodePosition) -> bool {
        self.nodes.get(&position.node).is_some_and(|known| known.writes.covers(position.writes))
    }

    pub(crate) fn tell(&mut self, position: NodePosition) {
        if self.knows(&position) {
            return;
        }

        self.told += 1;
        let known = self.nodes.entry(position.node).or_default();
        known.writes = known.writes.later(position.writes);
        known.is_settled = false;
        known.order = self.told;

        if self.nodes.len() > MAX_NODES {
            let all = self.nodes.iter();
            let least_needed = all.min_by_key(|(_, known)| (!known.is_settled, known.order));
            if let Some(node) = least_needed.map(|(node, _)| *node) {
                self.nodes.remove(&node);
            }
        }
    }

    /// What a request of `node` hands on now; empty if nobody has to wait for it.
    pub(crate) fn handed_on_by(&self, node: &NodeKey) -> Writes {
        match self.nodes.get(node) {
            Some(known) if !known.is_settled => known.writes,
            _ => Writes::default(),
        }
    }

    /// The last position of each node for which a member may still have to wait.
    pub(crate) fn unsettled(&self) -> Vec<NodePosition> {
        let mut latest = self.claims.latest();
        for (node, known) in self.nodes.iter().filter(|(_, known)| !known.is_settled) {
            merge_into(&mut latest, *node, known.writes);
        }
        listed(latest)
    }

    /// Limits `items` to those of the nodes that have told a position most recently.
    pub(crate) fn keep_recent<T>(&self, items: &mut Vec<T>, node_of: impl Fn(&T) -> NodeKey) {
        if items.len() > MAX_AWAITED {
            let order = |item: &T| self.nodes.get(&node_of(item)).map(|known| known.order);
            items.sort_by_cached_key(|item| Reverse(order(item)));
            items.truncate(MAX_AWAITED);
        }
    }

    /// Forgets all that these positions cover. `now` is the table's clock in seconds.
    pub(crate) fn settle(&mut self, settled: &[NodePosition], now: u64) {
        for position in settled {
            if let Some(known) = self.nodes.get_mut(&position.node) {
                known.is_settled |= position.writes.covers(known.writes);
                known.tasks.settle(position.writes);
            }
        }

        let by_node = settled.iter().map(|position| (position.node, position.writes)).collect();
        self.claims.settle(&by_node, now);
    }

    /// What a new group needs for the regions that are wanted.
    pub(crate) fn chunks(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<PositionChunk> {
        let mut chunks = Vec::new();
        // A name may have several hundred bytes.
        for page in self.claims.named(is_wanted).chunks(PAGE / 2) {
            chunks.push(PositionChunk::Claims(page.to_vec()));
        }
        for page in self.claims.unnamed().chunks(PAGE) {
            chunks.push(PositionChunk::Unnamed(page.to_vec()));
        }

        let mut of_tasks = Vec::new();
        for (node, known) in &self.nodes {
            if known.tasks != TaskPositions::default() {
                of_tasks.push((*node, known.tasks.clone()));
            }
        }
        for page in of_tasks.chunks(NODES_PER_CHUNK) {
            chunks.push(PositionChunk::Tasks(page.to_vec()));
        }
        chunks
    }

    pub(crate) fn import(&mut self, chunk: PositionChunk, now: u64) {
        match chunk {
            PositionChunk::Claims(all) => {
                for (name, node, mut position) in all {
                    // Each group has its own clock.
                    position.changed_at = now;
                    self.claims.change(&name, node, now, |own| *own = position);
                }
            }
            PositionChunk::Unnamed(all) => {
                for position in all {
                    self.claims.add_unnamed(position, now);
                }
            }
            PositionChunk::Tasks(all) => {
                for (node, tasks) in all {
                    self.tell(NodePosition { node, writes: tasks.latest() });
                    if let Some(known) = self.nodes.get_mut(&node) {
                        known.tasks = tasks;
                    }
                }
            }
        }
    }
}

/// Raises the position of `node` in `all` to `writes`.
pub(crate) fn merge_into(all: &mut BTreeMap<NodeKey, Writes>, node: NodeKey, writes: Writes) {
    if !writes.is_empty() {
        let merged = all.entry(node).or_default();
        *merged = merged.later(writes);
    }
}

pub(crate) fn listed(all: BTreeMap<NodeKey, Writes>) -> Vec<NodePosition> {
    all.into_iter().map(|(node, writes)| NodePosition { node, writes }).collect()
}
