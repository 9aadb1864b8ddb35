//! The warning of `/v1/status` that a group of voters depends on one zone.

use std::collections::{BTreeMap, BTreeSet};

use knhk_mesh::identity::NodeId;
use knhk_mesh::leaders::Group;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A group that has most of its voters in one zone, although its members are in several.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ZoneWarning {
    /// The region of the group; null for the mesh.
    pub region: Option<String>,
    /// The zone.
    pub zone: String,
    /// What stops without the zone, and what to do.
    pub message: String,
}

/// The warning for `group`. `zones` has the region and the zone of each member, because zones of
/// different regions may have the same name.
pub(super) fn warning(
    group: &Group,
    zones: &BTreeMap<NodeId, (String, String)>,
) -> Option<ZoneWarning> {
    // A single voter is reported as such.
    let voters = group.voters.len();
    if voters == 1 {
        return None;
    }

    let mut available: BTreeSet<_> = zones.values().collect();
    if let Some(own) = &group.region {
        available.retain(|(region, _)| region == own);
    }
    if available.len() < 2 {
        return None;
    }

    for place in available {
        let held = group.voters.iter().filter(|voter| zones.get(*voter) == Some(place)).count();
        if 2 * held <= voters {
            continue;
        }

        let (region, zone) = place;
        let scope = if group.region.is_some() { "that region" } else { "the mesh" };
        let message = format!(
            "zone {zone} of region {region} has {held} of the {voters} voters of {scope}, so tasks \
             and claims stop without that zone. Run a node that may vote in each of three zones, \
             with the same `--always-on` and `node.level` as the voters"
        );
        return Some(ZoneWarning { region: group.region.clone(), zone: zone.clone(), message });
    }
    None
}
