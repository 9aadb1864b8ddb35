//! Parents and their subtasks. Each step goes on from a snapshot, which also checks the indexes.

use super::*;
use crate::protocol::options::PARENT;
use crate::protocol::subtasks::{MAX_DEPTH, Parent, SubtaskLimit, SubtaskWait};
use crate::protocol::tasks::TaskAction::{AwaitSubtasks, GiveUp};

impl Bench {
    fn take_in(&mut self, queue: &str) -> Option<Task> {
        match self.request_in(1, queue, TaskOp::TakeAs(TakeRequest { ttl: TTL, ..<_>::default() }))
        {
            Outcome::Task(TaskOutcome::Taken(task)) => Some(*task),
            _ => None,
        }
    }

    fn act_in(&mut self, queue: &str, id: &str, action: TaskAction) -> Outcome {
        let outcome = self.request_in(1, queue, TaskOp::Act { id: id.into(), action });
        self.reload();
        outcome
    }

    fn add_subtasks(&mut self, node: u8, of: (&str, &Task), queue: &str, ids: &[&str]) -> Outcome {
        let (parent_queue, task) = of;
        let parent = Parent {
            queue: parent_queue.into(),
            id: task.spec.id.clone(),
            added_ms: task.details.added_ms,
            fence: task.fence,
            depth: task.spec.depth() + 1,
        };
        let tasks = ids.iter().map(|id| {
            let mut spec = spec(id, &[]);
            spec.options.set(PARENT, &parent);
            Submission::new(spec, Schedule::default())
        });
        self.request_in(node, queue, TaskOp::Submit(tasks.collect()))
    }

    /// Takes the next task of `from`, adds its subtasks, and lets it wait for them.
    fn split(&mut self, from: &str, queue: &str, ids: &[&str]) {
        let task = self.take_in(from).unwrap();
        self.add_subtasks(1, (from, &task), queue, ids);
        let action = AwaitSubtasks(task.fence, SubtaskWait::new(1, &[]));
        assert_eq!(self.act_in(from, &task.spec.id, action), Outcome::Applied);
    }

    fn counts_in(&self, queue: &str) -> Counts {
        self.0.tasks.counts(&Name { text: queue.into(), ..name() })
    }
}

fn with_root() -> Bench {
    let mut bench = Bench::of_version_6();
    bench.apply(Duration::ZERO, vec![Command::WallClock { unix_ms: START_MS }]);
    bench.submit("root", &[], Duration::ZERO);
    bench
}

#[test]
fn a_parent_waits_at_no_cost_until_its_last_subtask_has_ended() {
    let mut bench = with_root();
    bench.split("q", "sub", &["a", "b"]);
    bench.finish_next("sub");
    bench.pass(24 * HOUR);
    assert!(bench.take_in("q").is_none());
    assert_eq!(bench.task("root").attempts, 0);

    let query = TaskQuery::TaskInFull { id: "root".into() };
    let TaskReply::Tasks(seen) = bench.0.task_query(&name(), &query, Duration::ZERO) else {
        panic!()
    };
    assert!(seen[0].waits_for_subtasks());

    let last = bench.take_in("sub").unwrap();
    bench.act_in("sub", "b", GiveUp(last.fence, "no".into()));
    assert_eq!(bench.take_in("q").unwrap().attempts, 1);
}

#[test]
fn only_the_last_attempt_of_a_task_adds_its_subtasks_and_only_so_deep() {
    let mut bench = with_root();
    let first = bench.take_in("q").unwrap();
    assert_eq!(bench.add_subtasks(2, ("q", &first), "q", &["of-another"]), Outcome::Lost);
    bench.act_in("q", "root", Release(first.fence));
    let second = bench.take_in("q").unwrap();
    assert_eq!(bench.add_subtasks(1, ("q", &first), "q", &["late"]), Outcome::Lost);
    bench.act_in("q", "root", Release(second.fence));

    for depth in 1..=MAX_DEPTH {
        bench.split("q", "q", &[&format!("level{depth}")]);
    }
    let deepest = bench.take_in("q").unwrap();
    let refusal = Outcome::Task(TaskOutcome::SubtaskLimit(SubtaskLimit::Depth));
    assert_eq!(bench.add_subtasks(1, ("q", &deepest), "q", &["deeper"]), refusal);
}

#[test]
fn a_cancellation_reaches_all_descendants_and_a_retry_those_that_are_not_done() {
    let mut bench = with_root();
    bench.split("q", "middle", &["m"]);
    let leaves = Vec::from_iter((0..FORGOTTEN_AT_ONCE + 10).map(|number| format!("leaf{number}")));
    bench.split("middle", "leaves", &Vec::from_iter(leaves.iter().map(String::as_str)));
    bench.finish_next("leaves");

    for (action, cancelled) in [(Cancel, leaves.len() as u64 - 1), (Retry, 0)] {
        bench.act_in("q", "root", action);
        assert!(bench.0.tasks.is_cascading());
        assert_eq!(bench.0.tasks.next_due(), Some(bench.0.tasks.totals.clock));
        assert_eq!((bench.counts_in("q").ready, bench.counts_in("middle").ready), (0, 0));

        bench.pass(Duration::ZERO);
        bench.reload();
        assert!(!bench.0.tasks.is_cascading());
        let counts = bench.counts_in("leaves");
        assert_eq!((counts.done, counts.cancelled), (1, cancelled));
    }
    assert_eq!(bench.counts_in("leaves").ready, leaves.len() as u64 - 1);
}

#[test]
fn a_parent_that_is_withdrawn_and_forgotten_leaves_no_subtask_running() {
    let mut bench = with_root();
    bench.split("q", "sub", &["a", "b"]);
    bench.request(0, TaskOp::Withdraw { ids: vec!["root".into()], forgets: true });
    bench.reload();
    assert_eq!(bench.counts_in("sub").cancelled, 2);
}

#[test]
fn results_are_kept_until_the_parent_has_ended() {
    let mut bench = with_root();
    bench.split("q", "sub", &["a", "b"]);
    bench.finish_next("sub");
    bench.pass(2 * RETENTION);
    bench.request_in(1, "sub", TaskOp::Clear);
    bench.reload();
    assert_eq!(bench.counts_in("sub").done, 1);

    bench.finish_next("sub");
    bench.finish_next("q");
    bench.pass(HOUR);
    bench.reload();
    assert_eq!(bench.counts_in("sub").total(), 1);
}

#[test]
fn a_function_that_never_reads_its_subtasks_fails_at_its_third_start() {
    for reads in [true, false] {
        let mut bench = with_root();
        for call in 1..=3 {
            let root = bench.take_in("q").unwrap();
            bench.add_subtasks(1, ("q", &root), "sub", &[&format!("plan{call}")]);
            let read = if reads { vec![call - 1] } else { Vec::new() };
            bench.act_in("q", "root", AwaitSubtasks(root.fence, SubtaskWait::new(call, &read)));
            if call < 3 {
                bench.finish_next("sub");
            }
        }

        assert_eq!(bench.task("root").state(), if reads { Waiting } else { Failed });
        assert_eq!(bench.task("root").error.contains("other subtasks at each start"), !reads);
        assert_eq!(bench.counts_in("sub").cancelled, u64::from(!reads));
    }
}

#[test]
fn a_table_from_a_backup_knows_its_parents_in_whichever_order_they_arrive() {
    let mut bench = with_root();
    bench.split("q", "a-before", &["x"]);
    bench.submit("second", &[], Duration::ZERO);
    bench.split("q", "z-after", &["y"]);

    let mut next = bench.successor();
    next.reload();
    for (queue, parent) in [("z-after", "second"), ("a-before", "root")] {
        assert!(next.take_in("q").is_none());
        next.finish_next(queue);
        assert_eq!(next.task(parent).state(), Waiting);
        next.finish_next("q");
        assert_eq!(next.task(parent).state(), Done);
    }
}

#[test]
fn all_tasks_of_a_batch_are_cancelled_in_steps_and_none_fails_for_its_dependency() {
    let mut bench = Bench::of_version_6();
    let count = FORGOTTEN_AT_ONCE as u64 + 5;
    bench.submit("other", &[], Duration::ZERO);
    bench.submit("job-0", &[], Duration::ZERO);
    for number in 1..count {
        bench.submit(&format!("job-{number}"), &["job-0"], Duration::ZERO);
    }

    let mut before = Some(u64::MAX);
    let mut steps = Vec::new();
    while let Some(first) = before {
        let outcome =
            bench.request(0, TaskOp::CancelAll { batch: Some("job".into()), before: first });
        let Outcome::Task(TaskOutcome::Cancelled { count, next }) = outcome else { panic!() };
        steps.push(count);
        before = next;
    }

    assert_eq!(steps, [FORGOTTEN_AT_ONCE as u64, 5]);
    let counts = bench.counts_in("q");
    assert_eq!((counts.waiting, counts.failed, counts.cancelled), (1, 0, count));
}

#[test]
fn no_parent_is_ready_between_the_steps_in_which_its_queue_is_cancelled() {
    let mut bench = with_root();
    bench.split("q", "q", &["leaf"]);
    for number in 1..FORGOTTEN_AT_ONCE {
        bench.submit(&format!("later{number}"), &[], Duration::ZERO);
    }

    bench.request(0, TaskOp::CancelAll { batch: None, before: u64::MAX });
    assert_eq!([bench.task("root").state(), bench.task("leaf").state()], [Cancelled; 2]);
}

#[test]
fn a_loop_that_is_postponed_after_each_round_has_read_its_subtasks() {
    let mut bench = with_root();
    for round in 1..=4 {
        bench.split("q", "sub", &[&format!("round{round}")]);
        bench.finish_next("sub");

        let root = bench.take_in("q").unwrap();
        let later = crate::protocol::progress::RetryLater::after(Duration::ZERO);
        bench.act_in("q", "root", TaskAction::RetryLater(root.fence, later));
    }
    assert_eq!(bench.task("root").state(), Waiting);
}
