//! What is exported conforms to the registry, and a bad collector only loses telemetry.

mod backlog;
mod collector;
mod components;
mod delivery;
mod internals;
mod program_spans;
mod registry;
mod secured;
mod traces;

use std::collections::HashMap;
use std::io::{Write, read_to_string};
use std::net::TcpStream;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::config::{Config, Detect};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Agent, Mesh, config_file};
use knhk_mesh_telemetry::{Otlp, Telemetry, exercise};
use knhk_mesh_testkit::{
    Folder, Node, Run, TIMEOUT, command, on_loopback, over, until, virtual_clock,
};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use collector::{Collector, Mode};

async fn start(collector: &Collector, keys: &str, variables: &[(&str, &str)]) -> Arc<Telemetry> {
    let file = format!("observability: {{otel_endpoint: '{}', {keys}}}", collector.url);
    let config = config_file::parse("test", &file, &[], []).unwrap();
    let otlp = Otlp::read(&config, variables.iter().map(|(a, b)| ((*a).into(), (*b).into())));
    Telemetry::start_with(config.observability, config.topology, otlp).await.unwrap()
}

/// The sum of the series whose lines contain `part`.
fn sum(page: &str, part: &str) -> f64 {
    let lines = page.lines().filter(|line| line.starts_with("mesh_") && line.contains(part));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

#[test]
fn a_real_mesh_emits_the_signals_of_the_registry() {
    let (collector, _runtime) = Collector::start();
    let folder = Folder::new();
    let mut dev = command();
    dev.args(["dev", "--agents", "10", "--otel", &collector.url, "--exercise", "--for", "3m"]);
    let mut dev = dev.env("XDG_RUNTIME_DIR", folder.root()).stdout(Stdio::piped()).start();
    assert!(dev.stdout().line_with("staged a liar").ends_with("staged a liar"));
    // The nodes pass their counters on once a second.
    std::thread::sleep(Duration::from_secs(3));
    dev.signal(Signal::INT);
    dev.wait();
    registry::check(&collector.received.lock());
}

/// Waits for an export with the metrics that are zero again after an exercise.
fn await_metrics_of_exercise(collector: &Collector) {
    let before = collector.received.lock().metrics.len();
    for name in ["mesh.health.problems", "mesh.server.up", "mesh.telemetry.collector.up"] {
        until(name, || {
            let received = collector.received.lock();
            received.metrics[before..].iter().any(|it| it.name == name).then_some(())
        });
    }
}

#[test]
fn a_simulated_mesh_emits_them_too_and_traces_lead_from_node_to_node() {
    let (collector, runtime) = Collector::start();
    let keys = "trace_sample_rate: 0.05, metrics_interval_sec: 1, aggregation: true";
    let telemetry = runtime.block_on(start(&collector, keys, &[]));
    let paused = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let _agents = paused.block_on(async {
        let network = Network::in_memory(1);
        network.set_one_way(|a, b, _| Duration::from_millis(if a % 3 == b % 3 { 1 } else { 40 }));
        let clock = virtual_clock();
        let mut nodes: Vec<Mesh> = Vec::new();
        for i in 0..10 {
            let node = over(&network, i as u64)
                .configure(|all| *all = Config { detect: Detect::Fast, ..Config::default() })
                .name(format!("node-{i}"))
                .region(["a", "b", "c"][i % 3])
                .clock(clock.clone())
                .seeds(if i < 9 { nodes.first().map(Mesh::local_addr) } else { None });
            nodes.push(node.join().await.unwrap());
            telemetry.observe(&nodes[i]).await.unwrap();
        }
        let guest = nodes.pop().unwrap();
        let agents = Vec::from_iter(nodes.iter().map(|n| n.attach(Agent::new("a", &[])).unwrap()));
        agents.iter().for_each(|agent| agent.report("tasks", 2).unwrap());
        nodes[0].init_leaders(None).await.unwrap();
        sleep(Duration::from_secs(8)).await;
        assert_eq!(sum(&telemetry.metrics(), "\"tasks\""), 18.0, "each agent counts once");
        // The export runs in real time, which may be too short for one during the exercise.
        let await_export = |stage: &str| {
            if stage == "a liar" {
                await_metrics_of_exercise(&collector);
            }
        };
        let staged = exercise::run(&nodes, &guest, &network, await_export);
        timeout(Duration::from_secs(60), staged).await.unwrap().unwrap();
        sleep(Duration::from_secs(3)).await;
        assert_eq!(sum(&telemetry.metrics(), "mesh_nodes{"), 9.0, "the guest has left");
        agents
    });
    runtime.block_on(telemetry.stop());
    let received = collector.received.lock();
    registry::check(&received);
    let by_id: HashMap<_, _> = received.spans.iter().map(|span| (&span.span_id, span)).collect();
    let mut forwarded = 0;
    for span in received.spans.iter().filter(|span| span.name == "mesh.message.receive") {
        let parent = by_id[&span.parent_span_id];
        assert_eq!(parent.trace_id, span.trace_id);
        assert_eq!(parent.attributes[0].value, span.attributes[1].value, "its node is the peer");
        forwarded += usize::from(parent.name == span.name);
    }
    assert!(forwarded > 0);

    // Three nodes share each resource, and still each span names its own.
    let mut names = HashMap::new();
    let mut statuses = HashMap::new();
    for span in &received.spans {
        let [id, name] = ["mesh.node.id", "mesh.node.name"]
            .map(|key| collector::attribute(&span.attributes, key));
        assert_eq!(*names.entry(name).or_insert_with(|| id.clone()), id);
        if span.name == "mesh.partition.detection" {
            let status = collector::attribute(&span.attributes, "mesh.partition.status");
            let before = statuses.insert(id, status.clone());
            assert_ne!(before.as_deref().unwrap_or("healthy"), status);
        }
    }
    assert!(names.len() >= 9 && names.contains_key("node-8"), "{names:?}");
}

#[test]
fn a_collector_that_hangs_holds_up_no_writer_and_each_lost_span_is_counted() {
    const MESSAGES: f64 = 20_000.0;
    let (collector, runtime) = Collector::start();
    collector.received.lock().mode = Mode::Hangs;
    let variables = [("OTEL_EXPORTER_OTLP_TIMEOUT", "3000")];
    let telemetry = runtime.block_on(start(&collector, "trace_sample_rate: 1", &variables));
    runtime.block_on(async {
        let node = on_loopback().join().await.unwrap();
        telemetry.observe(&node).await.unwrap();
        for _ in 0..MESSAGES as usize {
            node.publish("topic", "text").await.unwrap();
        }
    });
    let dropped = || sum(&telemetry.metrics(), "\"spans\"");
    assert!(
        dropped() >= MESSAGES - 8_192.0 - 512.0,
        "the queue waits, and one request is being sent"
    );
    until("an export timed out", || (sum(&telemetry.metrics(), "\"metrics\"") > 0.0).then_some(()));
    collector.received.lock().mode = Mode::Works;
    until("it is back", || (sum(&telemetry.metrics(), "collector_up") == 1.0).then_some(()));
    let arrived = || collector.received.lock().spans.len() as f64;
    until("each span arrived or was counted", || (arrived() + dropped() >= MESSAGES).then_some(()));
    assert!(arrived() >= 8_192.0, "those that waited were not lost");
}

#[test]
fn a_node_serves_metrics_and_dashboards_and_logs_the_state_of_its_collector() {
    let (collector, _runtime) = Collector::start();
    collector.received.lock().mode = Mode::Refuses;
    let address = format!("127.0.0.1:{}", crate::common::free_port());
    let folder = Folder::new();
    let mut run = command();
    run.env("KNHK_MESH_OBSERVABILITY__DASHBOARDS", "global_overview");
    run.env("KNHK_MESH_OBSERVABILITY__METRICS_INTERVAL_SEC", "1");
    let flags = ["--otel", &collector.url, "--metrics", &address];
    let node = Node::start_with(folder.root(), &flags, &mut run);
    let get = |path: &str| {
        let mut stream = TcpStream::connect(&address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\n\r\n").unwrap();
        read_to_string(stream).unwrap()
    };
    let line = node.logged("collector not reached");
    assert!(line["why"].as_str().unwrap().contains("too busy"), "{line}");
    assert!(get("/metrics").contains("mesh_telemetry_collector_up{mesh_region=\"local\"} 0"));
    collector.received.lock().mode = Mode::Works;
    node.logged("collector reached again");
    assert!(get("/dashboards/global_overview.json").contains("\"panels\""));
    assert!(get("/dashboards/regional_health.json").starts_with("HTTP/1.1 404"));
}

#[test]
fn nodes_add_up_and_many_regions_share_their_histograms() {
    let page_of =
        |regions| knhk_mesh_telemetry::exercise::sample_page(regions, "\"\n", &[0.5, 2.0]);
    let page = page_of(1);
    for line in [
        r#"mesh_gossip_lag_seconds{mesh_region="a"} 2"#,
        r#"mesh_disk_usage_bytes{mesh_region="a"} 2.5"#,
        r#"_bucket{mesh_region="a",mesh_peer_region="\"\n",le="0.5"} 1"#,
        r#"le="+Inf"} 2"#,
    ] {
        assert!(page.contains(&format!("{line}\n")), "{line} in {page}");
    }
    let page = page_of(200);
    assert!(page.contains(r#"_count{mesh_region="all",mesh_peer_region="\"\n"} 400"#));
}
