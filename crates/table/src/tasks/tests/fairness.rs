//! The rules of version 3: history, priorities and batches. `knhk-mesh` tests which worker gets
//! which task, because its leader knows the workers.

use super::*;
use crate::protocol::attempts::{Logs, Tail, worker_key};
use crate::protocol::tasks::{Payload, fingerprint};

const SECOND: Duration = Duration::from_secs(1);

/// A table of version 3, and the nonce of the last request for a task.
struct Leader {
    bench: Bench,
    nonce: u64,
}

fn holder(nonce: u64) -> Holder {
    Holder { node: [1; 32], agent: String::new(), nonce }
}

const fn schedule(priority: i32, delay: Duration) -> Schedule {
    Schedule { priority, delay }
}

fn logs(streams: [Payload; 2]) -> Box<Logs> {
    streams.map(|bytes| Tail { start: 0, bytes }).into()
}

impl Leader {
    fn with(ids: &[&str]) -> Self {
        let mut bench = Bench::with(Vec::new());
        bench.apply(Duration::ZERO, vec![Command::WallClock { unix_ms: 1_000_000 }]);
        let mut leader = Leader { bench, nonce: 0 };
        ids.iter().for_each(|id| drop(leader.submit(spec(id, &[]), Schedule::default())));
        leader
    }

    /// The table verifies no signature, so any will do. Tasks with the priority 1 have none.
    fn submit(&mut self, spec: TaskSpec, schedule: Schedule) -> Outcome {
        let signature = (schedule.priority != 1).then(Box::default);
        self.bench.request(0, TaskOp::Submit(vec![Submission { spec, schedule, signature }]))
    }

    fn pass(&mut self, time: Duration) {
        self.bench.pass(time);
    }

    fn ask(&mut self, worker: u64, others: &[u64]) -> Option<String> {
        self.nonce += 1;
        let others = others.iter().map(|other| worker_key(&holder(0), *other)).collect();
        let take = TakeRequest { ttl: TTL, worker, wait: TTL, others, ..TakeRequest::default() };
        match self.bench.request(self.nonce, TaskOp::TakeAs(take)) {
            Outcome::Task(TaskOutcome::Taken(task)) => Some(task.spec.id),
            _ => None,
        }
    }

    /// The id of the task that `worker` gets, or `-`.
    fn take(&mut self, worker: u64) -> String {
        self.ask(worker, &[]).unwrap_or_else(|| "-".into())
    }

    fn end(&mut self, id: &str, action: impl Fn(u64) -> TaskAction) -> Outcome {
        self.bench.act(id, action(self.bench.task(id).fence))
    }

    fn finish(&mut self, id: &str) -> Outcome {
        self.end(id, |fence| Finish(fence, "r".into()))
    }

    fn fail(&mut self, id: &str) {
        self.end(id, |fence| Fail(fence, "e".repeat(1_000)));
    }
}

#[test]
fn a_higher_priority_goes_first_and_a_delay_holds_a_task_back() {
    let mut leader = Leader::with(&["old"]);
    for (id, priority, delay) in [("low", -1, 0), ("high", 1, 0), ("later", 2, 5)] {
        leader.submit(spec(id, &[]), schedule(priority, delay * SECOND));
    }
    assert_eq!([1; 4].map(|id| leader.take(id)), ["high", "old", "low", "-"]);
    leader.bench.act("later", Cancel);
    leader.bench.act("later", Retry);
    assert_eq!(leader.take(1), "-");
    leader.pass(5 * SECOND);
    assert_eq!(leader.take(1), "later");
}

#[test]
fn a_list_with_another_body_under_a_known_id_adds_nothing() {
    let mut leader = Leader::with(&["a"]);
    let other = TaskSpec { body: "other".into(), ..spec("a", &[]) };
    let list = [spec("b", &[]), spec("b", &[]), other]
        .map(|spec| Submission::new(spec, Schedule::default()));
    let novelties = vec![Novelty::New, Novelty::SameBody, Novelty::OtherBody];
    let outcome = leader.bench.request(0, TaskOp::Submit(list.into()));
    assert_eq!(outcome, Outcome::Task(TaskOutcome::Submitted(novelties)));
    assert_eq!(leader.bench.states(), [Waiting]);
}

#[test]
fn a_task_waits_for_a_batch_fails_with_it_and_is_retried_with_it() {
    let mut leader = Leader::with(&["part-1", "part-2", "part-x", "part-2-1"]);
    let unknown = leader.submit(spec("sum", &["par"]), Schedule::default());
    assert_eq!(unknown, Outcome::Task(TaskOutcome::Unknown { id: "par".into() }));
    leader.submit(spec("sum", &["part"]), schedule(9, Duration::ZERO));
    leader.submit(spec("part-3", &[]), Schedule::default());
    for id in ["part-1", "part-2"] {
        leader.bench.act(id, Cancel);
    }
    for id in ["part-1", "part-2"] {
        assert_eq!(leader.bench.task("sum").state(), Failed);
        leader.bench.act(id, Retry);
    }
    assert_eq!([1; 2].map(|id| leader.take(id)), ["part-1", "part-2"]);
    leader.finish("part-2");
    assert_eq!(leader.take(1), "part-x");
    leader.finish("part-1");
    assert_eq!(leader.take(1), "sum");
}

#[test]
fn a_late_result_counts_unless_the_task_has_gone_on() {
    let mut leader = Leader::with(&["a", "b"]);
    assert_eq!([1; 2].map(|id| leader.take(id)), ["a", "b"]);
    leader.pass(TTL);
    leader.pass(TTL);
    assert_eq!(leader.take(2), "a");
    assert_eq!(leader.bench.act("a", Finish(1, "late".into())), Outcome::Lost);
    assert_eq!(leader.finish("b"), Outcome::Applied);
    let task = leader.bench.task("b");
    assert_eq!((task.state(), task.attempts, &task.error[..]), (Done, 1, ""));
    let [attempt] = &task.details.history[..] else { panic!("{task:?}") };
    assert_eq!((attempt.started_ms, attempt.duration_ms), (1_000_000, 20_000));
    assert_eq!(attempt.worker, worker_key(&holder(0), 1));
}

#[test]
fn a_task_that_is_released_again_and_again_lets_the_others_pass() {
    let mut leader = Leader::with(&["a", "b"]);
    for _ in 0..3 {
        assert_eq!(leader.take(1), "a");
        leader.end("a", Release);
    }
    assert_eq!((leader.take(1), leader.bench.task("a").attempts), ("b".into(), 0));
}

#[test]
fn a_history_is_bounded_and_readers_of_version_2_get_none() {
    let mut leader = Leader::with(&["a"]);
    for _ in 0..400 {
        leader.take(1);
        leader.fail("a");
        leader.bench.act("a", Retry);
        leader.pass(TTL);
    }
    let details = &leader.bench.task("a").details;
    assert!(details.history.len() > 100 && details.weight() <= 24 << 10);
    assert_eq!(details.history.last().map(|a| (a.fence, a.error.len())), Some((400, 1_000)));
    for task_query in
        [TaskQuery::Task { id: "a".into() }, TaskQuery::Tasks { state: None, after: 0 }]
    {
        let TaskReply::Tasks(tasks) = leader.bench.0.task_query(&name(), &task_query, TTL) else {
            panic!()
        };
        assert!(!tasks[0].details.needs_version_3());
    }
    let Outcome::Task(TaskOutcome::Taken(task)) =
        leader.bench.request(0, TaskOp::Take { ttl: TTL })
    else {
        panic!()
    };
    assert!(!task.details.needs_version_3());
}

fn stored(n: u8) -> Payload {
    Payload::File(format!("tasks/q/body-{0}-5000-{0}", format!("{n:02x}").repeat(32)))
}

#[test]
fn a_content_is_in_use_until_its_last_task_goes_and_forgotten_tasks_are_counted() {
    let mut leader = Leader::with(&[]);
    for id in ["a", "b"] {
        leader.submit(TaskSpec { body: stored(1), ..spec(id, &[]) }, Schedule::default());
    }
    leader.take(1);
    leader
        .bench
        .request(0, TaskOp::Log { id: "a".into(), fence: 1, logs: logs([stored(2), "".into()]) });
    leader.end("a", |fence| Finish(fence, stored(3)));
    let in_use = |leader: &Leader| {
        let task_query = TaskQuery::InUse([1, 2, 3, 4].map(|n| fingerprint(&[n; 32])).into());
        let TaskReply::InUse(reply) = leader.bench.0.task_query(&name(), &task_query, TTL) else {
            panic!()
        };
        reply
    };
    let before = in_use(&leader);
    leader.pass(RETENTION);
    let after = in_use(&leader);
    assert_eq!(
        [before.are_used, after.are_used],
        [[true, true, true, false], [true, false, false, false]]
    );
    assert_ne!(before.digest, after.digest);
    assert!(matches!(
        leader.bench.0.task_query(&name(), &TaskQuery::AllCounts, TTL),
        TaskReply::AllCounts { forgotten: 1, .. }
    ));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// A voter that starts from a snapshot has to decide as those that never stopped.
    #[test]
    fn the_indexes_of_version_3_follow_from_the_tasks(
        steps in prop::collection::vec((0..16_u8, 0..6_u8, 0..6_u8), 0..150),
    ) {
        let mut leader = Leader::with(&[]);
        for (kind, a, b) in steps {
            let id_of = |n: u8| format!("{}-{n}", n % 2);
            let id = id_of(a);
            let batch = (b % 2).to_string();
            let schedule = schedule((b % 3).into(), u32::from(b / 5) * TTL);
            let task = leader.bench.0.tasks.queues.get(&name()).and_then(|queue| queue.find(&id));
            let fence = task.map_or(0, |task| task.fence);
            let logs = logs([stored(b), stored(a)]);
            let others = &[1, 2].map(|n| u64::from(a + n) % 3)[..usize::from(b % 3)];
            match kind {
                0 => drop(leader.submit(TaskSpec { body: stored(b), ..spec(&id, &[]) }, schedule)),
                1 => drop(leader.submit(spec(&id, &[&id_of(b)]), schedule)),
                2 | 3 => drop(leader.submit(spec(&id, &[&batch]), schedule)),
                4..=6 => drop(leader.ask((a % 3).into(), others)),
                7 | 8 => drop(leader.bench.act(&id, Finish(fence, stored(b)))),
                9 if b < 3 => drop(leader.bench.act(&id, Fail(fence, "e".into()))),
                9 => drop(leader.bench.act(&id, Renew(fence, TTL))),
                10 => drop(leader.bench.act(&id, Release(fence))),
                11 => drop(leader.bench.act(&id, Cancel)),
                12 => drop(leader.bench.act(&id, Retry)),
                13 => drop(leader.bench.request(0, TaskOp::Log { id, fence, logs })),
                14 if a == 0 => drop(leader.bench.request(0, TaskOp::Clear)),
                _ => leader.pass(if a == 0 { RETENTION / 2 } else { TTL / 2 }),
            }
            let table = &leader.bench.0;
            let copy = Table::decode(&table.freeze().encode()).unwrap();
            prop_assert_eq!(format!("{copy:?}"), format!("{table:?}"));
            for queue in table.tasks.queues.values() {
                for task in queue.held() {
                    let batches = task.details.after_batches.iter();
                    let members = queue.numbered(batches.flat_map(|name| queue.members(name)));
                    let mut earlier = members.filter(|member| member.number < task.number);
                    prop_assert!(earlier.all(|member| member.state() == Done));
                }
            }
        }
    }
}
