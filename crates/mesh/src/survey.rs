//! What a picture of the mesh needs: the members, the links of each one, and the links over which
//! its last frames arrived. Requests follow the links that exist, so looking at a mesh does not
//! change it.

use std::collections::VecDeque;
use std::time::Duration;

use knhk_mesh_core::frame::{Slot, Verified};
use knhk_mesh_core::identity::{NodeId, PeerIx, Scope};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::partition::PartitionStatus;
use knhk_mesh_core::time::{Now, Time};
use serde::{Deserialize, Serialize};

use crate::agents::read_index;
use crate::error::Stopped;
use crate::mesh::Mesh;
use crate::names::{labels, members};
use crate::node_task::TaskContext;

/// The most links that a request crosses.
pub const MAX_HOPS: usize = 4;
/// How long a node waits for an answer, for each link that the request has to cross.
pub(crate) const PATIENCE: Duration = Duration::from_millis(600);
const MAX_LINKS: usize = 256;
const MAX_ARRIVALS: usize = 32;
/// A node notes arrivals for this long after it was asked, and reports those of this age.
const NOTE_FOR: Duration = Duration::from_secs(10);

/// The first bytes of a node id or a hash, which keep reports small.
pub type Short = [u8; 8];

/// Shortens a node id or a hash.
#[must_use]
pub fn short(bytes: &[u8; 32]) -> Short {
    std::array::from_fn(|i| bytes[i])
}

/// What a node says about itself. It is not signed, so base no decision on it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Report {
    /// The root of its records of the mesh.
    pub root: Short,
    /// Whether it is cut off from its quorum.
    pub is_partitioned: bool,
    /// Up to 256 linked peers that are not known to be silent, and whether the tree uses the link.
    pub links: Vec<(Short, bool)>,
    /// Some of the frames that it got in the last seconds, if it was asked before.
    pub arrivals: Vec<Arrival>,
}

/// How a frame first reached a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Arrival {
    /// The root of the frame.
    pub frame: Short,
    /// The node that signed it.
    pub author: Short,
    /// The peer that sent it.
    pub via: Short,
    /// Whether it has messages on topics, and not records.
    pub is_message: bool,
    /// When it was written, in milliseconds of mesh time.
    pub written_ms: u64,
    /// How much later it arrived.
    pub after_ms: u64,
}

/// A member, according to the records of this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// Its key.
    pub id: NodeId,
    /// What to call it: see [`Mesh::names`].
    pub name: String,
    /// Its region.
    pub region: String,
    /// Whether it is known not to answer.
    pub is_off: bool,
    /// The numbers of its agents, in the order of [`AgentState::ALL`](crate::AgentState::ALL).
    pub agents: [u32; 6],
}

/// The last arrivals at this node, while somebody asks for them.
#[derive(Default)]
pub(crate) struct Arrivals {
    asked: Option<Time>,
    last: VecDeque<Arrival>,
}

impl Arrivals {
    pub(crate) fn note(&mut self, node: &Node, now: Now, via: PeerIx, frame: &Verified) {
        if self.asked.is_none_or(|at| now.mono.since(at) > NOTE_FOR) || frame.leaves().is_empty() {
            return;
        }
        let Some(via) = node.registry().get(via) else { return };
        let fields = &frame.header().fields;
        let written_ms = fields.hlc_max.wall().0;
        let new = Arrival {
            frame: short(&fields.root),
            author: short(&fields.author.0),
            via: short(&via.id.0),
            is_message: node.settings().topics_of(fields.scope).is_some(),
            written_ms,
            after_ms: node.mesh_time(now).0.saturating_sub(written_ms),
        };
        // Of a busy author, all nodes keep the same frames: the first one of each second.
        let sample = |one: &Arrival| (one.author, one.is_message, one.written_ms / 1_000);
        if self.last.iter().all(|old| sample(old) != sample(&new)) {
            self.last.push_front(new);
            self.last.truncate(MAX_ARRIVALS);
        }
    }
}

impl Report {
    pub(crate) fn of(task: &mut TaskContext<'_>) -> Self {
        let root = short(&task.node.root(Scope::Mesh).0);
        let (node, now) = (&*task.node, task.now);
        let arrivals = &mut task.effects.arrivals;
        arrivals.asked = Some(now.mono);
        let oldest = node.mesh_time(now).0.saturating_sub(NOTE_FOR.as_secs() * 1_000);
        arrivals.last.retain(|arrival| arrival.written_ms >= oldest);
        let links = node.links().iter().filter(|link| node.reaches(link.peer, now) != Some(false));
        let links = links
            .filter_map(|link| Some((short(&node.registry().get(link.peer)?.id.0), link.eager())));
        Report {
            root,
            is_partitioned: matches!(node.partition(), PartitionStatus::Partitioned { .. }),
            links: links.take(MAX_LINKS).collect(),
            arrivals: arrivals.last.iter().copied().collect(),
        }
    }

    pub(crate) const fn is_within_limits(&self) -> bool {
        self.links.len() <= MAX_LINKS && self.arrivals.len() <= MAX_ARRIVALS
    }
}

impl Mesh {
    /// Asks the last node of `path` for its report, through the nodes before it. An empty path
    /// means this node. Returns `None` if a link on the path is missing, if the path is longer than
    /// [`MAX_HOPS`], or if no answer comes in time.
    pub async fn survey(&self, path: &[NodeId]) -> Option<Report> {
        self.inner.leaders.survey(&Vec::from_iter(path.iter().map(|node| node.0))).await
    }

    /// All members with their regions and numbers of agents. No other node is asked.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn census(&self) -> Result<Vec<Member>, Stopped> {
        self.with_node(|task| {
            let node = &*task.node;
            let describe = |(id, name): (NodeId, String)| {
                let index = node.store(Scope::Mesh).record(&id, Slot::AGENTS);
                let agents = index.and_then(|index| Some(read_index(index.record.payload, "")?.0));
                let region = node.member(&id).map(|member| member.region);
                let is_silent = |peer| node.reaches(peer, task.now) == Some(false);
                Member {
                    id,
                    name,
                    region: region.unwrap_or_else(|| node.settings().region.clone()),
                    is_off: id != node.id() && node.peer(&id).is_none_or(is_silent),
                    agents: agents.unwrap_or_default(),
                }
            };
            labels(&members(node)).into_iter().map(describe).collect()
        })
        .await
    }
}
