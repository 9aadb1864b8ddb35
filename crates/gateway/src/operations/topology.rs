//! What `/v1/status?explain=true` adds: round-trip times, latency groups and their changes.

use std::collections::BTreeMap;

use knhk_mesh::Mesh;
use knhk_mesh::config::Strategy;
use knhk_mesh::identity::NodeId;
use knhk_mesh::status::{Counters, RttStats};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::peers::ms;
use crate::error::Error;

/// How far the linked peers of a node are, and which of them its rounds prefer.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Topology {
    /// `random`, `latency`, `hybrid` or `geographic`.
    pub strategy: String,
    /// The number of peers that each strategy chose. An idle node chooses at random.
    pub selections: BTreeMap<String, u64>,
    /// The number of rebalancings since the start.
    pub rebalances: u32,
    /// The linked peers, nearest group first.
    pub peers: Vec<Distance>,
    /// The last changes, oldest first.
    pub changes: Vec<Regrouping>,
}

/// How far a linked peer is.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Distance {
    /// The name of the peer.
    pub name: String,
    /// Its id.
    pub node: String,
    /// The round-trip time of its group, if it has one.
    pub group_ms: Option<f64>,
    /// Whether it is among the peers that the strategy prefers.
    pub preferred: bool,
    /// Its round-trip times, if any was measured.
    pub rtt: Option<Rtt>,
}

/// Statistics of the last 128 round-trip times of a link.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Rtt {
    /// The last sample.
    pub current_ms: f64,
    /// The least sample.
    pub min_ms: f64,
    /// The greatest sample.
    pub max_ms: f64,
    /// The arithmetic mean.
    pub avg_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
    /// The number of samples since the link came up.
    pub sample_count: u32,
}

impl From<RttStats> for Rtt {
    fn from(stats: RttStats) -> Self {
        Rtt {
            current_ms: ms(stats.current),
            min_ms: ms(stats.min),
            max_ms: ms(stats.max),
            avg_ms: ms(stats.average),
            p99_ms: ms(stats.p99),
            sample_count: stats.count,
        }
    }
}

/// A peer got another latency group.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Regrouping {
    /// The name of the peer.
    pub name: String,
    /// Its id.
    pub node: String,
    /// The time since the change.
    pub ago_s: u64,
    /// The round-trip time of its old group, if it had one.
    pub from_ms: Option<f64>,
    /// That of its new group.
    pub to_ms: f64,
    /// Its own round-trip time.
    pub rtt_ms: f64,
    /// `measured`, `slower`, `faster` or `merged`.
    pub cause: String,
}

pub(super) async fn of(node: &Mesh, counters: &Counters) -> Result<Topology, Error> {
    let topology = node.topology().await?;
    let names = node.names().await?;
    let name = |id: &NodeId| names.get(id).cloned().unwrap_or_else(|| id.short());
    let peers = topology.peers.iter().map(|peer| Distance {
        name: name(&peer.node),
        node: peer.node.to_string(),
        group_ms: peer.group.map(ms),
        preferred: peer.preferred,
        rtt: peer.rtt.map(Rtt::from),
    });
    let changes = topology.changes.iter().map(|(change, ago)| Regrouping {
        name: name(&change.node),
        node: change.node.to_string(),
        ago_s: ago.as_secs(),
        from_ms: change.from.map(ms),
        to_ms: ms(change.to),
        rtt_ms: ms(change.rtt),
        cause: change.cause.name().into(),
    });
    let count = |by: Strategy| (by.name().into(), counters.selections[by as usize]);
    Ok(Topology {
        strategy: topology.strategy.name().into(),
        selections: Strategy::ALL.map(count).into(),
        rebalances: topology.rebalances,
        peers: peers.collect(),
        changes: changes.collect(),
    })
}
