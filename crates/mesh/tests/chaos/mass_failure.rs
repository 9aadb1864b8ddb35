//! Counts the lines that the survivors log when half of the nodes fail at once.

use knhk_mesh::config::{Config, Detect};
use knhk_mesh_testkit::refusals::{capture_default_log, take_lines};
use knhk_mesh_testkit::{MINUTE, keep_alive};
use tokio::time::sleep;

use super::swarm::{Swarm, run};
use super::{nodes, seed};

#[test]
fn the_failure_of_half_the_nodes_takes_few_lines_of_the_log() {
    let (survivors, lines) = run(async {
        let config = Config { detect: Detect::Auto, ..Config::default() };
        let mut swarm = Swarm::configured(nodes(), seed(), config).await;
        sleep(MINUTE / 4).await;

        capture_default_log();
        for _ in 0..nodes() / 2 {
            swarm.kill(swarm.nodes.len() - 1);
        }
        for _ in 0..24 {
            keep_alive();
            sleep(MINUTE / 12).await;
        }
        (swarm.nodes.len(), take_lines())
    });

    // All nodes share one log here.
    let each = lines.len() / survivors;
    println!("{} of {} nodes have failed; a survivor logs {each} lines", nodes() / 2, nodes());
    assert!(lines.iter().any(|line| line.contains("member offline")), "{lines:#?}");
    assert!(each <= 100, "{each} lines");
}
