//! iroh-gossip without relays and discovery. Its messages are not signed one by one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_lite::StreamExt;
use iroh::address_lookup::memory::MemoryLookup;
use iroh::endpoint::{PortmapperConfig, presets};
use iroh::protocol::Router;
use iroh::{Endpoint, EndpointAddr, EndpointId, RelayMode};
use iroh_gossip::api::{Event, GossipSender, JoinOptions};
use iroh_gossip::net::Gossip;
use iroh_gossip::{ALPN, proto::TopicId};

use crate::receipts::Receipts;

const TOPIC: TopicId = TopicId::from_bytes([7; 32]);
/// The mesh is complete when no node was without a neighbour for this time.
const SETTLED: Duration = Duration::from_secs(1);
/// The default of 2,048 loses messages of a flood.
const SUBSCRIPTION_CAPACITY: usize = 1 << 17;

pub struct Swarm {
    senders: Vec<GossipSender>,
    routers: Vec<Router>,
    neighbours: Arc<Vec<AtomicUsize>>,
}

impl Swarm {
    pub async fn publish(&self, node: usize, message: Vec<u8>) -> Result<()> {
        Ok(self.senders[node].broadcast(message.into()).await?)
    }

    fn id(&self, node: usize) -> EndpointId {
        self.routers[node].endpoint().id()
    }

    fn is_alone(&self, node: usize) -> bool {
        self.neighbours[node].load(Relaxed) == 0
    }
}

pub async fn start(count: usize, receipts: Arc<Receipts>) -> Result<Swarm> {
    let lookup = MemoryLookup::new();
    let neighbours = Arc::new((0..count).map(|_| AtomicUsize::new(0)).collect());
    let mut swarm = Swarm { senders: Vec::new(), routers: Vec::new(), neighbours };
    for node in 0..count {
        let (router, gossip) = open(&lookup).await?;
        swarm.routers.push(router);
        // Two earlier nodes, far apart.
        let seeds = [node / 2, node.saturating_sub(1)].map(|seed| swarm.id(seed));
        let seeds = if node == 0 { Vec::new() } else { seeds.to_vec() };
        let mut options = JoinOptions::with_bootstrap(seeds);
        options.subscription_capacity = SUBSCRIPTION_CAPACITY;
        let (sender, mut events) = gossip.subscribe_with_opts(TOPIC, options).await?.split();
        swarm.senders.push(sender);
        let (neighbours, receipts) = (swarm.neighbours.clone(), receipts.clone());
        tokio::spawn(async move {
            // The protocol runs as long as this handle exists.
            let _gossip = gossip;
            while let Some(event) = events.next().await {
                match event {
                    Ok(Event::Received(message)) => receipts.received(&message.content),
                    Ok(Event::NeighborUp(_)) => _ = neighbours[node].fetch_add(1, Relaxed),
                    Ok(Event::NeighborDown(_)) => _ = neighbours[node].fetch_sub(1, Relaxed),
                    // The receipts show what is missing.
                    Ok(Event::Lagged) => {}
                    Err(error) => return eprintln!("  node {node}: {error}"),
                }
            }
        });
        let dialled = Instant::now();
        while node > 0 && swarm.is_alone(node) && dialled.elapsed() < SETTLED {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    settle(&swarm).await?;
    Ok(swarm)
}

async fn open(lookup: &MemoryLookup) -> Result<(Router, Gossip)> {
    let endpoint = Endpoint::builder(presets::Minimal)
        .relay_mode(RelayMode::Disabled)
        .portmapper_config(PortmapperConfig::Disabled)
        .clear_ip_transports()
        .bind_addr("127.0.0.1:0")?
        .address_lookup(lookup.clone())
        .bind()
        .await?;
    let sockets = endpoint.bound_sockets().into_iter();
    let address = sockets.fold(EndpointAddr::new(endpoint.id()), EndpointAddr::with_ip_addr);
    lookup.add_endpoint_info(address);
    let gossip = Gossip::builder().spawn(endpoint.clone());
    let router = Router::builder(endpoint).accept(ALPN, gossip.clone()).spawn();
    Ok((router, gossip))
}

/// Waits until no node is alone. A node can lose its only neighbour to a newcomer; an application
/// would join again, and so does this.
async fn settle(swarm: &Swarm) -> Result<()> {
    let mut since = Instant::now();
    while since.elapsed() < SETTLED {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let alone: Vec<usize> = (0..swarm.senders.len()).filter(|&n| swarm.is_alone(n)).collect();
        for &node in &alone {
            let other = swarm.id((node + 1) % swarm.senders.len());
            swarm.senders[node].join_peers(vec![other]).await?;
            since = Instant::now();
        }
    }
    Ok(())
}
