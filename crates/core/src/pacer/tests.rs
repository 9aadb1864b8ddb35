//! The pacer without a node.

use super::*;
use crate::config::Config;
use crate::presence::tests::Effects;

const PEER: PeerIx = PeerIx::new(0, 0);

fn pacer() -> Pacer {
    Pacer::new(&Settings::new(Config::default()).unwrap())
}

#[test]
fn a_message_beyond_the_burst_waits_until_the_deadline_of_the_pacer() {
    let (mut pacer, mut effects) = (pacer(), Effects::default());
    let message = Message::Mail(Vec::new());
    while pacer.admit(PEER, Lane::Bulk, &message, Time::ZERO) {}

    let due = pacer.next_timeout().unwrap();
    pacer.release(due - Duration::from_nanos(1), &mut effects);
    assert!(effects.sent.is_empty());

    pacer.release(due, &mut effects);
    assert_eq!((effects.sent, pacer.next_timeout()), (vec![message], None));
}

#[test]
fn content_for_a_retired_peer_is_dropped() {
    let mut pacer = pacer();
    pacer.set_limit(PEER, RateLimit { is_retired: true, ..pacer.usual }, Time::ZERO);

    assert!(!pacer.admit(PEER, Lane::Bulk, &Message::Mail(Vec::new()), Time::ZERO));
    assert_eq!(pacer.next_timeout(), None);
}
