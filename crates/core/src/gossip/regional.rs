//! Gossip between regions that have leaders (ADR 0047). Each such region has its own tree, which a
//! frame enters at exactly one node:
//!
//! ```text
//!   author ─ tree ─> one leader of its region ─ bridges ─> one leader of each other region ─ tree
//! ```
//!
//! A frame that entered a tree at two nodes would arrive somewhere twice, and the duplicate would
//! prune a link that the tree needs. So the forwarding leader is chosen by rendezvous hashing with
//! the author, among the linked leaders. This spreads the load, keeps an author's frames in order,
//! and needs no coordination.

use core::cmp::Reverse;
use core::time::Duration;
use std::collections::BTreeSet;

use super::{Context, Gossip};
use crate::config::Delivery;
use crate::crdt::store::EntryIx;
use crate::frame::Unverified;
use crate::identity::{NodeId, PeerIx, Scope};
use crate::links::Role;
use crate::messages::{Message, Sink};
use crate::rng::mix;
use crate::time::Time;

/// The time allowed for leaders to forward a frame to any region. If repair began earlier, many
/// lazy links would carry the frame as well.
pub(crate) const CROSS_REGION_DELAY: Duration = Duration::from_millis(500);

/// The rendezvous hash: the leader with the greatest weight forwards the frames of `author`.
fn weight(leader: &NodeId, author: &NodeId) -> u64 {
    mix(leader.prefix() ^ mix(author.prefix()))
}

/// The author of a signed message. All other messages count as those of one unknown author.
fn author_of(message: &Message) -> NodeId {
    if let Message::Signed(bytes) = message
        && let Ok(signed) = Unverified::read(bytes)
    {
        return signed.header().fields.author;
    }

    NodeId([0; 32])
}

impl Gossip {
    /// The leaders of other regions to which this node has to carry a new message.
    pub(super) fn bridges_for<S: Sink + ?Sized>(
        &self,
        context: &Context<'_, S>,
        message: &Message,
        from: Option<PeerIx>,
    ) -> Vec<PeerIx> {
        let Context { registry, links, settings, .. } = context;
        let Some(me) = registry.own_leader() else { return Vec::new() };
        let mut bridges: Vec<_> =
            links.with_role(Role::Bridge).filter_map(|peer| registry.get(peer)).collect();
        if self.scope != Scope::Mesh || bridges.is_empty() {
            return Vec::new();
        }

        let author = author_of(message);
        let home = registry.by_id(&author).and_then(|ix| registry.get(ix)).map(|view| view.region);
        let has_crossed = from.is_some_and(|from| !links.may_be_eager(from))
            || home.is_some_and(|home| home != settings.region && registry.has_leaders(home));
        if has_crossed {
            return Vec::new();
        }

        let own_weight = weight(&me, &author);
        let mut colleagues = links.with_role(Role::Colleague).filter_map(|peer| registry.get(peer));
        if colleagues.any(|colleague| weight(&colleague.id, &author) > own_weight) {
            return Vec::new();
        }

        // One leader for each region: a second copy would prune a link that its tree needs.
        bridges.sort_by_key(|leader| (leader.region, Reverse(weight(&leader.id, &author))));
        bridges.dedup_by_key(|leader| leader.region);
        bridges.iter().map(|leader| leader.ix).collect()
    }

    /// Adds leaders of other regions to the partners of a round, if their round is due. It has no
    /// timer of its own, so that an idle leader wakes up no more often than other nodes.
    pub(super) fn add_bridges<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        to: &mut Vec<PeerIx>,
    ) {
        if self.scope != Scope::Mesh || context.now.mono < self.next_bridge_round {
            return;
        }

        let bridges: Vec<PeerIx> = context.links.with_role(Role::Bridge).collect();
        if !bridges.is_empty() {
            self.next_bridge_round = context.now.mono + context.settings.inter_region_interval;
            context.rng.sample(&bridges, context.settings.inter_region_fanout, to);
        }
    }

    /// The grace period in which a change is not repaired at `peer`, because it is still in
    /// transit.
    pub(super) fn grace_for<S: Sink + ?Sized>(context: &Context<'_, S>, peer: PeerIx) -> Duration {
        let grace = Self::grace(context.settings);
        if Self::is_behind_leaders(context, peer) { grace.max(CROSS_REGION_DELAY) } else { grace }
    }

    fn is_behind_leaders<S: Sink + ?Sized>(context: &Context<'_, S>, peer: PeerIx) -> bool {
        context.settings.delivery == Delivery::TreeAndRounds && !context.links.may_be_eager(peer)
    }

    /// Removes the entries that leaders are still forwarding to `peer`'s region.
    pub(super) fn without_crossing<S: Sink + ?Sized>(
        &self,
        context: &Context<'_, S>,
        peer: PeerIx,
        entries: Vec<EntryIx>,
    ) -> Vec<EntryIx> {
        if !Self::is_behind_leaders(context, peer) {
            return entries;
        }
        self.without_newer(CROSS_REGION_DELAY, context.now.mono, entries)
    }

    /// Removes the entries that have changed within `grace`. Entries that change constantly are
    /// kept, or they would never be repaired.
    pub(super) fn without_newer(
        &self,
        grace: Duration,
        now: Time,
        mut entries: Vec<EntryIx>,
    ) -> Vec<EntryIx> {
        let first = self.recent.partition_point(|recent| now.since(recent.at) >= 2 * grace);
        let mut split = self.recent.partition_point(|recent| now.since(recent.at) >= grace);
        if first == 0 && self.dropped > 0 {
            // The remembered changes cover less time, so a shorter part of it has to do.
            split = split.max(self.recent.len() / 4);
        }

        let (before, crossing) = self.recent.split_at(split);
        let before: BTreeSet<_> = before[first..].iter().map(|recent| recent.entry).collect();
        let crossing: BTreeSet<_> = crossing.iter().map(|recent| recent.entry).collect();
        entries.retain(|entry| !crossing.contains(entry) || before.contains(entry));
        entries
    }
}
