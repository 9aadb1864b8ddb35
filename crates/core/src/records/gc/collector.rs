//! Garbage collection for former members, which cannot free their own records (ADR 0156). In each
//! region, one member is the *collector*. Seven days after a member has gone, it erases those of
//! its records that no reader needs. Two collectors at once only write the same erasures twice.
//!
//! Each hourly pass is planned first, and then judges the records in steps (`verdict.rs`).

use core::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::BATCH_SIZE;
use super::archive::Archive;
use super::erasures::ToErase;
use super::forgetting::not_yet_adopted;
use super::verdict::{Step, Verdict};
use crate::crdt::store::EntryIx;
use crate::crdt::store::erasures::Erasure;
use crate::identity::{NodeId, Scope};
use crate::records::context::MeshContext;
use crate::records::slots::{Settled, is_for_values};
use crate::time::WallMs;
use crate::timekeeping::Times;

/// About how many records one step reads.
const READS_PER_STEP: usize = 1 << 15;
/// Judging a record takes about as long as reading so many.
const READS_PER_VERDICT: usize = 8;

/// The permanent members, each with its region.
type Permanent = BTreeMap<NodeId, String>;

/// The work of a collector in one scope.
#[derive(Default)]
pub(crate) struct Collector {
    /// The former members of this pass, in all regions.
    former: BTreeSet<NodeId>,
    /// Those that this node has yet to look at, and the entries of the current one.
    authors: Vec<NodeId>,
    entries: Vec<EntryIx>,
}

/// The plan of one pass.
pub(crate) struct Plan {
    former: BTreeSet<NodeId>,
    /// The former members whose collector is this node.
    pub(crate) assigned: Vec<NodeId>,
}

/// What one step has decided.
#[derive(Default)]
pub(crate) struct Verdicts {
    pub(in crate::records) to_erase: ToErase,
    /// The entries that are erased once a deletion of the collector hides the same.
    pub(in crate::records) to_replace: Vec<EntryIx>,
}

impl Verdicts {
    pub(crate) fn is_empty(&self) -> bool {
        self.to_erase.is_empty() && self.to_replace.is_empty()
    }

    /// The number of records that the collector has to write for them.
    fn cost(&self) -> usize {
        self.to_erase.groups.len() + 2 * self.to_replace.len()
    }
}

/// The authors of `scope` that cannot return, and have signed nothing for the retention time.
pub(crate) fn former_members(mesh: MeshContext<'_>, scope: Scope, now: Times) -> BTreeSet<NodeId> {
    let then = retention_ago(mesh, now);
    let mut former = BTreeSet::new();
    for author in mesh.store(scope).authors() {
        if mesh.last_signed(author) < then
            && mesh.has_ended(author, now.verified)
            && !mesh.policy().is_frozen(author)
        {
            former.insert(*author);
        }
    }
    former
}

fn retention_ago(mesh: MeshContext<'_>, now: Times) -> WallMs {
    now.verified.before(mesh.tuning.retention)
}

impl Plan {
    /// Plans a pass over the `former` members.
    pub(crate) fn new(mesh: MeshContext<'_>, scope: Scope, former: BTreeSet<NodeId>) -> Self {
        let mut assigned = assigned_to_me(mesh, &former, &permanent_members(mesh, scope));

        // A record can be erased only after those that it hides, so the pass begins with the
        // oldest author, which is the last one here.
        assigned.sort_by_cached_key(|author| Reverse(mesh.last_signed(author)));
        Plan { former, assigned }
    }
}

fn permanent_members(mesh: MeshContext<'_>, scope: Scope) -> Permanent {
    let mut permanent = Permanent::new();
    for node in mesh.store(Scope::Mesh).authors() {
        if mesh.is_present(node)
            && !mesh.policy().is_ephemeral(node)
            && let Some(member) = mesh.policy().member(node)
            && (scope == Scope::Mesh || member.region == mesh.settings.region)
        {
            permanent.insert(*node, member.region);
        }
    }
    permanent
}

/// Those of the `former` members whose collector is this node. Only a member of their region sees
/// all their records. Inviters come first, because only they can forget a member.
fn assigned_to_me(
    mesh: MeshContext<'_>,
    former: &BTreeSet<NodeId>,
    permanent: &Permanent,
) -> Vec<NodeId> {
    let mut candidates = Vec::from_iter(permanent);
    candidates.retain(|(node, _)| mesh.is_online(node) && !mesh.policy().is_limited(node));
    candidates.sort_by_cached_key(|(node, _)| {
        let has_small_quota =
            mesh.roster.announced_by(node).is_some_and(|it| it.conduct.small_room);
        (has_small_quota, !mesh.policy().invites_everywhere(node), !mesh.roster.is_always_on(node))
    });

    let regions = BTreeSet::from_iter(permanent.values());
    let of_own_region = candidates.iter().find(|(_, region)| **region == mesh.settings.region);
    let mut assigned = Vec::new();
    for node in former {
        let Some(member) = mesh.policy().member(node) else { continue };
        let collector = if member.region == mesh.settings.region {
            of_own_region
        } else if regions.contains(&member.region) {
            None
        } else {
            candidates.first()
        };

        if collector.is_some_and(|(collector, _)| **collector == mesh.me) {
            assigned.push(*node);
        }
    }
    assigned
}

impl Collector {
    pub(crate) const fn has_work(&self) -> bool {
        !self.authors.is_empty() || !self.entries.is_empty()
    }

    /// Begins a pass. If the last one has not ended, that goes on with its own authors.
    pub(crate) fn begin(&mut self, plan: Plan) {
        self.former = plan.former;
        if !self.has_work() {
            self.authors = plan.assigned;
        }
    }

    /// Judges the next records of the pass.
    pub(crate) fn step(
        &mut self,
        mesh: MeshContext<'_>,
        scope: Scope,
        now: Times,
        archive: &Archive,
        settled: Settled,
    ) -> Verdicts {
        let Collector { former, authors, entries } = self;
        let store = mesh.store(scope);
        let mut step = Step::new(mesh, scope, archive, former, settled, retention_ago(mesh, now));

        let mut verdicts = Verdicts::default();
        while step.reads < READS_PER_STEP && verdicts.cost() < BATCH_SIZE - 1 {
            step.reads += READS_PER_VERDICT;
            let Some(entry) = entries.pop() else {
                let Some(author) = authors.pop() else { break };
                *entries = store.entries_by(&author);
                continue;
            };

            // The entry may hold another record by now. An erasure also voids older ones there.
            let Some((slot, live)) = store.slot_and_record(entry) else { continue };
            let age = (live.incarnation, live.seq);
            let is_above_another =
                store.records_in(&live.author, slot).any(|it| (it.incarnation, it.seq) < age);
            if !former.contains(&live.author) || !is_for_values(slot) || is_above_another {
                continue;
            }

            if let Some(erasure) = Erasure::read(&live.record) {
                for (slot, age) in not_yet_adopted(mesh, scope, &erasure) {
                    if step.may_adopt(&live.author, &erasure.author, slot, age) {
                        verdicts.to_erase.add(erasure.author, slot, age);
                    }
                }
                continue;
            }

            match step.judge(entry, &live, &verdicts.to_erase) {
                Verdict::Keep => {}
                Verdict::Erase => verdicts.to_erase.add(live.author, slot, age),
                Verdict::Replace => verdicts.to_replace.push(entry),
            }
        }
        verdicts
    }
}
