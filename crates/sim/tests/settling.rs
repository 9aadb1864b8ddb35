//! A deletion is freed when every member has passed on its records, and not before (ADR 0161).

use core::time::Duration;

use knhk_mesh_core::config::{Admission, Config, Detect};
use knhk_mesh_core::crdt::{Op, ValueKind};
use knhk_mesh_core::frame::{Kind, Slot};
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::node::{EPHEMERAL_SILENCE, Tuning};
use knhk_mesh_sim::latency::Latency;
use knhk_mesh_sim::{Network, World};

use crate::common::{
    agree_within, incr, key, ms, seconds, set, settled, settled_over, shown, sized,
};

const GC_INTERVAL: Duration = Duration::from_secs(2);
const RETENTION: Duration = Duration::from_secs(10);

fn with_passes() -> Config {
    let (admission, detect) = (Admission::Passes, Detect::Auto);
    Config { admission, detect, has_disk: true, ..Config::default() }
}

fn delete(name: &str) -> Op {
    Op::Delete { key: key(name) }
}

fn short_times() -> Tuning {
    Tuning { retention: RETENTION, gc_interval: GC_INTERVAL, ..Tuning::default() }
}

/// Restarts each node with shorter times, because the first pass is scheduled at the start.
fn shorten_times(world: &mut World) {
    let tuning = short_times();
    for i in 0..world.len() {
        world.kill(i);
        world.restart(i, true, &[(i + 1) % world.len()]);
        world.node_mut(i).set_tuning(tuning);
        world.run_for(ms(300));
    }
    agree_within(world, seconds(60));
}

fn three_regions(nodes: usize) -> World {
    let ways = "regions = ['a', 'b', 'c']\none_way_ms = [[1, 50, 70], [50, 1, 90], [70, 90, 1]]";
    let latency = Latency::from_toml("three regions", ways).unwrap();
    let mut world =
        settled_over(Network { latency, ..Network::default() }, nodes, with_passes(), 1);
    (0..3).for_each(|i| world.make_inviter(i));
    shorten_times(&mut world);
    world
}

/// The first `writers` nodes count in turn, 40 times a second, so that roots are rarely equal.
fn run_busy(world: &mut World, writers: usize, time: Duration) {
    for turn in 0..time.as_millis() as usize / 25 {
        if world.is_up(turn % writers) {
            world.write(turn % writers, &incr("busy", 1));
        }
        world.run_for(ms(25));
    }
}

fn has_records_of(world: &World, at: usize, name: &str) -> bool {
    !world.node(at).store(Scope::Mesh).live_records(ValueKind::Lww, name.as_bytes()).is_empty()
}

/// Whether a new key of node `i` takes the slot of its deletion of `name`.
fn is_freed(world: &mut World, i: usize, name: &str) -> bool {
    world.write(i, &set(&format!("new-{:?}", world.now()), "v"));
    world.run_for(ms(200));
    !has_records_of(world, i, name)
}

#[test]
fn a_busy_mesh_in_three_regions_frees_without_links_and_waits_for_an_offline_member() {
    let nodes = sized(45, 100);
    let mut world = three_regions(nodes);
    let offline = nodes - 1;
    let tuning = short_times();

    // A node that has never restarted, so that it cannot lack records of its own.
    let deleter = world.add_alone();
    world.node_mut(deleter).set_tuning(tuning);
    world.dial(deleter, 0);
    let runner = world.add_ephemeral(0);
    run_busy(&mut world, nodes, seconds(3));
    world.write(runner, &Op::Set { key: key("log"), value: "v".into(), ttl: Some(seconds(1)) });
    run_busy(&mut world, nodes, seconds(1));
    world.leave(runner);
    run_busy(&mut world, nodes, seconds(1));
    world.kill(runner);

    world.kill(offline);
    world.write(deleter, &set("gone", "v"));
    world.write(deleter, &delete("gone"));
    run_busy(&mut world, nodes, 2 * RETENTION);
    assert!(!is_freed(&mut world, deleter, "gone"));
    assert!(!world.node(0).is_forgotten_member(&world.id(runner)));

    world.restart(offline, true, &[0, 1, 2]);
    world.node_mut(offline).set_tuning(tuning);
    run_busy(&mut world, nodes, 2 * RETENTION);
    let links = world.links().filter(|(a, b)| *a == deleter || *b == deleter).count();
    assert!(links < nodes / 2, "{links} links");
    assert!(is_freed(&mut world, deleter, "gone"));
    assert!(world.node(1).is_forgotten_member(&world.id(runner)));
}

#[test]
fn an_idle_mesh_stops_signing_fingerprints() {
    let mut world = three_regions(30);
    world.write(1, &set("key", "v"));
    world.run_for(8 * GC_INTERVAL);

    let store = world.node(0).store(Scope::Mesh);
    let last = |i| store.record(&world.id(i), Slot::TRACE).map(|live| live.record.head.kind);
    assert!((0..30).any(|i| last(i) == Some(Kind::FINGERPRINT)));
    let before = world.roots([0]);
    world.run_for(8 * GC_INTERVAL);
    assert_eq!(world.roots([0]), before);
}

#[test]
fn a_member_that_lacks_a_write_for_longer_than_the_retention_shows_no_older_value() {
    let mut world = settled(4, with_passes(), 2);
    shorten_times(&mut world);
    for (i, value) in [(0, "oldest"), (1, "seen")] {
        world.write(i, &set("key", value));
        world.run_for(seconds(2));
    }

    world.cut_off(&[3]);
    world.write(2, &set("key", "newest"));
    world.run_for(seconds(60));
    world.write(1, &set("other", "v"));
    world.run_for(seconds(1));

    // The records of node 1 may be the first to arrive. They have to go on hiding the oldest value.
    let records = world.node(1).store(Scope::Mesh).live_records(ValueKind::Lww, b"key");
    let own = records.iter().find(|live| live.author == world.id(1)).unwrap();
    assert!(own.record.head.tombstone);

    world.cut_off(&[]);
    world.heal(3);
    let shows_oldest = |world: &mut World| shown(world, 3, "key").as_deref() == Some("oldest");
    assert!(!world.run_until(world.now() + seconds(30), shows_oldest));
    assert_eq!(shown(&world, 3, "key").as_deref(), Some("newest"));
}

#[test]
fn a_runner_that_returns_between_two_sweeps_and_leaves_keeps_no_roots_apart() {
    let config = Config { interval: seconds(1), ..with_passes() };
    let mut world = settled(2, config, 3);
    world.node_mut(0).set_small_room(true);
    let runner = world.add_ephemeral(0);
    world.run_for(seconds(5));
    world.write(runner, &set("job", "running"));
    agree_within(&mut world, seconds(10));
    world.cut_off(&[runner]);
    world.run_for(EPHEMERAL_SILENCE + seconds(30));

    // Only a node that is short of slots erases the value of a runner that can return.
    for n in 0..Slot::LARGE.len() {
        let value = vec![7; 2_000].into();
        world.write(0, &Op::Set { key: key(&format!("large-{n}")), value, ttl: None });
        world.run_for(ms(5));
    }
    world.write(0, &delete("job"));
    world.run_for(seconds(15));
    let now = world.clock();
    world.node_mut(0).slots_in_use(now, Scope::Mesh);
    world.run_for(seconds(30));
    let held = |world: &World, i: usize| world.node(i).holdings(Scope::Mesh, &world.id(runner)).0;
    assert_eq!([0, 1].map(|i| held(&world, i)), [0, 0]);

    world.cut_off(&[1]);
    world.dial(runner, 0);
    assert!(world.run_until(world.now() + seconds(60), |world| held(world, 0) == 1));
    world.leave(runner);
    world.run_for(ms(100));
    world.kill(runner);
    world.run_for(seconds(10));
    assert_eq!(held(&world, 0), 0);
}

#[test]
fn more_concurrent_writers_than_a_record_lists_are_overwritten_removed_and_reset() {
    const WRITERS: usize = 70;
    let mut world = settled(WRITERS + 1, Config::default(), 4);
    let member = || "member".into();
    for i in 1..=WRITERS {
        world.write(i, &Op::Add { key: key("set"), member: member() });
        world.write(i, &Op::Put { key: key("multi"), value: i.to_string().into() });
        world.write(i, &incr("counter", 1_000));
    }
    world.run_for(seconds(1));
    agree_within(&mut world, seconds(20));

    // Nobody has heard of the reset when it adds again.
    world.cut_off(&[0]);
    world.write(0, &Op::Remove { key: key("set"), member: member() });
    world.write(0, &Op::Put { key: key("multi"), value: "last".into() });
    world.clear(0, key("counter"));
    world.run_for(ms(100));
    for i in 1..=WRITERS {
        world.write(i, &incr("counter", 1));
    }
    world.run_for(seconds(1));
    assert!(world.take_outcomes(0).iter().all(|(_, outcome)| outcome.is_ok()));

    world.cut_off(&[]);
    world.heal(3);
    agree_within(&mut world, seconds(60));
    let (store, now) = (world.node(1).store(Scope::Mesh), world.clock().wall);
    assert_eq!(store.read(ValueKind::Set, &key("set"), now), None);
    assert_eq!(store.siblings(&key("multi"), now).len(), 1);
    assert_eq!(store.counter(&key("counter"), now), Some(WRITERS as i128));
}
