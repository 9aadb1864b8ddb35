//! The releases of the members and the protocol version of the mesh, as part of `/v1/status`.

use std::collections::BTreeMap;

use knhk_mesh::{PROTOCOL_VERSION, RELEASE};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The fields of `/v1/status` about versions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Versions {
    /// The release that the node runs.
    pub release: String,
    /// The highest protocol version that the node reads.
    pub protocol: u8,
    /// The protocol version of the mesh. It rises when all members read a higher one.
    pub mesh_version: u8,
    /// What each member runs, by its name. This node is included.
    pub releases: BTreeMap<String, Release>,
    /// What has to happen before all members speak the same protocol version; null if they do.
    pub upgrade: Option<String>,
}

/// What a member runs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Release {
    /// Its release.
    pub release: String,
    /// The highest protocol version that it reads.
    pub protocol: u8,
}

impl From<knhk_mesh::Versions> for Versions {
    fn from(versions: knhk_mesh::Versions) -> Self {
        let upgrade = versions.pending().map(|pending| pending.to_string());
        let releases = versions.members.into_values().map(|member| {
            (member.name, Release { release: member.release, protocol: member.protocol })
        });
        Versions {
            release: RELEASE.into(),
            protocol: PROTOCOL_VERSION,
            mesh_version: versions.mesh,
            releases: releases.collect(),
            upgrade,
        }
    }
}
