//! Connects the relays of the transport with what the node knows: the addresses of members, the
//! relays that they name, and which links have to stay.
//!
//! In a small mesh every member has a link with every other, so a relay is found by asking them. In
//! a large one, a node that others may not reach names two relays in its member record.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::membership::{Presence, Relayed, Reliance};
use knhk_mesh_core::messages::{Input, Lane, Message};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::partition::WATCH_ALL_UP_TO;
use knhk_mesh_net::transport::quic::relay::{HopInfo, Relays, is_public};
use knhk_mesh_net::transport::{Link, LinkId};
use tokio::time::Instant;

use super::{NodeTask, TaskContext};

/// A relayed link that is younger than this may still become direct.
const SETTLED: Duration = Duration::from_secs(4);
/// How long the need for relays stays announced after it was last seen, so that the choice of
/// voters does not flap.
const REMEMBER_FOR: Duration = Duration::from_secs(300);
/// The most peers that are asked in one round whether they relay.
const MAX_ASKED: usize = 8;
/// Most addresses of other members in an invitation.
const MAX_IN_INVITATION: usize = 3;

/// When this node last depended on relays.
#[derive(Default)]
pub(super) struct Needs {
    /// When fewer than half of its links were last relayed.
    partly: Option<Instant>,
    /// When half of them or more were.
    mostly: Option<Instant>,
    /// When it last seemed that others cannot dial it.
    hidden: Option<Instant>,
    /// How often links were asked whether they relay.
    rounds: usize,
    /// How often a relay was guessed; rotates the candidates.
    guesses: usize,
}

fn is_recent(at: Option<Instant>) -> bool {
    at.is_some_and(|at| at.elapsed() < REMEMBER_FOR)
}

impl NodeTask {
    /// Dials the relays that `node` names, because it may be reached only through them.
    pub(super) fn dial_relays_of(&mut self, node: NodeId) {
        let Some(relays) = self.transport.relays().cloned() else { return };
        let mut named = self.node.reliance_of(&node).relays;
        if named.is_empty() && self.effects.peers.dialler.has_failed(&node) {
            named.extend(self.guess_relay(node));
        }
        named.retain(|relay| ![node, self.node.id()].contains(relay));
        if named.is_empty() || !relays.settings().uses_relays {
            return;
        }
        for relay in named.iter().filter(|relay| !self.effects.links.has(Some(relay))) {
            let addresses = self.peer_cache.complete(relay, self.node.addresses_of(relay));
            let now = Instant::now();
            self.effects.peers.dialler.dial_member(*relay, &addresses, now, &self.transport);
        }
        relays.set_named(node, named);
    }

    /// Guesses a relay for `node`: any member of its region if that is small, or else a leader
    /// there, in rotation. Returns `None` if this node already has a direct link with a candidate.
    fn guess_relay(&mut self, node: NodeId) -> Option<NodeId> {
        let registry = self.node.registry();
        let region = registry.get(registry.by_id(&node)?)?.region;
        let is_small = registry.count_in(region) < WATCH_ALL_UP_TO;
        let is_running = self.node.presence(&node) == Some(Presence::Running);
        if !is_running || (is_small && region == self.node.settings().region) {
            return None;
        }
        let likely: Vec<_> = if is_small {
            registry.all().collect()
        } else {
            Vec::from_iter(registry.leaders_in(region))
        };
        let likely = likely.into_iter().filter_map(|peer| registry.get(peer));
        let likely = likely.filter(|peer| peer.region == region && peer.id != node);
        let likely: Vec<_> = likely.map(|peer| peer.id).collect();
        let mut hops = self.effects.links.iter().filter(|link| link.path().relay().is_none());
        if hops.any(|link| likely.contains(&link.node())) {
            return None;
        }
        self.effects.peers.needs.guesses += 1;
        likely.get(self.effects.peers.needs.guesses % likely.len().max(1)).copied()
    }

    /// Ends the link that `new` replaces. If only the path has become cheaper, the old link stays
    /// open for a moment, so the questions that are under way are not lost.
    pub(super) fn end_old_link(&mut self, new: &Link) {
        let (links, node) = (&mut self.effects.links, new.node());
        let old = links.iter().find(|old| old.node() == node && old.ended().is_none());
        let superseded = old.filter(|old| old.path().cost() > new.path().cost()).map(Link::id);
        if let Some(replaced) = links.iter().find(|old| old.node() == node) {
            self.received.move_frames(replaced.id(), new.id());
        }
        match (links.remove_node(&node), superseded) {
            (Some(peer), Some(old)) => {
                links.note_superseded(old, node);
                self.input(Input::LinkDown(peer));
            }
            (Some(peer), None) => self.link_down(peer),
            (None, _) => {}
        }
    }

    /// Handles a request or an answer that came over a link that was superseded. All else is sent
    /// again on a new link, and may belong to a session that has ended.
    pub(super) fn late_message(&mut self, link: LinkId, lane: Lane, message: &Bytes) {
        let node = self.effects.links.node_of_superseded(link);
        let Some(via) = node.and_then(|node| self.node.peer(node)) else { return };
        if matches!(lane, Lane::Control | Lane::Bulk)
            && matches!(Message::decode(message), Ok(Message::Call(_)))
        {
            self.message(via, lane, message, std::time::Duration::ZERO);
        }
    }

    /// For a relayed `link`: keeps the link with its relay open, and passes on the peer's addresses
    /// for hole punching.
    pub(super) fn support(&mut self, link: &Link) {
        if let (Some(relay), Some(relays)) = (link.path().relay(), self.transport.relays()) {
            relays.set_announced(link, self.node.addresses_of(&link.node()));
            self.node.keep_link(self.clock.now(), &relay);
        }
    }

    /// Keeps the links that relayed ones depend on, and announces what this node needs.
    pub(super) fn refresh_relays(&mut self) {
        let Some(relays) = self.transport.relays().cloned() else { return };
        let relayed = self.effects.links.iter().filter(|link| link.path().relay().is_some());
        let relayed: Vec<Link> = relayed.cloned().collect();
        relayed.iter().for_each(|link| self.support(link));
        let (hops, now) = (relays.hops(true), Some(Instant::now()));
        let settled = relayed.iter().filter(|link| link.age() >= SETTLED).count();
        let links = self.effects.links.iter().count();
        let needs = &mut self.effects.peers.needs;
        if settled > 0 {
            *if 2 * settled >= links { &mut needs.mostly } else { &mut needs.partly } = now;
        }
        if settled > 0 || is_never_dialled(&hops) {
            needs.hidden = now;
        }
        let mut reliance = Reliance::default();
        if is_recent(needs.mostly) {
            reliance.relayed = Relayed::Mostly;
        } else if is_recent(needs.partly) {
            reliance.relayed = Relayed::Partly;
        }
        if is_recent(needs.hidden) && relays.settings().uses_relays && self.has_few_links(links) {
            reliance.relays = self.choose_relays(&relays, &hops);
        }
        let used = hops.iter().filter(|hop| hop.has_carried).map(|hop| hop.link.node());
        for node in used.chain(reliance.relays.iter().copied()) {
            self.node.keep_link(self.clock.now(), &node);
        }
        self.node.set_reliance(self.clock.now(), reliance, &mut self.effects);
        self.follow_up();
    }

    /// Whether the mesh is so large or divided that this node is not meant to link with all.
    fn has_few_links(&self, links: usize) -> bool {
        let (registry, settings) = (self.node.registry(), self.node.settings());
        let is_large = registry.count() >= WATCH_ALL_UP_TO
            || registry.members_outside(&settings.region) > 0
            || settings.detect == knhk_mesh_core::config::Detect::Off;
        is_large && links < registry.count()
    }

    /// Chooses the relays for this node's member record, among the members that it has dialled,
    /// because others can dial them too. The current ones stay, so that the record rarely changes.
    fn choose_relays(&mut self, relays: &Relays, hops: &[HopInfo]) -> Vec<NodeId> {
        let own = self.node.id();
        let mut named = self.node.reliance_of(&own).relays;
        named.retain(|relay| hops.iter().any(|hop| hop.link.node() == *relay));
        let may_serve = |hop: &&HopInfo| {
            let node = hop.link.node();
            hop.is_plain && hop.link.dialled() && !named.contains(&node)
        };
        let mut others: Vec<_> = hops.iter().filter(may_serve).collect();
        others.sort_by_cached_key(|hop| relay_rank(&self.node, &hop.link));
        let missing = Reliance::MAX_RELAYS.saturating_sub(named.len());
        named.extend(
            others.iter().filter(|hop| hop.serves).take(missing).map(|hop| hop.link.node()),
        );
        if named.len() < Reliance::MAX_RELAYS {
            others.retain(|hop| !hop.serves);
            let rounds = &mut self.effects.peers.needs.rounds;
            let first = *rounds * MAX_ASKED % others.len().max(1);
            *rounds += 1;
            for hop in others.iter().skip(first).take(MAX_ASKED) {
                relays.ask_for_service(&hop.link.node(), own);
            }
        }
        named
    }
}

/// A sort key for relay candidates: the signs that others cannot dial the peer of `link`, the
/// strongest first. Our own dial proves little, because the peer may have punched a hole. In a tie
/// the oldest link wins, since the first link was made without help.
fn relay_rank(node: &Node, link: &Link) -> ([bool; 4], Reverse<Duration>) {
    let peer = link.node();
    let signs = [
        !is_public(link.addr()),
        node.reliance_of(&peer) != Reliance::default(),
        !node.is_always_on(&peer),
        !node.addresses_of(&peer).into_iter().all(is_public),
    ];
    (signs, Reverse(link.age()))
}

/// Whether this node seems unreachable from outside: it has dialled a public peer and no public one
/// has dialled it, or the same holds for all peers beyond loopback.
fn is_never_dialled(hops: &[HopInfo]) -> bool {
    let reach = |dialled: bool| {
        let direct = hops.iter().filter(|hop| hop.is_plain && hop.link.dialled() == dialled);
        let addresses = direct.map(|hop| hop.link.addr());
        addresses.filter(|addr| !addr.ip().is_loopback()).map(is_public).max()
    };
    reach(true) > reach(false)
}

impl TaskContext<'_> {
    /// The addresses of some members through which a node that joins may reach this one.
    pub(super) fn addresses_of_relays(&self) -> Vec<SocketAddr> {
        let relays = self.transport.relays().filter(|relays| relays.settings().uses_relays);
        let Some(mut hops) = relays.map(|relays| relays.hops(false)) else { return Vec::new() };
        hops.retain(|HopInfo { link, is_plain, .. }| {
            let addr = link.addr();
            // Whoever reaches a member of the same private network reaches this node as well.
            let is_elsewhere = is_public(addr)
                || !(addr.ip().is_loopback()
                    || self.node.addresses().iter().any(|own| is_near(*own, addr)));
            // A peer that has dialled may be behind a router, unless it has no private address.
            let announced = self.node.addresses_of(&link.node());
            let is_exposed = announced.contains(&addr) && announced.into_iter().all(is_public);
            *is_plain && is_elsewhere && (link.dialled() || is_exposed)
        });
        if hops.is_empty() {
            return addresses_of_public_members(self.node, |id| self.is_linked(id));
        }
        hops.sort_by_cached_key(|hop| relay_rank(self.node, &hop.link));
        hops.iter().take(MAX_IN_INVITATION).map(|hop| hop.link.addr()).collect()
    }
}

/// Likely relays among the members without a link, as after a restart: those that are always on
/// and have a public address, and then those that have only public ones.
fn addresses_of_public_members(
    node: &Node,
    is_linked: impl Fn(&NodeId) -> bool,
) -> Vec<SocketAddr> {
    let (mut always_on, mut exposed) = (Vec::new(), Vec::new());
    for peer in node.registry().all().filter_map(|peer| node.registry().get(peer)) {
        let needs_relays = node.reliance_of(&peer.id) != Reliance::default();
        if needs_relays || is_linked(&peer.id) || node.is_ephemeral(&peer.id) {
            continue;
        }
        let public = peer.addresses.iter().copied().find(|address| is_public(*address));
        if node.is_always_on(&peer.id) {
            always_on.extend(public);
        } else if peer.addresses.iter().copied().all(is_public) {
            exposed.extend(public);
        }
    }
    always_on.into_iter().chain(exposed).take(MAX_IN_INVITATION).collect()
}

/// Whether two addresses are in the same /24 or /64.
fn is_near(a: SocketAddr, b: SocketAddr) -> bool {
    match (a, b) {
        (SocketAddr::V4(a), SocketAddr::V4(b)) => a.ip().octets()[..3] == b.ip().octets()[..3],
        (SocketAddr::V6(a), SocketAddr::V6(b)) => a.ip().octets()[..8] == b.ip().octets()[..8],
        _ => false,
    }
}
