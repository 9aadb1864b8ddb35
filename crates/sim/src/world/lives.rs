//! Nodes that shut down cleanly, are retired, or are short-lived.

use core::time::Duration;

use knhk_mesh_core::admission::Pass;
use knhk_mesh_core::crdt::{Key, Op};
use knhk_mesh_core::identity::{Keypair, NodeId, Scope};
use knhk_mesh_core::membership::Presence;
use knhk_mesh_core::node::{Node, NotRetired, Restored};
use knhk_mesh_core::time::WallMs;

use super::{NodeIx, World};

/// The time allowed for a node's announcement of its stop to reach its peers.
const STOP_DELAY: Duration = Duration::from_millis(20);
/// How long a short-lived node waits for its write to reach a peer.
const SHORT_LIFE_TIMEOUT: Duration = Duration::from_secs(30);

impl World {
    /// Adds an ephemeral node, which dials `seed`. The mesh has to use passes.
    pub fn add_ephemeral(&mut self, seed: NodeIx) -> NodeIx {
        let until = WallMs(self.clock().wall.0 + Pass::LASTS_EPHEMERAL.as_millis() as u64);
        self.operator.ephemeral.insert(self.len(), until);
        let i = self.add_alone();
        self.dial(i, seed);
        i
    }

    /// Node `i` says that it stops, and its process ends when its peers have heard that.
    pub fn stop(&mut self, i: NodeIx) {
        let now = self.engine.now;
        let (shard, local, shared) = self.engine.place(i);
        shard.with_node(now, local, shared, |node, now, sink| node.stop(now, sink));
        self.after_call(i);
        self.run_for(STOP_DELAY);
        self.kill(i);
    }

    /// Node `i` retires `node`, with the operator's key or without.
    ///
    /// # Errors
    /// [`NotRetired`].
    pub fn retire(&mut self, i: NodeIx, node: NodeId, with_key: bool) -> Result<(), NotRetired> {
        let key = Keypair::from_secret(&self.operator.key.secret());
        let key = with_key.then_some(&key as _);
        let now = self.engine.now;
        let (shard, local, shared) = self.engine.place(i);
        let retired =
            shard.with_node(now, local, shared, |own, now, sink| own.retire(now, node, key, sink));
        self.after_call(i);
        retired
    }

    /// Lets `count` ephemeral nodes join at the same time, through the first `lasting` nodes. Each
    /// sets the key `result/` with its index, and ends as soon as a peer has that: every third one
    /// is killed, and the others leave. Returns false if a write or a goodbye has reached nobody.
    ///
    /// The results of earlier short-lived nodes are sent to these nodes, but are dropped on
    /// arrival: verifying them would make the run quadratic.
    pub fn live_briefly(&mut self, lasting: usize, count: usize) -> bool {
        let mut alive = Vec::new();
        for _ in 0..count {
            let i = self.add_ephemeral(self.len() % lasting);
            self.engine.host_mut(i).is_brief = true;
            let Ok(key) = Key::new(format!("result/{i}")) else { return false };
            self.write(i, &Op::Set { key: key.clone(), value: "done".into(), ttl: None });
            alive.push((i, key));
        }
        let mut leaving: Vec<NodeIx> = Vec::new();
        self.run_until(self.now() + SHORT_LIFE_TIMEOUT, |world| {
            let wall = world.clock().wall;
            let at_a_peer = |world: &World, holds: &dyn Fn(&Node) -> bool| {
                (0..lasting).any(|peer| holds(world.node(peer)))
            };
            let has = |key: &Key| {
                at_a_peer(world, &|node| node.store(Scope::Mesh).get(key, wall).is_some())
            };
            let written: Vec<_> =
                alive.extract_if(.., |(_, key)| has(key)).map(|(i, _)| i).collect();
            let has_left = |i: &mut NodeIx| {
                let id = world.id(*i);
                // A peer may drop the goodbye record in the step in which it arrives.
                at_a_peer(world, &|node| node.presence(&id) == Some(Presence::Gone))
            };
            let left: Vec<_> = leaving.extract_if(.., has_left).collect();
            let (killed, orderly): (Vec<_>, Vec<_>) = written.into_iter().partition(|i| i % 3 == 0);
            killed.into_iter().chain(left).for_each(|i| world.end_life(i));
            orderly.iter().for_each(|i| world.leave(*i));
            leaving.extend(orderly);
            alive.is_empty() && leaving.is_empty()
        })
    }

    /// Kills node `i` for good, and frees the memory of its state.
    fn end_life(&mut self, i: NodeIx) {
        self.kill(i);
        let empty = self.make_node(i, &Restored::default());
        let host = self.engine.host_mut(i);
        (host.node, host.events) = (empty, Vec::new());
    }
}
