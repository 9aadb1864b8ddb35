//! Postponements, questions, checkpoints, withdrawals and dead workers.

use super::*;
use crate::protocol::attempts::{Author, TakeRequest};
use crate::protocol::progress::{Checkpoint, MAX_POSTPONEMENTS, Reply, RetryLater};

fn bench_with(specs: Vec<TaskSpec>) -> Bench {
    let mut bench = Bench::of_version_4();
    bench.apply(Duration::ZERO, vec![Command::WallClock { unix_ms: 1_000_000 }]);
    let submit = |spec| Submission::new(spec, Schedule::default());
    bench.request(0, TaskOp::Submit(specs.into_iter().map(submit).collect()));
    bench
}

fn by() -> Author {
    Author { node: [1; 32], agent: String::new() }
}

#[test]
fn a_postponement_costs_no_attempt_up_to_its_bound() {
    let mut bench = bench_with(vec![TaskSpec { max_attempts: 1, ..spec("a", &[]) }]);
    for _ in 0..=MAX_POSTPONEMENTS {
        let (_, fence) = bench.take(1).unwrap();
        let later = TaskAction::RetryLater(fence, RetryLater::after(TTL));
        assert_eq!(
            [(); 2].map(|()| bench.act("a", later.clone())),
            [const { Outcome::Applied }; 2]
        );
        assert_eq!(bench.take(1), None);
        bench.pass(TTL);
    }
    assert!(bench.states() == [Failed] && bench.task("a").error.contains("postponed"));
}

#[test]
fn giving_up_fails_the_task_and_its_dependents_at_once() {
    let mut bench = bench_with(vec![spec("a", &[]), spec("b", &["a"])]);
    bench.take(1);
    bench.act("a", TaskAction::GiveUp(1, "hopeless".into()));
    assert_eq!((bench.states(), &bench.task("a").error[..]), (vec![Failed; 2], "hopeless"));
}

#[test]
fn a_question_waits_without_a_limit_and_the_next_attempt_has_checkpoint_and_reply() {
    let mut bench = bench_with(vec![spec("a", &[])]);
    let save = |state: &str| {
        let checkpoint =
            Checkpoint { state: state.into(), by: by(), fence: 1, signature: Box::default() };
        TaskOp::Checkpoint { id: "a".into(), checkpoint: checkpoint.into() }
    };
    let reply = |question: &str, text: &str| {
        let (question, text, signature) = (question.into(), text.into(), Box::default());
        let reply = Reply { number: 1, fence: 1, question, text, by: by(), signature };
        TaskOp::Reply { id: "a".into(), reply: reply.into() }
    };
    bench.take(1);
    bench.request(0, save("plan"));
    bench.act("a", TaskAction::NeedsInput(1, "Deploy?".into()));
    bench.pass(2 * RETENTION);
    bench.0 = Table::decode(&bench.0.freeze().encode()).unwrap();
    assert_eq!((bench.take(1), bench.request_in(2, "q", save("foreign"))), (None, Outcome::Lost));
    let replies = [("Other?", "yes"), ("Deploy?", "yes"), ("Deploy?", "yes"), ("Deploy?", "no")];
    let accepted =
        replies.map(|(asked, text)| bench.request(0, reply(asked, text)) == Outcome::Applied);
    assert_eq!(accepted, [false, true, true, false]);
    assert_eq!((bench.take(1), bench.task("a").attempts), (Some(("a".into(), 2)), 1));
    assert_eq!(bench.request(0, save("late")), Outcome::Lost);
    let progress = bench.task("a").details.progress.clone().unwrap();
    assert_eq!((progress.checkpoint.unwrap().state, progress.replies.len()), ("plan".into(), 1));
}

#[test]
fn only_the_author_withdraws_a_task() {
    let mut bench = bench_with(vec![spec("a", &[]), spec("b", &[]), spec("c", &[])]);
    let withdraw = |id: &str, forgets| TaskOp::Withdraw { ids: vec![id.into()], forgets };
    bench.request_in(2, "q", withdraw("a", true));
    bench.request(0, withdraw("b", false));
    bench.request(0, withdraw("c", true));
    assert_eq!(bench.states(), [Waiting, Cancelled]);
}

#[test]
fn the_tasks_of_a_dead_worker_run_at_once_and_alone_only_after_their_second_loss() {
    let mut bench = bench_with(vec![spec("a", &[]), spec("b", &[])]);
    let take_two = |bench: &mut Bench, worker| {
        let take = TakeRequest { ttl: TTL, worker, wait: TTL, ..TakeRequest::default() };
        [0, 1].map(|slot| {
            let outcome = bench.request(2 * worker + slot, TaskOp::TakeAs(take.clone()));
            matches!(outcome, Outcome::Task(TaskOutcome::Taken(_)))
        })
    };
    for worker in [1, 2] {
        assert_eq!(take_two(&mut bench, worker), [true; 2]);
        bench.request_in(2, "q", TaskOp::WorkerEnded { worker });
        assert_eq!(bench.states(), [Held; 2], "another node cannot report it");
        bench.request(0, TaskOp::WorkerEnded { worker });
    }
    bench.pass(TTL);
    assert_eq!(take_two(&mut bench, 3), [true, false]);
}

#[test]
fn a_merge_adopts_a_question_once_unless_an_attempt_has_begun_since() {
    use crate::protocol::merge::MergeOutcome::{Known, Merged, Unmerged};
    use crate::protocol::merge::{Merge, MergeItem};

    let mut group = bench_with(vec![spec("a", &[])]);
    let [mut copy, mut gone_on] = [(); 2].map(|()| Bench(group.0.clone()));
    copy.take(1);
    copy.act("a", TaskAction::NeedsInput(1, "Deploy?".into()));
    let merge = |into: &mut Bench, expected| {
        let items = vec![MergeItem::Progress(Task::clone(&copy.task("a")).into())];
        let outcome =
            into.request(0, TaskOp::MergeCopy(Merge { items, ..Merge::default() }.into()));
        assert_eq!(outcome, Outcome::Task(TaskOutcome::Merged(vec![expected])));
    };

    // Its attempt has the same fence, as after a disk has gone back in time.
    gone_on.pass(TTL);
    gone_on.take(1);
    merge(&mut gone_on, Unmerged);

    merge(&mut group, Merged);
    assert_eq!(group.take(1), None);
    let reply = Reply {
        number: 1,
        fence: 1,
        question: "Deploy?".into(),
        text: "no".into(),
        by: by(),
        signature: Box::default(),
    };
    assert_eq!(
        group.request(0, TaskOp::Reply { id: "a".into(), reply: reply.into() }),
        Outcome::Applied
    );
    merge(&mut group, Known);
    assert!(group.take(1).is_some());
}

#[test]
fn declining_can_be_repeated_and_has_a_bound() {
    let mut bench = bench_with(vec![TaskSpec { max_attempts: 1, ..spec("a", &[]) }]);
    for _ in 0..=64 {
        let (_, fence) = bench.take(1).unwrap();
        for _ in 0..2 {
            let action = TaskAction::Decline(fence, "e".repeat(1_024));
            assert_eq!(bench.act("a", action), Outcome::Applied);
        }
        bench.pass(Duration::from_secs(300));
    }
    assert_eq!(bench.states(), [Failed]);
}

#[test]
fn the_cause_of_a_crash_becomes_the_error_of_the_task() {
    let mut bench = bench_with(vec![spec("a", &[])]);
    bench.request(1, TaskOp::TakeAs(TakeRequest { ttl: TTL, worker: 7, ..TakeRequest::default() }));
    bench.request(0, TaskOp::WorkerCrashed { worker: 7, cause: "SIGSEGV".into() });
    assert_eq!(bench.task("a").error, "the process of the worker has ended: SIGSEGV");
}
