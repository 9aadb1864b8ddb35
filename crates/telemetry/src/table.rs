//! A table of metric values, by series.

use std::collections::BTreeMap;

use crate::registry::{Instrument, Series};

/// A number, or the sum and the buckets of a histogram.
#[derive(Clone)]
pub(crate) struct Point {
    pub(crate) value: f64,
    /// The count of each bucket, and last that of the overflow bucket. Empty unless this is a
    /// histogram.
    pub(crate) buckets: Vec<u64>,
}

#[derive(Clone, Default)]
pub(crate) struct Table(pub(crate) BTreeMap<Series, Point>);

impl Table {
    /// Adds `value` to a sum or a histogram, or combines it with the value of a gauge.
    pub(crate) fn record(&mut self, series: Series, value: f64) {
        let metric = series.metric();
        let entry = self.0.entry(series);
        let entry = entry.and_modify(|point| point.value = (metric.combine)(point.value, value));
        let point = entry.or_insert(Point { value, buckets: Vec::new() });
        if metric.instrument == Instrument::Histogram {
            point.buckets.resize(metric.bounds.len() + 1, 0);
            point.buckets[metric.bounds.partition_point(|bound| *bound < value)] += 1;
        }
    }

    pub(crate) fn merge(&mut self, other: &Table) {
        for (series, more) in &other.0 {
            if let Some(point) = self.0.get_mut(series) {
                point.value = (series.metric().combine)(point.value, more.value);
                point.buckets.iter_mut().zip(&more.buckets).for_each(|(sum, more)| *sum += more);
            } else {
                self.0.insert(series.clone(), more.clone());
            }
        }
    }
}
