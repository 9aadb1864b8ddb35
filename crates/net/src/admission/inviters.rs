//! Finds the members that may invite, from their member records.

use std::net::SocketAddr;

use knhk_mesh_core::frame::Slot;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::membership::Member;
use knhk_mesh_core::node::Node;

use super::Pass;

/// The other members that may invite, and where they listen.
pub fn inviters(node: &Node) -> impl Iterator<Item = (NodeId, Vec<SocketAddr>)> {
    let members = node.registry().all().filter_map(|peer| node.registry().get(peer));
    let members = members.filter(|peer| peer.is_member());
    members.filter_map(|peer| Some((peer.id, addresses_of_inviter(node, &peer.id)?)))
}

/// Where `id` listens, if it may invite.
pub fn addresses_of_inviter(node: &Node, id: &NodeId) -> Option<Vec<SocketAddr>> {
    let live = node.store(Scope::Mesh).record(id, Slot::MEMBER)?;
    let member = Member::decode(live.record.payload).ok()?;
    let pass = Pass::decode(&member.proof).ok()?;
    pass.terms().inviter.then_some(member.addresses)
}
