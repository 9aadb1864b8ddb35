//! Peer selection for a gossip round: how many peers, and which ones.

use super::{Context, Gossip, MAX_QUIET_DOUBLINGS, PROBE_EVERY, QUIET_ROUNDS};
use crate::config::{Delivery, Settings, Strategy};
use crate::identity::PeerIx;
use crate::links::{Links, Role};
use crate::messages::Sink;
use crate::partition::LARGE_MESH;

/// The smallest fanout at which rounds meet their time bound while a third of the nodes is silent.
pub(super) const SUFFICIENT_FANOUT: usize = 3;

/// The share of the links that peers have dialled which is considered in a round; `None` for all.
/// Malicious members could otherwise crowd out the links that this node has chosen, by dialling it.
fn inbound_share(links: &Links, settings: &Settings) -> Option<f64> {
    let most = settings.most_links();
    let chosen = (links.len() > most).then(|| links.chosen().min(most))?;
    Some((most - chosen) as f64 / (links.len() - chosen) as f64)
}

impl Gossip {
    /// The fanout of this round. In a large mesh, the configured fanout is used only to repair a
    /// difference, and only while timers are punctual, which shows that there is CPU to spare.
    pub(super) fn fanout<S: Sink + ?Sized>(&self, context: &mut Context<'_, S>) -> usize {
        let whole = context.settings.fanout;
        if context.settings.delivery == Delivery::RoundsOnly {
            return whole;
        }
        if self.empty_sessions > 1 || self.is_overloaded(context.now.mono) {
            // Only one session can follow.
            return 1;
        }
        let fanout = match context.registry.members() > LARGE_MESH {
            true if self.late_doublings() > 1 => 1,
            // A node with a backlog has one session at a time.
            _ if self.sessions.backlog.is_some() => whole.min(SUFFICIENT_FANOUT),
            true if !self.differed || self.late_steps > 0 => whole.min(SUFFICIENT_FANOUT),
            _ => whole,
        };
        if self.needs_one_digest(context, fanout) { 1 } else { fanout }
    }

    fn needs_one_digest<S: Sink + ?Sized>(
        &self,
        context: &mut Context<'_, S>,
        fanout: usize,
    ) -> bool {
        if self.changed {
            // An overloaded node differs from its peers only because updates are still queued.
            return !self.differed || self.late_steps > 0;
        }
        // Equal roots of a few peers say little about the many others of a large mesh.
        let is_large = context.registry.members() > LARGE_MESH;
        if is_large && self.quiet_rounds < QUIET_ROUNDS && self.late_steps == 0 {
            return false;
        }
        let mine = context.store.root().tag();
        let roots = context.links.carrying(self.scope).filter_map(|(_, link)| link.last_root);
        let is_confirmed = roots.filter(|(root, _)| *root == mine).count() >= fanout;
        // An idle node keeps its full fanout: its rounds are rare, and confirm to its peers that
        // they still agree.
        is_confirmed && !self.differed && !self.is_idle()
    }

    /// Chooses the peers of this round: two in three from the peers that may lack something, one in
    /// three from all peers. So a peer that lacks something is reached soon, but peers that only
    /// pretend to cannot take the whole round. The strategy applies within each part.
    pub(super) fn partners<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        fanout: usize,
    ) -> Vec<PeerIx> {
        let mine = self.current_root(context.store, context.now.mono).tag();
        let probe = context.rng.below(PROBE_EVERY) == 0;
        let mut open = Vec::new();
        let mut rest = Vec::new();
        let inbound_share = inbound_share(context.links, context.settings);
        let trusted = context.links.carrying(self.scope).filter(|(l, _)| probe || !l.distrusted());
        for (link, in_scope) in trusted.filter(|(link, _)| link.role() != Role::Bridge) {
            if inbound_share.is_some_and(|share| !link.chosen() && !context.rng.chance(share)) {
                continue;
            }
            let agrees = in_scope.last_root.is_some_and(|(root, _)| root == mine);
            if agrees { &mut rest } else { &mut open }.push(link.peer);
        }
        // Idle rounds pick at random: their latency does not matter, and a peer far from everybody
        // needs its share of them to learn that it has converged.
        let strategy = if self.is_idle() { Strategy::Random } else { context.settings.strategy };
        let peers = open.iter().chain(&rest).copied();
        let preference =
            context.topology.preference(strategy, peers, context.registry, context.settings);
        let mut to = Vec::with_capacity(fanout);
        let from_all =
            if fanout == 1 { usize::from(context.rng.below(3) == 0) } else { fanout / 3 };
        preference.draw(&open, fanout - from_all, context.rng, &mut to);
        rest.extend(open.iter().filter(|peer| !to.contains(peer)));
        let more = fanout - to.len();
        preference.draw(&rest, more, context.rng, &mut to);

        // Traffic between regions costs most, so a high fanout adds far peers only for a repair.
        let repairs = self.differed || context.settings.delivery == Delivery::RoundsOnly;
        let far_fanout = if repairs { fanout } else { fanout.min(SUFFICIENT_FANOUT) };
        preference.limit_far(&mut to, far_fanout, context.rng);
        context.counters.selections[strategy as usize] += to.len() as u64;
        to
    }

    /// Chooses the peers that get a filter of the recent frames. Links with other regions are left
    /// out if leaders carry the frames there.
    pub(super) fn partners_outside_tree<S: Sink + ?Sized>(
        &self,
        context: &mut Context<'_, S>,
    ) -> Vec<PeerIx> {
        let inbound_share = inbound_share(context.links, context.settings);
        let mut lazy = Vec::new();
        for (link, in_scope) in context.links.carrying(self.scope) {
            let is_usable = link.role().may_be_eager() && !link.distrusted() && !link.is_retired();
            if in_scope.eager || !is_usable {
                continue;
            }
            if link.chosen() || inbound_share.is_none_or(|share| context.rng.chance(share)) {
                lazy.push(link.peer);
            }
        }

        let mut to = Vec::new();
        context.rng.sample(&lazy, SUFFICIENT_FANOUT, &mut to);
        to
    }

    pub(super) fn is_idle(&self) -> bool {
        self.quiet_rounds == QUIET_ROUNDS + MAX_QUIET_DOUBLINGS
    }
}
