//! The measurements of `docs/internals/specification.md`, at small sizes.
#![allow(clippy::print_stdout, reason = "figures for whoever runs it with --nocapture")]

#[path = "../examples/scale/claims.rs"]
mod claims;
#[path = "../examples/scale/fleet.rs"]
mod fleet;
#[path = "../examples/scale/writes.rs"]
mod writes;

use std::time::Duration;

use clap::Parser;
use knhk_mesh_testkit::{Folder, json, sized, text};

use crate::common::{repository, run};

#[tokio::test(start_paused = true)]
async fn many_nodes_at_once_join_claim_work_and_reach_one_node() {
    // The third founder is the 21st node.
    let options = fleet::Fleet::parse_from(["fleet", sized("21", "110")]);
    let figures = fleet::run(&options, &|_| ()).await;
    assert!(
        figures.joined <= Duration::from_secs(30) && figures.links > sized(19, 96),
        "{figures:?}"
    );
}

/// `FLEET` replaces the size, as in `FLEET="200 --writes 200"`.
#[tokio::test(start_paused = true)]
async fn writes_reach_three_regions_in_time_with_loss_and_a_killed_leader() {
    let usual = sized("21 --writes 20", "45 --writes 200");
    let size = std::env::var("FLEET").unwrap_or_else(|_| usual.into());
    let line = format!("fleet {size} --regions 3 --loss-percent 1 --kill-leader");
    let options = fleet::Fleet::try_parse_from(line.split_whitespace()).unwrap();

    let figures = fleet::write(&options, &|step| println!("{step}")).await;
    println!("{figures:?}");
    assert!(figures.meet_target() && !figures.killed.is_empty(), "{figures:?}");
    assert!(figures.median >= Duration::from_millis(65), "faster than the lines: {figures:?}");
}

#[tokio::test(start_paused = true)]
async fn voters_in_five_regions_grant_thousands_of_claims_in_a_round_trip() {
    let load = claims::Load {
        nodes: 10,
        per_second: sized(200, 4_000),
        seconds: 1,
        name_bytes: 20,
        kills_leader: false,
        expects_transfer: false,
    };
    let figures = claims::run(&load, 0, &|_| ()).await;
    assert!(figures.failed == 0 && figures.granted_per_second >= sized(175, 3_500), "{figures:?}");
}

fn deployed(name: &str) -> String {
    repository().join(format!("deploy/{name}.yaml")).display().to_string()
}

#[test]
fn a_simulation_has_the_regions_of_its_file() {
    let file = deployed("multi_region_leaders");
    let report = json(&run(&format!("sim -c {file} --agents 30 -o json")).stdout);
    assert_eq!(report["agents"], 30);
    assert_eq!(report["regions"].as_array().unwrap().len(), 3);
    assert_eq!(report["regions"][0]["name"], "us-east-1");
}

#[test]
fn a_simulated_load_is_reported_and_one_that_is_too_large_is_refused() {
    let report = json(&run("sim --agents 10 --per-node 600 --load 2 --for 2s -o json").stdout);
    let writes = &report["load"]["writes"];
    assert_eq!([&writes["offered"], &writes["done"], &writes["lost"]], [400, 400, 0]);
    assert_eq!([&writes["bound_ms"], &writes["strict_bound_ms"]], [5_000, 300]);
    assert_eq!(writes["in_time_percent"], 100.0);
    let refused = run("sim --agents 100000 --load 1");
    assert_eq!(refused.status.code(), Some(2));
    assert!(text(&refused.stderr).contains("--per-node"), "{}", text(&refused.stderr));
}

#[test]
fn a_partition_drill_takes_the_mode_of_its_file() {
    let folder = Folder::new();
    for (mode, late) in [("read_only", 0), ("available", 3)] {
        let file = folder.write("mesh.yaml", &format!("partition: {{mode: {mode}, detect: fast}}"));
        let output = run(&format!("sim drill partition -c {file} --agents 10 --runs 1 -o json"));
        let writers = &json(&output.stdout)["availability"];
        assert_eq!([&writers["cut_off"], &writers["late"]], [3, late], "{mode}");
    }
}

#[test]
fn config_check_gives_the_reason_for_which_run_refuses_a_file() {
    let folder = Folder::new();
    for name in ["single_region_mesh", "multi_region_leaders", "hierarchical"] {
        let file = deployed(name);
        let report = json(&run(&format!("config check {file} -o json")).stdout);
        let data = folder.at(name);
        let refused = run(&format!("run -c {file} --data-dir {data} --log json"));
        assert_eq!(report["runnable"], false, "{name}");
        let error = &json(&refused.stderr)["error"];
        assert_eq!(report["not_runnable_because"], error["message"], "{name}");
    }
}

#[test]
fn in_virtual_time_a_write_takes_the_delay_of_the_network_whatever_the_machine_does() {
    let line = "dev --virtual-time --agents 60 --per-node 20 --latency 400-400ms --load 1 --seed 1";
    let report = json(&run(&format!("{line} --for 10s -o json")).stdout);
    let writes = &report["load"]["writes"];
    assert!(writes["done"].as_u64() > Some(0) && writes["done"] == writes["offered"], "{report}");
    assert!((400.0..450.0).contains(&writes["p50_ms"].as_f64().unwrap()), "{report}");
    assert_eq!([&report["virtual_time"], &report["converged"]], [true, true]);

    // Without a measurement, the clock would race ahead of whoever watches the nodes.
    let refused = run("dev --virtual-time");
    assert_eq!(refused.status.code(), Some(2));
    assert!(text(&refused.stderr).contains("--load"), "{}", text(&refused.stderr));
}

#[test]
fn a_load_that_would_measure_nothing_is_refused() {
    let refused = run("dev --agents 2 --transport memory --load 0.001 --for 1s");
    assert_eq!(refused.status.code(), Some(2));
    assert!(text(&refused.stderr).contains("raise --load"), "{}", text(&refused.stderr));
}

#[test]
fn writes_that_a_simulated_network_loses_are_blamed_on_it_and_have_no_delay() {
    let failed = run("sim --agents 3 --per-node 60 --load 1 --for 1s --loss 1");
    assert!(text(&failed.stdout).contains("delay       unknown"), "{}", text(&failed.stdout));
    assert!(text(&failed.stdout).contains("in time     0 % within 1000 ms"));
    assert!(text(&failed.stderr).contains("lower --loss"), "{}", text(&failed.stderr));
}
