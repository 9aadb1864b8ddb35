//! A job keeps its results until it has ended, and a forgotten failure still counts.

use super::*;
use crate::protocol::changes::Exclusion;
use crate::protocol::merge::{Merge, MergeItem, MergeTerms};
use crate::protocol::results::{LogTime, ResultCursor, ResultQuery};

const NOW: Duration = Duration::ZERO;

impl Bench {
    pub(super) fn add_done(&mut self, id: &str) {
        self.submit(id, &[], NOW);
        self.finish_next("q");
    }

    fn add_cancelled(&mut self, id: &str) {
        self.submit(id, &[], NOW);
        self.act(id, Cancel);
    }

    pub(super) fn kept_ids(&self) -> Vec<String> {
        let tasks = self.0.tasks.queues.values().flat_map(|queue| queue.tasks.values());
        tasks.map(|task| task.spec.id.clone()).collect()
    }

    /// That of the queue, and then those of its batches.
    fn failure_counts(&self) -> Vec<u64> {
        self.0.tasks.forgotten_failures_in("").iter().map(|it| it.failures.count).collect()
    }

    fn limit_to(&mut self, tasks: u64) {
        self.apply(NOW, vec![Command::Budget(Size { tasks, ..Size::DEFAULT_BUDGET })]);
    }

    /// A new group, which gets each command in a batch of its own.
    pub(super) fn successor(&self) -> Bench {
        let mut next = Bench(Table::default());
        for command in self.0.successor_commands(None, 1, 7) {
            next.apply(TTL, vec![command]);
        }
        next.apply(TTL, vec![Command::LeaderTime { unix_ms: START_MS }]);
        next
    }
}

fn long_job(mut bench: Bench) -> Bench {
    bench.add_cancelled("job-1");
    bench.add_done("job-2");
    bench.add_done("other");
    bench.submit("job-3", &[], NOW);
    bench.pass(3 * RETENTION);
    bench
}

#[test]
fn the_retention_of_a_batch_counts_from_its_end() {
    let mut bench = long_job(Bench::of_version_6());
    bench.reload();
    assert_eq!(bench.0.next_expiry(), None, "an idle job causes no commits");

    bench.finish_next("q");
    bench.pass(RETENTION - TTL);
    let after = ResultCursor::Finished { time: LogTime::default(), number: 0 };
    let page = bench.0.tasks.queues[&name()].results(&ResultQuery { batch: None, after }, NOW);
    let ids = Vec::from_iter(page.tasks.iter().map(|(_, task)| &task.spec.id));
    assert_eq!(ids, ["job-1", "job-2", "job-3"]);

    bench.pass(TTL);
    assert!(bench.kept_ids().is_empty() && bench.0.next_expiry().is_none());
}

#[test]
fn a_table_of_an_older_version_forgets_each_task_alone_as_its_older_voters_do() {
    let bench = long_job(Bench::of_version_4());
    assert_eq!(bench.kept_ids(), ["job-3"]);
    assert!(bench.failure_counts().is_empty());
}

#[test]
fn a_recovery_keeps_the_early_results_of_a_long_job() {
    let mut next = long_job(Bench::of_version_6()).successor();
    next.pass(RETENTION);
    assert_eq!(next.kept_ids(), ["job-1", "job-2", "job-3"]);
}

#[test]
fn a_dependent_keeps_its_inputs_from_age_and_from_the_budget() {
    let mut bench = Bench::of_version_6();
    for id in ["map-1", "map-2", "plan"] {
        bench.add_done(id);
    }
    bench.submit("sum", &["map", "plan", "plan"], 4 * RETENTION);
    bench.pass(2 * RETENTION);
    bench.limit_to(60);
    for n in 0..100 {
        bench.add_done(&format!("other{n}"));
    }
    assert!(bench.0.tasks.size().tasks <= 60);

    bench.pass(2 * RETENTION);
    bench.finish_next("q");
    assert_eq!(bench.kept_ids(), ["map-1", "map-2", "plan", "sum"]);
    bench.pass(RETENTION);
    assert!(bench.kept_ids().is_empty());
}

#[test]
fn the_overdue_results_of_an_endless_batch_go_before_new_ones_of_another_queue() {
    let mut bench = Bench::of_version_6();
    for id in ["order-1", "order-2", "order-3", "order-4"] {
        bench.pass(RETENTION * 2 / 3);
        bench.add_done(id);
    }
    bench.add_done("old");
    bench.pass(48 * HOUR);
    bench.add_done("order-5");
    let new = Submission::new(spec("new", &[]), Schedule { delay: NOW, priority: 0 });
    bench.request_in(1, "r", TaskOp::Submit(vec![new]));
    bench.finish_next("r");

    bench.limit_to(6);
    assert_eq!(bench.kept_ids(), ["order-1", "order-2", "order-3", "order-4", "order-5", "new"]);
    bench.limit_to(4);
    assert_eq!(bench.kept_ids(), ["order-3", "order-4", "order-5", "new"]);
}

#[test]
fn a_large_batch_expires_in_steps() {
    let mut bench = Bench::of_version_6();
    for n in 0..=FORGOTTEN_AT_ONCE {
        bench.add_cancelled(&format!("job-{n}"));
    }
    bench.pass(RETENTION);
    for _ in 0..2 {
        assert_eq!(bench.0.next_expiry(), Some(NOW));
        bench.pass(NOW);
    }
    assert!(bench.kept_ids().is_empty());
}

/// The budget has taken the overdue failure `job-1` from its unfinished batch.
fn with_evicted_failure() -> Bench {
    let mut bench = long_job(Bench::of_version_6());
    bench.limit_to(2);
    assert_eq!(bench.kept_ids(), ["job-2", "job-3"]);
    bench.limit_to(600);
    bench
}

#[test]
fn a_forgotten_failure_counts_and_blocks_dependents_until_it_is_added_again() {
    let mut bench = with_evicted_failure();
    bench.reload();
    assert_eq!(bench.failure_counts(), [1, 1]);
    bench.submit("sum", &["job"], NOW);
    bench.act("sum", Retry);
    assert_eq!(bench.task("sum").state(), Failed);

    bench.submit("job-4", &[], NOW);
    assert_eq!(bench.failure_counts(), [1, 1]);
    bench.submit("job-1", &[], NOW);
    assert!(bench.failure_counts().is_empty());
}

#[test]
fn a_clear_leaves_a_running_batch_its_overdue_members_and_its_forgotten_failure() {
    let mut bench = with_evicted_failure();
    assert_eq!(bench.clear_ended(), ["job-2", "job-3"]);
    assert_eq!(bench.failure_counts(), [1, 1]);
}

#[test]
fn forgotten_failures_outlast_a_backup_and_a_merge_but_not_a_clear() {
    let Bench(table) = with_evicted_failure();
    let failures = table.tasks.forgotten_failures_in("");
    let mut restored = Bench(Table::default());
    restored.0.open_with(Vec::new(), table.tasks_of(""), table.settings_of(""), failures.clone());
    assert_eq!(restored.successor().failure_counts(), [1, 1]);

    let items = failures.into_iter().map(|it| MergeItem::ForgottenFailures(it.into())).collect();
    let merge = TaskOp::MergeCopy(Merge { items, terms: MergeTerms::default() }.into());
    let mut other = long_job(Bench::of_version_6());
    other.request(0, merge.clone());
    assert_eq!(other.failure_counts(), [1, 1]);
    other.request(0, TaskOp::Clear);
    other.request(0, merge);
    assert!(other.failure_counts().is_empty());
}

/// The budget has taken the successful `job-2` from its unfinished batch.
fn with_evicted_end(has_version_8: bool) -> Bench {
    let mut bench = Bench::of_version_6();
    bench.apply(NOW, vec![Command::Version8 { is_on: has_version_8 }]);
    bench.add_done("job-2");
    bench.add_done("job-1");
    bench.submit("job-0", &[], NOW);
    bench.pass(3 * RETENTION);
    bench.limit_to(2);
    assert_eq!(bench.kept_ids(), ["job-1", "job-0"]);
    bench.limit_to(600);
    bench
}

#[test]
fn a_batch_keeps_its_highest_forgotten_number_as_long_as_it_has_a_member() {
    assert!(with_evicted_end(false).failure_counts().is_empty());

    let mut bench = with_evicted_end(true);
    bench.reload();
    assert_eq!(bench.failure_counts(), [2]);
    assert_eq!(bench.successor().failure_counts(), [2]);

    bench.finish_next("q");
    bench.pass(RETENTION - TTL);
    bench.add_done("other");
    bench.pass(TTL);
    assert_eq!(bench.kept_ids(), ["other"]);
    assert!(bench.failure_counts().is_empty());
}

#[test]
fn a_table_that_returns_to_version_7_has_no_ends_of_batches() {
    let mut bench = with_evicted_end(true);
    bench.apply(NOW, vec![Command::Version8 { is_on: false }]);
    assert!(bench.failure_counts().is_empty());
}

proptest! {
    #[test]
    fn a_snapshot_has_the_same_references_and_all_finished_tasks_go_in_the_end(
        steps in prop::collection::vec((0..12_u8, 0..6_usize, 0..8_usize), 0..80),
    ) {
        let names = ["a-1", "a-2", "b-1", "b-2", "c", "d", "a", "b"];
        let mut bench = Bench::of_version_6();
        for (kind, a, b) in steps {
            match kind {
                0 | 1 => bench.submit(names[a], &[], b as u32 % 2 * RETENTION),
                2 | 3 => bench.submit(names[a], &[names[b], names[b / 2]], NOW),
                4 | 5 => if let Some((id, fence)) = bench.take(1) {
                    bench.act(&id, Finish(fence, "r".into()));
                },
                6 => drop(bench.act(names[a], Cancel)),
                7 => drop(bench.act(names[a], Retry)),
                8 if a == 0 => drop(bench.request(0, TaskOp::ClearOwn)),
                8 => {
                    let frozen = [([1; 32], Exclusion::Reversible)].into();
                    bench.apply(NOW, vec![Command::Exclude(frozen)]);
                    let before = bench.kept_ids();
                    bench.apply(NOW, vec![Command::Exclude([].into())]);
                    prop_assert_eq!(bench.kept_ids(), before);
                }
                _ => bench.pass(RETENTION * 2 / 3),
            }
            bench.reload();
        }

        for id in names {
            bench.act(id, Cancel);
        }
        bench.pass(RETENTION);
        prop_assert!(bench.kept_ids().is_empty());
    }
}
