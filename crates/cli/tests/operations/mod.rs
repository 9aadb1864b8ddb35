//! The guides for operators work, and the dashboards and rules in deploy/ fit the metrics.

mod chart;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

use knhk_mesh_testkit::{DETECTION_TIMEOUT, Folder, Node, Run, program, text, until_within};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::common::repository;
use crate::docs::{Detached, blocks, read, shell};

/// Two rows of the table in RECOVERY.md: a lost disk, and the loss of most of a region.
const LOSSES: &str = include_str!("losses.sh");
/// The first line of a block that no test can run begins like this.
const UNTESTED: &str = "# Needs ";

fn folder_with_deploy() -> Detached {
    let folder = Detached::new();
    let deploy = repository().join("deploy");
    program("cp").arg("-r").arg(deploy).arg(folder.root()).succeed();
    folder
}

/// Runs a script until it succeeds and prints `expected`, if that is given. It is repeated only for
/// what a busy machine causes: a timeout, a value that is not there yet, or a brief partition.
fn step(folder: &Folder, script: &str, expected: Option<&str>) {
    let file = |name| File::create(folder.path(name)).unwrap();
    let content = |name| std::fs::read_to_string(folder.path(name)).unwrap();
    let code = until_within(DETECTION_TIMEOUT, script, || {
        let mut child =
            shell(folder.root(), script).stdout(file("out")).stderr(file("err")).start();
        let code = child.wait_within(DETECTION_TIMEOUT).code();
        (!matches!(code, Some(4 | 5 | 7))).then_some(code)
    });
    assert_eq!(code, Some(0), "{script}\n{}{}", content("out"), content("err"));
    if let Some(expected) = expected {
        assert_eq!(content("out").trim_end(), expected, "{script}");
    }
}

/// Runs the commands of a block, and compares what they print with the comments below them.
fn follow(folder: &Folder, block: &str) {
    if block.contains("<<'END'") {
        return step(folder, block, None);
    }
    let mut lines = block.lines().peekable();
    while let Some(first) = lines.next() {
        let mut command = vec![first];
        while let Some(line) = lines.next_if(|line| line.starts_with(' ') || *line == "done") {
            command.push(line);
        }
        let expected = lines.next_if(|line| line.starts_with("# ")).map(|line| &line[2..]);
        step(folder, &command.join("\n").replace("|| break", "|| exit"), expected);
    }
}

fn await_output(folder: &Folder, command: &str, is_right: impl Fn(&str) -> bool) {
    until_within(DETECTION_TIMEOUT, command, || {
        is_right(&text(&shell(folder.root(), command).finish().stdout)).then_some(())
    });
}

#[test]
fn an_operator_builds_upgrades_recovers_and_examines_three_regions() {
    follow_the_guide(false);
}

#[test]
#[ignore = "needs curl: make tools-test"]
fn an_operator_examines_three_regions_with_curl() {
    follow_the_guide(true);
}

/// Follows the guide. Once the mesh runs, it tries the commands of the table of symptoms: either
/// all but those of curl, or only those, and then it stops.
fn follow_the_guide(only_curl: bool) {
    // Both tests use the same ports.
    static PORTS: Mutex<()> = Mutex::new(());
    let _ports = PORTS.lock();
    let folder = &folder_with_deploy();
    // The system does not hand these ports to other tests. Links use UDP, and metrics TCP.
    let ports = format!(":{}", 1_000 + std::process::id() % 1_000);
    let [guide, symptoms] = ["docs/OPERATIONS.md", "docs/TROUBLESHOOTING.md"]
        .map(|name| read(name).replace(":900", &ports).replace(":947", &ports));
    for section in guide.lines().filter_map(|line| line.strip_prefix("## ")) {
        for block in blocks(&guide, section).iter().filter(|block| !block.starts_with(UNTESTED)) {
            follow(folder, block);
        }
        if section == "Rotate keys" {
            LOSSES.split("\n\n").for_each(|block| follow(folder, block));
        }
        if ["Three regions on one host", "Rotate keys"].contains(&section) {
            await_output(folder, "knhk-mesh status --data-dir n1", |status| {
                status.matches(" here ").count() == 8 && status.ends_with("no problems\n")
            });
        }
        if section == "Three regions on one host" {
            await_output(folder, "knhk-mesh leaders --data-dir n1", |groups| {
                groups.matches("\n  n").count() == 4 * 3
            });
            let cells = symptoms.lines().filter_map(|row| row.strip_suffix("` |"));
            let commands = BTreeSet::from_iter(cells.filter_map(|row| row.rsplit('`').next()));
            assert!(commands.len() > 10);
            for command in commands.iter().filter(|it| it.starts_with("curl") == only_curl) {
                step(folder, &format!("KNHK_MESH_DATA_DIR=n1 {command}"), None);
            }
            if only_curl {
                return;
            }
        }
    }
}

fn yaml(file: &str) -> Value {
    serde_saphyr::from_str(&read(file)).unwrap()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The queries of all panels, as Grafana sends them if all regions and instances are selected.
fn dashboard_queries() -> Vec<String> {
    let mut queries = Vec::new();
    for name in ["global_overview", "regional_health", "edge_performance"] {
        let file = read(&format!("deploy/grafana/dashboards/{name}.json"));
        let dashboard: Value = serde_json::from_str(&file).unwrap();
        for target in items(&dashboard["panels"]).flat_map(|panel| items(&panel["targets"])) {
            let mut query = target["expr"].as_str().unwrap().replace("$__rate_interval", "1m");
            for variable in items(&dashboard["templating"]["list"]) {
                query = query.replace(&format!("${}", variable["name"].as_str().unwrap()), ".*");
            }
            assert!(!query.contains('$'), "{name} lacks a variable: {query}");
            queries.push(query);
        }
    }
    assert!(queries.len() > 30);
    queries
}

/// The names of the registry's metrics in Prometheus, each with its labels.
fn series_of_the_registry() -> BTreeMap<String, Vec<String>> {
    let plain = |name: &Value| name.as_str().unwrap().replace('.', "_");
    let registry = yaml("deploy/registry/mesh-networking-schema.yaml");
    let mut series = BTreeMap::new();
    for metric in items(&registry["groups"]).filter(|group| group["type"] == "metric") {
        let unit = match metric["unit"].as_str().unwrap() {
            "s" => "_seconds",
            "By" => "_bytes",
            "1" => "_ratio",
            unit if unit.ends_with("/s") => "_per_second",
            _ => "",
        };
        let kind = match metric["instrument"].as_str().unwrap() {
            "counter" => "_total",
            "histogram" => "_bucket",
            _ => "",
        };
        let labels = items(&metric["attributes"]).map(|attribute| plain(&attribute["ref"]));
        let labels = labels.chain(["mesh_region".to_owned()]).collect();
        series.insert(format!("{}{unit}{kind}", plain(&metric["metric_name"])), labels);
    }
    series
}

#[test]
fn dashboards_and_rules_name_only_metrics_and_labels_of_the_registry() {
    let mut series = series_of_the_registry();
    series.insert("up".into(), Vec::new());
    let file = yaml("deploy/prometheus/rules.yml");
    let rules = items(&file["groups"]).flat_map(|group| items(&group["rules"])).cloned();
    for rule in rules.chain(dashboard_queries().iter().map(|query| json!({ "expr": query }))) {
        let query = rule["expr"].as_str().unwrap();
        let words = query.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
        let (metrics, others): (Vec<_>, Vec<_>) =
            words.map(str::to_owned).partition(|word| series.contains_key(word));
        assert!(!metrics.is_empty(), "no known metric: {query}");
        for label in others.iter().filter(|word| word.contains("mesh_")) {
            assert!(metrics.iter().any(|name| series[name].contains(label)), "{label}: {query}");
        }
        if let Some(name) = rule["record"].as_str() {
            series.insert(name.into(), others);
        }
    }
}

#[test]
fn each_alert_is_tested_and_explained() {
    let (cases, guide) =
        (read("deploy/prometheus/rules_test.yml"), read("docs/reference/telemetry.md"));
    let rules = read("deploy/prometheus/rules.yml");
    for (_, alert) in rules.lines().filter_map(|line| line.split_once("- alert: ")) {
        assert!(cases.contains(&format!("alertname: {alert}\n")), "{alert} has no test");
        assert!(guide.contains(&format!("| `{alert}`")), "{alert} is not in the guide");
    }
}

#[test]
fn the_pipelines_of_the_collector_use_what_it_defines() {
    let collector = yaml("deploy/collector.yaml");
    for signal in ["metrics", "traces", "logs"] {
        for (kind, names) in collector["service"]["pipelines"][signal].as_object().unwrap() {
            for name in items(names) {
                assert!(collector[kind][name.as_str().unwrap()].is_object(), "{kind}: {name}");
            }
        }
    }
}

#[test]
fn cloudwatch_gets_gauges_for_the_sums_that_can_fall() {
    let collector = yaml("deploy/collector.yaml");
    let processors = &collector["service"]["pipelines"]["metrics"]["processors"];
    assert!(items(processors).any(|name| name == "transform/gauges"));
    // The exporter for Prometheus would rename a gauge of this unit to NAME_ratio.
    let registry = read("deploy/registry/mesh-networking-schema.yaml");
    let units = registry.split("instrument: updowncounter").skip(1).map(|it| it.lines().nth(1));
    for unit in units.map(|line| line.unwrap().trim()) {
        assert!(unit.starts_with("unit: ") && unit != "unit: \"1\"", "{unit}");
    }
}

#[test]
fn the_command_of_the_image_runs_without_an_invitation_and_warns_of_loopback() {
    let image = read("deploy/Containerfile");
    let line = image.lines().find_map(|line| line.strip_prefix("CMD ")).unwrap();
    let words: Vec<&str> = serde_json::from_str(line).unwrap();
    let folder = Folder::new();
    let node = Node::start(&folder.path("node"), words.strip_prefix(&["run"]).unwrap());
    let warning = node.logged("this node listens only inside its container");
    assert!(warning["help"].as_str().unwrap().contains("KNHK_MESH_INVITATION"), "{warning}");
    node.tell(&["set", "key", "value"]);
}

#[test]
#[ignore = "needs promtool: make tools-test"]
fn promtool_accepts_the_rules_and_the_queries_of_the_dashboards() {
    let folder = folder_with_deploy();
    follow(&folder, &blocks(&read("docs/reference/telemetry.md"), "Alerts").concat());
    let rule = |(i, query)| json!({ "record": format!("query_{i}"), "expr": query });
    let rules = Vec::from_iter(dashboard_queries().into_iter().enumerate().map(rule));
    let file = json!({ "groups": [{ "name": "dashboards", "rules": rules }] });
    folder.write("queries.yml", &file.to_string());
    step(&folder, "promtool check rules queries.yml", None);
}

#[test]
#[ignore = "needs prometheus and promtool: make tools-test"]
fn prometheus_scrapes_dev_and_notices_a_partition() {
    program("prometheus").arg("--version").succeed();
    program("promtool").arg("--version").succeed();
    let folder = folder_with_deploy();
    let port = 30_000 + std::process::id() % 1_000 * 2;
    let (web, metrics) = (format!(":{port}"), format!(":{}", port + 1));
    let adapted = |file| read(file).replace(":9091", &web).replace(":9464", &metrics);
    for file in ["deploy/prometheus/prometheus.yml", "deploy/prometheus/targets.yml"] {
        folder.write(file, &adapted(file).replace("10s", "1s"));
    }
    let block = blocks(&adapted("docs/OBSERVABILITY.md"), "Prometheus").concat();
    let _programs = Vec::from_iter(block.lines().map(|line| {
        let command = format!("exec {}", line.strip_suffix(" &").unwrap());
        shell(folder.root(), &command).start()
    }));
    let await_series = |count: usize, query: &str| {
        let command = format!("sleep 0.3; promtool query instant http://127.0.0.1{web} '{query}'");
        await_output(&folder, &command, |series| series.matches("=>").count() == count);
    };
    await_series(3, r#"region:mesh_nodes:sum{mesh_partition_status="healthy"} == 3"#);
    await_series(3, "sum by (mesh_region) (rate(mesh_bandwidth_sent_bytes_total[1m])) > 0");
    await_series(1, "histogram_quantile(0.5, sum by (le) (mesh_peer_latency_seconds_bucket)) > 0");
    // `dev` exports metrics before it opens its socket.
    await_output(&folder, "knhk-mesh chaos show", |faults| !faults.is_empty());
    step(&folder, "knhk-mesh chaos partition 8", None);
    await_series(1, r#"ALERTS{alertname="MeshPartitioned"}"#);
}
