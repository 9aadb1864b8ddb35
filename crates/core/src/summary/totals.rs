//! The totals that coordinators compute and every node can read.

use core::time::Duration;
use std::collections::BTreeMap;

use super::{MAX_KEYS, Stats, by_key, medians, read_fields};
use crate::codec::{Reader, Writer};
use crate::error::Refused;

/// The encoding stops adding regions at this length.
const MAX_LEN: usize = 192 << 10;

/// What all agents of the mesh reported.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Aggregate {
    /// The totals of the whole mesh.
    pub mesh: Totals,
    /// The totals of each region that has reporting agents, even if the region is unreachable.
    pub regions: BTreeMap<String, Totals>,
}

/// The totals of the mesh or of a region, with their coverage and age.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Totals {
    /// The statistics of each key.
    pub keys: BTreeMap<String, Stats>,
    /// The number of nodes whose agents are included.
    pub nodes: u32,
    /// The number of members that have agents that report.
    pub expected_nodes: u32,
    /// The time since the oldest of the included nodes confirmed its numbers.
    pub age: Duration,
}

impl Totals {
    /// The share of the expected nodes that is included, 0-1.
    #[must_use]
    pub fn coverage(&self) -> f64 {
        f64::from(self.nodes) / f64::from(self.expected_nodes.max(1))
    }

    fn median(all: &[&Totals], voters: usize) -> Option<Totals> {
        // A silent voter counts as the oldest.
        let fields = |one: &&Totals| {
            [one.nodes.into(), one.expected_nodes.into(), -(one.age.as_millis() as f64)]
        };
        let [nodes, expected, age] = medians(&all.iter().map(fields).collect::<Vec<_>>(), voters)?;
        let keys = all.iter().flat_map(|one| &one.keys).map(|(key, stats)| (key, stats.fields()));
        let keys = by_key(keys).into_iter();
        let keys =
            keys.filter_map(|(key, all)| Some((key.clone(), Stats::of(medians(&all, voters)?))));
        Some(Totals {
            keys: keys.collect(),
            nodes: nodes as u32,
            expected_nodes: expected as u32,
            age: Duration::from_millis(-age as u64),
        })
    }
}

impl Aggregate {
    /// The regions of which no node is included.
    pub fn lost_regions(&self) -> impl Iterator<Item = &str> {
        self.regions.iter().filter(|(_, totals)| totals.nodes == 0).map(|(name, _)| &name[..])
    }

    /// Whether both are equal, ignoring the ages.
    #[must_use]
    pub fn agrees(&self, other: &Aggregate) -> bool {
        let same = |(a, b): (&Totals, &Totals)| Totals { age: b.age, ..a.clone() } == *b;
        self.regions.keys().eq(other.regions.keys())
            && self.regions.values().zip(other.regions.values()).all(same)
            && same((&self.mesh, &other.mesh))
    }

    /// The median of each field over what `voters` computed; `None` without a majority of them.
    #[must_use]
    pub fn median(all: &[Aggregate], voters: usize) -> Option<Aggregate> {
        let mesh = Totals::median(&all.iter().map(|one| &one.mesh).collect::<Vec<_>>(), voters)?;
        let regions = by_key(all.iter().flat_map(|one| &one.regions)).into_iter();
        let regions =
            regions.filter_map(|(name, all)| Some((name.clone(), Totals::median(&all, voters)?)));
        Some(Aggregate { mesh, regions: regions.collect() })
    }

    /// Encodes the mesh under an empty name, and then the regions as far as they fit.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        let regions = self.regions.iter().map(|(name, totals)| (&name[..], totals));
        for (region, totals) in [("", &self.mesh)].into_iter().chain(regions) {
            w.text(region).u32(totals.nodes).u32(totals.expected_nodes);
            w.u64(totals.age.as_millis() as u64).u16(totals.keys.len() as u16);
            for (key, stats) in &totals.keys {
                stats.fields().into_iter().fold(w.text(key), Writer::f64);
            }
            if w.len() >= MAX_LEN {
                break;
            }
        }
        w.into_vec()
    }

    /// Decodes the answer of a coordinator.
    ///
    /// # Errors
    /// Returns the reason if the bytes are not valid.
    pub fn decode(bytes: &[u8]) -> Result<Aggregate, Refused> {
        let mut regions: BTreeMap<String, Totals> = BTreeMap::new();
        let mut r = Reader::new(bytes);
        while r.remaining() > 0 {
            let totals = regions.entry(r.text()?.into()).or_default();
            totals.nodes = r.u32()?;
            totals.expected_nodes = r.u32()?;
            totals.age = Duration::from_millis(r.u64()?);
            for _ in 0..r.count(MAX_KEYS, 65)? {
                totals.keys.insert(r.text()?.into(), Stats::of(read_fields(&mut r)?));
            }
        }
        Ok(Aggregate { mesh: regions.remove("").ok_or(Refused::Malformed)?, regions })
    }
}
