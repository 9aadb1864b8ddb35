//! Measures how full each quota is.

use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::mail::Outbox;
use knhk_mesh_core::node::SlotUse;

use super::{Monitor, Names, name_of};
use crate::health::{Problem, Quota, QuotaKind, Undelivered};
use crate::node_task::TaskContext;

pub(super) fn all(
    task: &TaskContext<'_>,
    slots: [[SlotUse; 3]; 2],
    monitor: &Monitor,
    undelivered: &[Undelivered],
) -> Vec<Quota> {
    let mut all = Vec::new();
    for (scope, [small, medium, large]) in Scope::ALL.into_iter().zip(slots) {
        all.push(Quota::new(QuotaKind::SmallValues(scope), small.used, small.slots));
        if medium.slots > 0 {
            all.push(Quota::new(QuotaKind::MediumValues(scope), medium.used, medium.slots));
        }
        all.push(Quota::new(QuotaKind::LargeValues(scope), large.used, large.slots));
    }
    all.extend([outbox(task, undelivered), inbox(task)]);
    for (scope, _) in monitor.leaders.led_scopes() {
        let known = monitor.leaders.known(scope);
        // A leader of protocol version 1 only tells when there is no room left.
        let room = known.room.or(known.is_full.then_some((0, 0)));
        let quota =
            |(used, limit)| Quota::new(QuotaKind::Claims(scope), used as usize, limit as usize);
        all.extend(room.map(quota));
    }
    all.extend(monitor.agents.quotas());
    all.extend(monitor.places.get().into_iter().flatten().map(|(kind, places, limit)| {
        Quota::new(*kind, limit.saturating_sub(places.available_permits()), *limit)
    }));
    all.extend(ephemeral_links(task));
    // A quota of 0 says that the node is not meant to hold files.
    all.extend(monitor.blobs.shelf.iter().filter(|shelf| shelf.quota > 0).map(|shelf| {
        let bytes = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
        Quota::new(QuotaKind::Files, bytes(shelf.used()), bytes(shelf.quota))
    }));
    all
}

pub(super) fn other_room(task: &TaskContext<'_>, names: &Names<'_>) -> Option<Problem> {
    let others = task.node.members_with_other_room();
    let others = Vec::from_iter(others.iter().take(10).map(|node| name_of(names, node))).join(", ");
    let is_small = task.node.has_small_room();
    (!others.is_empty()).then_some(Problem::OtherRoom { is_small, others })
}

/// Lasting members find other peers if this node has no room for them, and only lower the limit.
fn ephemeral_links(task: &TaskContext<'_>) -> Option<Quota> {
    let peers = task.node.linked().filter_map(|peer| task.node.registry().get(peer));
    let (ephemeral, lasting): (Vec<_>, Vec<_>) =
        peers.partition(|peer| task.node.is_ephemeral(&peer.id));
    let limit = task.node.settings().most_links().saturating_sub(lasting.len());
    (!ephemeral.is_empty()).then(|| Quota::new(QuotaKind::EphemeralLinks, ephemeral.len(), limit))
}

fn outbox(task: &TaskContext<'_>, undelivered: &[Undelivered]) -> Quota {
    let Some(most) = task.node.outbox().backlogs().max_by_key(|backlog| backlog.bytes) else {
        return Quota::new(QuotaKind::Outbox, 0, Outbox::room_beside(0));
    };
    let whose = undelivered.iter().find(|one| one.to == most.to).map(|one| one.name.clone());
    Quota {
        whose: whose.unwrap_or_default(),
        ..Quota::new(QuotaKind::Outbox, most.bytes, most.limit)
    }
}

fn inbox(task: &TaskContext<'_>) -> Quota {
    let (used, limit) = task.node.inbox().fullest();
    let mut quota = Quota::new(QuotaKind::Inbox, used, limit);
    if quota.is_short() {
        quota.whose = task.node.inbox().fullest_agent().unwrap_or_default().into();
    }
    quota
}
