//! The warning of `/v1/status` that a group of voters depends on one zone.

use knhk_mesh::Warning;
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

impl ZoneWarning {
    pub(super) fn of(warning: &Warning) -> Option<Self> {
        let Warning::ZoneMajority { region, zone, .. } = warning else { return None };
        Some(ZoneWarning {
            region: region.clone(),
            zone: zone.clone(),
            message: warning.to_string(),
        })
    }
}
