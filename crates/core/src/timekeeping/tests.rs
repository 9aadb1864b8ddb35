//! The rules of timekeeping, without a node.

use super::*;
use crate::links::Link;

const START: Now = Now { mono: Time::ZERO, wall: WallMs(1_000_000_000) };
const HOUR_MS: u64 = 3_600_000;

/// `ms` after the start, by a wall clock that has stepped by `step_ms`.
fn at(ms: u64, step_ms: i64) -> Context {
    let wall = WallMs((START.wall.0 + ms).saturating_add_signed(step_ms));
    Context {
        now: Now { mono: Time::from_ms(ms), wall },
        mesh_time: wall,
        latest_stamp: Hlc::default(),
        watches_peers: true,
        merged: 0,
    }
}

#[test]
fn the_only_member_trusts_a_jump_forward_after_an_hour() {
    let mut timekeeping = Timekeeping::new(START);
    let jumped = at(0, 86_400_000);
    assert!(timekeeping.detect_step(jumped.now, Hlc::default()));
    assert_eq!(timekeeping.verified_time(&jumped), WallMs(START.wall.0 + TOLERANCE_MS));
    assert!(!timekeeping.is_steady_but_unverified(&at(HOUR_MS - 1, 86_400_000)));

    let later = at(HOUR_MS, 86_400_000);
    assert!(!timekeeping.detect_step(later.now, Hlc::default()));
    assert!(timekeeping.is_steady_but_unverified(&later));
    assert!(timekeeping.trust_own_clock(&later).is_none());
    assert_eq!(timekeeping.verified_time(&later), later.mesh_time);
}

#[test]
fn a_clock_that_went_back_refuses_writes_until_half_of_the_peers_agree() {
    let mut links = Links::default();
    let peers = [0, 1, 2, 3].map(|index| PeerIx::new(index, 0));
    for peer in peers {
        links.add(Link::new(peer, true));
    }
    let mut timekeeping = Timekeeping::new(START);
    assert!(!timekeeping.on_peer_clock(&at(0, 0), &links, peers[0], START.wall));

    let back = at(0, -60_000);
    assert!(timekeeping.detect_step(back.now, Hlc::default()));
    assert_eq!(
        timekeeping.check_clock(&back, 0),
        Err(WriteError::WrongClock { ahead_ms: -60_000 })
    );
    assert_eq!(timekeeping.stamping_time(&back), START.wall);

    assert!(!timekeeping.on_peer_clock(&back, &links, peers[0], back.mesh_time));
    assert!(timekeeping.on_peer_clock(&back, &links, peers[1], back.mesh_time));
    let accepted = timekeeping.trust_peers(&back);
    assert_eq!(accepted.step.map(|(step, _)| step.by_ms), Some(60_000));
    assert_eq!(accepted.keep_expiry_up_to, Hlc(u64::MAX), "a peer has shown the later time too");
    assert_eq!(timekeeping.check_clock(&back, 0), Ok(()));
}
