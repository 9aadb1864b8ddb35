//! The last result of a key, tasks by their keys, and trees that are cancelled or forgotten.

use super::*;
use crate::protocol::keys::{EndKeys, KeyCursor, KeyQuery, Keys, LastResult, SkipReason};
use crate::protocol::merge::{Merge, MergeItem, MergeTerms};
use crate::protocol::options::{KEY, PARENT};
use crate::protocol::subtasks::{Parent, SubtaskWait};
use crate::protocol::tasks::TaskAction::{AwaitSubtasks, GiveUp};

fn of_version_8() -> Bench {
    let mut bench = Bench::of_version_6();
    bench.apply(Duration::ZERO, vec![Command::WallClock { unix_ms: START_MS }]);
    set_version_8(&mut bench, true);
    bench
}

fn set_version_8(bench: &mut Bench, is_on: bool) {
    bench.apply(Duration::ZERO, vec![Command::Version8 { is_on }]);
    bench.reload();
}

fn queue_named(text: &str) -> Name {
    Name { text: text.into(), ..name() }
}

fn command(queue: &str, nonce: u64, op: TaskOp) -> Command {
    let holder = Holder { node: [1; 32], agent: String::new(), nonce };
    Command::TaskRequest(TaskRequest { name: queue_named(queue), holder, op })
}

fn keyed(id: &str, key: &str) -> Submission {
    let mut spec = spec(id, &[]);
    spec.options.set(KEY, &key);
    Submission::new(spec, Schedule::default())
}

fn add(bench: &mut Bench, id: &str, key: &str) -> Outcome {
    bench.request(0, TaskOp::Submit(vec![keyed(id, key)]))
}

/// The next task of `queue`, for a new holder.
fn take(bench: &mut Bench, queue: &str) -> Option<Task> {
    let take = command(queue, bench.0.batches, TaskOp::Take { ttl: TTL });
    let Outcome::Task(TaskOutcome::Taken(task)) = bench.apply(Duration::ZERO, vec![take]).remove(0)
    else {
        return None;
    };
    bench.0.tasks.queue(&queue_named(queue))?.find(&task.spec.id).map(Arc::unwrap_or_clone)
}

fn act(bench: &mut Bench, queue: &str, task: &Task, action: TaskAction) -> Outcome {
    bench.request_in(1, queue, TaskOp::Act { id: task.spec.id.clone(), action })
}

fn finish(bench: &mut Bench, queue: &str, task: &Task) {
    assert_eq!(act(bench, queue, task, Finish(task.fence, "r".into())), Outcome::Applied);
}

/// The id of the task with the last result, `none` or `gone`.
fn previous(bench: &mut Bench, task: &Task) -> String {
    match bench.request(0, TaskOp::Previous { id: task.spec.id.clone(), fence: task.fence }) {
        Outcome::Task(TaskOutcome::Previous(LastResult::Of { id, .. })) => id,
        Outcome::Task(TaskOutcome::Previous(LastResult::None)) => "none".into(),
        Outcome::Task(TaskOutcome::Previous(LastResult::Gone)) => "gone".into(),
        other => format!("{other:?}"),
    }
}

/// Adds and finishes a task that reads the last result of the key `k`, and returns that.
fn turn(bench: &mut Bench, id: &str) -> String {
    add(bench, id, "k");
    let task = take(bench, "q").unwrap();
    let last = previous(bench, &task);
    bench.reload();
    finish(bench, "q", &task);
    bench.reload();
    last
}

/// Lets a running task of `from` wait for new subtasks in `queue`.
fn split(bench: &mut Bench, (from, task): (&str, &Task), queue: &str, ids: &[String]) {
    let parent = Parent {
        queue: from.into(),
        id: task.spec.id.clone(),
        added_ms: task.details.added_ms,
        fence: task.fence,
        depth: task.spec.depth() + 1,
    };
    let subtasks = ids.iter().map(|id| {
        let mut spec = spec(id, &[]);
        spec.options.set(PARENT, &parent);
        Submission::new(spec, Schedule::default())
    });
    bench.request_in(1, queue, TaskOp::Submit(subtasks.collect()));
    act(bench, from, task, AwaitSubtasks(task.fence, SubtaskWait::new(1, &[])));
}

/// The turn `a` of the key `k` waits for a subtask, whose own subtask runs. Returns that one.
fn with_running_tool() -> (Bench, Task) {
    let mut bench = of_version_8();
    add(&mut bench, "a", "k");
    for (from, queue) in [("q", "agents"), ("agents", "tools")] {
        let task = take(&mut bench, from).unwrap();
        split(&mut bench, (from, &task), queue, &["sub".into()]);
    }
    let tool = take(&mut bench, "tools").unwrap();
    (bench, tool)
}

fn forget(bench: &mut Bench, id: &str) -> Outcome {
    bench.request(0, TaskOp::Forget { ids: vec![id.into()], only_own: false })
}

/// Returns the count of each step.
fn end_keys(bench: &mut Bench, keys: &Keys, forgets: bool) -> Vec<u64> {
    let mut counts = Vec::new();
    let mut before = None;
    loop {
        let op = TaskOp::EndKeys(Box::new(EndKeys { keys: keys.clone(), forgets, before }));
        let Outcome::Task(TaskOutcome::KeysEnded { count, next }) = bench.request(0, op) else {
            panic!("no outcome for keys");
        };
        counts.push(count);
        before = next;
        if before.is_none() {
            return counts;
        }
    }
}

/// The ids of the tasks of all queues, after a snapshot.
fn all_ids(bench: &mut Bench) -> Vec<String> {
    bench.reload();
    bench.0.tasks_of("").flat_map(|part| part.tasks).map(|task| task.spec.id).collect()
}

fn ready(bench: &mut Bench) -> u64 {
    bench.reload();
    bench.0.tasks.counts(&name()).ready
}

fn outlast_retention(bench: &mut Bench) {
    bench.pass(2 * RETENTION);
    bench.pass(Duration::ZERO);
}

#[test]
fn each_start_gets_the_result_that_was_done_last_whatever_its_number() {
    let mut bench = of_version_8();
    assert_eq!(turn(&mut bench, "a"), "none");
    add(&mut bench, "b", "k");
    let first = take(&mut bench, "q").unwrap();
    assert_eq!(previous(&mut bench, &first), "a");
    act(&mut bench, "q", &first, Release(first.fence));

    let query = TaskQuery::TaskInFull { id: "b".into() };
    let TaskReply::Tasks(seen) = bench.0.task_query(&name(), &query, Duration::ZERO) else {
        panic!("no tasks");
    };
    assert_eq!(seen[0].details.progress, None, "it does not look throttled");

    let second = take(&mut bench, "q").unwrap();
    assert_eq!([&first, &second].map(|task| previous(&mut bench, task)), ["Lost", "a"]);
    act(&mut bench, "q", &second, GiveUp(second.fence, "no".into()));
    assert_eq!(turn(&mut bench, "c"), "a");

    bench.act("b", Retry);
    let retried = take(&mut bench, "q").unwrap();
    assert_eq!(previous(&mut bench, &retried), "c");
    finish(&mut bench, "q", &retried);
    assert_eq!(turn(&mut bench, "d"), "b");
}

#[test]
fn only_the_last_result_of_a_key_that_was_read_outlasts_clearing_and_the_retention() {
    let ends: [fn(&mut Bench); 2] =
        [outlast_retention, |bench| drop(bench.request(0, TaskOp::ClearEnded { only_own: false }))];
    for end in ends {
        let mut bench = of_version_8();
        add(&mut bench, "unread", "other");
        bench.finish_next("q");
        turn(&mut bench, "a");
        end(&mut bench);
        assert_eq!(all_ids(&mut bench), ["a"]);

        // A task of a conversation replaces the last result even if it does not read it.
        add(&mut bench, "b", "k");
        bench.finish_next("q");
        end(&mut bench);
        assert_eq!(all_ids(&mut bench), ["b"]);
        assert_eq!(bench.0.next_expiry().filter(Duration::is_zero), None);
        assert_eq!(turn(&mut bench, "c"), "b");
    }
}

#[test]
fn the_budget_evicts_no_last_result_and_refuses_new_tasks_instead() {
    let mut bench = of_version_8();
    bench.apply(Duration::ZERO, vec![Command::Budget(Size::MIN_BUDGET)]);
    turn(&mut bench, "a");
    for n in 0..700 {
        bench.submit(&format!("plain{n}"), &[], Duration::ZERO);
        bench.finish_next("q");
    }
    assert!(bench.0.tasks.queue(&name()).unwrap().find("plain0").is_none());
    assert_eq!(turn(&mut bench, "b"), "a");

    let mut conversations = 1;
    while add(&mut bench, &format!("t{conversations}"), &format!("k{conversations}"))
        != Outcome::Full
    {
        let task = take(&mut bench, "q").unwrap();
        previous(&mut bench, &task);
        finish(&mut bench, "q", &task);
        conversations += 1;
    }
    assert_eq!(conversations, 100);
    assert!(!bench.0.tasks.exceeds_budget());

    end_keys(&mut bench, &Keys::exact("k1"), true);
    assert_eq!(turn(&mut bench, "c"), "b");
}

#[test]
fn an_older_result_never_passes_for_a_forgotten_one() {
    for was_read in [true, false] {
        let mut bench = of_version_8();
        for id in ["a", "b"] {
            if was_read {
                turn(&mut bench, id);
            } else {
                add(&mut bench, id, "k");
                bench.finish_next("q");
            }
        }

        forget(&mut bench, "b");
        assert_eq!(turn(&mut bench, "c"), "gone");
        assert_eq!(turn(&mut bench, "d"), "c");
        end_keys(&mut bench, &Keys::exact("k"), true);
        assert_eq!(turn(&mut bench, "e"), "none");
    }
}

#[test]
fn a_conversation_outlasts_a_backup_a_merge_and_a_return_to_version_7() {
    let mut bench = of_version_8();
    turn(&mut bench, "a");
    outlast_retention(&mut bench);

    set_version_8(&mut bench, false);
    bench.pass(HOUR);
    assert_eq!(forget(&mut bench, "a"), Outcome::Outdated);
    set_version_8(&mut bench, true);
    outlast_retention(&mut bench);

    let mut backup = Table::default();
    backup.open_with(Vec::new(), bench.0.tasks_of(""), Vec::new(), Vec::new());
    let mut restored = Bench(Table::default());
    restored.apply(Duration::ZERO, backup.successor_commands(None, 1, 7).collect());
    restored.apply(Duration::ZERO, vec![Command::Begin { random: 9 << 40 }]);
    set_version_8(&mut restored, true);
    outlast_retention(&mut restored);
    assert_eq!(turn(&mut restored, "b"), "a");

    let later = restored.0.tasks_of("").flat_map(|part| part.tasks).last().unwrap();
    let events = restored.0.tasks.queues[&name()].tasks.events(later.number);
    let terms = MergeTerms { last_fence: 0, adds_unfinished: false, shared_until_ms: 0 };
    let items = vec![MergeItem::Task { task: Box::new(later), events, seen: 0 }];
    bench.request(0, TaskOp::MergeCopy(Box::new(Merge { items, terms })));
    outlast_retention(&mut bench);
    assert_eq!(all_ids(&mut bench), ["b"]);
}

#[test]
fn a_key_is_held_until_the_descendants_of_its_cancelled_or_forgotten_task_have_stopped() {
    let ends: [fn(&mut Bench, &Task); 4] = [
        |bench, tool| drop(act(bench, "tools", tool, Fail(tool.fence, "stopped".into()))),
        |bench, tool| {
            let nonce = tool.holder.as_ref().unwrap().nonce;
            bench.apply(Duration::ZERO, vec![command("tools", nonce, TaskOp::GiveBack)]);
        },
        |bench, _| drop(bench.request_in(1, "tools", TaskOp::WorkerEnded { worker: 0 })),
        |bench, _| {
            let due = bench.0.next_expiry().unwrap();
            assert!(due <= TTL);
            bench.pass(due);
        },
    ];
    let cancel = TaskOp::Act { id: "a".into(), action: Cancel };
    let forget = TaskOp::Forget { ids: vec!["a".into()], only_own: false };

    for (end, stop) in ends.iter().flat_map(|end| [(end, &cancel), (end, &forget)]) {
        let (mut bench, tool) = with_running_tool();
        add(&mut bench, "b", "k");

        // The cancellation reaches the subtasks only at the end of its batch.
        let ops = [stop.clone(), TaskOp::Take { ttl: TTL }];
        let outcomes = bench.apply(Duration::ZERO, ops.map(|op| command("q", 7, op)).into());
        assert!(matches!(outcomes[1], Outcome::Task(TaskOutcome::Empty(_))), "{outcomes:?}");

        assert_ne!(act(&mut bench, "tools", &tool, Renew(tool.fence, TTL)), Outcome::Applied);
        let by_another = TaskOp::Act { id: "sub".into(), action: Release(tool.fence) };
        bench.request_in(2, "tools", by_another);
        assert_eq!(ready(&mut bench), 0);

        end(&mut bench, &tool);
        assert_eq!(ready(&mut bench), 1);
    }
}

#[test]
fn a_stopping_subtask_holds_up_the_next_task_but_not_its_own_root_or_a_table_of_version_7() {
    let (mut bench, _) = with_running_tool();
    add(&mut bench, "b", "k");
    bench.request_in(1, "agents", TaskOp::Act { id: "sub".into(), action: Cancel });
    bench.finish_next("q");
    assert_eq!(ready(&mut bench), 0);

    set_version_8(&mut bench, false);
    assert_eq!(ready(&mut bench), 1);
}

#[test]
fn a_running_task_is_forgotten_at_once_and_holds_its_key_until_it_has_stopped() {
    let mut bench = of_version_8();
    add(&mut bench, "a", "acme/1");
    let task = take(&mut bench, "q").unwrap();
    assert_eq!(end_keys(&mut bench, &Keys::prefix("acme/"), true), [1]);
    assert!(all_ids(&mut bench).is_empty());
    assert!(!format!("{:?}", bench.0).contains("acme"));

    add(&mut bench, "b", "acme/1");
    assert_eq!(ready(&mut bench), 0);
    act(&mut bench, "q", &task, Release(task.fence));
    assert_eq!(ready(&mut bench), 1);
}

#[test]
fn forgetting_says_what_it_skips_and_removes_a_large_tree_in_steps() {
    let (mut bench, tool) = with_running_tool();
    let leaves = Vec::from_iter((0..=FORGOTTEN_AT_ONCE).map(|n| format!("leaf{n}")));
    split(&mut bench, ("tools", &tool), "leaves", &leaves);

    let ids = vec!["a".into(), "typo".into()];
    let outcome = bench.request_in(2, "q", TaskOp::Forget { ids: ids.clone(), only_own: true });
    let Outcome::Task(TaskOutcome::Forgotten(forgotten)) = outcome else { panic!("{outcome:?}") };
    let skipped = [("a".into(), SkipReason::NotOwn), ("typo".into(), SkipReason::Unknown)];
    assert_eq!((forgotten.count, forgotten.skipped), (0, skipped.into()));

    bench.request_in(2, "q", TaskOp::Forget { ids, only_own: false });
    assert!(bench.0.tasks.is_cascading() && !all_ids(&mut bench).is_empty());
    let mut returned = Bench(bench.0.clone());
    set_version_8(&mut returned, false);
    assert!(all_ids(&mut returned).is_empty());

    while bench.0.tasks.is_cascading() {
        bench.pass(Duration::ZERO);
    }
    assert!(all_ids(&mut bench).is_empty());
    assert_eq!(bench.0.next_expiry(), None);
}

#[test]
fn a_cleared_task_leaves_no_subtask_that_its_key_would_not_find() {
    let (mut bench, tool) = with_running_tool();
    finish(&mut bench, "tools", &tool);
    bench.finish_next("agents");
    bench.finish_next("q");

    bench.request(0, TaskOp::ClearEnded { only_own: false });
    assert!(all_ids(&mut bench).is_empty());
}

#[test]
fn a_prefix_is_listed_cancelled_and_forgotten_in_steps_that_pass_no_other_key() {
    let many = FORGOTTEN_AT_ONCE + 1;
    let mut tasks = vec![keyed("before", "acme"), keyed("after", "acme0")];
    tasks.push(keyed("last", &format!("acme/{}", char::MAX)));
    tasks.extend((0..many).map(|n| keyed(&format!("t{n}"), &format!("acme/{}", n % 2))));
    let mut bench = of_version_8();
    bench.request(0, TaskOp::Submit(tasks));

    let list = |bench: &Bench, keys: &Keys, state| {
        let mut found = Vec::new();
        let mut after = None;
        loop {
            let query = KeyQuery { keys: keys.clone(), state, only_questions: false, after };
            let query = TaskQuery::OfKeys(Box::new(query));
            let TaskReply::OfKeys(page) = bench.0.task_query(&name(), &query, Duration::ZERO)
            else {
                panic!("no page");
            };
            for task in page.found {
                found.push(KeyCursor { key: task.spec.key().unwrap(), number: task.number });
            }
            after = page.next;
            if after.is_none() {
                return found;
            }
        }
    };
    let tenant = Keys::prefix("acme/");
    let all = list(&bench, &tenant, None);
    assert!(all.len() == many + 1 && all.is_sorted_by(|a, b| a < b));
    assert_eq!(list(&bench, &Keys::exact("acme"), None).len(), 1);
    assert_eq!(list(&bench, &tenant, Some(Cancelled)), []);

    let steps = [FORGOTTEN_AT_ONCE as u64, 2];
    assert_eq!(end_keys(&mut bench, &tenant, false), steps);
    assert_eq!(list(&bench, &tenant, Some(Cancelled)), all);
    assert_eq!(end_keys(&mut bench, &tenant, true), steps);
    assert_eq!(all_ids(&mut bench), ["before", "after"]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_task_begins_beside_an_attempt_of_an_earlier_one_and_the_key_is_never_stuck(
        steps in prop::collection::vec((0..12_u8, 0..8_usize), 0..80),
    ) {
        let mut bench = of_version_8();
        // The attempts that their workers believe to be running, with the ends of their leases.
        let mut running: Vec<(&str, Task, Duration)> = Vec::new();
        let mut now = Duration::ZERO;

        for (step, (kind, choice)) in steps.into_iter().enumerate() {
            match kind {
                0 | 1 => drop(add(&mut bench, &format!("t{step}"), "k")),
                2..=4 => {
                    let queue = if kind == 4 { "tools" } else { "q" };
                    let Some(task) = take(&mut bench, queue) else { continue };
                    if queue == "q" {
                        prop_assert!(task.details.history.len() > 1 || running.is_empty());
                        prop_assert_ne!(previous(&mut bench, &task), "gone");
                    }
                    running.push((queue, task, now + TTL));
                }
                5..=7 if !running.is_empty() => {
                    let (queue, task, _) = running.remove(choice % running.len());
                    if kind == 5 {
                        act(&mut bench, queue, &task, Finish(task.fence, "r".into()));
                    } else {
                        split(&mut bench, (queue, &task), "tools", &[format!("s{step}")]);
                    }
                }
                8 | 9 => drop(end_keys(&mut bench, &Keys::exact("k"), kind == 9)),
                10 => drop(bench.request(0, TaskOp::ClearEnded { only_own: false })),
                _ => {
                    bench.pass(TTL / 4);
                    now += TTL / 4;
                    running.retain(|(.., until)| *until > now);
                }
            }
            bench.reload();
        }

        end_keys(&mut bench, &Keys::exact("k"), true);
        bench.pass(TTL);
        prop_assert_eq!(turn(&mut bench, "last"), "none");
    }
}
