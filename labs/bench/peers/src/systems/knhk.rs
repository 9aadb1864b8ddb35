//! This mesh. Every message is signed, and every receiver verifies it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use knhk_mesh::Mesh;
use knhk_mesh::transport::Profile;
use knhk_mesh_core::config::{Config, Detect, Mode};

use crate::receipts::Receipts;

pub const TOPIC: &str = "bench";
/// The seeds of each node. With three nobody waits for more of them.
const SEEDS: usize = 3;
/// From this size on, nodes take the settings for many nodes in one process.
const MANY: usize = 100;

pub async fn start(count: usize, read_only: bool, receipts: Arc<Receipts>) -> Result<Vec<Mesh>> {
    let mut nodes: Vec<Mesh> = Vec::new();
    for _ in 0..count {
        let seeds = nodes.iter().rev().take(SEEDS).map(Mesh::local_addr);
        let mut builder = Mesh::builder().seeds(seeds);
        if read_only {
            let (detect, mode) = (Detect::Fast, Mode::ReadOnly);
            builder = builder.configure(|all| *all = Config { detect, mode, ..Config::default() });
        }
        if count > MANY {
            builder = builder.profile(Profile::Lean);
        }
        let node = builder.join().await?;
        let mut messages = node.subscribe(TOPIC).await?;
        let (own, receipts) = (node.node_id(), receipts.clone());
        tokio::spawn(async move {
            while let Some(message) = messages.next().await {
                match message {
                    Ok(message) if message.sender != own => receipts.received(&message.payload),
                    Ok(_) => {}
                    Err(error) => eprintln!("  {error}"),
                }
            }
        });
        nodes.push(node);
    }
    for node in &nodes {
        while node.status().await?.members < count {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    Ok(nodes)
}
