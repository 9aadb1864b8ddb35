//! A simulated world of nodes that join, find each other and keep their own directories. Everything
//! that is done to it from outside happens between two steps, so that a run does not depend on the
//! number of threads.
//!
//! ```text
//!   World --step by step--> Engine --requests--> links: dials, closed links --> LinkUp, LinkDown
//!     |-- machines     add, kill, restart, admit
//!     |-- lives        stop, retire, ephemeral nodes
//!     |-- links        dial, split, heal
//!     `-- adversaries  corrupt, fork, suspect
//! ```

mod adversaries;
mod links;
mod lives;
mod machines;

use core::cmp::Reverse;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;
use knhk_mesh_core::config::{Config, Settings};
use knhk_mesh_core::crdt::{Edit, Key, Op};
use knhk_mesh_core::digest::Root;
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::mail::{Draft, MailId};
use knhk_mesh_core::messages::sink::WriteId;
use knhk_mesh_core::messages::{Input, Lane, Receipt};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::rng::Rng;
use knhk_mesh_core::telemetry::Event;
use knhk_mesh_core::time::{Now, Time};
use knhk_mesh_core::topics::Delivery;

pub use crate::engine::host::Change;
use crate::engine::{Engine, Ms, Routing, Tally};
use crate::network::Network;
pub use crate::units::NodeIx;
use links::Dial;
use machines::Operator;
pub(crate) use machines::secret_key;

/// A world of nodes.
pub struct World {
    pub(crate) engine: Engine,
    settings: Arc<Settings>,
    operator: Operator,
    links: BTreeSet<(NodeIx, NodeIx)>,
    dials: BinaryHeap<Reverse<Dial>>,
    /// When the round-trip times of the links are measured next.
    next_measuring: Ms,
    keys: Vec<[u8; 32]>,
    /// The zones that differ from that of the configuration.
    zones: BTreeMap<NodeIx, String>,
    rng: Rng,
    seed: u64,
    /// How many dials and writes there were.
    count: u64,
    dials_begun: u64,
}

impl World {
    /// `n` nodes with one configuration. Each node knows up to three earlier ones.
    ///
    /// # Panics
    /// If the configuration is out of range.
    #[must_use]
    pub fn new(n: usize, config: Config, network: Network, seed: u64) -> Self {
        let mut world = Self::empty(config, network, seed);
        for _ in 0..n {
            world.add();
        }
        world
    }

    fn empty(mut config: Config, network: Network, seed: u64) -> Self {
        let operator = Operator::new(&mut config);
        let settings = Settings::new(config);
        assert!(settings.is_ok(), "the configuration is in range");
        let Ok(settings) = settings else { unreachable!() };
        let routing = Routing::ById { ids: Vec::new(), machines: HashMap::default() };
        let mut engine = Engine::new(network, routing, seed, 1);
        engine.shards.iter_mut().for_each(|shard| shard.outcome.keeps_all = true);
        World {
            engine,
            settings,
            operator,
            links: BTreeSet::new(),
            dials: BinaryHeap::new(),
            next_measuring: 0,
            keys: Vec::new(),
            zones: BTreeMap::new(),
            rng: Rng::new(seed),
            seed,
            count: 0,
            dials_begun: 0,
        }
    }

    /// The network, whose faults can be changed.
    pub const fn network(&mut self) -> &mut Network {
        &mut self.engine.shared.network
    }

    /// Virtual time since the start.
    #[must_use]
    pub const fn now(&self) -> Time {
        Time::from_ms(self.engine.now)
    }

    /// Both clocks without error.
    #[must_use]
    pub fn clock(&self) -> Now {
        self.engine.shared.now(self.engine.now, 0)
    }

    /// Both clocks as node `i` reads them.
    #[must_use]
    pub fn clock_of(&self, i: NodeIx) -> Now {
        self.engine.shared.now(self.engine.now, self.engine.host(i).clock_error)
    }

    /// Sets the wall clock of node `i` ahead by `ahead_ms`, or behind if that is negative.
    pub fn set_clock_error(&mut self, i: NodeIx, ahead_ms: i64) {
        self.engine.host_mut(i).clock_error = ahead_ms;
    }

    /// Delays all timers and messages of node `i` by `by`.
    pub fn slow_down(&mut self, i: NodeIx, by: Duration) {
        self.engine.shared.slowness[i] = by.as_millis() as Ms;
    }

    /// How many nodes there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.engine.len()
    }

    /// Whether there are no nodes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The node at `i`.
    #[must_use]
    pub fn node(&self, i: NodeIx) -> &Node {
        &self.engine.host(i).node
    }

    /// The node at `i`, mutable because some of what it reports is computed on demand.
    pub fn node_mut(&mut self, i: NodeIx) -> &mut Node {
        &mut self.engine.host_mut(i).node
    }

    /// The id of node `i`.
    #[must_use]
    pub fn id(&self, i: NodeIx) -> NodeId {
        self.node(i).id()
    }

    /// The node with this id.
    #[must_use]
    pub fn by_id(&self, id: &NodeId) -> Option<NodeIx> {
        self.engine.machine(id)
    }

    /// The secret key of node `i`, for tests that sign in its name.
    #[must_use]
    pub fn secret(&self, i: NodeIx) -> [u8; 32] {
        self.keys[i]
    }

    /// Whether node `i` runs.
    #[must_use]
    pub fn is_up(&self, i: NodeIx) -> bool {
        self.engine.host(i).up
    }

    /// Bytes that node `i` has sent.
    #[must_use]
    pub fn sent(&self, i: NodeIx) -> u64 {
        self.engine.host(i).sent
    }

    /// The events that node `i` emitted, except for those of gossip rounds.
    #[must_use]
    pub fn events(&self, i: NodeIx) -> &[Event] {
        &self.engine.host(i).events
    }

    /// Removes and returns the events of node `i`.
    pub fn take_events(&mut self, i: NodeIx) -> Vec<Event> {
        core::mem::take(&mut self.engine.host_mut(i).events)
    }

    /// The keys that changed at node `i` since the last call. The first call starts the recording.
    pub fn take_changes(&mut self, i: NodeIx) -> Vec<Change> {
        self.engine.host_mut(i).changes.replace(Vec::new()).unwrap_or_default()
    }

    /// What the subscribers of node `i` got since the last call. The first call starts the
    /// recording.
    pub fn take_deliveries(&mut self, i: NodeIx) -> Vec<(Scope, Delivery)> {
        self.engine.host_mut(i).deliveries.replace(Vec::new()).unwrap_or_default()
    }

    /// A hash of every event so far: equal runs have equal traces.
    #[must_use]
    pub fn trace(&self) -> u64 {
        self.engine.trace()
    }

    /// Totals of the run so far.
    #[must_use]
    pub fn tally(&self) -> Tally {
        self.engine.tally()
    }

    /// The roots of the mesh's state at some nodes.
    pub fn roots(&mut self, which: impl IntoIterator<Item = NodeIx>) -> Vec<Root> {
        which.into_iter().map(|i| self.node_mut(i).root(Scope::Mesh)).collect()
    }

    /// Whether all honest nodes that run have the same root.
    pub fn agrees(&mut self) -> bool {
        let live: Vec<NodeIx> =
            (0..self.len()).filter(|&i| self.is_up(i) && self.is_honest(i)).collect();
        let roots = self.roots(live);
        roots.windows(2).all(|pair| pair[0] == pair[1])
    }

    /// Node `i` writes in the scope of the mesh; see [`World::outcome`] for the result.
    pub fn write(&mut self, i: NodeIx, op: &Op) -> WriteId {
        self.write_in(i, Scope::Mesh, op)
    }

    /// Node `i` writes in one of its scopes.
    pub fn write_in(&mut self, i: NodeIx, scope: Scope, op: &Op) -> WriteId {
        self.count += 1;
        let id = WriteId(self.count);
        self.handle(i, Input::Write(id, scope, "", op));
        id
    }

    /// Node `i` deletes the values of all types that `key` has in the scope of the mesh.
    pub fn clear(&mut self, i: NodeIx, key: Key) -> WriteId {
        self.count += 1;
        let (id, now) = (WriteId(self.count), self.engine.now);
        let (shard, local, shared) = self.engine.place(i);
        shard.with_node(now, local, shared, |node, now, sink| {
            node.edit(now, id, Scope::Mesh, "", Edit::Clear(key), sink);
        });
        self.after_call(i);
        id
    }

    /// Node `i` publishes a message on a topic.
    pub fn publish(&mut self, i: NodeIx, scope: Scope, topic: &Key, payload: &Bytes) -> WriteId {
        self.count += 1;
        let id = WriteId(self.count);
        self.handle(i, Input::Publish(id, scope, "", topic, payload));
        id
    }

    /// Node `i` sends a direct message.
    pub fn send_mail(&mut self, i: NodeIx, to: NodeId, text: &str) -> WriteId {
        self.count += 1;
        let id = WriteId(self.count);
        let payload = Bytes::copy_from_slice(text.as_bytes());
        let draft = Draft { to, to_agent: String::new(), from_agent: String::new(), payload };
        self.handle(i, Input::Send(id, &draft));
        id
    }

    /// Marks the direct messages of node `i` as read, up to this one.
    pub fn read_mail(&mut self, i: NodeIx, up_to: MailId) {
        self.count += 1;
        self.handle(i, Input::Read(WriteId(self.count), "", up_to));
    }

    /// The result of a write, once it is known.
    #[must_use]
    pub fn outcome(&self, i: NodeIx, id: WriteId) -> Option<&Result<Receipt, WriteError>> {
        let done = &self.engine.host(i).done;
        done.iter().find(|(done, _)| *done == id).map(|(_, result)| result)
    }

    /// Removes and returns the results of the writes of node `i`.
    pub fn take_outcomes(&mut self, i: NodeIx) -> Vec<(WriteId, Result<Receipt, WriteError>)> {
        core::mem::take(&mut self.engine.host_mut(i).done)
    }

    /// Gives node `to` bytes as if they had just arrived from `from` on `lane`.
    pub fn inject(&mut self, from: NodeIx, to: NodeIx, lane: Lane, bytes: &Bytes) {
        let Some(via) = self.node(to).peer(&self.id(from)) else { return };
        let now = self.engine.now;
        let (shard, local, shared) = self.engine.place(to);
        shard.receive(now, local, via, lane, bytes, shared);
        self.after_call(to);
    }

    fn handle(&mut self, i: NodeIx, input: Input<'_>) {
        let now = self.engine.now;
        let (shard, local, shared) = self.engine.place(i);
        shard.call(now, local, shared, input);
        self.after_call(i);
    }

    fn after_call(&mut self, i: NodeIx) {
        self.schedule(i);
        self.engine.queue_sent();
        self.grant_requests();
    }

    fn schedule(&mut self, i: NodeIx) {
        let now = self.engine.now;
        let (shard, local, shared) = self.engine.place(i);
        shard.schedule(now, local, shared);
    }

    /// Runs for `span` of virtual time.
    pub fn run_for(&mut self, span: Duration) {
        self.run_until(self.now() + span, |_| false);
    }

    /// Runs until `done` returns true after a step, or until `deadline`. Returns whether `done`
    /// did.
    pub fn run_until(&mut self, deadline: Time, mut done: impl FnMut(&mut World) -> bool) -> bool {
        let last = deadline.0 / 1_000_000;
        while let Some(ms) = self.next_step().filter(|&ms| ms <= last) {
            self.step(ms);
            if done(self) {
                return true;
            }
        }
        self.engine.now = self.engine.now.max(last);
        false
    }

    fn next_step(&self) -> Option<Ms> {
        let dial = self.dials.peek().map(|Reverse(dial)| dial.ms);
        [dial, self.engine.next()].into_iter().flatten().min()
    }

    fn step(&mut self, ms: Ms) {
        self.engine.now = ms;
        while let Some(Reverse(dial)) = self.dials.peek().copied()
            && dial.ms <= ms
        {
            self.dials.pop();
            self.answer(dial);
        }
        self.measure_links();
        self.engine.step(ms);
        self.grant_requests();
    }
}
