//! Several regions: each has its own quorum and detects its own failures, and two links of every
//! node lead elsewhere.

use std::collections::BTreeSet;

use bytes::Bytes;
use knhk_mesh_core::WIRE_VERSION;
use knhk_mesh_core::config::{Config, Detect, Mode};
use knhk_mesh_core::frame::{Chain, Kind, RecordHead, Slot, sign_frame};
use knhk_mesh_core::identity::{Incarnation, Keypair, Scope, ScopeId};
use knhk_mesh_core::membership::Member;
use knhk_mesh_core::messages::Lane;
use knhk_mesh_core::partition::PartitionStatus;
use knhk_mesh_core::telemetry::Event;
use knhk_mesh_core::time::Hlc;
use knhk_mesh_sim::adversary;
use knhk_mesh_sim::latency::Latency;
use knhk_mesh_sim::network::{Cut, Group};
use knhk_mesh_sim::{Network, NodeIx, World};

use crate::common::{agree_within, key, seconds, set, settled, shown, sized};

/// A mesh of `n` nodes in the regions a, b and c, in turn.
fn world(n: usize, detect: Detect, seed: u64) -> World {
    let regions = "regions = ['a', 'b', 'c']\n\
                   one_way_ms = [[1, 20, 40], [20, 1, 30], [40, 30, 1]]";
    let latency = Latency::from_toml("three", regions).unwrap();
    let mode = if detect == Detect::Off { Mode::Available } else { Mode::ReadOnly };
    let config = Config { detect, mode, ..Config::default() };
    let mut world = World::new(n, config, Network { latency, ..Network::default() }, seed);
    world.run_for(seconds(30));
    world
}

fn region(i: NodeIx) -> usize {
    i % 3
}

fn is_healthy(world: &World, i: NodeIx) -> bool {
    world.node(i).partition() == PartitionStatus::Healthy
}

fn lists(world: &World, i: NodeIx, other: NodeIx) -> bool {
    world.node(i).registry().by_id(&world.id(other)).is_some()
}

/// Cuts the nodes of `group` off from the nodes of `other`.
fn cut(world: &mut World, group: Group, other: Group) {
    let cuts = [Cut { from: group, to: other }, Cut { from: other, to: group }];
    world.network().cuts.extend(cuts);
    world.end_cut_links();
}

/// The links of node `i` that it chose itself: inside its region, and with other regions.
fn chosen(world: &World, i: NodeIx) -> [Vec<NodeIx>; 2] {
    let mut chosen = [Vec::new(), Vec::new()];
    let node = world.node(i);
    for link in node.links().iter().filter(|link| link.chosen()) {
        let other = node.registry().get(link.peer).and_then(|view| world.by_id(&view.id)).unwrap();
        chosen[usize::from(region(other) != region(i))].push(other);
    }
    chosen
}

#[test]
fn a_region_that_is_cut_off_is_healthy_and_comes_back() {
    let mut world = world(15, Detect::Fast, 1);
    cut(&mut world, Group::Region(0), Group::Region(1));
    cut(&mut world, Group::Region(0), Group::Region(2));
    for _ in 0..30 {
        world.run_for(seconds(10));
        assert!((0..15).all(|i| is_healthy(&world, i)));
    }
    let alarms = |event: &Event| matches!(event, Event::Partitioned { .. });
    assert!(!(0..15).any(|i| world.events(i).iter().any(alarms)));
    assert!((0..15).all(|i| world.node(i).registry().members() == 15), "nobody failed");
    let write = world.write(0, &set("k", "of region a"));
    world.run_for(seconds(1));
    assert!(world.outcome(0, write).unwrap().is_ok(), "its quorum is complete");
    assert_eq!(shown(&world, 1, "k"), None);
    world.network().cuts.clear();
    agree_within(&mut world, seconds(10));
    assert_eq!(shown(&world, 1, "k").as_deref(), Some("of region a"));
}

#[test]
fn a_node_that_reaches_only_other_regions_is_partitioned_and_fails_for_all() {
    let mut world = world(15, Detect::Fast, 2);
    // Node 0 is in region a.
    cut(&mut world, Group::Range(0, 1), Group::Region(0));
    world.run_for(seconds(1));
    let status = world.node(0).partition();
    assert_eq!(status, PartitionStatus::Partitioned { reachable: 1, required: 4 });
    assert!((1..15).all(|i| is_healthy(&world, i)));
    assert!(world.node(0).links().len() > 1, "it still has links with other regions");
    world.network().cuts.clear();
    world.run_for(seconds(5));
    assert!((0..15).all(|i| is_healthy(&world, i)));
}

#[test]
fn the_members_of_a_region_confirm_its_failures_for_the_whole_mesh() {
    for (n, detect, bound) in
        [(15, Detect::Fast, 90), sized((30, Detect::Thrifty, 180), (210, Detect::Auto, 180))]
    {
        let mut world = world(n, detect, 3);
        world.kill(4);
        world.run_for(seconds(bound));
        for i in (0..n).filter(|&i| i != 4) {
            assert!(!lists(&world, i, 4), "node {i} of {n}");
            assert!(is_healthy(&world, i));
            assert_eq!(world.node(i).registry().members(), n, "it still counts");
            let suspicions =
                world.node(0).store(Scope::Mesh).record(&world.id(i), Slot::SUSPICIONS);
            assert!(suspicions.is_none() || region(i) == region(4), "node {i} probed it");
        }
        world.restart(4, true, &[0]);
        world.run_for(seconds(15));
        assert!((0..n).all(|i| i == 4 || lists(&world, i, 4)));
    }
}

#[test]
fn liars_of_other_regions_evict_nobody() {
    let mut world = world(15, Detect::Fast, 4);
    let honest: Vec<NodeIx> = (0..15).filter(|&i| region(i) == 0).collect();
    (0..15).filter(|&i| region(i) != 0).for_each(|i| world.corrupt(i, adversary::Kind::Suspect));
    for _ in 0..30 {
        world.suspect_together(&honest);
        world.run_for(seconds(2));
    }
    let failed = |event: &Event| matches!(event, Event::MemberFailed(_));
    assert!(!(0..15).any(|i| world.events(i).iter().any(failed)));
}

#[test]
fn each_node_keeps_two_links_with_other_regions_and_replaces_them() {
    for detect in [sized(Detect::Thrifty, Detect::Fast), Detect::Off] {
        let mut world = world(30, detect, 5);
        // Links end only when the mesh has formed.
        world.run_for(seconds(20));
        let mut met = vec![BTreeSet::new(); 30];
        let mut exact = 0;
        for _ in 0..30 {
            world.run_for(seconds(30));
            for (i, met) in met.iter_mut().enumerate() {
                let [near, far] = chosen(&world, i);
                // A link may end at its other end, and there is one more while one is replaced.
                assert!((1..=3).contains(&far.len()), "{} far links of node {i}", far.len());
                assert!((8..=9).contains(&near.len()), "{} near links of node {i}", near.len());
                exact += usize::from(far.len() == 2);
                met.extend(far);
            }
        }
        assert!(exact > 600, "{exact} of 900 times there were two");
        let replaced = met.iter().filter(|met| met.len() > 3).count();
        assert!(replaced > 20, "{detect:?}: {replaced} of 30 nodes replaced them");
        assert!(world.agrees());
    }
}

#[test]
fn a_node_that_is_alone_in_its_region_keeps_its_links_elsewhere() {
    for detect in [Detect::Fast, Detect::Off] {
        let regions = "regions = ['a', 'b']\none_way_ms = [[1, 20], [20, 1]]";
        let latency = Latency::from_toml("two", regions).unwrap();
        let config = Config { detect, ..Config::default() };
        let mut world = World::new(2, config, Network { latency, ..Network::default() }, 6);
        world.run_for(seconds(10));
        assert!((0..2).all(|i| is_healthy(&world, i) && world.node(i).links().chosen() > 0));
        world.kill(1);
        world.run_for(seconds(20));
        assert!(is_healthy(&world, 0), "it is a quorum of its own");
        assert_eq!(world.node(0).registry().members(), 2);
    }
}

/// A member record of node `i`, signed by its next process, which names `region`.
fn member_record(world: &World, i: NodeIx, chain: &mut Chain, region: &str) -> Bytes {
    let member = Member {
        wire_version: WIRE_VERSION,
        name: "n".into(),
        region: region.into(),
        addresses: vec![world.address(i)],
        ..Member::default()
    };
    let head = RecordHead::new(Slot::MEMBER, Kind::MEMBER, Hlc::at(world.clock().wall));
    let signer = Keypair::from_secret(&world.secret(i));
    let mesh = world.node(0).settings().mesh;
    sign_frame(chain, &[head.encode(&member.encode())], &mesh, &signer).bytes().clone()
}

fn next_process(world: &World, i: NodeIx, scope: ScopeId) -> Chain {
    let head = world.node(0).store(Scope::Mesh).head(&world.id(i)).unwrap();
    Chain::start(scope, Incarnation(head.fields.incarnation.0 + 1), Default::default())
}

/// Node `to` receives a message from one of its peers.
fn deliver(world: &mut World, to: NodeIx, message: &Bytes) {
    let (a, b) = world.links().find(|&(a, b)| a == to || b == to).unwrap();
    world.inject(if a == to { b } else { a }, to, Lane::Delta, message);
}

#[test]
fn a_member_without_a_region_stops_no_writes() {
    let config = Config { detect: Detect::Auto, mode: Mode::ReadOnly, ..Config::default() };
    let mut world = settled(65, config, 7);
    let mut chain = next_process(&world, 64, ScopeId::MESH);
    world.kill(64);
    let record = member_record(&world, 64, &mut chain, "");
    deliver(&mut world, 0, &record);
    world.run_for(seconds(60));
    assert!((0..64).all(|i| is_healthy(&world, i)));
}

#[test]
fn what_a_member_wrote_in_a_region_stays_there_when_it_moves_and_returns() {
    let mut world = settled(9, Config::default(), 8);
    world.write_in(8, Scope::Region, &set("k", "v"));
    world.run_for(seconds(2));
    let mut chain = next_process(&world, 8, ScopeId::MESH);
    world.kill(8);
    // Half of the nodes never learn that the member was away.
    let away = member_record(&world, 8, &mut chain, "elsewhere");
    let back = member_record(&world, 8, &mut chain, "local");
    (4..8).for_each(|to| deliver(&mut world, to, &back));
    (0..4).for_each(|to| deliver(&mut world, to, &away));
    (0..4).for_each(|to| deliver(&mut world, to, &back));
    world.run_for(seconds(10));
    let wall = world.clock().wall;
    let shows = |i: NodeIx| world.node(i).store(Scope::Region).get(&key("k"), wall).is_some();
    assert!((0..8).all(shows));
    assert!(world.agrees());
}
