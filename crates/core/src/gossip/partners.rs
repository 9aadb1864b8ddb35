//! To how many peers a round goes, and to which.

use super::{Context, Gossip, MAX_BACK_OFF, PROBE_EVERY, QUIET_ROUNDS};
use crate::config::{Delivery, Strategy};
use crate::identity::PeerIx;
use crate::links::Role;
use crate::messages::Sink;
use crate::partition::LARGE_MESH;

/// The fanout with which rounds keep their bound although a third of the nodes is silent.
const ENOUGH: usize = 3;

impl Gossip {
    /// To how many peers this round goes. In a large mesh, the whole fanout is used only to repair
    /// a difference, and only if there is CPU for it.
    pub(super) fn fanout<S: Sink>(&self, context: &mut Context<'_, S>) -> usize {
        let whole = context.settings.fanout;
        if context.settings.delivery == Delivery::RoundsOnly {
            return whole;
        }
        let fanout = match context.registry.members() > LARGE_MESH {
            true if self.late_doublings() > 1 => 1,
            true if !self.differed || self.late_steps > 0 => whole.min(ENOUGH),
            _ => whole,
        };
        if self.needs_one_digest(context, fanout) { 1 } else { fanout }
    }

    fn needs_one_digest<S: Sink>(&self, context: &mut Context<'_, S>, fanout: usize) -> bool {
        if self.changed {
            // A node that lacks CPU differs from its peers because news waits in their queues.
            return !self.differed || self.late_steps > 0;
        }
        let mine = context.store.root().tag();
        let roots = context.links.carrying(self.scope).filter_map(|(_, link)| link.last_root);
        let is_confirmed = roots.filter(|(root, _)| *root == mine).count() >= fanout;
        // The rounds of an idle node are rare, and tell its peers that they still agree.
        is_confirmed && !self.differed && !self.is_idle()
    }

    /// Chooses the links of this round: two in three among the peers that may lack something, one
    /// in three among all peers. So a peer that lacks something is reached soon, and peers that
    /// only claim it cannot occupy the whole round. The strategy draws within both parts.
    pub(super) fn partners<S: Sink>(
        &mut self,
        context: &mut Context<'_, S>,
        fanout: usize,
    ) -> Vec<PeerIx> {
        let mine = self.current_root(context.store, context.now.mono).tag();
        let probe = context.rng.below(PROBE_EVERY) == 0;
        let mut open = Vec::new();
        let mut rest = Vec::new();
        let trusted = context.links.carrying(self.scope).filter(|(l, _)| probe || !l.distrusted());
        for (link, in_scope) in trusted.filter(|(link, _)| link.role() != Role::Bridge) {
            let agrees = in_scope.last_root.is_some_and(|(root, _)| root == mine);
            if agrees { &mut rest } else { &mut open }.push(link.peer);
        }
        // Nobody waits for an idle round, and a peer that is far from everybody needs its share of
        // them to know that it has converged.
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
        context.counters.selections[strategy as usize] += to.len() as u64;
        to
    }

    fn is_idle(&self) -> bool {
        self.quiet_rounds == QUIET_ROUNDS + MAX_BACK_OFF
    }
}
