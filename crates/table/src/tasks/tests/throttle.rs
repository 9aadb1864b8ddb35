//! Throttles and holds.

use super::*;
use crate::protocol::options::WEIGHT;
use crate::protocol::progress::RetryLater;
use crate::protocol::throttle::{Rate, Throttle};

const SECOND: Duration = Duration::from_secs(1);

fn throttled(throttle: Throttle, weights: &[u32]) -> Bench {
    let mut bench = Bench::of_version_4();
    bench.request(0, TaskOp::Throttle(throttle));
    for (number, weight) in weights.iter().enumerate() {
        let mut spec = spec(&number.to_string(), &[]);
        spec.options.set(WEIGHT, weight);
        bench.request(0, TaskOp::Add(vec![spec]));
    }
    bench
}

/// The second in which each task begins. After each one, the table is read from a snapshot.
fn starts(rate: Rate, weights: &[u32]) -> Vec<u32> {
    let (mut bench, mut starts) = (throttled(Throttle::default().rate(rate), weights), Vec::new());
    for second in 0..60 {
        while let Some((id, fence)) = bench.take(1) {
            bench.act(&id, Finish(fence, "r".into()));
            starts.push(second);
        }
        bench.pass(SECOND);
        bench.0 = Table::decode(&bench.0.freeze().encode()).unwrap();
    }
    starts
}

#[test]
fn tasks_are_spaced_evenly_unless_there_is_a_burst() {
    let rate = Rate::new(30, 60 * SECOND);
    assert_eq!(starts(rate, &[1; 4]), [0, 2, 4, 6]);
    assert_eq!(starts(rate.burst(3), &[1; 5]), [0, 0, 0, 2, 4]);
}

#[test]
fn a_task_that_is_heavier_than_the_burst_runs_and_leaves_a_debt() {
    assert_eq!(starts(Rate::new(1, SECOND).burst(5), &[2, 20, 1, 1]), [0, 2, 18, 19]);
}

#[test]
fn lifting_the_hold_forgives_a_debt() {
    let mut bench = throttled(Throttle::default().rate(Rate::new(1, SECOND)), &[1_000_000, 1]);
    bench.take(1);
    bench.request(0, TaskOp::LiftHold);
    assert_eq!(bench.take(2), None);
    bench.pass(SECOND);
    assert!(bench.take(2).is_some());
}

#[test]
fn a_concurrency_limits_the_held_tasks_and_zero_pauses() {
    let mut bench = throttled(Throttle::default().concurrency(2), &[1; 4]);
    assert_eq!([1, 2, 3].map(|nonce| bench.take(nonce).is_some()), [true, true, false]);
    bench.act("0", Finish(1, "r".into()));
    bench.request(0, TaskOp::Throttle(Throttle::default().concurrency(0)));
    assert_eq!(bench.take(3), None);
    bench.request(0, TaskOp::Throttle(Throttle::default()));
    assert_eq!([3, 4].map(|nonce| bench.take(nonce).is_some()), [true; 2]);
}

/// One attempt may run at a time. Task 0 has lost its lease, and task 1 runs in its place.
fn with_expired_attempt() -> Bench {
    let mut bench = throttled(Throttle::default().concurrency(1), &[1; 2]);
    bench.0.tasks.set_version_5(true);
    bench.take(1);
    bench.pass(TTL);
    assert_eq!(bench.take(2), Some(("1".into(), 2)));
    bench
}

#[test]
fn an_expired_attempt_resumes_only_below_the_concurrency_limit() {
    let mut bench = with_expired_attempt();
    assert_eq!(bench.act("0", TaskAction::Renew(1, TTL)), Outcome::Lost);
    assert_eq!(bench.states(), [TaskState::Waiting, TaskState::Held]);

    bench.act("1", Finish(2, "r".into()));
    assert_eq!(bench.act("0", TaskAction::Renew(1, TTL)), Outcome::Applied);
}

#[test]
fn a_late_result_counts_at_the_concurrency_limit() {
    let mut bench = with_expired_attempt();
    assert_eq!(bench.act("0", Finish(1, "late".into())), Outcome::Applied);
    assert_eq!(bench.states(), [TaskState::Done, TaskState::Held]);
}

#[test]
fn an_expired_attempt_resumes_in_a_paused_queue_and_beside_voters_of_version_4() {
    let mut paused = with_expired_attempt();
    paused.request(0, TaskOp::Throttle(Throttle::default().concurrency(0)));
    assert_eq!(paused.act("0", TaskAction::Renew(1, TTL)), Outcome::Applied);

    let mut older = with_expired_attempt();
    older.0.tasks.set_version_5(false);
    assert_eq!(older.act("0", TaskAction::Renew(1, TTL)), Outcome::Applied);
}

#[test]
fn a_hold_ends_after_ten_minutes_or_when_it_is_lifted() {
    let mut bench = throttled(Throttle::default(), &[1; 3]);
    let hold_next = |bench: &mut Bench| {
        let (id, fence) = bench.take(1).unwrap();
        let request = RetryLater::after(3_600 * SECOND).hold_queue();
        bench.act(&id, TaskAction::RetryLater(fence, request));
    };
    hold_next(&mut bench);
    bench.pass(599 * SECOND);
    bench.0 = Table::decode(&bench.0.freeze().encode()).unwrap();
    assert_eq!(bench.take(1), None);
    bench.pass(SECOND);
    hold_next(&mut bench);
    bench.request(0, TaskOp::LiftHold);
    assert_eq!((bench.take(1), bench.take(2)), (Some(("2".into(), 3)), None));
}

proptest! {
    #[test]
    fn no_interval_has_more_attempts_than_its_tokens(
        burst in 1..5_u32,
        gaps_ms in prop::collection::vec(0..150_u64, 1..80),
    ) {
        let rate = Rate::new(10, SECOND).burst(burst);
        let mut bench = throttled(Throttle::default().rate(rate), &[1; 80]);
        let (mut now, mut starts) = (0, Vec::new());
        for (nonce, gap) in (1..).zip(gaps_ms) {
            bench.pass(Duration::from_millis(gap));
            now += gap;
            starts.extend(bench.take(nonce).map(|_| now));
        }
        for (first, from) in starts.iter().enumerate() {
            for (count, to) in (1..).zip(&starts[first..]) {
                prop_assert!(count <= u64::from(burst) + (to - from + 26) / 100);
            }
        }
    }
}
