//! The done tasks and the results that stay although their node is denied (ADR 0170). The leader
//! gives the table their leaves before it excludes the node, and the sweep spares them.

use std::collections::{BTreeMap, BTreeSet};

use knhk_mesh_core::hash::Hash;
use serde::{Deserialize, Serialize};

use super::Tasks;
use crate::protocol::changes::Exclusion;
use crate::protocol::kept::{KeepChunk, WorkPage, WorkQuery};
use crate::protocol::tasks::TaskReply;
use crate::protocol::{Name, NodeKey};

/// The most tasks that one page of [`Tasks::finished_work`] reads.
const TASKS_PER_PAGE: usize = 2_048;

/// What the denials keep, by node.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct KeptWork(BTreeMap<NodeKey, KeptOfNode>);

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct KeptOfNode {
    /// The root of the keep list.
    list: Hash,
    leaves: BTreeSet<Hash>,
    is_complete: bool,
}

impl KeptWork {
    /// Whether the task or the result that `named` returns is kept. It is called only if anything
    /// is, because it hashes.
    pub(super) fn has(&self, named: impl FnOnce() -> Option<(NodeKey, Hash)>) -> bool {
        if self.0.is_empty() {
            return false;
        }

        let Some((node, leaf)) = named() else { return false };
        self.0.get(&node).is_some_and(|kept| kept.leaves.contains(&leaf))
    }
}

impl Tasks {
    /// Adds to what is kept of a node, or replaces it. A table of an older version ignores this.
    pub(crate) fn keep(&mut self, chunk: KeepChunk) {
        let Some(version_8) = self.totals.version_8.as_mut() else { return };
        let all = &mut version_8.kept.0;

        if let Some(list) = chunk.list {
            let kept = all.entry(chunk.node).or_default();
            if kept.list != list {
                *kept = KeptOfNode { list, ..KeptOfNode::default() };
            }
            kept.leaves.extend(chunk.hashes);
            kept.is_complete |= chunk.is_last;
        } else {
            all.remove(&chunk.node);
        }

        // The leader then excludes the nodes again, which begins a sweep.
        self.exclusions.is_stale = true;
    }

    /// Call it before the lists are dropped: a sweep that is under way would remove what they keep.
    pub(super) fn spare_kept_tasks(&mut self) {
        for node in self.keep_lists().into_keys() {
            if let Some(exclusion) = self.exclusions.nodes.get_mut(&node) {
                *exclusion = Exclusion::Reversible;
            }
        }
    }

    /// The nodes that have a keep list, each with its root if the table has all of it.
    pub fn keep_lists(&self) -> BTreeMap<NodeKey, Option<Hash>> {
        let mut lists = BTreeMap::new();
        if let Some(version_8) = &self.totals.version_8 {
            for (node, kept) in &version_8.kept.0 {
                lists.insert(*node, kept.is_complete.then_some(kept.list));
            }
        }
        lists
    }

    pub(super) fn work_reply(&self, name: &Name, query: &WorkQuery) -> TaskReply {
        TaskReply::FinishedWork(Box::new(self.finished_work(&name.region, query)))
    }

    /// A page of the leaves of what a node has finished in `region`, or has added and is done. It
    /// includes what an exclusion hides, because a freeze may have ended a moment ago.
    pub fn finished_work(&self, region: &str, query: &WorkQuery) -> WorkPage {
        let first = Name { region: region.into(), text: query.queue.clone() };
        let queues = self.queues.range(&first..).take_while(|(name, _)| name.region == region);

        let mut page = WorkPage::default();
        let mut read = 0;
        for (name, queue) in queues {
            let from = if *name == first { query.number } else { 0 };
            for number in queue.tasks.numbers(from..) {
                if read == TASKS_PER_PAGE {
                    let queue = name.text.clone();
                    page.next = Some(WorkQuery { node: query.node, queue, number });
                    return page;
                }
                read += 1;

                let Some(task) = queue.tasks.get(number) else { continue };
                if task.author() == Some(query.node) {
                    page.hashes.extend(task.kept_as_task(name).map(|(_, leaf)| leaf));
                }
                if task.holder.as_ref().is_some_and(|holder| holder.node == query.node) {
                    page.hashes.extend(task.kept_as_result(name).map(|(_, leaf)| leaf));
                }
            }
        }
        page
    }
}
