//! Which waits count an outage, and what a wrong clock does to them.

use super::*;
use crate::protocol::Action;
use crate::protocol::progress::RetryLater;
use crate::protocol::throttle::{Rate, Throttle};

const NOW: Duration = Duration::ZERO;

fn at_hour(hour: i64) -> u64 {
    START_MS.saturating_add_signed(hour * 3_600_000)
}

fn hours(time: Duration) -> u64 {
    (time + HOUR / 2).as_secs() / 3_600
}

impl Bench {
    fn leader_shows(&mut self, hour: i64) {
        self.apply(NOW, vec![Command::LeaderTime { unix_ms: at_hour(hour) }]);
        self.reload();
    }

    fn verify(&mut self, hour: i64) {
        self.apply(NOW, vec![Command::VerifiedTime { unix_ms: at_hour(hour) }]);
        self.reload();
    }

    fn take_claim(&mut self, text: &str) {
        let holder = Holder { node: [1; 32], agent: String::new(), nonce: 0 };
        let name = Name { text: text.into(), ..name() };
        self.apply(NOW, vec![Command::Claim { name, holder, action: Action::Take(TTL) }]);
    }

    /// Begins a delay and a done claim of 20 hours.
    fn begin_waits(&mut self, id: &str) {
        self.submit(id, &[], 20 * HOUR);
        self.take_claim(id);
        self.request_in(1, id, TaskOp::DoneFor(20 * HOUR));
    }

    fn hours_left(&self, id: &str) -> [u64; 2] {
        let claim = self.0.leases_of("").into_iter().find(|lease| lease.name.text == id);
        let delay = self.task(id).status.timer();
        [delay, claim.map(|claim| claim.left)].map(|left| hours(left.unwrap_or_default()))
    }
}

#[test]
fn a_wait_counts_the_outages_since_its_start_once_they_are_verified() {
    let mut bench = Bench::of_version_4();
    bench.begin_waits("upgraded");
    for (hour, id) in [(0, "before"), (5, "between"), (8, "after")] {
        bench.leader_shows(hour);
        bench.begin_waits(id);
    }

    for (hour, expected) in [(0, [20; 4]), (8, [12, 12, 17, 20]), (21, [0, 0, 4, 7])] {
        bench.verify(hour);
        let left = ["upgraded", "before", "between", "after"].map(|id| bench.hours_left(id));
        assert_eq!(left, expected.map(|hours| [hours; 2]));
    }
    assert_eq!(bench.0.tasks.counts(&name()).ready, 2);
}

#[test]
fn a_clock_that_is_wrong_and_then_corrected_shortens_nothing() {
    for error in [-9_000, 9_000] {
        let mut bench = Bench::of_version_6();
        bench.begin_waits("before");
        bench.leader_shows(error);
        bench.verify(error.min(0));
        bench.begin_waits("meanwhile");

        bench.leader_shows(1);
        bench.verify(1);
        assert_eq!(["before", "meanwhile"].map(|id| bench.hours_left(id)), [[19; 2], [20; 2]]);
    }
}

#[test]
fn a_clock_that_goes_back_before_any_time_is_verified_shortens_nothing() {
    let mut bench = Bench::of_version_4();
    bench.leader_shows(0);
    bench.leader_shows(-9_000);
    bench.begin_waits("meanwhile");

    bench.leader_shows(0);
    bench.verify(0);
    assert_eq!(bench.hours_left("meanwhile"), [20; 2]);
}

#[test]
fn retry_delays_and_holds_count_an_outage_and_leases_and_results_do_not() {
    let mut bench = Bench::of_version_6();
    for id in ["done", "running", "postponed"] {
        bench.submit(id, &[], NOW);
    }
    bench.finish_next("q");
    bench.take(1);
    let (id, fence) = bench.take(2).unwrap();
    let later = RetryLater { delay: Some(HOUR), holds_queue: true, reason: String::new() };
    bench.act(&id, TaskAction::RetryLater(fence, later));
    bench.take_claim("lock");

    bench.leader_shows(9_000);
    assert_eq!(bench.take(3), None);
    bench.verify(9_000);
    assert_eq!(bench.take(3).unwrap().0, "postponed");
    assert_eq!(bench.states(), [Done, Held, Held]);
    assert_eq!(bench.0.claim_counts().held, 1);
}

#[test]
fn an_outage_refills_only_the_tokens_that_were_spent_before_it() {
    let mut bench = Bench::of_version_6();
    let rate = Rate { burst: 5, ..Rate::new(5, 24 * HOUR) };
    bench.request(0, TaskOp::Throttle(Throttle::default().rate(rate)));
    for n in 0..20 {
        bench.submit(&n.to_string(), &[], NOW);
    }
    assert_eq!((1..=3).filter_map(|nonce| bench.take(nonce)).count(), 3);

    bench.leader_shows(72);
    assert_eq!((10..20).filter_map(|nonce| bench.take(nonce)).count(), 2);
    bench.verify(72);
    assert_eq!((20..30).filter_map(|nonce| bench.take(nonce)).count(), 3);
}

#[test]
fn many_waits_are_shortened_in_steps() {
    let mut bench = Bench::of_version_6();
    for n in 0..FORGOTTEN_AT_ONCE + 2 {
        bench.begin_waits(&n.to_string());
    }
    bench.verify(72);

    for left in [2, 0] {
        assert_eq!([bench.0.tasks.queues[&name()].delayed, bench.0.claim_counts().done], [left; 2]);
        assert_eq!(bench.0.is_counting_outage(), left > 0);
        bench.pass(NOW);
    }
}
