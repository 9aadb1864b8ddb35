//! The status of a node, and what it knows about other nodes.

use core::time::Duration;
use std::collections::BTreeSet;

use super::{Node, NodeId, Now, Phase, Scope};
use crate::admission::Denial;
use crate::config::Mode;
use crate::digest::Root;
use crate::identity::{Incarnation, MeshId};
use crate::membership::Suspected;
use crate::partition::{Detector, PartitionStatus};
use crate::security::Blame;
use crate::telemetry::Counters;

/// The status of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// The id of the node.
    pub node: NodeId,
    /// The id of the mesh.
    pub mesh: MeshId,
    /// The region of the node.
    pub region: String,
    /// The current incarnation.
    pub incarnation: Incarnation,
    /// The phase.
    pub phase: Phase,
    /// The number of members, including the node itself.
    pub members: usize,
    /// The number of links.
    pub links: usize,
    /// Whether the node is cut off from its quorum.
    pub partition: PartitionStatus,
    /// What the node does during a partition.
    pub mode: Mode,
    /// The number of reachable members or witnesses, including the node itself, and the number that
    /// the quorum needs; `None` if the node does not detect partitions.
    pub reachable: Option<(u32, u32)>,
    /// The duration of the last recovery from a partition.
    pub recovery: Option<Duration>,
    /// Whether the linked peers hold the same state; false while the node is cut off.
    pub converged: bool,
    /// The largest lag of a linked peer.
    pub lag: Duration,
    /// The root of the mesh's scope.
    pub root: Root,
    /// The number of entries in the scopes of the mesh and of the region.
    pub records: [usize; 2],
    /// The counters since the start.
    pub counters: Counters,
}

impl Node {
    /// The partition detector, if the node has one.
    #[must_use]
    pub fn detector(&self) -> Option<&Detector> {
        self.membership.detector()
    }

    /// The status of the node. This updates its root.
    pub fn status(&mut self, now: Now) -> Status {
        let [mesh, _] = &mut self.replicas;
        let root = mesh.gossip.current_root(&mut mesh.store, now.mono);
        let settings = &self.settings;
        let detector = self.membership.detector();
        let partition = self.membership.partition();
        let is_cut_off = matches!(partition, PartitionStatus::Partitioned { .. });
        let lag = |replica: &super::Replica| replica.gossip.lag(&self.links, now.mono, settings);
        Status {
            node: self.id(),
            mesh: settings.mesh,
            region: settings.region.clone(),
            incarnation: self.writer_incarnation(),
            phase: self.shown_phase(),
            members: self.registry.members() + self.stopped_members().count(),
            links: self.links.len(),
            partition,
            mode: settings.mode,
            reachable: detector.map(Detector::counted),
            recovery: detector.and_then(Detector::last_recovery),
            converged: !is_cut_off && self.has_converged(now.mono),
            lag: self.replicas.iter().map(lag).max().unwrap_or_default(),
            root,
            records: Scope::ALL.map(|scope| self.store(scope).len()),
            counters: self.counters.clone(),
        }
    }
}

/// What this node knows about another one, for display only.
#[derive(Clone, PartialEq, Debug)]
pub struct Standing {
    /// The id of the other node.
    pub node: NodeId,
    /// Whether it is in the directory.
    pub listed: bool,
    /// Whether it is a member that failed. It still counts towards the quorum.
    pub failed: bool,
    /// Its reputation, 0.0-1.0.
    pub reputation: f32,
    /// A peer with a lower reputation is not chosen.
    pub threshold: f32,
    /// What lowered the reputation, each with the time since it last happened.
    pub blames: Vec<(Blame, Duration)>,
    /// The time until the reputation reaches the threshold again; zero if it is not below.
    pub trusted_in: Duration,
    /// The time until the reputation reaches 1.0 again; zero if it is not below.
    pub restored_in: Duration,
    /// The time until the node may connect again, if it was barred.
    pub barred: Option<Duration>,
    /// The members that suspect that it failed.
    pub suspected: Option<Suspected>,
    /// The number of its convicted incarnations.
    pub convicted: usize,
    /// Whether the key itself is convicted, so that all its records are refused.
    pub key_convicted: bool,
    /// The operator's denial.
    pub denial: Option<Denial>,
}

impl Standing {
    /// The part of the reputation that was restored with time or changed by the application.
    #[must_use]
    pub fn restored(&self) -> f32 {
        let taken: f32 = self.blames.iter().map(|(blame, _)| blame.amount).sum();
        self.reputation - (1.0 - taken)
    }

    /// The incarnation up to which the operator made its records void.
    #[must_use]
    pub fn void_up_to(&self) -> Option<Incarnation> {
        self.denial.as_ref().map(|denial| denial.up_to)
    }
}

impl Node {
    /// All nodes that this node knows, by id: peers, missing members, barred, denied and convicted
    /// nodes. O(n log n).
    #[must_use]
    pub fn standings(&self, now: Now) -> Vec<Standing> {
        let views = self.registry.all().filter_map(|peer| self.registry.get(peer));
        let mut all: BTreeSet<NodeId> = views.map(|view| view.id).collect();
        all.extend(self.registry.failed());
        all.extend(self.stopped_members().map(|(node, _)| node));
        all.extend(self.accounts.barred_at(now.mono));
        let denials = self.store(Scope::Mesh).denials().filter(|denial| !denial.is_of_itself());
        all.extend(denials.map(|denial| denial.node));
        all.extend(self.store(Scope::Mesh).convicted());
        all.remove(&self.id());
        all.iter().map(|node| self.standing(node, now)).collect()
    }

    /// What this node knows about `node`.
    #[must_use]
    pub fn standing(&self, node: &NodeId, now: Now) -> Standing {
        let store = self.store(Scope::Mesh);
        let peer = self.registry.by_id(node);
        let reputation = peer.and_then(|peer| self.registry.get(peer)).map(|view| view.reputation);
        let reputation = reputation.unwrap_or(1.0);
        let threshold = self.settings.byzantine_threshold;
        let blames = peer.map_or(&[][..], |peer| self.accounts.blames(peer));
        Standing {
            node: *node,
            listed: peer.is_some(),
            failed: self.registry.is_failed(node),
            reputation,
            threshold,
            blames: blames.iter().map(|blame| (*blame, now.mono.since(blame.last))).collect(),
            trusted_in: self.reputations.time_to_reach(reputation, threshold, now.mono),
            restored_in: self.reputations.time_to_reach(reputation, 1.0, now.mono),
            barred: self.accounts.barred_for(node, now.mono),
            suspected: self.membership.suspected(node, now.mono),
            convicted: store.convictions_of(node),
            key_convicted: store.is_convicted(node),
            denial: store.denial_of(node),
        }
    }
}
