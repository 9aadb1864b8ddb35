//! `/v1/picture`: the mesh as the page draws it. Nodes are only asked because of a request, and
//! requests that follow each other closely get the same picture.

mod draw;
mod gather;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::claims::{self, Claim};
use crate::error::Error;
use crate::faults::{self, InForce};
use crate::routes::{Answer, Call};
use crate::server::Served;
use crate::status::Problem;

/// A larger mesh is drawn as regions.
const MAX_NODES: usize = 200;
const MAX_CLAIMS: usize = 100;

/// The last picture, and when it becomes too old.
pub(crate) type Cache = Arc<Mutex<Option<(Picture, Instant)>>>;

/// The mesh. Links and updates name places by their indexes: in `nodes`, or in `regions` if `nodes`
/// is empty.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(crate) struct Picture {
    /// The id of the mesh.
    mesh: String,
    /// The protocol version of the mesh.
    mesh_version: u8,
    /// What has to happen before all members speak the same protocol version; null if they do.
    upgrade: Option<String>,
    /// The name of the node whose view this is.
    viewer: String,
    /// The number of that node in this process.
    viewer_number: usize,
    /// The time until a request gets a newer picture, at most.
    refresh_ms: u64,
    /// The members; empty if they are more than 200.
    nodes: Vec<PictureNode>,
    /// The regions.
    regions: Vec<PictureRegion>,
    /// The name of the last leader of the mesh.
    leader: Option<String>,
    /// The links between places.
    links: Vec<PictureLink>,
    /// Some updates of the last seconds, the newest first.
    updates: Vec<PictureUpdate>,
    /// What is wrong at the viewer.
    problems: Vec<Problem>,
    /// The faults in force; null outside `knhk-mesh dev`.
    faults: Option<InForce>,
}

/// A member.
#[derive(Clone, Debug, Serialize, JsonSchema)]
struct PictureNode {
    /// Its name.
    name: String,
    /// Its number, if it runs in this process.
    number: Option<usize>,
    /// Its region.
    region: String,
    /// The release that it runs.
    release: Option<String>,
    /// `converged` (it has the records that most have), `differs`, `cut_off`, `silent`, `killed` or
    /// `not_asked`.
    state: &'static str,
    /// `leader` or `voter`, if it is that in any group.
    role: Option<&'static str>,
    /// The number of its agents.
    agents: u32,
}

/// A region.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
struct PictureRegion {
    /// Its name.
    name: String,
    /// The name of its last leader, if it has a group of its own.
    leader: Option<String>,
    /// The numbers of its nodes by state.
    nodes: BTreeMap<&'static str, u64>,
    /// The numbers of its nodes by release.
    releases: BTreeMap<String, u64>,
    /// The numbers of its agents by state.
    agents: BTreeMap<&'static str, u64>,
}

/// One or more links between two places.
#[derive(Clone, Debug, Serialize, JsonSchema)]
struct PictureLink {
    /// One place.
    from: usize,
    /// The other one.
    to: usize,
    /// Whether new frames are forwarded there at once.
    tree: bool,
}

/// The way that a frame took.
#[derive(Clone, Debug, Serialize, JsonSchema)]
struct PictureUpdate {
    /// The start of its hash.
    id: String,
    /// The name of the node that signed it.
    author: String,
    /// The place of that node.
    origin: usize,
    /// Whether it has messages on topics, and not records.
    is_message: bool,
    /// When it was written, in milliseconds since 1970.
    at_ms: u64,
    /// How many nodes reported its arrival.
    reached: usize,
    /// The time until the last of them had it, as far as their clocks agree.
    took_ms: u64,
    /// For each place that it reached, the place from which it came first.
    came_from: BTreeMap<usize, usize>,
}

/// The picture of a larger mesh costs more, so it is made less often.
fn refresh_ms(nodes: usize) -> u64 {
    (5 * nodes as u64).clamp(400, 1_500)
}

/// `GET /v1/picture`
pub(crate) async fn picture(State(served): State<Served>) -> Answer<Picture> {
    let mut cache = served.picture.lock().await;
    if let Some((picture, _)) = cache.as_ref().filter(|(_, until)| Instant::now() < *until) {
        return Ok(Json(picture.clone()));
    }
    // The task that makes faults answers late while it starts nodes.
    let patience = Duration::from_millis(refresh_ms(served.nodes.len()));
    let faults = match timeout(patience, faults::show(State(served.clone()))).await {
        Ok(answer) => answer.ok().map(|Json(faults)| faults),
        Err(_) => cache.as_ref().and_then(|(last, _)| last.faults.clone()),
    };
    let picture = draw::picture(&gather::survey(&served.nodes, faults).await?);
    *cache = Some((picture.clone(), Instant::now() + Duration::from_millis(picture.refresh_ms)));
    Ok(Json(picture))
}

/// The claims of the mesh and of the node's region.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub(crate) struct PictureClaims {
    /// Up to 100 of them, those that are held first.
    claims: Vec<Claim>,
    /// How many are held.
    held: usize,
    /// How many are done.
    done: usize,
    /// Why some or all are missing, and what to do.
    problem: Option<String>,
}

/// `GET /v1/picture/claims`. To the page, leaders that do not answer are a state to show.
pub(crate) async fn claims(Call { node, .. }: Call) -> Answer<PictureClaims> {
    let names = node.names().await?;
    let mut all = PictureClaims::default();
    let region = node.region();
    for list in <[_; 2]>::from(tokio::join!(node.claims(""), region.claims(""))) {
        match list.map_err(Error::from) {
            Ok(list) => all.claims.extend(list.into_iter().map(|c| claims::describe(c, &names))),
            Err(error) => all.problem = Some(format!("{}; {}", error.message, error.help)),
        }
    }
    all.claims.sort_by_key(|claim| claim.state != "held");
    all.held = all.claims.partition_point(|claim| claim.state == "held");
    all.done = all.claims.len() - all.held;
    all.claims.truncate(MAX_CLAIMS);
    Ok(Json(all))
}
