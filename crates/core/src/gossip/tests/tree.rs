//! Which links count as parts of the tree, and how a lost one is replaced.

use super::*;
use crate::peer_registry::PeerInfo;

/// A node that has a new link with each of the 20 other members of its region.
fn in_region() -> Side {
    let mut side = Side::new(1);
    side.gossip = Gossip::new(Scope::Region, &side.settings, &mut side.rng, side.now);
    side.links = Links::default();

    for n in 1..=20 {
        let info = PeerInfo {
            id: NodeId([n; 32]),
            name: String::new(),
            addresses: Vec::new(),
            region: side.settings.region.clone(),
            zone: String::new(),
            leads: false,
            incarnation: Incarnation(1),
        };
        let mut link = Link::new(side.registry.register(info, Time::ZERO).unwrap(), true);
        link.set_in_region(true);
        side.links.add(link);
    }
    side
}

fn peers_in_tree(side: &Side) -> Vec<PeerIx> {
    side.links.iter().filter(|link| link.is_in_tree()).map(|link| link.peer).collect()
}

fn forward_frame(side: &mut Side, from: PeerIx) {
    let (gossip, mut context) = side.context();
    gossip.push(&mut context, &Message::Signed(Bytes::new()), Some(from));
}

#[test]
fn a_link_counts_for_the_tree_from_its_first_frame_until_it_is_pruned() {
    let mut side = in_region();
    let peers: Vec<PeerIx> = side.links.iter().map(|link| link.peer).collect();
    assert_eq!(peers_in_tree(&side), []);

    forward_frame(&mut side, peers[0]);
    assert_eq!(peers_in_tree(&side), peers);

    let (gossip, mut context) = side.context();
    gossip.on_prune(&mut context, peers[0]);
    gossip.graft(&mut context, peers[0]);
    assert_eq!(peers_in_tree(&side), peers[1..]);
}

/// Reports a lost link of the tree, and returns how many links the node then asks for.
fn requests_after_loss(side: &mut Side) -> usize {
    side.wire.sent.clear();
    let (gossip, mut context) = side.context();
    gossip.lose_branch();
    gossip.on_timeout(&mut context);
    side.wire.sent.iter().filter(|(_, message)| matches!(message, Message::Want(..))).count()
}

#[test]
fn a_node_that_loses_a_link_of_the_tree_asks_for_others_until_it_has_three_without_frames() {
    let mut side = in_region();
    let peers: Vec<PeerIx> = side.links.iter().map(|link| link.peer).collect();
    forward_frame(&mut side, peers[0]);
    for &peer in &peers[5..] {
        let (gossip, mut context) = side.context();
        gossip.on_prune(&mut context, peer);
    }

    assert_eq!(requests_after_loss(&mut side), 3);
    assert_eq!(requests_after_loss(&mut side), 0);

    forward_frame(&mut side, peers[0]);
    assert_eq!(peers_in_tree(&side).len(), 5 + 3);
    assert_eq!(requests_after_loss(&mut side), 3);
}
