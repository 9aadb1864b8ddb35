//! Who cancelled, retried, cleared or merged tasks, or reopened claims. Other changes are read from
//! the tasks and the claims themselves.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use serde::{Deserialize, Serialize};

use super::Tasks;
use crate::protocol::attempts::AttemptEnd;
use crate::protocol::changes::{CHANGES_PER_PAGE, ChangePage, ChangesQuery, WorkChange, WorkKind};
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
        let plain = |kind| Row::new(at_ms, &name.text, kind, &by.agent).into_change();
        match self {
            Note::Cancelled { id } => WorkChange { id, ..plain(WorkKind::Cancelled) },
            Note::Retried { id } => WorkChange { id, ..plain(WorkKind::Retried) },
            Note::Cleared { count } => WorkChange { count, ..plain(WorkKind::Cleared) },
            Note::Merged { count } => WorkChange { count, ..plain(WorkKind::Merged) },
            Note::Reopened { fence } => WorkChange { fence, ..plain(WorkKind::Reopened) },
        }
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
                entry.reopened.take_if(|lease| lease.name == *name);
            }
        }
        let change = note.into_change(at_ms, name, by);
        let entry = Entry { region: name.region.clone(), change, reopened };
        self.nodes.entry(by.node).or_default().kept.push_back(entry);
        if self.count < MAX_ENTRIES {
            self.count += 1;
        } else if let Some((node, most)) = self.nodes.iter_mut().max_by_key(|(_, it)| it.kept.len())
        {
            most.dropped_ms = most.kept.pop_front().map(|entry| entry.change.at_ms);
            if most.kept.is_empty() {
                let node = *node;
                self.nodes.remove(&node);
            }
        }
    }

    fn of(&self, node: &NodeKey) -> impl Iterator<Item = &Entry> {
        self.nodes.get(node).into_iter().flat_map(|entries| &entries.kept)
    }

    /// The done claims of others that `node` has reopened.
    pub(crate) fn reopened_by(&self, node: &NodeKey) -> Vec<StoredLease> {
        self.of(node).filter_map(|entry| entry.reopened.as_deref().cloned()).collect()
    }

    /// When the queue `name` was last cleared; 0 if no entry tells.
    pub(super) fn last_cleared_ms(&self, name: &Name) -> u64 {
        let mut last = 0;
        for Entry { region, change, .. } in self.nodes.values().flat_map(|it| &it.kept) {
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

impl Tasks {
    /// A page of what a node did in `region`, whose claims are `leases`.
    pub(crate) fn changes_by<'a>(
        &'a self,
        region: &'a str,
        leases: impl Iterator<Item = &'a StoredLease>,
        ChangesQuery { node, since_ms, before }: &ChangesQuery,
    ) -> ChangePage {
        let mut newest = BinaryHeap::new();
        let mut add = |row: Row<'_>| {
            let is_full = newest.len() == CHANGES_PER_PAGE;
            let is_too_old = |Reverse(oldest): &Reverse<WorkChange>| row <= Row::of(oldest);
            if before.as_ref().is_none_or(|before| row < Row::of(before))
                && !(is_full && newest.peek().is_some_and(is_too_old))
            {
                newest.push(Reverse(row.into_change()));
                drop(is_full.then(|| newest.pop()));
            }
        };
        for lease in leases.filter(|lease| lease.holder.node == *node) {
            let kind =
                if lease.state == ClaimState::Done { WorkKind::Done } else { WorkKind::Held };
            add(Row {
                fence: lease.fence,
                ..Row::new(0, &lease.name.text, kind, &lease.holder.agent)
            });
        }
        let mut add = |row: Row<'_>| (row.at_ms >= *since_ms).then(|| add(row));
        for entry in self.journal.of(node).filter(|entry| entry.region == region) {
            add(Row::of(&entry.change));
        }
        for (name, queue) in self.queues.iter().filter(|(name, _)| name.region == region) {
            for task in queue.tasks.values() {
                let (id, details) = (&task.spec.id[..], &task.details);
                if let Some(author) = details.author.as_ref().filter(|it| it.node == *node) {
                    add(Row {
                        id,
                        ..Row::new(details.added_ms, &name.text, WorkKind::Added, &author.agent)
                    });
                }
                for attempt in details.history.iter().filter(|attempt| attempt.node == *node) {
                    let (kind, took_ms) = match attempt.end {
                        Some(AttemptEnd::Done) => (WorkKind::Finished, attempt.duration_ms),
                        Some(AttemptEnd::Failed) => (WorkKind::Failed, attempt.duration_ms),
                        _ => (WorkKind::Taken, 0),
                    };
                    let at_ms = attempt.started_ms.saturating_add(took_ms);
                    let row = Row::new(at_ms, &name.text, kind, &attempt.agent);
                    add(Row { id, fence: attempt.fence, ..row });
                }
            }
        }
        let dropped_ms = self.journal.nodes.get(node).and_then(|entries| entries.dropped_ms);
        ChangePage {
            changes: newest.into_sorted_vec().into_iter().map(|Reverse(it)| it).collect(),
            has_gap: dropped_ms >= Some(*since_ms),
        }
    }
}
