//! The detector with peers that lose messages, lie or stop.

use super::*;
use crate::config::{Config, Detect};
use crate::rng::Rng;

const STEP: Duration = Duration::from_millis(10);

/// A detector and its peers.
struct Bench {
    detector: Detector,
    now: Time,
    census: Census,
    peers: Vec<PeerIx>,
    changes: Vec<(u128, Change)>,
    rng: Rng,
}

impl Bench {
    fn new(members: usize) -> Self {
        Self::in_mode(Mode::Available, members)
    }

    fn in_mode(mode: Mode, members: usize) -> Self {
        let config = Config { detect: Detect::Fast, mode, ..Config::default() };
        let settings = Settings::new(config).unwrap();
        let mut detector = Detector::new(&settings, Time::ZERO, Duration::ZERO);
        detector.set_members(&settings, members, false, Time::ZERO);
        let peers: Vec<_> = (0..detector.wanted()).map(|i| PeerIx::new(i, 0)).collect();
        for &peer in &peers {
            detector.add_witness(peer, Time::ZERO);
            detector.link_up(peer, Time::ZERO);
        }
        let census = Census { members, listed: members };
        let changes = Vec::new();
        let rng = Rng::new(7);
        Bench { detector, now: Time::ZERO, census, peers, changes, rng }
    }

    /// Runs for `ms`; `heard` says whether a heartbeat of this peer arrives.
    fn run(&mut self, ms: u64, mut heard: impl FnMut(usize, &mut Rng) -> bool) {
        let end = self.now + Duration::from_millis(ms);
        while self.now < end {
            self.now = self.now + STEP;
            if !self.detector.heartbeats(self.now, Duration::ZERO).is_empty() {
                for (i, &peer) in self.peers.iter().enumerate() {
                    if heard(i, &mut self.rng) {
                        self.detector.heard(peer, self.now);
                    }
                }
            }
            if self.detector.is_due(self.now) {
                for Heartbeat { to: peer, .. } in self.detector.questions(self.now) {
                    let i = peer.index();
                    // The question and the answer.
                    if heard(i, &mut self.rng) && heard(i, &mut self.rng) {
                        self.detector.heard(peer, self.now);
                    }
                }
            }
            if self.detector.is_due(self.now)
                && let Some(change) = self.detector.check(self.now, self.census, true)
            {
                self.changes.push((self.now.since(Time::ZERO).as_millis(), change));
            }
        }
    }

    fn is_partitioned(&self) -> bool {
        matches!(self.detector.status(), PartitionStatus::Partitioned { .. })
    }
}

#[test]
fn a_directory_that_arrives_is_not_a_partition() {
    let mut bench = Bench::new(3);
    bench.run(500, |_, _| true);
    // It knows thirteen more now, and has no links with them.
    bench.census = Census { members: 16, listed: 16 };
    bench.run(4_000, |_, _| true);
    assert!(!bench.is_partitioned(), "{:?}", bench.changes);
    bench.run(2_000, |_, _| true);
    assert!(bench.is_partitioned(), "they had time to be linked");
    let mut bench = Bench::new(10);
    bench.run(500, |_, _| true);
    bench.census = Census { members: 11, listed: 11 };
    bench.run(1_000, |i, _| i < 5);
    assert!(bench.is_partitioned(), "one newcomer hides no partition");
}

#[test]
fn the_majority_of_a_sample_does_not_replace_the_quorum_of_a_small_mesh() {
    for (reached, is_cut_off, is_partitioned) in
        [(17, false, true), (19, false, false), (29, true, true)]
    {
        let mut bench = Bench::in_mode(Mode::ReadOnly, 30);
        bench.run(500, |_, _| true);

        bench.detector.set_verdict(Some(Verdict { is_cut_off, counts: None }), bench.now);
        bench.run(2_000, |i, _| i < reached);
        assert_eq!(bench.is_partitioned(), is_partitioned, "{reached}");
    }
}

#[test]
fn a_peer_that_stops_for_two_seconds_at_a_time_keeps_its_link() {
    let mut bench = Bench::new(10);
    bench.run(500, |_, _| true);
    bench.run(3_900, |_, _| false);
    assert!(bench.detector.dead_links(bench.now).is_empty());
    bench.run(1_000, |_, _| false);
    assert_eq!(bench.detector.dead_links(bench.now).len(), 9);
}

#[test]
fn two_thirds_are_enough_in_a_small_mesh_and_one_of_two_unless_writes_depend_on_it() {
    use Mode::{Available, ReadOnly};
    for (mode, members, quorum) in [
        (Available, 1, 1),
        (ReadOnly, 1, 1),
        (Available, 2, 1),
        (ReadOnly, 2, 2),
        (Available, 3, 2),
        (ReadOnly, 3, 2),
        (Available, 4, 3),
        (Available, 10, 7),
        (Available, 64, 43),
    ] {
        let mut enough = Bench::in_mode(mode, members);
        enough.run(5_000, |i, _| i + 1 < quorum);
        assert_eq!(enough.changes, [], "{members}");
        if quorum == 1 {
            continue;
        }
        let mut too_few = Bench::in_mode(mode, members);
        too_few.run(1_000, |i, _| i + 2 < quorum);
        let reachable = quorum as u32 - 1;
        let required = quorum as u32;
        assert_eq!(
            too_few.detector.status(),
            PartitionStatus::Partitioned { reachable, required },
            "{members}"
        );
    }
}

#[test]
fn half_of_the_witnesses_are_enough_in_a_large_mesh() {
    let mut bench = Bench::new(2_000);
    assert_eq!(bench.peers.len(), 128);
    bench.run(5_000, |i, _| i < 64);
    assert_eq!(bench.changes, []);
    bench.run(1_000, |i, _| i < 63);
    assert!(bench.is_partitioned());
    // To recover takes six in ten, so that the status does not flicker.
    bench.run(5_000, |i, _| i < 70);
    assert!(bench.is_partitioned());
    bench.run(5_000, |i, _| i < 78);
    assert_eq!(bench.detector.status(), PartitionStatus::Healthy);
}

#[test]
fn members_that_failed_count() {
    let mut bench = Bench::new(2_000);
    bench.run(1_000, |_, _| true);
    assert_eq!(bench.changes, []);
    bench.census.listed = 900;
    bench.run(1_000, |_, _| true);
    assert!(bench.is_partitioned(), "all of a sample from less than half are less than half");
}

#[test]
fn a_partition_is_noticed_and_heals_after_a_steady_second() {
    let mut bench = Bench::new(10);
    bench.run(2_000, |_, _| true);
    bench.run(1_000, |_, _| false);
    let (at, change) = bench.changes[0];
    assert_eq!(change, Change::Partitioned { reachable: 1, required: 7 });
    assert!((2_300..2_900).contains(&at), "{at}");
    bench.run(3_000, |_, _| true);
    let Change::Healed(after) = bench.changes[2].1 else { panic!("{:?}", bench.changes) };
    assert_eq!((bench.changes[1].1, bench.changes.len()), (Change::Recovering, 3));
    assert!(after >= MIN_HEALING && after < MIN_HEALING + Duration::from_millis(200), "{after:?}");
    assert_eq!(bench.detector.last_recovery(), Some(after));
}

#[test]
fn one_heartbeat_is_not_a_recovery() {
    let mut bench = Bench::new(10);
    bench.run(2_000, |_, _| false);
    let mut heartbeats = 0;
    bench.run(300, |i, _| {
        heartbeats += usize::from(i == 0);
        heartbeats == 1
    });
    bench.run(2_000, |_, _| false);
    assert!(bench.is_partitioned());
    let healed = bench.changes.iter().any(|(_, change)| matches!(change, Change::Healed(_)));
    assert!(!healed, "{:?}", bench.changes);
}

#[test]
fn a_tenth_of_the_heartbeats_lost_is_not_a_partition() {
    for members in [2, 4, 10, 64, 100, 2_000] {
        let mut bench = Bench::new(members);
        bench.run(60_000, |_, rng| !rng.chance(0.1));
        assert_eq!(bench.changes, [], "{members}");
    }
}

#[test]
fn a_node_that_hears_others_but_is_not_heard_is_cut_off() {
    let mut bench = Bench::new(10);
    bench.run(1_000, |_, _| true);
    let reached = |bench: &Bench| {
        bench.peers.iter().filter(|peer| bench.detector.reaches(**peer, bench.now)).count()
    };
    assert_eq!(reached(&bench), 9);
    for peer in bench.peers.clone() {
        bench.detector.heartbeat_from(peer, false);
    }
    bench.run(200, |_, _| true);
    assert!(bench.is_partitioned(), "links that carry one way do not count");
    assert_eq!(reached(&bench), 0);
}

#[test]
fn new_witnesses_have_time_to_be_linked() {
    let mut bench = Bench::new(10);
    bench.run(1_000, |_, _| true);
    bench.detector.retain_witnesses(|peer| peer.index() >= 5);
    for n in 10..15 {
        bench.detector.add_witness(PeerIx::new(n, 0), bench.now);
    }
    bench.run(5_000, |_, _| true);
    assert_eq!(bench.changes, []);
    bench.run(1_000, |_, _| true);
    assert!(bench.is_partitioned(), "five of ten are not reached");
}

#[test]
fn a_process_that_did_not_run_raises_no_alarm() {
    let mut bench = Bench::new(10);
    bench.run(1_000, |_, _| true);
    for _ in 0..20 {
        bench.now = bench.now + Duration::from_secs(3);
        bench.run(200, |_, _| false);
        bench.run(200, |_, _| true);
    }
    assert_eq!(bench.changes, []);
}

#[test]
fn a_new_mesh_has_time_to_form_but_not_for_ever() {
    let mut bench = Bench::new(10);
    bench.detector.retain_witnesses(|_| false);
    for peer in core::mem::take(&mut bench.peers) {
        bench.detector.link_down(peer);
    }
    bench.run(4_900, |_, _| true);
    assert_eq!(bench.changes, [], "nobody is listed yet");
    bench.run(500, |_, _| true);
    assert!(bench.is_partitioned());
}

#[test]
fn silent_links_are_dead_and_silent_witnesses_stay() {
    let mut bench = Bench::new(10);
    bench.run(5_000, |i, _| i > 0);
    assert_eq!(bench.detector.dead_links(bench.now), [bench.peers[0]]);
    bench.detector.link_down(bench.peers[0]);
    assert_eq!(bench.detector.unlinked().collect::<Vec<_>>(), [bench.peers[0]]);
    assert!(bench.detector.dead_links(bench.now).is_empty());
    assert!(bench.detector.is_witness(bench.peers[0]), "silence does not change the sample");
}

#[test]
fn a_node_that_is_behind_waits_longer_and_still_finds_a_partition() {
    let mut bench = Bench::new(10);
    bench.run(2_000, |_, _| true);
    bench.detector.allow_for(Duration::from_secs(60));

    bench.run(3_000, |_, _| false);
    assert!(bench.detector.questions(bench.now).is_empty());
    bench.run(4_000, |_, _| false);
    assert!(bench.changes.is_empty());
    assert!(!bench.detector.has_silent_link(bench.now));
    assert!(bench.detector.dead_links(bench.now).is_empty());

    bench.run(3_000, |_, _| false);
    assert!(bench.is_partitioned());
}

#[test]
fn a_node_that_has_caught_up_finds_a_partition_within_a_second_again() {
    let mut bench = Bench::new(10);
    bench.detector.allow_for(Duration::from_secs(60));
    for _ in 0..50 {
        bench.detector.allow_for(Duration::ZERO);
    }
    bench.run(2_000, |_, _| true);
    bench.run(1_000, |_, _| false);
    assert!(bench.is_partitioned());
}
