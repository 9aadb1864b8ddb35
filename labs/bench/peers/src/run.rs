//! The phases of one run.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::receipts::{Receipts, message};
use crate::systems::{Nodes, System};
use crate::{Args, process};

/// Messages before the measurements, in which the nodes find their ways.
const WARM_UP: usize = 5;
const FORMING: Duration = Duration::from_secs(300);
/// The timeout of all calls of a flood. Now and then, a call of iroh-gossip blocks for ever.
const FLOODING: Duration = Duration::from_secs(120);
/// After this pause, the nodes have the links that they keep.
const REST: Duration = Duration::from_secs(15);
const IDLE: Duration = Duration::from_secs(10);
/// After this time without a delivery, what is missing counts as lost.
const PATIENCE: Duration = Duration::from_secs(10);

/// What one run measured.
#[derive(Serialize, Deserialize, Clone)]
pub struct Figures {
    pub system: String,
    pub nodes: usize,
    /// CPU seconds until all nodes are members.
    pub forming_cpu_s: f64,
    pub forming_s: f64,
    /// For each node, while nothing happens.
    pub idle_cpu_ms_s: f64,
    pub idle_kb_s: f64,
    /// From the call of single messages until the last node has them.
    pub last_ms: Vec<f64>,
    pub singles_lost: usize,
    pub flood: Option<Flood>,
    pub memory_mib: f64,
}

/// One node publishes and awaits each call.
#[derive(Serialize, Deserialize, Clone)]
pub struct Flood {
    /// Messages a second, until the last node has the last one.
    pub rate: f64,
    pub cpu_us_a_delivery: f64,
    pub bytes_a_delivery: f64,
    pub lost: usize,
}

pub async fn run(system: System, nodes: usize, args: &Args) -> Result<Figures> {
    let flood = if nodes <= 50 { args.flood } else { 0 };
    let receipts = Arc::new(Receipts::new(WARM_UP + args.singles + flood));
    let began = Instant::now();
    let started = system.start(nodes, receipts.clone());
    let mesh = timeout(FORMING, started).await.context("the mesh was not complete in time")??;
    let forming_cpu_s = process::cpu();
    let forming_s = began.elapsed().as_secs_f64();

    for number in 0..WARM_UP {
        single(&mesh, &receipts, number, nodes).await?;
    }
    sleep(REST).await;
    let (cpu, bytes) = (process::cpu(), process::bytes());
    sleep(IDLE).await;
    let node_seconds = nodes as f64 * IDLE.as_secs_f64();
    let idle_cpu_ms_s = (process::cpu() - cpu) * 1e3 / node_seconds;
    let idle_kb_s = (process::bytes() - bytes) as f64 / 1e3 / node_seconds;

    let mut last_ms = Vec::new();
    for number in WARM_UP..WARM_UP + args.singles {
        // Pauses of different length do not keep step with any timer.
        sleep(Duration::from_millis(40 + (number as u64 * 37) % 200)).await;
        let last = single(&mesh, &receipts, number, nodes).await?;
        last_ms.extend(last.map(|last| last.as_secs_f64() * 1e3));
    }
    let singles_lost = args.singles - last_ms.len();
    let flood = match flood {
        0 => None,
        count => Some(flood_with(&mesh, &receipts, WARM_UP + args.singles, count, nodes).await?),
    };
    Ok(Figures {
        system: system.name().into(),
        nodes,
        forming_cpu_s,
        forming_s,
        idle_cpu_ms_s,
        idle_kb_s,
        last_ms,
        singles_lost,
        flood,
        memory_mib: process::memory(),
    })
}

/// Publishes one message at one of the nodes, and waits until the others have it.
async fn single(
    mesh: &Nodes,
    receipts: &Receipts,
    number: usize,
    nodes: usize,
) -> Result<Option<Duration>> {
    let wanted = receipts.total() + nodes - 1;
    let sent = Instant::now();
    mesh.publish(number * 7 % nodes, message(number as u64)).await?;
    receipts.wait_for(wanted, PATIENCE).await;
    Ok(receipts.last_after(number, sent, nodes - 1))
}

async fn flood_with(
    mesh: &Nodes,
    receipts: &Receipts,
    first: usize,
    count: usize,
    nodes: usize,
) -> Result<Flood> {
    let before = receipts.total();
    let wanted = count * (nodes - 1);
    let (cpu, bytes) = (process::cpu(), process::bytes());
    let began = Instant::now();
    let publish_all = async {
        for number in first..first + count {
            mesh.publish(0, message(number as u64)).await?;
        }
        anyhow::Ok(())
    };
    timeout(FLOODING, publish_all).await.context("a call to publish did not return")??;
    receipts.wait_for(before + wanted, PATIENCE).await;
    let delivered = receipts.total() - before;
    let span = receipts.last_of(first..first + count, began);
    let deliveries = delivered.max(1) as f64;
    Ok(Flood {
        rate: deliveries / (nodes - 1) as f64 / span.as_secs_f64(),
        cpu_us_a_delivery: (process::cpu() - cpu) * 1e6 / deliveries,
        bytes_a_delivery: (process::bytes() - bytes) as f64 / deliveries,
        lost: wanted - delivered,
    })
}
