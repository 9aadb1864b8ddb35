//! Summaries of the numbers that agents report: how they are added up, and how the median of
//! several computations outvotes a wrong one. The module `hierarchy` sends them from level to
//! level.

mod numbers;
mod totals;

use core::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::admission::{Rights, Verb};
use crate::codec::{Reader, Writer};
use crate::config::is_name;
use crate::error::Refused;
use crate::identity::NodeId;
use numbers::Numbers;
pub use numbers::Stats;
pub use totals::{Aggregate, Totals};

/// The maximum number of keys in a summary.
pub const MAX_KEYS: usize = 32;

/// The maximum number of buckets per key in a summary with `keys` keys, which keeps it under 64
/// KiB.
fn max_buckets(keys: usize) -> usize {
    4_096 / keys.max(4)
}

/// The median over `voters` voters, where those without a value count as the lowest; `None` unless
/// a majority has a value. If lying and silent voters together are a minority, the result lies
/// within the range of the honest values.
pub(crate) fn median(values: impl Iterator<Item = f64>, voters: usize) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_unstable_by(|a, b| b.total_cmp(a));
    values.get(voters / 2).copied()
}

fn medians<const N: usize>(all: &[[f64; N]], voters: usize) -> Option<[f64; N]> {
    let each = (0..N).map(|field| median(all.iter().map(|one| one[field]), voters));
    each.collect::<Option<Vec<f64>>>()?.try_into().ok()
}

fn read_fields<const N: usize>(r: &mut Reader<'_>) -> Result<[f64; N], Refused> {
    let mut fields = [0.0; N];
    for field in &mut fields {
        *field = r.f64()?;
    }
    Ok(fields)
}

/// Collects the values that have the same key.
fn by_key<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut all: BTreeMap<K, Vec<V>> = BTreeMap::new();
    pairs.for_each(|(key, value)| all.entry(key).or_default().push(value));
    all
}

/// The numbers of the agents of a node, of a region or of the mesh.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Summary(BTreeMap<String, Numbers>);

impl Summary {
    /// Summarises `(key, value, weight)` reports. Keys must be valid names, and numbers must be
    /// finite.
    pub fn of<'a>(reports: impl IntoIterator<Item = (&'a str, f64, f64)>) -> Self {
        let mut keys: BTreeMap<&str, Numbers> = BTreeMap::new();
        for (key, value, weight) in reports {
            keys.entry(key).or_default().add(value, weight);
        }
        Self::bounded(keys.into_iter().map(|(key, numbers)| (key.to_owned(), numbers)))
    }

    fn bounded(keys: impl Iterator<Item = (String, Numbers)>) -> Self {
        let mut keys: BTreeMap<_, _> = keys.take(MAX_KEYS).collect();
        let limit = max_buckets(keys.len());
        keys.values_mut().for_each(|numbers| numbers.compact(limit));
        Summary(keys)
    }

    /// Adds up the summaries of different agents. If there are too many keys, the most common ones
    /// are kept.
    pub(crate) fn sum<'a>(parts: impl Iterator<Item = &'a Summary>) -> Self {
        let mut keys: Vec<_> = by_key(parts.flat_map(|part| &part.0)).into_iter().collect();
        keys.sort_by_key(|(_, parts)| Reverse(parts.len()));
        Self::bounded(keys.into_iter().map(|(key, parts)| {
            let mut sum = Numbers::default();
            parts.into_iter().for_each(|part| sum.merge(part));
            (key.clone(), sum)
        }))
    }

    /// The median of each field over what `voters` computed for the same agents.
    pub(crate) fn median<'a>(all: impl Iterator<Item = &'a Summary>, voters: usize) -> Self {
        let keys = by_key(all.flat_map(|one| &one.0)).into_iter();
        Self::bounded(
            keys.filter_map(|(key, all)| Some((key.clone(), Numbers::median(&all, voters)?))),
        )
    }

    /// Whether no agent reported anything.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The statistics of each key.
    #[must_use]
    pub fn stats(&self) -> BTreeMap<String, Stats> {
        self.0.iter().map(|(key, numbers)| (key.clone(), numbers.stats())).collect()
    }

    pub(crate) fn stats_of(&self, key: &str) -> Option<Stats> {
        self.0.get(key).map(Numbers::stats)
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        let count = r.count(MAX_KEYS, 44)?;
        let mut keys: BTreeMap<String, Numbers> = BTreeMap::new();
        for _ in 0..count {
            let key = r.text()?;
            if !is_name(key) || keys.last_key_value().is_some_and(|(last, _)| **last >= *key) {
                return Err(Refused::Malformed);
            }
            keys.insert(key.into(), Numbers::read(r, max_buckets(count))?);
        }
        Ok(Summary(keys))
    }
}

/// The leaders, in an order on which all nodes agree.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Roles {
    /// The leaders of the mesh.
    pub coordinators: Vec<NodeId>,
    /// The leaders of each region.
    pub aggregators: BTreeMap<String, Vec<NodeId>>,
}

/// What a report summarises.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// The agents of the sender, for an aggregator.
    Node,
    /// The region of the sender, for a coordinator.
    Region,
}

impl Stage {
    pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        [Stage::Node, Stage::Region].get(usize::from(r.u8()?)).copied().ok_or(Refused::Malformed)
    }
}

/// A summary on its way to the next level.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// What it summarises.
    pub stage: Stage,
    /// The version of the summary, which changes whenever the summary does.
    pub version: u64,
    /// The number of nodes that it covers.
    pub nodes: u32,
    /// The time since the oldest of its parts was confirmed.
    pub age_ms: u32,
    /// `None` if the receiver holds this version.
    pub summary: Option<Arc<Summary>>,
}

impl Report {
    /// The report with doubled numbers, as a lying aggregator sends it in a simulation.
    #[must_use]
    pub fn doubled(mut self) -> Self {
        if self.stage == Stage::Region {
            let keys = self.summary.iter_mut().flat_map(|all| Arc::make_mut(all).0.values_mut());
            keys.for_each(Numbers::double);
            self.version = !self.version;
        }
        self
    }

    /// The report without the keys that `rights` do not allow.
    pub(crate) fn within(mut self, rights: &Rights) -> Self {
        if !rights.is_all()
            && let Some(summary) = &mut self.summary
        {
            Arc::make_mut(summary).0.retain(|key, _| rights.allows(Verb::Report, key));
        }
        self
    }

    /// The length of the encoded report.
    #[must_use]
    pub fn wire_len(&self) -> usize {
        let keys = self.summary.iter().flat_map(|summary| &summary.0);
        20 + keys.map(|(key, numbers)| 1 + key.len() + numbers.wire_len()).sum::<usize>()
    }

    pub(crate) fn write(&self, w: &mut Writer) {
        w.u8(self.stage as u8).u64(self.version).u32(self.nodes).u32(self.age_ms);
        if let Some(summary) = &self.summary {
            w.u16(summary.0.len() as u16);
            summary.0.iter().for_each(|(key, numbers)| numbers.write(w.text(key)));
        }
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        Ok(Report {
            stage: Stage::read(r)?,
            version: r.u64()?,
            nodes: r.u32()?,
            age_ms: r.u32()?,
            summary: if r.remaining() > 0 { Some(Arc::new(Summary::read(r)?)) } else { None },
        })
    }
}

#[cfg(test)]
mod tests;
