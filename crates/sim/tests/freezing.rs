//! Forbidden records, freezes, and what comes back when a member is frozen or denied.

use std::collections::BTreeMap;

use bytes::Bytes;
use knhk_mesh_core::admission::{Denial, NEVER, Pass, Proof, Rights, Terms};
use knhk_mesh_core::config::{Admission, Config};
use knhk_mesh_core::crdt::{Op, Value};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::frame::{Kind, RecordHead, Slot};
use knhk_mesh_core::identity::{Keypair, NodeId, Scope, Signer as _};
use knhk_mesh_core::membership::{Member, Presence};
use knhk_mesh_core::messages::{Lane, Message};
use knhk_mesh_core::rng::Rng;
use knhk_mesh_core::time::{Hlc, WallMs};
use knhk_mesh_sim::World;

use crate::common::{Author, agree_within, incr, key, ms, neighbour, seconds, set, settled, shown};

type View = BTreeMap<String, String>;

fn with_passes(n: usize, seed: u64) -> World {
    settled(n, Config { admission: Admission::Passes, ..Config::default() }, seed)
}

fn rights(right: &str) -> Rights {
    Rights::parse(&[right.into()], &[]).unwrap()
}

fn delete(k: &str) -> Op {
    Op::Delete { key: key(k) }
}

/// All values that node `i` shows.
fn view(world: &World, i: usize) -> View {
    let store = world.node(i).store(Scope::Mesh);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let shown = store.keys(b"").into_iter().filter_map(|(key, kind)| {
        let value = match store.read(kind, &key, world.clock().wall)? {
            Value::Lww(entry) => text(&entry.value),
            Value::Counter(sum) => sum.to_string(),
            Value::Set(members) => members.iter().map(|member| text(member)).collect(),
            other => format!("{other:?}"),
        };
        Some((key.to_string(), value))
    });
    shown.collect()
}

fn view_of(values: &[(&str, &str)]) -> View {
    values.iter().map(|(k, value)| ((*k).into(), (*value).into())).collect()
}

fn pass(world: &World, node: NodeId, rights: Rights) -> Bytes {
    let (operator, mesh) = (world.operator(), &world.node(0).settings().mesh);
    let terms = Terms { node, region: None, inviter: false, may_lead: false, until: NEVER };
    Pass::by_operator(operator, mesh, terms).with_rights(rights, operator, mesh).encode().into()
}

/// A frame with the member record of `author`, which says that it has left.
fn member_record(world: &World, author: &mut Author, proof: Bytes) -> Bytes {
    let (name, region) = ("liar".into(), "local".into());
    let member = Member { left: true, wire_version: 3, name, region, proof, ..Member::default() };
    let head = RecordHead::new(Slot::MEMBER, Kind::MEMBER, Hlc::at(world.clock().wall));
    author.frame(world, &[head.encode(&member.encode())]).bytes().clone()
}

fn give(world: &mut World, to: usize, message: &Bytes) {
    world.inject(neighbour(world, to), to, Lane::Bulk, message);
}

#[test]
fn with_a_third_that_ignore_their_rights_all_honest_nodes_show_what_was_allowed() {
    for seed in 0..6 {
        let (mut world, mut rng) = (with_passes(6, seed), Rng::new(seed));
        let liars = [(); 3].map(|()| world.add_limited(rights("write:ci/*")));
        world.run_for(seconds(10));
        // The allowed increments of each node, and the last allowed value of each key.
        let (mut shares, mut expected) = ([0; 9], View::new());
        let mut frozen = [false; 9];
        for step in 0..120 {
            let (honest, liar) = (rng.below(6) as usize, liars[rng.below(3) as usize]);
            let (k, value) = (format!("k{}", rng.below(4)), step.to_string());
            match rng.below(12) {
                0..3 => {
                    world.write(honest, &set(&k, &value));
                    world.write(honest, &Op::Add { key: key("set"), member: "m".into() });
                    expected.extend([(k, value), ("set".into(), "m".into())]);
                }
                3..6 => {
                    let remove = Op::Remove { key: key("set"), member: "m".into() };
                    let add = Op::Add { key: key("set"), member: "x".into() };
                    let all = [set(&k, "lie"), delete(&k), incr("sum", 9), remove, add];
                    world.write(liar, &all[rng.below(5) as usize]);
                }
                6..8 => {
                    let id = world.write(liar, &incr("ci/sum", 1));
                    world.run_for(ms(50));
                    shares[liar] += u32::from(world.outcome(liar, id).unwrap().is_ok());
                }
                8 => {
                    frozen[liar] = !frozen[liar];
                    world.freeze(honest, world.id(liar), frozen[liar]);
                }
                9 => world.split(1 + rng.below(8) as usize),
                10 => world.heal(3),
                _ => {
                    world.kill(honest);
                    world.restart(honest, true, &[(honest + 1) % 6, liar]);
                }
            }
            world.run_for(ms(100 + u64::from(rng.below(300))));
        }
        world.heal(9);
        let late = world.add();
        (0..6).for_each(|i| world.dial(i, late));
        world.run_for(seconds(30));
        for round in 0..2 {
            let sum: u32 = liars.iter().filter(|it| !frozen[**it]).map(|it| shares[*it]).sum();
            expected.extend((sum > 0).then(|| ("ci/sum".into(), sum.to_string())));
            for i in (0..6).chain([late]) {
                assert_eq!(view(&world, i), expected, "seed {seed}, round {round}, node {i}");
            }
            liars.iter().for_each(|liar| world.freeze(0, world.id(*liar), false));
            frozen = [false; 9];
            world.run_for(seconds(30));
        }
        agree_within(&mut world, seconds(10));
    }
}

#[test]
fn the_view_is_the_same_for_every_order_of_records_passes_and_freezes() {
    for seed in 0..24 {
        let mut world = with_passes(2, 1);
        let (mesh, now) = (world.node(0).settings().mesh, world.clock().wall);
        let mut authors = [1, 2, 3, 4, 5, 6].map(|secret| Author::new(&[secret; 32], 1));
        let ids = authors.each_ref().map(|author| author.key.node_id());
        let [all, ci] = [Rights::all(), rights("write:ci/*")];
        let mut messages = Vec::new();
        // Each shows peers these passes, and then puts these proofs into its member record.
        let stories: [(&[&Rights], &[Option<&Rights>]); 6] = [
            (&[&ci], &[Some(&ci)]),
            (&[&ci, &all], &[]),
            (&[&ci, &all], &[Some(&all), None]),
            (&[&ci, &all], &[Some(&all), Some(&ci)]),
            (&[&all], &[Some(&all)]),
            (&[&all], &[Some(&all)]),
        ];
        for (n, (shown, recorded)) in stories.into_iter().enumerate() {
            let (author, node) = (&mut authors[n], ids[n]);
            for rights in shown {
                let proof = Proof { node, at: now, proof: pass(&world, node, (*rights).clone()) };
                messages.push(Message::Proofs(vec![proof]).encode());
            }
            for rights in recorded {
                // Without rights, it is the pass of another node.
                let holder = rights.map_or(ids[5], |_| node);
                let proof = pass(&world, holder, rights.cloned().unwrap_or_default());
                messages.push(member_record(&world, author, proof));
            }
            messages.push(author.set(&world, 16, &format!("ci/{n}"), "v"));
            messages.push(author.set(&world, 17, &format!("prod/{n}"), "v"));
        }
        let (operator, admin) = (world.operator(), Keypair::from_secret(&[7; 32]));
        let own = Pass::for_admin(operator, None, &mesh, admin.node_id());
        let at = |ago: u64| WallMs(now.0 - ago);
        let statements = [
            Denial::freeze(operator, None, &mesh, ids[4], true, at(9)),
            Denial::freeze(operator, None, &mesh, ids[4], false, at(8)),
            Denial::freeze(&admin, Some(own.clone()), &mesh, ids[4], true, at(7)),
            Denial::freeze(operator, None, &mesh, ids[5], true, at(6)),
            Denial::freeze(&admin, Some(own), &mesh, ids[5], false, at(5)),
            Denial::sign(operator, &mesh, admin.node_id(), at(4)),
            Denial::freeze(operator, None, &mesh, ids[0], true, WallMs(u64::MAX)),
        ];
        messages.extend(statements.map(|statement| Message::Denial(statement).encode()));
        let mut rng = Rng::new(seed);
        // What comes before the proof of its author is refused, and repair would bring it again.
        for _ in 0..2 {
            let mut left = messages.clone();
            while !left.is_empty() {
                let message = left.swap_remove(rng.below(left.len() as u32) as usize);
                give(&mut world, 0, &message);
            }
        }
        let expected = view_of(&[("ci/0", "v"), ("ci/3", "v"), ("ci/4", "v"), ("prod/4", "v")]);
        assert_eq!(view(&world, 0), expected, "seed {seed}");
        agree_within(&mut world, seconds(10));
        world.kill(1);
        world.restart(1, true, &[]);
        assert_eq!(view(&world, 1), expected, "seed {seed}, after repair and a restart");
    }
}

#[test]
fn watchers_hear_of_a_freeze_and_not_of_a_forbidden_write() {
    let mut world = with_passes(2, 2);
    let ci = world.add_limited(rights("write:ci/*"));
    world.run_for(seconds(5));
    world.take_changes(0);
    let mut heard = |act: &dyn Fn(&mut World)| {
        act(&mut world);
        world.run_for(seconds(5));
        let keys = world.take_changes(0).into_iter().map(|(_, k)| String::from_utf8(k).unwrap());
        keys.collect::<Vec<_>>()
    };
    assert_eq!(heard(&|world| _ = world.write(ci, &set("prod", "v"))), [""; 0]);
    assert_eq!(heard(&|world| _ = world.write(ci, &set("ci/a", "v"))), ["ci/a"]);
    assert_eq!(heard(&|world| world.freeze(1, world.id(ci), true)), ["ci/a"]);
    assert_eq!(heard(&|world| world.freeze(1, world.id(ci), false)), ["ci/a"]);
    assert_eq!(world.node(0).store(Scope::Mesh).keys(b"").len(), 1);
}

/// Node 2 has left, node 3 is the bad one, and hours pass in which all nodes collect garbage.
#[test]
fn what_a_member_hid_hours_ago_is_back_after_its_freeze_or_denial() {
    let config = Config { admission: Admission::Passes, interval: seconds(5), ..Config::default() };
    let mut world = settled(4, config, 3);
    for (i, k) in [(0, "replaced"), (0, "deleted"), (2, "of one that left"), (1, "stays deleted")] {
        world.write(i, &set(k, "good"));
    }
    world.write(0, &incr("sum", 100));
    world.run_for(seconds(5));
    world.write(0, &delete("stays deleted"));
    world.leave(2);
    world.run_for(seconds(5));
    world.kill(2);
    let mut before = view(&world, 1);
    for op in [set("replaced", "bad"), set("stays deleted", "bad"), delete("deleted")] {
        world.write(3, &op);
    }
    world.write(3, &delete("of one that left"));
    world.clear(3, key("sum"));
    world.run_for(seconds(5));
    world.write(0, &incr("sum", 1));
    before.insert("sum".into(), "101".into());
    world.run_for(seconds(3 * 3_600));
    assert_eq!(world.node(0).holdings(Scope::Mesh, &world.id(2)).0, 0, "it was erased");
    for i in [0, 1] {
        // New keys take the slots of whatever was given up.
        (0..20).for_each(|n| _ = world.write(i, &set(&format!("new-{n}"), "v")));
        world.run_for(seconds(2));
        world.kill(i);
        world.restart(i, true, &[1 - i, 3]);
        world.run_for(seconds(10));
    }
    before.extend((0..20).map(|n| (format!("new-{n}"), "v".into())));
    let (damaged, bad) = (view(&world, 0), world.id(3));
    assert_eq!(damaged["sum"], "1");
    for (frozen, expected) in [(true, &before), (false, &damaged)] {
        world.freeze(0, bad, frozen);
        world.run_for(seconds(10));
        assert_eq!([&view(&world, 0), &view(&world, 1)], [expected; 2], "frozen: {frozen}");
    }
    agree_within(&mut world, seconds(60));
    world.deny(1, bad, Denial::FOR_EVER);
    world.run_for(seconds(10));
    assert_eq!([view(&world, 0), view(&world, 1)], [before.clone(), before]);
}

#[test]
fn an_erasure_needs_the_right_and_is_undone_by_a_freeze() {
    let mut world = with_passes(3, 4);
    (1..3).for_each(|i| _ = world.write(i, &set(&format!("of-{i}"), "v")));
    world.run_for(seconds(2));
    world.leave(2);
    world.run_for(seconds(2));
    world.kill(2);
    let before = view(&world, 0);
    for (secret, rights) in [(1, rights("write:ci/*")), (2, Rights::all())] {
        let mut liar = Author::new(&[secret; 32], 1);
        let (id, is_allowed) = (liar.key.node_id(), rights.is_all());
        let record = member_record(&world, &mut liar, pass(&world, id, rights));
        give(&mut world, 0, &record);
        // It names slot 16 of a member, of a node that left, and of itself, where it is replaced.
        for (slot, victim) in [(17, world.id(1)), (18, world.id(2)), (16, id), (16, id)] {
            let payload = [&victim.0[..], &[0; 4], &[16], &[0xff; 16]].concat();
            let head = RecordHead::new(Slot(slot), Kind::ERASURE, Hlc::at(world.clock().wall));
            let frame = liar.frame(&world, &[head.encode(&payload)]).bytes().clone();
            give(&mut world, 0, &frame);
        }
        world.run_for(seconds(30));
        let expected = if is_allowed { View::new() } else { before.clone() };
        assert_eq!([view(&world, 0), view(&world, 1)], [expected.clone(), expected]);
        world.freeze(0, id, true);
        world.run_for(seconds(2));
        assert_eq!([view(&world, 0), view(&world, 1)], [before.clone(), before.clone()]);
        agree_within(&mut world, seconds(5));
    }
}

#[test]
fn the_operators_key_brings_back_the_records_of_a_departed_node_that_an_admin_denied() {
    let mut world = with_passes(3, 5);
    world.write(2, &set("k", "v"));
    world.run_for(seconds(2));
    world.leave(2);
    world.run_for(seconds(2));
    world.kill(2);
    let (mesh, now) = (world.node(0).settings().mesh, world.clock().wall);
    let admin = Keypair::from_secret(&[7; 32]);
    let own = Pass::for_admin(world.operator(), None, &mesh, admin.node_id());
    let denial = Denial::by_admin(&admin, own, &mesh, world.id(2), Denial::FOR_EVER, now);
    give(&mut world, 0, &Message::Denial(denial).encode());
    world.run_for(seconds(2));
    for i in [0, 1] {
        world.kill(i);
        world.restart(i, true, &[1 - i]);
        world.run_for(seconds(10));
        assert_eq!(shown(&world, i, "k"), None);
    }
    world.deny(1, admin.node_id(), Denial::FOR_EVER);
    world.run_for(seconds(5));
    assert!((0..2).all(|i| shown(&world, i, "k").is_some()));
    agree_within(&mut world, seconds(5));
}

#[test]
fn unread_mail_is_held_back_during_a_freeze_and_deleted_by_a_denial() {
    let mut world = with_passes(3, 6);
    let unread = |world: &World| {
        let all = world.node(0).inbox().unread("");
        all.map(|(_, it)| String::from_utf8(it.mail.payload.to_vec()).unwrap()).collect::<Vec<_>>()
    };
    let (to, bad) = (world.id(0), world.id(2));
    for (from, text) in [(2, "first"), (2, "second"), (1, "good")] {
        world.send_mail(from, to, text);
        world.run_for(seconds(1));
    }
    world.freeze(1, bad, true);
    world.run_for(seconds(2));
    assert_eq!(unread(&world), ["good"]);
    assert!(world.links().all(|(a, b)| a != 2 && b != 2));
    assert_eq!(world.node(0).presence(&bad), Some(Presence::Stopped));
    world.kill(0);
    world.restart(0, true, &[1, 2]);
    world.run_for(seconds(5));
    assert_eq!(unread(&world), ["good"]);
    let read = world.node(0).inbox().unread("").last().unwrap().0;
    world.freeze(1, bad, false);
    world.run_for(seconds(10));
    // A reader that confirms what it has seen removes nothing that has come back since.
    world.read_mail(0, read);
    world.run_for(seconds(1));
    assert_eq!(unread(&world), ["first", "second"]);
    assert_eq!(world.node(0).presence(&bad), Some(Presence::Running));
    world.deny(1, bad, Denial::FOR_EVER);
    world.run_for(seconds(2));
    assert_eq!(unread(&world), [""; 0]);
    assert!(!world.disk(0).values().any(|bytes| bytes.ends_with(b"second")));
}

/// Node 0 writes keys and node 1 deletes them, more than either has slots.
#[test]
fn retained_values_and_the_deletions_that_hide_them_give_way_when_room_is_needed() {
    let mut world = with_passes(2, 7);
    (0..2).for_each(|i| world.node_mut(i).set_small_room(true));
    for round in 0..18 {
        for i in 0..2 {
            for k in (0..1_000).map(|n| format!("{round}-{n}")) {
                world.write(i, &if i == 0 { set(&k, "v") } else { delete(&k) });
            }
            world.run_for(seconds(11));
            // The monitor of a node does this.
            let now = world.clock_of(i);
            world.node_mut(i).slots_in_use(now, Scope::Mesh);
            let outcomes = world.take_outcomes(i).into_iter();
            let errors: Vec<WriteError> = outcomes.filter_map(|(_, done)| done.err()).collect();
            assert_eq!(errors.first(), None, "round {round}, node {i}");
        }
    }
    assert_eq!([view(&world, 0), view(&world, 1)], [View::new(), View::new()]);
    world.freeze(0, world.id(1), true);
    assert_eq!(view(&world, 0).len(), Slot::SMALL.len(), "as many as there was room for");
}

/// Node 1 answers each key of node 0 with a large value, which expires and still hides the key.
#[test]
fn expired_large_values_that_hide_retained_ones_give_their_slots_back() {
    let mut world = with_passes(2, 8);
    (0..2).for_each(|i| world.node_mut(i).set_small_room(true));
    for round in 0..12 {
        for (i, len, ttl) in [(0, 1, None), (1, 2_000, Some(seconds(1)))] {
            for k in (0..32).map(|n| format!("{round}-{n}")) {
                world.write(i, &Op::Set { key: key(&k), value: vec![7; len].into(), ttl });
            }
            world.run_for(seconds(11));
            let now = world.clock_of(i);
            world.node_mut(i).slots_in_use(now, Scope::Mesh);
            assert!(world.take_outcomes(i).iter().all(|(_, done)| done.is_ok()), "round {round}");
        }
    }
    assert_eq!(view(&world, 0), View::new());
}
