//! What the scenario tests share.
#![allow(dead_code, reason = "each test file uses its part")]
#![allow(unreachable_pub, reason = "a module of test files")]

// The whole test kit would make these tests wait for the build of the node.
#[path = "../../../testkit/src/size.rs"]
mod size;

use core::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::config::Config;
use knhk_mesh_core::crdt::{Key, Op};
use knhk_mesh_core::frame::{Chain, Kind, RecordHead, Slot, Verified, sign_frame};
use knhk_mesh_core::identity::{Incarnation, Keypair, Scope, ScopeId};
use knhk_mesh_core::node::Status;
use knhk_mesh_core::time::{Hlc, WallMs};
use knhk_mesh_sim::{Network, World};

pub use size::sized;

pub fn key(text: &str) -> Key {
    Key::try_from(text).unwrap()
}

pub fn set(k: &str, value: &str) -> Op {
    Op::Set { key: key(k), value: value.to_owned().into(), ttl: None }
}

pub fn incr(k: &str, by: i64) -> Op {
    Op::Incr { key: key(k), by }
}

pub fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// A world in which everybody knows everybody.
pub fn settled(n: usize, config: Config, seed: u64) -> World {
    settled_over(Network::default(), n, config, seed)
}

/// The same over `network`.
pub fn settled_over(network: Network, n: usize, config: Config, seed: u64) -> World {
    let mut world = World::new(n, config, network, seed);
    let know = |w: &mut World| (0..n).all(|i| w.node(i).registry().members() == n) && w.agrees();
    let deadline = world.now() + seconds(60);
    assert!(world.run_until(deadline, know), "all {n} join within 60 s (seed {seed})");
    // Only a node that has been up for 5 s answers one that lost its state.
    world.run_for(seconds(5));
    world
}

/// Runs until all nodes that are up agree.
pub fn agree_within(world: &mut World, limit: Duration) {
    let deadline = world.now() + limit;
    assert!(world.agrees() || world.run_until(deadline, World::agrees), "one root in {limit:?}");
}

/// A node that has a link with `node`.
pub fn neighbour(world: &World, node: usize) -> usize {
    let other = |(a, b): (usize, usize)| match (a == node, b == node) {
        (true, _) => Some(b),
        (_, true) => Some(a),
        _ => None,
    };
    world.links().find_map(other).unwrap()
}

/// The status of `node`.
pub fn status(world: &mut World, node: usize) -> Status {
    let now = world.clock_of(node);
    world.node_mut(node).status(now)
}

/// The value of the register `k` at `node`.
pub fn shown(world: &World, node: usize, k: &str) -> Option<String> {
    let value = world.node(node).store(Scope::Mesh).get(&key(k), world.clock().wall)?.value;
    Some(String::from_utf8(value.to_vec()).unwrap())
}

/// An author that is no node of the world: a key, and its chain of frames.
pub struct Author {
    pub key: Keypair,
    pub chain: Chain,
}

impl Author {
    pub fn new(secret: &[u8; 32], incarnation: u64) -> Self {
        let chain = Chain::start(ScopeId::MESH, Incarnation(incarnation), Default::default());
        Author { key: Keypair::from_secret(secret), chain }
    }

    /// Encodes a record that sets a register in a slot.
    pub fn record(slot: u16, k: &str, value: &str, wall: WallMs) -> Vec<u8> {
        let payload = [&[k.len() as u8], k.as_bytes(), value.as_bytes()].concat();
        RecordHead::new(Slot(slot), Kind::LWW, Hlc::at(wall)).encode(&payload)
    }

    /// Signs the next frame of its chain.
    pub fn frame(&mut self, world: &World, records: &[Vec<u8>]) -> Verified {
        sign_frame(&mut self.chain, records, &world.node(0).settings().mesh, &self.key)
    }

    /// Signs a frame that sets one register, at the current time of the world.
    pub fn set(&mut self, world: &World, slot: u16, k: &str, value: &str) -> Bytes {
        let record = Self::record(slot, k, value, world.clock().wall);
        self.frame(world, &[record]).bytes().clone()
    }
}
