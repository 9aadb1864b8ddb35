//! Search, failures by cause, and the last hour.

use super::*;
use crate::protocol::inspection::{Interval, LastHour, Search, SearchStep};

fn of_version_3(tasks: usize, body: &str) -> Bench {
    let mut bench = Bench::with(Vec::new());
    bench.apply(Duration::ZERO, vec![Command::WallClock { unix_ms: 1_800_000_000_000 }]);
    let task = |n| TaskSpec { body: body.into(), max_attempts: 1, ..spec(&format!("t{n}"), &[]) };
    bench.request(0, TaskOp::Add((0..tasks).map(task).collect()));
    bench
}

impl Bench {
    fn end_next(&mut self, error: Option<&str>) {
        let (id, fence) = self.take(1).unwrap();
        let done = Finish(fence, "Fine".into());
        self.act(&id, error.map_or(done, |error| Fail(fence, error.into())));
    }

    /// The ids that all steps of a search find, and the number of steps.
    fn found(&self, mut search: Search, limit: u16) -> (String, usize) {
        let mut ids = Vec::new();
        let mut steps = 1;
        loop {
            let query = TaskQuery::Search { search: search.clone().into(), limit };
            let reply = self.0.task_query(&name(), &query, Duration::ZERO);
            let TaskReply::Found(SearchStep { found, next }) = reply else { unreachable!() };
            ids.extend(found.into_iter().map(|task| task.spec.id));
            let Some(next) = next else { return (ids.join(" "), steps) };
            search.after = next;
            steps += 1;
        }
    }

    fn last_hour(&self) -> LastHour {
        match self.0.task_query(&name(), &TaskQuery::LastHour, Duration::ZERO) {
            TaskReply::LastHour(hour) => *hour,
            _ => unreachable!(),
        }
    }
}

const fn ended(done: u32, failed: u32) -> Interval {
    Interval { done, failed }
}

fn text(text: &str) -> Search {
    Search { text: text.into(), ..Search::default() }
}

#[test]
fn a_search_finds_each_match_once_in_bounded_steps() {
    let mut bench = of_version_3(2_500, &"x".repeat(4_000));
    bench.end_next(None);
    bench.end_next(Some("not FINE"));
    assert_eq!(bench.found(text("T2499"), 10), ("t2499".into(), 3));
    assert_eq!(bench.found(text("fine"), 1).0, "t0 t1");
    assert_eq!(bench.found(Search { state: Some(Failed), ..text("fine") }, 1), ("t1".into(), 1));
}

#[test]
fn failures_are_grouped_and_a_cause_finds_its_tasks() {
    let mut bench = of_version_3(4, "");
    for error in ["no disk", "Traceback\n  line 1\nKeyError: 'a'", "KeyError: 'b'\n"] {
        bench.end_next(Some(error));
    }
    let reply = bench.0.task_query(&name(), &TaskQuery::Failures, Duration::ZERO);
    let TaskReply::Failures(groups) = reply else { unreachable!() };
    let counts = Vec::from_iter(groups.iter().map(|group| (&*group.cause, group.count)));
    assert_eq!(counts, [("KeyError: *", 2), ("no disk", 1)]);
    let search = Search { cause: Some(groups[0].cause.clone()), ..Search::default() };
    assert_eq!(bench.found(search, 10).0, "t1 t2");
}

#[test]
fn the_last_hour_counts_all_attempts_and_lists_the_latest() {
    let mut bench = of_version_3(303, "");
    bench.end_next(None);
    bench.pass(Duration::from_secs(3_590));
    bench.end_next(Some("broken"));
    assert_eq!(bench.last_hour().intervals[0], ended(1, 0));
    bench.pass(Duration::from_secs(10));
    (0..300).for_each(|_| bench.end_next(None));
    bench.take(2);
    bench.pass(Duration::from_secs(3));
    let LastHour { intervals, spans, .. } = bench.last_hour();
    assert_eq!((intervals[0], &intervals[358..]), (ended(0, 0), &[ended(0, 1), ended(300, 0)][..]));
    assert_eq!((&*spans[0].task, spans[0].duration_ms, spans[0].end), ("t302", 3_000, None));
    assert_eq!((spans.len(), &*spans[1].task, &*spans[199].task), (200, "t301", "t103"));
}

#[test]
fn the_last_hour_counts_an_attempt_once_and_forgets_it_with_its_task() {
    let mut bench = of_version_3(3, "");
    bench.end_next(Some("broken"));
    bench.act("t0", TaskAction::Retry);
    bench.end_next(None);
    bench.end_next(Some("broken"));
    let LastHour { intervals, spans, .. } = bench.last_hour();
    assert_eq!((intervals[359], spans.len()), (ended(1, 2), 3));
    bench.request(0, TaskOp::Clear);
    let LastHour { intervals, spans, .. } = bench.last_hour();
    assert_eq!((intervals[359], spans.len()), (ended(0, 0), 0));
}
