//! Lists the members that are voters of a group, or could become one.

use knhk_mesh_core::admission::Pass;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::node::Node;
use knhk_mesh_node::node_task::NodeView;

use super::REPLACE_AFTER;
use crate::group::choice::{Candidate, State};
use crate::members::{has_stopped, is_gone, may_displace, reaches};
use crate::protocol::NodeKey;
use crate::raft::voter::Voter;

/// The voters, and the members that may lead and are not known to be absent.
pub(super) fn candidates(
    view: &NodeView<'_>,
    voter: &Voter,
    knows_founder: bool,
) -> Vec<Candidate> {
    let node = view.node;
    let group = &voter.log.owner.group;
    let seats = voter.seats();
    let peers = node.registry().all().filter_map(|peer| node.registry().get(peer));
    let peers = peers.filter(|peer| group.region.is_empty() || peer.region == group.region);
    let spares = peers.filter(|peer| peer.is_member()).map(|peer| peer.id.0);
    let spares = [node.id().0].into_iter().chain(spares).filter_map(|key| {
        let is_spare = !seats.values().any(|seated| *seated == key) && node.may_lead(&NodeId(key));
        let is_spare = is_spare && !node.is_frozen(&NodeId(key));
        match is_spare.then(|| reaches(view, key))? {
            Some(true) => Some((key, None, State::Here)),
            Some(false) => None,
            None => Some((key, None, State::Unknown)),
        }
    });
    let voters = seats.iter().map(|(&id, &key)| {
        let state = if is_gone(node, key) {
            State::Gone
        } else if voter.answers(id) {
            State::Here
        } else if has_stopped(node, key) || voter.silence_of(id) >= REPLACE_AFTER {
            State::Away
        } else {
            State::Quiet
        };
        (key, Some(id), state)
    });
    let mut all: Vec<_> = voters
        .chain(spares)
        .map(|(key, seat, state)| {
            let member = node.member(&NodeId(key)).unwrap_or_default();
            let is_founder = group.was_founded_by(key) || (!knows_founder && invites(node, key));
            let is_always_on = node.is_always_on(&NodeId(key));
            let is_diskless = node.is_diskless(&NodeId(key));
            let relayed = node.reliance_of(&NodeId(key)).relayed;
            let region = member.region;
            let zone = member.zone;
            let level = member.level;
            Candidate {
                node: key,
                region,
                zone,
                level,
                is_always_on,
                is_diskless,
                has_disk: !is_diskless && tells_of_disk(node, key),
                is_founder,
                may_displace: may_displace(node, group, key),
                may_learn: !node.is_ephemeral(&NodeId(key)),
                relayed,
                seat,
                state,
            }
        })
        .collect();
    if let Some(own) = all.iter().position(|candidate| candidate.node == node.id().0) {
        // Among equally good voters the leader stays, and its record may not be written yet.
        all[..=own].rotate_right(1);
        let settings = node.settings();
        all[0].region = settings.region.clone();
        all[0].zone = settings.zone.clone();
    }
    all
}

/// Whether the record of a member says if it has a disk. The stored record of one that has been
/// offline since before protocol version 7 lacks that field.
fn tells_of_disk(node: &Node, key: NodeKey) -> bool {
    key == node.id().0 || node.announced_by(&NodeId(key)).is_some_and(|told| told.protocol >= 7)
}

/// Whether the pass of a member lets it invite. The ids of groups of release 0.1.0 name no founder,
/// and this is the best sign of it.
fn invites(node: &Node, key: NodeKey) -> bool {
    let pass = node.member(&NodeId(key)).and_then(|member| Pass::decode(&member.proof).ok());
    pass.is_some_and(|pass| pass.terms().inviter)
}
