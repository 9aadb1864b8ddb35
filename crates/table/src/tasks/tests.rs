//! The rules of queues, on a table without Raft.

mod backup;
mod budget;
mod clear;
mod contents;
mod conversations;
mod cost;
mod exclusion;
mod expiry;
mod fairness;
mod inspection;
mod keys;
mod merge;
mod outages;
mod output;
mod paging;
mod positions;
mod progress;
mod results;
mod steps;
mod subtasks;
mod throttle;

use proptest::prelude::*;

use super::retention::RETENTION;
use super::*;
use crate::protocol::attempts::{Novelty, Schedule, Submission};
use crate::protocol::inspection::BatchQuery;
use crate::protocol::tasks::TaskAction::{Cancel, Fail, Finish, Release, Renew, Retry};
use crate::protocol::tasks::TaskState::{Cancelled, Done, Failed, Held, Waiting};
use crate::protocol::tasks::{TaskAction, TaskOutcome, TaskQuery, TaskReply, TaskSpec, TaskState};
use crate::protocol::{Batch, Command, Holder};
use crate::table::Table;

const TTL: Duration = Duration::from_secs(10);
const HOUR: Duration = Duration::from_secs(3_600);
const START_MS: u64 = 1_800_000_000_000;

struct Bench(Table);

fn name() -> Name {
    Name { region: String::new(), text: "q".into() }
}

fn spec(id: &str, after: &[&str]) -> TaskSpec {
    let after = after.iter().map(ToString::to_string).collect();
    TaskSpec {
        options: Default::default(),
        id: id.into(),
        body: id.into(),
        after,
        max_attempts: 3,
        limit: 3 * TTL,
        trace: None,
    }
}

impl Bench {
    fn with(specs: Vec<TaskSpec>) -> Self {
        let mut bench = Bench(Table::default());
        bench.0.is_open = true;
        bench.request(0, TaskOp::Add(specs));
        bench
    }

    /// An empty table of version 4.
    fn of_version_4() -> Self {
        let mut bench = Bench::with(Vec::new());
        bench.apply(Duration::ZERO, vec![Command::Begin { random: 1 << 20 }]);
        bench
    }

    /// An empty table of version 6, whose clock shows zero at [`START_MS`].
    fn of_version_6() -> Self {
        let mut bench = Bench::of_version_4();
        let unix_ms = START_MS;
        let times = vec![Command::LeaderTime { unix_ms }, Command::VerifiedTime { unix_ms }];
        bench.apply(Duration::ZERO, times);
        bench
    }

    /// Goes on from a snapshot, which has to lose nothing.
    fn reload(&mut self) {
        assert_eq!(self.0.tasks.check_indexes(), Ok(()));
        let copy = Table::decode(&self.0.freeze().encode()).unwrap();
        assert_eq!(format!("{copy:?}"), format!("{:?}", self.0));
        self.0 = copy;
    }

    fn submit(&mut self, id: &str, after: &[&str], delay: Duration) {
        let task = Submission::new(spec(id, after), Schedule { delay, priority: 0 });
        self.request(0, TaskOp::Submit(vec![task]));
    }

    fn request_in(&mut self, node: u8, queue: &str, op: TaskOp) -> Outcome {
        let holder = Holder { node: [node; 32], agent: String::new(), nonce: 0 };
        let request = TaskRequest { name: Name { text: queue.into(), ..name() }, holder, op };
        self.apply(Duration::ZERO, vec![Command::TaskRequest(request)]).remove(0)
    }

    /// Takes the next task of `queue`, and finishes it.
    fn finish_next(&mut self, queue: &str) {
        let taken = self.request_in(1, queue, TaskOp::Take { ttl: TTL });
        let Outcome::Task(TaskOutcome::Taken(task)) = taken else { panic!("{taken:?}") };
        let action = Finish(task.fence, "result".into());
        self.request_in(1, queue, TaskOp::Act { id: task.spec.id, action });
    }

    fn apply(&mut self, elapsed: Duration, commands: Vec<Command>) -> Vec<Outcome> {
        self.0.apply(&Batch { after: self.0.batches, elapsed, commands: commands.into() })
    }

    fn request(&mut self, nonce: u64, op: TaskOp) -> Outcome {
        let holder = Holder { node: [1; 32], agent: String::new(), nonce };
        let request = Command::TaskRequest(TaskRequest { name: name(), holder, op });
        self.apply(Duration::ZERO, vec![request]).remove(0)
    }

    fn pass(&mut self, time: Duration) {
        self.apply(time, Vec::new());
    }

    fn take(&mut self, nonce: u64) -> Option<(String, u64)> {
        match self.request(nonce, TaskOp::Take { ttl: TTL }) {
            Outcome::Task(TaskOutcome::Taken(task)) => Some((task.spec.id, task.fence)),
            _ => None,
        }
    }

    fn act(&mut self, id: &str, action: TaskAction) -> Outcome {
        self.request(0, TaskOp::Act { id: id.into(), action })
    }

    fn task(&self, id: &str) -> Arc<Task> {
        self.0.tasks.queues[&name()].find(id).unwrap()
    }

    fn states(&self) -> Vec<TaskState> {
        self.0.tasks.queues[&name()].tasks.values().map(|task| task.state()).collect()
    }
}

#[test]
fn repetitions_change_nothing_and_the_result_of_an_old_attempt_is_refused() {
    let mut bench = Bench::with(vec![spec("a", &[]), spec("b", &["a"])]);
    let again = bench.request(0, TaskOp::Add(vec![spec("a", &["unknown"])]));
    assert_eq!(again, Outcome::Task(TaskOutcome::Added { are_new: vec![false] }));
    let first = bench.take(1);
    assert_eq!((bench.take(1), bench.take(2)), (first, None));
    bench.pass(TTL);
    assert_eq!(bench.act("a", Finish(1, "late".into())), Outcome::Lost);
    bench.pass(TTL);
    assert_eq!(bench.take(2), Some(("a".into(), 2)));
    assert_eq!(bench.act("a", Finish(1, "late".into())), Outcome::Lost);
    for result in ["right", "repeated"] {
        assert_eq!(bench.act("a", Finish(2, result.into())), Outcome::Applied);
    }
    assert_eq!(bench.task("a").result, Some("right".into()));
    assert_eq!(bench.act("a", Retry), Outcome::Task(TaskOutcome::State(Done)));
    assert_eq!(bench.take(3), Some(("b".into(), 3)));
}

#[test]
fn an_index_or_a_total_that_does_not_fit_the_tasks_is_named() {
    let sound = Bench::with(vec![spec("a", &[]), spec("b", &["a"])]).0.tasks;
    assert_eq!(sound.check_indexes(), Ok(()));

    let mut tasks = sound.clone();
    tasks.queues.get_mut(&name()).unwrap().dependents.set((1, 2), false);
    assert!(tasks.check_indexes().unwrap_err().starts_with("`dependents`"));

    let mut tasks = sound;
    tasks.totals.open.bytes += 1;
    assert!(tasks.check_indexes().unwrap_err().starts_with("`open`"));
}

#[test]
fn pauses_grow_and_a_failure_reaches_the_dependents_until_it_is_retried() {
    let mut bench = Bench::with(vec![spec("a", &[]), spec("b", &["a"]), spec("c", &["b"])]);
    for (fence, pause_ms) in [(1, 1_000), (2, 2_000), (3, 4_000)] {
        assert_eq!(bench.take(fence), Some(("a".into(), fence)));
        bench.act("a", Fail(fence, format!("error {fence}")));
        bench.pass(Duration::from_millis(pause_ms - 1));
        assert_eq!(bench.take(9), None);
        bench.pass(Duration::from_millis(1));
    }
    assert_eq!(bench.states(), [Failed; 3]);
    assert_eq!(bench.task("a").error, "error 3");
    assert!(bench.task("c").error.contains("dependency b"));
    assert_eq!(
        bench.act("c", Retry),
        Outcome::Task(TaskOutcome::Blocked { dependency: "b".into() })
    );
    bench.act("a", Retry);
    assert_eq!((bench.take(4), bench.take(5)), (Some(("a".into(), 4)), None));
    assert_eq!(bench.states(), [Held, Waiting, Waiting]);
    bench.act("a", Cancel);
    assert_eq!(bench.act("a", Renew(4, TTL)), Outcome::Lost);
    assert_eq!(bench.states(), [Cancelled, Failed, Failed]);
    bench.pass(RETENTION);
    assert!(bench.0.tasks.queues.is_empty() && bench.0.next_expiry().is_none());
}

#[test]
fn renewals_end_at_the_limit_and_a_released_attempt_does_not_count() {
    let mut bench = Bench::with(vec![spec("a", &[])]);
    bench.take(1);
    bench.request(1, TaskOp::GiveBack);
    bench.take(2);
    for _ in 0..6 {
        assert_eq!(bench.act("a", Renew(2, TTL)), Outcome::Applied);
        bench.pass(TTL / 2);
    }
    let task = bench.task("a");
    assert!(task.state() == Waiting && task.attempts == 1 && task.error.contains("time limit"));
}

#[test]
fn a_full_queue_refuses_new_tasks_and_finished_ones_stay_within_their_room() {
    let long = |n: usize| TaskSpec { body: vec![0; 4_096].into(), ..spec(&n.to_string(), &[]) };
    let mut bench = Bench::with(Vec::new());
    let added =
        (0..).take_while(|n| bench.request(0, TaskOp::Add(vec![long(*n)])) != Outcome::Full);
    let added = added.count() as u64;
    assert!(added > 15_000 && bench.0.tasks.counts(&name()).waiting == added);
    assert_ne!(bench.request(0, TaskOp::Add(vec![long(0)])), Outcome::Full);
    bench.act("1", Cancel);
    while let Some((id, fence)) = bench.take(1) {
        bench.act(&id, Finish(fence, vec![0; 1_000].into()));
    }
    let Tasks { queues, totals, .. } = &bench.0.tasks;
    assert!(totals.open.bytes == 0 && totals.all_finished().bytes <= shares::FINISHED_BYTES);
    assert!(queues[&name()].find("0").is_none() && queues[&name()].find("15000").is_some());
    assert_eq!(bench.task("1").state(), Cancelled, "results do not displace what went wrong");
    let removed = bench.request(0, TaskOp::Clear);
    assert_eq!(removed, Outcome::Task(TaskOutcome::Removed { count: FORGOTTEN_AT_ONCE as u64 }));
}

proptest! {
    /// A voter that starts from a snapshot has to decide as those that never stopped.
    #[test]
    fn the_indexes_follow_from_the_tasks(
        steps in prop::collection::vec((0..12_u8, 0..6_u64, 0..6_u64), 0..120),
    ) {
        let mut bench = Bench::with(Vec::new());
        for (kind, a, b) in steps {
            let [id, other, third] = [a, b, b / 2].map(|number| number.to_string());
            let task = bench.0.tasks.queues.get(&name()).and_then(|queue| queue.find(&id));
            let fence = task.map_or(0, |task| task.fence);
            match kind {
                0 => drop(bench.request(0, TaskOp::Add(vec![spec(&id, &[])]))),
                1 | 2 => drop(bench.request(0, TaskOp::Add(vec![spec(&id, &[&other, &third])]))),
                3 | 4 => drop(bench.take(a)),
                5 => drop(bench.act(&id, Finish(fence, "r".into()))),
                6 => drop(bench.act(&id, Fail(fence, "e".into()))),
                7 => drop(bench.act(&id, Release(fence))),
                8 => drop(bench.act(&id, Cancel)),
                9 => drop(bench.act(&id, Retry)),
                10 if a == 0 => drop(bench.request(0, TaskOp::Clear)),
                _ => bench.pass(if a == 0 { RETENTION / 2 } else { TTL / 2 }),
            }
            prop_assert_eq!(bench.0.tasks.check_indexes(), Ok(()));
            let copy = Table::decode(&bench.0.freeze().encode()).unwrap();
            prop_assert_eq!(format!("{copy:?}"), format!("{:?}", bench.0));
            for queue in bench.0.tasks.queues.values() {
                for task in queue.tasks.values() {
                    let mut all = queue.dependencies(&task);
                    let failed = all.find(|other| matches!(other.state(), Failed | Cancelled));
                    prop_assert!(failed.is_none() || task.state() != Waiting);
                    prop_assert_eq!(queue.obstacle(&task), failed.map(|it| it.spec.id.clone()));
                }
                for task in queue.tasks.values().filter(|task| task.state() == Held) {
                    prop_assert!(queue.dependencies(&task).all(|other| other.state() == Done));
                }
            }
        }
    }
}
