//! How the peers are reached, and how they reach this node.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use knhk_mesh::identity::NodeId;
use knhk_mesh::{Mesh, Stopped};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How a peer is reached.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Path {
    /// `direct`, `relayed`, or `tcp` if UDP does not get through; null without a link.
    pub path: Option<String>,
    /// The name of the member that relays.
    pub relay: Option<String>,
}

impl Path {
    /// Describes the path to a person. Returns `None` without a link.
    #[must_use]
    pub fn in_words(&self) -> Option<String> {
        Some(match (self.path.as_deref()?, &self.relay) {
            (_, Some(relay)) => format!("relayed by {relay}"),
            ("tcp", None) => "over TCP".into(),
            (path, None) => path.into(),
        })
    }
}

/// How others reach a node, and what it relays for them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Reach {
    /// The addresses that the node announces.
    pub addresses: Vec<String>,
    /// Where peers see it, if that is not an address of its machine.
    pub seen_at: Vec<String>,
    /// The advertised names that it cannot look up, and why.
    pub unknown_names: BTreeMap<String, String>,
    /// The addresses on which it listens for members without UDP.
    pub tcp_addresses: Vec<String>,
    /// The addresses on which it cannot, and why.
    pub tcp_failures: BTreeMap<String, String>,
    /// The host and port of its proxy.
    pub proxy: Option<String>,
    /// Why the last attempt through the proxy failed; null if it worked.
    pub proxy_failure: Option<String>,
    /// The bytes a second that it relays for each member; null if it does not relay.
    pub relay_budget: Option<u64>,
    /// The bytes that it has relayed since its start.
    pub relayed_bytes: u64,
    /// The packets that it has dropped because their sender was above the budget.
    pub relay_dropped: u64,
}

impl Reach {
    pub(super) async fn of(node: &Mesh) -> Result<Reach, Stopped> {
        let texts = |all: Vec<SocketAddr>| all.iter().map(ToString::to_string).collect();
        let (tcp, relaying) = (node.tcp().await?, node.relaying().await?);
        let unknown = node.unknown_names().into_iter().map(|(name, why)| (name.to_string(), why));
        Ok(Reach {
            addresses: texts(node.addresses().await?),
            seen_at: texts(node.seen_at()),
            unknown_names: unknown.collect(),
            tcp_addresses: texts(tcp.listening),
            tcp_failures: tcp.failures.into_iter().map(|(at, why)| (at.to_string(), why)).collect(),
            proxy: tcp.proxy,
            proxy_failure: tcp.proxy_failure,
            relay_budget: relaying.budget,
            relayed_bytes: relaying.bytes,
            relay_dropped: relaying.over_budget,
        })
    }
}

/// Returns the path of each link of `node`.
pub(super) async fn of(node: &Mesh) -> Result<BTreeMap<NodeId, Path>, Stopped> {
    let paths = node.paths().await?;
    let is_relayed = paths.values().any(|path| path.relay().is_some());
    let names = if is_relayed { node.names().await? } else { BTreeMap::new() };
    let name_of = |id: NodeId| names.get(&id).cloned().unwrap_or_else(|| id.short());
    let describe = |path: knhk_mesh::Path| Path {
        path: Some(path.name().into()),
        relay: path.relay().map(name_of),
    };
    Ok(paths.into_iter().map(|(id, path)| (id, describe(path))).collect())
}
