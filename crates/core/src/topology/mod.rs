//! Groups the linked peers by their round-trip times, so that rounds can prefer the near ones
//! (ADR 0048). It has no timer and sends nothing.
//!
//! ```text
//!   a link is measured   the peer joins the closest group within a factor of 1.3, or founds one
//!   every 100 rounds     peers beyond a factor of 1.6 leave their group and are placed again;
//!                        each group moves to its median; groups within a factor of 1.3 merge
//! ```
//!
//! The gap between the two factors is hysteresis: it keeps jitter from moving a peer back and
//! forth.

mod distance;
mod preference;

use core::time::Duration;
use std::collections::BTreeMap;

use crate::config::Strategy;
use crate::identity::PeerIx;
use crate::peer_registry::PeerRegistry;
use crate::telemetry::{Cause, Regrouping};
use crate::time::Time;
pub use distance::{Distance, Locality};

/// The number of rounds between two rebalancings.
const REBALANCE_EVERY: u32 = 100;
/// The [`ratio`] up to which a peer joins a group, and two groups merge.
const JOIN: f64 = 1.3;
/// The [`ratio`] above which a peer leaves its group.
const LEAVE: f64 = 1.6;
/// This is added to times before they are compared, so that the noise of a local network does not
/// divide it into groups.
const NOISE: Duration = Duration::from_millis(10);
/// The number of changes that are remembered.
const HISTORY: usize = 16;

/// The latency groups of one node.
#[derive(Debug, Default)]
pub struct Topology {
    /// The group of each measured link. A group is known by its round-trip time.
    groups: BTreeMap<PeerIx, Duration>,
    history: Vec<(Time, Regrouping)>,
    rebalances: u32,
}

/// The distances and peers of one group, nearest first. It is never empty.
type Members = Vec<(Duration, PeerIx)>;

impl Topology {
    /// A topology without peers.
    #[must_use]
    pub const fn new() -> Self {
        Topology { groups: BTreeMap::new(), history: Vec::new(), rebalances: 0 }
    }

    /// The round-trip time of the group of `peer`; `None` until its link was measured.
    #[must_use]
    pub(crate) fn group_of(&self, peer: PeerIx) -> Option<Duration> {
        self.groups.get(&peer).copied()
    }

    /// The last changes and their times, oldest first.
    #[must_use]
    pub(crate) fn history(&self) -> &[(Time, Regrouping)] {
        &self.history
    }

    /// The number of rebalancings since the start.
    #[must_use]
    pub(crate) const fn rebalances(&self) -> u32 {
        self.rebalances
    }

    /// Gives a linked peer its first group as soon as its distance is known.
    pub(crate) fn measured(
        &mut self,
        peer: PeerIx,
        registry: &PeerRegistry,
        now: Time,
    ) -> Option<Regrouping> {
        if self.groups.contains_key(&peer) {
            return None;
        }

        self.place(peer, distance(registry, peer)?);
        self.record(peer, None, Cause::Measured, registry, now)
    }

    /// Removes a peer whose link ended.
    pub(crate) fn link_down(&mut self, peer: PeerIx) {
        self.groups.remove(&peer);
    }

    /// Whether a rebalancing is due after `rounds` rounds since the start.
    #[must_use]
    pub(crate) const fn is_due(&self, rounds: u32) -> bool {
        rounds / REBALANCE_EVERY != self.rebalances
    }

    /// Adapts the groups to the current distances if that is due after `rounds` rounds since the
    /// start. Returns what changed.
    pub(crate) fn rebalance(
        &mut self,
        rounds: u32,
        registry: &PeerRegistry,
        now: Time,
    ) -> Vec<Regrouping> {
        if !self.is_due(rounds) {
            return Vec::new();
        }
        self.rebalances = rounds / REBALANCE_EVERY;

        let before = core::mem::take(&mut self.groups);
        let mut staying: BTreeMap<Duration, Members> = BTreeMap::new();
        let mut leaving = Vec::new();
        for (&peer, &group) in &before {
            let Some(rtt) = distance(registry, peer) else { continue };
            if ratio(rtt, group) > LEAVE {
                leaving.push((rtt, peer));
            } else {
                staying.entry(group).or_default().push((rtt, peer));
            }
        }

        let mut groups: Vec<Members> = staying.into_values().collect();
        let mut causes = BTreeMap::new();
        for peer in merge(&mut groups) {
            causes.insert(peer, Cause::Merged);
        }
        for members in &groups {
            let group = median(members);
            for &(_, peer) in members {
                self.groups.insert(peer, group);
            }
        }

        for (rtt, peer) in leaving {
            self.place(peer, rtt);
            let cause = if rtt > before[&peer] { Cause::Slower } else { Cause::Faster };
            causes.insert(peer, cause);
        }

        let mut changes = Vec::new();
        for (peer, cause) in causes {
            if let Some(change) = self.record(peer, Some(before[&peer]), cause, registry, now) {
                changes.push(change);
            }
        }
        changes
    }

    /// Whether all peers are equally near for `strategy`. A quick test that may miss some such
    /// cases.
    fn is_flat(&self, strategy: Strategy) -> bool {
        match strategy {
            Strategy::Random => true,
            Strategy::Latency | Strategy::Hybrid => {
                self.groups.values().min() == self.groups.values().max()
            }
            Strategy::Geographic => false,
        }
    }

    fn place(&mut self, peer: PeerIx, rtt: Duration) {
        let fitting = self.groups.values().copied().filter(|&group| ratio(rtt, group) <= JOIN);
        let group = fitting.min_by_key(|group| group.abs_diff(rtt)).unwrap_or(rtt);
        self.groups.insert(peer, group);
    }

    fn record(
        &mut self,
        peer: PeerIx,
        from: Option<Duration>,
        cause: Cause,
        registry: &PeerRegistry,
        now: Time,
    ) -> Option<Regrouping> {
        let node = registry.get(peer)?.id;
        let rtt = distance(registry, peer)?;
        let change = Regrouping { node, from, to: self.group_of(peer)?, rtt, cause };

        if self.history.len() == HISTORY {
            // Evict a routine entry first: links are replaced all the time, and would soon push out
            // the rare changes.
            let routine = self.history.iter().position(|(_, old)| old.cause == Cause::Measured);
            self.history.remove(routine.unwrap_or(0));
        }
        self.history.push((now, change));
        Some(change)
    }
}

/// Sorts the groups, and merges those with similar medians, the smaller into the larger. Returns
/// the peers that moved.
fn merge(groups: &mut Vec<Members>) -> Vec<PeerIx> {
    for members in groups.iter_mut() {
        members.sort_unstable();
    }
    groups.sort_by_key(median);

    let mut moved = Vec::new();
    while let Some(at) = groups.windows(2).position(|pair| are_similar(&pair[0], &pair[1])) {
        let smaller = if groups[at].len() < groups[at + 1].len() { at } else { at + 1 };
        let members = groups.remove(smaller);
        moved.extend(members.iter().map(|(_, peer)| *peer));

        // Whichever of the two was removed, the other one is now at `at`.
        groups[at].extend(members);
        groups[at].sort_unstable();
    }
    moved
}

fn are_similar(a: &Members, b: &Members) -> bool {
    ratio(median(a), median(b)) <= JOIN
}

fn median(members: &Members) -> Duration {
    members[members.len() / 2].0
}

fn distance(registry: &PeerRegistry, peer: PeerIx) -> Option<Duration> {
    registry.round_trips(peer)?.distance()
}

/// The factor by which two round-trip times differ, at least 1.
fn ratio(a: Duration, b: Duration) -> f64 {
    (a.max(b) + NOISE).div_duration_f64(a.min(b) + NOISE)
}

#[cfg(test)]
mod tests;
