//! Chooses the members that are asked for copies, so that these are in different failure domains
//! (ADR 0134).

use std::collections::BTreeMap;
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::topology::{Distance, Locality};

use super::peers::{Peer, Place};

/// After so many failures, a region or zone comes after the nearer ones.
const MAX_FAILURES_IN_DOMAIN: usize = 2;
/// After so many failures in all, the nearest members are asked.
const MAX_FAILURES: usize = 5;
/// How long a write waits for the first reply of a member, besides four round trips, if it has a
/// choice of domains.
const PATIENCE: Duration = Duration::from_millis(1_500);
/// The round trip that is assumed for a region without a measured one.
const ASSUMED_ROUND_TRIP: Duration = Duration::from_millis(250);

/// Whether one of `peers` could take a copy in a failure domain beyond that of all `holders`.
pub(super) fn can_spread(holders: &[&Place], peers: &[Peer]) -> bool {
    let Some(first) = holders.first() else { return false };
    let spread = holders.iter().map(|place| first.locality_of(place)).max();
    spread < Some(Locality::Elsewhere)
        && peers.iter().any(|peer| peer.is_here && Some(first.locality_of(&peer.place)) > spread)
}

/// The choices of one replication.
pub(super) struct Placement {
    /// Those that may still be asked, in the order of rendezvous hashing.
    candidates: Vec<Peer>,
    /// The members that are believed to have a copy already.
    known: Vec<NodeId>,
    /// The distance of the nearest member of each region. Inside a region, the hash spreads the
    /// copies.
    regions: BTreeMap<String, Distance>,
    /// Where the copies are.
    copies: Vec<Place>,
    /// Whether an always-on member has one. All other holders may be offline at the same time.
    pub(super) has_always_on_copy: bool,
    failures: Vec<Place>,
}

impl Placement {
    /// `own` is the place of this node, if its copy counts.
    pub(super) fn new(candidates: Vec<Peer>, known: Vec<NodeId>, own: Option<Place>) -> Self {
        let mut regions = BTreeMap::new();
        for peer in &candidates {
            let nearest = regions.entry(peer.place.region.clone()).or_insert(Distance::UNKNOWN);
            *nearest = peer.distance.min(*nearest);
        }
        Placement {
            candidates,
            known,
            regions,
            copies: Vec::from_iter(own),
            has_always_on_copy: false,
            failures: Vec::new(),
        }
    }

    /// Removes the member to ask next.
    pub(super) fn take_best(&mut self) -> Option<Peer> {
        let all = self.candidates.iter().enumerate();
        let (best, _) = all.min_by_key(|(_, peer)| self.rank(peer))?;
        Some(self.candidates.remove(best))
    }

    fn rank(&self, peer: &Peer) -> impl Ord + use<> {
        let is_known = self.known.contains(&peer.id);
        let failures = self.failures_near(peer);
        let mut separation = self.copies.first().map(|first| first.locality_of(&peer.place));
        let mut locality = None;
        if self.failures.len() >= MAX_FAILURES {
            separation = None;
            locality = Some(peer.distance.locality);
        }

        let availability = (!peer.is_here, peer.is_suspect, failures >= MAX_FAILURES_IN_DOMAIN);
        let cost = (!is_known, locality, failures, !peer.is_always_on, self.region_distance(peer));
        let adds_always_on =
            peer.is_always_on && !self.has_always_on_copy && !self.copies.is_empty();
        (availability, !adds_always_on, std::cmp::Reverse(separation), cost)
    }

    /// The failures in the region of `peer`, or in its zone if it is in the region of this node.
    fn failures_near(&self, peer: &Peer) -> usize {
        let domain = match peer.distance.locality {
            Locality::Elsewhere => Locality::SameRegion,
            Locality::SameRegion | Locality::SameZone => Locality::SameZone,
        };
        self.failures.iter().filter(|place| place.locality_of(&peer.place) <= domain).count()
    }

    fn region_distance(&self, peer: &Peer) -> Distance {
        self.regions.get(&peer.place.region).copied().unwrap_or(Distance::UNKNOWN)
    }

    /// How long a write waits for the first reply of `peer`; `None` if the copy is needed, and no
    /// other domain is left.
    pub(super) fn patience_with(&self, peer: &Peer) -> Option<Duration> {
        let mut others = self.candidates.iter().filter(|it| it.is_here && !it.is_suspect);
        if self.copies.len() < 2 && !others.any(|other| other.place != peer.place) {
            return None;
        }

        let measured = [peer.distance.round_trip, self.region_distance(peer).round_trip];
        let round_trip = measured.into_iter().find(|time| *time != Duration::MAX);
        Some(PATIENCE + 4 * round_trip.unwrap_or(ASSUMED_ROUND_TRIP))
    }

    pub(super) fn note_copy(&mut self, peer: &Peer) {
        self.copies.push(peer.place.clone());
        self.has_always_on_copy |= peer.is_always_on;
    }

    /// Whether a near always-on member has taken the second copy, so that a far one needs a third.
    pub(super) fn wants_third_copy(&self) -> bool {
        let [first, second] = &self.copies[..] else { return false };
        let mut available = self.candidates.iter().filter(|it| it.is_here && !it.is_suspect);
        self.failures.is_empty()
            && available.any(|peer| first.locality_of(&peer.place) > first.locality_of(second))
    }

    pub(super) fn note_failure(&mut self, peer: &Peer) {
        self.failures.push(peer.place.clone());
    }

    /// `peer` was not waited for. It is asked again if no other member takes the copy.
    pub(super) fn postpone(&mut self, peer: Peer) {
        self.note_failure(&peer);
        self.candidates.push(Peer { is_suspect: true, ..peer });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A digit for the region, which is also its distance, and a letter for the zone.
    fn place(text: &str) -> Place {
        Place { region: text[..1].into(), zone: text[1..].into() }
    }

    /// The peers of a node at `0a`.
    fn peers(places: &str) -> Vec<Peer> {
        let all = places.split(' ').zip(0..).map(|(text, number)| Peer {
            id: NodeId([number; 32]),
            name: text.into(),
            place: place(text),
            distance: Distance {
                locality: place("0a").locality_of(&place(text)),
                round_trip: Duration::from_millis(text[..1].parse().unwrap()),
            },
            is_here: true,
            is_suspect: false,
            is_lasting: true,
            takes_copies: true,
            is_always_on: false,
        });
        all.collect()
    }

    fn order_if_all_fail(places: &str) -> String {
        let mut placement = Placement::new(peers(places), Vec::new(), Some(place("0a")));
        let mut asked = Vec::new();
        while let Some(peer) = placement.take_best() {
            placement.note_failure(&peer);
            asked.push(peer.name);
        }
        asked.join(" ")
    }

    #[test]
    fn a_near_always_on_member_gets_a_copy_besides_the_far_one() {
        let mut all = peers("1a 2a 0a");
        all[2].is_always_on = true;
        let mut placement = Placement::new(all, Vec::new(), Some(place("0a")));
        for expected in [("0a", true), ("1a", false)] {
            let peer = placement.take_best().unwrap();
            placement.note_copy(&peer);
            assert_eq!((peer.name.as_str(), placement.wants_third_copy()), expected);
        }
    }

    #[test]
    fn the_last_candidate_is_awaited_without_a_timeout_only_for_a_needed_copy() {
        let all = peers("0a 1a");
        let mut placement = Placement::new(Vec::new(), Vec::new(), Some(place("0a")));
        assert_eq!(placement.patience_with(&all[1]), None);
        placement.note_copy(&all[0]);
        assert!(placement.patience_with(&all[1]).is_some());
    }

    #[test]
    fn the_nearest_other_region_is_asked_first_and_the_own_zone_last() {
        assert_eq!(order_if_all_fail("0a 0b 2a 1a 1b"), "1a 2a 1b 0b 0a");
    }

    #[test]
    fn failing_regions_do_not_use_up_the_attempts() {
        assert_eq!(order_if_all_fail("0a 1a 1b 1c 1d"), "1a 1b 0a 1c 1d");
        assert_eq!(order_if_all_fail("1a 2a 3a 4a 5a 6a 0a"), "1a 2a 3a 4a 5a 0a 6a");
    }

    #[test]
    fn an_ephemeral_node_places_one_copy_near_and_one_far() {
        let mut placement = Placement::new(peers("1a 0a 0b"), Vec::new(), None);
        for expected in ["0a", "1a"] {
            let peer = placement.take_best().unwrap();
            placement.note_copy(&peer);
            assert_eq!(peer.name, expected);
        }
    }

    #[test]
    fn copies_are_spread_only_if_a_wider_domain_has_a_member() {
        for (other, members, expected) in [
            ("0a", "0a 0a", false),
            ("0a", "0a 0b", true),
            ("0b", "0b 0c", false),
            ("0b", "0b 1a", true),
            ("1a", "1a 2a", false),
        ] {
            assert_eq!(can_spread(&[&place("0a"), &place(other)], &peers(members)), expected);
        }
    }
}
