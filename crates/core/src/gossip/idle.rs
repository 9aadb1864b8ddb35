//! The rounds of an idle scope, which go along with heartbeats (ADR 0166).
//!
//! An idle node spends its CPU time on wake-ups and datagrams, and hardly any on their content. So
//! it adds its root to the heartbeats that it sends anyway. While every link has sent the same
//! root, those replace its rounds. A change or a different root brings the rounds back.

use core::time::Duration;

use super::{Context, Gossip};
use crate::config::{Delivery, Detect, Mode, Settings};
use crate::identity::PeerIx;
use crate::links::Links;
use crate::messages::{Lane, Message, Sink};
use crate::partition::THRIFTY_INTERVAL;
use crate::time::Time;

/// The mesh version from which nodes expect that an idle peer sends its root only with heartbeats.
pub(crate) const IDLE_VERSION: u8 = 7;

impl Gossip {
    /// Whether the heartbeats of this node can carry its rounds. With few links they would compare
    /// much less often than rounds do. Fast heartbeats are more frequent than idle rounds.
    pub(super) fn can_use_heartbeats(&self, links: &Links, settings: &Settings) -> bool {
        let is_thrifty = settings.mode == Mode::Available
            && matches!(settings.detect, Detect::Auto | Detect::Thrifty);
        is_thrifty
            && settings.delivery == Delivery::TreeAndRounds
            && links.carrying(self.scope).nth(2 * settings.fanout).is_some()
    }

    /// How long a peer that agrees may take to send its root again, if that is with a heartbeat.
    pub(super) fn heartbeat_window(&self, links: &Links, settings: &Settings) -> Duration {
        if self.can_use_heartbeats(links, settings) {
            THRIFTY_INTERVAL + THRIFTY_INTERVAL / 5
        } else {
            Duration::ZERO
        }
    }

    fn sends_root_with_heartbeats<S: Sink + ?Sized>(&self, context: &Context<'_, S>) -> bool {
        self.is_idle()
            && !self.changed
            && !self.differed
            && self.effective_interval(context.settings) < THRIFTY_INTERVAL
            && self.can_use_heartbeats(context.links, context.settings)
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
        if !self.sends_root_with_heartbeats(context) || !self.do_all_links_agree(context) {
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
