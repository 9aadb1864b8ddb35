//! The mesh as the page draws it.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;

use super::Copies;
use super::Problem;
use super::faults::InForce;

/// The mesh. Links and updates name places by their indexes: in `nodes`, or in `regions` if `nodes`
/// is empty.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Picture {
    /// The id of the mesh.
    pub(crate) mesh: String,
    /// The protocol version of the mesh.
    pub(crate) mesh_version: u8,
    /// What has to happen before all members speak the same protocol version; null if they do.
    pub(crate) upgrade: Option<String>,
    /// The name of the node whose view this is.
    pub(crate) viewer: String,
    /// The number of that node in this process.
    pub(crate) viewer_number: usize,
    /// The time until a request gets a newer picture, at most.
    pub(crate) refresh_ms: u64,
    /// The members; empty if they are more than 200.
    pub(crate) nodes: Vec<PictureNode>,
    /// The regions.
    pub(crate) regions: Vec<PictureRegion>,
    /// The name of the last leader of the mesh.
    pub(crate) leader: Option<String>,
    /// Where the claims and tasks of the mesh, and then of the viewer's region, are stored.
    pub(crate) copies: Vec<Copies>,
    /// The links between places.
    pub(crate) links: Vec<PictureLink>,
    /// Some updates of the last seconds, the newest first.
    pub(crate) updates: Vec<PictureUpdate>,
    /// What is wrong at the viewer.
    pub(crate) problems: Vec<Problem>,
    /// The faults in force; null outside `knhk-mesh dev`.
    pub(crate) faults: Option<InForce>,
}

/// A member.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(crate) struct PictureNode {
    /// Its name.
    pub(crate) name: String,
    /// Its number, if it runs in this process.
    pub(crate) number: Option<usize>,
    /// Its region.
    pub(crate) region: String,
    /// The release that it runs.
    pub(crate) release: Option<String>,
    /// `converged` (it has the records that most have), `differs`, `cut_off`, `silent`, `killed` or
    /// `not_asked`.
    pub(crate) state: &'static str,
    /// `leader`, `voter` or `learner`, if it is that in any group.
    pub(crate) role: Option<&'static str>,
    /// The number of its agents.
    pub(crate) agents: u32,
    /// How the viewer reaches it: `direct`, `relayed` or `tcp`; null without a link.
    pub(crate) path: Option<&'static str>,
    /// The name of the member that relays between it and the viewer.
    pub(crate) relay: Option<String>,
}

/// A region.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
pub(crate) struct PictureRegion {
    /// Its name.
    pub(crate) name: String,
    /// The name of its last leader, if it has a group of its own.
    pub(crate) leader: Option<String>,
    /// The numbers of its nodes by state.
    pub(crate) nodes: BTreeMap<&'static str, u64>,
    /// The numbers of its nodes by release.
    pub(crate) releases: BTreeMap<String, u64>,
    /// The numbers of its agents by state.
    pub(crate) agents: BTreeMap<&'static str, u64>,
}

/// One or more links between two places.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(crate) struct PictureLink {
    /// One place.
    pub(crate) from: usize,
    /// The other one.
    pub(crate) to: usize,
    /// Whether new frames are forwarded there at once.
    pub(crate) tree: bool,
}

/// The way that a frame took.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(crate) struct PictureUpdate {
    /// The start of its hash.
    pub(crate) id: String,
    /// The name of the node that signed it.
    pub(crate) author: String,
    /// The place of that node.
    pub(crate) origin: usize,
    /// Whether it has messages on topics, and not records.
    pub(crate) is_message: bool,
    /// When it was written, in milliseconds since 1970.
    pub(crate) at_ms: u64,
    /// How many nodes reported its arrival.
    pub(crate) reached: usize,
    /// The time until the last of them had it, as far as their clocks agree.
    pub(crate) took_ms: u64,
    /// For each place that it reached, the place from which it came first.
    pub(crate) came_from: BTreeMap<usize, usize>,
}
