//! Garbage collection for former members, which cannot free their own records (ADR 0156). In each
//! region, one member is the *collector*. Seven days after a member has gone, it erases those of
//! its records that no reader needs. Two collectors at once only write the same erasures twice.
//!
//! Each hourly pass is planned first, and then judges the records in steps (`verdict.rs`).

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::BATCH_SIZE;
use super::archive::Archive;
use super::erasures::ToErase;
use super::forgetting::not_yet_adopted;
use super::settled::Agreements;
use super::verdict::{Step, Verdict};
use crate::crdt::store::EntryIx;
use crate::crdt::store::erasures::Erasure;
use crate::identity::{NodeId, Scope};
use crate::records::context::MeshContext;
use crate::records::slots::is_for_values;
use crate::time::{Now, WallMs};
use crate::timekeeping::Times;

/// A member that is online at the start and the end of this time has passed on what it had before.
/// Equal roots show that too, but are rare in a busy or large mesh.
const SYNCED_AFTER: Duration = Duration::from_secs(3_600);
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
    /// When the last pass began, in verified time.
    last_pass: Option<Now>,
    members: BTreeMap<NodeId, Seen>,
    /// The earliest [`Seen::synced`] of all other permanent members.
    synced: WallMs,
}

/// What a collector has seen of another permanent member.
#[derive(Clone, Copy, Default)]
struct Seen {
    /// Whether it was online at the last pass.
    was_online: bool,
    /// The member has passed on the records that it had at this time.
    synced: WallMs,
}

/// The plan of one pass.
pub(crate) struct Plan {
    former: BTreeSet<NodeId>,
    /// The former members whose collector is this node.
    pub(crate) assigned: Vec<NodeId>,
    began: Now,
    members: BTreeMap<NodeId, Seen>,
    /// Every permanent member has passed on the records that it had at this time.
    pub(crate) synced: WallMs,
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

/// The authors of `scope` that are gone, and have signed nothing for the retention time.
pub(crate) fn former_members(mesh: MeshContext<'_>, scope: Scope, now: Times) -> BTreeSet<NodeId> {
    let then = retention_ago(mesh, now);
    let mut former = BTreeSet::new();
    for author in mesh.store(scope).authors() {
        let mut heads = mesh.stores.iter().filter_map(|store| store.head(author));
        let has_signed_since = heads.any(|head| head.fields.hlc_max.wall() >= then);
        if !has_signed_since && mesh.is_gone(author) && !mesh.policy().is_frozen(author) {
            former.insert(*author);
        }
    }
    former
}

fn retention_ago(mesh: MeshContext<'_>, now: Times) -> WallMs {
    WallMs(now.verified.0.saturating_sub(mesh.tuning.retention.as_millis() as u64))
}

impl Plan {
    /// Plans a pass over the `former` members. `collector` has what earlier passes have seen.
    pub(crate) fn new(
        mesh: MeshContext<'_>,
        scope: Scope,
        now: Times,
        former: BTreeSet<NodeId>,
        collector: Option<&Collector>,
        agreements: &Agreements,
    ) -> Self {
        let permanent = permanent_members(mesh, scope);
        let last_pass = collector.and_then(|collector| collector.last_pass);

        let mut members = BTreeMap::new();
        for node in permanent.keys().filter(|node| **node != mesh.me) {
            let known = collector.and_then(|collector| collector.members.get(node));
            let mut seen = known.copied().unwrap_or_default();
            let is_online = mesh.is_online(node);

            if let Some(last) = last_pass {
                let has_stayed =
                    seen.was_online && is_online && now.mono.since(last.mono) >= SYNCED_AFTER;
                let has_agreed = agreements.last_with(node).is_some_and(|at| at >= last.mono);
                if has_stayed || has_agreed {
                    seen.synced = last.wall;
                }
            }
            seen.was_online = is_online;
            members.insert(*node, seen);
        }

        Plan {
            assigned: assigned_to_me(mesh, &former, &permanent),
            former,
            began: Now { mono: now.mono, wall: now.verified },
            synced: members.values().map(|seen| seen.synced).min().unwrap_or(now.verified),
            members,
        }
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
    candidates.retain(|(node, _)| {
        mesh.is_online(node)
            && !mesh.policy().is_limited(node)
            && mesh.roster.announced_by(node).is_some_and(|it| it.protocol >= 6)
    });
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
        self.last_pass = Some(plan.began);
        self.members = plan.members;
        self.synced = plan.synced;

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
    ) -> Verdicts {
        let Collector { former, authors, entries, synced, .. } = self;
        let store = mesh.store(scope);
        let mut step = Step::new(mesh, scope, archive, former, *synced, retention_ago(mesh, now));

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

            match step.judge(entry, &live) {
                Verdict::Keep => {}
                Verdict::Erase => verdicts.to_erase.add(live.author, slot, age),
                Verdict::Replace => verdicts.to_replace.push(entry),
            }
        }
        verdicts
    }
}
