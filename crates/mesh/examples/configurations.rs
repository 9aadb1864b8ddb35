//! Starts three nodes on this machine from each configuration file, and shares a value and a claim.
//!
//! `cargo run -p knhk-mesh --all-features --example configurations -- deploy/flat_mesh.yaml`
#![allow(clippy::print_stdout, reason = "an example talks to people")]

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::admission::Grant;
use knhk_mesh::config_file::{self, NodeConfig, Transport};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    for file in std::env::args().skip(1) {
        run(Path::new(&file)).await?;
        println!("{file}: three nodes share a value and a claim");
    }
    Ok(())
}

/// Reads a file, and replaces what belongs to a real deployment.
fn load(file: &Path) -> Result<NodeConfig, Box<dyn Error>> {
    let mut config = config_file::load(Some(file), &[], [])?;
    config.bootstrap.seeds.clear();
    config.bootstrap.global_seeds.clear();
    config.bootstrap.global_coordinators.clear();
    config.node.region = config.region_names().into_iter().next();

    // With a range, each node takes the next free port.
    if config.network.port_range.is_none() {
        config.node.bind = Some(([127, 0, 0, 1], 0).into());
    }
    Ok(config)
}

async fn start(config: &NodeConfig) -> Result<Vec<Mesh>, Box<dyn Error>> {
    // Invitations need QUIC. Over TCP, a mesh admits the nodes of this user.
    let is_open = config.network.transport == Transport::Tcp;
    let builder = config.builder()?;
    let first = if is_open { builder.join().await? } else { builder.found().join().await? };
    if is_open {
        first.init_leaders(None).await?;
    }

    let mut nodes = vec![first.clone()];
    for _ in 0..2 {
        let builder = if is_open {
            config.builder()?.seed(first.local_addr())
        } else {
            config.builder()?.invitation(first.invite(Grant::default()).await?)
        };
        nodes.push(builder.join().await?);
    }
    Ok(nodes)
}

pub(crate) async fn run(file: &Path) -> Result<(), Box<dyn Error>> {
    let nodes = start(&load(file)?).await?;

    let mut changes = nodes[2].watch("greeting").await?;
    nodes[0].set("greeting", "hello").await?;
    changes.next().await.ok_or("the node has stopped")??;
    let greeting = nodes[2].get("greeting").await?.ok_or("no such key")?;
    assert_eq!(greeting.value, "hello");

    let claim = nodes[0].claim("lock", Duration::from_secs(60)).await?;
    claim.release().await?;

    for node in nodes.iter().rev() {
        node.close().await;
    }
    Ok(())
}
