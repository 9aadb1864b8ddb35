//! What a subscription and a stream of results are told.

use super::*;
use crate::protocol::results::{FinishedIds, LogTime, ResultCursor, ResultPage, ResultQuery};

pub(super) const AS_FINISHED: ResultCursor =
    ResultCursor::Finished { time: LogTime { group: 0, nanos: 0 }, number: 0 };

impl Bench {
    fn finished(&self, after: Option<LogTime>) -> FinishedIds {
        match self.0.task_query(&name(), &TaskQuery::Finished { after }, TTL) {
            TaskReply::Finished(finished) => finished,
            other => panic!("{other:?}"),
        }
    }

    /// The ids in the page after `cursor`, which then follows them, and how many are unfinished.
    pub(super) fn read(&self, batch: Option<&str>, cursor: &mut ResultCursor) -> (String, u64) {
        let query = ResultQuery { batch: batch.map(String::from), after: *cursor };
        let reply = self.0.task_query(&name(), &TaskQuery::Results(query.into()), TTL);
        let TaskReply::Results(page) = reply else { panic!("{reply:?}") };
        let ResultPage { tasks, next, unfinished, .. } = *page;
        *cursor = next;
        (Vec::from_iter(tasks.into_iter().map(|(_, task)| task.spec.id)).join(" "), unfinished)
    }
}

fn with_tasks() -> Bench {
    let mut bench = Bench::of_version_4();
    bench.request(0, TaskOp::Add(["a-1", "b-1", "a-2", "a-3"].map(|id| spec(id, &[])).into()));
    bench
}

#[test]
fn a_subscription_hears_of_each_task_once_and_of_a_gap_if_one_is_gone() {
    let mut bench = with_tasks();
    let start = bench.finished(None).next;
    assert_eq!(bench.finished(Some(start)).ids, Some(Vec::new()));
    bench.act("a-2", Cancel);
    let first = bench.finished(Some(start));
    assert_eq!((first.ids, first.unfinished), (Some(vec!["a-2".into()]), 3));
    // No time passes between these batches.
    bench.finish_next("q");
    assert_eq!(bench.finished(Some(first.next)).ids, Some(vec!["a-1".into()]));
    bench.request(0, TaskOp::Clear);
    let gap = bench.finished(Some(first.next));
    assert_eq!((gap.ids, bench.finished(Some(gap.next)).ids), (None, Some(Vec::new())));
}

#[test]
fn a_stream_goes_on_at_another_voter_in_order_or_as_tasks_finish() {
    let mut bench = with_tasks();
    let (mut in_order, mut as_finished) =
        (ResultCursor::Added { number: 0, added_ms: 0 }, AS_FINISHED);
    bench.act("a-3", Cancel);
    bench.finish_next("q");
    assert_eq!(bench.read(Some("a"), &mut in_order), ("a-1".into(), 1));
    assert_eq!(bench.read(None, &mut as_finished), ("a-3 a-1".into(), 2));
    let mut other = Bench(Table::decode(&bench.0.freeze().encode()).unwrap());
    other.act("a-2", Cancel);
    assert_eq!(other.read(Some("a"), &mut in_order), ("a-2 a-3".into(), 0));
    assert_eq!(other.read(None, &mut as_finished), ("a-2".into(), 1));
    assert_eq!(other.read(Some("b"), &mut { AS_FINISHED }), (String::new(), 1));
}
