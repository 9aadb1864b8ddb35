//! The health of a node as metrics.

use std::collections::BTreeSet;
use std::time::Duration;

use knhk_mesh::health::Health;

use crate::registry::metric;
use crate::table::Table;

/// What a node exports whose credentials end later than this, or never.
const LONGEST_VALIDITY: Duration = Duration::from_secs(365 * 24 * 3_600);

#[derive(Default)]
pub(super) struct Gauges {
    pub(super) table: Table,
    /// The problems that the node has had. A collector would repeat the last value of a series that
    /// ends, so they go on with zero.
    seen: BTreeSet<&'static str>,
}

impl Gauges {
    pub(super) fn set(&mut self, health: &Health) {
        let mut table = Table::default();
        self.seen.extend(health.problems.iter().map(knhk_mesh::Problem::name));
        for code in &self.seen {
            let count = health.problems.iter().filter(|problem| problem.name() == *code).count();
            table.record(metric::health_problems(code), count as f64);
        }
        for quota in &health.quotas {
            table.record(metric::health_quota(quota.kind.name()), quota.share());
        }
        table.record(metric::health_ready(), health.is_ready().into());
        let left = health.credentials.iter().map(|credential| credential.left);
        let left = left.fold(LONGEST_VALIDITY, Duration::min);
        table.record(metric::health_validity(), left.as_secs_f64());
        self.table = table;
    }
}
