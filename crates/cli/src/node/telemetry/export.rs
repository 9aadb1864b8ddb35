//! Starts the export if the configuration asks for it, and logs its notices.

use std::sync::Arc;

use knhk_mesh::Mesh;
use knhk_mesh::config_file::NodeConfig;
use knhk_mesh_telemetry::{Event, Notice, Otlp, Telemetry, Value};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use crate::failure::{Failure, Local};
use crate::node::config::environment;
use crate::node::log::{Log, text};

/// The telemetry if any is wanted, and the [`warnings`] with the log that gets them.
pub(crate) struct Export(Option<Arc<Telemetry>>, Vec<(String, String)>, Log);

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
        let warnings = otlp.warnings().to_vec();
        if !super::is_wanted(config) && !otlp.exports() {
            return Ok(Export(None, warnings, log));
        }
        let keys = config.observability.clone();
        let started = Telemetry::start_with(keys, config.topology, otlp).await;
        let help = "choose another port with --metrics 127.0.0.1:PORT";
        let telemetry = started.map_err(|error| Failure::new(Local::Bind, &error, help))?;
        let notices = telemetry.notices();
        // Standard error may block.
        tokio::task::spawn_blocking(move || log_notices(notices, log, logs_events));
        Ok(Export(Some(telemetry), warnings, log))
    }

    /// Logs the [`warnings`]. They do not stop a node, because other programs share the variables.
    pub(crate) fn warn(&self) {
        for (name, why) in &self.1 {
            self.2.warn("a variable of OpenTelemetry", &[("name", text(name)), ("why", text(why))]);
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

fn log_notices(mut notices: Receiver<Notice>, log: Log, logs_events: bool) {
    loop {
        match notices.blocking_recv() {
            Ok(Notice::CollectorDown(collector, why)) => {
                let fields = [("collector", collector.into()), ("why", why.into())];
                log.warn("collector not reached", &fields);
            }
            Ok(Notice::CollectorUp(collector)) => {
                log.info("collector reached again", &[("collector", collector.into())]);
            }
            Ok(Notice::Event(event)) if logs_events => log_event(&event, log),
            Ok(Notice::Event(_)) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

fn log_event(event: &Event, log: Log) {
    let fields = Vec::from_iter(event.attributes.iter().map(|(key, value)| match value {
        Value::Text(value) => (*key, text(value)),
        Value::Int(value) => (*key, (*value).into()),
        Value::Double(value) => (*key, (*value).into()),
    }));
    let write = if event.is_warning() { Log::warn } else { Log::info };
    write(log, event.name, &fields);
}
