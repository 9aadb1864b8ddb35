//! Each key changes the settings of a node. A new key needs a line here.

use std::collections::BTreeSet;
use std::time::Duration;

use knhk_mesh::config_file::{NodeConfig, Origin, keys};

use super::{TOPOLOGIES, right, shipped, wrong};

/// The settings that a node gets from `config`, without the random ones.
fn started_with(config: &NodeConfig) -> String {
    let binds: Vec<_> = config.bind_candidates().collect();
    format!("{:?} {binds:?} {:?}", config.builder().unwrap(), config.check_runnable())
}

/// A key and two files that differ in it only.
type Pair = (&'static str, String, String);

fn one(key: &'static str, a: &str, b: &str) -> Pair {
    (key, format!("{a}\n"), format!("{b}\n"))
}

fn pairs() -> Vec<Pair> {
    [of_the_shape(), of_regions(), of_links(), of_members(), of_leaders(), of_levels()].concat()
}

fn of_the_shape() -> Vec<Pair> {
    let multi = "topology: multi_region_leaders\nregions: [{name: a}, {name: b}]\n";
    let levels = "topology: hierarchical\n";
    vec![
        one("topology", "topology: flat_mesh", &format!("topology: {}", "hierarchical")),
        one("agent_count", "agent_count: 10", "agent_count: 1000000"),
        one("regions[].name", "regions: [{name: a}]", "regions: [{name: b}]"),
        one("gossip.fanout", "gossip: {fanout: 3}", "gossip: {fanout: 13}"),
        one("gossip.interval_ms", "gossip: {interval_ms: 100}", "gossip: {interval_ms: 50}"),
        one("gossip.strategy", "gossip: {strategy: random}", "gossip: {strategy: latency}"),
        one("partition.mode", "partition: {mode: available}", "partition: {mode: read_only}"),
        one("partition.detect", "partition: {detect: fast}", "partition: {detect: thrifty}"),
        one(
            "gossip.convergence_threshold",
            "gossip: {convergence_threshold: 0.5}",
            "gossip: {convergence_threshold: 1}",
        ),
        one(
            "gossip.intra_region.fanout",
            &format!("{multi}gossip: {{intra_region: {{fanout: 3}}}}"),
            &format!("{multi}gossip: {{intra_region: {{fanout: 4}}}}"),
        ),
        one(
            "gossip.intra_region.interval_ms",
            &format!("{multi}gossip: {{intra_region: {{interval_ms: 30}}}}"),
            &format!("{multi}gossip: {{intra_region: {{interval_ms: 40}}}}"),
        ),
        one(
            "gossip.edge_to_edge",
            &format!("{levels}gossip: {{edge_to_edge: 3}}"),
            &format!("{levels}gossip: {{edge_to_edge: 4}}"),
        ),
        one(
            "gossip.intervals.edge_ms",
            &format!("{levels}gossip: {{intervals: {{edge_ms: 30}}}}"),
            &format!("{levels}gossip: {{intervals: {{edge_ms: 40}}}}"),
        ),
    ]
}

fn of_regions() -> Vec<Pair> {
    let multi = "topology: multi_region_leaders\nregions: [{name: a}, {name: b}]\n";
    let with = |key, line: &str| one(key, multi, &format!("{multi}{line}"));
    vec![
        with("gossip.inter_region.fanout", "gossip: {inter_region: {fanout: 4}}"),
        with("gossip.inter_region.interval_ms", "gossip: {inter_region: {interval_ms: 40}}"),
        with("bootstrap.seeds_per_region", "bootstrap: {seeds_per_region: 2}"),
        with("bootstrap.global_seeds", "bootstrap: {global_seeds: ['a:1']}"),
    ]
}

fn of_levels() -> Vec<Pair> {
    let levels = "topology: hierarchical\n";
    let with = |(key, value): (&'static str, &str)| {
        let nested = key.replace('.', ": {");
        let ends = "}".repeat(key.matches('.').count());
        one(key, levels, &format!("{levels}{nested}: {value}{ends}"))
    };
    let values = [
        ("gossip.edge_to_aggregator", "3"),
        ("gossip.aggregator_to_coordinator", "5"),
        ("gossip.intervals.aggregator_ms", "200"),
        ("gossip.intervals.global_ms", "200"),
        ("bootstrap.global_coordinators", "['a:1']"),
        ("hierarchy.level1_global.regions", "1"),
        ("hierarchy.level2_regional.aggregators_per_region", "3"),
        ("node.level", "aggregator"),
        ("node.parent", "'a:1'"),
    ];
    let edges = |nodes: u32, agents: u32| {
        let edge = format!("edge_nodes_per_aggregator: {nodes}, agents_per_edge: {agents}");
        format!("{levels}agent_count: 1000000\nhierarchy: {{level3_edge: {{{edge}}}}}")
    };
    let key = "hierarchy.level3_edge.agents_per_edge";
    values.map(with).into_iter().chain([one(key, &edges(10, 2_000), &edges(1_000, 20))]).collect()
}

fn of_leaders() -> Vec<Pair> {
    let count = |count: u8| format!("regions: [{{name: a, leader_count: {count}}}]");
    vec![
        one("regions[].leader_count", &count(3), &count(5)),
        one("leaders.heartbeat_ms", "leaders: {}", "leaders: {heartbeat_ms: 50}"),
        one("leaders.failover_timeout_ms", "leaders: {}", "leaders: {failover_timeout_ms: 2000}"),
    ]
}

fn of_links() -> Vec<Pair> {
    let tcp = "network: {transport: TCP}";
    vec![
        one("network.transport", "network: {transport: QUIC}", tcp),
        one("network.port", "network: {port: 9000}", "network: {port: 9001}"),
        one("network.port_range", "network: {port_range: 1-9}", "network: {port_range: 1-8}"),
        one(
            "network.cert_rotation_hours",
            "network: {cert_rotation_hours: 24}",
            "network: {cert_rotation_hours: 2}",
        ),
        one(
            "network.global_accelerator",
            "network: {global_accelerator: false}",
            "network: {global_accelerator: true}",
        ),
        one("network.compression", "network: {compression: zstd}", "network: {compression: none}"),
        one("network.batching", "network: {batching: true}", "network: {batching: false}"),
        one("network.batch_size", "network: {batch_size: 8}", "network: {batch_size: 9}"),
        one("network.zero_rtt", "network: {zero_rtt: true}", "network: {zero_rtt: false}"),
        one("network.insecure", "network: {insecure: false}", "network: {insecure: true}"),
        one(
            "bootstrap.seeds",
            "bootstrap: {seeds: ['a:1']}",
            "bootstrap: {seeds: ['127.0.0.1:1']}",
        ),
    ]
}

fn of_members() -> Vec<Pair> {
    let key = "a".repeat(52);
    let ca = |roots: &str, own: &str| {
        let mesh = format!("admission: ca, admission_key: {key}, ca_file: {roots}");
        format!("mesh: {{{mesh}}}\nnode: {{certificate: {own}}}")
    };
    vec![
        one(
            "security.rate_limit_per_peer",
            "security: {rate_limit_per_peer: 5}",
            "security: {rate_limit_per_peer: 6}",
        ),
        one(
            "security.byzantine_threshold",
            "security: {byzantine_threshold: 0.5}",
            "security: {byzantine_threshold: 0.6}",
        ),
        one("security.encryption", "topology: flat_mesh", "security: {encryption: AES-256-GCM}"),
        one(
            "security.key_rotation_hours",
            "security: {key_rotation_hours: 24}",
            "security: {key_rotation_hours: 3}",
        ),
        one("mesh.name", "mesh: {name: a}", "mesh: {name: b}"),
        one("mesh.admission", "mesh: {admission: open}", "mesh: {admission: pass}"),
        one(
            "mesh.admission_key",
            "mesh: {name: default}",
            &format!("mesh: {{admission_key: {key}}}"),
        ),
        one("always_on", "always_on: false", "always_on: true"),
        one("small_room", "small_room: false", "small_room: true"),
        one("node.name", "node: {name: a}", "node: {name: b}"),
        one("node.region", "node: {region: a}", "node: {region: b}"),
        one("node.zone", "node: {zone: a}", "node: {zone: b}"),
        one("node.bind", "node: {bind: '127.0.0.1:1'}", "node: {bind: '127.0.0.1:2'}"),
        one(
            "node.advertise",
            "node: {advertise: ['192.0.2.1:1']}",
            "node: {advertise: ['192.0.2.1:2']}",
        ),
        one("node.advertise", "node: {advertise: [a]}", "node: {advertise: [b]}"),
        one("reach.relay", "reach: {relay: true}", "reach: {relay: false}"),
        one("reach.relay_budget", "reach: {relay_budget: 40000}", "reach: {relay_budget: 50000}"),
        one("reach.use_relays", "reach: {use_relays: true}", "reach: {use_relays: false}"),
        one("reach.tcp", "reach: {tcp: true}", "reach: {tcp: false}"),
        one("reach.tcp_port", "reach: {tcp_port: 0}", "reach: {tcp_port: 443}"),
        one(
            "storage.file_quota_mib",
            "storage: {file_quota_mib: 1}",
            "storage: {file_quota_mib: 2}",
        ),
        one("reach.via", "reach: {via: [a]}", "reach: {via: ['a:1']}"),
        one("node.data_dir", "node: {data_dir: /a}", "node: {data_dir: /b}"),
        one("mesh.ca_file", &ca("/a", "/c"), &ca("/b", "/c")),
        one("node.certificate", &ca("/a", "/c"), &ca("/a", "/d")),
    ]
}

/// Keys that only label something, size `dev`, cause a refusal, or concern files or the command
/// line. Other tests cover them.
const BY_REFUSAL: [&str; 20] = [
    "invitation_file",
    "secret_file",
    "probes",
    "http.port",
    "http.token_file",
    "control_socket",
    "extends",
    "log",
    "hierarchy.levels",
    "hierarchy.level1_global.coordinators",
    "hierarchy.level2_regional.agents_per_aggregator",
    "hierarchy.level3_edge.edge_nodes_per_aggregator",
    "leaders.election",
    "regions[].location",
    "regions[].zones",
    "regions[].agents",
    "network.tls",
    "security.mtls",
    "security.signature_algo",
    "node.identity",
];

#[test]
fn changing_a_key_changes_what_the_node_is_started_with() {
    for (key, a, b) in pairs() {
        let a = right(&a);
        let b = right(&b);
        assert_ne!(started_with(&a), started_with(&b), "{key}");
        assert_eq!(started_with(&a), started_with(&a), "{key}");
    }
}

#[test]
fn every_key_has_an_effect() {
    let tested: BTreeSet<&str> = pairs().iter().map(|(key, ..)| *key).chain(BY_REFUSAL).collect();
    for key in keys::all() {
        // The tests of the command line cover the export of telemetry.
        let is_tested =
            tested.contains(key.path.as_str()) || key.path.starts_with("observability.");
        // Those of the command line also cover backups in object storage.
        assert!(is_tested || key.path.starts_with("backup."), "{}", key.path);
    }
}

#[test]
fn each_key_of_the_four_files_has_an_effect_or_is_said_to_describe() {
    let effective = BTreeSet::from_iter(pairs().iter().map(|(key, ..)| *key));
    for name in TOPOLOGIES {
        let config = right(&shipped(name));
        let notes = config.notes();
        let has_collector = config.observability.collectors().next().is_some();
        // The tests of the command line show what these do to the export.
        let exported =
            ["otel_endpoint", "otel_endpoints", "trace_sample_rate", "metrics_interval_sec"];
        let given =
            Vec::from_iter(config.rows().into_iter().filter(|it| it.origin != Origin::Default));
        assert!(given.len() > 10, "{name}");
        for row in given {
            let key = row.key.path.as_str();
            let is_exported =
                key.strip_prefix("observability.").is_some_and(|it| exported.contains(&it));
            let has_effect = effective.contains(key) || (is_exported && has_collector);
            let mut own = notes.iter().filter(|note| note.path.as_ref() == Some(&row.path));
            let describes = own.any(|note| note.message.starts_with("only describes: "));
            // Its one effect is that `run` demands an advertised address.
            let is_both = key == "network.global_accelerator" && describes;
            assert!(has_effect != describes || is_both, "{name}: {}", row.path);
        }
    }
    let used = "observability: {otel_endpoint: 'a:1', metrics_bind: '127.0.0.1:1', \
                aggregation: true, trace_sample_rate: 1, dashboards: [global_overview]}";
    assert_eq!(right(used).notes(), []);
}

#[test]
fn each_region_gets_its_collector_and_unusable_addresses_are_refused() {
    let of_eu = |keys| right(&format!("observability: {{{keys}}}")).observability.collector("eu");
    assert_eq!(of_eu("otel_endpoint: 'otel.{region}:1'").unwrap(), "otel.eu:1");
    assert_eq!(of_eu("otel_endpoints: [{us: 'a:1'}, {eu: 'b:1'}]").unwrap(), "b:1");
    assert_eq!(of_eu("otel_endpoints: [{us: 'a:1'}]"), None);
    assert_eq!(of_eu("otel_endpoint: 'https://a/otlp'").unwrap(), "https://a/otlp");
    for keys in [
        "otel_endpoint: 'a:1', otel_collector_per_region: true",
        "otel_endpoint: 'ftp://a:1'",
        "otel_endpoint: 'a'",
        "otel_endpoint: 'https://a/?token=b'",
        "otel_endpoint: 'http://user:secret@a:1'",
        "metrics_bind: '0.0.0.0:1'",
        "dashboards: [other]",
    ] {
        assert_eq!(wrong(&format!("observability: {{{keys}}}")).list.len(), 1, "{keys}");
    }
}

#[test]
fn zones_and_agents_of_regions_bound_what_a_node_may_be() {
    let file = |zones: &str, agents: &str| {
        format!(
            "agent_count: 10-100\nregions:\n  - name: a\n    zones: [{zones}]\n    \
             agents: {agents}\n    location: x\nnode:\n  zone: z1\n"
        )
    };
    right(&file("z1, z2", "50"));
    assert_eq!(wrong(&file("z2", "50")).list.len(), 1);
    assert_eq!(wrong(&file("z1", "500")).list.len(), 1);
}

#[test]
fn the_key_of_the_node_is_the_one_of_its_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a.key");
    let file = format!("node:\n  identity: {}\n", path.display());
    assert!(right(&file).builder().is_err(), "a key that is not there is not made up");
    knhk_mesh::key_file::load_or_create(&path).unwrap();
    assert!(format!("{:?}", right(&file).builder().unwrap()).contains("a.key"));
}

/// Starts two nodes from two files. Returns whether a write of one reaches the other in time.
async fn meet(first: &str, second: &str, timeout_ms: u64) -> bool {
    let node = |file| {
        let key = knhk_mesh::admission::UserKey::of_process().unwrap();
        right(file).builder().unwrap().user_key(key).bind(([127, 0, 0, 1], 0)).random_seed(7)
    };
    let ada = node(first).join().await.unwrap();
    let bob = node(second).seed(ada.local_addr()).join().await.unwrap();
    let mut watch = bob.watch("key").await.unwrap();
    ada.set("key", "value").await.unwrap();
    let heard = tokio::time::timeout(Duration::from_millis(timeout_ms), watch.next()).await;
    ada.close().await;
    bob.close().await;
    heard.is_ok()
}

#[tokio::test]
async fn suites_compression_and_rates_let_nodes_meet_and_meshes_do_not_mix() {
    let strict = "security:\n  encryption: AES-256-GCM\n  rate_limit_per_peer: 200\n\
                  network:\n  compression: none\n  batching: false\n  cert_rotation_hours: 1\n";
    assert!(meet(strict, "topology: flat_mesh\n", 60_000).await);
    assert!(meet(strict, strict, 60_000).await);
    let tcp = "network:\n  transport: TCP\n";
    assert!(meet(tcp, tcp, 60_000).await);
    assert!(!meet("mesh:\n  name: a\n", "mesh:\n  name: b\n", 500).await);
}
