//! Links, addresses, seeds and certificates.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::partition::PartitionStatus;
use knhk_mesh_net::admission::Trust;
use knhk_mesh_net::transport::{BindError, Link, Path, Relaying, Target, TcpStatus, Traffic};
use tokio::time::Instant;

use super::NodeHandle;
use crate::node_task::LinkInfo;
use crate::node_task::seeds::SeedStatus;
use crate::protocol::NodeKey;

/// The longest round-trip time that timeouts follow. A peer can make its own look longer.
const MAX_RTT: Duration = Duration::from_secs(5);

/// Traffic, refusals, clock and seeds of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Network {
    /// What all links have carried since the start.
    pub traffic: Traffic,
    /// How many handshakes and batches were refused since the start, by reason.
    pub refused: Vec<(&'static str, u64)>,
    /// Milliseconds by which the node's clock is ahead of the median of the clocks of the peers
    /// that it watches, their messages' latency included; `None` if it has heard none of them.
    pub clock_skew_ms: Option<i64>,
    /// The seeds, and which of them are not reached.
    pub seeds: Vec<SeedStatus>,
}

/// How well a node is connected to its mesh.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Connectivity {
    /// It has no link, or is not clear of a partition.
    CutOff,
    /// The mesh is small enough for a link with every member, and some links are missing.
    Partial,
    Full,
}

impl NodeHandle {
    /// Describes each link.
    pub async fn links(&self) -> Option<Vec<LinkInfo>> {
        self.run(|task| task.effects.links.describe()).await
    }

    /// Whether there is a link with `node`.
    pub async fn has_link(&self, node: NodeId) -> Option<bool> {
        self.run(move |task| task.effects.links.has(Some(&node))).await
    }

    /// The link with `node`, without dialling.
    pub async fn current_link(&self, node: NodeKey) -> Option<Link> {
        self.run_now(move |task| task.transport.link_with(&NodeId(node))).await?
    }

    /// Dials `node` beside a link that acknowledges nothing. QUIC doubles its pauses during an
    /// outage, so that link could stay silent for as long again after the outage has ended.
    pub async fn dial_again(&self, node: NodeKey) {
        let id = NodeId(node);
        let dial = self.run_now(move |task| {
            // The partition detector does this for the members that it watches.
            let watched = task.node.peer(&id).and_then(|peer| task.node.reaches(peer, task.now));
            if watched.is_none()
                && task.effects.peers.requests.begin_dial(id, tokio::time::Instant::now())
            {
                task.effects.peers.queue_dial(id, true);
            }
        });
        dial.await;
    }

    /// The smoothed round-trip time to `node`, for timeouts; zero if it is not known.
    pub async fn rtt(&self, node: NodeKey) -> Duration {
        self.current_link(node).await.as_ref().map_or(Duration::ZERO, Self::rtt_of)
    }

    /// Does the same for a link that the caller has.
    pub fn rtt_of(link: &Link) -> Duration {
        link.rtt().unwrap_or_default().min(MAX_RTT)
    }

    /// The shortest round trip to `node` of the last seconds, as a measure of its distance; zero if
    /// it is not known.
    pub async fn recent_min_rtt(&self, node: NodeKey) -> Duration {
        self.current_link(node).await.and_then(|link| link.recent_min_rtt()).unwrap_or_default()
    }

    /// How each linked peer is reached.
    pub async fn paths(&self) -> Option<BTreeMap<NodeId, Path>> {
        self.run(|task| task.effects.links.paths().collect()).await
    }

    pub(crate) async fn connectivity(&self) -> Option<Connectivity> {
        self.run_now(|task| {
            if task.effects.links.is_empty() || task.node.partition() != PartitionStatus::Healthy {
                return Connectivity::CutOff;
            }
            // In a larger mesh, no node has a link with every member.
            let status = task.node.status(task.now);
            let wants_all = status.members <= task.node.settings().chosen_links;
            if wants_all && status.links + 1 < status.members {
                Connectivity::Partial
            } else {
                Connectivity::Full
            }
        })
        .await
    }

    /// The traffic, refusals, clock skew and seeds of the node.
    pub async fn network(&self) -> Option<Network> {
        self.run(|task| Network {
            traffic: task.effects.links.traffic(),
            refused: task.transport.counters().all(),
            clock_skew_ms: task.node.clock_skew_ms(task.now),
            seeds: task.effects.peers.dialler.seeds(),
        })
        .await
    }

    /// What this node has relayed for others.
    pub async fn relaying(&self) -> Option<Relaying> {
        self.run(|task| task.transport.relays().map(|relays| relays.relaying()).unwrap_or_default())
            .await
    }

    /// The state of the transport over TCP.
    pub async fn tcp_status(&self) -> Option<TcpStatus> {
        self.run(|task| task.transport.tcp_status()).await
    }

    /// The addresses that this node announces.
    pub async fn addresses(&self) -> Option<Vec<SocketAddr>> {
        self.run(|task| task.node.addresses().to_vec()).await
    }

    /// The addresses for an invitation: this node's own, then those of its likely relays.
    pub async fn invitation_addresses(&self) -> Option<Vec<SocketAddr>> {
        self.run(|task| [task.node.addresses(), &task.addresses_of_relays()].concat()).await
    }

    /// Replaces the seeds. `unresolved` are those whose names have no address yet.
    pub(crate) async fn set_seeds(
        &self,
        addresses: Vec<SocketAddr>,
        unresolved: Vec<SeedStatus>,
    ) -> Option<()> {
        self.run(move |task| {
            task.effects.peers.dialler.set_seeds(&addresses, unresolved, Instant::now());
        })
        .await
    }

    /// Dials each address once, unless the node has stopped dialling for good.
    pub(crate) async fn dial(&self, addresses: Vec<SocketAddr>) -> Option<()> {
        self.run_now(|task| {
            if !task.effects.peers.dialler.has_stopped() {
                for addr in addresses {
                    task.transport.dial(Target { node: None, addr });
                }
            }
        })
        .await
    }

    /// The keys and credentials of this node.
    pub async fn trust(&self) -> Option<Arc<Trust>> {
        self.run(|task| task.transport.trust()).await
    }

    /// Has the transport read its certificates again.
    pub async fn reload_certificates(&self) -> Option<Result<(), BindError>> {
        self.run(|task| task.transport.reload_certificates()).await
    }

    /// Uses a new TLS key for new connections.
    pub async fn rotate_tls_key(&self) -> Option<Result<(), BindError>> {
        self.run(|task| task.transport.rotate()).await
    }
}
