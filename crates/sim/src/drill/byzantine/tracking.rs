//! Tracks the writes of honest nodes and the forks of adversaries until all honest nodes know them,
//! and finds those that are lost or not convicted at the end.

use bytes::Bytes;
use foldhash::fast::FixedState;
use hashbrown::{HashMap, HashSet};
use knhk_mesh_core::crdt::{Key, Op};
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::messages::sink::WriteId;
use knhk_mesh_core::rng::Rng;
use knhk_mesh_core::telemetry::Event;
use knhk_mesh_core::time::Time;

use crate::world::{NodeIx, World};

/// Milliseconds after which a write is no longer tracked.
const TIMEOUT_MS: u64 = 10_000;

/// The expected value of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Expected {
    Value(Bytes),
    Nothing,
    /// A count of at least this.
    Count(i128),
}

impl Expected {
    fn is_shown(&self, world: &World, at: NodeIx, key: &Key) -> bool {
        let store = world.node(at).store(Scope::Mesh);
        let wall = world.clock_of(at).wall;
        match self {
            Expected::Value(value) => {
                store.get(key, wall).is_some_and(|shown| *shown.value == **value)
            }
            Expected::Nothing => store.get(key, wall).is_none(),
            Expected::Count(count) => store.counter(key, wall).is_some_and(|shown| shown >= *count),
        }
    }
}

/// A write that is not acknowledged, or not yet known to all nodes that it is measured at.
#[derive(Debug)]
struct Write {
    node: NodeIx,
    id: WriteId,
    key: Key,
    expected: Expected,
    began: Time,
    acknowledged: bool,
    /// Whether its propagation time is measured.
    measured: bool,
    /// Whether it is checked again at the end, once it is acknowledged.
    is_owed: bool,
    /// Nodes that do not show it yet.
    missing: Vec<NodeIx>,
}

#[derive(Default)]
pub(super) struct Writes {
    open: Vec<Write>,
    /// The values that every honest node has to show at the end.
    owed: Vec<(Key, Expected)>,
    counts: HashMap<NodeIx, i128, FixedState>,
    begun: usize,
    further: usize,
    /// Milliseconds that the slowest write took to reach the last honest node.
    pub(super) slowest_ms: u64,
}

fn key(text: &str) -> Key {
    let key = Key::try_from(text);
    assert!(key.is_ok(), "a short name is a key");
    let Ok(key) = key else { unreachable!() };
    key
}

impl Writes {
    /// Node `i` sets a new register, adds to its counter, or deletes a register. The time until all
    /// nodes in `measured_at` show it is measured, if there are any.
    pub(super) fn write(
        &mut self,
        world: &mut World,
        i: NodeIx,
        measured_at: Option<&[NodeIx]>,
        rng: &mut Rng,
    ) {
        self.begun += 1;
        // A node that has just started does not know yet what it could delete.
        let may_delete = self.begun % 8 == 5 && measured_at.is_some();
        let to_delete = if may_delete { self.take_settled(world, i, rng) } else { None };
        let (key, expected, op) = match (self.begun % 8, to_delete) {
            (3 | 6, _) => self.increment(i),
            (_, Some(key)) => (key.clone(), Expected::Nothing, Op::Delete { key }),
            _ => {
                let name = format!("w{}", self.begun);
                let key = key(&name);
                let value = Bytes::from(name);
                let op = Op::Set { key: key.clone(), value: value.clone(), ttl: None };
                (key, Expected::Value(value), op)
            }
        };
        self.begin(world, i, (key, expected, op), measured_at);
    }

    /// Node `i` sets a new register, which is only measured. Keeping thousands in `owed` would make
    /// each deletion slow, and one that is lost exceeds every bound.
    pub(super) fn set_new(&mut self, world: &mut World, i: NodeIx, measured_at: &[NodeIx]) {
        self.further += 1;
        let key = key(&format!("f{}", self.further));
        let value = Bytes::from_static(b"further");
        self.open.push(Write {
            node: i,
            id: world.write(i, &Op::Set { key: key.clone(), value: value.clone(), ttl: None }),
            key,
            expected: Expected::Value(value),
            began: world.now(),
            acknowledged: false,
            measured: true,
            is_owed: false,
            missing: measured_at.to_vec(),
        });
    }

    /// Node `i` adds one to its counter.
    pub(super) fn count(&mut self, world: &mut World, i: NodeIx) {
        let write = self.increment(i);
        self.begin(world, i, write, None);
    }

    fn increment(&mut self, i: NodeIx) -> (Key, Expected, Op) {
        let key = key(&format!("c{i}"));
        let count = self.counts.entry(i).or_default();
        *count += 1;
        (key.clone(), Expected::Count(*count), Op::Incr { key, by: 1 })
    }

    fn begin(
        &mut self,
        world: &mut World,
        i: NodeIx,
        (key, expected, op): (Key, Expected, Op),
        measured_at: Option<&[NodeIx]>,
    ) {
        self.open.push(Write {
            node: i,
            id: world.write(i, &op),
            key,
            expected,
            began: world.now(),
            acknowledged: false,
            measured: measured_at.is_some(),
            is_owed: true,
            missing: measured_at.map(<[NodeIx]>::to_vec).unwrap_or_default(),
        });
        self.collect(world);
    }

    /// Removes a register from `owed`, so that node `i` can delete it. Node `i` has to show it, and
    /// no write to it may be pending.
    fn take_settled(&mut self, world: &World, i: NodeIx, rng: &mut Rng) -> Option<Key> {
        let settled = |at: &usize| {
            let (key, expected) = &self.owed[*at];
            matches!(expected, Expected::Value(_))
                && !self.is_open(key)
                && expected.is_shown(world, i, key)
        };
        let all: Vec<usize> = (0..self.owed.len()).filter(settled).collect();
        let count = u32::try_from(all.len()).ok().filter(|&count| count > 0)?;
        Some(self.owed.swap_remove(all[rng.below(count) as usize]).0)
    }

    fn is_open(&self, key: &Key) -> bool {
        self.open.iter().any(|write| write.key == *key)
    }

    /// Updates the state of the pending writes.
    pub(super) fn update(&mut self, world: &World) {
        self.collect(world);
        let now = world.now();
        for write in &mut self.open {
            let Write { key, expected, missing, .. } = write;
            missing.retain(|&at| !expected.is_shown(world, at, key));
            let took = now.since(write.began).as_millis() as u64;
            if took >= TIMEOUT_MS {
                write.missing.clear();
            }
            if write.measured && write.acknowledged && write.missing.is_empty() {
                self.slowest_ms = self.slowest_ms.max(took);
            }
        }
        self.open.retain(|write| !write.acknowledged || !write.missing.is_empty());
    }

    fn collect(&mut self, world: &World) {
        for write in self.open.iter_mut().filter(|write| !write.acknowledged) {
            match world.outcome(write.node, write.id) {
                Some(Ok(_)) => {
                    write.acknowledged = true;
                    if write.is_owed {
                        self.owed.push((write.key.clone(), write.expected.clone()));
                    }
                }
                // A refused write is closed, but neither owed nor measured.
                Some(Err(_)) => (write.acknowledged, write.measured) = (true, false),
                None => {}
            }
        }
    }

    /// Node `i` stopped, so that no write has to reach it.
    pub(super) fn stopped(&mut self, i: NodeIx) {
        self.open.iter_mut().for_each(|write| write.missing.retain(|&at| at != i));
    }

    /// Whether node `i` has no open write.
    pub(super) fn is_done(&self, i: NodeIx) -> bool {
        self.open.iter().all(|write| write.node != i)
    }

    /// Whether no write is open.
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether node `at` shows everything that is owed, except for keys with open writes.
    pub(super) fn are_shown(&self, world: &World, at: NodeIx) -> bool {
        self.owed
            .iter()
            .all(|(key, expected)| self.is_open(key) || expected.is_shown(world, at, key))
    }

    /// How many acknowledged writes at least one of the nodes in `honest` lacks.
    pub(super) fn lost(&self, world: &World, honest: &[NodeIx]) -> u64 {
        let is_lost = |(key, expected): &&(Key, Expected)| {
            honest.iter().any(|&at| !expected.is_shown(world, at, key))
        };
        self.owed.iter().filter(is_lost).count() as u64
    }
}

/// A fork that not all honest nodes have convicted yet.
struct Fork {
    author: NodeId,
    at: Time,
    /// Whether both frames were sent to an honest node on a network without loss.
    arrived: bool,
    /// Nodes that have not convicted it yet.
    missing: Vec<NodeIx>,
}

#[derive(Default)]
pub(super) struct Forks {
    open: Vec<Fork>,
    /// The authors that each honest node has convicted.
    convicted: HashMap<NodeIx, HashSet<NodeId, FixedState>, FixedState>,
    /// Milliseconds from each fork until all honest nodes had convicted it.
    took_ms: Vec<u64>,
}

impl Forks {
    /// Node `i` forks its chain. The nodes in `honest` have to convict it.
    pub(super) fn fork(&mut self, world: &mut World, i: NodeIx, honest: &[NodeIx], lossy: bool) {
        let receivers = world.fork(i);
        let has_honest = |half: &Vec<NodeIx>| half.iter().any(|at| honest.contains(at));
        self.open.push(Fork {
            author: world.id(i),
            at: world.now(),
            arrived: !lossy && receivers.iter().all(has_honest),
            missing: honest.to_vec(),
        });
    }

    /// Updates which nodes have convicted which authors.
    pub(super) fn update(&mut self, world: &mut World, honest: &[NodeIx]) {
        for &i in honest {
            for event in world.take_events(i) {
                if let Event::Convicted(author, _) = event {
                    self.convicted.entry(i).or_default().insert(author);
                }
            }
        }
        let now = world.now();
        for fork in &mut self.open {
            let convicted = &self.convicted;
            let has = |at: &NodeIx| convicted.get(at).is_some_and(|of| of.contains(&fork.author));
            fork.missing.retain(|at| !has(at));
            if fork.missing.is_empty() {
                self.took_ms.push(now.since(fork.at).as_millis() as u64);
            }
        }
        self.open.retain(|fork| !fork.missing.is_empty());
    }

    /// Node `i` stopped, so that it does not have to convict anything.
    pub(super) fn stopped(&mut self, i: NodeIx) {
        self.open.iter_mut().for_each(|fork| fork.missing.retain(|&at| at != i));
    }

    /// How many honest nodes were convicted by another one.
    pub(super) fn honest_convicted(&self, world: &World) -> u64 {
        let all: HashSet<&NodeId, FixedState> = self.convicted.values().flatten().collect();
        let honest = |id: &&&NodeId| world.by_id(id).is_none_or(|i| world.is_honest(i));
        all.iter().filter(honest).count() as u64
    }

    /// Milliseconds of the slowest conviction, if there was one.
    pub(super) fn slowest_ms(&self) -> Option<u64> {
        self.took_ms.iter().copied().max()
    }

    /// How many forks took longer than `max_ms` to convict, or are not convicted although both
    /// frames reached honest nodes. On a lossy network, both are known to have arrived if one node
    /// convicted the author, or if two nodes hold different frames.
    pub(super) fn unconvicted(&self, world: &World, honest: &[NodeIx], max_ms: u64) -> u64 {
        let late = self.took_ms.iter().filter(|&&ms| ms > max_ms).count();
        let known = |author: &NodeId| self.convicted.values().any(|of| of.contains(author));
        let arrived = |fork: &&Fork| {
            fork.arrived || known(&fork.author) || world.branches(honest, &fork.author) > 1
        };
        (late + self.open.iter().filter(arrived).count()) as u64
    }
}
