//! Histories of small meshes for the baseline: deletion, expiry, collection, restores and direct
//! messages. Each asserts that it reaches its subject, so that its trace says something about that.

use bytes::Bytes;
use knhk_mesh_core::config::{Admission, Config, Detect};
use knhk_mesh_core::crdt::Op;
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::identity::{Incarnation, Scope};
use knhk_mesh_core::node::{EPHEMERAL_SILENCE, Phase, Tuning};
use knhk_mesh_sim::World;

use crate::common::{agree_within, incr, key, ms, seconds, set, settled, shown, status};

/// The name of a history, and the function that runs it.
type History = (&'static str, fn() -> World);

pub(super) const ALL: [History; 8] = [
    ("history: deletion", deletion),
    ("history: expiry", expiry),
    ("history: full node", full_node),
    ("history: collection", collection),
    ("history: restore", restore),
    ("history: lost disk", lost_disk),
    ("history: wrong clock", wrong_clock),
    ("history: messages and a denial", messages_and_denial),
];

const MEMBERS: usize = 3;

/// Three permanent members that retain hidden values for a minute. Member 0 is an inviter.
fn mesh(seed: u64) -> World {
    let (admission, detect) = (Admission::Passes, Detect::Auto);
    let config = Config { admission, detect, has_disk: true, ..Config::default() };
    let mut world = settled(MEMBERS, config, seed);
    world.make_inviter(0);

    // The first search for hidden values is scheduled at the start.
    for node in 0..MEMBERS {
        world.kill(node);
        restart(&mut world, node);
        world.run_for(seconds(10));
    }
    world
}

fn tuning() -> Tuning {
    Tuning { retention: seconds(60), gc_interval: seconds(20), ..Tuning::default() }
}

fn restart(world: &mut World, node: usize) {
    world.restart(node, true, &[(node + 1) % MEMBERS]);
    world.node_mut(node).set_tuning(tuning());
}

fn limit_slots(world: &mut World, node: usize, slots_per_pool: u32) {
    world.node_mut(node).set_tuning(Tuning { slots_per_pool, ..tuning() });
}

fn write_all(world: &mut World, node: usize, ops: &[Op]) {
    for op in ops {
        let id = world.write(node, op);
        world.run_for(seconds(2));
        assert!(matches!(world.outcome(node, id), Some(Ok(_))), "{op:?}");
    }
}

fn delete(name: &str) -> Op {
    Op::Delete { key: key(name) }
}

fn expiring(name: &str, len: usize) -> Op {
    Op::Set { key: key(name), value: vec![7; len].into(), ttl: Some(seconds(5)) }
}

fn counter(world: &World, node: usize, name: &str) -> Option<i128> {
    world.node(node).store(Scope::Mesh).counter(&key(name), world.clock().wall)
}

/// The bytes that `node` stores for other authors.
fn bytes_of_others(world: &World, node: usize) -> usize {
    world.node(node).store(Scope::Mesh).size_of_others(&world.id(node)).1
}

fn used_slots(world: &mut World, node: usize) -> usize {
    let now = world.clock_of(node);
    world.node_mut(node).slots_in_use(now, Scope::Mesh).iter().map(|class| class.used).sum()
}

fn wait_until_ready(world: &mut World, node: usize) {
    let is_ready = |world: &mut World| status(world, node).phase == Phase::Ready;
    assert!(world.run_until(world.now() + seconds(30), is_ready));
}

/// A value that another node deletes is retained, also across a restart, and then dropped.
fn deletion() -> World {
    let mut world = mesh(21);
    let long = "x".repeat(20_000);
    write_all(&mut world, 0, &[set("theirs", &long), set("own", "v"), incr("count", 3)]);
    write_all(&mut world, 0, &[delete("own")]);
    write_all(&mut world, 1, &[delete("theirs")]);
    world.clear(1, key("count"));

    world.run_for(seconds(45));
    assert!(bytes_of_others(&world, 2) > 20_000, "the value is retained");
    assert!(used_slots(&mut world, 1) > 0, "the deletions keep their slots");

    world.kill(0);
    restart(&mut world, 0);
    world.run_for(seconds(180));
    assert!(bytes_of_others(&world, 2) < 20_000, "the value is dropped");
    assert_eq!(used_slots(&mut world, 1), 0, "the slots of the deletions are free");

    write_all(&mut world, 1, &[set("next", "v")]);
    agree_within(&mut world, seconds(10));
    assert_eq!((shown(&world, 2, "theirs"), shown(&world, 2, "own")), (None, None));
    world
}

/// A long value that has expired is replaced by a deletion, and its slot is reused.
fn expiry() -> World {
    let mut world = mesh(22);
    write_all(&mut world, 0, &[expiring("short", 1), expiring("long", 20_000)]);
    assert!(bytes_of_others(&world, 1) > 20_000);

    world.run_for(seconds(90));
    assert!(bytes_of_others(&world, 1) < 20_000, "the value is dropped");

    let records = world.node(1).store(Scope::Mesh).len();
    write_all(&mut world, 0, &[set("next", "v")]);
    assert_eq!(world.node(1).store(Scope::Mesh).len(), records, "a slot is reused");
    world
}

/// A node runs out of slots while a member is offline, and then writes in a burst.
fn full_node() -> World {
    let mut world = mesh(23);
    write_all(&mut world, 0, &[incr("count", 1)]);
    world.kill(0);
    restart(&mut world, 0);
    world.run_for(seconds(10));
    world.kill(2);
    limit_slots(&mut world, 0, 2);
    write_all(&mut world, 0, &[incr("count", 10)]);

    let mut refused = 0;
    for number in 0..8 {
        let id = world.write(0, &set(&format!("key/{number}"), "v"));
        world.run_for(seconds(2));
        if let Some(Err(WriteError::QuotaExceeded { .. })) = world.outcome(0, id) {
            refused += 1;
        }
    }
    assert!(refused > 0, "the node is full");

    write_all(&mut world, 0, &[delete("key/0"), set("in its slot", "v")]);
    for number in 0..600 {
        world.write(0, &set("key/1", &number.to_string()));
        world.run_for(ms(number % 2));
    }
    restart(&mut world, 2);
    world.run_for(seconds(10));
    agree_within(&mut world, seconds(10));
    assert_eq!((shown(&world, 2, "key/0"), counter(&world, 2, "count")), (None, Some(11)));
    assert_eq!(shown(&world, 2, "key/1").unwrap(), "599");
    world
}

/// The collector erases what ephemeral members have left, and lists them as forgotten.
fn collection() -> World {
    let mut world = mesh(24);
    let mut runners = Vec::new();
    for number in 0..3 {
        let runner = world.add_ephemeral(0);
        world.run_for(seconds(5));
        let result = format!("result/{number}");
        let log = expiring(&format!("log/{number}"), 5_000);
        write_all(&mut world, runner, &[log, set(&result, "ok"), set("last", &result)]);
        if number != 1 {
            world.leave(runner);
            world.run_for(seconds(1));
        }
        world.kill(runner);
        world.clear(1, key(&result));
        runners.push(world.id(runner));
    }

    world.run_for(EPHEMERAL_SILENCE + seconds(400));
    world.kill(2);
    restart(&mut world, 2);
    world.run_for(seconds(10));
    agree_within(&mut world, seconds(10));

    // The last runner has the only visible value.
    for node in 0..MEMBERS {
        let forgotten = runners.iter().map(|it| world.node(node).is_forgotten_member(it));
        assert_eq!(Vec::from_iter(forgotten), [true, true, false]);
        assert_eq!(shown(&world, node, "last").unwrap(), "result/2");
    }
    assert!(world.node(0).archived_bytes() > 0);
    world
}

/// A full node starts from a backup beside a stale member, and displaces records that it lacks.
fn restore() -> World {
    let config = Config { admission: Admission::Passes, has_disk: true, ..Config::default() };
    let mut world = settled(MEMBERS, config, 1);
    let (author, holder, stale) = (0, 1, 2);
    world.run_for(seconds(3));
    world.kill(stale);
    let backup = world.disk(author);
    limit_slots(&mut world, author, 1);
    write_all(&mut world, author, &[set("old", "kept"), incr("sold", 1)]);

    world.kill(author);
    world.kill(holder);
    world.restart(stale, true, &[]);
    world.restart_from(author, backup, &[stale]);
    wait_until_ready(&mut world, author);
    limit_slots(&mut world, author, 1);
    write_all(&mut world, author, &[set("a", "1"), set("b", "2"), delete("a"), delete("b")]);
    write_all(&mut world, author, &[set("c", "3"), set("d", "4")]);

    world.restart(holder, true, &[author]);
    world.run_for(seconds(5));
    agree_within(&mut world, seconds(10));
    let rollback = world.node(author).rollback().unwrap();
    assert_eq!((rollback.rewritten, rollback.lost), (1, 1));
    assert_eq!(shown(&world, holder, "old").unwrap(), "kept");
    world
}

/// A node without its disk gets its records back from its peers, and continues its counter.
fn lost_disk() -> World {
    let mut world = mesh(26);
    write_all(&mut world, 1, &[set("kept", "v"), set("gone", "v"), delete("gone"), incr("n", 5)]);
    world.kill(1);
    world.restart(1, false, &[0, 2]);
    assert_eq!(status(&mut world, 1).phase, Phase::Recovering);

    wait_until_ready(&mut world, 1);
    world.run_for(seconds(10));
    write_all(&mut world, 1, &[incr("n", 1)]);
    agree_within(&mut world, seconds(10));
    assert_eq!((counter(&world, 1, "n"), shown(&world, 1, "gone")), (Some(6), None));
    world
}

/// A node writes offline while its clock is an hour ahead, and lowers that timestamp later.
fn wrong_clock() -> World {
    let config = Config { has_disk: true, ..Config::default() };
    let mut world = settled(MEMBERS, config, 27);
    world.kill(0);
    world.set_clock_error(0, 3_600_000);
    world.restart(0, true, &[]);
    write_all(&mut world, 0, &[set("early", "v")]);

    world.set_clock_error(0, 0);
    let now = world.clock_of(0);
    assert!(world.node(0).stamps_ahead(now).is_some());
    world.dial(0, 1);
    world.run_for(seconds(30));
    agree_within(&mut world, seconds(10));
    assert_eq!(shown(&world, 2, "early").unwrap(), "v");
    world
}

/// Direct messages and a topic reach a node that was offline, and then their author is denied.
fn messages_and_denial() -> World {
    let mut world = mesh(28);
    let (sender, receiver) = (1, 2);
    world.take_deliveries(0);
    world.kill(receiver);
    for number in 0..20 {
        let text = number.to_string();
        world.send_mail(sender, world.id(receiver), &text);
        world.publish(sender, Scope::Mesh, &key("news"), &Bytes::from(text));
        world.run_for(ms(100));
    }
    write_all(&mut world, sender, &[set("by sender", "v")]);
    assert!(!world.take_deliveries(0).is_empty());

    restart(&mut world, receiver);
    world.run_for(seconds(20));
    let unread = Vec::from_iter(world.node(receiver).inbox().unread("").map(|(id, _)| id));
    assert_eq!(unread.len(), 20);
    world.read_mail(receiver, unread[9]);

    for is_frozen in [true, false] {
        world.freeze(0, world.id(sender), is_frozen);
        world.run_for(seconds(10));
        assert_eq!(shown(&world, receiver, "by sender").is_none(), is_frozen);
    }

    world.deny(0, world.id(sender), Incarnation(u64::MAX));
    world.run_for(seconds(10));
    assert!(world.node(receiver).is_denied(&world.id(sender)));
    assert_eq!(shown(&world, receiver, "by sender"), None);
    world
}
