//! Who cancelled, retried, cleared or merged tasks, or reopened claims. Other changes are read from
//! the tasks and the claims themselves.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use serde::{Deserialize, Serialize};

use super::Tasks;
use crate::protocol::attempts::AttemptEnd;
use crate::protocol::changes::{CHANGES_PER_PAGE, ChangePage, ChangesQuery, WorkChange, WorkKind};
use crate::protocol::tasks::Task;
use crate::protocol::{ClaimState, Holder, Name, NodeKey, StoredLease};

/// The most entries. Beyond it, the node with the most loses its oldest one.
const MAX_ENTRIES: usize = 16_384;

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Journal {
    nodes: BTreeMap<NodeKey, Entries>,
    count: usize,
}

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct Entries {
    kept: VecDeque<Entry>,
    /// The time of the newest entry that was dropped.
    dropped_ms: Option<u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry {
    region: String,
    change: WorkChange,
    /// The done claim of another node that was reopened.
    reopened: Option<Box<StoredLease>>,
}

/// A change that only the journal shows.
pub(crate) enum Note {
    Cancelled {
        id: String,
    },
    Retried {
        id: String,
    },
    Cleared {
        count: u64,
    },
    /// A count of 0 stands for a claim.
    Merged {
        count: u64,
    },
    Reopened {
        fence: u64,
    },
}

impl Note {
    fn into_change(self, at_ms: u64, name: &Name, by: &Holder) -> WorkChange {
        let kind = match self {
            Note::Cancelled { .. } => WorkKind::Cancelled,
            Note::Retried { .. } => WorkKind::Retried,
            Note::Cleared { .. } => WorkKind::Cleared,
            Note::Merged { .. } => WorkKind::Merged,
            Note::Reopened { .. } => WorkKind::Reopened,
        };

        let mut change = Row::new(at_ms, &name.text, kind, &by.agent).into_change();
        match self {
            Note::Cancelled { id } | Note::Retried { id } => change.id = id,
            Note::Cleared { count } | Note::Merged { count } => change.count = count,
            Note::Reopened { fence } => change.fence = fence,
        }
        change
    }
}

impl Journal {
    /// Records that `by` has done something to the queue or the claim `name`.
    pub(crate) fn note(
        &mut self,
        at_ms: u64,
        name: &Name,
        by: &Holder,
        note: Note,
        reopened: Option<Box<StoredLease>>,
    ) {
        if matches!(note, Note::Reopened { .. }) {
            // The last one who reopens a claim decides.
            for entry in self.nodes.values_mut().flat_map(|entries| &mut entries.kept) {
                if entry.reopened.as_ref().is_some_and(|lease| lease.name == *name) {
                    entry.reopened = None;
                }
            }
        }

        let change = note.into_change(at_ms, name, by);
        let entry = Entry { region: name.region.clone(), change, reopened };
        self.nodes.entry(by.node).or_default().kept.push_back(entry);

        if self.count < MAX_ENTRIES {
            self.count += 1;
        } else {
            self.evict_entry();
        }
    }

    /// Drops the oldest entry of the node that has the most.
    fn evict_entry(&mut self) {
        let largest = self.nodes.iter_mut().max_by_key(|(_, entries)| entries.kept.len());
        let Some((&node, entries)) = largest else { return };

        entries.dropped_ms = entries.kept.pop_front().map(|entry| entry.change.at_ms);
        if entries.kept.is_empty() {
            self.nodes.remove(&node);
        }
    }

    fn entries_of(&self, node: &NodeKey) -> impl Iterator<Item = &Entry> {
        self.nodes.get(node).into_iter().flat_map(|entries| &entries.kept)
    }

    /// The done claims of others that `node` has reopened.
    pub(crate) fn reopened_by(&self, node: &NodeKey) -> Vec<StoredLease> {
        self.entries_of(node).filter_map(|entry| entry.reopened.as_deref().cloned()).collect()
    }

    /// When the queue `name` was last cleared; 0 if no entry tells.
    pub(super) fn last_cleared_ms(&self, name: &Name) -> u64 {
        let mut last = 0;
        for Entry { region, change, .. } in self.nodes.values().flat_map(|entries| &entries.kept) {
            if change.kind == WorkKind::Cleared
                && change.name == name.text
                && *region == name.region
            {
                last = last.max(change.at_ms);
            }
        }
        last
    }

    pub(super) fn forget_region(&mut self, region: &str) {
        self.nodes.retain(|_, entries| {
            entries.kept.retain(|entry| entry.region != region);
            !entries.kept.is_empty()
        });
        self.count = self.nodes.values().map(|entries| entries.kept.len()).sum();
    }
}

/// A [`WorkChange`] that borrows its texts, and sorts like one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Row<'a> {
    at_ms: u64,
    name: &'a str,
    id: &'a str,
    kind: WorkKind,
    fence: u64,
    count: u64,
    agent: &'a str,
}

impl<'a> Row<'a> {
    /// A row without a task, a fence or a count.
    const fn new(at_ms: u64, name: &'a str, kind: WorkKind, agent: &'a str) -> Self {
        Row { at_ms, name, id: "", kind, fence: 0, count: 0, agent }
    }

    fn of(change: &'a WorkChange) -> Self {
        let WorkChange { at_ms, ref name, ref id, kind, fence, count, ref agent } = *change;
        Row { at_ms, name, id, kind, fence, count, agent }
    }

    fn into_change(self) -> WorkChange {
        let Row { at_ms, name, id, kind, fence, count, agent } = self;
        WorkChange {
            at_ms,
            name: name.into(),
            id: id.into(),
            kind,
            fence,
            count,
            agent: agent.into(),
        }
    }
}

/// Collects the newest changes that match a query, up to one page.
struct PageBuilder<'a> {
    query: &'a ChangesQuery,
    /// The oldest of them is on top.
    newest: BinaryHeap<Reverse<WorkChange>>,
}

impl PageBuilder<'_> {
    fn add(&mut self, row: Row<'_>) {
        if let Some(before) = &self.query.before
            && row >= Row::of(before)
        {
            return;
        }
        let is_full = self.newest.len() == CHANGES_PER_PAGE;
        if is_full
            && let Some(Reverse(oldest)) = self.newest.peek()
            && row <= Row::of(oldest)
        {
            return;
        }

        self.newest.push(Reverse(row.into_change()));
        if is_full {
            self.newest.pop();
        }
    }

    fn add_if_recent(&mut self, row: Row<'_>) {
        if row.at_ms >= self.query.since_ms {
            self.add(row);
        }
    }

    /// Adds what the node did with `task`, as its author and as a worker.
    fn add_task(&mut self, queue: &str, task: &Task) {
        let node = self.query.node;
        let id = task.spec.id.as_str();

        if let Some(author) = &task.details.author
            && author.node == node
        {
            let row = Row::new(task.details.added_ms, queue, WorkKind::Added, &author.agent);
            self.add_if_recent(Row { id, ..row });
        }

        for attempt in task.details.history.iter().filter(|attempt| attempt.node == node) {
            let (kind, took_ms) = match attempt.end {
                Some(AttemptEnd::Done) => (WorkKind::Finished, attempt.duration_ms),
                Some(AttemptEnd::Failed) => (WorkKind::Failed, attempt.duration_ms),
                _ => (WorkKind::Taken, 0),
            };
            let at_ms = attempt.started_ms.saturating_add(took_ms);
            let row = Row::new(at_ms, queue, kind, &attempt.agent);
            self.add_if_recent(Row { id, fence: attempt.fence, ..row });
        }
    }

    /// The changes, the newest first.
    fn finish(self) -> Vec<WorkChange> {
        self.newest.into_sorted_vec().into_iter().map(|Reverse(change)| change).collect()
    }
}

impl Tasks {
    /// A page of what a node did in `region`, whose claims are `leases`.
    pub(crate) fn changes_by<'a>(
        &'a self,
        region: &'a str,
        leases: impl Iterator<Item = &'a StoredLease>,
        query: &ChangesQuery,
    ) -> ChangePage {
        let node = &query.node;
        let mut page = PageBuilder { query, newest: BinaryHeap::new() };

        // A claim does not record when it was taken, so `since_ms` does not apply to it.
        for lease in leases.filter(|lease| lease.holder.node == *node) {
            let kind =
                if lease.state == ClaimState::Done { WorkKind::Done } else { WorkKind::Held };
            let row = Row::new(0, &lease.name.text, kind, &lease.holder.agent);
            page.add(Row { fence: lease.fence, ..row });
        }

        for entry in self.journal.entries_of(node).filter(|entry| entry.region == region) {
            page.add_if_recent(Row::of(&entry.change));
        }

        for (name, queue) in self.queues.iter().filter(|(name, _)| name.region == region) {
            for task in queue.tasks.values() {
                page.add_task(&name.text, &task);
            }
        }

        let dropped_ms = self.journal.nodes.get(node).and_then(|entries| entries.dropped_ms);
        let has_gap = dropped_ms.is_some_and(|dropped_ms| dropped_ms >= query.since_ms);
        ChangePage { changes: page.finish(), has_gap }
    }
}
