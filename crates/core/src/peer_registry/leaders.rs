//! The leaders of the regions. Any member can claim to lead, so only a few per region count, and
//! only speed depends on them.

use super::PeerRegistry;
use crate::identity::{NodeId, PeerIx};

/// The maximum number of peers that count as leaders of one region.
const MAX_LEADERS: usize = 5;

impl PeerRegistry {
    /// The id of this node, if it is a leader of its region.
    #[must_use]
    pub(crate) fn own_leader(&self) -> Option<NodeId> {
        self.leads.then_some(self.own)
    }

    /// Sets whether this node is a leader of its region. Returns whether that changed.
    pub(crate) const fn set_leads(&mut self, leads: bool) -> bool {
        core::mem::replace(&mut self.leads, leads) != leads
    }

    /// The peers that lead `region`: of those that claim to, the five with the smallest ids.
    pub fn leaders_in(&self, region: &str) -> impl Iterator<Item = PeerIx> {
        self.directory.leaders_in(region).filter(|ix| Some(*ix) != self.own_ix).take(MAX_LEADERS)
    }

    /// Whether a peer leads `region`.
    #[must_use]
    pub(crate) fn has_leaders(&self, region: &str) -> bool {
        self.leaders_in(region).next().is_some()
    }

    /// The regions with leaders, except `region`.
    pub(crate) fn led_regions_besides(&self, region: &str) -> impl Iterator<Item = &str> {
        self.directory.led_regions().filter(move |other| *other != region)
    }

    /// Whether the leaders among the peers changed since the last call.
    pub(crate) fn take_leaders_changed(&mut self) -> bool {
        let version = self.directory.leaders_version();
        core::mem::replace(&mut self.leaders_version, version) != version
    }
}
