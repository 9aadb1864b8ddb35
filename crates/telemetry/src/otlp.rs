//! Converts metrics, spans and events to OTLP requests.

use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value};
use opentelemetry_proto::tonic::logs::v1::{LogRecord, ResourceLogs, ScopeLogs};
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint,
    ResourceMetrics, ScopeMetrics, Sum, number_data_point,
};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status};

use crate::region::{FinishedSpan, Region, unix_nanos};
use crate::registry::{Event, Instrument, Series, Value};
use crate::table::{Point, Table};

/// The `sampled` flag of W3C Trace Context.
const SAMPLED: u32 = 1;

pub(crate) fn metrics(region: &Region, table: &Table) -> ExportMetricsServiceRequest {
    let all: Vec<_> = table.0.iter().collect();
    let now = unix_nanos();
    let by_metric = all.chunk_by(|a, b| a.0.metric().name == b.0.metric().name);
    let metrics = by_metric.map(|points| metric(points, region.start, now)).collect();
    let scope_metrics = vec![ScopeMetrics { scope: scope(), metrics, ..Default::default() }];
    let all = ResourceMetrics { resource: resource(region), scope_metrics, ..Default::default() };
    ExportMetricsServiceRequest { resource_metrics: vec![all] }
}

fn metric(points: &[(&Series, &Point)], start: u64, now: u64) -> Metric {
    let metric = points[0].0.metric();
    let labels = |series: &Series| {
        series.labels().map(|(key, text)| key_value(&(key, Value::Text(text.clone())))).collect()
    };
    let numbers = points.iter().map(|(series, point)| NumberDataPoint {
        attributes: labels(series),
        start_time_unix_nano: start,
        time_unix_nano: now,
        value: Some(number_data_point::Value::AsDouble(point.value)),
        ..Default::default()
    });
    let histograms = points.iter().map(|(series, point)| HistogramDataPoint {
        attributes: labels(series),
        start_time_unix_nano: start,
        time_unix_nano: now,
        count: point.buckets.iter().sum(),
        sum: Some(point.value),
        bucket_counts: point.buckets.clone(),
        explicit_bounds: metric.bounds.to_vec(),
        ..Default::default()
    });
    let aggregation_temporality = AggregationTemporality::Cumulative.into();
    let data = match metric.instrument {
        Instrument::Gauge => Data::Gauge(Gauge { data_points: numbers.collect() }),
        Instrument::Histogram => Data::Histogram(Histogram {
            data_points: histograms.collect(),
            aggregation_temporality,
        }),
        Instrument::Counter | Instrument::Updowncounter => Data::Sum(Sum {
            data_points: numbers.collect(),
            aggregation_temporality,
            is_monotonic: metric.instrument == Instrument::Counter,
        }),
    };
    let [name, description, unit] = [metric.name, metric.brief, metric.unit].map(String::from);
    Metric { name, description, unit, data: Some(data), ..Default::default() }
}

pub(crate) fn spans(region: &Region, all: &[FinishedSpan]) -> ExportTraceServiceRequest {
    let convert =
        |FinishedSpan { span, context, parent, start, end, has_failed }: &FinishedSpan| Span {
            trace_id: context[..16].to_vec(),
            span_id: context[16..].to_vec(),
            parent_span_id: parent.map_or_else(Vec::new, |parent| parent[16..].to_vec()),
            flags: SAMPLED,
            name: span.name.into(),
            kind: span.kind.into(),
            start_time_unix_nano: *start,
            end_time_unix_nano: *end,
            attributes: span.attributes.iter().map(key_value).collect(),
            status: has_failed
                .then(|| Status { code: StatusCode::Error.into(), ..Default::default() }),
            ..Default::default()
        };
    let spans = all.iter().map(convert).collect();
    let scope_spans = vec![ScopeSpans { scope: scope(), spans, ..Default::default() }];
    let all = ResourceSpans { resource: resource(region), scope_spans, ..Default::default() };
    ExportTraceServiceRequest { resource_spans: vec![all] }
}

pub(crate) fn events(region: &Region, all: &[(u64, Event)]) -> ExportLogsServiceRequest {
    let convert = |(time, event): &(u64, Event)| LogRecord {
        time_unix_nano: *time,
        observed_time_unix_nano: *time,
        severity_number: event.severity.into(),
        severity_text: event.severity.as_str_name().replace("SEVERITY_NUMBER_", ""),
        body: Some(to_any_value(&Value::Text(event.brief.into()))),
        attributes: event.attributes.iter().map(key_value).collect(),
        event_name: event.name.into(),
        ..Default::default()
    };
    let log_records = all.iter().map(convert).collect();
    let scope_logs = vec![ScopeLogs { scope: scope(), log_records, ..Default::default() }];
    let all = ResourceLogs { resource: resource(region), scope_logs, ..Default::default() };
    ExportLogsServiceRequest { resource_logs: vec![all] }
}

fn resource(region: &Region) -> Option<Resource> {
    let mut attributes = region.entity.attributes.iter().map(key_value).collect::<Vec<_>>();
    for (key, value) in &region.resource {
        attributes.retain(|earlier| earlier.key != *key);
        attributes.push(key_value(&(&key[..], Value::Text(value.clone().into()))));
    }
    Some(Resource { attributes, ..Default::default() })
}

fn scope() -> Option<InstrumentationScope> {
    let version = env!("CARGO_PKG_VERSION").into();
    Some(InstrumentationScope { name: "knhk-mesh".into(), version, ..Default::default() })
}

fn key_value((key, value): &(&str, Value)) -> KeyValue {
    KeyValue { key: (*key).into(), value: Some(to_any_value(value)), ..Default::default() }
}

fn to_any_value(value: &Value) -> AnyValue {
    let value = match value {
        Value::Text(text) => any_value::Value::StringValue(text.to_string()),
        Value::Int(number) => any_value::Value::IntValue(*number),
        Value::Double(number) => any_value::Value::DoubleValue(*number),
    };
    AnyValue { value: Some(value) }
}
