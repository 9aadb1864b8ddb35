//! The broadcast tree, over which new frames are pushed at once. It is not built explicitly: it
//! consists of the eager links that remain after pruning (Plumtree, Leitao et al., SRDS 2007).
//!
//! ```text
//!   news over a link        the link is eager, and is kept for the time in which a frame spreads
//!   duplicate over a link   "prune": both ends remove the link, unless one of them has to keep it
//!   repair over a link      "want": the link is eager at both ends
//!   a link of the tree ends "want" on random links, at both of its ends
//! ```
//!
//! The links that brought a frame connect all nodes that have it. While these links are kept, the
//! duplicates of other frames cannot cut the tree, even if many nodes write at the same time.

use core::time::Duration;

use super::{Context, Gossip};
use crate::config::Delivery;
use crate::identity::{NodeId, PeerIx, Scope};
use crate::links::{LinkScope, Links};
use crate::messages::{Lane, Message, Sink};
use crate::time::Time;

/// The number of peers up to which an author sends its frames to everybody itself.
pub(crate) const MAX_BROADCAST: usize = 15;
/// A node adds new links to the tree until it has this many eager links. Repair adds any others
/// that are needed.
const FIRST_LINKS: usize = 5;
/// [`FIRST_LINKS`] while updates are arriving, when each further link would duplicate all of them.
const FIRST_LINKS_IF_BUSY: usize = 2;
/// The eager links without frames that each end of a lost link needs. If the two parts of the tree
/// have the same size, none of the six joins them in one case of 64, and otherwise more rarely.
const SPARE_LINKS: usize = 3;
/// The time a frame takes to spread over the tree. A link that brought something new is not pruned
/// for this long.
const SPREAD_TIME: Duration = Duration::from_millis(300);
/// How long after its last frame an author keeps the right to prune the tree.
const SHAPING_TIME: Duration = Duration::from_secs(2);

impl LinkScope {
    /// Whether the link belongs to the tree over which a frame is spreading.
    fn is_needed(&self, now: Time) -> bool {
        self.eager && self.last_news.is_some_and(|at| now.since(at) < SPREAD_TIME)
    }
}

/// Whether all links of the tree inside the region lead to one zone, and `peer` is in another one.
fn adds_second_zone<S: Sink + ?Sized>(context: &Context<'_, S>, peer: PeerIx) -> bool {
    if context.settings.zone.is_empty() {
        return false;
    }

    let eager = context.links.iter().filter(|link| link.eager());
    let mut zones = eager.filter_map(|link| zone_in_region(context, link.peer));
    let Some(first) = zones.next() else { return false };
    zones.all(|zone| zone == first)
        && zone_in_region(context, peer).is_some_and(|zone| zone != first)
}

/// The zone of `peer`, if it is in the region of this node.
fn zone_in_region<'a, S: Sink + ?Sized>(
    context: &'a Context<'_, S>,
    peer: PeerIx,
) -> Option<&'a str> {
    let view = context.registry.get(peer)?;
    if view.region != context.settings.region {
        return None;
    }
    Some(view.zone)
}

impl Gossip {
    /// Sends a message to all eager links except `from`. In a small, fully connected mesh, a
    /// message that originates here is sent to all links instead.
    pub(crate) fn push<S: Sink + ?Sized>(
        &self,
        context: &mut Context<'_, S>,
        message: &Message,
        from: Option<PeerIx>,
    ) {
        let to_all = from.is_none() && self.has_links_with_all(context);
        let lane = if to_all { Lane::Broadcast } else { Lane::Delta };
        self.push_on(context, lane, message, from);
    }

    /// Sends a message along the tree, or on the broadcast lane to all links.
    pub(super) fn push_on<S: Sink + ?Sized>(
        &self,
        context: &mut Context<'_, S>,
        lane: Lane,
        message: &Message,
        from: Option<PeerIx>,
    ) {
        if context.settings.delivery == Delivery::RoundsOnly {
            return;
        }

        // Within milliseconds, the duplicates of a frame can make a new link the only way to a part
        // of the tree. So the link has to count as a part of it before they arrive.
        context.links.note_frames(self.scope);

        let to_all = lane == Lane::Broadcast;
        let mut to: Vec<PeerIx> = Vec::new();
        for (link, in_scope) in context.links.carrying(self.scope) {
            if !link.takes_frames() || Some(link.peer) == from {
                continue;
            }
            if to_all || in_scope.eager {
                to.push(link.peer);
            }
        }
        if !to_all {
            to.extend(self.bridges_for(context, message, from));
        }

        if !to.is_empty() {
            context.sink.send(&to, lane, message);
            context.counters.forwarded += to.len() as u64;
        }
    }

    /// The number of other members in the scope.
    pub(super) fn peers<S: Sink + ?Sized>(&self, context: &Context<'_, S>) -> usize {
        match self.scope {
            Scope::Mesh => context.registry.count(),
            Scope::Region => context.registry.count_in(&context.settings.region),
        }
    }

    /// Whether this node has a link with every member, and there are few.
    fn has_links_with_all<S: Sink + ?Sized>(&self, context: &Context<'_, S>) -> bool {
        let peers = self.peers(context);
        if peers > MAX_BROADCAST {
            return false;
        }

        let links = context.links.carrying(self.scope);
        let usable = links.filter(|(link, _)| link.takes_frames()).count();
        usable >= peers
    }

    /// Adds a new link to the tree if this node has few links there, or all are in another zone.
    pub(crate) fn join_tree<S: Sink + ?Sized>(&self, context: &mut Context<'_, S>, peer: PeerIx) {
        if context.settings.delivery != Delivery::TreeAndRounds {
            return;
        }

        let enough = if self.changed || self.differed { FIRST_LINKS_IF_BUSY } else { FIRST_LINKS };
        if context.links.eager() >= enough && !adds_second_zone(context, peer) {
            return;
        }

        self.graft(context, peer);
        if context.links.may_be_eager(peer) {
            self.request_link(context, peer);
        }
    }

    /// Notes that a link with frames has ended. [`Gossip::replace_branch`] is due at once.
    pub(crate) const fn lose_branch(&mut self) {
        self.has_lost_branch = true;
    }

    /// Adds other links to the tree, so that the next frame does not have to wait for repair.
    pub(super) fn replace_branch<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        if !core::mem::take(&mut self.has_lost_branch) {
            return;
        }

        // Each further link would duplicate many frames, and filters find a gap that remains.
        if self.is_active(context.now.mono) {
            self.end_backoff();
            return self.rejoin_tree(context);
        }
        if !self.needs_tree(context) {
            return;
        }

        // A link that frames have left in the tree leads to this node's own part of it. The links
        // that were added since are random, and a scope at rest has enough of them.
        let links = context.links.carrying(self.scope).filter(|(link, _)| link.takes_frames());
        let spare = links.filter(|(_, it)| it.eager && !it.has_carried_frames).count();
        for _ in spare..SPARE_LINKS {
            self.rejoin_tree(context);
        }
    }

    /// Replaces a link that has left the tree by a random one inside the region.
    pub(crate) fn rejoin_tree<S: Sink + ?Sized>(&self, context: &mut Context<'_, S>) {
        let mut lazy = Vec::new();
        for (link, in_region) in context.links.carrying(Scope::Region) {
            let is_eager = match self.scope {
                Scope::Mesh => link.eager(),
                Scope::Region => in_region.eager,
            };
            if !is_eager && link.takes_frames() {
                lazy.push(link.peer);
            }
        }
        if lazy.is_empty() {
            return;
        }

        let peer = lazy[context.rng.below(lazy.len() as u32) as usize];
        self.on_repair(context, peer);
    }

    /// The state of the link with `peer`, if it may be part of the tree.
    fn branch<'a>(&self, links: &'a mut Links, peer: PeerIx) -> Option<&'a mut LinkScope> {
        let link = links.get_mut(peer)?;
        if !link.role().may_be_eager() {
            return None;
        }
        link.in_scope_mut(self.scope)
    }

    /// Asks a peer to add the link to the tree.
    fn request_link<S: Sink + ?Sized>(&self, context: &mut Context<'_, S>, peer: PeerIx) {
        let scope = context.settings.scope_id(self.scope);
        context.send(peer, Lane::Control, &Message::Want(scope, Vec::new()));
    }

    /// Adds the link to the tree.
    pub(crate) fn graft<S: Sink + ?Sized>(&self, context: &mut Context<'_, S>, from: PeerIx) {
        if let Some(in_scope) = self.branch(context.links, from) {
            in_scope.eager = true;
        }
    }

    /// Whether frames of `author` may prune the tree. Of the authors of the last seconds only the
    /// one with the smallest id may, so that two frames do not cut one cycle in two places.
    fn shapes_tree(&self, author: &NodeId, now: Time) -> bool {
        let Some(&(shaper, last_frame)) = self.shaped_by.as_deref() else { return true };
        now.since(last_frame) > SHAPING_TIME || *author <= shaper
    }

    /// The time for which [`LinkScope::is_needed`] is asked. In an active scope, duplicates can be
    /// queued for long, so the links of the last frame that shapes the tree stay needed.
    fn spread_time(&self, now: Time) -> Time {
        if let Some(&(_, last_frame)) = self.shaped_by.as_deref()
            && self.is_active(now)
            && now.since(last_frame) <= SHAPING_TIME
        {
            return last_frame;
        }

        now
    }

    /// Adds the link to the tree, because it brought something new from `author`.
    pub(crate) fn on_news<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        author: &NodeId,
    ) {
        let now = context.now.mono;
        let shapes = self.shapes_tree(author, now);
        if shapes {
            match &mut self.shaped_by {
                Some(shaped_by) => **shaped_by = (*author, now),
                None => self.shaped_by = Some(Box::new((*author, now))),
            }
        }

        if let Some(in_scope) = self.branch(context.links, from) {
            in_scope.eager = true;
            if shapes {
                in_scope.last_news = Some(now);
            }
        }
    }

    /// Adds the link to the tree at both ends, because it repaired what the tree did not bring.
    pub(crate) fn on_repair<S: Sink + ?Sized>(&self, context: &mut Context<'_, S>, from: PeerIx) {
        let Some(in_scope) = self.branch(context.links, from) else { return };
        if !in_scope.eager {
            in_scope.eager = true;
            self.request_link(context, from);
        }
    }

    /// Asks the peer to remove the link from the tree, because it brought a duplicate while another
    /// link brings the news.
    pub(crate) fn on_duplicate<S: Sink + ?Sized>(
        &self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        author: &NodeId,
    ) {
        let now = context.now.mono;
        // Duplicates are not verified, so they do not change which author shapes the tree.
        if context.settings.delivery == Delivery::RoundsOnly || !self.shapes_tree(author, now) {
            return;
        }

        let at = self.spread_time(now);
        let mut has_other = false;
        for (link, in_scope) in context.links.carrying(self.scope) {
            if link.distrusted() || !in_scope.is_needed(at) {
                continue;
            }
            // This link has also brought news, so pruning it could cut the tree (ADR 0044).
            if link.peer == from {
                return;
            }
            has_other = true;
        }

        if has_other {
            let scope = context.settings.scope_id(self.scope);
            context.send(from, Lane::Control, &Message::Prune(scope));
        }
    }

    /// Removes the link from the tree and confirms it with the same message. If this node needs the
    /// link, it asks for it instead.
    pub(crate) fn on_prune<S: Sink + ?Sized>(&self, context: &mut Context<'_, S>, from: PeerIx) {
        let now = self.spread_time(context.now.mono);
        let has_other = context
            .links
            .carrying(self.scope)
            .any(|(link, in_scope)| in_scope.eager && link.peer != from && !link.distrusted());

        let Some(in_scope) = context.links.in_scope_mut(from, self.scope) else { return };
        if !in_scope.eager {
            return;
        }

        if !has_other || in_scope.is_needed(now) {
            self.request_link(context, from);
        } else {
            in_scope.prune();
            let scope = context.settings.scope_id(self.scope);
            context.send(from, Lane::Control, &Message::Prune(scope));
        }
    }
}
