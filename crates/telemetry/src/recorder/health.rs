//! The health of a node as metrics.

use std::collections::BTreeSet;
use std::time::Duration;

use knhk_mesh::health::Health;
use knhk_mesh::leaders::ObstacleKind;
use knhk_mesh::{Problem, Warning};

use crate::registry::metric;
use crate::table::Table;

/// Cap on the exported validity. It also stands for credentials that never expire.
const MAX_VALIDITY: Duration = Duration::from_secs(365 * 24 * 3_600);

#[derive(Default)]
pub(super) struct Tables {
    pub(super) counters: Table,
    pub(super) gauges: Table,
    /// Whether voters run that have lost their logs, or must not use them.
    pub(super) needs_recovery: bool,
    /// Every problem code seen so far. Each keeps reporting zero, because a collector repeats the
    /// last value of a series that stops.
    seen: BTreeSet<&'static str>,
    /// The same for warnings.
    seen_warnings: BTreeSet<&'static str>,
}

impl Tables {
    pub(super) fn set(&mut self, health: &Health) {
        self.needs_recovery = health.problems.iter().any(|problem| {
            let Problem::Voters(obstacle) = problem else { return false };
            matches!(obstacle.kind, ObstacleKind::VotersLost | ObstacleKind::CopiedFolder)
        });

        let mut table = Table::default();
        self.seen.extend(health.problems.iter().map(Problem::name));
        for code in &self.seen {
            let count = health.problems.iter().filter(|problem| problem.name() == *code).count();
            table.record(metric::health_problems(code), count as f64);
        }
        self.seen_warnings.extend(health.warnings.iter().map(Warning::name));
        for code in &self.seen_warnings {
            let count = health.warnings.iter().filter(|warning| warning.name() == *code).count();
            table.record(metric::health_warnings(code), count as f64);
        }
        for quota in &health.quotas {
            table.record(metric::health_quota(quota.kind.name()), quota.share());
        }
        table.record(metric::health_ready(), health.is_ready().into());
        let left = health.credentials.iter().map(|credential| credential.left);
        let left = left.fold(MAX_VALIDITY, Duration::min);
        table.record(metric::health_validity(), left.as_secs_f64());

        table.record(metric::overload_active(), health.load.is_overloaded.into());
        table.record(metric::overload_delay(), health.load.behind.as_secs_f64());
        table.record(metric::overload_waiting(), health.load.waiting_writes as f64);
        self.gauges = table;

        self.counters = Table::default();
        self.counters.record(metric::overload_dropped(), health.load.dropped_frames as f64);
    }
}
