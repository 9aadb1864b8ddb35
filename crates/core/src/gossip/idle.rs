//! The rounds of an idle scope, which go along with heartbeats (ADR 0166).
//!
//! An idle node spends its CPU time on wake-ups and datagrams, and hardly any on their content. So
//! it adds its root to the heartbeats that it sends anyway. While every link has sent the same
//! root, those replace its rounds. A change or a different root brings the rounds back.

use core::time::Duration;

use super::partners::SUFFICIENT_FANOUT;
use super::{Context, Gossip};
use crate::config::{Delivery, Detect, Mode, Settings};
use crate::identity::PeerIx;
use crate::messages::{Lane, Message, Sink};
use crate::partition::THRIFTY_INTERVAL;
use crate::time::Time;

/// How long such a peer may take to send its root again.
pub(super) const HEARTBEAT_WINDOW: Duration = Duration::from_secs(6);

const _: () = assert!(HEARTBEAT_WINDOW.as_secs() > THRIFTY_INTERVAL.as_secs());

impl Gossip {
    /// Whether the mesh is large enough for peers to send their roots only with heartbeats. A fast
    /// detector asks such peers twice a second, and gets a root with each answer.
    pub(super) fn may_have_idle_peers<S: Sink + ?Sized>(context: &Context<'_, S>) -> bool {
        let Context { settings, registry, .. } = context;
        let is_thrifty = match settings.detect {
            Detect::Thrifty => true,
            Detect::Auto => settings.mode == Mode::Available,
            Detect::Fast | Detect::Off => false,
        };
        is_thrifty && registry.count() > 2 * settings.fanout.min(SUFFICIENT_FANOUT)
    }

    fn sends_root_with_heartbeats<S: Sink + ?Sized>(&self, context: &Context<'_, S>) -> bool {
        let Context { settings, links, .. } = context;
        let is_quiet = self.is_idle() && !self.changed && !self.differed;
        // With few links, heartbeats would compare much less often than rounds do.
        is_quiet
            && self.expects_idle_peers
            && settings.mode == Mode::Available
            && settings.delivery == Delivery::TreeAndRounds
            && self.effective_interval(settings) < THRIFTY_INTERVAL
            && links.carrying(self.scope).nth(2 * settings.fanout).is_some()
    }

    /// Sends the root to the `receivers` of a heartbeat, if the scope is idle. Returns those that
    /// got it.
    pub(crate) fn send_root_with_heartbeats<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        receivers: &[PeerIx],
    ) -> Vec<PeerIx> {
        let mut to = Vec::new();
        if !self.sends_root_with_heartbeats(context) {
            return to;
        }

        for &peer in receivers {
            if let Some(link) = context.links.get(peer)
                && link.in_scope(self.scope).is_some()
                && !link.distrusted()
            {
                to.push(peer);
            }
        }
        if !to.is_empty() {
            let digest = self.digest(context, false);
            context.sink.send(&to, Lane::Digest, &Message::Digest(digest));
        }
        to
    }

    /// Counts the regular heartbeats as a round, and postpones the next one beyond the next
    /// heartbeats, if every link has sent this node's root.
    pub(crate) fn postpone_round<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        let now = context.now.mono;
        // Only punctual rounds undo the backoff of late ones, which would delay the next update.
        if self.late_steps > 0
            || !self.sends_root_with_heartbeats(context)
            || !self.do_all_links_agree(context)
        {
            return self.resume_rounds(now, context.settings);
        }

        context.counters.rounds += 1;
        self.next_round = now + 2 * THRIFTY_INTERVAL;
    }

    fn do_all_links_agree<S: Sink + ?Sized>(&self, context: &mut Context<'_, S>) -> bool {
        let mine = context.store.root().tag();
        let mut links = context.links.carrying(self.scope);
        links.all(|(_, in_scope)| in_scope.last_root.is_some_and(|(root, _)| root == mine))
    }

    /// Whether heartbeats have replaced the rounds.
    pub(crate) fn is_postponed(&self, now: Time, settings: &Settings) -> bool {
        self.is_idle() && self.next_round > now + self.effective_interval(settings)
    }

    /// Lets the next round come within the usual interval, if it was postponed.
    pub(super) fn resume_rounds(&mut self, now: Time, settings: &Settings) {
        if self.is_postponed(now, settings) {
            self.next_round = now + self.effective_interval(settings);
        }
    }
}
