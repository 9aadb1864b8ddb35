//! A collector that keeps in memory what it receives over OTLP/gRPC.

use std::sync::Arc;

use opentelemetry_proto::tonic::collector::logs::v1::{logs_service_server::*, *};
use opentelemetry_proto::tonic::collector::metrics::v1::{metrics_service_server::*, *};
use opentelemetry_proto::tonic::collector::trace::v1::{trace_service_server::*, *};
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value};
use opentelemetry_proto::tonic::logs::v1::LogRecord;
use opentelemetry_proto::tonic::metrics::v1::Metric;
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::number_data_point::Value::AsDouble;
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::Span;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::transport::Server;
use tonic::transport::server::{Router, TcpIncoming};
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
    /// The paths at which OTLP/HTTP answers 404.
    pub(super) missing_paths: Vec<&'static str>,
    /// What the header `authorization` has to be.
    pub(super) token: Option<String>,
    pub(super) resources: Vec<Resource>,
    pub(super) metrics: Vec<Metric>,
    pub(super) spans: Vec<Span>,
    pub(super) log_records: Vec<LogRecord>,
}

impl Received {
    /// Whether a sum has had this `value` in a series with this value of an attribute.
    pub(super) fn has_point(&self, metric: &str, label: &str, value: f64) -> bool {
        let all =
            self.metrics.iter().filter(|it| it.name == metric).flat_map(|it| match &it.data {
                Some(Data::Sum(sum)) => &sum.data_points[..],
                _ => &[],
            });
        let mut equal = all.filter(|point| point.value == Some(AsDouble(value)));
        equal.any(|it| {
            it.attributes.iter().any(|pair| attribute(&it.attributes, &pair.key) == label)
        })
    }
}

/// The text of an attribute.
pub(super) fn attribute(all: &[KeyValue], key: &str) -> String {
    match all.iter().find(|pair| pair.key == key).and_then(|pair| pair.value.clone()?.value) {
        Some(any_value::Value::StringValue(text)) => text,
        other => panic!("{key} is {other:?}"),
    }
}

#[derive(Clone)]
pub(super) struct Collector {
    pub(super) url: String,
    pub(super) received: Arc<Mutex<Received>>,
}

impl Collector {
    /// It runs until the runtime is dropped.
    pub(super) fn start() -> (Self, Runtime) {
        let runtime = Runtime::new().unwrap();
        let incoming =
            runtime.block_on(async { TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap() });
        let collector = Collector::at(format!("http://{}", incoming.local_addr().unwrap()));
        runtime.spawn(collector.services(Server::builder()).serve_with_incoming(incoming));
        (collector, runtime)
    }

    pub(super) fn at(url: String) -> Self {
        Collector { url, received: Arc::default() }
    }

    pub(super) fn services(&self, mut server: Server) -> Router {
        server
            .add_service(MetricsServiceServer::new(self.clone()).accept_compressed(Gzip))
            .add_service(TraceServiceServer::new(self.clone()).accept_compressed(Gzip))
            .add_service(LogsServiceServer::new(self.clone()).accept_compressed(Gzip))
    }
}

macro_rules! service {
    ($service:ty: $request:ty => $response:ty, $all:ident.$scopes:ident.$items:ident) => {
        #[tonic::async_trait]
        impl $service for Collector {
            async fn export(&self, sent: Request<$request>) -> tonic::Result<Response<$response>> {
                let token = sent.metadata().get("authorization").map(|it| it.to_str().unwrap());
                if token != self.received.lock().token.as_deref() {
                    let why = format!("{} is not valid", token.unwrap_or_default());
                    return Err(Status::unauthenticated(why));
                }
                let mode = self.received.lock().mode;
                match mode {
                    Mode::Works => {}
                    Mode::Refuses => return Err(Status::unavailable("too busy")),
                    Mode::Hangs => std::future::pending().await,
                }
                for one in sent.into_inner().$all {
                    self.received.lock().resources.push(one.resource.unwrap());
                    self.received
                        .lock()
                        .$items
                        .extend(one.$scopes.into_iter().flat_map(|s| s.$items));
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
