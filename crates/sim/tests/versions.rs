//! The protocol version of a mesh with outdated and lying members, and messages of later versions.

use bytes::Bytes;
use knhk_mesh_core::config::Config;
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::frame::{Kind, RecordHead, Slot};
use knhk_mesh_core::identity::{Incarnation, Signer};
use knhk_mesh_core::membership::{Announced, Member};
use knhk_mesh_core::messages::Lane;
use knhk_mesh_core::time::Hlc;
use knhk_mesh_core::{OLDEST_PROTOCOL_VERSION as OLDEST, PROTOCOL_VERSION};
use knhk_mesh_sim::{Network, World};

use crate::common::{Author, incr, ms, neighbour, seconds, settled, shown};

/// Gives all linked nodes a member record of `author`. Without `versions`, it is one of protocol
/// version 1.
fn announce(world: &mut World, author: &mut Author, versions: Option<Announced>) {
    let member =
        Member { wire_version: 1, name: "n".into(), region: "local".into(), ..Member::default() };
    let payload = versions.map_or(member.encode(), |versions| versions.encode_with(member));
    let head = RecordHead::new(Slot::MEMBER, Kind::MEMBER, Hlc::at(world.clock().wall));
    let frame = author.frame(world, &[head.encode(&payload)]);
    for (a, b) in Vec::from_iter(world.links()) {
        world.inject(a, b, Lane::Bulk, frame.bytes());
        world.inject(b, a, Lane::Bulk, frame.bytes());
    }
}

/// Four nodes that have had these outdated members since their first link.
fn mixed(outdated: &mut [Author], seed: u64) -> World {
    let mut world = World::new(4, Config::default(), Network::default(), seed);
    assert!(world.run_until(world.now() + seconds(5), |world| world.links().next().is_some()));
    outdated.iter_mut().for_each(|author| announce(&mut world, author, None));
    world.run_for(seconds(30));
    world
}

fn versions(world: &World) -> Vec<u8> {
    (0..world.len()).map(|i| world.node(i).mesh_version()).collect()
}

#[test]
fn a_mesh_moves_when_its_last_member_is_upgraded_also_if_that_one_failed_long_ago() {
    for seed in 0..4 {
        let mut outdated = [1, 2].map(|secret| Author::new(&[secret; 32], 1));
        let mut world = mixed(&mut outdated, seed);
        assert_eq!(versions(&world), [OLDEST; 4]);
        announce(&mut world, &mut outdated[0], Some(Announced::new(OLDEST)));
        world.run_for(seconds(900));
        assert_eq!(versions(&world), [OLDEST; 4], "seed {seed}");
        announce(&mut world, &mut outdated[1], Some(Announced::new(OLDEST)));
        world.run_for(seconds(10));
        assert_eq!(versions(&world), [PROTOCOL_VERSION; 4], "seed {seed}");
    }
}

#[test]
fn a_mesh_stays_at_the_oldest_version_until_its_last_member_reads_the_next() {
    let mut outdated = [Author::new(&[1; 32], 1)];
    let mut world = mixed(&mut outdated, 3);
    for version in 2..=PROTOCOL_VERSION {
        let mut announced = Announced::new(version - 1);
        announced.protocol = version;
        announce(&mut world, &mut outdated[0], Some(announced));
        world.run_for(seconds(10));
        assert_eq!(versions(&world), [version.max(OLDEST); 4]);
        world.run_for(seconds(50));
        assert_eq!(versions(&world), [version.max(OLDEST); 4]);
    }
}

#[test]
fn a_mesh_of_restarted_nodes_moves_under_steady_writes() {
    let network = Network { latency: "10-40ms".parse().unwrap(), ..Network::default() };
    let mut world = World::new(8, Config::default(), network, 4);
    let mut outdated = Author::new(&[1; 32], 1);
    assert!(world.run_until(world.now() + seconds(5), |world| world.links().next().is_some()));
    announce(&mut world, &mut outdated, None);
    world.run_for(seconds(10));
    let write_for_a_second = |world: &mut World| {
        for i in 0..40 {
            world.write(i % 8, &incr("n", 1));
            world.run_for(ms(25));
        }
    };
    for i in 0..8 {
        world.kill(i);
        world.restart(i, true, &[(i + 1) % 8, (i + 2) % 8]);
        write_for_a_second(&mut world);
    }
    assert_eq!(versions(&world), [OLDEST; 8]);
    announce(&mut world, &mut outdated, Some(Announced::new(OLDEST)));
    (0..15).for_each(|_| write_for_a_second(&mut world));
    assert_eq!(versions(&world), [PROTOCOL_VERSION; 8]);
}

#[test]
fn a_mesh_moves_when_its_last_outdated_member_is_forgotten() {
    let mut outdated = [Author::new(&[1; 32], 1)];
    let mut world = mixed(&mut outdated, 5);
    world.deny(0, outdated[0].key.node_id(), Incarnation(1));
    world.run_for(seconds(10));
    assert_eq!(versions(&world), [PROTOCOL_VERSION; 4]);
}

/// Lets `author` set the key `k`, and waits until all nodes have that.
fn write_as(world: &mut World, author: &mut Author) {
    let frame = author.set(world, 16, "k", "v");
    world.inject(neighbour(world, 0), 0, Lane::Bulk, &frame);
    assert!(world.run_until(world.now() + seconds(60), World::agrees));
}

fn shown_by_all(world: &World) -> Vec<bool> {
    (0..world.len()).map(|i| shown(world, i, "k").is_some()).collect()
}

#[test]
fn a_denied_member_keeps_its_records_and_holds_no_upgrade_up() {
    let mut outdated = [Author::new(&[1; 32], 1)];
    let mut world = mixed(&mut outdated, 5);
    write_as(&mut world, &mut outdated[0]);

    assert!(world.deny_keeping(0, outdated[0].key.node_id()));
    assert_eq!(shown_by_all(&world), [true; 4]);
    world.run_for(seconds(10));
    assert_eq!(versions(&world), [PROTOCOL_VERSION; 4]);
    assert_eq!(shown_by_all(&world), [true; 4]);
}

#[test]
fn what_a_denial_keeps_waits_on_disk_until_the_other_members_read_keep_lists() {
    let mut outdated = [1, 2].map(|secret| Author::new(&[secret; 32], 1));
    let mut world = mixed(&mut outdated, 5);
    write_as(&mut world, &mut outdated[0]);
    let laptop = outdated[0].key.node_id();

    assert!(world.deny_keeping(0, laptop));
    world.run_for(seconds(10));
    assert!(!world.node(1).denial_of(&laptop).unwrap().keeps());
    assert_eq!(shown_by_all(&world), [false; 4]);

    world.kill(0);
    world.restart(0, true, &[1]);
    world.run_for(seconds(10));
    announce(&mut world, &mut outdated[1], Some(Announced::new(OLDEST)));
    world.run_for(seconds(60));
    assert_eq!(shown_by_all(&world), [true; 4]);

    world.kill(0);
    world.restart(0, true, &[1]);
    assert!(!world.node(0).is_keeping_postponed(&laptop));
    assert_eq!(shown_by_all(&world), [true; 4]);
}

#[test]
fn a_denial_after_a_freeze_deletes_what_waits_for_the_upgrade() {
    let mut outdated = [1, 2].map(|secret| Author::new(&[secret; 32], 1));
    let mut world = mixed(&mut outdated, 5);
    write_as(&mut world, &mut outdated[0]);
    let laptop = outdated[0].key.node_id();
    assert!(world.deny_keeping(0, laptop));

    world.freeze(0, laptop, true);
    assert!(world.deny_keeping(0, laptop));
    world.run_for(seconds(10));
    world.kill(0);
    world.restart(0, true, &[1]);
    assert!(!world.node(0).is_keeping_postponed(&laptop));
}

#[test]
fn an_outdated_member_that_has_joined_a_newer_mesh_gets_a_denial_that_it_reads() {
    let mut world = settled(4, Config::default(), 5);
    world.run_for(seconds(10));
    assert_eq!(versions(&world), [PROTOCOL_VERSION; 4]);
    let [mut laptop, mut outdated] = [1, 2].map(|secret| Author::new(&[secret; 32], 1));
    announce(&mut world, &mut outdated, None);
    write_as(&mut world, &mut laptop);

    assert!(world.deny_keeping(0, laptop.key.node_id()));
    world.run_for(seconds(10));
    assert!(!world.node(1).denial_of(&laptop.key.node_id()).unwrap().keeps());

    announce(&mut world, &mut outdated, Some(Announced::new(OLDEST)));
    world.run_for(seconds(60));
    assert_eq!(shown_by_all(&world), [true; 4]);
}

#[test]
fn members_that_lie_about_the_version_of_the_mesh_do_not_move_it() {
    let mut world = mixed(&mut [Author::new(&[1; 32], 1)], 6);
    for liar in 2..7 {
        announce(
            &mut world,
            &mut Author::new(&[liar; 32], 1),
            Some(Announced::new(PROTOCOL_VERSION)),
        );
    }
    world.run_for(seconds(30));
    assert!((0..4).all(|i| world.node(i).announced_by_members().count() == 9));
    assert_eq!(versions(&world), [OLDEST; 4], "half of the members are not enough");
}

#[test]
fn a_mesh_never_moves_back_and_later_nodes_follow_it() {
    let mut world = settled(4, Config::default(), 7);
    assert_eq!(versions(&world), [PROTOCOL_VERSION; 4]);
    announce(&mut world, &mut Author::new(&[1; 32], 1), None);
    world.run_for(seconds(5));
    world.kill(0);
    world.restart(0, true, &[1]);
    assert_eq!(versions(&world), [PROTOCOL_VERSION; 4], "it is on the disk");
    world.kill(1);
    world.restart(1, false, &[0, 2, 3]);
    world.add();
    world.run_for(seconds(30));
    assert_eq!(versions(&world), [PROTOCOL_VERSION; 5]);
}

#[test]
fn a_node_that_has_not_seen_its_mesh_does_not_move() {
    let mut world = mixed(&mut [Author::new(&[1; 32], 1)], 8);
    let new = world.add_alone();
    world.run_for(seconds(30));
    world.dial(new, 0);
    world.run_for(seconds(30));
    assert_eq!(versions(&world), [OLDEST; 5]);
}

#[test]
fn unknown_messages_cost_no_reputation_and_count_against_the_rate_limit() {
    let mut world = settled(3, Config { rate_limit_per_peer: 100, ..Config::default() }, 9);
    let from = neighbour(&world, 0);
    let tags = (10..=15).chain([32]).chain(37..=39).chain(42..=255);
    let unknown: Vec<Bytes> = tags.map(|tag| vec![tag, 1, 2, 3].into()).collect();
    unknown.iter().for_each(|message| world.inject(from, 0, Lane::Control, message));
    world.run_for(seconds(1));
    let refused = |world: &World, why| world.node(0).counters().refused_for(why) as usize;
    assert_eq!(refused(&world, Refused::Version), unknown.len());
    assert_eq!(refused(&world, Refused::Rate), 0);

    (0..1_000).for_each(|_| world.inject(from, 0, Lane::Control, &unknown[0]));
    world.inject(from, 0, Lane::Digest, &Bytes::from_static(&[23, 0]));
    world.run_for(seconds(1));
    assert!(refused(&world, Refused::Rate) > 0, "the heartbeat is over the limit");
    let standing = world.node(0).standing(&world.id(from), world.clock_of(0));
    assert_eq!((standing.reputation, standing.barred), (1.0, None));
}
