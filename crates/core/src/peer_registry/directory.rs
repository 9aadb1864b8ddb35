//! The directory of members, indexed by [`PeerIx`], by id and by region. A dense list of all
//! members serves random selection.
//!
//! The index of a peer that left is reused with the next generation, so that a stale [`PeerIx`]
//! finds nothing. After 256 generations the index is retired.

use core::hash::BuildHasher as _;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use foldhash::fast::FixedState;
use hashbrown::{HashMap, HashTable};

use super::names::{NameIx, Names};
use super::{PeerInfo, RegisterError, Settings};
use crate::capacity::growth;
use crate::identity::{Incarnation, NodeId, PeerIx};
use crate::time::Time;

/// The members of a mesh; see [`PeerRegistry::snapshot`](super::PeerRegistry::snapshot).
#[derive(Clone, Debug)]
pub struct Directory {
    settings: Settings,
    slots: Vec<Slot>,
    free: Vec<u32>,
    members: Vec<PeerIx>,
    by_id: HashTable<u32>,
    /// Indexed by the [`NameIx`] of the region.
    regions: Vec<Region>,
    names: Names,
    /// Members that failed, with their regions: they are not listed, and still count.
    failed: HashMap<NodeId, NameIx, FixedState>,
    /// Changes whenever the leaders of a region do.
    leaders_version: u32,
    /// The number of listed members that do not count.
    uncounted: usize,
}

/// The members of one region.
#[derive(Clone, Debug, Default)]
struct Region {
    listed: Vec<PeerIx>,
    /// The listed members that say that they lead.
    leaders: BTreeMap<NodeId, PeerIx>,
    failed: usize,
    /// The number of listed members that do not count.
    uncounted: usize,
}

#[derive(Clone, Debug)]
struct Slot {
    generation: u8,
    row: Option<Row>,
}

/// One member.
#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) id: NodeId,
    pub(super) name: Box<str>,
    pub(super) addresses: Box<[SocketAddr]>,
    pub(super) incarnation: Incarnation,
    pub(super) registered: Time,
    pub(super) region: NameIx,
    pub(super) zone: NameIx,
    pub(super) leads: bool,
    /// Whether it counts for the quorum.
    pub(super) counts: bool,
    /// The index in `members`.
    place: u32,
    /// The index in the list of its region.
    region_place: u32,
}

impl Row {
    pub(super) fn place(&self) -> usize {
        self.place as usize
    }
}

impl Directory {
    /// An empty directory.
    pub(super) fn new(settings: Settings) -> Self {
        Directory {
            settings,
            slots: Vec::new(),
            free: Vec::new(),
            members: Vec::new(),
            by_id: HashTable::new(),
            regions: Vec::new(),
            names: Names::default(),
            failed: HashMap::default(),
            leaders_version: 0,
            uncounted: 0,
        }
    }

    /// Number of members listed.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// The id of the member at `index`, in the order of registration.
    #[must_use]
    pub fn id_at(&self, index: usize) -> Option<NodeId> {
        self.slots.get(index)?.row.as_ref().map(|row| row.id)
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(super) fn members(&self) -> &[PeerIx] {
        &self.members
    }

    fn region(&self, name: &str) -> Option<&Region> {
        self.regions.get(usize::from(self.names.find(name)?))
    }

    /// The listed members of a region.
    pub(super) fn listed_in(&self, region: &str) -> &[PeerIx] {
        self.region(region).map_or(&[], |region| &region.listed)
    }

    /// The listed members of a region that say that they lead, in the order of their ids.
    pub(super) fn leaders_in(&self, region: &str) -> impl Iterator<Item = PeerIx> {
        self.region(region).into_iter().flat_map(|region| region.leaders.values().copied())
    }

    /// The names of the regions with leaders.
    pub(super) fn led_regions(&self) -> impl Iterator<Item = &str> {
        let leaders = self.regions.iter().filter_map(|region| region.leaders.values().next());
        leaders.filter_map(|ix| self.row(*ix)).map(|row| self.name(row.region))
    }

    pub(super) const fn leaders_version(&self) -> u32 {
        self.leaders_version
    }

    /// How many members of a region failed.
    pub(super) fn failed_in(&self, region: &str) -> usize {
        self.region(region).map_or(0, |region| region.failed)
    }

    /// How many listed members of a region, or of all regions, do not count.
    pub(super) fn uncounted(&self, region: Option<&str>) -> usize {
        if self.uncounted == 0 {
            return 0;
        }

        match region {
            Some(name) => self.region(name).map_or(0, |region| region.uncounted),
            None => self.uncounted,
        }
    }

    pub(super) fn set_counted(&mut self, ix: PeerIx, counts: bool) {
        self.leave_region(ix);
        if let Some(row) = self.row_mut(ix) {
            row.counts = counts;
        }
        self.enter_region(ix);
    }

    pub(super) fn name(&self, ix: NameIx) -> &str {
        self.names.text(ix)
    }

    pub(super) fn row(&self, ix: PeerIx) -> Option<&Row> {
        let slot = self.slots.get(ix.index())?;
        if slot.generation != ix.generation() {
            return None;
        }
        slot.row.as_ref()
    }

    /// The member with this index now, whatever its generation.
    pub(super) fn at(&self, index: u32) -> Option<PeerIx> {
        let slot = self.slots.get(index as usize)?;
        slot.row.as_ref().map(|_| PeerIx::new(index as usize, slot.generation))
    }

    fn row_mut(&mut self, ix: PeerIx) -> Option<&mut Row> {
        let slot = self.slots.get_mut(ix.index())?;
        if slot.generation != ix.generation() {
            return None;
        }
        slot.row.as_mut()
    }

    pub(super) fn find(&self, id: &NodeId) -> Option<PeerIx> {
        let is_it =
            |ix: &u32| self.slots[*ix as usize].row.as_ref().is_some_and(|row| row.id == *id);
        self.at(*self.by_id.find(hash(id), is_it)?)
    }

    /// Whether `peer` is within the bounds.
    pub(super) fn check(&self, peer: &PeerInfo) -> Result<(), RegisterError> {
        if peer.addresses.len() > PeerInfo::MAX_ADDRESSES {
            return Err(RegisterError::TooManyAddresses);
        }
        let names = [&peer.name, &peer.region, &peer.zone];
        if names.iter().any(|name| name.len() > PeerInfo::MAX_NAME) {
            return Err(RegisterError::NameTooLong);
        }
        let unknown = |name: &str| self.names.find(name).is_none();
        let new = usize::from(unknown(&peer.region)) + usize::from(unknown(&peer.zone));
        if new > self.names.free_capacity() { Err(RegisterError::TooManyNames) } else { Ok(()) }
    }

    /// Whether [`Directory::update`] would change anything. If not, the directory stays shared.
    pub(super) fn would_change(&self, ix: PeerIx, peer: &PeerInfo) -> bool {
        let Some(row) = self.row(ix) else { return false };
        if peer.incarnation < row.incarnation {
            return false;
        }
        peer.incarnation > row.incarnation
            || peer.leads != row.leads
            || *peer.name != *row.name
            || *peer.addresses != *row.addresses
            || peer.region != self.name(row.region)
            || peer.zone != self.name(row.zone)
    }

    /// Updates a peer that passed [`Directory::check`].
    pub(super) fn update(&mut self, ix: PeerIx, peer: PeerInfo) {
        let Some((old_region, old_zone)) = self.row(ix).map(|row| (row.region, row.zone)) else {
            return;
        };
        // Release the old names first, so that the new ones fit.
        self.leave_region(ix);
        self.names.release(old_region);
        self.names.release(old_zone);
        let region = self.names.take(&peer.region);
        let zone = self.names.take(&peer.zone);
        if let Some(row) = self.row_mut(ix) {
            row.name = peer.name.into();
            row.addresses = peer.addresses.into();
            row.leads = peer.leads;
            row.incarnation = peer.incarnation;
            (row.region, row.zone) = (region, zone);
        }
        self.enter_region(ix);
    }

    /// Adds a peer that is not listed and passed [`Directory::check`].
    pub(super) fn insert(&mut self, peer: PeerInfo, now: Time) -> Result<PeerIx, RegisterError> {
        let index = match self.free.pop() {
            Some(index) => index as usize,
            None if self.slots.len() < PeerIx::MAX => {
                self.slots.reserve_exact(growth(self.slots.len(), self.slots.capacity()));
                self.slots.push(Slot { generation: 0, row: None });
                self.slots.len() - 1
            }
            None => return Err(RegisterError::Exhausted),
        };
        let ix = PeerIx::new(index, self.slots[index].generation);
        self.remove_failed(&peer.id);
        let row = Row {
            id: peer.id,
            name: peer.name.into(),
            addresses: peer.addresses.into(),
            incarnation: peer.incarnation,
            registered: now,
            region: self.names.take(&peer.region),
            zone: self.names.take(&peer.zone),
            place: self.members.len() as u32,
            region_place: 0,
            leads: peer.leads,
            counts: true,
        };
        self.slots[index].row = Some(row);
        self.members.push(ix);
        let slots = &self.slots;
        // Every index in the table has a row.
        let rehash = |ix: &u32| slots[*ix as usize].row.as_ref().map_or(0, |row| hash(&row.id));
        self.by_id.insert_unique(hash(&peer.id), index as u32, rehash);
        self.enter_region(ix);
        Ok(ix)
    }

    /// Removes a member, if it is listed.
    pub(super) fn remove(&mut self, ix: PeerIx) {
        if self.row(ix).is_none() {
            return;
        }
        self.leave_region(ix);
        let slot = &mut self.slots[ix.index()];
        let Some(row) = slot.row.take() else { return };
        if let Some(next) = slot.generation.checked_add(1) {
            slot.generation = next;
            self.free.push(ix.index() as u32);
        }
        if let Ok(entry) =
            self.by_id.find_entry(hash(&row.id), |found| *found as usize == ix.index())
        {
            entry.remove();
        }
        self.names.release(row.region);
        self.names.release(row.zone);
        self.members.swap_remove(row.place());
        if let Some(moved) = self.members.get(row.place()).copied()
            && let Some(moved) = self.row_mut(moved)
        {
            moved.place = row.place;
        }
    }

    fn enter_region(&mut self, ix: PeerIx) {
        let Some(region) = self.row(ix).map(|row| usize::from(row.region)) else { return };
        if self.regions.len() <= region {
            self.regions.resize_with(region + 1, Region::default);
        }
        let place = self.regions[region].listed.len() as u32;
        self.regions[region].listed.push(ix);
        if self.row(ix).is_some_and(|row| !row.counts) {
            self.regions[region].uncounted += 1;
            self.uncounted += 1;
        }
        if let Some(row) = self.row_mut(ix) {
            row.region_place = place;
        }
        if let Some(id) = self.leader_id(ix) {
            self.regions[region].leaders.insert(id, ix);
            self.leaders_version = self.leaders_version.wrapping_add(1);
        }
    }

    fn leader_id(&self, ix: PeerIx) -> Option<NodeId> {
        self.row(ix).filter(|row| row.leads).map(|row| row.id)
    }

    fn leave_region(&mut self, ix: PeerIx) {
        let Some((region, place)) = self.row(ix).map(|row| (row.region, row.region_place)) else {
            return;
        };
        if let Some(id) = self.leader_id(ix) {
            self.regions[usize::from(region)].leaders.remove(&id);
            self.leaders_version = self.leaders_version.wrapping_add(1);
        }
        if self.row(ix).is_some_and(|row| !row.counts) {
            self.regions[usize::from(region)].uncounted -= 1;
            self.uncounted -= 1;
        }
        let list = &mut self.regions[usize::from(region)].listed;
        list.swap_remove(place as usize);
        if list.is_empty() {
            *list = Vec::new();
        }
        if let Some(moved) = list.get(place as usize).copied()
            && let Some(moved) = self.row_mut(moved)
        {
            moved.region_place = place;
        }
    }

    pub(super) fn failed(&self) -> impl ExactSizeIterator<Item = &NodeId> {
        self.failed.keys()
    }

    pub(super) fn is_failed(&self, id: &NodeId) -> bool {
        self.failed.contains_key(id)
    }

    /// Whether `id` is a member of `region` that failed.
    pub(super) fn is_failed_in(&self, id: &NodeId, region: &str) -> bool {
        self.failed.get(id).is_some_and(|ix| self.name(*ix) == region)
    }

    /// Unlists a member and records it as failed. At most `max_peers` failed members are recorded.
    pub(super) fn mark_failed(&mut self, ix: PeerIx) {
        let Some(&Row { id, region, counts, .. }) = self.row(ix) else { return };
        if counts && self.failed.len() < self.settings.max_peers {
            self.names.keep(region);
            self.regions[usize::from(region)].failed += 1;
            self.failed.insert(id, region);
        }
        self.remove(ix);
    }

    /// Stops counting a failed member. False if it is not one.
    pub(super) fn remove_failed(&mut self, id: &NodeId) -> bool {
        let Some(region) = self.failed.remove(id) else { return false };
        self.regions[usize::from(region)].failed -= 1;
        self.names.release(region);
        true
    }
}

fn hash(id: &NodeId) -> u64 {
    FixedState::default().hash_one(id)
}
