//! No clock undoes anything: each scenario runs with clocks that are behind or ahead by minutes,
//! days and years, from a start or after a step, with and without links, with two or three nodes.

use crate::common::{agree_within, incr, key, seconds, set, settled, shown};
use knhk_mesh_core::config::{Config, Detect};
use knhk_mesh_core::crdt::Op;
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_sim::World;

const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 1_440 * MINUTE_MS;
const ERRORS_MS: [i64; 3] = [10 * MINUTE_MS, 3 * DAY_MS, 800 * DAY_MS];

/// How the clock of node 0 is wrong.
#[derive(Clone, Copy, Debug)]
struct Fault {
    nodes: usize,
    ahead_ms: i64,
    /// Whether the node restarts when its clock changes.
    restarts: bool,
    is_offline: bool,
}

fn faults(signs: &[i64]) -> Vec<Fault> {
    let errors = signs.iter().flat_map(|sign| ERRORS_MS.map(|error| sign * error));
    let of_error = |ahead_ms| {
        (0..8).map(move |bits| Fault {
            nodes: 2 + (bits & 1),
            ahead_ms,
            restarts: bits & 2 > 0,
            is_offline: bits & 4 > 0,
        })
    };
    errors.flat_map(of_error).collect()
}

fn mesh(nodes: usize) -> World {
    settled(nodes, Config { detect: Detect::Fast, ..Config::default() }, 21)
}

fn set_clock(world: &mut World, node: usize, ahead_ms: i64, restarts: bool) {
    if restarts {
        world.stop(node);
    }
    world.set_clock_error(node, ahead_ms);
    if restarts {
        let others: Vec<_> = (0..world.len()).filter(|other| *other != node).collect();
        world.restart(node, true, &others);
    }
}

impl Fault {
    fn begin(self, world: &mut World) {
        if self.is_offline {
            world.split(1);
        }
        set_clock(world, 0, self.ahead_ms, self.restarts);
    }

    fn end(self, world: &mut World) {
        set_clock(world, 0, 0, self.restarts);
        world.run_for(seconds(3));
        if self.is_offline {
            world.heal(1);
        }
        world.run_for(seconds(20));
        agree_within(world, seconds(60));
    }
}

/// Returns whether the write was acknowledged. A refusal has to name the clock.
fn try_write(world: &mut World, node: usize, op: &Op) -> bool {
    let id = world.write(node, op);
    world.run_for(seconds(1));
    match world.outcome(node, id).unwrap() {
        Ok(_) => true,
        Err(WriteError::WrongClock { .. }) => false,
        Err(other) => panic!("{other}"),
    }
}

fn write(world: &mut World, node: usize, op: &Op) {
    assert!(try_write(world, node, op), "{op:?} at node {node}");
}

fn expiring(k: &str, value: &str, ttl_s: u64) -> Op {
    Op::Set { key: key(k), value: value.to_owned().into(), ttl: Some(seconds(ttl_s)) }
}

/// A value that is long enough to be freed when it has expired.
fn long() -> String {
    "x".repeat(500)
}

/// Node 0 overwrites, deletes and removes what node 1 has written.
fn write_history(world: &mut World) {
    write(world, 1, &set("plan", "old"));
    write(world, 1, &set("draft", "old"));
    write(world, 1, &expiring("lock", "old", 300));
    write(world, 1, &Op::Add { key: key("team"), member: "eve".into() });
    write(world, 1, &Op::Put { key: key("note"), value: "old".into() });
    write(world, 1, &incr("count", 5));
    write(world, 0, &set("theirs", "old"));
    write(world, 0, &set("plan", "new"));
    write(world, 0, &Op::Delete { key: key("draft") });
    write(world, 0, &Op::Delete { key: key("lock") });
    write(world, 0, &Op::Remove { key: key("team"), member: "eve".into() });
    write(world, 0, &Op::Put { key: key("note"), value: "new".into() });
    world.clear(0, key("count"));
    write(world, 0, &incr("count", 2));
    write(world, 0, &expiring("lease", &long(), 300));
    write(world, 1, &set("theirs", "new"));
}

fn assert_history(world: &World, case: &str) {
    for i in 0..world.len() {
        let values = ["plan", "theirs", "draft", "lock", "lease"].map(|k| shown(world, i, k));
        let new = Some("new".to_owned());
        assert_eq!(values, [new.clone(), new, None, None, Some(long())], "node {i}, {case}");
        let (store, now) = (world.node(i).store(Scope::Mesh), world.clock().wall);
        let notes: Vec<_> =
            store.siblings(&key("note"), now).into_iter().map(|it| it.value).collect();
        assert_eq!(notes, ["new"], "node {i}, {case}");
        assert!(store.members_of(&key("team"), now).unwrap_or_default().is_empty(), "{case}");
        assert_eq!(store.counter(&key("count"), now), Some(2), "node {i}, {case}");
    }
}

fn assert_shown(world: &World, k: &str, value: Option<&str>, case: &str) {
    for i in 0..world.len() {
        assert_eq!(shown(world, i, k).as_deref(), value, "{k} at node {i}, {case}");
    }
}

/// Each node overwrites the value of the one before.
fn assert_all_write(world: &mut World, case: &str) {
    for i in 0..world.len() {
        assert!(try_write(world, i, &set("plan", &i.to_string())), "node {i}, {case}");
        assert_shown(world, "plan", Some(&i.to_string()), case);
        let (node, now) = (world.node(i), world.clock_of(i));
        assert_eq!((node.clock_behind(now), node.stamps_ahead(now)), (None, None), "{case}");
    }
}

#[test]
fn what_was_acknowledged_before_and_during_a_wrong_clock_stays() {
    for fault in faults(&[-1, 1]) {
        let (mut world, case) = (mesh(fault.nodes), format!("{fault:?}"));
        write_history(&mut world);
        write(&mut world, 1, &set("early", "old"));
        write(&mut world, 1, &set("late", "old"));
        fault.begin(&mut world);
        let early = try_write(&mut world, 0, &set("early", "new"));
        world.run_for(seconds(30));
        let late = try_write(&mut world, 0, &set("late", "new"));
        // New keys take the slots of whatever seems to have expired.
        let fresh =
            ["a", "b", "c", "d"].map(|k| (k, try_write(&mut world, 0, &expiring(k, k, 300))));
        fault.end(&mut world);
        assert_history(&world, &case);
        for (k, is_written) in [("early", early), ("late", late)] {
            assert_shown(&world, k, Some(if is_written { "new" } else { "old" }), &case);
        }
        for (k, is_written) in fresh {
            assert_shown(&world, k, is_written.then_some(k), &case);
        }
        assert_all_write(&mut world, &case);
    }
}

#[test]
fn a_clock_that_is_behind_refuses_writes_that_would_lose_against_older_ones() {
    for fault in faults(&[-1]) {
        let mut world = mesh(fault.nodes);
        fault.begin(&mut world);
        world.run_for(seconds(5));
        assert!(!try_write(&mut world, 0, &set("plan", "lost")), "{fault:?}");
    }
    let mut world = mesh(2);
    world.set_clock_error(0, -MINUTE_MS);
    world.run_for(seconds(300));
    assert!(!try_write(&mut world, 0, &set("plan", "lost")), "it has passed its latest stamp");
}

#[test]
fn a_node_that_is_offline_writes_once_its_clock_is_right() {
    for fault in faults(&[-1, 1]).into_iter().filter(|fault| fault.is_offline) {
        let (mut world, case) = (mesh(fault.nodes), format!("{fault:?}"));
        write(&mut world, 1, &set("plan", "old"));
        fault.begin(&mut world);
        try_write(&mut world, 0, &set("plan", "meanwhile"));
        set_clock(&mut world, 0, 0, fault.restarts);
        assert!(try_write(&mut world, 0, &set("plan", "new")), "{case}");
        write(&mut world, 0, &expiring("lease", "held", 60));
        fault.end(&mut world);
        assert_shown(&world, "plan", Some("new"), &case);
        assert_shown(&world, "lease", Some("held"), &case);
        world.run_for(seconds(60));
        assert_shown(&world, "lease", None, &case);
    }
}

#[test]
fn a_write_with_a_clock_that_was_ahead_does_not_replace_a_later_one() {
    for fault in faults(&[1]).into_iter().filter(|fault| fault.is_offline && !fault.restarts) {
        let mut world = mesh(fault.nodes);
        fault.begin(&mut world);
        write(&mut world, 0, &set("plan", "earlier"));
        world.run_for(seconds(10));
        write(&mut world, 1, &set("plan", "later"));
        fault.end(&mut world);
        assert_shown(&world, "plan", Some("later"), &format!("{fault:?}"));
    }
}

/// Sets all clocks, one after the other.
fn set_all_clocks(world: &mut World, ahead_ms: i64, restarts: bool) {
    for node in 0..world.len() {
        set_clock(world, node, ahead_ms, restarts);
    }
    world.run_for(seconds(30));
}

#[test]
fn clocks_that_are_all_wrong_for_a_while_change_nothing() {
    for fault in faults(&[-1, 1]).into_iter().filter(|fault| !fault.is_offline) {
        let (mut world, case) = (mesh(fault.nodes), format!("{fault:?}"));
        // Before the clocks go back, either they are ahead or they are right.
        set_all_clocks(&mut world, fault.ahead_ms.max(0), fault.restarts);
        write_history(&mut world);
        set_all_clocks(&mut world, fault.ahead_ms.min(0), fault.restarts);
        set_all_clocks(&mut world, 0, fault.restarts);
        agree_within(&mut world, seconds(60));
        assert_history(&world, &case);
        assert_all_write(&mut world, &case);
    }
}

#[test]
fn the_only_member_loses_nothing_and_goes_on_writing() {
    for fault in faults(&[-1, 1]).into_iter().filter(|it| it.nodes == 2 && !it.is_offline) {
        let (mut world, case) = (mesh(1), format!("{fault:?}"));
        write(&mut world, 0, &expiring("before", &long(), 300));
        set_clock(&mut world, 0, fault.ahead_ms, fault.restarts);
        world.run_for(seconds(30));
        set_clock(&mut world, 0, fault.ahead_ms, fault.restarts);
        world.run_for(seconds(30));
        write(&mut world, 0, &expiring("during", "kept", 300));
        set_clock(&mut world, 0, 0, fault.restarts);
        write(&mut world, 0, &set("after", "kept"));
        world.add();
        world.run_for(seconds(20));
        assert_shown(&world, "before", Some(&long()), &case);
        assert_shown(&world, "during", Some("kept"), &case);
        assert_shown(&world, "after", Some("kept"), &case);
        assert_all_write(&mut world, &case);
    }
}

#[test]
fn the_only_member_trusts_a_clock_that_has_run_for_an_hour() {
    let mut world = mesh(1);
    write(&mut world, 0, &expiring("lease", "held", 86_400));
    world.set_clock_error(0, -3 * DAY_MS);
    world.run_for(seconds(3_500));
    assert!(world.node(0).stamps_ahead(world.clock_of(0)).is_some());
    world.run_for(seconds(200));
    assert_eq!(world.node(0).stamps_ahead(world.clock_of(0)), None);
    world.set_clock_error(0, 0);
    assert_shown(&world, "lease", Some("held"), "the clock was wrong after all");
    let is_verified =
        |world: &World| world.node(0).verified_time(world.clock_of(0)) == world.clock_of(0).wall;
    world.run_for(seconds(3_500));
    assert!(!is_verified(&world));
    world.run_for(seconds(200));
    assert!(is_verified(&world));
}
