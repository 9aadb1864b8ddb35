//! Warns of voters and quorums that depend on one zone.

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::node::Node;
use knhk_mesh_core::partition::PartitionStatus;

use super::{Names, name_of};
use crate::health::Warning;
use crate::members::members;
use crate::protocol::Group;

/// The protocol version from which a majority is a quorum if only one zone is missing.
const ZONE_QUORUM_SINCE: u8 = 5;

pub(super) fn warnings(node: &Node, groups: &[Group], names: &Names<'_>) -> Vec<Warning> {
    let mut warnings =
        Vec::from_iter(groups.iter().filter_map(|it| majority_in_one_zone(node, it)));

    let is_partitioned = matches!(node.partition(), PartitionStatus::Partitioned { .. });
    if is_partitioned && !node.settings().zone.is_empty() {
        let outdated = node.announced_by_members().find(|(_, it)| it.protocol < ZONE_QUORUM_SINCE);
        warnings.extend(outdated.map(|(id, _)| Warning::ZoneQuorum { who: name_of(names, &id) }));
    }
    warnings
}

/// The region and the zone of a member, because zones of different regions may have one name.
fn place_of(node: &Node, id: &NodeId) -> Option<(String, String)> {
    let member = node.member(id)?;
    (!member.zone.is_empty()).then_some((member.region, member.zone))
}

fn majority_in_one_zone(node: &Node, group: &Group) -> Option<Warning> {
    // A single voter is reported as such.
    let voters = group.voters.len();
    if voters == 1 {
        return None;
    }

    let places = Vec::from_iter(group.voters.iter().filter_map(|id| place_of(node, id)));
    let count = |place: &(String, String)| places.iter().filter(|other| *other == place).count();
    let crowded = places.iter().find(|place| 2 * count(place) > voters)?;

    // Without a member in another zone, the operator has no choice.
    let mut all_places = members(node).into_iter().filter_map(|(id, _)| place_of(node, &id));
    let is_in_scope = |region: &String| group.region.as_ref().is_none_or(|own| own == region);
    if !all_places.any(|place| place != *crowded && is_in_scope(&place.0)) {
        return None;
    }

    let (zone_region, zone) = crowded.clone();
    let region = group.region.clone();
    Some(Warning::ZoneMajority { region, zone, zone_region, in_zone: count(crowded), voters })
}
