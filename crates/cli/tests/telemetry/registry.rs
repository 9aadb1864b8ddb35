//! Compares what a collector received, and the documentation, with the file of the registry.

use std::collections::BTreeSet;
use std::fs;
use std::sync::LazyLock;

use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value as Any;
use opentelemetry_proto::tonic::metrics::v1::Metric;
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::number_data_point::Value::AsDouble;
use serde_json::Value;

use super::collector::Received;
use crate::common::repository;

/// The metrics that may be zero in each export of an exercise.
const MAY_BE_ZERO: [&str; 22] = [
    "mesh.clock.offset",
    "mesh.disk.failed",
    "mesh.disk.usage",
    // Its nodes have no data folders.
    "mesh.file.actions",
    "mesh.file.held",
    "mesh.file.usage",
    "mesh.gossip.lag",
    // Those of its partition can end between two exports. `fleet.rs` checks this one.
    "mesh.health.warnings",
    "mesh.leader.unavailable",
    "mesh.overload.active",
    "mesh.overload.delay",
    "mesh.overload.dropped",
    "mesh.overload.waiting",
    "mesh.peer.byzantine",
    // That takes more deletions than a node has slots.
    "mesh.state.freed_early",
    // Nobody calls its server. `expose.rs` checks these.
    "mesh.server.active",
    "mesh.server.calls",
    "mesh.server.failures",
    "mesh.peer.failed",
    "mesh.queue.overflows",
    "mesh.queue.size",
    "mesh.telemetry.dropped",
];

static REGISTRY: LazyLock<Value> = LazyLock::new(|| {
    let path = repository().join("deploy/registry/mesh-networking-schema.yaml");
    serde_saphyr::from_str(&fs::read_to_string(path).unwrap()).unwrap()
});

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn find<'a>(among: &'a Value, id: &str) -> &'a Value {
    list(among).find(|one| one["id"] == id).unwrap_or_else(|| panic!("{id} is not defined"))
}

fn group(kind: &str, name: &str) -> &'static Value {
    find(&REGISTRY["groups"], &format!("{kind}.{name}"))
}

fn signals() -> impl Iterator<Item = &'static Value> {
    list(&REGISTRY["groups"]).filter(|g| ["metric", "span", "event"].contains(&text(&g["type"])))
}

fn keys(group: &Value) -> Vec<&str> {
    list(&group["attributes"]).map(|used| text(&used["ref"])).collect()
}

fn check_attributes(signal: &Value, sent: &[KeyValue]) {
    assert_eq!(Vec::from_iter(sent.iter().map(|pair| &pair.key[..])), keys(signal));
    for KeyValue { key, value, .. } in sent {
        let kind = &find(&group("registry", "mesh")["attributes"], key)["type"];
        match value.clone().unwrap().value.unwrap() {
            Any::StringValue(value) => {
                assert!(kind == "string" || find(&kind["members"], &value)["value"] == value);
            }
            Any::IntValue(_) => assert_eq!(kind, "int", "{key}"),
            Any::DoubleValue(_) => assert_eq!(kind, "double", "{key}"),
            other => panic!("{key} is {other:?}"),
        }
    }
}

/// Returns whether the metric has measured anything.
fn check_metric(signal: &Value, metric: &Metric) -> bool {
    assert_eq!(signal["unit"], metric.unit);
    let (instrument, points) = match metric.data.as_ref().unwrap() {
        Data::Gauge(gauge) => ("gauge", &gauge.data_points),
        Data::Sum(sum) if sum.is_monotonic => ("counter", &sum.data_points),
        Data::Sum(sum) => ("updowncounter", &sum.data_points),
        Data::Histogram(histogram) => {
            assert_eq!(signal["instrument"], "histogram");
            for point in &histogram.data_points {
                check_attributes(signal, &point.attributes);
                assert!(
                    list(&signal["annotations"]["histogram"]["bounds"])
                        .eq(point.explicit_bounds.clone())
                );
                assert_eq!(point.bucket_counts.len(), point.explicit_bounds.len() + 1);
            }
            return histogram.data_points.iter().any(|point| point.count > 0);
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(signal["instrument"], instrument);
    points.iter().for_each(|point| check_attributes(signal, &point.attributes));
    points.iter().any(|point| point.value != Some(AsDouble(0.0)))
}

/// Checks that all that was received is as the registry says, and that no signal is missing.
pub(super) fn check(received: &Received) {
    let mut missing = BTreeSet::from_iter(signals().map(|signal| text(&signal["id"])));
    for resource in &received.resources {
        check_attributes(group("entity", "mesh.node"), &resource.attributes);
    }
    for metric in &received.metrics {
        let signal = group("metric", &metric.name);
        if check_metric(signal, metric) || MAY_BE_ZERO.contains(&&metric.name[..]) {
            missing.remove(text(&signal["id"]));
        }
    }
    for span in &received.spans {
        let signal = group("span", &span.name);
        check_attributes(signal, &span.attributes);
        assert_eq!(signal["span_kind"], format!("{:?}", span.kind()).to_lowercase());
        missing.remove(text(&signal["id"]));
    }
    for event in &received.log_records {
        let signal = group("event", &event.event_name);
        check_attributes(signal, &event.attributes);
        assert_eq!(signal["annotations"]["severity"], event.severity_text);
        assert!(event.severity_number().as_str_name().ends_with(&event.severity_text));
        missing.remove(text(&signal["id"]));
    }
    assert!(missing.is_empty(), "never seen: {missing:?}");
}

/// `UPDATE_EXPECTED=1` writes the table.
#[test]
fn the_documentation_lists_every_signal() {
    let mut table = "| signal | kind | attributes | meaning |\n|---|---|---|---|\n".to_owned();
    for signal in signals() {
        let (kind, name) = text(&signal["id"]).split_once('.').unwrap();
        let kind = match kind {
            "metric" => format!("{}, `{}`", text(&signal["instrument"]), text(&signal["unit"])),
            "event" => format!("event, {}", text(&signal["annotations"]["severity"])),
            other => other.into(),
        };
        let (keys, brief) = (keys(signal).join(", "), text(&signal["brief"]));
        table += &format!("| `{name}` | {kind} | {keys} | {brief} |\n");
    }
    let path = repository().join("docs/reference/telemetry.md");
    let mut page = fs::read_to_string(&path).unwrap();
    let begin = "<!-- signals -->\n";
    let place = page.find(begin).unwrap() + begin.len()..page.find("<!-- /signals -->").unwrap();
    if std::env::var_os("UPDATE_EXPECTED").is_some() {
        page.replace_range(place, &table);
        return fs::write(path, page).unwrap();
    }
    assert_eq!(page[place], table);
}
