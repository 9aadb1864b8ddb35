//! What the own node knows about the machine behind a voter.

use knhk_mesh_core::config::Admission;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::membership::Presence;
use knhk_mesh_core::node::Node;
use knhk_mesh_node::members::{labels, members};
use knhk_mesh_node::node_task::{NodeHandle, NodeView};
use knhk_mesh_node::protocol::Group;

use crate::protocol::{GroupId, NodeKey};

/// Whether a node is this one, or has a link with it.
pub(crate) fn is_linked(view: &NodeView<'_>, key: NodeKey) -> bool {
    key == view.node.id().0 || view.has_link(&NodeId(key))
}

pub(super) async fn until_unlinked(handle: &NodeHandle, key: NodeKey) {
    handle.wait_until(move |view| !is_linked(view, key)).await;
}

/// Whether a node answers; `None` if there is no link with it, and it is not known to be absent.
pub fn reaches(view: &NodeView<'_>, key: NodeKey) -> Option<bool> {
    let node = view.node;
    if key == node.id().0 {
        return Some(true);
    }
    let Some(peer) = node.peer(&NodeId(key)) else { return Some(false) };
    match node.reaches(peer, view.now) {
        Some(false) => Some(false),
        _ => node.has_link(peer).then_some(true),
    }
}

/// Whether a node has said that it stops.
pub fn has_stopped(node: &Node, key: NodeKey) -> bool {
    node.presence(&NodeId(key)) == Some(Presence::Stopped)
}

/// Whether a node has left, was retired, forgotten, frozen or denied, or may not lead any more. A
/// node of which nothing is known is not gone, because its record may still arrive.
pub fn is_gone(node: &Node, key: NodeKey) -> bool {
    let id = NodeId(key);
    let listed = node.peer(&id).and_then(|peer| node.registry().get(peer));
    let is_forgotten =
        node.store(Scope::Mesh).denial_of(&id).is_some() && node.member(&id).is_none();
    is_forgotten
        || node.is_frozen(&id)
        || node.presence(&id) == Some(Presence::Gone)
        || (listed.is_some_and(|peer| peer.is_member()) && !node.may_lead(&id))
}

/// Whether a member may take the seats of a working majority of `group`: its founder, an admin, or
/// an inviter by the operator's key. The nodes of a fleet are such inviters, and so is the founder
/// of the mesh after a recovery by another node. A mesh without passes has no ranks.
pub fn may_displace(node: &Node, group: &GroupId, key: NodeKey) -> bool {
    if group.was_founded_by(key) || !matches!(node.settings().admission, Admission::Passes) {
        return true;
    }

    let id = NodeId(key);
    let Some(pass) = node.verified_pass(&id) else { return false };
    pass.terms().inviter && (pass.inviter().is_none() || node.is_admin(&id))
}

/// Whether two always-on members get a third voter. A leader of release 0.1.6 would shrink such a
/// group to one voter again.
pub const fn allows_third_voter(node: &Node) -> bool {
    node.mesh_version() >= 8
}

/// Whether a member may begin an epoch without an admin. Release 0.1.6 would not follow it.
pub(crate) const fn allows_delegates(node: &Node) -> bool {
    node.mesh_version() >= 8
}

/// What to call a node: see `Mesh::names`.
pub fn label(node: &Node, key: NodeKey) -> String {
    let id = NodeId(key);
    let own = (id == node.id()).then(|| node.settings().name.clone());
    let Some(name) = own.or_else(|| Some(node.member(&id)?.name)) else { return id.short() };
    let mut alike = members(node);
    alike.retain(|(other, theirs)| *other != id && *theirs == name);
    alike.push((id, name));
    labels(&alike).remove(&id).unwrap_or_default()
}

/// Whether `key` is known to be in another region than `region`.
pub(super) fn is_outside(node: &Node, key: NodeKey, region: &str) -> bool {
    match key == node.id().0 {
        true => node.settings().region != region,
        false => node.member(&NodeId(key)).is_some_and(|member| member.region != region),
    }
}

/// Whether `group` belongs to a region that has no members any more, so that nobody misses it.
pub fn is_closed(node: &Node, group: &Group) -> bool {
    let Some(region) = &group.region else { return false };
    // The records of a region's members may arrive after its announcement.
    let has_voter =
        group.voters.iter().any(|id| !is_gone(node, id.0) && !is_outside(node, id.0, region));
    if has_voter || node.settings().region == *region {
        return false;
    }

    !node.store(Scope::Mesh).authors().any(|id| {
        node.member(id).is_some_and(|member| member.region == *region)
            && node.presence(id) != Some(Presence::Gone)
    })
}
