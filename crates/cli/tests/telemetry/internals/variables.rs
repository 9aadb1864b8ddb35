//! The variables mean what the specification of OpenTelemetry says. Nothing is sent here.

use std::time::Duration;

use knhk_mesh::config_file::sections::Observability;
use knhk_mesh::config_file::{self, FlagValue};

use super::settings::Protocol::{Grpc, Http};
use super::settings::{DEFAULT_BATCHING, Otlp, Sampler, Target};

const FILE: &str = "observability: {otel_endpoint: 'file:1', trace_sample_rate: 0.5}";

/// `variables` are separated by spaces, and `_` at the start stands for `OTEL_EXPORTER_OTLP_`.
fn read(file: &str, flag: Option<&str>, variables: &str) -> (Otlp, Observability) {
    let all = variables.split_whitespace().map(|one| {
        let (name, value) = one.split_once('=').unwrap();
        let start = if name.starts_with('_') { "OTEL_EXPORTER_OTLP" } else { "" };
        (format!("{start}{name}"), value.to_owned())
    });
    let flag = flag.map(|url| FlagValue::new("observability.otel_endpoint", "--otel", url));
    let config = config_file::parse("test", file, flag.as_slice(), all.clone()).unwrap();
    (Otlp::read(&config, all), config.observability)
}

/// Where metrics, spans and events go.
fn urls(file: &str, flag: Option<&str>, variables: &str) -> [String; 3] {
    let (otlp, keys) = read(file, flag, variables);
    otlp.targets.map(|target| target.and_then(|target| target.url(&keys, "eu")).unwrap_or_default())
}

fn of_spans(file: &str, variables: &str) -> Target {
    read(file, None, variables).0.targets[1].clone().unwrap()
}

#[test]
fn a_key_counts_before_the_variables() {
    let variables = "_ENDPOINT=http://all:4318/base/ _TRACES_ENDPOINT=https://{region}.spans";
    let all =
        ["http://all:4318/base/v1/metrics", "https://eu.spans", "http://all:4318/base/v1/logs"];
    assert_eq!(urls("", None, variables), all);
    assert_eq!(urls(FILE, None, variables), ["http://file:1"; 3]);
    assert_eq!(urls(FILE, Some("https://flag"), variables), ["https://flag"; 3]);
    let own = format!("{variables} KNHK_MESH_OBSERVABILITY__OTEL_ENDPOINT=own:1");
    assert_eq!(urls(FILE, None, &own), ["http://own:1"; 3]);
    assert_eq!(urls(FILE, None, "_ENDPOINT="), ["http://file:1"; 3]);
    assert_eq!(urls(FILE, None, "_PROTOCOL=http/protobuf")[2], "http://file:1/v1/logs");
    assert_eq!(urls("", None, "_LOGS_ENDPOINT=http://a/b"), ["", "", "http://a/b"]);
}

#[test]
fn the_options_of_another_collector_are_not_used() {
    let variables = "_ENDPOINT=https://other _HEADERS=token=secret _PROTOCOL=http/protobuf";
    let target = of_spans(FILE, variables);
    assert_eq!((target.protocol, target.headers.len()), (Grpc, 0));
    assert!(read(FILE, None, variables).0.warnings()[0].0.ends_with("_ENDPOINT"));
}

#[test]
fn nothing_is_sent_unless_it_is_asked_for() {
    assert_eq!(urls("", None, "OTEL_SERVICE_NAME=a _HEADERS=a=b"), [""; 3]);
    assert_eq!(urls(FILE, Some("a:1"), "OTEL_SDK_DISABLED=TRUE"), [""; 3]);
    assert_eq!(
        urls(FILE, None, "OTEL_TRACES_EXPORTER=none"),
        ["http://file:1", "", "http://file:1"]
    );
    let usual = ["http://localhost:4318/v1/metrics", "", ""];
    assert_eq!(urls("", None, "OTEL_METRICS_EXPORTER=otlp"), usual);
}

#[test]
fn the_options_of_a_signal_replace_the_general_ones() {
    let general = "_PROTOCOL=grpc _COMPRESSION=gzip _TIMEOUT=7 _HEADERS=a=1,B=x%20y=";
    let target = of_spans(FILE, general);
    assert_eq!((target.protocol, target.gzip, target.timeout.as_millis()), (Grpc, true, 7));
    assert_eq!(target.headers["b"], "x y=");
    let own = "_TRACES_PROTOCOL=HTTP/protobuf _TRACES_COMPRESSION=none _TRACES_HEADERS=c=2";
    let target = of_spans(FILE, &format!("{general} {own} _TRACES_TIMEOUT=0"));
    assert_eq!((target.protocol, target.gzip, target.headers.len()), (Http, false, 1));
    assert!(target.timeout > Duration::from_secs(86_400));
}

#[test]
fn the_endpoint_decides_about_the_usual_protocol_and_about_tls() {
    assert_eq!(of_spans(FILE, "").protocol, Grpc);
    assert_eq!(of_spans("", "_ENDPOINT=https://a").protocol, Http);
    assert_eq!(urls("", None, "_ENDPOINT=a:4317")[0], "https://a:4317");
    assert_eq!(urls("", None, "_ENDPOINT=a:4317 _INSECURE=true")[0], "http://a:4317");
    assert_eq!(urls("", None, "_ENDPOINT=https://a:4317 _INSECURE=true")[0], "https://a:4317");
}

#[test]
fn the_sampler_the_batches_and_the_resource_follow_their_variables() {
    let sampler = |variables| {
        let Sampler { rate, follows_parent } = read("", None, variables).0.sampler;
        (rate, follows_parent)
    };
    assert_eq!(sampler(""), (0.0, true));
    assert_eq!(read(FILE, None, "OTEL_TRACES_SAMPLER=always_on").0.sampler.rate, 0.5);
    assert_eq!(sampler("OTEL_TRACES_SAMPLER=always_off"), (0.0, false));
    let ratio = "OTEL_TRACES_SAMPLER=parentbased_traceidratio OTEL_TRACES_SAMPLER_ARG=0.25";
    assert_eq!(sampler(ratio), (0.25, true));
    let own = "OTEL_TRACES_SAMPLER=always_on KNHK_MESH_OBSERVABILITY__TRACE_SAMPLE_RATE=0.1";
    assert_eq!(sampler(own), (0.1, true));
    let variables = "OTEL_METRIC_EXPORT_INTERVAL=50 OTEL_BLRP_MAX_QUEUE_SIZE=9 \
                     OTEL_SERVICE_NAME=b OTEL_RESOURCE_ATTRIBUTES=service.name=a%2C";
    let otlp = read(FILE, None, variables).0;
    let Otlp { batches, resource, .. } = &otlp;
    assert_eq!(
        (batches[0].interval.as_millis(), batches[1], batches[2].queue_capacity),
        (50, DEFAULT_BATCHING, 9)
    );
    assert_eq!(resource.iter().map(|(_, value)| &value[..]).collect::<Vec<_>>(), ["a,", "b"]);
    assert_eq!(otlp.warnings(), []);
}

#[test]
fn a_wrong_variable_is_named_without_its_value() {
    for (variable, still_exports) in [
        ("_TIMEOUT=secret", true),
        ("_PROTOCOL=secret", true),
        ("_CERTIFICATE=/secret", true),
        ("OTEL_SDK_DISABLED=secret", true),
        ("OTEL_RESOURCE_ATTRIBUTES=secret", true),
        ("OTEL_PROPAGATORS=secret", true),
        ("_HEADERS=secret", false),
        ("_HEADERS=a=secret%0A", false),
        ("_ENDPOINT=https://user:secret@a", false),
        ("_ENDPOINT=secret://a", false),
        ("_CLIENT_KEY=/secret", false),
    ] {
        let otlp =
            read(if variable.starts_with("_ENDPOINT") { "" } else { FILE }, None, variable).0;
        let [(name, why)] = otlp.warnings() else { panic!("{variable}: {:?}", otlp.warnings()) };
        assert!(name.ends_with(variable.split('=').next().unwrap()) && !why.contains("secret"));
        assert_eq!(otlp.exports(), still_exports, "{variable}");
    }
}
