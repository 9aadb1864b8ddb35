//! `--otel` and `--metrics`, and the export that they start.

#[cfg(not(feature = "telemetry"))]
mod absent;
#[cfg(feature = "telemetry")]
mod export;

use knhk_mesh::config_file::{FlagValue, NodeConfig};

#[cfg(not(feature = "telemetry"))]
pub(crate) use absent::{Export, exercise, warnings};
#[cfg(feature = "telemetry")]
pub(crate) use export::{Export, warnings};
#[cfg(feature = "telemetry")]
pub(crate) use knhk_mesh_telemetry::exercise::run as exercise;

/// Makes the text of `/metrics`.
pub(crate) type Metrics = Box<dyn Fn() -> String + Send + Sync>;

/// Each overrides its key in the section `observability:`.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct TelemetryFlags {
    /// Send metrics, traces and events to this OTLP collector, such as http://127.0.0.1:4317; with
    /// https://, TLS is used. OTEL_* variables set the protocol, headers and certificates
    #[allow(rustdoc::bare_urls, reason = "this is a help text")]
    #[arg(long, value_name = "URL")]
    otel: Option<String>,
    /// Serve /metrics for Prometheus at this address on loopback, such as 127.0.0.1:9464
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<String>,
}

impl TelemetryFlags {
    /// The flags that were given.
    pub(crate) fn values(&self) -> impl Iterator<Item = FlagValue> {
        let all = [
            ("observability.otel_endpoint", "--otel", &self.otel),
            ("observability.metrics_bind", "--metrics", &self.metrics),
        ];
        all.into_iter()
            .filter_map(|(key, flag, text)| Some(FlagValue::new(key, flag, text.as_ref()?)))
    }
}

fn is_wanted(config: &NodeConfig) -> bool {
    let keys = &config.observability;
    config.probes.is_some() || keys.metrics_bind.is_some() || keys.collectors().next().is_some()
}
