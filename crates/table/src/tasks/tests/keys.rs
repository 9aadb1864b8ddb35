//! Tasks that share a key. Each step goes on from a snapshot, which also checks the indexes.

use super::*;
use crate::protocol::attachments::ContentChunk;
use crate::protocol::options::KEY;
use crate::protocol::tasks::TaskAction::{GiveUp, NeedsInput};

fn keyed(id: &str, key: &str, priority: i32) -> Submission {
    let mut spec = spec(id, &[]);
    spec.options.set(KEY, &key);
    Submission::new(spec, Schedule { delay: Duration::ZERO, priority })
}

/// The key of each task is the first letter of its id.
fn with_tasks(ids: &[&str]) -> Bench {
    let mut bench = Bench::of_version_6();
    bench.apply(Duration::ZERO, vec![Command::Contents(ContentChunk::default())]);
    bench.request(0, TaskOp::Submit(ids.iter().map(|id| keyed(id, &id[..1], 0)).collect()));
    bench
}

impl Bench {
    fn ready_ids(&mut self) -> Vec<String> {
        self.reload();
        let Some(queue) = self.0.tasks.queue(&name()) else { return Vec::new() };
        let ready = queue.numbered(queue.ready.keys().map(|key| key.number));
        ready.map(|task| task.spec.id.clone()).collect()
    }

    fn key_holder_of(&self, id: &str) -> Option<String> {
        let query = TaskQuery::TaskInFull { id: id.into() };
        let TaskReply::Tasks(tasks) = self.0.task_query(&name(), &query, Duration::ZERO) else {
            panic!("no tasks");
        };
        tasks[0].key_holder().map(String::from)
    }
}

#[test]
fn the_oldest_task_of_a_key_goes_next_whatever_its_priority_and_also_after_a_failure() {
    let mut bench = with_tasks(&["a1", "a2", "b1"]);
    bench.request(0, TaskOp::Submit(vec![keyed("a3", "a", 9)]));
    assert_eq!(bench.ready_ids(), ["a1", "b1"]);
    assert_eq!(bench.key_holder_of("a3").as_deref(), Some("a1"));
    assert_eq!(bench.key_holder_of("a1"), None);

    let (_, fence) = bench.take(1).unwrap();
    bench.act("a1", Fail(fence, "once".into()));
    assert_eq!(bench.ready_ids(), ["b1"], "it keeps its key during its backoff");

    bench.pass(TTL);
    let (_, fence) = bench.take(2).unwrap();
    bench.act("a1", GiveUp(fence, "for good".into()));
    assert_eq!(bench.ready_ids(), ["a2", "b1"]);
}

#[test]
fn retried_tasks_wait_for_a_holder_that_has_asked_and_then_go_in_their_order() {
    let mut bench = with_tasks(&["a1", "a2", "a3", "a4"]);
    for id in ["a1", "a2"] {
        let (_, fence) = bench.take(1).unwrap();
        bench.act(id, GiveUp(fence, "no".into()));
    }
    let (_, fence) = bench.take(1).unwrap();
    bench.act("a3", NeedsInput(fence, "May I?".into()));

    bench.act("a2", Retry);
    bench.act("a1", Retry);
    assert!(bench.ready_ids().is_empty());
    assert_eq!(bench.key_holder_of("a1").as_deref(), Some("a3"));

    bench.act("a3", Cancel);
    for id in ["a1", "a2", "a4"] {
        assert_eq!(bench.ready_ids(), [id]);
        bench.finish_next("q");
    }
}

#[test]
fn a_cancelled_task_keeps_its_key_until_its_attempt_has_ended() {
    let ends: [fn(&mut Bench, u64); 4] = [
        |bench, fence| drop(bench.act("a1", Finish(fence, "late".into()))),
        |bench, _| drop(bench.request(1, TaskOp::GiveBack)),
        |bench, _| drop(bench.request(0, TaskOp::WorkerEnded { worker: 0 })),
        |bench, _| bench.pass(TTL),
    ];
    for end in ends {
        let mut bench = with_tasks(&["a1", "a2"]);
        let (_, fence) = bench.take(1).unwrap();
        bench.act("a1", Cancel);
        bench.request(0, TaskOp::Clear);
        assert_eq!(bench.act("a1", Renew(fence, TTL)), Outcome::Lost);
        assert!(bench.ready_ids().is_empty());

        end(&mut bench, fence);
        assert_eq!(bench.ready_ids(), ["a2"]);
        assert_eq!(bench.states(), [Cancelled, Waiting]);
    }
}

#[test]
fn a_task_that_is_retried_while_it_stops_does_not_run_beside_itself() {
    let mut bench = with_tasks(&["a1", "a2"]);
    bench.take(1);
    for action in [Cancel, Retry, Cancel, Retry] {
        bench.act("a1", action);
        assert!(bench.ready_ids().is_empty());
    }
    bench.pass(TTL);
    assert_eq!(bench.ready_ids(), ["a1"]);
}

#[test]
fn a_new_group_keeps_the_order_and_the_holder() {
    let mut bench = with_tasks(&["a1", "a2", "a3"]);
    let (_, fence) = bench.take(1).unwrap();
    bench.act("a1", GiveUp(fence, "no".into()));
    let (_, fence) = bench.take(1).unwrap();
    bench.act("a2", Release(fence));
    bench.act("a1", Retry);

    let mut next = Bench(Table::default());
    for command in bench.0.export_commands(None, 1) {
        next.apply(Duration::ZERO, vec![command]);
    }
    assert_eq!(next.ready_ids(), ["a2"]);
}

proptest! {
    #[test]
    fn no_two_attempts_of_a_key_overlap_and_no_key_is_stuck(
        steps in prop::collection::vec((0..11_u8, 0..6_u64), 0..150),
    ) {
        let mut bench = with_tasks(&[]);
        let key_of = |id: &str| id.parse::<u64>().unwrap() % 2;
        // The attempts that their workers believe to be running, with the ends of their leases.
        let mut running: Vec<(String, u64, Duration)> = Vec::new();
        let mut now = Duration::ZERO;

        for (nonce, (kind, number)) in (1..).zip(steps) {
            let id = number.to_string();
            let attempt = running.iter().position(|(other, ..)| *other == id);
            match (kind, attempt) {
                (0 | 1, _) => {
                    let task = keyed(&id, &key_of(&id).to_string(), number as i32);
                    bench.request(0, TaskOp::Submit(vec![task]));
                }
                (2 | 3, _) => {
                    let Some((id, fence)) = bench.take(nonce) else { continue };
                    prop_assert!(running.iter().all(|(other, ..)| key_of(other) != key_of(&id)));
                    running.push((id, fence, now + TTL));
                }
                (4..=6, Some(position)) => {
                    let (_, fence, _) = running.remove(position);
                    let ends =
                        [Finish(fence, "r".into()), GiveUp(fence, "e".into()), Release(fence)];
                    bench.act(&id, ends[usize::from(kind) - 4].clone());
                }
                (7, _) => drop(bench.act(&id, Cancel)),
                (8, _) => drop(bench.act(&id, Retry)),
                (9, _) if number == 0 => drop(bench.request(0, TaskOp::Clear)),
                _ => {
                    bench.pass(TTL / 4);
                    now += TTL / 4;
                    running.retain(|(.., until)| *until > now);
                }
            }
            bench.reload();
        }

        for _ in 0..6 {
            bench.pass(HOUR);
            bench.pass(HOUR);
            if !bench.ready_ids().is_empty() {
                bench.finish_next("q");
            }
        }
        prop_assert!(bench.0.tasks.counts(&name()).is_empty());
    }
}
