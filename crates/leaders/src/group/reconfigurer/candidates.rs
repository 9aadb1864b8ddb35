//! Lists the members that are voters of a group, or could become one.

use std::collections::BTreeMap;

use knhk_mesh_core::admission::Pass;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::node::Node;
use knhk_mesh_node::node_task::NodeView;

use super::REPLACE_AFTER;
use crate::group::choice::{Candidate, State};
use crate::members::{allows_third_voter, has_stopped, is_gone, may_displace, reaches};
use crate::protocol::{NodeKey, VoterId};
use crate::raft::voter::Voter;

/// The voters and learners, and the members that may lead and are not known to be absent.
pub(super) fn candidates(
    view: &NodeView<'_>,
    voter: &Voter,
    knows_founder: bool,
) -> Vec<Candidate> {
    let node = view.node;
    let group = &voter.log.owner.group;
    let seats = voter.seats();
    let learners = learners_of(voter);
    let spares = spares(view, voter, &learners).into_iter().map(|(key, state)| (key, None, state));
    let voters = seats.iter().map(|(&id, &key)| (key, Some(id), state_of(node, voter, id, key)));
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
                may_become_third: allows_third_voter(node),
                is_compared: voter.comparison.allows(key),
                relayed,
                seat,
                learner: learners.get(&key).copied(),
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

/// The members that may lead and have no seat. Of the absent ones, only the `learners` are listed.
fn spares(
    view: &NodeView<'_>,
    voter: &Voter,
    learners: &BTreeMap<NodeKey, VoterId>,
) -> Vec<(NodeKey, State)> {
    let node = view.node;
    let region = &voter.log.owner.group.region;
    let peers = node.registry().all().filter_map(|peer| node.registry().get(peer));
    let peers =
        peers.filter(|peer| peer.is_member() && (region.is_empty() || peer.region == *region));

    let mut spares = Vec::new();
    for key in [node.id().0].into_iter().chain(peers.map(|peer| peer.id.0)) {
        match reaches(view, key) {
            Some(true) => spares.push((key, State::Here)),
            Some(false) if learners.contains_key(&key) && !is_gone(node, key) => {
                spares.push((key, State::Away));
            }
            Some(false) => {}
            None => spares.push((key, State::Unknown)),
        }
    }

    // The registry has no members that have stopped.
    for &key in learners.keys() {
        if has_stopped(node, key) && spares.iter().all(|(listed, _)| *listed != key) {
            spares.push((key, State::Away));
        }
    }

    let seats = voter.seats();
    spares.retain(|(key, _)| {
        let has_seat = seats.values().any(|seated| seated == key);
        !has_seat && node.may_lead(&NodeId(*key)) && !node.is_frozen(&NodeId(*key))
    });
    spares
}

/// The state of the voter `id`, on the node `key`.
fn state_of(node: &Node, leader: &Voter, id: VoterId, key: NodeKey) -> State {
    if is_gone(node, key) {
        State::Gone
    } else if leader.answers(id) {
        State::Here
    } else if has_stopped(node, key) || leader.silence_of(id) >= REPLACE_AFTER {
        State::Away
    } else {
        State::Quiet
    }
}

/// The id of each node that is a learner, if `voter` is the only voter.
fn learners_of(voter: &Voter) -> BTreeMap<NodeKey, VoterId> {
    let members = voter.members();
    if !members.voter_ids().eq([voter.log.owner.id]) {
        return BTreeMap::new();
    }

    let others = members.nodes().filter(|(_, key)| **key != voter.context.me);
    others.map(|(id, key)| (*key, *id)).collect()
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
