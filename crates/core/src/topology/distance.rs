//! The order of peers by their distance from this node (ADR 0134).

use core::time::Duration;

use crate::config::Config;
use crate::identity::PeerIx;
use crate::peer_registry::{PeerRegistry, PeerView};

/// Round-trip times that differ by less count as equal, because a busy peer answers later.
const JITTER: Duration = Duration::from_millis(20);
/// The longest round-trip time that timeouts follow. A peer can make its own look longer.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(2);

/// Where a peer is, relative to this node; the nearest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Locality {
    /// In the same zone of the same region.
    SameZone,
    /// In another zone of the same region.
    SameRegion,
    /// In another region.
    Elsewhere,
}

/// A sort key that puts the nearest peer first: by locality, and then by round-trip time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Distance {
    /// Where the peer is.
    pub locality: Locality,
    /// Its smoothed round-trip time; [`Duration::MAX`] if none was measured.
    pub round_trip: Duration,
}

impl Distance {
    /// The distance of a peer of which nothing is known. No other is greater.
    pub const UNKNOWN: Self = Self { locality: Locality::Elsewhere, round_trip: Duration::MAX };

    /// The distance to `peer` from the node with `config`. A peer whose member record has not
    /// arrived is elsewhere.
    #[must_use]
    pub fn to(peer: &PeerView<'_>, config: &Config) -> Self {
        let locality = if !peer.is_member() || peer.region != config.region {
            Locality::Elsewhere
        } else if peer.zone != config.zone {
            Locality::SameRegion
        } else {
            Locality::SameZone
        };

        Self { locality, round_trip: peer.latency.unwrap_or(Duration::MAX) }
    }

    /// The distance to a linked peer. The registry learns the `round_trip` of a new link only after
    /// some seconds, in which a new node fetches most.
    pub(crate) fn of_link(
        peer: PeerIx,
        registry: &PeerRegistry,
        config: &Config,
        round_trip: Option<Duration>,
    ) -> Self {
        let known = registry.get(peer).map_or(Self::UNKNOWN, |view| Self::to(&view, config));
        Self { round_trip: round_trip.unwrap_or(known.round_trip), ..known }
    }

    /// Whether this distance is clearly greater than `other`.
    pub(crate) fn is_beyond(self, other: Self) -> bool {
        if self.locality != other.locality {
            return self.locality > other.locality;
        }
        self.round_trip < Duration::MAX
            && self.round_trip.saturating_sub(other.round_trip) > JITTER.max(other.round_trip / 2)
    }

    /// The round-trip time within its bound; zero if none was measured.
    pub(crate) fn round_trip_for_timeouts(self) -> Duration {
        if self.round_trip == Duration::MAX {
            return Duration::ZERO;
        }
        self.round_trip.min(MAX_ROUND_TRIP)
    }
}
