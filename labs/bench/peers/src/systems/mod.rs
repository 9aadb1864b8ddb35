//! The systems that are compared.

mod iroh;
mod knhk;

use std::sync::Arc;

use anyhow::Result;
use clap::ValueEnum;

use crate::receipts::Receipts;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum System {
    /// The mesh with its default settings.
    Knhk,
    /// The mesh with partitions detected within a second.
    KnhkReadOnly,
    /// iroh-gossip.
    IrohGossip,
}

/// The nodes of one run.
pub enum Nodes {
    Knhk(Vec<knhk_mesh::Mesh>),
    Iroh(iroh::Swarm),
}

impl System {
    pub const fn name(self) -> &'static str {
        match self {
            System::Knhk => "knhk",
            System::KnhkReadOnly => "knhk-read-only",
            System::IrohGossip => "iroh-gossip",
        }
    }

    /// Starts `count` nodes and waits until all are members. Each tells `receipts` what it
    /// receives.
    pub async fn start(self, count: usize, receipts: Arc<Receipts>) -> Result<Nodes> {
        Ok(match self {
            System::Knhk => Nodes::Knhk(knhk::start(count, false, receipts).await?),
            System::KnhkReadOnly => Nodes::Knhk(knhk::start(count, true, receipts).await?),
            System::IrohGossip => Nodes::Iroh(iroh::start(count, receipts).await?),
        })
    }
}

impl Nodes {
    /// Publishes a message at a node, and returns when the library has accepted it.
    pub async fn publish(&self, node: usize, message: Vec<u8>) -> Result<()> {
        match self {
            Nodes::Knhk(nodes) => drop(nodes[node].publish(knhk::TOPIC, message).await?),
            Nodes::Iroh(swarm) => swarm.publish(node, message).await?,
        }
        Ok(())
    }
}
