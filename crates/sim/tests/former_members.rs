//! What ephemeral members leave behind, and when it is freed (ADR 0156).

use knhk_mesh_core::config::{Admission, Config, Detect};
use knhk_mesh_core::crdt::Op;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::node::{EPHEMERAL_SILENCE, Tuning};
use knhk_mesh_sim::World;

use crate::common::{incr, key, seconds, set, settled};

const PERMANENT: usize = 3;
const LAPTOP: usize = 2;

fn shorten_retention(world: &mut World, i: usize) {
    let tuning = Tuning { retention: seconds(60), gc_interval: seconds(20), ..Tuning::default() };
    world.node_mut(i).set_tuning(tuning);
}

fn mesh() -> World {
    let (admission, detect) = (Admission::Passes, Detect::Auto);
    let config = Config { admission, detect, has_disk: true, ..Config::default() };
    let mut world = settled(PERMANENT, config, 1);
    world.make_inviter(0);
    for i in 0..PERMANENT {
        // The first search is scheduled at the start.
        world.kill(i);
        restart(&mut world, i);
        world.run_for(seconds(10));
    }
    world
}

fn expiring(name: &str, len: usize) -> Op {
    Op::Set { key: key(name), value: vec![7; len].into(), ttl: Some(seconds(5)) }
}

fn run_runner(world: &mut World, ops: &[Op], is_killed: bool) -> usize {
    let runner = world.add_ephemeral(0);
    world.run_for(seconds(5));
    for op in ops {
        world.write(runner, op);
    }
    world.run_for(seconds(15));
    if !is_killed {
        world.leave(runner);
        world.run_for(seconds(1));
    }
    world.kill(runner);
    runner
}

fn wait_for_collection(world: &mut World) {
    world.run_for(EPHEMERAL_SILENCE + seconds(400));
}

fn restart(world: &mut World, i: usize) {
    world.restart(i, true, &[(i + 1) % PERMANENT]);
    shorten_retention(world, i);
}

/// Asserts that all permanent members agree, and returns the keys that have a value.
fn keys(world: &mut World) -> Vec<String> {
    let roots = world.roots(0..PERMANENT);
    let sizes = [0, 1, 2].map(|i| world.node(i).store(Scope::Mesh).len());
    assert!(roots.iter().all(|root| *root == roots[0]), "{sizes:?}");

    let store = world.node(0).store(Scope::Mesh);
    let mut keys = store.keys(b"");
    keys.retain(|(key, kind)| store.read(*kind, key, world.clock().wall).is_some());
    keys.iter().map(|(key, _)| String::from_utf8_lossy(key.as_bytes()).into()).collect()
}

#[test]
fn runners_without_a_visible_value_are_forgotten_with_the_slots_that_deleting_took() {
    let mut world = mesh();
    for number in 0..6 {
        let result = format!("result/{number}");
        let log = expiring(&format!("log/{number}"), 5_000);
        let ops = [log, set(&result, "ok"), set("last", &result), incr("builds", 1)];
        run_runner(&mut world, &ops, number % 2 == 0);
        world.clear(1, key(&result));
    }
    world.clear(1, key("builds"));
    let last = run_runner(&mut world, &[set("last", "stays"), incr("total", 5)], true);
    wait_for_collection(&mut world);

    assert_eq!(keys(&mut world), ["last", "total"]);
    let now = world.clock();
    for i in 0..PERMANENT {
        let store = world.node(i).store(Scope::Mesh);
        assert_eq!((store.author_count(), store.denials().count()), (PERMANENT + 1, 0));
        assert_eq!(store.counter(&key("total"), now.wall), Some(5));
        assert!((PERMANENT..last).all(|it| world.node(i).is_forgotten_member(&world.id(it))));
        assert_eq!(world.node_mut(i).slots_in_use(now, Scope::Mesh)[0].used, 0);
    }

    // The disk still has their archived records.
    world.kill(LAPTOP);
    restart(&mut world, LAPTOP);
    world.run_for(seconds(10));
    assert_eq!(keys(&mut world), ["last", "total"]);
}

#[test]
fn freeing_brings_back_no_older_value_of_an_offline_member() {
    let mut world = mesh();
    world.cut_off(&[LAPTOP]);
    for name in ["long", "short", "other"] {
        world.write(LAPTOP, &set(name, "older"));
    }
    world.run_for(seconds(2));
    world.kill(LAPTOP);
    world.cut_off(&[]);

    let runner = run_runner(&mut world, &[expiring("long", 50_000), expiring("short", 1)], false);
    wait_for_collection(&mut world);
    let (_, bytes) = world.node(1).store(Scope::Mesh).size_of_others(&world.id(1));
    assert!(bytes < 10_000, "the long value is freed at once: {bytes}");

    restart(&mut world, LAPTOP);
    world.run_for(seconds(10));
    assert_eq!(keys(&mut world), ["other"]);
    wait_for_collection(&mut world);
    assert_eq!(keys(&mut world), ["other"]);
    assert!(world.node(LAPTOP).is_forgotten_member(&world.id(runner)));
}

#[test]
fn a_runner_is_not_forgotten_while_an_offline_member_may_have_its_last_write() {
    let mut world = mesh();
    let runner = world.add_ephemeral(LAPTOP);
    world.run_for(seconds(5));
    world.cut_off(&[LAPTOP, runner]);
    world.write(runner, &set("result", "ok"));
    world.run_for(seconds(5));
    world.kill(runner);
    world.kill(LAPTOP);
    world.cut_off(&[]);
    wait_for_collection(&mut world);

    restart(&mut world, LAPTOP);
    wait_for_collection(&mut world);
    assert_eq!(keys(&mut world), ["result"]);
}

#[test]
fn a_runner_that_has_not_agreed_yet_keeps_no_older_slot_from_being_reused() {
    let mut world = mesh();
    world.write(1, &expiring("first", 1));
    world.run_for(seconds(3_700));
    let runner = world.add_ephemeral(0);
    let is_known = |world: &mut World| world.node(1).member(&world.id(runner)).is_some();
    assert!(world.run_until(world.now() + seconds(10), is_known));
    world.kill(runner);

    world.write(1, &set("second", "v"));
    world.run_for(seconds(1));
    assert_eq!(world.node(1).store(Scope::Mesh).keys(b"").len(), 1);
}

#[test]
fn a_restart_does_not_prolong_the_archive() {
    let mut world = mesh();
    run_runner(&mut world, &[set("result", &"x".repeat(50_000))], false);
    world.clear(1, key("result"));
    wait_for_collection(&mut world);

    for (day, is_archived) in [(3, true), (6, true), (8, false)] {
        for i in 0..PERMANENT {
            world.kill(i);
            world.set_clock_error(i, day * 24 * 3_600_000);
        }
        for i in 0..PERMANENT {
            restart(&mut world, i);
        }
        world.run_for(seconds(120));
        assert_eq!(world.node(0).archived_bytes() > 50_000, is_archived, "day {day}");
    }
}
