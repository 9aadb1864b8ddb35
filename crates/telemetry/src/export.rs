//! Sends the telemetry of a region to its collector, one request at a time. Nothing is sent twice:
//! spans and events of a failed export are dropped and counted, and metrics are cumulative.

use std::future::poll_fn;
use std::mem::take;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use logs::v1::logs_service_client::LogsServiceClient;
use metrics::v1::metrics_service_client::MetricsServiceClient;
use opentelemetry_proto::tonic::collector::{logs, metrics, trace};
use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};
use trace::v1::trace_service_client::TraceServiceClient;

use crate::otlp;
use crate::region::{Finished, Notice, Region, lock};
use crate::registry::{Event, TelemetrySignal};
use crate::table::Table;

/// The pause between two exports of spans and events.
const PAUSE: Duration = Duration::from_secs(1);
/// How long an export may take, and how soon metrics are tried again after a failure.
const PATIENCE: Duration = Duration::from_secs(5);
/// The most spans or events in a request. Encoding them occupies a thread that the nodes share.
const PER_REQUEST: usize = 512;

type Error = Box<dyn std::error::Error + Send + Sync>;

pub(crate) struct Exporter {
    collector: String,
    region: Arc<Region>,
    notices: broadcast::Sender<Notice>,
    /// The connection, as long as it works.
    channel: Option<Channel>,
}

/// What an export has not delivered yet.
struct Unsent {
    metrics: Table,
    spans: Vec<Finished>,
    events: Vec<(u64, Event)>,
}

/// tonic panics if the details of a status are not valid base64.
async fn without_panic(export: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
    let mut export = std::pin::pin!(export);
    let malformed = |_| Poll::Ready(Err("the answer is malformed".into()));
    poll_fn(|cx| {
        catch_unwind(AssertUnwindSafe(|| export.as_mut().poll(cx))).unwrap_or_else(malformed)
    })
    .await
}

impl Exporter {
    pub(crate) fn new(
        collector: String,
        region: Arc<Region>,
        notices: broadcast::Sender<Notice>,
    ) -> Self {
        Exporter { collector, region, notices, channel: None }
    }

    /// Exports until `stop` changes, and then once more.
    pub(crate) async fn run(mut self, interval: Duration, mut stop: watch::Receiver<()>) {
        let mut last: Option<Instant> = None;
        while timeout(PAUSE, stop.changed()).await.is_err() {
            let every = if self.channel.is_some() { interval } else { interval.min(PATIENCE) };
            let with_metrics = last.is_none_or(|last| last.elapsed() >= every);
            if with_metrics {
                last = Some(Instant::now());
            }
            self.export(with_metrics).await;
        }
        self.export(true).await;
    }

    async fn export(&mut self, with_metrics: bool) {
        let metrics = if with_metrics { self.region.metrics() } else { Table::default() };
        let spans = take(&mut lock(&self.region.state).spans);
        let events = take(&mut lock(&self.region.state).events);
        if !with_metrics && spans.is_empty() && events.is_empty() {
            return;
        }
        let mut unsent = Unsent { metrics, spans, events };
        let result = timeout(PATIENCE, without_panic(self.send(&mut unsent))).await;
        let result = result.unwrap_or_else(|_| Err("no answer in time".into()));
        let mut state = lock(&self.region.state);
        state.count_dropped(TelemetrySignal::Metrics, unsent.metrics.0.len());
        state.count_dropped(TelemetrySignal::Spans, unsent.spans.len());
        state.count_dropped(TelemetrySignal::Events, unsent.events.len());
        if state.is_up.replace(result.is_ok()).unwrap_or(true) != result.is_ok() {
            // Nobody has to listen.
            let _ = self.notices.send(match result {
                Ok(()) => Notice::CollectorUp(self.collector.clone()),
                Err(error) => Notice::CollectorDown(self.collector.clone(), cause(&*error)),
            });
        }
    }

    async fn send(&mut self, unsent: &mut Unsent) -> Result<(), Error> {
        let url = format!("http://{}", self.collector.trim_start_matches("http://"));
        let channel = match self.channel.take() {
            Some(channel) => channel,
            None => Endpoint::from_shared(url)?.connect().await?,
        };
        if !unsent.metrics.0.is_empty() {
            let request = otlp::metrics(&self.region, &unsent.metrics);
            let answer = MetricsServiceClient::new(channel.clone()).export(request).await;
            let answer =
                answer.map(|a| a.into_inner().partial_success.map(|p| p.rejected_data_points));
            self.count_rejected(TelemetrySignal::Metrics, unsent.metrics.0.len(), answer)?;
            unsent.metrics.0.clear();
        }
        while let count @ 1.. = unsent.events.len().min(PER_REQUEST) {
            let request = otlp::events(&self.region, &unsent.events[..count]);
            let answer = LogsServiceClient::new(channel.clone()).export(request).await;
            let answer =
                answer.map(|a| a.into_inner().partial_success.map(|p| p.rejected_log_records));
            self.count_rejected(TelemetrySignal::Events, count, answer)?;
            unsent.events.drain(..count);
        }
        while let count @ 1.. = unsent.spans.len().min(PER_REQUEST) {
            let request = otlp::spans(&self.region, &unsent.spans[..count]);
            let answer = TraceServiceClient::new(channel.clone()).export(request).await;
            let answer = answer.map(|a| a.into_inner().partial_success.map(|p| p.rejected_spans));
            self.count_rejected(TelemetrySignal::Spans, count, answer)?;
            unsent.spans.drain(..count);
        }
        self.channel = Some(channel);
        Ok(())
    }

    fn count_rejected(
        &self,
        signal: TelemetrySignal,
        sent: usize,
        answer: tonic::Result<Option<i64>>,
    ) -> Result<(), Error> {
        let rejected = match answer {
            // A collector that only takes some signals still gets those.
            Err(status) if status.code() == tonic::Code::Unimplemented => sent,
            answer => answer?.unwrap_or(0).clamp(0, sent as i64) as usize,
        };
        lock(&self.region.state).count_dropped(signal, rejected);
        Ok(())
    }
}

/// The innermost error, because the outer ones only say "transport error".
fn cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), cause)
}
