//! Which peers a strategy considers near, and how it draws the partners of a round.

use super::{Distance, Locality, Topology};
use crate::config::{Config, Strategy};
use crate::identity::PeerIx;
use crate::peer_registry::PeerRegistry;
use crate::rng::Rng;

/// The minimum number of near peers, so that one or two cannot attract most rounds.
const MIN_NEAR: usize = 3;

/// What a strategy prefers among some peers.
#[derive(Debug)]
pub(crate) struct Preference {
    /// The peers that are known to be far, sorted.
    far: Vec<PeerIx>,
    /// One draw in this many is among all peers, near or far.
    uniform_every: u32,
}

impl Topology {
    /// Divides `peers` into near and far ones. The nearest groups that together have three peers
    /// are near, and so are peers of which nothing is known yet. The groups of
    /// [`Strategy::Geographic`] are this node's zone, its region and the rest.
    pub(crate) fn preference(
        &self,
        strategy: Strategy,
        peers: impl Iterator<Item = PeerIx>,
        registry: &PeerRegistry,
        config: &Config,
    ) -> Preference {
        // Without any draws among all peers, rounds would not carry updates between groups.
        let uniform_every = if strategy == Strategy::Hybrid { 5 } else { 16 };

        let far = if self.is_flat(strategy) {
            Vec::new()
        } else if strategy == Strategy::Geographic {
            far_among(peers, |peer| locality(peer, registry, config))
        } else {
            far_among(peers, |peer| self.group_of(peer))
        };

        Preference { far, uniform_every }
    }
}

/// Where `peer` is; `None` if it is not known as a member.
fn locality(peer: PeerIx, registry: &PeerRegistry, config: &Config) -> Option<Locality> {
    let view = registry.get(peer)?;
    if !view.is_member() {
        return None;
    }

    Some(Distance::to(&view, config).locality)
}

/// The peers that are outranked by at least [`MIN_NEAR`] others, sorted.
fn far_among<R: Ord + Copy>(
    peers: impl Iterator<Item = PeerIx>,
    rank: impl Fn(PeerIx) -> Option<R>,
) -> Vec<PeerIx> {
    let mut ranked: Vec<(R, PeerIx)> = peers.filter_map(|peer| Some((rank(peer)?, peer))).collect();
    ranked.sort_unstable();
    let Some(&(limit, _)) = ranked.get(MIN_NEAR - 1) else { return Vec::new() };

    let beyond = ranked.into_iter().filter(|(rank, _)| *rank > limit);
    let mut far: Vec<PeerIx> = beyond.map(|(_, peer)| peer).collect();
    far.sort_unstable();
    far
}

impl Preference {
    /// Whether other peers are preferred to `peer`.
    #[must_use]
    pub(crate) fn is_far(&self, peer: PeerIx) -> bool {
        self.far.binary_search(&peer).is_ok()
    }

    /// Removes the far peers beyond their share of `fanout` from a round. With a fanout above the
    /// number of near peers, they would fill most of it. Three peers always stay.
    pub(crate) fn limit_far(&self, round: &mut Vec<PeerIx>, fanout: usize, rng: &mut Rng) {
        let (far, near): (Vec<PeerIx>, Vec<PeerIx>) =
            round.iter().partition(|peer| self.is_far(**peer));
        let share = fanout.div_ceil(self.uniform_every as usize);
        let allowed = share.max(MIN_NEAR.saturating_sub(near.len()));
        if far.len() > allowed {
            *round = near;
            rng.sample(&far, allowed, round);
        }
    }

    /// Appends `k` distinct peers of `from`, or all if there are fewer. Far peers fill in if there
    /// are too few near ones.
    pub(crate) fn draw(&self, from: &[PeerIx], k: usize, rng: &mut Rng, into: &mut Vec<PeerIx>) {
        if self.far.is_empty() {
            return rng.sample(from, k, into);
        }

        let mut among_near = 0;
        for _ in 0..k {
            if rng.below(self.uniform_every) != 0 {
                among_near += 1;
            }
        }

        let start = into.len();
        let near: Vec<PeerIx> = from.iter().copied().filter(|&peer| !self.is_far(peer)).collect();
        rng.sample(&near, among_near, into);

        let drawn = &into[start..];
        let rest: Vec<PeerIx> = from.iter().copied().filter(|peer| !drawn.contains(peer)).collect();
        rng.sample(&rest, k - drawn.len(), into);
    }
}
