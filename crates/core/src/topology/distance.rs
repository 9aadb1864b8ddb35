//! The order of peers by their distance from this node (ADR 0134).

use core::time::Duration;

use crate::config::Config;
use crate::peer_registry::PeerView;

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
}
