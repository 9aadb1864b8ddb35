//! Messages on topics arrive at every honest node, in the order of their authors.

use std::collections::BTreeMap;

use crate::common::{key, ms, seconds, settled};
use crate::regions;
use bytes::Bytes;
use knhk_mesh_core::config::Config;
use knhk_mesh_core::identity::{Incarnation, NodeId, Scope};
use knhk_mesh_core::messages::{Lane, Message};
use knhk_mesh_core::topics::{Delivery, for_each};
use knhk_mesh_sim::adversary::Kind;
use knhk_mesh_sim::{Network, World};

/// What the subscribers of node `i` got since the last call, by author. A gap is a line, too.
pub(crate) fn delivered(world: &mut World, i: usize) -> BTreeMap<NodeId, Vec<String>> {
    let mut got: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
    for (_, delivery) in world.take_deliveries(i) {
        match delivery {
            Delivery::Frame(frame) => for_each(&frame, |message| {
                let text = String::from_utf8(message.payload.to_vec()).unwrap();
                got.entry(message.author).or_default().push(text);
            }),
            Delivery::Missed { author, messages, .. } => {
                got.entry(author).or_default().push(format!("missed {messages}"));
            }
        }
    }
    got
}

pub(crate) fn publish(world: &mut World, i: usize, scope: Scope, text: &str) {
    let payload = Bytes::copy_from_slice(text.as_bytes());
    let id = world.publish(i, scope, &key("news"), &payload);
    assert!(matches!(world.outcome(i, id), Some(Ok(_))), "{text}");
}

#[test]
fn every_message_arrives_in_order_although_messages_are_lost_and_a_third_is_silent() {
    for seed in 1..=5 {
        let mut world = settled(15, Config::default(), seed);
        (0..5).for_each(|i| world.corrupt(i, Kind::Silent));
        *world.network() =
            Network { loss: 0.2, reorder: 0.1, duplicate: 0.1, ..Network::default() };
        (5..15).for_each(|i| drop(world.take_deliveries(i)));
        let authors = [5, 9, 14];
        let mut sent: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
        for at in 0..60 {
            let i = authors[at % 3];
            publish(&mut world, i, Scope::Mesh, &at.to_string());
            sent.entry(world.id(i)).or_default().push(at.to_string());
            world.run_for(ms(at as u64 % 7));
        }
        world.run_for(seconds(15));
        for i in 5..15 {
            assert_eq!(delivered(&mut world, i), sent, "node {i}, seed {seed}");
        }
    }
}

#[test]
fn a_node_that_was_away_gets_what_the_others_keep() {
    let mut world = settled(6, Config::default(), 1);
    (0..3).for_each(|at| publish(&mut world, 2, Scope::Mesh, &format!("before {at}")));
    world.run_for(seconds(1));
    world.kill(4);
    world.kill(2);
    world.run_for(seconds(1));
    world.restart(2, true, &[0]);
    world.run_for(seconds(5));
    publish(&mut world, 2, Scope::Mesh, "after");
    world.run_for(seconds(30));
    world.restart(4, true, &[0]);
    world.take_deliveries(4);
    world.run_for(seconds(5));
    let got = delivered(&mut world, 4).remove(&world.id(2)).unwrap();
    // Nobody can know whether the crash has cost a message.
    assert_eq!(got, ["before 0", "before 1", "before 2", "missed 0", "after"]);
}

#[test]
fn the_messages_of_a_region_stay_there_and_those_of_a_denied_node_go() {
    let mut world = regions::world(6, 1);
    (0..6).for_each(|i| drop(world.take_deliveries(i)));
    publish(&mut world, 0, Scope::Region, "here");
    publish(&mut world, 0, Scope::Mesh, "everywhere");
    world.run_for(seconds(3));
    for i in 0..6 {
        let region = &world.node(0).settings().region;
        let both = world.node(i).settings().region == *region;
        let got = delivered(&mut world, i);
        let got = &got[&world.id(0)];
        assert_eq!(got.contains(&"here".into()), both, "node {i}: {got:?}");
        assert!(got.contains(&"everywhere".into()), "node {i}: {got:?}");
    }
    assert_eq!(world.tally().leaked, 0);
    let node = world.id(0);
    world.deny(1, node, Incarnation(u64::MAX));
    world.run_for(seconds(3));
    let kept = |i: usize| Scope::ALL.into_iter().any(|s| !world.node(i).topics(s).is_empty());
    assert!(!(1..6).any(kept));
}

#[test]
fn a_peer_with_the_messages_of_a_retired_node_does_not_bring_them_a_second_time() {
    let mut world = settled(4, Config::default(), 1);
    let author = world.id(3);
    world.take_deliveries(0);
    publish(&mut world, 3, Scope::Mesh, "once");
    world.run_for(seconds(1));
    let frame = world.node(1).topics(Scope::Mesh).kept().next().unwrap().clone();
    world.kill(3);
    world.run_for(seconds(5));
    world.retire(0, author, true).unwrap();
    world.run_for(seconds(5));
    world.inject(1, 0, Lane::Bulk, &Message::Signed(frame).encode());
    world.run_for(seconds(5));
    assert_eq!(delivered(&mut world, 0)[&author], ["once"]);
}

#[test]
fn nodes_that_lack_nothing_rarely_exchange_headers() {
    let mut world = settled(10, Config::default(), 1);
    let duplicates = |w: &World| (0..10).map(|i| w.node(i).counters().duplicates).sum::<u64>();
    let before = duplicates(&world);
    for at in 0..100 {
        publish(&mut world, at % 10, Scope::Mesh, "text");
        world.run_for(ms(40 + at as u64 * 37 % 200));
    }
    let headers = duplicates(&world) - before;
    assert!(headers < 500, "{headers} headers for 900 deliveries");
}

#[test]
fn the_messages_of_a_member_that_left_are_kept_for_an_hour_and_reach_a_node_that_was_cut_off() {
    let mut world = settled(3, Config::default(), 1);
    world.take_deliveries(0);
    world.split(1);
    publish(&mut world, 2, Scope::Mesh, "result");
    world.leave(2);
    world.run_for(seconds(1));
    world.kill(2);
    world.heal(3);
    world.run_for(seconds(3_500));
    assert_eq!(delivered(&mut world, 0)[&world.id(2)], ["result"]);

    let frame = world.node(1).topics(Scope::Mesh).kept().next().unwrap().clone();
    world.run_for(seconds(120));
    world.inject(1, 0, Lane::Bulk, &Message::Signed(frame).encode());
    world.run_for(seconds(5));
    assert!(delivered(&mut world, 0).is_empty());
    assert!((0..2).all(|i| world.node(i).topics(Scope::Mesh).is_empty()));
}

#[test]
fn a_purge_or_a_later_denial_drops_the_messages_of_a_member_that_left() {
    let mut world = settled(4, Config::default(), 1);
    (2..4).for_each(|i| publish(&mut world, i, Scope::Mesh, "result"));
    world.run_for(seconds(1));
    world.purge(2);
    world.leave(3);
    world.run_for(seconds(1));
    assert_eq!(world.node(0).topics(Scope::Mesh).len(), 1);
    world.deny(1, world.id(3), Incarnation(u64::MAX));
    world.run_for(seconds(1));
    assert!(world.node(0).topics(Scope::Mesh).is_empty());
}
