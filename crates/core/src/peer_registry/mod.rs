//! The peers of a node, and peer selection. The [`Directory`] holds what the mesh says about its
//! members: ids, addresses, regions. It is copy-on-write, so that the nodes of a simulation can
//! share one. The node's own observations (reputation, last contact, round-trip time) are never
//! sent to others.
//!
//! ```text
//!   member records --> register() --> Arc<Directory> --+
//!   links, checks  --> touch()                         +--> random() nearest() hybrid()
//!                      observe_rtt()  --> Observed ----+      O(k), into the caller's buffer
//!                      update_reputation()
//! ```
//!
//! Peers whose reputation is below the threshold are never chosen (`Eligible`).

use core::time::Duration;
use std::net::SocketAddr;
use std::sync::Arc;

use foldhash::fast::FixedState;
use hashbrown::HashMap;

use crate::config::Config;
use crate::identity::{Incarnation, NodeId, PeerIx};
use crate::time::Time;

mod directory;
mod eligible;
mod leaders;
mod names;
mod round_trips;
mod selection;

pub use directory::Directory;
use eligible::Eligible;
pub(crate) use round_trips::RoundTrips;
pub use round_trips::RttStats;

/// What a peer says about itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerInfo {
    /// Its key.
    pub id: NodeId,
    /// Its name, which need not be unique; at most [`PeerInfo::MAX_NAME`] bytes.
    pub name: String,
    /// Where to dial it; at most [`PeerInfo::MAX_ADDRESSES`].
    pub addresses: Vec<SocketAddr>,
    /// Its region, at most [`PeerInfo::MAX_NAME`] bytes.
    pub region: String,
    /// Its zone inside the region, at most [`PeerInfo::MAX_NAME`] bytes.
    pub zone: String,
    /// Whether it says that it is a leader of its region.
    pub leads: bool,
    /// The incarnation that announced this. Announcements of older ones are ignored.
    pub incarnation: Incarnation,
}

impl PeerInfo {
    /// The maximum number of addresses of a peer.
    pub const MAX_ADDRESSES: usize = 4;
    /// The maximum length of the name of a node, a region or a zone, in bytes.
    pub const MAX_NAME: usize = 64;
}

/// Why a peer was not registered.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterError {
    /// The peer is this node itself.
    #[error("a node is not its own peer")]
    Own,
    /// The registry holds its maximum of peers.
    #[error("the registry is full")]
    Full,
    /// More than [`PeerInfo::MAX_ADDRESSES`].
    #[error("a peer has at most 4 addresses")]
    TooManyAddresses,
    /// A name that is longer than [`PeerInfo::MAX_NAME`] bytes.
    #[error("names of nodes, regions and zones have at most 64 bytes")]
    NameTooLong,
    /// More different regions and zones than the registry can number.
    #[error("too many different regions and zones")]
    TooManyNames,
    /// Every index has been used 256 times, which takes four billion registrations. A restart frees
    /// them.
    #[error("no peer index is left")]
    Exhausted,
}

/// The bounds of a registry.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Settings {
    /// The maximum number of peers at a time.
    pub max_peers: usize,
    /// Reputation below which a peer is not chosen, 0-1.
    pub byzantine_threshold: f32,
}

impl From<&Config> for Settings {
    fn from(config: &Config) -> Self {
        Settings { max_peers: PeerIx::MAX, byzantine_threshold: config.byzantine_threshold }
    }
}

/// Everything that is known about one peer.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct PeerView<'a> {
    /// Its index in this process.
    pub ix: PeerIx,
    /// Its key.
    pub id: NodeId,
    /// Its name; empty until its member record has arrived.
    pub name: &'a str,
    /// Where to dial it.
    pub addresses: &'a [SocketAddr],
    /// Its region.
    pub region: &'a str,
    /// Its zone.
    pub zone: &'a str,
    /// The newest incarnation that is known here; zero until its member record has arrived.
    pub incarnation: Incarnation,
    /// How far this node trusts it, 0.0-1.0; starts at 1.0.
    pub reputation: f32,
    /// When this node learned of it.
    pub registered: Time,
    /// The last contact; before the first one, its registration.
    pub last_seen: Time,
    /// Smoothed round-trip time, if one was measured.
    pub latency: Option<Duration>,
}

impl PeerView<'_> {
    /// Whether the member record of the peer has arrived.
    #[must_use]
    pub const fn is_member(&self) -> bool {
        self.incarnation.0 > 0
    }
}

/// What this node observed of one peer.
#[derive(Clone, Debug)]
struct Observation {
    last_seen: Time,
    reputation: f32,
    rtt: RoundTrips,
}

/// What this node observed.
#[derive(Clone, Debug, Default)]
struct Observed {
    /// By the index of the peer.
    peers: HashMap<u32, Observation, FixedState>,
    eligible: Eligible,
    /// Eligible peers with a measured latency, nearest first.
    near: Vec<PeerIx>,
}

/// The peers of one node.
#[derive(Clone, Debug)]
pub struct PeerRegistry {
    directory: Arc<Directory>,
    own: NodeId,
    /// The index of this node, if the directory is a snapshot that lists it.
    own_ix: Option<PeerIx>,
    /// Whether this node is a leader of its region.
    leads: bool,
    /// The version of the directory's leaders that was last reported as a change.
    leaders_version: u32,
    observed: Observed,
}

impl PeerRegistry {
    /// An empty registry of the node `own`.
    #[must_use]
    pub fn new(own: NodeId, settings: Settings) -> Self {
        Self::from_snapshot(Arc::new(Directory::new(settings)), own)
    }

    /// The registry of `own` over a shared directory, in which `own` may be listed.
    #[must_use]
    pub(crate) fn from_snapshot(directory: Arc<Directory>, own: NodeId) -> Self {
        let own_ix = directory.find(&own);
        let leads = own_ix.and_then(|ix| directory.row(ix)).is_some_and(|row| row.leads);
        let leaders_version = directory.leaders_version();
        PeerRegistry {
            directory,
            own,
            own_ix,
            leads,
            leaders_version,
            observed: Observed::default(),
        }
    }

    /// The node whose peers these are.
    pub(crate) const fn own_id(&self) -> NodeId {
        self.own
    }

    /// The directory as it is now.
    #[must_use]
    pub fn snapshot(&self) -> Arc<Directory> {
        Arc::clone(&self.directory)
    }

    /// Adds a peer, or updates its entry. Information from an older incarnation is ignored.
    ///
    /// # Errors
    /// [`RegisterError`]; nothing has changed then.
    pub fn register(&mut self, peer: PeerInfo, now: Time) -> Result<PeerIx, RegisterError> {
        if peer.id == self.own {
            return Err(RegisterError::Own);
        }
        self.directory.check(&peer)?;
        if let Some(ix) = self.directory.find(&peer.id) {
            if self.directory.would_change(ix, &peer) {
                Arc::make_mut(&mut self.directory).update(ix, peer);
            }
            return Ok(ix);
        }
        if self.count() >= self.directory.settings().max_peers {
            return Err(RegisterError::Full);
        }
        let place = self.directory.members().len();
        let ix = Arc::make_mut(&mut self.directory).insert(peer, now)?;
        self.observed.eligible.appended(place);
        Ok(ix)
    }

    /// Removes a peer that left, with everything that was observed of it. False if there is none.
    pub(crate) fn deregister(&mut self, ix: PeerIx) -> bool {
        self.remove(ix, Directory::remove)
    }

    /// Removes a member, even if it failed and is not listed. False if there is none.
    pub(crate) fn forget(&mut self, id: &NodeId) -> bool {
        if let Some(ix) = self.by_id(id) {
            return self.deregister(ix);
        }
        self.directory.is_failed(id) && Arc::make_mut(&mut self.directory).remove_failed(id)
    }

    /// Marks as failed every peer that was not seen since `older_than`, and returns their number. A
    /// peer that was never seen counts as seen when it was registered.
    #[cfg(test)]
    pub(crate) fn prune(&mut self, older_than: Time) -> usize {
        let is_stale = |ix: &PeerIx| self.get(*ix).is_some_and(|peer| peer.last_seen < older_than);
        let stale: Vec<PeerIx> = self.all().filter(is_stale).collect();
        for ix in &stale {
            self.mark_failed(*ix);
        }
        stale.len()
    }

    /// Notes that a peer failed. It is not listed until it is registered again, and still counts as
    /// a member: otherwise a minority would become a quorum by waiting. False if there is none.
    pub(crate) fn mark_failed(&mut self, ix: PeerIx) -> bool {
        self.remove(ix, Directory::mark_failed)
    }

    /// Whether `id` is a peer or a member that failed.
    #[must_use]
    pub fn is_known(&self, id: &NodeId) -> bool {
        self.by_id(id).is_some() || self.is_failed(id)
    }

    /// Whether `id` is a member that failed.
    #[must_use]
    pub(crate) fn is_failed(&self, id: &NodeId) -> bool {
        self.directory.is_failed(id)
    }

    /// The members that failed.
    pub fn failed(&self) -> impl ExactSizeIterator<Item = &NodeId> {
        self.directory.failed()
    }

    /// The failed member of `region` with the next id after `after`, wrapping around.
    #[must_use]
    pub(crate) fn next_failed(&self, after: &NodeId, region: &str) -> Option<NodeId> {
        let failed = || self.failed().filter(|id| self.directory.is_failed_in(id, region));
        failed().filter(|id| *id > after).min().or_else(|| failed().min()).copied()
    }

    /// Everything that is known about `ix`; `None` if the peer is gone.
    #[must_use]
    pub fn get(&self, ix: PeerIx) -> Option<PeerView<'_>> {
        let row = self.row(ix)?;
        let seen = self.observation(ix);
        Some(PeerView {
            ix,
            id: row.id,
            name: &row.name,
            addresses: &row.addresses,
            region: self.directory.name(row.region),
            zone: self.directory.name(row.zone),
            incarnation: row.incarnation,
            reputation: seen.map_or(1.0, |seen| seen.reputation),
            registered: row.registered,
            last_seen: seen.map_or(row.registered, |seen| seen.last_seen),
            latency: seen.and_then(|seen| seen.rtt.latency()),
        })
    }

    /// The index of the peer with this key.
    #[must_use]
    pub fn by_id(&self, id: &NodeId) -> Option<PeerIx> {
        self.directory.find(id).filter(|ix| Some(*ix) != self.own_ix)
    }

    /// All peers, in an order that depends only on the sequence of registrations.
    pub fn all(&self) -> impl Iterator<Item = PeerIx> + '_ {
        self.directory.members().iter().copied().filter(|ix| Some(*ix) != self.own_ix)
    }

    /// Adds `delta` to the reputation of a peer and returns the new one, 0.0-1.0; `None` if the
    /// peer is gone. Below the threshold the peer is not chosen. NaN counts as zero.
    pub fn update_reputation(&mut self, ix: PeerIx, delta: f32) -> Option<f32> {
        let (registered, place) = self.row(ix).map(|row| (row.registered, row.place()))?;
        let threshold = self.directory.settings().byzantine_threshold;
        let observed = &mut self.observed;
        let seen = observed.of(ix, registered);
        let was_trusted = seen.reputation >= threshold;
        if !delta.is_nan() {
            seen.reputation = (seen.reputation + delta).clamp(0.0, 1.0);
        }
        let reputation = seen.reputation;
        match (was_trusted, reputation >= threshold) {
            (true, false) => {
                observed.eligible.exclude(place, self.directory.members().len());
                observed.near.retain(|near| *near != ix);
            }
            (false, true) => observed.eligible.include(place, self.directory.members().len()),
            _ => {}
        }
        Some(reputation)
    }

    /// Raises every reputation below 1.0 by `by`. Returns those peers with their new reputations.
    /// O(n).
    pub(crate) fn restore_reputations(&mut self, by: f32) -> Vec<(PeerIx, f32)> {
        let lowered = |ix: &PeerIx| self.get(*ix).is_some_and(|peer| peer.reputation < 1.0);
        let lowered: Vec<PeerIx> = self.all().filter(lowered).collect();
        let mut restored = |ix| self.update_reputation(ix, by).map(|reputation| (ix, reputation));
        lowered.into_iter().filter_map(&mut restored).collect()
    }

    /// Notes a contact with a peer at `now`. False if the peer is gone.
    pub fn touch(&mut self, ix: PeerIx, now: Time) -> bool {
        let Some(registered) = self.row(ix).map(|row| row.registered) else { return false };
        let seen = self.observed.of(ix, registered);
        seen.last_seen = seen.last_seen.max(now);
        true
    }

    /// Records a measured round-trip time. The smoothed value falls quickly and rises slowly,
    /// because queueing can only add delay. False if the peer is gone.
    pub(crate) fn observe_rtt(&mut self, ix: PeerIx, rtt: Duration) -> bool {
        let Some(registered) = self.row(ix).map(|row| row.registered) else { return false };
        self.observed.of(ix, registered).rtt.add(rtt);
        true
    }

    /// The round-trip times of a peer; `None` if nothing was observed of it.
    #[must_use]
    pub(crate) fn round_trips(&self, ix: PeerIx) -> Option<&RoundTrips> {
        self.row(ix).and(self.observation(ix)).map(|seen| &seen.rtt)
    }

    /// Keeps only the smoothed round-trip time of a peer whose link ended, so that samples take
    /// memory for each link, not for each member.
    pub(crate) fn link_down(&mut self, ix: PeerIx) {
        if self.row(ix).is_some()
            && let Some(seen) = self.observed.peers.get_mut(&(ix.index() as u32))
        {
            seen.rtt.drop_samples();
        }
    }

    /// Number of peers, without this node.
    #[must_use]
    pub fn count(&self) -> usize {
        self.directory.members().len() - usize::from(self.own_ix.is_some())
    }

    /// Number of peers seen at or after `since`. O(n).
    #[must_use]
    pub fn active_count(&self, since: Time) -> usize {
        self.all().filter_map(|ix| self.get(ix)).filter(|peer| peer.last_seen >= since).count()
    }

    /// Number of peers below the reputation threshold.
    #[must_use]
    pub fn byzantine_count(&self) -> usize {
        self.observed.eligible.excluded()
    }

    /// Number of members: this node, the peers, and members that failed.
    #[must_use]
    pub fn members(&self) -> usize {
        1 + self.count() + self.failed().len()
    }

    /// Number of peers in `region`.
    #[must_use]
    pub fn count_in(&self, region: &str) -> usize {
        let own = self.own_ix.and_then(|ix| self.directory.row(ix));
        let own = own.is_some_and(|own| self.directory.name(own.region) == region);
        self.directory.listed_in(region).len() - usize::from(own)
    }

    /// Number of members of `region`, to which this node belongs.
    #[must_use]
    pub fn members_in(&self, region: &str) -> usize {
        1 + self.count_in(region) + self.directory.failed_in(region)
    }

    /// Whether a peer counts for the quorum. Ephemeral members and those that have stopped do not.
    #[must_use]
    pub fn is_counted(&self, ix: PeerIx) -> bool {
        self.row(ix).is_some_and(|row| row.counts)
    }

    pub(crate) fn set_counted(&mut self, ix: PeerIx, counts: bool) {
        if self.row(ix).is_some_and(|row| row.counts != counts) {
            Arc::make_mut(&mut self.directory).set_counted(ix, counts);
        }
    }

    /// Number of peers in `region` that do not count for the quorum.
    #[must_use]
    pub fn uncounted_in(&self, region: &str) -> usize {
        self.directory.uncounted(Some(region))
    }

    pub(crate) fn has_uncounted(&self) -> bool {
        self.directory.uncounted(None) > 0
    }

    /// Number of members of other regions than `region`, to which this node belongs. A peer whose
    /// member record has not arrived has no region yet.
    #[must_use]
    pub fn members_outside(&self, region: &str) -> usize {
        let unknown = self.members_in("") - 1;
        self.members() - self.members_in(region) - unknown
    }

    fn row(&self, ix: PeerIx) -> Option<&directory::Row> {
        if Some(ix) == self.own_ix {
            return None;
        }
        self.directory.row(ix)
    }

    fn observation(&self, ix: PeerIx) -> Option<&Observation> {
        self.observed.peers.get(&(ix.index() as u32))
    }

    /// Drops what was observed of a peer, and takes it off the list with `remove`.
    fn remove(&mut self, ix: PeerIx, remove: fn(&mut Directory, PeerIx)) -> bool {
        let Some(place) = self.row(ix).map(|row| row.place()) else { return false };
        self.observed.eligible.swap_removed(place, self.directory.members().len());
        self.observed.peers.remove(&(ix.index() as u32));
        self.observed.near.retain(|near| *near != ix);
        remove(Arc::make_mut(&mut self.directory), ix);
        true
    }
}

/// How many of `n` members make a quorum: two thirds, rounded up. If less than a third of the
/// members is faulty, any two quorums have an honest member in common.
#[must_use]
pub const fn quorum(n: usize) -> usize {
    n - n / 3
}

impl Observed {
    fn of(&mut self, ix: PeerIx, registered: Time) -> &mut Observation {
        self.peers.entry(ix.index() as u32).or_insert_with(|| Observation {
            last_seen: registered,
            reputation: 1.0,
            rtt: RoundTrips::default(),
        })
    }
}

#[cfg(test)]
mod tests;
