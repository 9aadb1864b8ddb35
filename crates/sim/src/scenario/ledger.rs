//! The ledger of all writes and their results, which finds acknowledged writes that were lost. Each
//! author has its own counter and register, whose values show how many of its writes a node has.
//! All authors also write to one shared counter, register, set and multi-value register, which
//! shows whether merges are correct.
//!
//! An acknowledged write is on the disk of its author and under way to others. It must survive as
//! long as the author returns with its disk. If the disk is lost or the author never returns, only
//! what all honest nodes held at that time must survive.

use std::collections::BTreeMap;

use bytes::Bytes;
use knhk_mesh_core::crdt::{Key, Op};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::messages::Receipt;
use knhk_mesh_core::messages::sink::WriteId;
use knhk_mesh_core::rng::Rng;

use crate::engine::Ms;
use crate::world::{NodeIx, World};

/// The counter to which all authors add.
const SHARED_COUNTER: &str = "shared";
/// The last-writer-wins register that all authors set.
const SHARED_REGISTER: &str = "contested";
/// The set to which each author adds itself, and members that all authors add and remove.
const SHARED_SET: &str = "common";
/// The multi-value register that all authors set.
const SHARED_MULTI: &str = "disputed";
/// How many members of the set all authors add and remove.
const TEMPORARY_MEMBERS: u32 = 4;

/// How much older than the newest write the value of a last-writer-wins register may be, in
/// milliseconds: twice the tolerated clock error, plus network delays.
const SKEW: Ms = 10_000;
/// The time of a write that is still unanswered, and may be signed at any time.
const UNANSWERED: Ms = Ms::MAX - SKEW;

/// The values of an author's counter and register, both of which only increase.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Figures {
    counter: u64,
    register: u64,
}

impl Figures {
    fn min(self, other: Self) -> Self {
        Figures {
            counter: self.counter.min(other.counter),
            register: self.register.min(other.register),
        }
    }

    fn reaches(self, other: Self) -> bool {
        self.counter >= other.counter && self.register >= other.register
    }
}

#[derive(Clone, Debug, Default)]
struct Author {
    /// What it wrote, whether acknowledged or not.
    written: Figures,
    /// What must survive if it returns.
    owed: Figures,
    /// What must survive if it does not return; only while it is down.
    owed_without: Option<Figures>,
    pending: Vec<(WriteId, Write)>,
    /// How much it added to the shared counter, and how much of it was acknowledged.
    shared: (u64, u64),
    /// The latest possible timestamp of each value that it wrote to the shared registers. A value
    /// gets its timestamp when it is signed, which can be later on a node that is starting.
    values: Vec<Ms>,
    /// When it last set the shared register, if that was acknowledged.
    set_register: Option<Ms>,
    /// Whether the write that adds it to the shared set was acknowledged.
    joined: bool,
}

impl Author {
    /// A new value for a shared register, which no other write has.
    fn value(&mut self, i: NodeIx, write: &mut Write) -> Bytes {
        write.value = Some(self.values.len());
        self.values.push(UNANSWERED);
        Bytes::from(format!("{i}/{}", self.values.len()))
    }

    /// The write has been answered, or never will be.
    fn settle(&mut self, write: &Write, now: Ms) {
        if let Some(value) = write.value {
            self.values[value] = now;
        }
    }
}

/// What one write adds to the account of its author.
#[derive(Clone, Copy, Debug, Default)]
struct Write {
    figures: Figures,
    shared: u64,
    joins: bool,
    /// The index of its value in [`Author::values`].
    value: Option<usize>,
    /// When it set the shared register.
    set_register: Option<Ms>,
}

/// The accounts of all authors.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    authors: BTreeMap<NodeIx, Author>,
    pub(super) acknowledged: u64,
    pub(super) refused: u64,
    /// Acknowledged writes that were lost with a disk.
    pub(super) gone: u64,
}

pub(super) fn key(text: &str) -> Key {
    let key = Key::try_from(text);
    assert!(key.is_ok(), "a short name is a key");
    let Ok(key) = key else { unreachable!() };
    key
}

fn counter_of(i: NodeIx) -> Key {
    key(&format!("n/{i}"))
}

fn register_of(i: NodeIx) -> Key {
    key(&format!("s/{i}"))
}

fn temporary_member(rng: &mut Rng) -> Bytes {
    Bytes::from(format!("passing-{}", rng.below(TEMPORARY_MEMBERS)))
}

/// Milliseconds since the start.
fn now_ms(world: &World) -> Ms {
    world.now().0 / 1_000_000
}

/// The counter and register of author `of`, as node `at` shows them.
fn shown(world: &World, at: NodeIx, of: NodeIx) -> Figures {
    let wall = world.clock_of(at).wall;
    let store = world.node(at).store(Scope::Mesh);
    let counter = store.counter(&counter_of(of), wall).unwrap_or_default();
    let register = store.get(&register_of(of), wall);
    let number = |value: &[u8]| core::str::from_utf8(value).ok()?.parse().ok();
    Figures {
        counter: u64::try_from(counter).unwrap_or_default(),
        register: register.and_then(|r| number(&r.value)).unwrap_or_default(),
    }
}

impl Ledger {
    /// Node `i` writes something at random.
    pub(super) fn write(&mut self, world: &mut World, i: NodeIx, rng: &mut Rng) {
        let author = self.authors.entry(i).or_default();
        let mut write = Write::default();
        let op = match rng.below(8) {
            0 | 1 => {
                author.written.counter += 1;
                write.figures.counter = 1;
                Op::Incr { key: counter_of(i), by: 1 }
            }
            2 | 3 => {
                author.written.register += 1;
                write.figures.register = author.written.register;
                let value = Bytes::from(write.figures.register.to_string());
                Op::Set { key: register_of(i), value, ttl: None }
            }
            4 => {
                author.shared.0 += 1;
                write.shared = 1;
                Op::Incr { key: key(SHARED_COUNTER), by: 1 }
            }
            5 => {
                let value = author.value(i, &mut write);
                write.set_register = Some(now_ms(world));
                Op::Set { key: key(SHARED_REGISTER), value, ttl: None }
            }
            6 => {
                let value = author.value(i, &mut write);
                Op::Put { key: key(SHARED_MULTI), value }
            }
            _ => match rng.below(3) {
                0 => {
                    write.joins = true;
                    Op::Add { key: key(SHARED_SET), member: Bytes::from(i.to_string()) }
                }
                1 => Op::Add { key: key(SHARED_SET), member: temporary_member(rng) },
                _ => Op::Remove { key: key(SHARED_SET), member: temporary_member(rng) },
            },
        };
        let id = world.write(i, &op);
        author.pending.push((id, write));
    }

    /// Takes the results of the writes of node `i`. Returns those of writes that are not in the
    /// ledger.
    pub(super) fn collect(
        &mut self,
        world: &mut World,
        i: NodeIx,
    ) -> Vec<(WriteId, Result<Receipt, WriteError>)> {
        let mut others = Vec::new();
        for (id, result) in world.take_outcomes(i) {
            let author = self.authors.entry(i).or_default();
            let Some(at) = author.pending.iter().position(|(pending, _)| *pending == id) else {
                others.push((id, result));
                continue;
            };
            let (_, write) = author.pending.swap_remove(at);
            author.settle(&write, now_ms(world));
            if result.is_err() {
                self.refused += 1;
                continue;
            }
            self.acknowledged += 1;
            author.owed.counter += write.figures.counter;
            author.owed.register = author.owed.register.max(write.figures.register);
            author.shared.1 += write.shared;
            author.joined |= write.joins;
            author.set_register = author.set_register.max(write.set_register);
        }
        others
    }

    /// The process of node `i` ended; `live` are the honest nodes that run.
    pub(super) fn stopped(&mut self, world: &mut World, i: NodeIx, live: &[NodeIx]) {
        self.collect(world, i);
        if let Some(author) = self.authors.get_mut(&i) {
            // Unanswered writes may or may not survive.
            for (_, write) in core::mem::take(&mut author.pending) {
                author.settle(&write, now_ms(world));
            }
            let least = live.iter().fold(author.owed, |all, &at| all.min(shown(world, at, i)));
            author.owed_without = Some(if live.is_empty() { Figures::default() } else { least });
        }
        // The node may have been the last one that held the records of another node that is down.
        let down = self.authors.iter_mut().filter(|(_, author)| author.owed_without.is_some());
        for (&of, author) in down {
            let Some(owed) = &mut author.owed_without else { continue };
            if live.iter().any(|&at| shown(world, at, of).reaches(*owed)) {
                continue;
            }
            let best = live.iter().map(|&at| shown(world, at, of));
            let counter = best.clone().map(|f| f.counter).max().unwrap_or_default();
            let register = best.map(|f| f.register).max().unwrap_or_default();
            *owed = owed.min(Figures { counter, register });
        }
    }

    /// Node `i` runs again with its disk.
    pub(super) fn returned(&mut self, i: NodeIx) {
        if let Some(author) = self.authors.get_mut(&i) {
            author.owed_without = None;
        }
    }

    /// The disk of node `i` is lost; `live` are the honest nodes that run.
    pub(super) fn lost_disk(&mut self, world: &World, i: NodeIx, live: &[NodeIx]) {
        let Some(author) = self.authors.get_mut(&i) else { return };
        let held = live.iter().filter(|&&at| at != i).map(|&at| shown(world, at, i));
        let least = held.reduce(Figures::min).unwrap_or_default();
        let left = author.owed.min(least);
        self.gone += author.owed.counter - left.counter;
        self.gone += u64::from(left.register < author.owed.register);
        // Which of its writes to shared keys were only on the lost disk is not known.
        (author.shared.1, author.joined, author.set_register) = (0, false, None);
        author.owed = left;
        author.owed_without = None;
    }

    /// Writes of single authors that node `at` lacks, and values that it shows although the author
    /// did not write them. `returns` tells whether an author can bring its records back.
    pub(super) fn errors_by_author(
        &self,
        world: &World,
        at: NodeIx,
        returns: impl Fn(NodeIx) -> bool,
    ) -> Vec<String> {
        let mut errors = Vec::new();
        for (&of, author) in self.authors.iter().filter(|(of, _)| world.is_honest(**of)) {
            let owed = match author.owed_without {
                Some(owed) if !returns(of) => owed,
                _ => author.owed,
            };
            let shown = shown(world, at, of);
            if !shown.reaches(owed) {
                errors.push(format!("node {at} lost {owed:?} of node {of}: it shows {shown:?}"));
            }
            if !author.written.reaches(shown) {
                let written = author.written;
                errors
                    .push(format!("node {at} shows {shown:?} of node {of}; it wrote {written:?}"));
            }
        }
        errors
    }

    /// What is wrong with the shared keys at node `at`.
    pub(super) fn errors_in_shared(
        &self,
        world: &World,
        at: NodeIx,
        returns: impl Fn(NodeIx) -> bool,
    ) -> Vec<String> {
        let store = world.node(at).store(Scope::Mesh);
        let wall = world.clock_of(at).wall;
        let survives = |of: NodeIx, author: &Author| {
            world.is_honest(of) && (author.owed_without.is_none() || returns(of))
        };
        let kept = self.authors.iter().filter(|(of, author)| survives(**of, author));
        let mut errors = Vec::new();

        let owed: u64 = kept.clone().map(|(_, author)| author.shared.1).sum();
        let written: u64 = self.authors.values().map(|author| author.shared.0).sum();
        let count = store.counter(&key(SHARED_COUNTER), wall).unwrap_or_default();
        if !(i128::from(owed)..=i128::from(written)).contains(&count) {
            errors.push(format!("node {at} counts {count}; expected {owed} to {written}"));
        }

        let members = store.members_of(&key(SHARED_SET), wall).unwrap_or_default();
        for (of, _) in kept.clone().filter(|(_, author)| author.joined) {
            if !members.contains(&of.to_string().as_bytes()) {
                errors.push(format!("node {at} lacks node {of} in the shared set"));
            }
        }

        let single = store.get(&key(SHARED_REGISTER), wall);
        let newest = kept.filter_map(|(_, author)| author.set_register).max();
        let time = single.as_ref().and_then(|shown| self.time_of(&shown.value));
        if let Some(newest) = newest.filter(|&at| time.is_none_or(|time| time + SKEW < at)) {
            let time = time.map_or("no value".into(), |ms| format!("a value of {ms} ms"));
            errors.push(format!(
                "node {at} shows {time} in the shared register, which was set at {newest} ms"
            ));
        }

        let multi = store.siblings(&key(SHARED_MULTI), wall);
        let values = single.iter().map(|shown| &shown.value[..]);
        let values = values.chain(multi.iter().map(|shown| &shown.value[..]));
        for value in values.filter(|value| self.time_of(value).is_none()) {
            let value = String::from_utf8_lossy(value);
            errors.push(format!("node {at} shows {value}, which was never written"));
        }
        errors
    }

    /// The latest possible timestamp of a value in a shared register, or `None` if no author wrote
    /// it.
    fn time_of(&self, value: &[u8]) -> Option<Ms> {
        let (author, n) = core::str::from_utf8(value).ok()?.split_once('/')?;
        let author = self.authors.get(&author.parse::<NodeIx>().ok()?)?;
        author.values.get(n.parse::<usize>().ok()?.checked_sub(1)?).copied()
    }

    /// How many writes of node `i` have no result.
    pub(super) fn unanswered(&self, i: NodeIx) -> usize {
        self.authors.get(&i).map_or(0, |author| author.pending.len())
    }

    /// Everything that node `at` shows: names and values.
    pub(super) fn values_at(&self, world: &World, at: NodeIx) -> Vec<(String, String)> {
        let store = world.node(at).store(Scope::Mesh);
        let wall = world.clock_of(at).wall;
        let own = self.authors.keys().map(|&of| (format!("author {of}"), shown(world, at, of)));
        let own = own.map(|(name, figures)| (name, format!("{figures:?}")));
        let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
        let texts = |values: Vec<&[u8]>| values.into_iter().map(text).collect::<Vec<_>>().join(" ");
        let counter = store.counter(&key(SHARED_COUNTER), wall);
        let register = store.get(&key(SHARED_REGISTER), wall);
        let members = store.members_of(&key(SHARED_SET), wall).unwrap_or_default();
        let multi = store.siblings(&key(SHARED_MULTI), wall);
        let shared = [
            (SHARED_COUNTER, counter.map(|n| n.to_string()).unwrap_or_default()),
            (SHARED_REGISTER, register.map(|shown| text(&shown.value)).unwrap_or_default()),
            (SHARED_SET, texts(members)),
            (SHARED_MULTI, texts(multi.iter().map(|shown| &shown.value[..]).collect())),
        ];
        own.chain(shared.map(|(name, value)| (name.to_owned(), value))).collect()
    }
}

/// A key of which two nodes show different values. `values` are those of [`Ledger::values_at`] for
/// nodes in the same state.
pub(super) fn difference(
    values: impl Fn(NodeIx) -> Vec<(String, String)>,
    live: &[NodeIx],
) -> Option<String> {
    let (&first, others) = live.split_first()?;
    let expected = values(first);
    others.iter().find_map(|&i| {
        let found = values(i);
        let ((name, a), (_, b)) = expected.iter().zip(&found).find(|(a, b)| a != b)?;
        Some(format!("in one state, node {first} shows {name} as `{a}` and node {i} as `{b}`"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::Network;
    use core::time::Duration;
    use knhk_mesh_core::config::Config;

    /// Four nodes that agree on eighty writes.
    fn written() -> (Ledger, World) {
        let mut world = World::new(4, Config::default(), Network::default(), 1);
        world.run_for(Duration::from_secs(3));
        let mut ledger = Ledger::default();
        let mut rng = Rng::new(5);
        for n in 0..80 {
            ledger.write(&mut world, n % 4, &mut rng);
            world.run_for(Duration::from_millis(20));
        }
        world.run_for(Duration::from_secs(3));
        (0..4).for_each(|i| drop(ledger.collect(&mut world, i)));
        (ledger, world)
    }

    #[test]
    fn shared_values_outside_their_limits_are_errors() {
        let (mut ledger, world) = written();
        let errors = |ledger: &Ledger| ledger.errors_in_shared(&world, 2, |_| true);
        assert_eq!(errors(&ledger), Vec::<String>::new());
        assert!(ledger.authors.values().all(|author| author.pending.is_empty()));
        let author = ledger.authors.get_mut(&1).unwrap();
        author.shared = (author.shared.0 + 1, author.shared.1 + 100);
        assert!(errors(&ledger)[0].contains("node 2 counts"));
        for author in ledger.authors.values_mut() {
            author.shared = (0, 0);
            author.set_register = None;
            author.values.clear();
        }
        let errors = errors(&ledger);
        assert!(errors[0].contains("expected 0 to 0"), "{errors:?}");
        assert!(errors.iter().any(|what| what.contains("never written")), "{errors:?}");
    }

    #[test]
    fn an_old_value_in_the_shared_register_is_an_error() {
        let (mut ledger, world) = written();
        let times = ledger.authors.values_mut().filter_map(|author| author.set_register.as_mut());
        // As if the newest value had been written much later.
        *times.max().unwrap() += SKEW + 10_000;
        let errors = ledger.errors_in_shared(&world, 2, |_| true);
        assert!(errors.len() == 1 && errors[0].contains("the shared register"), "{errors:?}");
    }

    #[test]
    fn a_deferred_write_is_as_new_as_its_answer() {
        let (mut ledger, mut world) = written();
        ledger.lost_disk(&world, 3, &[0, 1, 2]);
        world.kill(3);
        ledger.stopped(&mut world, 3, &[0, 1, 2]);
        world.network().split(3);
        world.restart(3, false, &[]);
        ledger.returned(3);
        let set_register = |world: &mut World, ledger: &mut Ledger, i: NodeIx, at| {
            let author = ledger.authors.get_mut(&i).unwrap();
            let mut write = Write { set_register: at, ..Write::default() };
            let value = author.value(i, &mut write);
            let id = world.write(i, &Op::Set { key: key(SHARED_REGISTER), value, ttl: None });
            author.pending.push((id, write));
        };
        // Without a peer node 3 defers its write, which is therefore newer than that of node 0.
        set_register(&mut world, &mut ledger, 3, None);
        world.run_for(Duration::from_millis(2 * SKEW));
        let now = now_ms(&world);
        set_register(&mut world, &mut ledger, 0, Some(now));
        world.run_for(Duration::from_secs(1));
        world.heal(1);
        world.run_for(Duration::from_secs(10));
        (0..4).for_each(|i| drop(ledger.collect(&mut world, i)));
        assert_eq!(ledger.unanswered(3), 0);
        let wall = world.clock_of(0).wall;
        let shown = world.node(0).store(Scope::Mesh).get(&key(SHARED_REGISTER), wall);
        assert!(shown.is_some_and(|shown| shown.value.starts_with(b"3/")));
        assert_eq!(ledger.errors_in_shared(&world, 0, |_| true), Vec::<String>::new());
    }

    #[test]
    fn nodes_that_show_different_values_are_found() {
        let (ledger, mut world) = written();
        let difference = |world: &World| difference(|i| ledger.values_at(world, i), &[0, 1, 2, 3]);
        assert_eq!(difference(&world), None);
        // Only the writer has this value yet.
        world.write(3, &Op::Set { key: key(SHARED_REGISTER), value: "3/1".into(), ttl: None });
        assert!(difference(&world).is_some_and(|what| what.contains(SHARED_REGISTER)));
    }
}
