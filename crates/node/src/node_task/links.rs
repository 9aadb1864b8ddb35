//! The links that are up, and what the node sends over them.

use std::collections::HashMap;
use std::mem::take;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::identity::{NodeId, PeerIx};
use knhk_mesh_core::messages::{Close, Lane, Message};
use knhk_mesh_net::transport::{Datagrams, HelloDigest, Link, LinkId, Path, SendError, Traffic};

/// A link that is up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LinkInfo {
    /// The authenticated key of the peer.
    pub node: NodeId,
    /// The peer's address at the time of the handshake; `0.0.0.0:0` if the link is relayed.
    pub address: SocketAddr,
    /// Whether this node dialled; otherwise the peer did.
    pub dialled: bool,
    /// The smoothed round-trip time; `None` over TCP, where it is not measured.
    pub rtt: Option<Duration>,
    /// What the link has carried.
    pub traffic: Traffic,
    /// The UDP datagrams sent for it; `None` over TCP and in memory.
    pub datagrams: Option<Datagrams>,
}

/// The links of the node. The node names a peer by an index, the transport names a link by its id.
pub(super) struct Links {
    /// By [`PeerIx::index`]. An index may be reused for another peer, so it is compared as a whole.
    by_peer: Vec<Option<(PeerIx, Link)>>,
    by_id: HashMap<LinkId, PeerIx>,
    /// Links that were replaced by one on a cheaper path, and stay open for a moment.
    superseded: HashMap<LinkId, NodeId>,
    /// The traffic of links that ended.
    ended: Traffic,
    has_had_link: bool,

    hello_digest: Arc<HelloDigest>,
    /// Changes what the node sends, in a drill.
    lie: Option<fn(&Message) -> Message>,

    /// Links whose lane was full.
    congested: Vec<(PeerIx, Lane)>,
    /// Nodes with a new denial.
    denied: Vec<NodeId>,
    /// The links to close once the transport has those denials, which it sends as the reason.
    denied_links: Vec<Link>,
}

impl Links {
    pub(super) fn new(hello_digest: Arc<HelloDigest>) -> Self {
        Links {
            by_peer: Vec::new(),
            by_id: HashMap::new(),
            superseded: HashMap::new(),
            ended: Traffic::default(),
            has_had_link: false,
            hello_digest,
            lie: None,
            congested: Vec::new(),
            denied: Vec::new(),
            denied_links: Vec::new(),
        }
    }

    /// Whether this process has had a link with any node.
    pub(super) const fn has_had_link(&self) -> bool {
        self.has_had_link
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Whether there is a link with `node`, or with any node if `node` is `None`.
    pub(super) fn has(&self, node: Option<&NodeId>) -> bool {
        let mut links = self.by_peer.iter().flatten();
        links.any(|(_, link)| node.is_none_or(|node| link.node() == *node))
    }

    pub(super) fn peer(&self, link: LinkId) -> Option<PeerIx> {
        self.by_id.get(&link).copied()
    }

    /// Adds the link with `peer`.
    pub(super) fn insert(&mut self, peer: PeerIx, link: Link) {
        if self.by_peer.len() <= peer.index() {
            self.by_peer.resize_with(peer.index() + 1, || None);
        }
        self.has_had_link = true;
        self.by_id.insert(link.id(), peer);
        if let Some((_, old)) = self.by_peer[peer.index()].replace((peer, link)) {
            self.count_ended(&old);
        }
    }

    pub(super) fn get(&self, peer: PeerIx) -> Option<&Link> {
        let (held, link) = self.by_peer.get(peer.index())?.as_ref()?;
        (*held == peer).then_some(link)
    }

    pub(super) fn send(&self, peer: PeerIx, lane: Lane, message: Bytes) -> Result<(), SendError> {
        self.get(peer).map_or(Err(SendError::Closed), |link| link.send(lane, message))
    }

    /// Sends `bytes` to each of `to`, and notes the lanes that are full.
    pub(super) fn send_to_all(&mut self, to: &[PeerIx], lane: Lane, bytes: &Bytes) {
        for &peer in to {
            // A closed link needs no answer: the node is told about its end.
            if self.send(peer, lane, bytes.clone()) == Err(SendError::Full)
                && !self.congested.contains(&(peer, lane))
            {
                self.congested.push((peer, lane));
            }
        }
    }

    /// The lanes that were full since the last call.
    pub(super) fn take_congested(&mut self) -> Vec<(PeerIx, Lane)> {
        take(&mut self.congested)
    }

    /// Encodes `message`, or what a drill sends in its place.
    pub(super) fn encode(&self, message: &Message) -> Bytes {
        match self.lie {
            Some(lie) => lie(message).encode(),
            None => message.encode(),
        }
    }

    pub(super) fn set_lie(&mut self, lie: Option<fn(&Message) -> Message>) {
        self.lie = lie;
    }

    /// If `message` is a digest, the next handshake sends it.
    pub(super) fn update_hello_digest(&self, message: &Message) {
        self.hello_digest.update(message);
    }

    /// A node without links sends no digest, so that for its next hello would grow old. A peer that
    /// starts would take it for current, and believe that it has missed nothing.
    pub(super) fn forget_hello_digest(&self) {
        self.hello_digest.clear();
    }

    /// Notes a new denial of `node`, which the transport has to learn.
    pub(super) fn note_denied(&mut self, node: NodeId) {
        self.denied.push(node);
    }

    /// The nodes with a new denial since the last call.
    pub(super) fn take_denied(&mut self) -> Vec<NodeId> {
        take(&mut self.denied)
    }

    /// Closes a link, or leaves that to [`Links::close_denied`] if the transport lacks the reason.
    pub(super) fn disconnect(&mut self, peer: PeerIx, why: Close) {
        if why == Close::Denied && !self.denied.is_empty() {
            let link = self.get(peer).cloned();
            self.denied_links.extend(link);
        } else {
            self.close(peer, why);
        }
    }

    /// Closes the links that have waited until the transport has their denials.
    pub(super) fn close_denied(&mut self) {
        for link in take(&mut self.denied_links) {
            link.close(Close::Denied);
        }
    }

    /// Closes the link with `node` if its handshake has left the protocol version open.
    pub(super) fn close_unversioned(&self, node: &NodeId) {
        for link in self.iter() {
            if link.node() == *node && link.is_unversioned() {
                link.close(Close::Version);
            }
        }
    }

    /// Closes a link. The transport reports its end later.
    pub(super) fn close(&self, peer: PeerIx, why: Close) {
        if let Some(link) = self.get(peer) {
            link.close(why);
        }
    }

    /// Remembers that the replaced `link` leads to `node`, until it is [removed](Links::remove).
    pub(super) fn note_superseded(&mut self, link: LinkId, node: NodeId) {
        self.superseded.insert(link, node);
    }

    /// The node at the other end of `link`, if that was superseded and is still open.
    pub(super) fn node_of_superseded(&self, link: LinkId) -> Option<&NodeId> {
        self.superseded.get(&link)
    }

    /// Removes a link that ended. Returns its peer, unless another link has replaced it.
    pub(super) fn remove(&mut self, link: LinkId) -> Option<PeerIx> {
        self.superseded.remove(&link);
        let peer = self.by_id.remove(&link)?;
        let slot = self.by_peer.get_mut(peer.index())?;
        let (_, ended) = slot.take_if(|(_, held)| held.id() == link)?;
        self.count_ended(&ended);
        Some(peer)
    }

    /// Removes the link with `node`, because there is a newer one.
    pub(super) fn remove_node(&mut self, node: &NodeId) -> Option<PeerIx> {
        let mut links = self.by_peer.iter().flatten();
        let link = links.find(|(_, link)| link.node() == *node)?.1.id();
        self.remove(link)
    }

    fn count_ended(&mut self, link: &Link) {
        self.by_id.remove(&link.id());
        self.ended += link.traffic();
    }

    /// The traffic of all links since the node started.
    pub(super) fn traffic(&self) -> Traffic {
        let mut all = self.ended;
        self.by_peer.iter().flatten().for_each(|(_, link)| all += link.traffic());
        all
    }

    pub(super) fn unsent(&self) -> usize {
        self.by_peer.iter().flatten().map(|(_, link)| link.unsent()).sum()
    }

    pub(super) fn describe(&self) -> Vec<LinkInfo> {
        let describe = |(_, link): &(PeerIx, Link)| LinkInfo {
            node: link.node(),
            address: link.addr(),
            dialled: link.dialled(),
            rtt: link.rtt(),
            traffic: link.traffic(),
            datagrams: link.datagrams(),
        };
        self.by_peer.iter().flatten().map(describe).collect()
    }

    /// All links, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Link> {
        self.by_peer.iter().flatten().map(|(_, link)| link)
    }

    /// How each peer is reached. A link whose relay is gone waits for it, and has no path.
    pub(super) fn paths(&self) -> impl Iterator<Item = (NodeId, Path)> {
        let all = self.iter().map(|link| (link.node(), link.path()));
        all.filter(|(_, path)| path.relay().is_none_or(|relay| self.has(Some(&relay))))
    }

    /// The linked peers with their round-trip times, where the transport measures them.
    pub(super) fn round_trips(&self) -> Vec<(PeerIx, Option<Duration>)> {
        self.by_peer.iter().flatten().map(|(peer, link)| (*peer, link.rtt())).collect()
    }
}
