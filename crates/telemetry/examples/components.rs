//! Nine nodes in three regions use each component: peer registry, gossip, validation, topology,
//! regions, aggregation, partition detection and telemetry.
//!
//! `cargo run -p knhk-mesh-telemetry --example components`
#![allow(clippy::print_stdout, reason = "an example talks to people")]

use std::error::Error;
use std::time::Duration;

use knhk_mesh::admission::Grant;
use knhk_mesh::config::{Detect, Strategy};
use knhk_mesh::config_file::Topology;
use knhk_mesh::config_file::sections::Observability;
use knhk_mesh::status::PartitionStatus;
use knhk_mesh::{Agent, Mesh};
use knhk_mesh_telemetry::Telemetry;

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

const REGIONS: [&str; 3] = ["us", "eu", "ap"];
const NODES_PER_REGION: usize = 3;

#[tokio::main]
async fn main() -> Result {
    run().await
}

pub(crate) async fn run() -> Result {
    let mut nodes = start().await?;

    // With `otel_endpoint`, metrics, traces and events would also go to a collector.
    let telemetry =
        Telemetry::start(Observability::default(), Topology::MultiRegionLeaders).await?;
    for node in &nodes {
        telemetry.observe(node).await?;
    }

    peer_registry(&nodes).await?;
    gossip(&nodes).await?;
    validation(&nodes).await?;
    topology(&nodes[0]).await?;
    regions(&nodes).await?;
    aggregation(&nodes).await?;
    partition(&mut nodes).await?;

    until(async || Ok(telemetry.metrics().contains("mesh_peer_count"))).await?;
    println!("telemetry: /metrics has {} lines", telemetry.metrics().lines().count());

    for node in nodes.iter().rev() {
        node.close().await;
    }
    telemetry.stop().await;
    Ok(())
}

/// Starts the nodes `us-1` to `ap-3`, in that order.
async fn start() -> Result<Vec<Mesh>> {
    let mut nodes: Vec<Mesh> = Vec::new();
    for region in REGIONS {
        for number in 1..=NODES_PER_REGION {
            let builder = Mesh::builder().name(format!("{region}-{number}")).region(region);
            let builder = builder.configure(|config| {
                config.fanout = 5;
                config.strategy = Strategy::Hybrid;
                config.detect = Detect::Fast;
            });
            let builder = match nodes.first() {
                None => builder.found(),
                Some(founder) => builder.invitation(founder.invite(Grant::default()).await?),
            };
            nodes.push(builder.join().await?);
        }
    }
    Ok(nodes)
}

/// Waits for a state that the mesh reaches in the background.
async fn until(mut is_reached: impl AsyncFnMut() -> Result<bool>) -> Result {
    while !is_reached().await? {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

async fn peer_registry(nodes: &[Mesh]) -> Result {
    let registry = nodes[0].peer_registry();
    until(async || Ok(registry.active_peer_count().await? == nodes.len() - 1)).await?;

    let chosen = registry.get_hybrid_peers(3).await?;
    let names: Vec<&str> = chosen.iter().map(|peer| peer.name.as_str()).collect();
    let in_europe = registry.get_peers_by_region("eu").await?.len();
    println!("peer registry: {in_europe} peers are in eu, and it has chosen {names:?}");
    Ok(())
}

async fn gossip(nodes: &[Mesh]) -> Result {
    nodes[0].set("plan", "ship it").await?;
    for node in nodes {
        until(async || Ok(node.get("plan").await?.is_some())).await?;
    }

    until(async || Ok(nodes[8].digest().await? == nodes[0].digest().await?)).await?;
    println!("gossip: all nodes have the value, and us-1 and ap-3 have the same root");
    Ok(())
}

/// A node checks the signature of each record, and lowers the reputation of a peer that sends a
/// wrong one. A program can add its own verdicts.
async fn validation(nodes: &[Mesh]) -> Result {
    let plan = nodes[8].get("plan").await?.ok_or("no such key")?;
    assert_eq!(plan.author, nodes[0].node_id());

    let registry = nodes[0].peer_registry();
    let suspect = nodes[4].node_id();
    let reputation = registry.update_reputation(&suspect, -0.9).await?;
    assert!(registry.get_random_peers(8).await?.iter().all(|peer| peer.id != suspect));
    println!("validation: us-1 has signed the value; eu-2 is not chosen at {reputation:.1}");

    registry.update_reputation(&suspect, 1.0).await?;
    Ok(())
}

async fn topology(node: &Mesh) -> Result {
    let registry = node.peer_registry();
    until(async || Ok(!registry.get_nearest_peers(1).await?.is_empty())).await?;

    let measured = node.topology().await?.peers.len();
    for peer in registry.get_nearest_peers(1).await? {
        let latency = peer.latency.unwrap_or_default();
        println!("topology: of {measured} linked peers, {} is nearest, at {latency:?}", peer.name);
    }
    Ok(())
}

/// The mesh and each region elect a leader. A value of a region stays there.
async fn regions(nodes: &[Mesh]) -> Result {
    until(async || Ok(nodes[0].leaders().len() == 1 + REGIONS.len())).await?;

    nodes[3].region().set("cache", "warm").await?;
    until(async || Ok(nodes[4].region().get("cache").await?.is_some())).await?;
    assert!(nodes[0].region().get("cache").await?.is_none());
    println!("regions: each has a leader, and only eu has its value");
    Ok(())
}

/// Agents report numbers, regions sum them, and the voters of the mesh sum the regions.
async fn aggregation(nodes: &[Mesh]) -> Result {
    let mut agents = Vec::new();
    for node in nodes {
        let agent = node.attach(Agent::new("worker", &[]))?;
        agent.report("tokens", 100)?;
        agents.push(agent);
    }

    // The call fails for a moment while the voters change.
    until(async || {
        let Ok(totals) = nodes[0].aggregate().await else { return Ok(false) };
        Ok(totals.mesh.keys.get("tokens").is_some_and(|tokens| tokens.sum == 900.0))
    })
    .await?;
    println!("aggregation: nine agents have used 900 tokens");
    Ok(())
}

/// Two of the three nodes in ap end without a word, so the third is cut off from its quorum.
async fn partition(nodes: &mut Vec<Mesh>) -> Result {
    nodes.truncate(7);

    until(async || {
        Ok(matches!(nodes[6].status().await?.partition, PartitionStatus::Partitioned { .. }))
    })
    .await?;
    println!("partitions: ap-1 has noticed that it is cut off");
    Ok(())
}
