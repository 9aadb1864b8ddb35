//! What the budget refuses, and which finished tasks it forgets first.

use super::*;

const DAY: Duration = Duration::from_secs(24 * 3_600);

fn with_budget(tasks: u64) -> Bench {
    let mut bench = Bench::of_version_4();
    bench.apply(Duration::ZERO, vec![Command::Budget(Size { tasks, ..Size::DEFAULT_BUDGET })]);
    bench
}

impl Bench {
    /// `node` adds and finishes so many tasks, whose ids are `stem` and a number.
    fn run_job(&mut self, node: u8, queue: &str, stem: &str, count: u32) {
        for n in 0..count {
            self.request_in(node, queue, TaskOp::Add(vec![spec(&format!("{stem}{n}"), &[])]));
            self.finish_next(queue);
        }
    }

    /// How many tasks of `queue` begin with `stem`.
    fn kept(&self, queue: &str, stem: &str) -> usize {
        let queue = self.0.tasks.queue(&Name { text: queue.into(), ..name() }).unwrap();
        queue.tasks.values().filter(|task| task.spec.id.starts_with(stem)).count()
    }
}

#[test]
fn by_default_one_queue_holds_a_million_tasks_with_two_gib() {
    let quotas = Bench::of_version_4().0.tasks.quotas(Some([1; 32]));
    let task = Task {
        spec: spec(&"i".repeat(32), &[]),
        ..Arc::unwrap_or_clone(Bench::with(vec![spec("a", &[])]).task("a"))
    };
    assert!(quotas.task_count.limit >= 1_000_000);
    assert!(quotas.tasks.limit >= (2 << 30) + 1_000_000 * queue_mut::size_of_task(&task).bytes);
}

#[test]
fn a_queue_gets_a_sixth_and_the_budget_outlasts_a_snapshot_and_a_recovery() {
    let mut bench = with_budget(600);
    let mut add = |n: &u32| bench.request(0, TaskOp::Add(vec![spec(&n.to_string(), &[])]));
    assert_eq!((0..).take_while(|n| add(n) != Outcome::Full).count(), 100);
    let mut next = Bench(Table::default());
    next.apply(Duration::ZERO, bench.0.successor_commands(None, 1, 7).collect());
    for table in [Table::decode(&bench.0.freeze().encode()).unwrap(), next.0] {
        assert_eq!(table.tasks.quotas(None).budget.unwrap().tasks, 600);
    }
}

#[test]
fn the_largest_queue_of_a_node_with_more_than_half_goes_first() {
    let mut bench = with_budget(600);
    bench.run_job(2, "other", "t", 250);
    bench.run_job(1, "small", "t", 50);
    bench.run_job(1, "large", "t", 1_000);
    assert_eq!(["other", "small", "large"].map(|queue| bench.kept(queue, "t")), [250, 50, 300]);
    assert_eq!(
        bench.0.tasks.queue(&Name { text: "large".into(), ..name() }).unwrap().forgotten,
        700
    );
}

#[test]
fn batches_go_last_while_they_are_unfinished_and_for_a_day_after_their_end() {
    let mut bench = with_budget(600);
    bench.run_job(1, "q", "old-", 100);
    bench.run_job(1, "q", "open-", 100);
    let schedule = Schedule { delay: 3 * DAY, priority: 0 };
    bench.request(0, TaskOp::Submit(vec![Submission::new(spec("open-100", &[]), schedule)]));
    bench.run_job(1, "q", "long-", 100);
    bench.pass(DAY + TTL);
    bench.run_job(1, "q", "long-9000", 1);
    bench.run_job(1, "q", "single", 2_000);
    let kept = |bench: &Bench| ["old", "open", "long", "single"].map(|stem| bench.kept("q", stem));
    assert_eq!(kept(&bench), [0, 101, 101, 398]);
    // A program that adds only batches, and never clears them, goes on too.
    bench.run_job(1, "q", "next-", 1_000);
    assert_eq!((kept(&bench), bench.kept("q", "next")), ([0, 1, 0, 0], 599));
}

#[test]
fn a_lower_budget_forgets_finished_tasks_step_by_step_and_no_unfinished_one() {
    let mut bench = Bench::of_version_4();
    bench.run_job(1, "q", "done", 5_000);
    bench.request(0, TaskOp::Add((0..700).map(|n| spec(&format!("open{n}"), &[])).collect()));
    bench.apply(Duration::ZERO, vec![Command::Budget(Size { tasks: 600, ..Size::DEFAULT_BUDGET })]);
    assert!(bench.0.tasks.exceeds_budget());
    bench.pass(Duration::ZERO);
    assert!(!bench.0.tasks.exceeds_budget());
    assert_eq!([bench.kept("q", "done"), bench.kept("q", "open")], [200, 700]);
}
