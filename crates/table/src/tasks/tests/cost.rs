//! A query or a result reads only the tasks that it concerns.

use super::paging::paged;
use super::results::AS_FINISHED;
use super::*;
use crate::protocol::results::ResultCursor;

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

#[test]
fn a_placeholder_without_an_id_is_listed_with_each_batch() {
    let mut bench = Bench::with(vec![spec("a-1", &[]), spec("lost.found", &[])]);
    bench.0.tasks.append_placeholder(&name(), "lost.3".into(), Duration::ZERO);
    bench.request(0, TaskOp::Add(vec![spec("a-3", &[])]));
    assert_eq!(ids_in(&bench, "a", None), ["a-1", "lost.3", "a-3"]);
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
