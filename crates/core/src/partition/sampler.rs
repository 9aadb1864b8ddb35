//! Partition detection in two stages, for a region in which writes depend on it, and whose members
//! are not all linked: a large one, or a small one that has just grown (ADR 0116).
//!
//! ```text
//!   16 neighbours, asked every 500 ms   two are new        writes wait for their answers
//!                                       two fall silent    writes wait, and a sample decides
//!                                       one stays silent   a sample decides; writes go on
//!   while this node is cut off          two answer again   a sample decides
//! ```
//!
//! Writes go on only because of recent answers, and not because a new neighbour still has time to
//! answer. So they stop as fast if the region grows at the moment of the cut. A member is new only
//! once, or a few malicious ones could hold writes for ever by leaving and returning.
//!
//! Only a change counts. A neighbour that was already silent when the last sample began is covered
//! by that verdict, so members that stay silent cost nothing.

use core::time::Duration;
use std::collections::VecDeque;

use super::sample::{Contacts, Population, Sample};
use super::{PAUSE_THRESHOLD, Verdict};
use crate::identity::PeerIx;
use crate::rng::Rng;
use crate::time::Time;

/// The number of neighbours. If half of the region is cut off at once, at most one node in 3,800
/// loses fewer than [`MIN_SILENT`] of them, and goes on writing until its sample has decided.
pub(crate) const NEIGHBOURS: usize = 16;
const INTERVAL: Duration = Duration::from_millis(500);
/// A neighbour that has not answered for this long is asked again at each tick.
const LATE: Duration = Duration::from_millis(550);
/// The timeouts follow the round trip to the neighbours, within these bounds.
const MIN_ROUND_TRIP: Duration = Duration::from_millis(250);
const MAX_ROUND_TRIP: Duration = Duration::from_secs(5);
/// A new neighbour has to be linked within so many round trips.
const LINK_TRIPS: u32 = 8;
const TICK: Duration = Duration::from_millis(50);
/// So many silent neighbours make writes wait. One does not, because a crash or lost packets cause
/// that too often.
const MIN_SILENT: usize = 2;
/// A single neighbour causes a sample after so many round trips of silence.
const LONG_SILENCE_TRIPS: u32 = 12;
/// So many more neighbours have to answer before a node that is cut off takes a sample.
const MIN_RETURNED: usize = 2;
/// It also takes one after this time, which doubles up to the maximum.
const FIRST_RETRY: Duration = Duration::from_secs(4);
const MAX_RETRY: Duration = Duration::from_secs(32);
/// It dials so many silent neighbours in each interval, because their links may be backing off.
const REDIALS: usize = 4;
/// So many members are remembered as neighbours. Malicious ones cannot fill the list, because only
/// those that rank before the 16th honest member ever get on it.
const MAX_REMEMBERED: usize = 4 * NEIGHBOURS;

#[derive(Debug)]
pub(crate) struct Sampler {
    neighbours: Vec<Neighbour>,
    /// The ranks of the members that are or were neighbours, the oldest first.
    remembered: VecDeque<u64>,
    /// What most neighbours need at least. It is zero until that is known.
    measured_round_trip: Duration,
    next_round: Time,
    next_tick: Time,
    sample: Option<Sample>,
    verdict: Verdict,
    /// When the sample of the verdict began.
    covered: Time,
    /// The number of neighbours that answered when the last sample began.
    answered_before: usize,
    holds_writes: bool,
    /// Whether the running sample began because [`MIN_SILENT`] neighbours were silent.
    is_alarmed: bool,
    /// The members and the failed ones when the last sample began.
    sampled_census: [usize; 2],
    retry_at: Time,
    retry_delay: Duration,
}

#[derive(Debug)]
struct Neighbour {
    peer: PeerIx,
    /// Its last answer. For a new neighbour this is in the future, so it has time to be linked.
    answered: Time,
    has_answered: bool,
    /// Whether it has been a neighbour before.
    has_returned: bool,
    needs_dial: bool,
}

impl Neighbour {
    /// Whether it has answered within `silence`.
    fn answers(&self, now: Time, silence: Duration) -> bool {
        self.has_answered && now.since(self.answered) < silence
    }

    /// Whether writes wait for it. One that has returned first gets its time to be linked.
    fn is_missing(&self, now: Time, silence: Duration) -> bool {
        if self.has_returned {
            return now.since(self.answered) >= silence;
        }
        !self.answers(now, silence)
    }

    /// From when on it is asked at each tick. A new one is at once, because writes may wait for it.
    fn late_at(&self) -> Time {
        if self.has_answered { self.answered + LATE } else { Time::ZERO }
    }
}

/// What the sampler needs to know about the region.
pub(crate) struct Region<'a> {
    pub(crate) is_linked: &'a dyn Fn(PeerIx) -> bool,
    pub(crate) round_trip_to: &'a dyn Fn(PeerIx) -> Option<Duration>,
    pub(crate) population: &'a dyn Fn() -> Population,
    /// The number of members, and of those among them that have failed.
    pub(crate) members: usize,
    pub(crate) failed: usize,
}

impl Sampler {
    pub(crate) const fn new(is_cut_off: bool, now: Time) -> Self {
        Sampler {
            neighbours: Vec::new(),
            remembered: VecDeque::new(),
            measured_round_trip: Duration::ZERO,
            next_round: now,
            next_tick: now,
            sample: None,
            verdict: Verdict { is_cut_off, counts: None },
            covered: Time::ZERO,
            answered_before: 0,
            holds_writes: false,
            is_alarmed: false,
            sampled_census: [0; 2],
            retry_at: now,
            retry_delay: FIRST_RETRY,
        }
    }

    /// Replaces the neighbours, which have to be a uniform sample of the members. A member keeps
    /// its rank when it leaves and returns, unlike its index.
    pub(crate) fn set_neighbours(
        &mut self,
        peers: &[PeerIx],
        rank_of: impl Fn(PeerIx) -> u64,
        now: Time,
    ) {
        self.neighbours.retain(|neighbour| peers.contains(&neighbour.peer));

        for &peer in peers {
            if self.neighbours.iter().any(|neighbour| neighbour.peer == peer) {
                continue;
            }

            let has_returned = self.remember(rank_of(peer));
            self.neighbours.push(Neighbour {
                peer,
                answered: now + self.link_time(),
                has_answered: false,
                has_returned,
                needs_dial: !has_returned,
            });
            self.next_round = self.next_round.min(now);
            self.next_tick = self.next_tick.min(now);
        }

        self.update_hold(now);
    }

    /// Notes that the member with `rank` is a neighbour. Returns whether it has been one before.
    fn remember(&mut self, rank: u64) -> bool {
        if self.remembered.contains(&rank) {
            return true;
        }

        if self.remembered.len() == MAX_REMEMBERED {
            self.remembered.pop_front();
        }
        self.remembered.push_back(rank);
        false
    }

    /// A heartbeat of `peer` says that it hears this node.
    pub(crate) fn on_answer(&mut self, peer: PeerIx, now: Time) {
        if let Some(neighbour) = self.neighbours.iter_mut().find(|known| known.peer == peer) {
            neighbour.answered = now;
            neighbour.has_answered = true;
        }
        if let Some(sample) = &mut self.sample {
            sample.on_answer(peer);
        }
    }

    /// A link with `peer` came up. Returns whether it has to be asked for an answer.
    pub(crate) fn on_link_up(&mut self, peer: PeerIx, now: Time) -> bool {
        if let Some(sample) = &mut self.sample
            && sample.on_link_up(peer, now)
        {
            return true;
        }

        self.neighbours.iter().any(|neighbour| neighbour.peer == peer)
    }

    fn round_trip(&self) -> Duration {
        self.measured_round_trip.max(MIN_ROUND_TRIP)
    }

    /// The time for a handshake and a first answer.
    pub(crate) fn link_time(&self) -> Duration {
        LINK_TRIPS * self.round_trip()
    }

    /// A neighbour that has not answered for this long is silent.
    fn silence(&self) -> Duration {
        LATE + self.round_trip()
    }

    /// Neighbours that are silent for this long cause a sample. On a slow line, one lost heartbeat
    /// makes a neighbour silent for a moment. That may hold a write, but is not worth a sample.
    fn alarm_time(&self) -> Duration {
        self.silence().max(LATE + TICK + 2 * self.measured_round_trip)
    }

    /// Takes the time that two thirds of the neighbours need at least. A malicious third of the
    /// region that answers late can raise it at one node in 250.
    fn update_round_trip(&mut self, region: &Region<'_>) {
        let mut measured: Vec<Duration> = self
            .neighbours
            .iter()
            .filter_map(|neighbour| (region.round_trip_to)(neighbour.peer))
            .collect();
        measured.sort_unstable();

        if let Some(typical) = measured.get(measured.len() / 3) {
            self.measured_round_trip = MAX_ROUND_TRIP.min(*typical);
        }
    }

    pub(crate) const fn verdict(&self) -> Verdict {
        self.verdict
    }

    /// Whether writes have to wait for answers of the neighbours, or for the verdict of a sample.
    pub(crate) const fn holds_writes(&self) -> bool {
        self.holds_writes
    }

    pub(crate) const fn next_timeout(&self) -> Time {
        self.next_tick
    }

    /// Asks the neighbours, and starts, continues or ends a sample.
    pub(crate) fn tick(&mut self, now: Time, region: &Region<'_>, rng: &mut Rng) -> Contacts {
        let mut contacts = Contacts::default();
        self.discount_pause(now);
        if now >= self.next_round {
            self.update_round_trip(region);
        }

        if self.needs_sample(now, region) {
            self.start_sample(now, region);
        }
        self.ask_neighbours(now, region, rng, &mut contacts);

        if let Some(sample) = &mut self.sample
            && let Some(verdict) = sample.advance(now, region.is_linked, rng, &mut contacts)
        {
            self.covered = sample.started;
            self.end_sample(now, verdict);
        }

        self.update_hold(now);
        self.schedule_tick(now);
        contacts
    }

    /// Holds writes while too many watched neighbours have no recent answer. That can outlast a
    /// sample, whose answers may be older than the cut.
    fn update_hold(&mut self, now: Time) {
        let silence = self.silence();
        let missing = self.watched().filter(|neighbour| neighbour.is_missing(now, silence)).count();

        // A node that is cut off refuses writes instead.
        self.holds_writes = missing >= MIN_SILENT && !self.verdict.is_cut_off;
    }

    fn start_sample(&mut self, now: Time, region: &Region<'_>) {
        self.sampled_census = [region.members, region.failed];
        let population = (region.population)();
        let is_healing = self.verdict.is_cut_off;
        self.sample = Some(Sample::new(population, is_healing, self.round_trip(), now));
        self.answered_before = self.answering(now);

        // Ask the neighbours at once: their answers show that the verdict does not cover them.
        self.next_round = now;
    }

    fn end_sample(&mut self, now: Time, verdict: Verdict) {
        self.sample = None;
        self.is_alarmed = false;

        let is_repeated = verdict.is_cut_off && self.verdict.is_cut_off;
        self.retry_delay =
            if is_repeated { MAX_RETRY.min(2 * self.retry_delay) } else { FIRST_RETRY };
        self.retry_at = now + self.retry_delay;
        self.verdict = verdict;
    }

    /// Between rounds, ticks are needed only while a sample runs or a neighbour is late or new.
    fn schedule_tick(&mut self, now: Time) {
        let mut needed_at = if self.sample.is_some() { now } else { Time::NEVER };
        for neighbour in &self.neighbours {
            if now.since(neighbour.answered) < self.alarm_time() {
                needed_at = needed_at.min(neighbour.late_at());
            }
        }

        self.next_tick = needed_at.max(now + TICK).min(self.next_round);
    }

    fn discount_pause(&mut self, now: Time) {
        let pause = now.since(self.next_tick);
        if pause <= PAUSE_THRESHOLD {
            return;
        }

        // The process was paused, so that time does not count as silence.
        for neighbour in &mut self.neighbours {
            if neighbour.answered >= self.covered && neighbour.answered < now {
                neighbour.answered = now.min(neighbour.answered + pause);
            }
        }
        if let Some(sample) = &mut self.sample {
            sample.postpone(pause);
        }
    }

    fn answering(&self, now: Time) -> usize {
        let silence = self.silence();
        self.neighbours.iter().filter(|neighbour| neighbour.answers(now, silence)).count()
    }

    /// The neighbours that the verdict does not cover: new ones, and those that have answered
    /// since its sample began.
    fn watched(&self) -> impl Iterator<Item = &Neighbour> {
        self.neighbours.iter().filter(|neighbour| neighbour.answered >= self.covered)
    }

    /// The number of watched neighbours that have not answered for `silence`.
    fn silent_for(&self, silence: Duration, now: Time) -> usize {
        self.watched().filter(|neighbour| now.since(neighbour.answered) >= silence).count()
    }

    /// Whether to start a sample now. It replaces a running one, whose answers may be outdated.
    fn needs_sample(&mut self, now: Time, region: &Region<'_>) -> bool {
        let is_retry = self.sample.is_none() && now >= self.retry_at;
        if self.verdict.is_cut_off {
            let returned = self.answering(now).saturating_sub(self.answered_before);
            // The neighbours return one by one, which must not restart a sample again and again.
            let is_stale = self
                .sample
                .as_ref()
                .is_none_or(|sample| now.since(sample.started) > self.silence());
            return is_retry || (returned >= MIN_RETURNED && is_stale);
        }

        if !self.is_alarmed && self.silent_for(self.alarm_time(), now) >= MIN_SILENT {
            self.is_alarmed = true;
            return true;
        }

        // With many failed members, the majority can be lost while all neighbours answer.
        let is_narrow = 3 * region.failed > region.members
            && self.sampled_census != [region.members, region.failed];
        if is_retry && (self.watched().count() < MIN_SILENT || is_narrow) {
            return true;
        }

        self.sample.is_none() && self.silent_for(LONG_SILENCE_TRIPS * self.round_trip(), now) > 0
    }

    fn ask_neighbours(
        &mut self,
        now: Time,
        region: &Region<'_>,
        rng: &mut Rng,
        contacts: &mut Contacts,
    ) {
        let is_round = now >= self.next_round;
        let silence = self.silence();
        for neighbour in &mut self.neighbours {
            let needs_dial = core::mem::take(&mut neighbour.needs_dial);
            if !(region.is_linked)(neighbour.peer) {
                // Writes wait for it, so it does not queue behind the node's other dials.
                if needs_dial {
                    contacts.dials.push(neighbour.peer);
                }
                continue;
            }

            // A new neighbour that has a link needs no more time than the others.
            neighbour.answered = neighbour.answered.min(now);
            let is_late = now >= neighbour.late_at() && now.since(neighbour.answered) < silence;
            if is_round || is_late {
                contacts.pings.push(neighbour.peer);
            }
        }

        if !is_round {
            return;
        }
        self.next_round = now + INTERVAL - rng.part_of(INTERVAL / 10);

        // The links of silent neighbours may be backing off, so some of them are dialled again.
        if self.verdict.is_cut_off {
            let silent: Vec<PeerIx> = self
                .neighbours
                .iter()
                .filter(|neighbour| now.since(neighbour.answered) >= silence)
                .map(|neighbour| neighbour.peer)
                .collect();
            rng.sample(&silent, REDIALS, &mut contacts.dials);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sampler in a region of 65 members. The first 16 others are its neighbours.
    struct Bench {
        sampler: Sampler,
        now: Time,
        rng: Rng,
        /// What the links report, although the answers come at once.
        round_trip: Option<Duration>,
        dials: Vec<PeerIx>,
    }

    fn peers(count: usize) -> Vec<PeerIx> {
        (0..count).map(|index| PeerIx::new(index, 0)).collect()
    }

    fn rank_of(peer: PeerIx) -> u64 {
        peer.index() as u64
    }

    impl Bench {
        fn new() -> Self {
            let mut sampler = Sampler::new(false, Time::ZERO);
            sampler.set_neighbours(&peers(NEIGHBOURS), rank_of, Time::ZERO);
            Bench {
                sampler,
                now: Time::ZERO,
                rng: Rng::new(1),
                round_trip: None,
                dials: Vec::new(),
            }
        }

        /// Runs for `ms`, in which the members that it `reaches` have links and answer at once.
        /// Returns when writes last went on, counted from the start of this call.
        fn run(&mut self, ms: u64, reaches: impl Fn(usize) -> bool) -> Option<u64> {
            let population = || Population { listed: peers(64), failed: 0, has_self: true };
            let round_trip = self.round_trip;
            let region = Region {
                is_linked: &|peer| reaches(peer.index()),
                round_trip_to: &|_| round_trip,
                population: &population,
                members: 65,
                failed: 0,
            };

            let mut last_write = None;
            for passed in 0..ms {
                if self.now >= self.sampler.next_timeout() {
                    let contacts = self.sampler.tick(self.now, &region, &mut self.rng);
                    self.dials.extend(contacts.dials);
                    for peer in contacts.pings {
                        self.sampler.on_answer(peer, self.now);
                    }
                }
                if !self.sampler.holds_writes() && !self.sampler.verdict().is_cut_off {
                    last_write = Some(passed);
                }
                self.now = self.now + Duration::from_millis(1);
            }
            last_write
        }
    }

    #[test]
    fn writes_wait_until_new_neighbours_have_answered() {
        let mut bench = Bench::new();
        assert!(bench.sampler.holds_writes());
        assert_eq!(bench.run(100, |_| true), Some(99));

        let mut cut_off = Bench::new();
        assert_eq!(cut_off.run(6_000, |index| index < 4), None);
        assert!(cut_off.sampler.verdict().is_cut_off);
    }

    #[test]
    fn two_neighbours_beyond_a_cut_stop_writes_within_850_ms_whenever_it_happens() {
        for before in (1_000..1_500).step_by(25) {
            let mut bench = Bench::new();
            bench.run(before, |_| true);

            let last_write = bench.run(6_000, |index| (2..32).contains(&index));
            assert!(last_write < Some(850), "{before}: {last_write:?}");
        }
    }

    #[test]
    fn all_new_neighbours_are_dialled_at_once_and_only_once() {
        let mut bench = Bench::new();
        bench.run(1, |_| false);
        assert_eq!(bench.dials, peers(NEIGHBOURS));

        bench.run(2_000, |_| false);
        assert_eq!(bench.dials, peers(NEIGHBOURS));
    }

    #[test]
    fn members_that_leave_and_return_without_an_answer_hold_writes_only_once() {
        let mut bench = Bench::new();
        let is_honest = |index| index >= 5;
        assert_eq!(bench.run(2_000, is_honest), None);

        for generation in 1..10 {
            let mut neighbours = peers(NEIGHBOURS);
            for (index, neighbour) in neighbours.iter_mut().enumerate().take(5) {
                *neighbour = PeerIx::new(index, generation);
            }
            bench.sampler.set_neighbours(&neighbours, rank_of, bench.now);

            for _ in 0..2_000 {
                assert_eq!(bench.run(1, is_honest), Some(0), "{generation}");
            }
        }
    }

    #[test]
    fn on_a_slow_line_a_short_silence_holds_writes_but_only_a_longer_one_causes_a_sample() {
        let mut bench = Bench::new();
        bench.round_trip = Some(Duration::from_millis(250));
        bench.run(1, |_| true);

        assert!(bench.run(1_000, |index| index >= 2) < Some(850));
        assert!(bench.sampler.sample.is_none());

        bench.run(200, |index| index >= 2);
        assert!(bench.sampler.sample.is_some() || bench.sampler.covered > Time::ZERO);
    }

    #[test]
    fn one_silent_neighbour_makes_no_write_wait() {
        let mut bench = Bench::new();
        bench.run(1_000, |_| true);

        for _ in 0..6_000 {
            assert_eq!(bench.run(1, |index| index > 0), Some(0));
        }
    }

    #[test]
    fn a_verdict_from_answers_that_are_older_than_the_cut_releases_no_write() {
        let mut bench = Bench::new();
        bench.run(1_000, |_| true);
        let started = bench.now - INTERVAL;
        bench.run(900, |index| index < 4);

        // A sample that began before the cut gets the last answer that it needs.
        let population = Population { listed: peers(1), failed: 0, has_self: true };
        bench.sampler.sample = Some(Sample::new(population, false, MIN_ROUND_TRIP, started));
        assert_eq!(bench.run(6_000, |index| index < 4), None);
    }

    #[test]
    fn a_majority_that_has_failed_is_noticed_although_all_neighbours_answer() {
        let peers = Vec::from_iter((0..60).map(|index| PeerIx::new(index, 0)));
        let mut sampler = Sampler::new(false, Time::ZERO);
        sampler.set_neighbours(&peers[..NEIGHBOURS], rank_of, Time::ZERO);
        let mut rng = Rng::new(1);
        let mut ticks = (0..).step_by(50).map(Time::from_ms);
        for (failed, is_cut_off) in [(0, false), (50, false), (80, true)] {
            let population = || Population { listed: peers.clone(), failed, has_self: true };
            let members = 61 + failed;
            let region = Region {
                is_linked: &|_| true,
                round_trip_to: &|_| None,
                population: &population,
                members,
                failed,
            };
            for now in ticks.by_ref().take(200) {
                let contacts = sampler.tick(now, &region, &mut rng);
                contacts.pings.into_iter().for_each(|peer| sampler.on_answer(peer, now));
            }
            assert_eq!(sampler.verdict().is_cut_off, is_cut_off, "{failed}");
        }
    }
}
