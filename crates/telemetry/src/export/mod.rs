//! Exports one signal of a region to its collector, one request at a time. After a transient
//! failure, a batch of spans or events is retried for up to five minutes. Metrics are cumulative,
//! so each retry sends the current values instead (ADR 0080).

mod connection;
mod failure;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use knhk_mesh_core::backoff::Backoff;
use knhk_mesh_core::rng::Rng;
use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, timeout};

use crate::otlp;
use crate::region::{Notice, Region, unix_nanos};
use crate::registry::TelemetrySignal;
use crate::settings::{Protocol, Target};
use connection::{Connection, Request, UNKNOWN_SIGNAL};
use failure::Failure;

/// The delay before the first export, and the first step of the backoff.
const FIRST_DELAY: Duration = Duration::from_secs(1);
/// The backoff doubles up to this.
const MAX_DELAY: Duration = Duration::from_secs(8);
/// How long a batch is retried, and the longest delay that a collector can ask for.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// If there is nothing more to send, a failure stops marking the collector as down after this time.
const FAILURE_EXPIRY: Duration = Duration::from_secs(60);

pub(crate) struct Exporter {
    signal: TelemetrySignal,
    url: String,
    target: Target,
    region: Arc<Region>,
    notices: broadcast::Sender<Notice>,
    /// Dropped after a failure, so that the next request reconnects.
    connection: Option<Connection>,
    /// The batch to retry.
    unsent: Option<Batch>,
    backoff: Backoff,
    failed_at: Option<Instant>,
    /// Whether the log has said that the collector does not take this signal.
    has_warned: bool,
    rng: Rng,
}

struct Batch {
    request: Request,
    items: usize,
    created_at: Instant,
}

/// tonic panics if the details of a status are not valid base64.
async fn catch_panic(send: impl Future<Output = Result<i64, Failure>>) -> Result<i64, Failure> {
    let mut send = std::pin::pin!(send);
    let malformed = |_| Poll::Ready(Err(Failure::unanswered("the answer is malformed")));
    poll_fn(|cx| {
        catch_unwind(AssertUnwindSafe(|| send.as_mut().poll(cx))).unwrap_or_else(malformed)
    })
    .await
}

fn take_oldest<T>(queue: &mut VecDeque<T>, max: usize) -> Vec<T> {
    queue.drain(..max.min(queue.len())).collect()
}

impl Exporter {
    pub(crate) fn new(
        signal: TelemetrySignal,
        (url, target): (String, Target),
        region: Arc<Region>,
        notices: broadcast::Sender<Notice>,
    ) -> Self {
        Exporter {
            signal,
            url,
            target,
            region,
            notices,
            connection: None,
            unsent: None,
            backoff: Backoff::new(FIRST_DELAY, MAX_DELAY),
            failed_at: None,
            has_warned: false,
            rng: Rng::new(unix_nanos()),
        }
    }

    /// Exports until `stop` changes, and then once more.
    pub(crate) async fn run(mut self, mut stop: watch::Receiver<()>) {
        let interval = self.region.batches[self.signal as usize].interval;
        let mut pause = interval.min(FIRST_DELAY);
        while timeout(pause, stop.changed()).await.is_err() {
            pause = self.export().await.unwrap_or(interval);
        }
        self.export().await;
    }

    /// Sends everything that is queued. After a transient failure, returns the delay before the
    /// retry.
    async fn export(&mut self) -> Option<Duration> {
        let is_metrics = matches!(self.signal, TelemetrySignal::Metrics);
        while let Some(batch) = self.unsent.take().or_else(|| self.next_batch()) {
            let limit = self.target.timeout;
            let result = timeout(limit, catch_panic(self.send(&batch.request))).await;
            match result.unwrap_or_else(|_| Err(Failure::unanswered("no answer in time"))) {
                Ok(rejected) => {
                    if rejected == UNKNOWN_SIGNAL {
                        self.warn_of_unknown_signal();
                    }
                    self.count_dropped(rejected.clamp(0, batch.items as i64) as usize);
                    self.backoff.reset();
                    self.failed_at = None;
                    self.report(Some(Ok(())));
                }
                Err(failure) => {
                    self.failed_at = Some(Instant::now());
                    self.report(Some(Err(&failure)));
                    if failure.retry.is_some()
                        && !is_metrics
                        && batch.created_at.elapsed() < RETRY_TIMEOUT
                    {
                        self.unsent = Some(batch);
                    } else {
                        self.count_dropped(batch.items);
                    }
                    return failure.retry.map(|min_delay| self.back_off(min_delay));
                }
            }
            if is_metrics {
                break;
            }
        }
        if self.failed_at.take_if(|at| at.elapsed() >= FAILURE_EXPIRY).is_some() {
            self.report(None);
        }
        None
    }

    fn next_batch(&self) -> Option<Batch> {
        let region = &self.region;
        let size = self.region.batches[self.signal as usize].size;
        let (items, request) = match self.signal {
            TelemetrySignal::Metrics => {
                let all = region.metrics();
                if all.0.is_empty() {
                    return None;
                }
                (all.0.len(), Request::Metrics(otlp::metrics(region, &all)))
            }
            TelemetrySignal::Spans => {
                let all = take_oldest(&mut region.state.lock().spans, size);
                if all.is_empty() {
                    return None;
                }
                (all.len(), Request::Spans(otlp::spans(region, &all)))
            }
            TelemetrySignal::Events => {
                let all = take_oldest(&mut region.state.lock().events, size);
                if all.is_empty() {
                    return None;
                }
                (all.len(), Request::Events(otlp::events(region, &all)))
            }
        };
        Some(Batch { request, items, created_at: Instant::now() })
    }

    async fn send(&mut self, request: &Request) -> Result<i64, Failure> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(&self.url, &self.target).await?,
        };
        let rejected = connection.send(request, &self.target).await?;
        self.connection = Some(connection);
        Ok(rejected)
    }

    /// The next retry delay. Jitter keeps the nodes of a fleet from retrying at the same moment.
    fn back_off(&mut self, min_delay: Duration) -> Duration {
        let half = self.backoff.next_delay() / 2;
        half.max(min_delay.min(RETRY_TIMEOUT)) + self.rng.part_of(half)
    }

    /// Warns once. An OTLP/HTTP endpoint also answers gRPC with `Unimplemented`, hence the hint.
    fn warn_of_unknown_signal(&mut self) {
        if !std::mem::replace(&mut self.has_warned, true) {
            let signal = ["metrics", "spans", "events"][self.signal as usize];
            let variable = ["METRICS", "TRACES", "LOGS"][self.signal as usize];
            let help = &match self.target.protocol {
                Protocol::Grpc => {
                    "if it speaks only HTTP, set OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf".into()
                }
                Protocol::Http => format!("OTEL_{variable}_EXPORTER=none turns this signal off"),
            }[..];
            let collector = &self.url[..];
            tracing::warn!(collector, signal, help, "the collector does not take a signal");
        }
    }

    fn count_dropped(&self, items: usize) {
        self.region.state.lock().count_dropped(self.signal, items);
    }

    /// Records the result of an export; `None` clears it. Sends a [`Notice`] when the first signal
    /// fails, and when all signals work again.
    fn report(&self, result: Option<Result<(), &Failure>>) {
        let mut state = self.region.state.lock();
        let was_up = state.is_up() != Some(false);
        state.exports[self.signal as usize] = result.map(|result| result.is_ok());
        let url = self.url.clone();
        let notice = match result {
            Some(Err(why)) if was_up => {
                Notice::CollectorDown(url, why.redacted(&self.target.headers))
            }
            _ if !was_up && state.is_up() == Some(true) => Notice::CollectorUp(url),
            _ => return,
        };
        // Fails only if there is no subscriber.
        let _ = self.notices.send(notice);
    }
}
