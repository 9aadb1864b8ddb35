//! A bounded-size sketch of the numbers that agents reported under one key.

use super::median;
use crate::codec::{Reader, Writer};
use crate::error::Refused;

/// The bits of the mantissa that a bucket keeps at most, for an error below 0.4 %.
const PRECISION: u32 = 7;
/// The bits of the mantissa of an `f64`.
const MANTISSA: u32 = 52;

/// The numbers of one key. Quantiles come from a histogram whose buckets are rounded numbers.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Numbers {
    sum: f64,
    /// The sum of each number times its weight.
    weighted: f64,
    weight: f64,
    min: f64,
    max: f64,
    /// Rounded values, each with the number of agents that reported it. Sorted by
    /// [`Numbers::compact`].
    buckets: Vec<(f64, u32)>,
}

/// All fields are finite.
impl Eq for Numbers {}

/// What the agents reported under one key. Each agent counts once, with its last number.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Stats {
    /// The number of agents that reported.
    pub count: u64,
    /// The sum, without weights.
    pub sum: f64,
    /// The weighted average.
    pub avg: f64,
    /// The smallest number.
    pub min: f64,
    /// The greatest number.
    pub max: f64,
    /// The median. Quantiles are estimates, and ignore weights.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
}

impl Stats {
    pub(super) const fn fields(&self) -> [f64; 8] {
        [self.count as f64, self.sum, self.avg, self.min, self.max, self.p50, self.p90, self.p99]
    }

    pub(super) const fn of([count, sum, avg, min, max, p50, p90, p99]: [f64; 8]) -> Self {
        Stats { count: count as u64, sum, avg, min, max, p50, p90, p99 }
    }
}

/// Clamps to the finite range: an overflowed sum would make an honest aggregator's report
/// malformed.
const fn finite(x: f64) -> f64 {
    x.clamp(f64::MIN, f64::MAX)
}

/// Rounds away the last `bits` of `x`.
fn rounded(x: f64, bits: u32) -> f64 {
    let cut = |x: u64| f64::from_bits(x >> bits << bits);
    let nearest = cut(x.abs().to_bits() + (1 << (bits - 1))).copysign(x);
    // Adding zero removes the sign of zero.
    0.0 + if nearest.is_finite() && bits <= MANTISSA { nearest } else { cut(x.to_bits()) }
}

impl Default for Numbers {
    fn default() -> Self {
        Numbers::of([0.0, 0.0, 0.0, f64::MAX, f64::MIN], Vec::new())
    }
}

impl Numbers {
    const fn fields(&self) -> [f64; 5] {
        [self.sum, self.weighted, self.weight, self.min, self.max]
    }

    const fn of([sum, weighted, weight, min, max]: [f64; 5], buckets: Vec<(f64, u32)>) -> Self {
        Numbers { sum, weighted, weight, min, max, buckets }
    }

    pub(super) fn add(&mut self, value: f64, weight: f64) {
        self.merge(&Numbers::of([value, value * weight, weight, value, value], Vec::new()));
        self.buckets.push((value, 1));
    }

    pub(super) fn merge(&mut self, other: &Numbers) {
        self.sum = finite(self.sum + other.sum);
        self.weighted = finite(self.weighted + other.weighted);
        self.weight = finite(self.weight + other.weight);
        self.min = self.min.min(other.min);
        self.max = self.max.max(other.max);
        self.buckets.extend_from_slice(&other.buckets);
    }

    /// Merges buckets, rounding as little as needed to leave at most `max_buckets`.
    pub(super) fn compact(&mut self, max_buckets: usize) {
        self.buckets.sort_unstable_by(|a, b| a.0.total_cmp(&b.0));
        let all = core::mem::take(&mut self.buckets);
        let buckets = |bits| all.chunk_by(move |a, b| rounded(a.0, bits) == rounded(b.0, bits));
        let fits = |bits: &u32| buckets(*bits).nth(max_buckets).is_none();
        let bits = (MANTISSA - PRECISION..63).find(fits).unwrap_or(63);
        let count = |same: &[(f64, u32)]| same.iter().map(|b| b.1).fold(0, u32::saturating_add);
        self.buckets = buckets(bits).map(|same| (rounded(same[0].0, bits), count(same))).collect();
    }

    /// The median of each field over what `voters` computed. For the histogram, this is the median
    /// of the cumulative counts at each bucket.
    pub(super) fn median(all: &[&Numbers], voters: usize) -> Option<Numbers> {
        let fields =
            super::medians(&all.iter().map(|one| one.fields()).collect::<Vec<_>>(), voters)?;
        let mut steps = Vec::new();
        for (voter, one) in all.iter().enumerate() {
            steps.extend(one.buckets.iter().map(|&(value, count)| (value, voter, count)));
        }
        steps.sort_by(|a, b| a.0.total_cmp(&b.0));
        let mut counted = vec![0.0; all.len()];
        let mut before = 0.0;
        let mut buckets = Vec::new();
        for (value, voter, count) in steps {
            counted[voter] += f64::from(count);
            let now = median(counted.iter().copied(), voters)?;
            if now > before {
                buckets.push((value, (now - before) as u32));
                before = now;
            }
        }
        Some(Numbers::of(fields, buckets))
    }

    pub(super) fn stats(&self) -> Stats {
        let count: u64 = self.buckets.iter().map(|bucket| u64::from(bucket.1)).sum();
        let [p50, p90, p99] = [50, 90, 99].map(|percent| {
            let mut seen = 0;
            let bucket = self.buckets.iter().find(|bucket| {
                seen += u64::from(bucket.1);
                100 * seen >= percent * count
            });
            bucket.map_or(0.0, |bucket| bucket.0).max(self.min).min(self.max)
        });
        let avg = if self.weight > 0.0 { finite(self.weighted / self.weight) } else { 0.0 };
        Stats { count, sum: self.sum, avg, min: self.min, max: self.max, p50, p90, p99 }
    }

    pub(super) fn double(&mut self) {
        let fields = [&mut self.sum, &mut self.weighted, &mut self.min, &mut self.max];
        for x in fields.into_iter().chain(self.buckets.iter_mut().map(|bucket| &mut bucket.0)) {
            *x = finite(2.0 * *x);
        }
    }

    pub(super) const fn wire_len(&self) -> usize {
        42 + 12 * self.buckets.len()
    }

    pub(super) fn write(&self, w: &mut Writer) {
        for field in self.fields() {
            w.f64(field);
        }
        w.u16(self.buckets.len() as u16);
        for (value, count) in &self.buckets {
            w.f64(*value).u32(*count);
        }
    }

    pub(super) fn read(r: &mut Reader<'_>, max_buckets: usize) -> Result<Self, Refused> {
        let fields = super::read_fields(r)?;
        let buckets = (0..r.count(max_buckets, 12)?).map(|_| Ok((r.f64()?, r.u32()?)));
        let numbers = Numbers::of(fields, buckets.collect::<Result<_, Refused>>()?);
        let is_valid = numbers.weight >= 0.0 && numbers.buckets.iter().all(|bucket| bucket.1 > 0);
        if is_valid { Ok(numbers) } else { Err(Refused::Malformed) }
    }
}
