//! Forgets ephemeral members that have left nothing visible (ADR 0156). An inviter puts them on a
//! [list](crate::crdt::store::forgotten), and replicas then drop and refuse their member records,
//! passes and departures. A list only applies to a member whose pass had expired when it was
//! written, so it cannot remove one that runs.
//!
//! The key of a forgotten member may join again. The list that names it then keeps its stamp, so
//! that it never applies to the new pass, and the node voids its forgotten starts with its
//! floor. It may be killed before that, so a restart also drops what the disk has of them.

use std::collections::{BTreeMap, BTreeSet};

use super::archive::Archive;
use crate::admission::{Denial, Pass, Proof};
use crate::crdt::store::erasures::Erasure;
use crate::crdt::{Store, ValueKind};
use crate::frame::{Age, Kind, RecordHead, Slot, SlotId};
use crate::identity::{Incarnation, NodeId, Scope};
use crate::records::context::MeshContext;
use crate::time::WallMs;
use crate::timekeeping::Times;

/// The most members that a node forgets, and erasures that it releases, in one hourly pass. The
/// rest waits for the next one.
const MAX_PER_PASS: usize = 4_096;

/// The author of a list that applies to `node`, if it has this `pass`.
fn forgetter_with_pass(mesh: MeshContext<'_>, node: &NodeId, pass: &Pass) -> Option<NodeId> {
    let end = mesh.end_of_ephemeral(pass)?;
    if *node == mesh.me {
        return None;
    }

    for list in mesh.store(Scope::Mesh).lists_naming(node) {
        // Two ephemeral members could list each other, and the result would depend on the order.
        if list.record.head.hlc.wall() > end && !mesh.policy().is_ephemeral(&list.author) {
            return Some(list.author);
        }
    }
    None
}

/// The author of a list that applies to `node`.
pub(crate) fn forgetter(mesh: MeshContext<'_>, node: &NodeId) -> Option<NodeId> {
    forgetter_with_pass(mesh, node, &mesh.policy().pass_of(node)?)
}

/// Whether `proof`, from a new member record, is a renewed pass to which no list applies.
pub(crate) fn is_readmitted(mesh: MeshContext<'_>, proof: &Proof) -> bool {
    let pass = Pass::decode(&proof.proof).ok();
    let is_listed = pass.is_some_and(|it| forgetter_with_pass(mesh, &proof.node, &it).is_some());
    !is_listed && proof.is_valid(mesh.settings)
}

/// Whether `denial` is the departure of a member to which a list applies.
pub(crate) fn is_forgotten_departure(mesh: MeshContext<'_>, denial: &Denial) -> bool {
    denial.own_pass().is_some_and(|pass| forgetter_with_pass(mesh, &denial.node, pass).is_some())
}

/// Whether a list of `author` names `node`.
pub(crate) fn has_listed(mesh_store: &Store, author: &NodeId, node: &NodeId) -> bool {
    mesh_store.lists_naming(node).iter().any(|list| list.author == *author)
}

/// If `node` has joined again after it was forgotten: the author of the list, and an incarnation
/// between the two memberships. A member is listed only when it has been silent for seven days.
pub(crate) fn forgotten_starts(
    mesh: MeshContext<'_>,
    node: &NodeId,
) -> Option<(NodeId, Incarnation)> {
    let store = mesh.store(Scope::Mesh);
    let mut lists = store.lists_naming(node);
    lists.retain(|list| !mesh.policy().is_ephemeral(&list.author));
    let list = lists.into_iter().max_by_key(|list| list.record.head.hlc)?;

    let last = Incarnation::after(None, list.record.head.hlc.wall().before(mesh.tuning.retention));
    let has_joined_again = store.head(node)?.fields.incarnation > last;
    has_joined_again.then_some((list.author, last))
}

/// The nodes that any list names, and of which this replica has records or a denial.
pub(crate) fn listed_nodes(mesh: MeshContext<'_>) -> BTreeSet<NodeId> {
    let mesh_store = mesh.store(Scope::Mesh);
    let authors = mesh.stores.into_iter().flat_map(|store| store.authors().copied());
    let known = authors.chain(mesh_store.denied_nodes());
    known.filter(|node| !mesh_store.lists_naming(node).is_empty()).collect()
}

/// Archives and drops the records of `node` up to an incarnation. A list of `forgetter` names it.
pub(crate) fn drop_records(
    stores: [&mut Store; 2],
    archive: &mut Archive,
    now: Times,
    (node, up_to): (&NodeId, Incarnation),
    forgetter: NodeId,
    on_change: &mut dyn FnMut(Scope, ValueKind, &[u8]),
) {
    // The member record comes first, because it admits the others if they are restored.
    let mesh_store = &*stores[Scope::Mesh as usize];
    let is_dropped =
        |store: &Store, entry| store.live_record(entry).is_some_and(|it| it.incarnation <= up_to);
    if let Some(member) = mesh_store.entry_at(node, Slot::MEMBER)
        && is_dropped(mesh_store, member)
    {
        archive.add_entry(now, forgetter, mesh_store, member);
    }

    for (scope, store) in Scope::ALL.into_iter().zip(stores) {
        for entry in store.entries_by(node) {
            if store.kind_of(entry) >= Some(Kind::LWW) && is_dropped(store, entry) {
                archive.add_entry(now, forgetter, store, entry);
            }
        }
        store.drop_up_to(node, up_to, &mut |kind, key| on_change(scope, kind, key));
    }
}

/// Those of the `former` members that this node may forget, because nothing of them is needed.
/// Every permanent member has passed on what it had at the time `settled`.
pub(crate) fn forgettable(
    mesh: MeshContext<'_>,
    former: &[NodeId],
    settled: WallMs,
) -> BTreeSet<NodeId> {
    if !mesh.policy().invites_everywhere(&mesh.me) {
        return BTreeSet::new();
    }

    // The members of another region may hold values that this node does not see.
    let mut other_regions = BTreeSet::new();
    for node in mesh.store(Scope::Mesh).authors() {
        if mesh.is_present(node)
            && let Some(member) = mesh.policy().member(node)
        {
            other_regions.insert(member.region);
        }
    }
    other_regions.remove(&mesh.settings.region);

    let mut forgettable = BTreeSet::new();
    for node in former {
        if forgettable.len() == MAX_PER_PASS {
            break;
        }

        let end = mesh.policy().pass_of(node).and_then(|pass| mesh.end_of_ephemeral(&pass));
        if end.is_some_and(|end| end < settled)
            && forgetter(mesh, node).is_none()
            && mesh.policy().member(node).is_some_and(|it| !other_regions.contains(&it.region))
            && has_left_nothing(mesh, node)
        {
            forgettable.insert(*node);
        }
    }
    forgettable
}

fn has_left_nothing(mesh: MeshContext<'_>, node: &NodeId) -> bool {
    // Its member record explains why its tasks have no signature.
    if mesh.roster.announced_by(node).is_none_or(|announced| announced.was_below_version_3()) {
        return false;
    }

    for scope in Scope::ALL {
        let store = mesh.store(scope);
        for entry in store.entries_by(node) {
            let Some(live) = store.live_record(entry) else { continue };
            let head = &live.record.head;
            let is_needed = match Erasure::read(&live.record) {
                Some(erasure) => !not_yet_adopted(mesh, scope, &erasure).is_empty(),
                None => head.slot.0 >= Slot::FIRST_SPARE.start && head.kind != Kind::ERASURE,
            };
            if is_needed {
                return false;
            }
        }
    }
    true
}

/// What the erasure of a former member names, and none of this node does. The collector has to take
/// that over before the member can be forgotten.
pub(super) fn not_yet_adopted(
    mesh: MeshContext<'_>,
    scope: Scope,
    erasure: &Erasure,
) -> BTreeMap<SlotId, Age> {
    let Some(&first) = erasure.ages.keys().next() else { return BTreeMap::new() };
    if mesh.policy().is_forgotten_member(&erasure.author) {
        return BTreeMap::new();
    }

    let store = mesh.store(scope);
    let mut ages = erasure.ages.clone();
    for entry in store.erasures_near(&erasure.author, first) {
        if let Some(live) = store.live_record(entry)
            && live.author == mesh.me
            && let Some(own) = Erasure::read(&live.record)
        {
            ages.retain(|slot, age| own.ages.get(slot) < Some(&*age));
        }
    }
    ages
}

/// The deletion of an own erasure whose subject is forgotten, which frees its slot.
pub(crate) struct Release {
    /// The forgotten member. This node has to list it first, so that what it has deleted stays so
    /// if the inviter is denied.
    pub(crate) member: NodeId,
    pub(in crate::records) slot: SlotId,
    pub(in crate::records) head: RecordHead,
    pub(in crate::records) payload: Vec<u8>,
}

/// The own erasures in `scope` that can be released. Each has to be `settled`: a member that lacks
/// it would keep the records if their key joined again. `start` is the node's incarnation.
pub(crate) fn releasable_erasures(
    mesh: MeshContext<'_>,
    scope: Scope,
    settled: WallMs,
    start: Incarnation,
) -> Vec<Release> {
    let store = mesh.store(scope);
    let mut releases = Vec::new();
    for entry in store.entries_by(&mesh.me) {
        if store.kind_of(entry) == Some(Kind::ERASURE)
            && let Some((slot, own)) = store.slot_and_record(entry)
            && let Some(mut erasure) = Erasure::read(&own.record)
            && own.record.head.hlc.wall() < settled
            && mesh.policy().is_forgotten_member(&erasure.author)
            && releases.len() < MAX_PER_PASS
        {
            erasure.ages.clear();
            let head = own.rewritten(RecordHead { tombstone: true, ..own.record.head }, start);
            releases.push(Release {
                member: erasure.author,
                slot,
                head,
                payload: erasure.encode(),
            });
        }
    }
    releases
}
