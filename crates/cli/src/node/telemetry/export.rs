//! Starts the export if the configuration asks for it, and logs its notices.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use knhk_mesh::Mesh;
use knhk_mesh::config_file::NodeConfig;
use knhk_mesh_telemetry::{Event, Notice, Otlp, Telemetry, Value};
use tokio::sync::Notify;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use crate::failure::{Failure, Local};
use crate::node::config::environment;
use crate::node::log::{LineLimit, Log, text};
use crate::process::{boxed, spawn_blocking};

/// The exporter, if one is configured, and the signal that it may start to log.
#[derive(Default)]
pub(crate) struct Export(Option<Arc<Telemetry>>, Arc<Notify>);

/// The `OTEL_*` variables that are wrong or have no effect, each with the reason.
pub(crate) fn warnings(config: &NodeConfig) -> Vec<(String, String)> {
    Otlp::read(config, environment()).warnings().to_vec()
}

impl Export {
    /// The log gets the state of the collector, and the events of the nodes if `logs_events`.
    pub(crate) async fn start(
        config: &NodeConfig,
        log: Log,
        logs_events: bool,
    ) -> Result<Self, Failure> {
        let otlp = Otlp::read(config, environment());
        let (warnings, may_log) = (otlp.warnings().to_vec(), Arc::new(Notify::new()));
        if !super::is_wanted(config) && !otlp.exports() && warnings.is_empty() {
            return Ok(Export(None, may_log));
        }
        let mut keys = config.observability.clone();
        keys.metrics_bind.take_if(|address| is_served_by_probes(*address, config));
        let started = Telemetry::start_with(keys, config.topology, otlp).await;
        let help = "choose another port with --metrics 127.0.0.1:PORT";
        let telemetry = started.map_err(|error| Failure::new(Local::Bind, &error, help))?;
        let notices = telemetry.notices();
        let allowed = Arc::clone(&may_log);
        tokio::spawn(boxed(async move {
            allowed.notified().await;
            // Standard error may block.
            spawn_blocking(move || {
                for (name, why) in warnings {
                    let fields = [("name", name.into()), ("why", why.into())];
                    log.warn("a variable of OpenTelemetry", &fields);
                }
                log_notices(notices, log, logs_events);
            });
        }));
        Ok(Export(Some(telemetry), may_log))
    }

    /// Logs the [`warnings`], and all notices since the start. Programs expect `ready` before them.
    pub(crate) fn begin_log(&self) {
        self.1.notify_one();
    }

    pub(crate) fn metrics(&self) -> Option<super::Metrics> {
        let telemetry = self.0.clone()?;
        Some(Box::new(move || telemetry.metrics()))
    }

    pub(crate) fn report_joining(&self, region: &str, has_failed: bool) {
        if let Some(telemetry) = &self.0 {
            telemetry.report_joining(region, has_failed);
        }
    }

    pub(crate) async fn observe(&self, node: &Mesh) {
        if let Some(telemetry) = &self.0 {
            // A node that stopped has nothing to export.
            let _ = telemetry.observe(node).await;
        }
    }

    pub(crate) async fn stop(&self) {
        if let Some(telemetry) = &self.0 {
            telemetry.stop().await;
        }
    }
}

/// Whether the server of the probes, which has `/metrics` too, listens at `address`.
fn is_served_by_probes(address: SocketAddr, config: &NodeConfig) -> bool {
    config.probes.is_some_and(|probes| {
        let is_same_ip = probes.ip() == address.ip()
            || (probes.ip().is_unspecified() && (probes.is_ipv6() || address.is_ipv4()));
        is_same_ip && probes.port() == address.port() && address.port() != 0
    })
}

fn log_notices(mut notices: Receiver<Notice>, log: Log, logs_events: bool) {
    let mut limits = BTreeMap::<&str, LineLimit>::new();
    loop {
        match notices.blocking_recv() {
            Ok(Notice::CollectorDown(collector, why)) => {
                let fields = [("collector", collector.into()), ("why", why.into())];
                log.warn("collector not reached", &fields);
            }
            Ok(Notice::CollectorUp(collector)) => {
                log.info("collector reached again", &[("collector", collector.into())]);
            }
            Ok(Notice::Event(event)) if logs_events => {
                // The library logs such events too, and names those beyond its own limit.
                if limits.entry(event.name).or_default().admit() {
                    log_event(&event, log);
                }
            }
            Ok(Notice::Event(_)) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

fn log_event(event: &Event, log: Log) {
    let fields: Vec<_> = event
        .attributes
        .iter()
        .map(|(key, value)| match value {
            Value::Text(value) => (*key, text(value)),
            Value::Int(value) => (*key, (*value).into()),
            Value::Double(value) => (*key, (*value).into()),
        })
        .collect();
    // The successor of a leader that has shut down reports it as lost too.
    let is_warning = event.is_warning() && event.name != "mesh.leader.lost";
    let write = if is_warning { Log::warn } else { Log::info };
    write(log, event.name, &fields);
}
