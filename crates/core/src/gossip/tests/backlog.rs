//! A node that lacks many records: its sessions, and the progress that it reports.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

impl Side {
    fn hear(&mut self, from: usize, root: Root, count: usize) {
        let (scope, wall) = (ScopeId::MESH, self.now.wall);
        let theirs = Digest { scope, reply: false, root, count: count as u32, wall };
        let (gossip, mut context) = self.context();
        gossip.on_digest(&mut context, peer(from), &theirs);
    }

    fn gap(&self) -> Option<usize> {
        let behind = self.gossip.behind(self.store.len(), self.now.mono)?;
        Some(behind.expected - behind.records)
    }

    fn peers_in_session(&self) -> Vec<PeerIx> {
        self.gossip.sessions.running.iter().map(|session| session.peer).collect()
    }
}

/// An empty node that has heard its first peer, and that peer.
fn joiner_and_peer() -> [Side; 2] {
    let [mut a, mut b, _] = sides(&(16..116).map(|slot| (0, slot, false, true)).collect());
    a.hear(0, b.store.root(), b.store.len());
    [a, b]
}

#[test]
fn a_node_is_behind_until_it_has_the_records_of_its_peer() {
    let [mut a, mut b] = joiner_and_peer();
    assert_eq!(a.gap(), Some(b.store.len()));
    let own = a.store.root();
    a.hear(1, own, 0);
    assert_eq!(a.gap(), Some(b.store.len()), "another empty node proves nothing");
    exchange(&mut a, &mut b, |_, message| Some(message));
    a.hear(0, b.store.root(), b.store.len());
    a.later(SECOND);
    assert_eq!((a.store.len(), a.gap()), (b.store.len(), None));
}

#[test]
fn a_session_that_brings_records_is_the_only_one_and_lives_while_they_arrive() {
    let [mut a, mut b] = joiner_and_peer();
    for _ in 0..60 {
        a.later(SECOND);
        a.gossip.repaired_by(peer(0), 30_000, a.now.mono);
        a.hear(1, b.store.root(), b.store.len());
        assert_eq!(answered(&mut a, 0, 0, 1) + answered(&mut a, 2, 0, 1), 0);
        assert_eq!(a.peers_in_session(), [peer(0)]);
    }
    assert_eq!(a.gossip.behind(0, a.now.mono).unwrap().bytes, 60 * 30_000);
    a.later(5 * SECOND);
    assert_eq!(a.running(), 0);
}

#[test]
fn a_session_waits_for_a_large_batch_while_it_arrives_and_not_without_end() {
    for (arrives_for, lives_for) in [(0, 2), (7, 10), (99, 18)] {
        let [mut a, _] = joiner_and_peer();
        let ended = (1..30).find(|second| {
            a.wire.large_batch_bytes += 16_000 * u64::from(*second <= arrives_for);
            a.later(SECOND);
            a.running() == 0
        });
        assert_eq!(ended, Some(lives_for));
    }
}

#[test]
fn a_restarted_node_is_behind_a_peer_with_as_many_records_until_they_have_compared() {
    let script = (16..20_u16).map(|slot| (slot as u8 % 2, slot, slot % 2 == 0, slot % 2 == 1));
    let [mut a, mut b, _] = sides(&script.collect());
    a.gossip.catch_up(a.now.mono);
    a.hear(0, b.store.root(), b.store.len());
    assert_eq!(a.gap(), None);
    a.later(SECOND);
    assert_eq!(a.gap(), Some(0));
    exchange(&mut a, &mut b, |_, message| Some(message));
    assert_eq!(a.gap(), None);
}

#[test]
fn a_peer_that_trickles_records_loses_its_session_and_delays_readiness_for_half_a_minute() {
    let [mut a, _] = joiner_and_peer();
    for second in 1..=30 {
        a.later(SECOND);
        a.gossip.repaired_by(peer(0), 100, a.now.mono);
        assert_eq!((a.running(), a.gap().is_some()), (usize::from(second < 10), second < 30));
    }
}

#[test]
fn a_peer_that_keeps_asking_does_not_keep_the_only_session() {
    let [mut a, _] = joiner_and_peer();
    a.later(2 * SECOND);
    assert_eq!(a.running(), 0);
    let asks_another = (0..20).any(|_| {
        a.later(SECOND);
        answered(&mut a, 1, 0, 1);
        a.peers_in_session() == [peer(0)]
    });
    assert!(asks_another);
}

#[test]
fn a_congested_link_gets_few_sessions_and_no_frame_twice() {
    let [mut a, ..] = sides(&vec![(0, 16, true, false)]);
    a.wire.is_congested = true;
    let refs: Vec<_> = a.store.all_entries().filter_map(|entry| a.store.frame_ref(entry)).collect();
    let (gossip, mut context) = a.context();
    gossip.on_want(&mut context, peer(0), &refs);
    assert!(a.wire.sent.is_empty() && !a.start());
    let mut sessions = 0;
    for _ in 0..30 {
        a.later(SECOND);
        sessions += answered(&mut a, 0, 0, 1);
    }
    assert_eq!(sessions, 2);
}

#[test]
fn a_silent_session_holds_up_the_next_one_for_as_long_as_the_records_took() {
    for (took_ms, waits_ms) in [(10, 200), (700, 700), (1_900, 1_900)] {
        let [mut a, mut b] = joiner_and_peer();
        a.later(Duration::from_millis(took_ms));
        a.gossip.repaired_by(peer(0), 100_000, a.now.mono);
        let waited = (1..30).find(|_| {
            a.later(SECOND / 10);
            (0..2).for_each(|_| a.hear(1, b.store.root(), b.store.len()));
            a.peers_in_session().contains(&peer(1))
        });
        assert_eq!(waited, Some(waits_ms / 100));
    }
}

#[test]
fn a_node_asks_again_as_soon_as_it_has_merged_a_full_session() {
    let [mut a, _] = joiner_and_peer();
    for _ in 0..20 {
        assert_eq!(a.peers_in_session(), [peer(0)]);
        a.gossip.repaired_by(peer(0), MAX_RECORD_BYTES, a.now.mono);

        let session = a.gossip.sessions.running[0].id;
        let last = Ranges { scope: ScopeId::MESH, session, step: 1, root: 0, ranges: Vec::new() };
        assert_eq!(a.take(peer(0), &Message::Ranges(last)), Ok(()));
    }
    assert_eq!(a.counters.sessions, 21);
}
