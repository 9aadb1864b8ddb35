//! Peer selection. Each method appends distinct peers to the caller's buffer, never this node and
//! never a peer below the reputation threshold. It reads O(k) rows and compares O(k^2) indexes; k
//! is at most 100.
//!
//! To draw k peers uniformly while b others are barred: draw k + b, drop the barred ones, then drop
//! random ones until k are left.

use super::PeerRegistry;
use crate::identity::PeerIx;
use crate::rng::Rng;

impl PeerRegistry {
    /// Number of peers that can be chosen: all but those below the reputation threshold.
    #[must_use]
    pub fn eligible_count(&self) -> usize {
        self.count() - self.byzantine_count()
    }

    /// Appends `k` eligible peers, drawn uniformly; all of them if there are fewer.
    pub fn random(&self, k: usize, rng: &mut Rng, into: &mut Vec<PeerIx>) {
        self.draw(k, into.len(), rng, into);
    }

    /// Appends the `k` eligible peers with the lowest measured latency, nearest first, as of the
    /// last [`PeerRegistry::rebuild_near`].
    pub fn nearest(&self, k: usize, into: &mut Vec<PeerIx>) {
        into.extend(self.observed.near.iter().take(k));
    }

    /// Appends every peer of `region`, whatever its reputation.
    pub fn by_region(&self, region: &str, into: &mut Vec<PeerIx>) {
        let peers = self.directory.listed_in(region).iter().copied();
        into.extend(peers.filter(|ix| Some(*ix) != self.own_ix));
    }

    /// Appends `k` eligible peers of `region`, drawn uniformly. O(n) if there are other regions.
    pub(crate) fn random_in(&self, region: &str, k: usize, rng: &mut Rng, into: &mut Vec<PeerIx>) {
        if self.members_outside(region) == 0 {
            return self.random(k, rng, into);
        }
        let mut from = Vec::new();
        self.by_region(region, &mut from);
        from.retain(|ix| self.is_eligible(*ix));
        rng.sample(&from, k, into);
    }

    /// Appends `k` eligible peers of other regions than `region`, drawn uniformly. O(n) if some
    /// peers are not in another region.
    pub(crate) fn random_outside(
        &self,
        region: &str,
        k: usize,
        rng: &mut Rng,
        into: &mut Vec<PeerIx>,
    ) {
        if self.members_outside(region) + 1 == self.members() {
            return self.random(k, rng, into);
        }
        let is_outside = |ix: &PeerIx| {
            let of = self.get(*ix).map_or("", |peer| peer.region);
            !of.is_empty() && of != region && self.is_eligible(*ix)
        };
        let from: Vec<PeerIx> = self.all().filter(is_outside).collect();
        rng.sample(&from, k, into);
    }

    fn is_eligible(&self, ix: PeerIx) -> bool {
        let threshold = self.directory.settings().byzantine_threshold;
        self.get(ix).is_some_and(|peer| peer.reputation >= threshold)
    }

    /// Sorts the eligible peers by latency for [`PeerRegistry::nearest`].
    pub fn rebuild_near(&mut self) {
        let observed = &mut self.observed;
        let threshold = self.directory.settings().byzantine_threshold;
        let measured = observed
            .peers
            .iter()
            .filter(|(_, seen)| seen.rtt.smoothed > 0 && seen.reputation >= threshold);
        let mut by_latency: Vec<(u32, u32)> =
            measured.map(|(index, seen)| (seen.rtt.smoothed, *index)).collect();
        by_latency.sort_unstable();
        observed.near.clear();
        let near = by_latency.iter().filter_map(|(_, index)| self.directory.at(*index));
        observed.near.extend(near);
    }

    /// Draws `k` eligible peers that are not in `into[chosen..]` yet.
    fn draw(&self, k: usize, chosen: usize, rng: &mut Rng, into: &mut Vec<PeerIx>) {
        let start = into.len();
        let own = usize::from(self.own_ix.is_some());
        let eligible = self.eligible_count() + own;
        let barred = start - chosen + own;
        let wanted = k.min(eligible - barred);
        if wanted == 0 {
            return;
        }
        self.draw_places(wanted + barred, eligible, rng, into);
        if barred == 0 {
            return;
        }
        let mut at = start;
        while at < into.len() {
            let ix = into[at];
            if Some(ix) == self.own_ix || into[chosen..start].contains(&ix) {
                into.swap_remove(at);
            } else {
                at += 1;
            }
        }
        while into.len() - start > wanted {
            let drop = rng.below((into.len() - start) as u32) as usize;
            into.swap_remove(start + drop);
        }
    }

    /// Draws `k <= eligible` members by Floyd's algorithm. They may include this node.
    fn draw_places(&self, k: usize, eligible: usize, rng: &mut Rng, into: &mut Vec<PeerIx>) {
        let members = self.directory.members();
        let member = |index: usize| members[self.observed.eligible.place(index)];
        if k == eligible {
            into.extend((0..k).map(member));
            return;
        }
        // Draw all indexes first and then look up the members, so that the cache misses overlap.
        let mut drawn: Vec<u32> = Vec::with_capacity(k);
        for upper in (eligible - k) as u32..eligible as u32 {
            let index = rng.below(upper + 1);
            drawn.push(if drawn.contains(&index) { upper } else { index });
        }
        into.extend(drawn.into_iter().map(|index| member(index as usize)));
    }
}
