//! A query or a result reads only the tasks that it concerns.

use super::paging::paged;
use super::results::AS_FINISHED;
use super::*;
use crate::protocol::results::{ResultCursor, ResultQuery};

fn list(batch: &str, count: u32, after: &[&str]) -> Vec<TaskSpec> {
    (1..=count).map(|number| spec(&format!("{batch}-{number}"), after)).collect()
}

/// The ids of all pages of a batch.
fn ids_in(bench: &Bench, batch: &str, state: Option<TaskState>) -> Vec<String> {
    let mut ids = Vec::new();
    let mut next = Some(0);
    while let Some(after) = next {
        let query = BatchQuery { batch: batch.into(), state, only_questions: false, after };
        let reply = bench.0.task_query(&name(), &TaskQuery::Batch(Box::new(query)), TTL);
        let TaskReply::Found(step) = reply else { panic!("{reply:?}") };
        ids.extend(step.found.into_iter().map(|task| task.spec.id));
        next = step.next;
    }
    ids
}

#[test]
fn a_small_batch_is_listed_and_streamed_without_reading_the_others() {
    let (mut bench, blocks, _) = paged(0);
    bench.request(0, TaskOp::Add(vec![spec("root", &[]), spec("new-3", &[])]));
    bench.request(0, TaskOp::Add(list("old", 1_100, &["root"])));
    bench.request(0, TaskOp::Add(list("new", 2, &[])));
    for id in ["root", "new-1", "new-3"] {
        bench.act(id, Cancel);
    }

    blocks.take_reads();
    assert_eq!(ids_in(&bench, "new", None), ["new-3", "new-1", "new-2"]);
    assert_eq!(ids_in(&bench, "new", Some(Waiting)), ["new-2"]);
    let mut in_order = ResultCursor::Added { number: 0, added_ms: 0 };
    let mut as_finished = AS_FINISHED;
    assert_eq!(bench.read(Some("new"), &mut in_order), ("new-3 new-1".into(), 1));
    assert_eq!(bench.read(Some("new"), &mut as_finished), ("new-1 new-3".into(), 1));
    assert!(blocks.take_reads() < 30);

    bench.act("new-2", Cancel);
    for mut cursor in [in_order, as_finished] {
        assert_eq!(bench.read(Some("new"), &mut cursor), ("new-2".into(), 0));
    }

    let old: Vec<String> = list("old", 1_100, &[]).into_iter().map(|spec| spec.id).collect();
    assert_eq!(ids_in(&bench, "old", None), old);
    assert!(blocks.take_reads() > 1_000, "the tasks are not in blocks");
}

/// The ids in the first page of the results of a batch.
fn results_of(bench: &Bench, batch: &str, after: ResultCursor) -> Vec<String> {
    let query = ResultQuery { batch: Some(batch.into()), after };
    let page = bench.0.tasks.queues[&name()].results(&query, Duration::ZERO);
    page.tasks.into_iter().map(|(_, task)| task.spec.id).collect()
}

#[test]
fn a_placeholder_without_an_id_is_a_failed_member_of_each_batch_that_may_lack_it() {
    let mut bench = Bench::with(vec![spec("a-1", &[]), spec("b-1", &[]), spec("lost.found", &[])]);
    bench.0.tasks.append_placeholder(&name(), "lost.4".into(), Duration::ZERO);
    bench.request(0, TaskOp::Add(vec![spec("b-2", &[]), spec("c-1", &[]), spec("d-2", &[])]));
    for id in ["a-1", "b-1", "b-2", "c-1", "d-2"] {
        bench.act(id, Cancel);
    }

    let in_order = ResultCursor::Added { number: 0, added_ms: 0 };
    for (batch, ids) in [
        ("a", &["a-1", "lost.4"][..]),
        ("b", &["b-1", "b-2"]),
        ("c", &["c-1"]),
        ("d", &["lost.4", "d-2"]),
        ("mistyped", &[]),
    ] {
        assert_eq!(ids_in(&bench, batch, None), ids);
        assert_eq!(results_of(&bench, batch, in_order), ids);
        assert_eq!(results_of(&bench, batch, AS_FINISHED).len(), ids.len(), "{batch}");
    }

    // The list is added again.
    bench.request(0, TaskOp::Add(list("a", 2, &[])));
    assert_eq!(ids_in(&bench, "a", None), ["a-1", "a-2"]);
    assert_eq!(bench.0.tasks.check_indexes(), Ok(()));
}

#[test]
fn a_result_reads_only_the_dependents_that_it_makes_ready() {
    let (mut bench, blocks, _) = paged(0);
    let parts = list("part", 10, &[]);
    let ids: Vec<&str> = parts.iter().map(|part| &part.id[..]).collect();
    let sums = list("sum", 100, &ids);
    bench.request(0, TaskOp::Add([parts, sums].concat()));

    blocks.take_reads();
    for left in (1..10).rev() {
        bench.finish_next("q");
        assert!(blocks.take_reads() < 50);
        assert_eq!(bench.0.tasks.counts(&name()).ready, left);
    }

    bench.finish_next("q");
    assert!(blocks.take_reads() < 150);
    assert_eq!(bench.0.tasks.counts(&name()).ready, 100);
    assert_eq!(bench.0.tasks.check_indexes(), Ok(()));
}
