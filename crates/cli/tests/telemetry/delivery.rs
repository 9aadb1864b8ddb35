//! The binary reaches a collector as the `OTEL_*` variables say, by both protocols.

use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use knhk_mesh_testkit::{Folder, Node, Run, text, until};

use super::collector::{Mode, attribute};
use super::secured::{PROTOCOLS, Secured, TOKEN};

fn by_both_protocols(test: impl Fn(&Secured) + Sync) {
    scope(|threads| {
        for protocol in PROTOCOLS {
            let test = &test;
            threads.spawn(move || test(&Secured::new(protocol)));
        }
    });
}

#[test]
fn all_signals_arrive_over_tls_with_a_token_and_an_outage_of_ten_seconds_loses_none() {
    by_both_protocols(|secured| {
        let listening = secured.listen();
        let collector = &secured.collector;
        let mut run = secured.command();
        run.env("OTEL_SERVICE_NAME", "fleet").env("OTEL_RESOURCE_ATTRIBUTES", "team=a%20b");
        let node = Node::start_with(&secured.folder.path("node"), &["--name", "ada"], &mut run);
        let own = node.json(&["status"])["node"].clone();
        let mut guests = Vec::new();
        let mut cause_an_event_and_a_span = || {
            let folder = secured.folder.path(&format!("guest-{}", guests.len()));
            let guest = Node::start(&folder, &["--seeds", &node.address]);
            let id = guest.json(&["status"])["node"].clone();
            while node.logged("mesh.peer.registered")["mesh.peer.id"] != id {}
            guests.push(id);
            let parent = format!("00-{:032x}-{:016x}-01", guests.len(), 7);
            let sent = node.command(&["send", "ada", "hello"]).env("TRACEPARENT", parent).finish();
            assert!(sent.status.success());
            guest
        };
        let seen = || {
            let received = collector.received.lock();
            let events = received.log_records.iter();
            let joined = events.filter(|it| it.event_name == "mesh.peer.registered");
            let peers = joined.map(|it| attribute(&it.attributes, "mesh.peer.id"));
            let peers = Vec::from_iter(peers.filter(|peer| own != **peer));
            let spans = received.spans.iter().filter(|span| span.name == "mesh.mail.send");
            (peers, Vec::from_iter(spans.map(|span| span.trace_id[15])), received.metrics.len())
        };
        let mut running = vec![cause_an_event_and_a_span()];
        until("all signals", || {
            matches!(seen(), (a, b, 1..) if a.len() + b.len() == 2).then_some(())
        });

        drop(listening);
        let back_at = Instant::now() + Duration::from_secs(10);
        running.extend((0..3).map(|_| {
            sleep(Duration::from_secs(2));
            cause_an_event_and_a_span()
        }));
        sleep(back_at.saturating_duration_since(Instant::now()));
        assert_eq!(seen().0.len(), 1);
        let _listening = secured.listen();
        let (mut peers, mut traces, _) = until("all that happened meanwhile", || {
            Some(seen())
                .filter(|(a, b, _)| a.last().is_some_and(|it| guests[3] == **it) && b.contains(&4))
        });
        // The last request before the outage may have lost its answer.
        peers.dedup();
        traces.dedup();
        assert_eq!(guests, peers);
        assert_eq!(traces, [1, 2, 3, 4]);
        for resource in &collector.received.lock().resources {
            let values = ["service.name", "team"].map(|key| attribute(&resource.attributes, key));
            assert_eq!(values, ["fleet", "a b"]);
        }
    });
}

#[test]
fn a_busy_collector_gets_a_request_again_and_a_refused_token_is_not_logged() {
    by_both_protocols(|secured| {
        let _listening = secured.listen();
        let collector = &secured.collector;
        collector.received.lock().mode = Mode::Refuses;
        let mut run = secured.command();
        run.env("OTEL_METRICS_EXPORTER", "none").env("OTEL_LOGS_EXPORTER", "none");
        let node = Node::start_with(&secured.folder.path("node"), &[], &mut run);
        let write = |trace: u8| {
            let parent = format!("00-{trace:032x}-{:016x}-01", 7);
            let written = node.command(&["set", "a", "b"]).env("TRACEPARENT", parent).finish();
            assert!(written.status.success());
        };
        let why = || node.logged("collector not reached")["why"].as_str().unwrap().to_owned();
        write(1);
        assert!(why().ends_with("too busy"));
        collector.received.lock().mode = Mode::Works;
        node.logged("collector reached again");

        let token = collector.received.lock().token.replace("another".into());
        write(2);
        let why = why();
        assert!(why.ends_with("*** *** is not valid") && !why.contains(TOKEN), "{why}");
        collector.received.lock().token = token;
        write(3);
        node.logged("collector reached again");
        let received = collector.received.lock();
        assert_eq!(Vec::from_iter(received.spans.iter().map(|span| span.trace_id[15])), [1, 3]);
        assert!(received.metrics.is_empty());
    });
}

#[test]
fn a_receiver_of_traces_only_counts_as_reached_and_a_wrong_url_does_not() {
    let secured = Secured::new("http/protobuf");
    let _listening = secured.listen();
    let collector = &secured.collector;
    collector.received.lock().missing_paths = vec!["/v1/metrics", "/v1/logs", "/v1/traces"];
    let command = || {
        let mut run = secured.command();
        run.env("OTEL_METRIC_EXPORT_INTERVAL", "200").env("OTEL_LOGS_EXPORTER", "none");
        run
    };
    // A refused batch of spans would count as a failure until the next one, or for a minute.
    let mut without_spans = command();
    without_spans.env("OTEL_TRACES_EXPORTER", "none");
    let node = Node::start_with(&secured.folder.path("node"), &[], &mut without_spans);
    assert!(node.logged("collector not reached")["why"].as_str().unwrap().contains("404"));
    collector.received.lock().missing_paths.pop();
    node.logged("collector reached again");
    // The first node may have logged its warning before that line.
    let other = Node::start_with(&secured.folder.path("other"), &[], &mut command());
    let warning = other.logged("the collector does not take a signal");
    assert!(warning["help"].as_str().unwrap().contains("OTEL_METRICS_EXPORTER=none"));
}

#[test]
fn a_collector_with_a_certificate_of_another_authority_gets_nothing() {
    by_both_protocols(|secured| {
        let _listening = secured.listen();
        let other = Secured::new("grpc");
        let mut run = secured.command();
        run.env("OTEL_EXPORTER_OTLP_CERTIFICATE", other.folder.at("ca.crt"));
        let node = Node::start_with(&secured.folder.path("node"), &[], &mut run);
        let line = node.logged("collector not reached");
        assert!(line["why"].as_str().unwrap().contains("certificate"), "{line}");
        assert!(secured.collector.received.lock().resources.is_empty());
    });
}

#[test]
fn a_wrong_variable_is_told_and_no_file_or_output_has_the_headers() {
    let secured = Secured::new("grpc");
    let folder = Folder::new();
    let command = || {
        let mut command = secured.command();
        command.env("OTEL_EXPORTER_OTLP_TIMEOUT", "5s");
        command
    };
    let file = folder.write("mesh.yaml", "topology: flat_mesh\n");
    let checked = text(&command().args(["config", "check", &file]).finish().stdout);
    assert!(checked.contains("note: OTEL_EXPORTER_OTLP_TIMEOUT: it is ignored"), "{checked}");
    let node = Node::start_with(&folder.path("node"), &[], &mut command());
    assert_eq!(node.logged("a variable of OpenTelemetry")["name"], "OTEL_EXPORTER_OTLP_TIMEOUT");
    let files = std::fs::read_dir(&node.data).unwrap().map(|entry| entry.unwrap().path());
    let stored = Vec::from_iter(files.flat_map(|file| std::fs::read(file).unwrap_or_default()));
    let stored = String::from_utf8_lossy(&stored);
    assert!(stored.contains(&secured.collector.url), "a service keeps the other variables");
    assert!(!stored.contains(TOKEN) && !checked.contains(TOKEN));
}
