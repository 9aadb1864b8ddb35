//! Handles links that open and close, and removes members.

use core::time::Duration;
use std::net::SocketAddr;

use super::{Node, NodeId, Now, Phase, Scope};
use crate::config::DEFAULT_MAX_LINKS;
use crate::frame::Slot;
use crate::identity::{Incarnation, PeerIx};
use crate::links::Link;
use crate::membership::Member;
use crate::messages::{Close, Lane, Sink};
use crate::peer_registry::PeerInfo;
use crate::telemetry::Event;

/// A link is closed for one that a peer dials only if it has been idle for this long. Otherwise
/// more peers than links would displace each other before they are served.
const MIN_IDLE: Duration = Duration::from_secs(2);

fn is_idle(link: &Link, now: Now) -> bool {
    !link.chosen() && !link.is_in_tree() && now.mono.since(link.used_until) >= MIN_IDLE
}

impl Node {
    /// Returns the index for a peer with a new link. The caller needs it before
    /// [`Input::LinkUp`](crate::messages::Input::LinkUp), because the node may send on the link
    /// while it handles that input. A node that is not a member gets an index for the duration of
    /// its link. Returns `None` if the directory is full.
    pub fn add_peer(&mut self, now: Now, node: NodeId, sink: &mut impl Sink) -> Option<PeerIx> {
        self.register_peer(now, node, sink)
    }

    fn register_peer(&mut self, now: Now, node: NodeId, sink: &mut dyn Sink) -> Option<PeerIx> {
        if let Some(peer) = self.registry.by_id(&node) {
            return Some(peer);
        }

        let info = self.lost_member(&node).unwrap_or_else(|| PeerInfo {
            id: node,
            name: String::new(),
            addresses: Vec::new(),
            region: String::new(),
            zone: String::new(),
            leads: false,
            incarnation: Incarnation(0),
        });
        let peer = self.registry.register(info, now.mono).ok()?;

        if self.registry.get(peer).is_some_and(|view| view.is_member()) {
            let (presences, mut context) = self.presence_context(now);
            presences.count_member(&mut context, peer, &node);
            sink.emit(Event::MemberJoined(node));
            self.membership.suspicions_changed();
        }
        Some(peer)
    }

    pub(super) fn on_link_up(
        &mut self,
        now: Now,
        node: NodeId,
        dialled: bool,
        sink: &mut dyn Sink,
    ) {
        let asked_for = self.membership.dial_answered(&node, now.mono);
        let is_seed = dialled && !asked_for;
        let Some(peer) = self.register_peer(now, node, sink) else { return };

        let is_convicted = self.replicas.iter().any(|replica| replica.store.is_convicted(&node));
        if is_convicted || self.is_denied(&node) || self.is_frozen(&node) {
            return sink.disconnect(peer, Close::Denied);
        }
        if self.links.get(peer).is_some() {
            // The peer dialled first.
            if is_seed {
                self.records.repair.note_seed(&node);
            }
            return;
        }
        if self.accounts.barred_for(&node, now.mono).is_some() {
            return sink.disconnect(peer, Close::Protocol);
        }
        let is_gone = matches!(self.phase(), Phase::Left | Phase::KeyInUse)
            || (self.phase() == Phase::Denied && self.is_retired(&self.id()));
        if is_gone || !self.ensure_link_capacity(now, dialled, sink) {
            return sink.disconnect(peer, Close::Full);
        }

        let is_chosen = dialled && (asked_for || !self.mailbox.has_dialled(&node));
        let mut link = Link::new(peer, is_chosen);
        link.note_use(now.mono);
        self.changed_peers.push(peer);
        if self.is_retired(&node) {
            return self.add_retired_link(now, link, &node, sink);
        }

        self.hierarchy.link_up(&node, &mut link, now.mono);
        self.hierarchy.report_soon(&node, now.mono);
        self.links.add(link);
        self.assign_role(now, peer, sink);
        let (membership, mut context) = self.membership_context(now, sink);
        membership.link_up(&mut context, peer);

        self.greet(now, peer, &node, dialled, sink);
        self.records.repair.link_up(now.mono, peer, node, is_seed, sink);
        self.exchange_own_records(now, peer, sink);

        self.membership.check_soon(now.mono);
        let (membership, mut context) = self.membership_context(now, sink);
        if let Some(surplus) = membership.surplus(&mut context, Some(peer)) {
            self.end_link(surplus, Close::Rotated, sink);
        }
    }

    /// Sends what a peer has to know at the beginning of a link.
    fn greet(&mut self, now: Now, peer: PeerIx, node: &NodeId, dialled: bool, sink: &mut dyn Sink) {
        let (gossip, mut context) = self.gossip_context(Scope::Mesh, now, sink);
        gossip.join_tree(&mut context, peer);
        if dialled {
            // The hello of QUIC may contain an older digest, and that of TCP contains none.
            gossip.send_root(&mut context, peer);
        }
        self.compare_topics(now, Scope::Mesh, &[peer], sink);
        self.region_known(now, peer, sink);

        let (mailbox, mut context) = self.mailbox_context(now, sink);
        mailbox.on_link_up(&mut context, node);

        self.send_unreturned(node, sink);
        self.send_returning_record(peer, sink);
    }

    /// Adds the link with the retired `node`, which learns of its retirement and gets no content.
    fn add_retired_link(&mut self, now: Now, mut link: Link, node: &NodeId, sink: &mut dyn Sink) {
        let peer = link.peer;
        link.set_retired();
        link.set_in_region(
            self.member(node).is_some_and(|member| member.region == self.settings.region),
        );
        self.links.add(link);

        for message in self.policy().messages_for_retired(node) {
            sink.send(&[peer], Lane::Bulk, &message);
        }
        let (gossip, mut context) = self.gossip_context(Scope::Mesh, now, sink);
        gossip.send_root(&mut context, peer);
        let (mailbox, mut context) = self.mailbox_context(now, sink);
        mailbox.on_link_up(&mut context, node);
    }

    pub(super) fn has_retired_link(&self, peer: PeerIx) -> bool {
        self.links.get(peer).is_some_and(Link::is_retired)
    }

    /// The addresses of `node` from its member record, even if it is no longer listed.
    #[must_use]
    pub fn addresses_of(&self, node: &NodeId) -> Vec<SocketAddr> {
        let listed = self.registry.by_id(node).and_then(|ix| self.registry.get(ix));
        if let Some(view) = listed {
            return view.addresses.to_vec();
        }
        self.member(node).map(|member| member.addresses).unwrap_or_default()
    }

    /// The most links of this node. Every member can have one, and there is as much capacity again
    /// for nodes that are joining. A limit below the default of `max_links` stays as it is.
    #[must_use]
    pub fn link_limit(&self) -> usize {
        let least = self.settings.most_links();
        if least < DEFAULT_MAX_LINKS {
            return least;
        }
        let members = self.registry.members() - self.registry.count_in("");
        (least + 2 * members).min(self.link_cap)
    }

    /// Keeps [`Node::link_limit`] at or below `cap`, if each link needs an open file.
    pub const fn cap_links(&mut self, cap: usize) {
        self.link_cap = cap;
    }

    /// Returns whether there is capacity for one more link, if need be by closing the one that has
    /// been idle for the longest time. For a link that this node dialled, one is closed in any
    /// case, preferably one that a peer dialled, so that peers cannot occupy all links and isolate
    /// the node.
    fn ensure_link_capacity(&mut self, now: Now, dialled: bool, sink: &mut dyn Sink) -> bool {
        if self.links.len() < self.link_limit() {
            return true;
        }

        let candidates = self.links.iter().filter(|link| dialled || is_idle(link, now));
        let evicted =
            candidates.min_by_key(|link| (link.chosen(), link.is_in_tree(), link.used_until));
        let Some(peer) = evicted.map(|link| link.peer) else { return false };

        self.end_link(peer, Close::Full, sink);
        true
    }

    /// Closes a link. The shell reports later that it is down.
    pub(super) fn end_link(&mut self, peer: PeerIx, why: Close, sink: &mut dyn Sink) {
        self.remove_link(peer);
        sink.disconnect(peer, why);
    }

    pub(super) fn end_all_links(&mut self, why: Close, sink: &mut dyn Sink) {
        for peer in Vec::from_iter(self.linked()) {
            self.end_link(peer, why, sink);
        }
    }

    /// Removes a link from all parts that know of it.
    fn remove_link(&mut self, peer: PeerIx) {
        for scope in Scope::ALL {
            if self.links.in_scope_mut(peer, scope).is_some_and(|link| link.has_carried_frames) {
                self.replicas[scope as usize].gossip.lose_branch();
            }
        }

        self.links.remove(peer);
        self.changed_peers.push(peer);
        self.registry.link_down(peer);
        self.topology.link_down(peer);
        self.membership.link_down(peer);
        for replica in &mut self.replicas {
            replica.gossip.forget_session(peer);
        }
        self.records.repair.link_down(peer);
    }

    /// Removes a node from the directory and closes its link.
    pub(super) fn remove_member(&mut self, node: &NodeId, why: Close, sink: &mut dyn Sink) -> bool {
        self.mailbox.check_receiver(node);
        if let Some(peer) = self.registry.by_id(node)
            && self.links.get(peer).is_some()
        {
            self.end_link(peer, why, sink);
        }

        if why == Close::Leaving {
            self.keep_messages_of_departed(node);
        } else {
            self.drop_messages(node, Incarnation(u64::MAX));
        }
        self.registry.forget(node)
    }

    /// Takes `node` off the directory at the request of the application, until its next link or
    /// member record. A member that `has_failed` still counts for the quorum. Returns whether the
    /// node was known.
    #[doc(hidden)]
    pub fn unlist(
        &mut self,
        now: Now,
        node: &NodeId,
        has_failed: bool,
        sink: &mut dyn Sink,
    ) -> bool {
        // A link needs its entry in the directory. Without one, its messages would be dropped.
        let peer = self.registry.by_id(node);
        if let Some(peer) = peer
            && self.links.get(peer).is_some()
        {
            self.end_link(peer, Close::Rotated, sink);
        }

        self.membership.suspicions_changed();
        self.membership.check_soon(now.mono);
        match peer {
            Some(peer) if has_failed && self.registry.is_counted(peer) => {
                self.registry.mark_failed(peer)
            }
            _ => self.registry.forget(node),
        }
    }

    /// The directory entry for a member that was unlisted and has come back.
    fn lost_member(&self, node: &NodeId) -> Option<PeerInfo> {
        let live = self.store(Scope::Mesh).record(node, Slot::MEMBER);
        let member = live.as_ref().and_then(|live| Member::decode(live.record.payload).ok());
        let member = member.filter(|member| !member.left);
        let is_member = match (&member, &live) {
            (Some(member), Some(live)) => {
                self.policy().admits(node, member, live.record.head.hlc.wall())
            }
            _ => self.registry.is_failed(node),
        };
        if !is_member || self.is_frozen(node) {
            return None;
        }

        let incarnation = live.map_or(Incarnation(1), |live| live.incarnation);
        let Member { name, addresses, region, zone, leads, .. } = member.unwrap_or_default();
        let leads = leads && self.may_lead(node);
        Some(PeerInfo { id: *node, name, addresses, region, zone, leads, incarnation })
    }

    /// Updates a link when the region of `peer` became known or changed. Links inside the region
    /// carry its scope.
    pub(super) fn region_known(&mut self, now: Now, peer: PeerIx, sink: &mut dyn Sink) {
        let Some(view) = self.registry.get(peer).filter(|view| view.is_member()) else {
            return;
        };
        let is_here = view.region == self.settings.region;
        let Some(link) = self.links.get_mut(peer) else { return };
        if !link.set_in_region(is_here) {
            return;
        }

        let (gossip, mut context) = self.gossip_context(Scope::Region, now, sink);
        // In an active scope the new link would duplicate every frame until it is pruned.
        if let Some(in_region) = context.links.in_scope_mut(peer, Scope::Region)
            && gossip.is_active(now.mono)
        {
            in_region.eager = false;
        }

        // This node ignored what the peer has said about the region so far.
        let in_mesh = context.links.in_scope_mut(peer, Scope::Mesh);
        let has_spoken = in_mesh.is_some_and(|link| link.last_root.is_some());
        if has_spoken || !context.store.is_empty() {
            gossip.send_root(&mut context, peer);
        }
        self.compare_topics(now, Scope::Region, &[peer], sink);
    }

    /// Compares the records with peers soon, because a partition has ended.
    pub(super) fn compare_again(&mut self, now: Now, sink: &mut dyn Sink) {
        for scope in Scope::ALL {
            let (gossip, mut context) = self.gossip_context(scope, now, sink);
            gossip.end_backoff();
            gossip.compare_again(&mut context);
        }
    }

    pub(super) fn on_link_down(&mut self, now: Now, peer: PeerIx) {
        self.remove_link(peer);

        // A node that is not a member has its index only for the duration of its link.
        if self.registry.get(peer).is_some_and(|view| !view.is_member()) {
            self.registry.deregister(peer);
        } else if let Some(node) = self.registry.get(peer).map(|peer| peer.id)
            && !self.registry.is_counted(peer)
        {
            self.unlist_if_offline(now, &node);
        }
        self.membership.check_soon(now.mono);
    }
}
