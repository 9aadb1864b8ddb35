//! Rounds between leaders, and zones in the tree.

use super::*;
use crate::links::Role;
use crate::peer_registry::PeerInfo;

#[test]
fn rounds_with_leaders_of_other_regions_have_their_own_fanout_and_interval() {
    let mut side = Side::new(1);
    side.settings = Settings::new(Config { inter_region_fanout: 2, ..Config::default() }).unwrap();
    for n in 100..105 {
        let mut link = Link::new(peer(n), true);
        link.set_role(Role::Bridge);
        side.links.add(link);
    }
    let bridges = [(); 7].map(|()| {
        side.now.mono = side.gossip.next_timeout();
        let (gossip, mut context) = side.context();
        gossip.on_timeout(&mut context).iter().filter(|peer| peer.index() >= 100).count()
    });
    assert_eq!(bridges, [2, 0, 0, 0, 0, 0, 2]);
}

#[test]
fn a_high_fanout_reaches_more_far_peers_only_for_a_repair() {
    let mut side = Side::new(1);
    let strategy = crate::config::Strategy::Geographic;
    side.settings = Settings::new(Config { fanout: 20, strategy, ..Config::default() }).unwrap();
    side.links = Links::default();
    for n in 1..=20 {
        let info = PeerInfo {
            id: NodeId([n; 32]),
            name: String::new(),
            addresses: Vec::new(),
            region: if n <= 6 { side.settings.region.clone() } else { "other".into() },
            zone: String::new(),
            leads: false,
            incarnation: Incarnation(1),
        };
        let peer = side.registry.register(info, Time::ZERO).unwrap();
        side.links.add(Link::new(peer, true));
    }

    for (has_difference, expected_far) in [(false, 1), (true, 2), (false, 1)] {
        side.now.mono = side.gossip.next_timeout();
        let (gossip, mut context) = side.context();
        if has_difference {
            gossip.compare_again(&mut context);
        }
        let round = gossip.on_timeout(&mut context);
        let is_far = |peer: &&PeerIx| side.registry.get(**peer).unwrap().region == "other";
        let far = round.iter().filter(is_far).count();
        assert_eq!((round.len() - far, far), (6, expected_far));
    }
}

#[test]
fn a_node_joins_the_tree_in_two_zones() {
    let mut side = Side::new(1);
    side.settings = Settings::new(Config { zone: "a".into(), ..Config::default() }).unwrap();
    for (n, zone) in (1..).zip("aaaaaabbc".chars()) {
        let info = PeerInfo {
            id: NodeId([n; 32]),
            name: String::new(),
            addresses: Vec::new(),
            region: side.settings.region.clone(),
            zone: zone.into(),
            leads: false,
            incarnation: Incarnation(1),
        };
        let peer = side.registry.register(info, Time::ZERO).unwrap();
        side.links.add(Link::new(peer, true));
        let (gossip, mut context) = side.context();
        gossip.join_tree(&mut context, peer);
    }
    let eager = side.links.iter().filter(|link| link.eager());
    let zones: String = eager.map(|link| side.registry.get(link.peer).unwrap().zone).collect();
    assert_eq!(zones, "aaaaab");
}
