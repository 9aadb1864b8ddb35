//! Whether the linked peers hold the same state, judged by the roots that they have sent.

use core::time::Duration;

use super::idle::HEARTBEAT_WINDOW;
use super::{Context, Gossip, MAX_QUIET_DOUBLINGS};
use crate::config::Settings;
use crate::crdt::store::EntryIx;
use crate::links::Links;
use crate::messages::Sink;
use crate::time::Time;

impl Gossip {
    /// Whether peers that recently sent a root have another state. Peers without a recent root are
    /// ignored: their intervals are long, and more rounds by this node would not change that.
    pub(super) fn peers_differ<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) -> bool {
        self.current_root(context.store, context.now.mono);
        let (heard, _) = self.count_agreeing(context.links, context.now.mono, context.settings);
        heard > 0 && !self.converged_at(context.links, context.now.mono, context.settings)
    }

    /// Whether the scope has converged as far as this node can see: at least
    /// `convergence_threshold` of the peers that sent a root in the last two intervals sent one of
    /// the last 16 roots of this node. False if no peer did.
    #[must_use]
    pub fn converged_at(&self, links: &Links, now: Time, settings: &Settings) -> bool {
        let (heard, agree) = self.count_agreeing(links, now, settings);
        heard > 0 && f64::from(agree) >= settings.convergence_threshold * f64::from(heard)
    }

    /// Whether a peer sent a root that this node had after the last change of `entry`.
    pub(crate) fn is_confirmed(&self, entry: EntryIx, links: &Links) -> bool {
        let last = self.recent.iter().rposition(|recent| recent.entry == entry);
        let changes = self.dropped + last.map_or(0, |at| at + 1);
        let is_later = |tag| self.roots.iter().any(|own| own.tag == tag && own.changes >= changes);
        let mut heard = links.carrying(self.scope).filter_map(|(_, in_scope)| in_scope.last_root);
        heard.any(|(tag, _)| is_later(tag))
    }

    /// How many peers have sent a root lately, and how many of them one of this node's roots.
    pub(crate) fn count_agreeing(
        &self,
        links: &Links,
        now: Time,
        settings: &Settings,
    ) -> (u32, u32) {
        let mut heard = 0;
        let mut agree = 0;
        for tag in self.recent_roots(links, now, settings) {
            heard += 1;
            agree += u32::from(self.roots.iter().rev().any(|past| past.tag == tag));
        }
        (heard, agree)
    }

    fn recent_roots(
        &self,
        links: &Links,
        now: Time,
        settings: &Settings,
    ) -> impl Iterator<Item = u64> {
        let mine = self.roots.last().map(|past| past.tag);
        let recent = 2 * self.effective_interval(settings);
        // Peers that agree send their roots rarely.
        let mut longest = settings.interval * (2 << MAX_QUIET_DOUBLINGS);
        if self.expects_idle_peers {
            longest = longest.max(HEARTBEAT_WINDOW);
        }
        let window = move |root: u64| if Some(root) == mine { longest } else { recent };
        let members = links.carrying(self.scope).filter(|(link, _)| !link.is_retired());
        let heard = members.filter_map(|(_, in_scope)| in_scope.last_root);
        heard.filter(move |(root, at)| now.since(*at) <= window(*root)).map(|(root, _)| root)
    }

    /// The largest lag of a peer: the time since this node replaced the root that the peer sent.
    /// Zero if all peers have the current root or an unknown one.
    #[must_use]
    pub(crate) fn lag(&self, links: &Links, now: Time, settings: &Settings) -> Duration {
        let age = |tag: u64| {
            let at = self.roots.iter().rposition(|past| past.tag == tag)?;
            Some(now.since(self.roots.get(at + 1)?.since))
        };
        self.recent_roots(links, now, settings).filter_map(age).max().unwrap_or_default()
    }
}
