//! Members and links: joining, leaving, replacing links, and their limits.

use core::time::Duration;
use knhk_mesh_core::identity::Scope;
use std::collections::BTreeSet;

use crate::common::{Author, agree_within, neighbour, seconds, set, settled, shown, sized, status};
use bytes::Bytes;
use knhk_mesh_core::admission::{Denial, NEVER, Pass, Terms};
use knhk_mesh_core::config::{Admission, Config, Detect, Mode};
use knhk_mesh_core::crdt::ValueKind;
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::frame::{Kind, RecordHead, Slot};
use knhk_mesh_core::identity::{Incarnation, Keypair, NodeId, PeerIx, Signer as _};
use knhk_mesh_core::membership::Member;
use knhk_mesh_core::messages::sink::WriteId;
use knhk_mesh_core::messages::{Close, Input, Lane, Message, Persist, Receipt, Sink};
use knhk_mesh_core::node::Phase;
use knhk_mesh_core::partition::PartitionStatus;
use knhk_mesh_core::telemetry::Event;
use knhk_mesh_core::time::{Hlc, WallMs};
use knhk_mesh_sim::{Network, World};
use proptest::prelude::*;

fn chosen(world: &World, i: usize) -> usize {
    world.node(i).links().chosen()
}

/// Links whose peer is in the directory.
fn linked(world: &World, i: usize) -> usize {
    let node = world.node(i);
    node.links().iter().filter(|link| node.registry().get(link.peer).is_some()).count()
}

fn is_connected(world: &World) -> bool {
    let mut seen = BTreeSet::from([0]);
    let links: Vec<_> = world.links().collect();
    for _ in 0..world.len() {
        for &(a, b) in &links {
            if seen.contains(&a) || seen.contains(&b) {
                seen.extend([a, b]);
            }
        }
    }
    seen.len() == world.len()
}

#[test]
fn a_node_that_leaves_is_gone_everywhere_and_its_records_stay() {
    let mut world = settled(6, Config::default(), 1);
    world.write(2, &set("k", "v"));
    world.write(2, &set("k2", "v2"));
    world.leave(2);
    world.run_for(seconds(2));
    let gone = world.id(2);
    for i in (0..6).filter(|&i| i != 2) {
        assert_eq!(world.node(i).registry().members(), 5);
        assert_eq!(status(&mut world, i).links, linked(&world, i), "no link hangs");
        assert!(world.node(i).registry().by_id(&gone).is_none());
        let left = |e: &&_| **e == knhk_mesh_core::telemetry::Event::MemberLeft(gone);
        assert_eq!(world.events(i).iter().filter(left).count(), 1);
        assert_eq!(shown(&world, i, "k2").as_deref(), Some("v2"), "what waited went with it");
    }
    assert!(world.links().all(|(a, b)| a != 2 && b != 2));
    assert_eq!(status(&mut world, 2).phase, Phase::Left);
    let write = world.write(2, &set("k", "late"));
    assert!(world.outcome(2, write).unwrap().is_err());
    // It comes back as a new process.
    world.kill(2);
    world.restart(2, true, &[0, 1]);
    world.run_for(seconds(3));
    assert!((0..6).all(|i| world.node(i).registry().members() == 6));
}

#[test]
fn fifty_join_and_keep_their_links_within_bounds() {
    let config = Config { chosen_links: 6, max_links: 20, ..Config::default() };
    let mut world = World::new(50, config, Network::default(), 2);
    for _ in 0..30 {
        world.run_for(seconds(4));
        for i in 0..50 {
            assert!(status(&mut world, i).links <= 20, "node {i}");
            assert_eq!(status(&mut world, i).links, linked(&world, i));
        }
        assert!(is_connected(&world));
    }
    for i in 0..50 {
        assert_eq!(world.node(i).registry().members(), 50);
        assert!((6..=7).contains(&chosen(&world, i)), "{} of node {i}", chosen(&world, i));
    }
    assert!(world.agrees());
}

#[test]
fn a_mesh_that_forms_ends_few_of_its_first_links() {
    let config = Config { detect: Detect::Auto, ..Config::default() };
    for (n, least) in [(40, 39 * 40 / 2), sized((90, 90 * 6), (150, 150 * 6))] {
        let mut world = World::new(3, config.clone(), Network::default(), 16);
        let mut seen: BTreeSet<_> = BTreeSet::new();
        while world.len() < n {
            world.add();
            world.run_for(Duration::from_millis(20));
            seen.extend(world.links());
        }
        for _ in 0..8 {
            world.run_for(seconds(1));
            seen.extend(world.links());
        }
        let standing = world.links().count();
        assert!(
            standing >= least && 4 * seen.len() <= 5 * standing,
            "{n}: {standing} of {}",
            seen.len()
        );
    }
}

#[test]
fn rotation_replaces_links_and_cuts_nobody_off() {
    let config = Config { chosen_links: 4, ..Config::default() };
    let mut world = settled(30, config, 3);
    let before: BTreeSet<_> = world.links().collect();
    for _ in 0..60 {
        world.run_for(seconds(5));
        assert!(is_connected(&world));
    }
    let after: BTreeSet<_> = world.links().collect();
    assert!(before.intersection(&after).count() * 2 < before.len(), "most were replaced");
    assert!((0..30).all(|i| chosen(&world, i) >= 4));
}

#[test]
fn a_full_node_takes_no_more_links_but_keeps_room_for_its_own_choice() {
    let config = Config { chosen_links: 3, max_links: 6, ..Config::default() };
    let mut world = World::new(20, config, Network::default(), 4);
    for _ in 0..10 {
        (1..20).for_each(|i| world.dial(i, 0));
        world.run_for(seconds(2));
        assert!(status(&mut world, 0).links <= 6);
        assert!(world.links().filter(|&(a, _)| a == 0).count() <= 6);
    }
    assert!(chosen(&world, 0) >= 3, "those who fill it do not choose for it");
    world.run_for(seconds(5));
    assert!((0..20).all(|i| world.node(i).registry().members() == 20) && world.agrees());
}

#[test]
fn a_crash_does_not_count_as_leaving_and_links_are_chosen_anew() {
    let config = Config { chosen_links: 4, ..Config::default() };
    let mut world = settled(12, config, 5);
    (9..12).for_each(|i| world.kill(i));
    world.run_for(seconds(10));
    assert!((0..9).all(|i| world.node(i).registry().members() == 12));
    // The other end of a rotated link may lack one link for a moment.
    let mut complete = 0;
    for _ in 0..40 {
        world.run_for(Duration::from_millis(250));
        assert!((0..9).all(|i| chosen(&world, i) >= 3));
        complete += usize::from((0..9).all(|i| chosen(&world, i) >= 4));
    }
    assert!(complete >= 20, "a lost link is made up for: all were complete {complete} times of 40");
}

/// A member record with this payload, by an author that is no node of the world.
fn member_frame(world: &World, secret: u8, payload: &[u8]) -> Bytes {
    let head = RecordHead::new(Slot::MEMBER, Kind::MEMBER, Hlc::at(world.clock().wall));
    Author::new(&[secret; 32], 1).frame(world, &[head.encode(payload)]).bytes().clone()
}

#[test]
fn a_member_record_of_garbage_is_stored_and_makes_no_member() {
    let mut world = settled(3, Config::default(), 6);
    let good = Member {
        name: "n".into(),
        region: "r".into(),
        addresses: vec!["127.0.0.1:1".parse().unwrap()],
        ..Member::default()
    };
    let mut worse = good.encode();
    worse[0] = 2;
    for (secret, payload) in [(1, b"garbage".to_vec()), (2, Vec::new()), (3, worse)] {
        let frame = member_frame(&world, secret, &payload);
        world.inject(neighbour(&world, 0), 0, Lane::Delta, &frame);
    }
    agree_within(&mut world, seconds(2));
    assert!((0..3).all(|i| world.node(i).registry().members() == 3));
    assert!(
        (0..3).all(|i| world.node(i).store(Scope::Mesh).author_count() == 6),
        "acceptance is not taste"
    );
    let frame = member_frame(&world, 4, &good.encode());
    world.inject(neighbour(&world, 0), 0, Lane::Delta, &frame);
    agree_within(&mut world, seconds(2));
    assert!((0..3).all(|i| world.node(i).registry().members() == 4));
}

#[test]
fn keys_that_nobody_admitted_do_not_count_as_members() {
    let config = Config {
        admission: Admission::Passes,
        detect: Detect::Fast,
        mode: Mode::ReadOnly,
        ..Config::default()
    };
    let mut world = settled(10, config, 13);
    let liar = neighbour(&world, 0);
    let another = world.node(0).store(Scope::Mesh).record(&world.id(5), Slot::MEMBER).unwrap();
    let stolen = Member::decode(another.record.payload).unwrap().proof;
    for (secret, proof) in (1..=6).zip([stolen, Bytes::new()].iter().cycle()) {
        let proof = proof.clone();
        let region = world.node(0).settings().region.clone();
        let member = Member { name: "n".into(), region, proof, ..Member::default() };
        let frame = member_frame(&world, secret, &member.encode());
        world.inject(liar, 0, Lane::Delta, &frame);
    }
    world.run_for(seconds(20));
    for i in 0..10 {
        assert_eq!(world.node(i).registry().members(), 10);
        assert_eq!(
            world.node(i).store(Scope::Mesh).author_count(),
            10,
            "their records are refused"
        );
        assert_eq!(world.node(i).partition(), PartitionStatus::Healthy);
    }
}

#[test]
fn a_pass_for_one_region_makes_no_member_of_another() {
    let config = Config { admission: Admission::Passes, ..Config::default() };
    let mut world = settled(3, config, 14);
    let mesh = world.node(0).settings().mesh;
    let operator = Keypair::from_secret(&[0xad; 32]);
    for (secret, region, members) in [(1, "us", 3), (2, "eu", 4)] {
        let node = Keypair::from_secret(&[secret; 32]).node_id();
        let terms =
            Terms { node, region: Some("eu".into()), inviter: false, may_lead: true, until: NEVER };
        let proof = Pass::by_operator(&operator, &mesh, terms).encode().into();
        let member = Member { name: "n".into(), region: region.into(), proof, ..Member::default() };
        let frame = member_frame(&world, secret, &member.encode());
        world.inject(neighbour(&world, 0), 0, Lane::Delta, &frame);
        assert_eq!(world.node(0).registry().members(), members, "{region}");
    }
    // A link does not make it a member either.
    let stranger = Keypair::from_secret(&[1; 32]).node_id();
    let now = world.clock_of(0);
    let peer = world.node_mut(0).add_peer(now, stranger, &mut Nowhere).unwrap();
    assert!(!world.node(0).registry().get(peer).unwrap().is_member());
}

#[test]
fn a_departure_from_the_future_is_refused() {
    let config = Config { admission: Admission::Passes, ..Config::default() };
    let mut world = settled(3, config, 15);
    let mesh = world.node(0).settings().mesh;
    let operator = Keypair::from_secret(&[0xad; 32]);
    let via = world.node(0).linked().next().unwrap();
    let now = world.clock_of(0);
    for (secret, ahead, is_kept) in [(1, 60_000, false), (2, 1_000, true)] {
        let key = Keypair::from_secret(&[secret; 32]);
        let node = key.node_id();
        let terms = Terms { node, region: None, inviter: false, may_lead: true, until: NEVER };
        let pass = Pass::by_operator(&operator, &mesh, terms);
        let at = WallMs(now.wall.0 + ahead);
        let left = Message::Denial(Denial::of_itself(&key, &mesh, Incarnation(1), pass, at));
        world.node_mut(0).handle(now, Input::Control(via, &left), &mut Nowhere);
        assert_eq!(world.node(0).is_denied(&node), is_kept, "{ahead} ms ahead");
    }
}

struct Nowhere;

impl Sink for Nowhere {
    fn send(&mut self, _: &[PeerIx], _: Lane, _: &Message) {}
    fn persist(&mut self, _: Persist) {}
    fn done(&mut self, _: WriteId, _: Result<Receipt, WriteError>) {}
    fn changed(&mut self, _: Scope, _: ValueKind, _: &[u8]) {}
    fn connect(&mut self, _: NodeId, _: bool) {}
    fn disconnect(&mut self, _: PeerIx, _: Close) {}
    fn emit(&mut self, _: Event) {}
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 30, ..ProptestConfig::default() })]

    #[test]
    fn no_member_record_does_harm(payload in proptest::collection::vec(any::<u8>(), 0..80)) {
        let mut world = World::new(2, Config::default(), Network::default(), 7);
        world.run_for(seconds(1));
        let frame = member_frame(&world, 1, &payload);
        world.inject(1, 0, Lane::Delta, &frame);
        let members = world.node(0).registry().members();
        let is_member = Member::decode(&payload).is_ok_and(|member| !member.left);
        prop_assert_eq!(members, 2 + usize::from(is_member));
        world.run_for(seconds(1));
        prop_assert!(world.agrees());
    }
}
