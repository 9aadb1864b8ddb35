//! Read-only accessors of a [`Node`].

use core::time::Duration;
use std::net::SocketAddr;
use std::sync::Arc;

use super::Node;
use crate::config::Settings;
use crate::crdt::Store;
use crate::delayed::MAX_DELAYED;
use crate::digest::Root;
use crate::identity::{NodeId, PeerIx, Scope};
use crate::links::Links;
use crate::partition::PartitionStatus;
use crate::peer_registry::PeerRegistry;
use crate::telemetry::Counters;
use crate::time::{Now, WallMs};

impl Node {
    /// The addresses at which others dial this node.
    #[must_use]
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Whether this node hears `peer` and is heard; `None` if it does not watch that peer.
    #[must_use]
    pub fn reaches(&self, peer: PeerIx, now: Now) -> Option<bool> {
        self.membership.detector()?.watches(peer, now.mono)
    }

    /// For how long `peer` has not been heard, without pauses of this process; `None` if this node
    /// does not watch that peer.
    #[must_use]
    pub fn silence_of(&self, peer: PeerIx, now: Now) -> Option<Duration> {
        self.membership.detector()?.silence_of(peer, now.mono)
    }

    /// Members that failed so long ago that they do not count any more.
    pub fn long_gone(&self) -> impl Iterator<Item = &NodeId> {
        self.membership.long_gone().filter(|node| !self.registry.is_known(node))
    }

    /// The wall clock of this node, corrected as far as two thirds of the clocks in the mesh agree.
    /// It is the basis of all timestamps.
    #[must_use]
    pub fn mesh_time(&self, now: Now) -> WallMs {
        WallMs(now.wall.0.saturating_add_signed(self.membership.clock_offset(now)))
    }

    /// How many milliseconds this node's wall clock is ahead of the median of the clocks of the
    /// peers that it watches; `None` if none of them was heard.
    #[must_use]
    pub fn clock_skew_ms(&self, now: Now) -> Option<i64> {
        self.membership.clock_skew_ms(now)
    }

    /// The id of the node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.signer.node_id()
    }

    /// The index of a member or linked node.
    #[must_use]
    pub fn peer(&self, node: &NodeId) -> Option<PeerIx> {
        self.registry.by_id(node)
    }

    /// Whether there is a link with `peer`.
    #[must_use]
    pub fn has_link(&self, peer: PeerIx) -> bool {
        self.links.get(peer).is_some()
    }

    /// The peers with a link.
    pub fn linked(&self) -> impl Iterator<Item = PeerIx> + '_ {
        self.links.iter().map(|link| link.peer)
    }

    /// The directory of peers.
    #[must_use]
    pub const fn registry(&self) -> &PeerRegistry {
        &self.registry
    }

    /// The directory of peers, for operations of the application that change it.
    pub const fn registry_mut(&mut self) -> &mut PeerRegistry {
        &mut self.registry
    }

    /// The number of members that are suspected to have failed.
    #[must_use]
    pub fn suspects(&self) -> usize {
        self.membership.suspects()
    }

    /// Whether this node is cut off from its quorum.
    #[must_use]
    pub fn partition(&self) -> PartitionStatus {
        self.membership.partition()
    }

    /// The links.
    #[must_use]
    pub const fn links(&self) -> &Links {
        &self.links
    }

    /// The settings.
    #[must_use]
    pub const fn settings(&self) -> &Arc<Settings> {
        &self.settings
    }

    /// The replicated state of `scope`.
    #[must_use]
    pub const fn store(&self, scope: Scope) -> &Store {
        &self.replicas[scope as usize].store
    }

    /// The root over the state of `scope`. Two nodes with equal roots hold the same state.
    pub fn root(&mut self, scope: Scope) -> Root {
        self.replicas[scope as usize].store.root()
    }

    /// The number of frames that wait because of their timestamps, and its limit.
    #[must_use]
    pub fn delayed(&self) -> (usize, usize) {
        (self.delayed.len(), MAX_DELAYED)
    }

    /// The counters since the start.
    #[must_use]
    pub const fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Reserves capacity for exactly this many links.
    pub fn reserve_links(&mut self, links: usize) {
        self.links.reserve(links);
    }
}
