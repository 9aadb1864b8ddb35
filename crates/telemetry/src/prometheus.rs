//! Serves `/metrics` in the text format of Prometheus. A request does not wait for any node.

use std::future::ready;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, http};
use hyper_util::rt::TokioIo;
use knhk_mesh::config_file::values::Dashboard;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::region::{ByName, Regions};
use crate::registry::{Instrument, Metric, Series};
use crate::table::{Point, Table};

/// At this many series, the histograms of all regions are merged to limit cardinality.
const MERGE_HISTOGRAMS_AT: usize = 2_000;
const MAX_CONNECTIONS: usize = 64;
/// How long a connection may take for its one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay after `accept` fails, for example for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) async fn serve(listener: TcpListener, regions: Regions, dashboards: Vec<Dashboard>) {
    let service = service_fn(move |request: Request<Incoming>| {
        if host_is_domain_name(&request) {
            return ready(Response::builder().status(403).body("use the IP address\n".into()));
        }
        ready(answer(request.uri().path(), &regions, &dashboards))
    });
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let connection = http1::Builder::new()
            .keep_alive(false)
            .max_buf_size(16 << 10)
            .serve_connection(TokioIo::new(stream), service.clone());
        connections.spawn(timeout(CONNECTION_TIMEOUT, connection));
    }
}

/// Guards against DNS rebinding: a web page can point its own domain at loopback.
fn host_is_domain_name(request: &Request<Incoming>) -> bool {
    let host = request.headers().get(http::header::HOST).map_or(&[][..], |host| host.as_bytes());
    host.contains(&b'.') && host.iter().any(u8::is_ascii_alphabetic)
}

fn answer(
    path: &str,
    regions: &Regions,
    dashboards: &[Dashboard],
) -> http::Result<Response<String>> {
    macro_rules! served {
        ($path:literal) => {
            ($path, include_str!(concat!("../grafana", $path)))
        };
    }
    let mut files = dashboards.iter().map(|dashboard| match dashboard {
        Dashboard::GlobalOverview => served!("/dashboards/global_overview.json"),
        Dashboard::RegionalHealth => served!("/dashboards/regional_health.json"),
        Dashboard::EdgePerformance => served!("/dashboards/edge_performance.json"),
    });
    let response = Response::builder();
    if path == "/metrics" {
        response
            .header(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")
            .body(page(regions))
    } else if let Some((_, json)) = files.find(|file| file.0 == path) {
        response.header(CONTENT_TYPE, "application/json").body(json.into())
    } else {
        response.status(404).body("the metrics are at /metrics\n".into())
    }
}

pub(crate) fn page(regions: &Regions) -> String {
    let ByName { observed, joining } = regions.lock().clone();
    let tables = observed.iter().map(|(name, region)| (&name[..], region.metrics()));
    let joining = joining.iter().map(|(name, gauges)| (&name[..], gauges.clone()));
    render(tables.chain(joining).collect())
}

pub(crate) fn render(mut tables: Vec<(&str, Table)>) -> String {
    let series = |point: &Point| if point.buckets.is_empty() { 1 } else { point.buckets.len() + 2 };
    if tables.iter().flat_map(|(_, table)| table.0.values()).map(series).sum::<usize>()
        >= MERGE_HISTOGRAMS_AT
    {
        let mut all = Table::default();
        for (_, table) in &mut tables {
            let points = std::mem::take(&mut table.0).into_iter();
            let (numbers, histograms) = points.partition(|(_, point)| point.buckets.is_empty());
            table.0 = numbers;
            all.merge(&Table(histograms));
        }
        tables.push(("all", all));
    }
    let all = tables.iter().flat_map(|(region, table)| {
        table.0.iter().map(move |(series, point)| (series, point, *region))
    });
    let mut all: Vec<_> = all.collect();
    all.sort_by_key(|one| one.0);
    let mut out = String::new();
    for points in all.chunk_by(|a, b| a.0.metric().name == b.0.metric().name) {
        let metric = points[0].0.metric();
        let (name, kind) = name_and_type(metric);
        out += &format!("# HELP {name} {}\n# TYPE {name} {kind}\n", metric.brief);
        out.extend(
            points.iter().map(|(series, point, region)| lines(&name, series, point, region)),
        );
    }
    out
}

/// The name is the one that an OpenTelemetry collector gives the metric.
fn name_and_type(metric: &Metric) -> (String, &'static str) {
    let unit = match metric.unit {
        "s" => "_seconds",
        "By" => "_bytes",
        "1" => "_ratio",
        rate if rate.ends_with("/s") => "_per_second",
        _ => "",
    };
    let name = metric.name.replace('.', "_") + unit;
    match metric.instrument {
        Instrument::Counter => (name + "_total", "counter"),
        Instrument::Histogram => (name, "histogram"),
        Instrument::Gauge | Instrument::Updowncounter => (name, "gauge"),
    }
}

fn lines(name: &str, series: &Series, Point { value, buckets }: &Point, region: &str) -> String {
    let escaped = |text: &str| text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    let mut labels = format!("mesh_region=\"{}\"", escaped(region));
    for (key, text) in series.labels() {
        labels += &format!(",{}=\"{}\"", key.replace('.', "_"), escaped(text));
    }
    if buckets.is_empty() {
        return format!("{name}{{{labels}}} {value}\n");
    }
    let bounds = series.metric().bounds.iter().map(f64::to_string).chain(["+Inf".into()]);
    let mut out = String::new();
    let mut count = 0;
    for (bound, more) in bounds.zip(buckets) {
        count += more;
        out += &format!("{name}_bucket{{{labels},le=\"{bound}\"}} {count}\n");
    }
    out + &format!("{name}_sum{{{labels}}} {value}\n{name}_count{{{labels}}} {count}\n")
}
