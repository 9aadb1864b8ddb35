//! A collector that keeps in memory what it receives over OTLP/gRPC.

use std::sync::{Arc, Mutex, MutexGuard};

use opentelemetry_proto::tonic::collector::logs::v1::{logs_service_server::*, *};
use opentelemetry_proto::tonic::collector::metrics::v1::{metrics_service_server::*, *};
use opentelemetry_proto::tonic::collector::trace::v1::{trace_service_server::*, *};
use opentelemetry_proto::tonic::logs::v1::LogRecord;
use opentelemetry_proto::tonic::metrics::v1::Metric;
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::runtime::Runtime;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

#[derive(Clone, Copy, Default)]
pub(super) enum Mode {
    #[default]
    Works,
    Refuses,
    Hangs,
}

#[derive(Default)]
pub(super) struct Received {
    pub(super) mode: Mode,
    pub(super) resources: Vec<Resource>,
    pub(super) metrics: Vec<Metric>,
    pub(super) spans: Vec<Span>,
    pub(super) log_records: Vec<LogRecord>,
}

#[derive(Clone)]
pub(super) struct Collector {
    pub(super) url: String,
    received: Arc<Mutex<Received>>,
}

impl Collector {
    /// It runs until the runtime is dropped.
    pub(super) fn start() -> (Self, Runtime) {
        let runtime = Runtime::new().unwrap();
        let incoming =
            runtime.block_on(async { TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap() });
        let url = format!("http://{}", incoming.local_addr().unwrap());
        let collector = Collector { url, received: Arc::default() };
        let server = Server::builder()
            .add_service(MetricsServiceServer::new(collector.clone()))
            .add_service(TraceServiceServer::new(collector.clone()))
            .add_service(LogsServiceServer::new(collector.clone()));
        runtime.spawn(server.serve_with_incoming(incoming));
        (collector, runtime)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Received> {
        self.received.lock().unwrap()
    }
}

macro_rules! service {
    ($service:ty: $request:ty => $response:ty, $all:ident.$scopes:ident.$items:ident) => {
        #[tonic::async_trait]
        impl $service for Collector {
            async fn export(&self, sent: Request<$request>) -> tonic::Result<Response<$response>> {
                let mode = self.lock().mode;
                match mode {
                    Mode::Works => {}
                    Mode::Refuses => return Err(Status::unavailable("too busy")),
                    Mode::Hangs => std::future::pending().await,
                }
                for one in sent.into_inner().$all {
                    self.lock().resources.push(one.resource.unwrap());
                    self.lock().$items.extend(one.$scopes.into_iter().flat_map(|s| s.$items));
                }
                Ok(Response::new(Default::default()))
            }
        }
    };
}

service!(MetricsService: ExportMetricsServiceRequest => ExportMetricsServiceResponse,
    resource_metrics.scope_metrics.metrics);
service!(TraceService: ExportTraceServiceRequest => ExportTraceServiceResponse,
    resource_spans.scope_spans.spans);
service!(LogsService: ExportLogsServiceRequest => ExportLogsServiceResponse,
    resource_logs.scope_logs.log_records);
