//! Who cancelled, retried, cleared or merged tasks, or reopened claims. Other changes are read from
//! the tasks and the claims themselves.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::Tasks;
use crate::protocol::attempts::AttemptEnd;
use crate::protocol::changes::{CHANGES_PER_PAGE, ChangesQuery, WorkChange, WorkKind};
use crate::protocol::{ClaimState, Holder, Lease, Name, NodeKey};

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
    /// The done claim of another node that was reopened, with its end on the table's clock.
    reopened: Option<Box<Lease>>,
}

impl Journal {
    /// Records that `by` has done something to the queue or the claim `name`.
    pub(crate) fn note(
        &mut self,
        (at_ms, name, by): (u64, &Name, &Holder),
        (kind, id, number): (WorkKind, String, u64),
        reopened: Option<Box<Lease>>,
    ) {
        if kind == WorkKind::Reopened {
            // The last one who reopens a claim decides.
            for entry in self.nodes.values_mut().flat_map(|entries| &mut entries.kept) {
                entry.reopened.take_if(|lease| lease.name == *name);
            }
        }
        let (text, agent) = (name.text.clone(), by.agent.clone());
        let change = WorkChange { at_ms, name: text, id, kind, number, agent };
        let entry = Entry { region: name.region.clone(), change, reopened };
        self.nodes.entry(by.node).or_default().kept.push_back(entry);
        if self.count < MAX_ENTRIES {
            self.count += 1;
        } else if let Some((node, most)) = self.nodes.iter_mut().max_by_key(|it| it.1.kept.len()) {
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
    pub(crate) fn reopened_by(&self, node: &NodeKey) -> Vec<Lease> {
        self.of(node).filter_map(|entry| entry.reopened.as_deref().cloned()).collect()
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
type Row<'a> = (u64, &'a str, &'a str, WorkKind, u64, &'a str);

fn row(change: &WorkChange) -> Row<'_> {
    (change.at_ms, &change.name, &change.id, change.kind, change.number, &change.agent)
}

impl Tasks {
    /// A page of what a node did in `region`, whose claims are `leases`. Also returns whether the
    /// journal has dropped some of what was asked for.
    pub(crate) fn changes_by<'a>(
        &'a self,
        region: &'a str,
        leases: impl Iterator<Item = &'a Lease>,
        ChangesQuery { node, since_ms, before }: &ChangesQuery,
    ) -> (Vec<WorkChange>, bool) {
        let noted = self.journal.of(node).filter(|entry| entry.region == region);
        let mut rows: Vec<Row<'_>> = noted.map(|entry| row(&entry.change)).collect();
        for (name, queue) in self.queues.iter().filter(|(name, _)| name.region == region) {
            for task in queue.tasks.values() {
                let (name, id, details) = (&name.text[..], &task.spec.id[..], &task.details);
                if let Some((_, agent)) = details.author.as_ref().filter(|it| it.0 == *node) {
                    rows.push((details.added_ms, name, id, WorkKind::Added, 0, &agent[..]));
                }
                for attempt in details.history.iter().filter(|attempt| attempt.node == *node) {
                    let (kind, took_ms) = match attempt.end {
                        Some(AttemptEnd::Done) => (WorkKind::Finished, attempt.duration_ms),
                        Some(AttemptEnd::Failed) => (WorkKind::Failed, attempt.duration_ms),
                        _ => (WorkKind::Taken, 0),
                    };
                    let at_ms = attempt.started_ms.saturating_add(took_ms);
                    rows.push((at_ms, name, id, kind, attempt.fence, &attempt.agent[..]));
                }
            }
        }
        rows.retain(|row| row.0 >= *since_ms);
        rows.extend(leases.filter(|lease| lease.holder.node == *node).map(|lease| {
            let kind =
                if lease.state == ClaimState::Done { WorkKind::Done } else { WorkKind::Held };
            (0, &lease.name.text[..], "", kind, lease.fence, &lease.holder.agent[..])
        }));
        rows.retain(|other| before.as_ref().is_none_or(|before| *other < row(before)));
        if rows.len() > CHANGES_PER_PAGE {
            rows.select_nth_unstable_by(CHANGES_PER_PAGE, |a, b| b.cmp(a));
            rows.truncate(CHANGES_PER_PAGE);
        }
        rows.sort_unstable_by(|a, b| b.cmp(a));
        let owned = |(at_ms, name, id, kind, number, agent): Row<'_>| {
            let (name, id, agent) = (name.into(), id.into(), agent.into());
            WorkChange { at_ms, name, id, kind, number, agent }
        };
        let dropped_ms = self.journal.nodes.get(node).and_then(|entries| entries.dropped_ms);
        (rows.into_iter().map(owned).collect(), dropped_ms >= Some(*since_ms))
    }
}
