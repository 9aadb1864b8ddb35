//! Notes on descriptive keys: they document a mesh, but have no effect on a node that `run` starts.

use super::diagnostics::Origin;
use super::report::Note;
use super::sections::NodeConfig;

const SIZES_DEV: &str = "`dev` and `sim` take their shape from it, and `run` starts one node";
const ONE_VALUE: &str = "no other value is allowed";
const BY_TRANSPORT: &str = "`network.transport` decides this";

impl NodeConfig {
    /// A note for each descriptive key that is set.
    pub(super) fn described(&self) -> Vec<Note> {
        let given = self.rows().into_iter().filter(|row| row.origin != Origin::Default);
        let notes = given.filter_map(|row| {
            let message = format!("only describes: {}", self.why_no_effect(&row.key.path)?);
            Some(Note { path: Some(row.path), origin: row.origin, message })
        });
        notes.collect()
    }

    fn why_no_effect(&self, key: &str) -> Option<&'static str> {
        let telemetry = &self.observability;
        let has_collector = telemetry.collectors().next().is_some();
        let is_scraped = telemetry.metrics_bind.is_some();
        let no_collector = "no key names a collector; it takes effect with `otel_endpoint`, --otel \
                            or OTEL_EXPORTER_OTLP_ENDPOINT";
        Some(match key {
            "regions[].location" => "it is a label",
            "regions[].agents" => "it is checked against `agent_count`",
            "regions[].zones" => "it lists what `node.zone` may be",
            "hierarchy.level1_global.coordinators" => {
                "`dev` and `sim` start this many; with `run`, each needs --level coordinator"
            }
            "hierarchy.level2_regional.agents_per_aggregator"
            | "hierarchy.level3_edge.edge_nodes_per_aggregator" => SIZES_DEV,
            "hierarchy.levels" | "leaders.election" | "security.signature_algo" => ONE_VALUE,
            "network.tls" | "security.mtls" => BY_TRANSPORT,
            "network.global_accelerator" => "others dial what `node.advertise` names in any case",
            "observability.otel_collector_per_region" if has_collector => {
                "`{region}` in `otel_endpoint`, or `otel_endpoints`, chooses the collector"
            }
            "observability.otel_collector_per_region" => {
                "no key names a collector: put `{region}` into `otel_endpoint` or into \
                 OTEL_EXPORTER_OTLP_ENDPOINT, or set `otel_endpoints`"
            }
            "observability.trace_sample_rate" | "observability.metrics_interval_sec"
                if !has_collector =>
            {
                no_collector
            }
            "observability.aggregation" if !has_collector && !is_scraped => no_collector,
            "observability.dashboards" if !is_scraped => {
                "they are served beside /metrics, which needs `metrics_bind` or --metrics"
            }
            _ => return None,
        })
    }
}
