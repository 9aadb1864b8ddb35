//! Runs partition detection in mode `read_only` while the members are not all linked: keeps the
//! witnesses a uniform sample of them, and makes the dials and heartbeats of the [`Sampler`].

use core::time::Duration;

use super::{Context, Membership};
use crate::identity::PeerIx;
use crate::messages::{Lane, Message, Sink};
use crate::partition::{
    NEIGHBOURS, OwnVote, PartitionStatus, Population, Region, Sampler, may_sample,
};
use crate::rng::{Rng, mix};
use crate::time::Time;

/// How often all members are ranked. A new node learns them in many steps, and would otherwise dial
/// new witnesses after each.
const RANKING_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Sampling {
    /// The secret key of the hash by which members are ranked. The first ones are a uniform sample
    /// whenever they joined, and few of them change when the region grows.
    key: u64,
    first: Vec<PeerIx>,
    next_ranking: Time,
    /// `None` if `partition.detect` is set.
    sampler: Option<Sampler>,
}

impl<S: Sink + ?Sized> Context<'_, S> {
    /// The other members of the region that are listed, and count for the quorum.
    fn counted_peers(&self) -> Vec<PeerIx> {
        let mut peers = Vec::new();
        self.registry.by_region(&self.settings.region, &mut peers);
        peers.retain(|&peer| self.in_own_region(peer));
        peers
    }
}

impl Membership {
    pub(super) fn sampler(&self) -> Option<&Sampler> {
        self.sampling.as_ref()?.sampler.as_ref()
    }

    pub(super) fn sampler_mut(&mut self) -> Option<&mut Sampler> {
        self.sampling.as_mut()?.sampler.as_mut()
    }

    /// Whether several neighbours do not answer, and no sample has decided yet.
    pub(crate) fn suspects_partition(&self) -> bool {
        self.sampler().is_some_and(Sampler::holds_writes)
    }

    /// Makes the members with the lowest ranks the witnesses.
    pub(super) fn rank_witnesses<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        self.rank_members(context);

        let (Some(detector), Some(sampling)) = (&mut self.detector, &self.sampling) else { return };
        detector.retain_witnesses(|peer| sampling.first.contains(&peer));
        for &peer in &sampling.first {
            detector.add_witness(peer, context.now);
        }
    }

    /// Where all members are watched, keeps a running sampler until the detector can replace it.
    pub(super) fn phase_out_sampler<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        let is_settled = self.detector.as_ref().is_some_and(|it| it.is_settled(context.now));
        if self.sampler().is_some_and(|sampler| !is_settled || sampler.holds_writes()) {
            self.rank_members(context);
        } else {
            self.sampling = None;
        }
    }

    /// Finds the members with the lowest ranks, and makes the first ones the neighbours.
    fn rank_members<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        let Some(detector) = &self.detector else { return };
        let now = context.now;
        let sampling = self.sampling.get_or_insert_with(|| {
            let is_cut_off = matches!(detector.status(), PartitionStatus::Partitioned { .. });
            let sampler = Sampler::new(is_cut_off, now);
            let sampler = may_sample(context.settings).then_some(sampler);
            let key = context.rng.next_u64();
            Box::new(Sampling { key, first: Vec::new(), next_ranking: now, sampler })
        });
        let key = sampling.key;
        let rank_of = |peer| mix(key ^ context.registry.get(peer).map_or(0, |it| it.id.prefix()));
        let first = &mut sampling.first;
        first.retain(|&peer| context.in_own_region(peer));
        if now >= sampling.next_ranking {
            sampling.next_ranking = now + RANKING_INTERVAL;
            *first = context.counted_peers();
            first.sort_by_cached_key(|&peer| rank_of(peer));
        }
        first.truncate(detector.wanted());
        first.shrink_to_fit();
        if let Some(sampler) = &mut sampling.sampler {
            sampler.set_neighbours(&first[..first.len().min(NEIGHBOURS)], rank_of, now);
        }
    }

    /// Runs the sampler if it is due, and gives its verdict to the detector.
    pub(super) fn run_sampler<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        let Some(detector) = &mut self.detector else { return };
        let now = context.now;
        let Some(sampler) = self.sampling.as_mut().and_then(|it| it.sampler.as_mut()) else {
            return detector.set_verdict(None, now);
        };
        if now < sampler.next_timeout() {
            return;
        }
        // The region borrows the context, and with it the node's random numbers.
        let mut rng = Rng::new(context.rng.next_u64());
        let region = &context.settings.region;
        let members = context.registry.members_in(region);
        let failed = members.saturating_sub(context.registry.count_in(region) + 1);
        let population = || Population {
            listed: context.counted_peers(),
            failed,
            has_self: detector.own_vote != OwnVote::Never,
        };
        let is_linked = |peer| context.links.get(peer).is_some();
        let allowance = detector.allowance();
        let round_trip_to = |peer| Some(context.registry.get(peer)?.latency? + allowance);
        let region = Region {
            is_linked: &is_linked,
            round_trip_to: &round_trip_to,
            population: &population,
            members,
            failed,
        };
        let contacts = sampler.tick(now, &region, &mut rng);
        detector.set_verdict(Some(sampler.verdict()), now);
        contacts.pings.iter().for_each(|&peer| self.ping(context, peer));
        for peer in contacts.dials {
            if let Some(node) = context.registry.get(peer).map(|member| member.id)
                && context.is_active
            {
                self.dial_for_sample(context, node);
            }
        }
    }

    /// Asks the peer of a new link for an answer, if the sampler waits for one.
    pub(super) fn sample_link_up<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        peer: PeerIx,
    ) {
        if let Some(sampler) = self.sampler_mut()
            && sampler.on_link_up(peer, context.now)
        {
            // The link is not replaced before the answer has had its time.
            if let Some(link) = context.links.get_mut(peer) {
                link.note_use(context.now + sampler.link_time());
            }
            self.ping(context, peer);
        }
    }

    /// Asks `peer` for a heartbeat.
    fn ping<S: Sink + ?Sized>(&self, context: &mut Context<'_, S>, peer: PeerIx) {
        let heard = self.detector.as_ref().is_some_and(|it| it.hears(peer, context.now));
        context.sink.send(&[peer], Lane::Digest, &Message::Heartbeat { heard, answer: true });
    }
}
