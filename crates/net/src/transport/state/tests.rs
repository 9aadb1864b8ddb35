//! Tests of the rules for links and dials.

use std::net::SocketAddr;

use super::super::link::Connection;
use super::*;
use tokio::time::advance;

const SMALL: NodeId = NodeId([1; 32]);
const LARGE: NodeId = NodeId([2; 32]);
const LENGTH: Duration = Duration::from_secs(3);
const WHOLE: Handshake = Handshake { length: LENGTH, early: false };
const EARLY: Handshake = Handshake { length: LENGTH, early: true };

struct NoConnection;

impl Connection for NoConnection {
    fn close(&self, _why: Close) {}
}

fn addr(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn link(node: NodeId, dialled: bool) -> Link {
    Link::new(node, addr(7), dialled, NoConnection)
}

/// Adds a dialled and an accepted link. Returns whether the dialled one is kept.
fn keeps_dialled(own: NodeId, peer: NodeId, dialled_first: bool) -> bool {
    let table = LinkTable::new(own, 8);
    for dialled in [dialled_first, !dialled_first] {
        let _ = table.add(&link(peer, dialled), WHOLE);
    }
    table.close()[0].dialled()
}

#[tokio::test]
async fn of_two_simultaneous_links_both_ends_keep_the_one_dialled_by_the_smaller_id() {
    for dialled_first in [true, false] {
        assert!(keeps_dialled(SMALL, LARGE, dialled_first));
        assert!(!keeps_dialled(LARGE, SMALL, dialled_first));
    }
}

#[tokio::test(start_paused = true)]
async fn a_later_link_replaces_the_old_one() {
    let table = LinkTable::new(SMALL, 8);
    let old = link(LARGE, true);
    assert!(matches!(table.add(&old, WHOLE), Ok(None)));
    assert!(matches!(table.add(&link(LARGE, false), WHOLE), Err(Close::Duplicate)));
    advance(2 * LENGTH).await;
    let replaced = table.add(&link(LARGE, false), WHOLE).unwrap();
    assert_eq!(replaced.map(|link| link.id()), Some(old.id()));
    table.remove(&old);
    assert_eq!(table.close().len(), 1, "the end of the old link leaves the new one");
}

#[tokio::test(start_paused = true)]
async fn of_two_dials_of_one_peer_early_data_does_not_replace_the_link_of_the_other() {
    let table = LinkTable::new(SMALL, 8);
    let add = |handshake| table.add(&link(LARGE, false), handshake);
    assert!(add(EARLY).is_ok() && add(WHOLE).is_ok());
    assert!(matches!(add(EARLY), Err(Close::Duplicate)));
    advance(2 * LENGTH).await;
    assert!(add(EARLY).is_ok(), "the peer has lost the old link");
}

#[tokio::test(start_paused = true)]
async fn large_frames_wait_for_a_busy_link_but_not_for_one_that_has_stopped() {
    use knhk_mesh_core::identity::{Keypair, MeshId};
    let keypair = Arc::new(Keypair::from_secret(&[1; 32]));
    let settings = Settings::new(keypair, MeshId([7; 32]), Profile::Normal);
    let trust = settings.trust(Default::default()).unwrap();
    let (events, _received) = mpsc::channel(8);
    let local = TransportState::new(settings, trust, events);
    let busy = link(LARGE, true);
    local.add_link(&busy).unwrap();
    busy.send(Lane::Delta, vec![0; 290_000].into()).unwrap();
    let waited = async |bytes: usize| {
        let began = Instant::now();
        local.deliver(&link(SMALL, true), bytes, Lane::Delta, vec![vec![0; bytes].into()]).await;
        began.elapsed().as_millis()
    };
    assert_eq!([waited(1_000).await, waited(200_000).await], [0, 160]);
    advance(Duration::from_secs(1)).await;
    assert_eq!(waited(200_000).await, 0);
}

#[tokio::test]
async fn a_full_node_accepts_no_links_and_dials_a_bounded_number() {
    let table = LinkTable::new(SMALL, 2);
    let target = Target { node: None, addr: addr(8) };
    let add = |dialled| {
        let fits = |i: &u8| table.add(&link(NodeId([*i; 32]), dialled), WHOLE).is_ok();
        (10..40).filter(fits).count()
    };
    assert_eq!(add(false), 2);
    assert!(table.begin_dial(target, false).is_ok());
    assert_eq!(add(true), 2 + DIAL_RESERVE);
    assert_eq!(table.begin_dial(target, false).err(), Some(DialError::NoRoom));
}

#[tokio::test(start_paused = true)]
async fn the_first_answer_to_several_dials_counts_and_a_linked_target_is_dialled_to_renew_it() {
    let table = LinkTable::new(SMALL, 8);
    let target = Target { node: Some(LARGE), addr: addr(7) };
    let seed = Target { node: None, ..target };
    let elsewhere = Target { addr: addr(8), ..target };
    let refused = |target| table.begin_dial(target, false).err();
    let mut first = table.begin_dial(target, false).unwrap();
    let mut second = table.begin_dial(target, true).unwrap();
    assert_eq!(second.set_node(LARGE), Ok(()));
    assert_eq!(first.set_node(LARGE), Err(DialError::AlreadyDialling));
    advance(LENGTH).await;
    assert!(table.add(&link(LARGE, true), WHOLE).is_ok());
    drop(second);
    advance(LENGTH).await;
    let mut late = [first, table.begin_dial(target, true).unwrap()];
    advance(LENGTH).await;
    assert_eq!(late[0].set_node(LARGE), Err(DialError::AlreadyLinked));
    assert_eq!(late[1].set_node(LARGE), Ok(()), "the link is older than this dial");
    assert_eq!(refused(elsewhere), Some(DialError::AlreadyLinked));
    assert_eq!(refused(seed), Some(DialError::AlreadyLinked));
    table.close();
    assert_eq!(refused(target), Some(DialError::Leaving));
}

#[tokio::test(start_paused = true)]
async fn a_dial_that_has_lost_the_race_goes_on_only_if_the_winner_gets_no_link() {
    for (gets_link, result) in [(false, Ok(())), (true, Err(DialError::AlreadyLinked))] {
        let table = LinkTable::new(SMALL, 8);
        let begin =
            |port| table.begin_dial(Target { node: None, addr: addr(port) }, false).unwrap();
        let (mut winner, mut loser) = (begin(1), begin(2));
        assert_eq!(winner.take_turn(LARGE).await, Ok(()));
        assert!(tokio::time::timeout(LENGTH, loser.take_turn(LARGE)).await.is_err());
        assert!(!gets_link || table.add(&link(LARGE, true), WHOLE).is_ok());
        drop(winner);
        assert_eq!(tokio::time::timeout(LENGTH, loser.take_turn(LARGE)).await, Ok(result));
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiting_dial_goes_on_as_soon_as_the_other_one_ends() {
    let table = LinkTable::new(SMALL, 8);
    let begin = |port| table.begin_dial(Target { node: None, addr: addr(port) }, false).unwrap();
    let (mut winner, mut loser) = (begin(1), begin(2));
    winner.set_node(LARGE).unwrap();
    let began = Instant::now();
    let ends = async move {
        tokio::time::sleep(Duration::from_millis(7)).await;
        drop(winner);
    };
    let (turn, ()) = tokio::join!(tokio::time::timeout(LENGTH, loser.take_turn(LARGE)), ends);
    assert_eq!((turn, began.elapsed().as_millis()), (Ok(Ok(())), 7));
}
