//! The reputations of peers. A refused message lowers that of its sender, if the sender is at
//! fault, and time raises it again. The tree avoids a peer below the threshold, and at zero its
//! link is closed.

use core::time::Duration;

use crate::config::Settings;
use crate::error::Refused;
use crate::identity::PeerIx;
use crate::links::Links;
use crate::messages::Sink;
use crate::peer_registry::PeerRegistry;
use crate::security::{self, Accounts};
use crate::telemetry::Event;
use crate::time::Time;

/// Reputations rise by [`STEP`] at this interval, from 0 to 0.75 in ten minutes.
const INTERVAL: Duration = Duration::from_secs(10);
const STEP: f32 = 0.0125;

/// The timer of the reputations. Their values are in the directory.
pub(crate) struct Reputations {
    /// When they rise next; never if all are 1.0.
    next_rise: Time,
}

/// The parts of a node that reputations use during one call.
pub(crate) struct Context<'a> {
    pub(crate) now: Time,
    pub(crate) settings: &'a Settings,
    pub(crate) registry: &'a mut PeerRegistry,
    /// Each link is marked if its peer is distrusted.
    pub(crate) links: &'a mut Links,
    /// What each peer was blamed for, and who is barred.
    pub(crate) accounts: &'a mut Accounts,
}

impl Context<'_> {
    fn mark_link(&mut self, peer: PeerIx, reputation: f32) {
        if let Some(link) = self.links.get_mut(peer) {
            link.set_distrusted(reputation < self.settings.byzantine_threshold);
        }
    }
}

impl Reputations {
    pub(crate) const fn new() -> Self {
        Reputations { next_rise: Time::NEVER }
    }

    /// Blames `peer` for a message that was refused. Returns whether its link has to be closed.
    pub(crate) fn on_refused(
        &mut self,
        context: &mut Context<'_>,
        peer: PeerIx,
        why: Refused,
        sink: &mut dyn Sink,
    ) -> bool {
        let blame = security::blame(why);
        if blame <= 0.0 {
            return false;
        }

        let before = context.registry.get(peer).map_or(1.0, |view| view.reputation);
        let Some(reputation) = self.change(context, peer, -blame) else { return false };
        context.accounts.blame(peer, why, before - reputation, context.now);

        let Some(node) = context.registry.get(peer).map(|view| view.id) else { return false };
        let threshold = context.settings.byzantine_threshold;
        if before >= threshold && reputation < threshold {
            sink.emit(Event::Distrusted(node, why));
        }

        let is_barred = reputation <= 0.0 && context.links.get(peer).is_some();
        if is_barred {
            context.accounts.bar(node, context.now);
        }
        is_barred
    }

    /// Changes a reputation by `delta` and returns the new one, or `None` if the peer is gone.
    pub(crate) fn change(
        &mut self,
        context: &mut Context<'_>,
        peer: PeerIx,
        delta: f32,
    ) -> Option<f32> {
        let reputation = context.registry.update_reputation(peer, delta)?;
        if reputation < 1.0 {
            self.next_rise = self.next_rise.min(context.now + INTERVAL);
        }

        context.mark_link(peer, reputation);
        Some(reputation)
    }

    pub(crate) const fn next_timeout(&self) -> Time {
        self.next_rise
    }

    /// Raises all reputations by a step, if that is due.
    pub(crate) fn on_timeout(&mut self, context: &mut Context<'_>) {
        if context.now < self.next_rise {
            return;
        }

        let raised = context.registry.restore_reputations(STEP);
        self.next_rise = if raised.is_empty() { Time::NEVER } else { context.now + INTERVAL };

        context.accounts.retain_blames(|peer| {
            context.registry.get(peer).is_some_and(|view| view.reputation < 1.0)
        });
        for (peer, reputation) in raised {
            context.mark_link(peer, reputation);
        }
    }

    /// The time in which `reputation` rises to `wanted`.
    pub(crate) fn time_to_reach(&self, reputation: f32, wanted: f32, now: Time) -> Duration {
        // This adds the same steps as the timer does, because floating-point sums are not exact.
        let mut reached = reputation;
        let mut steps = 0;
        while reached < wanted.min(1.0) {
            reached = (reached + STEP).min(1.0);
            steps += 1;
        }
        if steps == 0 {
            return Duration::ZERO;
        }

        let first = self.next_rise.since(now).min(INTERVAL);
        first + INTERVAL * (steps - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::presence::tests::Mesh;

    #[test]
    fn a_distrusted_peer_is_trusted_again_at_the_time_that_was_predicted() {
        let mut mesh = Mesh::new();
        let peer = mesh.add_linked(2);
        let mut reputations = Reputations::new();
        let mut context = Context {
            now: Time::ZERO,
            settings: &mesh.settings,
            registry: &mut mesh.registry,
            links: &mut mesh.links,
            accounts: &mut Accounts::default(),
        };

        let low = reputations.change(&mut context, peer, -0.9).unwrap();
        let threshold = context.settings.byzantine_threshold;
        let predicted = reputations.time_to_reach(low, threshold, context.now);
        while context.links.get(peer).unwrap().distrusted() {
            context.now = reputations.next_timeout();
            reputations.on_timeout(&mut context);
        }
        assert!(predicted > Duration::ZERO);
        assert_eq!(context.now, Time::ZERO + predicted);
    }
}
