//! A sample of the members of a region, which shows whether this node reaches more than half of
//! them. It is a sequential probability ratio test: the sample grows in waves until the members
//! that answer lead the others by a margin, or the reverse (ADR 0116).

use core::time::Duration;

use super::Verdict;
use crate::identity::PeerIx;
use crate::rng::Rng;
use crate::time::Time;

/// The lead that decides. If a node reaches the share p of the members, it errs with a probability
/// of at most ((1 - p) / p) ^ 20: one in a million with a silent third, and one in 3,000 at 60 %.
const MARGIN: usize = 20;
/// The lead that ends a partition. A node that is cut off tries again and again, so each try has to
/// err far less often.
const MARGIN_TO_HEAL: usize = 40;
/// The most members in a sample, however large the region is.
const MAX_SIZE: usize = 256;
/// So many members are added at a time. If all nodes take a sample at once, each also gets this
/// many handshakes, of which it accepts 64 at a time, and 200 in a burst.
const WAVE: usize = 32;
const WAVE_INTERVAL: Duration = Duration::from_millis(200);
/// How often a member is dialled, and how often it is asked over one link.
const TRIES: u8 = 3;
/// A member that has not answered after so many round trips counts as unreachable.
const TIMEOUT_TRIPS: u32 = 6;

/// The members of the region that count for the quorum.
pub(crate) struct Population {
    /// The others that are in the directory.
    pub(crate) listed: Vec<PeerIx>,
    /// The number of those that have failed.
    pub(crate) failed: usize,
    /// Whether this node is one of them.
    pub(crate) has_self: bool,
}

/// The peers to contact.
#[derive(Default)]
pub(crate) struct Contacts {
    /// Those that get a heartbeat which asks for an answer.
    pub(crate) pings: Vec<PeerIx>,
    pub(crate) dials: Vec<PeerIx>,
}

#[derive(Debug)]
pub(super) struct Sample {
    pub(super) started: Time,
    is_healing: bool,
    retry_interval: Duration,
    timeout: Duration,
    /// The number of members, and whether this node is one.
    members: usize,
    has_self: bool,
    /// The members that are not drawn yet; `None` is one that has failed.
    undrawn: Vec<Option<PeerIx>>,
    /// The members that are drawn, and have neither answered nor timed out.
    pending: Vec<Probe>,
    answered: usize,
    unreachable: usize,
    next_wave: Time,
}

#[derive(Debug)]
struct Probe {
    peer: PeerIx,
    tries: u8,
    next_try: Time,
    deadline: Time,
}

impl Sample {
    pub(super) fn new(
        population: Population,
        is_healing: bool,
        round_trip: Duration,
        now: Time,
    ) -> Self {
        let Population { listed, failed, has_self } = population;
        let undrawn: Vec<_> =
            listed.into_iter().map(Some).chain(core::iter::repeat_n(None, failed)).collect();

        Sample {
            started: now,
            is_healing,
            retry_interval: round_trip * 4 / 5,
            timeout: round_trip * TIMEOUT_TRIPS,
            members: undrawn.len() + usize::from(has_self),
            has_self,
            undrawn,
            pending: Vec::new(),
            answered: 0,
            unreachable: 0,
            next_wave: now,
        }
    }

    pub(super) fn on_answer(&mut self, peer: PeerIx) {
        self.answered += self.pending.extract_if(.., |probe| probe.peer == peer).count();
    }

    /// A link with `peer` came up. Returns whether it has to be asked for an answer: a handshake
    /// alone does not show that a node takes part.
    pub(super) fn on_link_up(&mut self, peer: PeerIx, now: Time) -> bool {
        let Some(probe) = self.pending.iter_mut().find(|probe| probe.peer == peer) else {
            return false;
        };

        probe.tries = 1;
        probe.next_try = now + self.retry_interval;
        true
    }

    /// This process was paused for `pause`, which does not count as silence.
    pub(super) fn postpone(&mut self, pause: Duration) {
        for probe in &mut self.pending {
            probe.deadline = probe.deadline + pause;
        }
    }

    fn drawn(&self) -> usize {
        self.answered + self.unreachable + self.pending.len()
    }

    /// Returns the verdict if there is one, and otherwise adds the probes that are due.
    pub(super) fn advance(
        &mut self,
        now: Time,
        is_linked: &dyn Fn(PeerIx) -> bool,
        rng: &mut Rng,
        contacts: &mut Contacts,
    ) -> Option<Verdict> {
        self.unreachable += self.pending.extract_if(.., |probe| probe.deadline <= now).count();
        if let Some(is_cut_off) = self.is_cut_off() {
            return Some(self.verdict(is_cut_off));
        }

        // If the pending members decide by their silence, more of them would only cost handshakes.
        let may_be_decided = self.unreachable + self.pending.len() >= self.answered + MARGIN;
        if now >= self.next_wave && !may_be_decided {
            self.next_wave = now + WAVE_INTERVAL;
            self.draw_wave(now, rng);
        }

        for probe in &mut self.pending {
            if probe.tries >= TRIES || now < probe.next_try {
                continue;
            }
            probe.tries += 1;
            probe.next_try = now + self.retry_interval;

            let is_linked = is_linked(probe.peer);
            if is_linked {
                contacts.pings.push(probe.peer);
            }
            // After a partition, an old link may still be backing off.
            if !is_linked || (self.is_healing && probe.tries == TRIES) {
                contacts.dials.push(probe.peer);
            }
        }

        None
    }

    fn can_draw(&self) -> bool {
        !self.undrawn.is_empty() && self.drawn() < MAX_SIZE
    }

    fn draw_wave(&mut self, now: Time, rng: &mut Rng) {
        for _ in 0..WAVE {
            if !self.can_draw() {
                return;
            }

            let at = rng.below(self.undrawn.len() as u32) as usize;
            match self.undrawn.swap_remove(at) {
                Some(peer) => {
                    let deadline = now + self.timeout;
                    self.pending.push(Probe { peer, tries: 0, next_try: now, deadline });
                }
                None => self.unreachable += 1,
            }
        }
    }

    /// `None` while the sample does not decide.
    fn is_cut_off(&self) -> Option<bool> {
        let Sample { answered, unreachable, members, .. } = *self;
        let pending = self.pending.len();
        let margin = if self.is_healing { MARGIN_TO_HEAL } else { MARGIN };
        let is_majority = 2 * (answered + usize::from(self.has_self)) > members;

        if is_majority || answered >= unreachable + pending + margin {
            Some(false)
        } else if 2 * unreachable >= members || unreachable >= answered + pending + MARGIN {
            Some(true)
        } else if pending == 0 && !self.can_draw() {
            // The cut is near the middle.
            Some(self.is_healing || answered <= unreachable)
        } else {
            None
        }
    }

    fn verdict(&self, is_cut_off: bool) -> Verdict {
        let reachable = 1 + self.answered as u32;
        let half = (self.drawn() as u32).div_ceil(2) + 1;
        let required = if is_cut_off { half.max(reachable + 1) } else { half.min(reachable) };
        Verdict { is_cut_off, counts: Some((reachable, required)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In how many of 1,000 samples a node that reaches `reached` others counts as cut off.
    fn cut_off(listed: usize, failed: usize, reached: usize, is_healing: bool) -> usize {
        let is_cut_off = |seed: &u64| {
            let listed = (0..listed).map(|index| PeerIx::new(index, 0)).collect();
            let population = Population { listed, failed, has_self: true };
            let mut sample =
                Sample::new(population, is_healing, Duration::from_millis(250), Time::ZERO);
            let mut rng = Rng::new(*seed);
            let verdict = (0..).step_by(50).find_map(|ms| {
                let mut contacts = Contacts::default();
                let verdict = sample.advance(Time::from_ms(ms), &|_| true, &mut rng, &mut contacts);
                let answering = contacts.pings.into_iter().filter(|peer| peer.index() < reached);
                answering.for_each(|peer| sample.on_answer(peer));
                verdict
            });
            assert!(sample.drawn() <= MAX_SIZE);
            verdict.unwrap().is_cut_off
        };
        (0..1_000).filter(is_cut_off).count()
    }

    #[test]
    fn the_smaller_side_stops_and_the_larger_one_goes_on_at_every_size() {
        for others in [64, 200, 2_000] {
            let at = |percent| cut_off(others, 0, others * percent / 100, false);
            assert_eq!([0, 25, 35, 65, 75, 100].map(at), [1_000, 1_000, 1_000, 0, 0, 0]);
            assert!(at(40) >= 995 && at(60) <= 5, "{others}");
        }
    }

    #[test]
    fn near_the_middle_a_small_region_is_counted_and_a_large_one_seldom_recovers_wrongly() {
        assert_eq!(cut_off(64, 0, 32, true), 0);
        assert_eq!(cut_off(65, 0, 32, true), 1_000, "exactly half is too few");
        assert!(cut_off(2_000, 0, 900, true) >= 998);
    }

    #[test]
    fn members_that_failed_count_as_unreachable() {
        assert_eq!(cut_off(300, 700, 300, false), 1_000);
        assert_eq!(cut_off(700, 300, 700, false), 0);
    }
}
