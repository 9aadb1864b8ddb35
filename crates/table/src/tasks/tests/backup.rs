//! A table answers the same after a backup and a restore, whichever commands it has had.
//! docs/reference/backups.md lists the exceptions.

use proptest::test_runner::RngSeed;

use super::*;
use crate::protocol::attempts::{Author, FinishAndTake, Tail};
use crate::protocol::changes::Exclusion;
use crate::protocol::merge::{Merge, MergeItem, MergeTerms};
use crate::protocol::progress::{Checkpoint, Reply, RetryLater};
use crate::protocol::quotas::BudgetChange;
use crate::protocol::renewals::{LeaseGroup, Renewals};
use crate::protocol::results::{LogTime, ResultCursor, ResultQuery};
use crate::protocol::throttle::{Rate, Throttle, ThrottleChange};
use crate::protocol::{Action, encode};

const NOW_MS: u64 = 1_800_000_000_000;
/// The kinds of [`task_op`], and those of [`command`].
const TASK_KINDS: u8 = 34;
const KINDS: u8 = TASK_KINDS + 16;

fn ids() -> Vec<String> {
    (0..6).map(|number| format!("t-{number}")).collect()
}

/// A request about the task `id`, which is `task` if it exists. `n` varies it.
fn task_op(kind: u8, id: String, task: Option<&Task>, by: Author, n: u32) -> TaskOp {
    let fence = task.map_or(0, |task| task.fence);
    let act = |action| TaskOp::Act { id: id.clone(), action };
    let take = TakeRequest { ttl: TTL, worker: n.into(), ..TakeRequest::default() };
    let signature = Box::<crate::protocol::signatures::Signature>::default();
    let finish =
        TaskOp::Finish { id: id.clone(), fence, result: "r".into(), signature: signature.clone() };
    let schedule = Schedule { priority: n as i32 % 2, delay: TTL * (n / 5) };
    let rate = Rate::new(n + 1, 100 * TTL).burst(3);
    match kind {
        0..3 => TaskOp::Add(vec![spec(&id, &[])]),
        3 => TaskOp::Submit(vec![Submission::new(spec(&id, &[&ids()[n as usize]]), schedule)]),
        4 => TaskOp::Submit(vec![Submission::new(spec("sum", &["t"]), schedule)]),
        5 | 6 => TaskOp::Take { ttl: TTL },
        7 | 8 => TaskOp::TakeAs(take),
        9 => TaskOp::Prefetch(take),
        10 => TaskOp::Confirm { id, fence, ttl: TTL },
        11 => TaskOp::GiveBack,
        12 => finish,
        13 => FinishAndTake::of(finish, take, n > 2),
        14 => act(Finish(fence, "r".into())),
        15 => act(Fail(fence, "e".into())),
        16 => act(Release(fence)),
        17 => act(Renew(fence, 2 * TTL)),
        18 => act(Cancel),
        19 => act(Retry),
        20 => act(TaskAction::RetryLater(fence, RetryLater::after(TTL).hold_queue())),
        21 => act(TaskAction::GiveUp(fence, "e".into())),
        22 => act(TaskAction::NeedsInput(fence, "why?".into())),
        23 => {
            let reply = Reply {
                number: 1,
                fence,
                question: "why?".into(),
                text: "so".into(),
                by,
                signature,
            };
            TaskOp::Reply { id, reply: reply.into() }
        }
        24 => TaskOp::Checkpoint {
            id,
            checkpoint: Checkpoint { state: "c".into(), by, fence, signature }.into(),
        },
        25 => TaskOp::Log {
            id,
            fence,
            logs: [0, 1].map(|start| Tail { start, bytes: "o".into() }).into(),
        },
        26 => TaskOp::Throttle(Throttle::default().concurrency(n)),
        27 => {
            TaskOp::ChangeThrottle(ThrottleChange { rate: Some(Some(rate)), ..Default::default() })
        }
        28 => TaskOp::LiftHold,
        29 => TaskOp::Withdraw { ids: vec![id], forgets: n > 2 },
        30 => TaskOp::WorkerEnded { worker: n.into() },
        31 if n < 3 => TaskOp::Clear,
        31 => TaskOp::ClearOwn,
        _ => merge_op(kind == 32, task.filter(|it| it.state() != Held)),
    }
}

/// Merges a task like `model`, from a backup of version 3 or from a copy.
fn merge_op(is_backup: bool, model: Option<&Task>) -> TaskOp {
    let copy = model.map(|it| Task { spec: spec("merged", &[]), ..it.clone() });
    if is_backup {
        return TaskOp::Merge(Vec::from_iter(copy));
    }
    let item =
        copy.map(|it| MergeItem::Task { task: it.into(), events: Events::default(), seen: 0 });
    TaskOp::MergeCopy(Merge { items: Vec::from_iter(item), terms: MergeTerms::default() }.into())
}

/// The commands that fill a new table are not among these, because the restore itself uses them.
fn command(table: &Table, kind: u8, which: usize, n: u32) -> Command {
    let id = ids().remove(which);
    let task = table.tasks.queue(&name()).and_then(|queue| queue.find(&id));
    let node = [1 + u8::from(n == 5); 32];
    let holder = Holder { node, agent: String::new(), nonce: which as u64 };
    let request = |name, op| Command::TaskRequest(TaskRequest { name, holder: holder.clone(), op });
    let claim = Name { text: id.clone(), ..name() };
    let Some(kind) = kind.checked_sub(TASK_KINDS) else {
        return request(name(), task_op(kind, id, task.as_deref(), Author::of(&holder), n));
    };
    match kind {
        0 | 1 => Command::Claim { name: claim, holder, action: Action::Take(TTL) },
        2 => Command::Claim {
            name: claim,
            holder,
            action: [Action::Done, Action::Release, Action::Renew(TTL)][n as usize % 3],
        },
        3 => request(claim, TaskOp::DoneFor(9 * TTL)),
        4 => request(claim, TaskOp::Reopen),
        5 => request(claim, TaskOp::Revoke { fence: n.into(), signature: Vec::new() }),
        6 => request(
            claim,
            TaskOp::Paths { paths: vec![format!("{id}/a")], action: Action::Take(TTL) },
        ),
        7 => {
            let group = LeaseGroup::new((n > 2).then(|| "q".into()), 2 * TTL, &(1..9).collect());
            Command::Renew(Renewals { node, region: String::new(), groups: vec![group] })
        }
        8 => Command::Budget(Size { tasks: (40 + n).into(), ..Size::DEFAULT_BUDGET }),
        9 => Command::ChangeBudget {
            change: BudgetChange { bytes: Some(1 << (20 + n)), tasks: None },
            unix_ms: NOW_MS,
        },
        10 => Command::Exclude(
            (n < 3).then_some(([2; 32], Exclusion::Reversible)).into_iter().collect(),
        ),
        11 => Command::Begin { random: table.batches << 32 },
        12 => Command::Appoint { region: "eu".into(), voter: 1, node },
        13 => Command::Moved { region: "eu".into() },
        14 => Command::Upgrade,
        _ => Command::Tick,
    }
}

fn queries() -> Vec<TaskQuery> {
    let results = |after| TaskQuery::Results(ResultQuery { batch: None, after }.into());
    let mut all = vec![
        TaskQuery::Counts,
        TaskQuery::AllCounts,
        TaskQuery::Wait { until_empty: true },
        TaskQuery::Queues,
        TaskQuery::Tasks { state: None, after: 0 },
        TaskQuery::TasksInFull { state: None, after: 0, with_history: true },
        TaskQuery::Sample,
        TaskQuery::SampleInFull,
        TaskQuery::Compare(ids().into_iter().map(|id| (id, [0; 16])).collect()),
        TaskQuery::InUse(vec![[0; 16]]),
        TaskQuery::Search { search: Box::default(), limit: 9 },
        TaskQuery::Failures,
        TaskQuery::LastHour,
        results(ResultCursor::Added { number: 0, added_ms: 0 }),
        results(ResultCursor::Finished { time: LogTime::default(), number: 0 }),
        TaskQuery::Obstacles { after: String::new() },
        TaskQuery::Questions { after: 0 },
        TaskQuery::InOrder(ids()),
        TaskQuery::Settings { after: None },
        TaskQuery::Export { after: 0 },
    ];
    for id in ids() {
        all.push(TaskQuery::Attempt { id: id.clone(), fence: 0, state: Waiting });
        all.extend([TaskQuery::Task { id: id.clone() }, TaskQuery::TaskInFull { id }]);
    }
    all
}

/// The answers to all queries but the exceptions: the journal (`ChangesBy`, and the time of the
/// last clear), positions in the log (`Finished`, cursors, the changes of claims), the ids of
/// events (`TaskEvents`, `DoneEvents`), and the workers, which no table has.
fn answers(table: &Table) -> Vec<String> {
    let group = Name { text: String::new(), ..name() };
    let mut all = vec![format!("{:?}", table.list(&group, None, Duration::ZERO))];
    for node in [[1; 32], [2; 32]] {
        all.push(format!("{:?}", (table.quota_of(&node), table.tasks.quotas(Some(node)))));
    }
    for query in queries() {
        let of = if matches!(query, TaskQuery::Queues) { group.clone() } else { name() };
        let mut reply = table.task_query(&of, &query, Duration::ZERO);
        match &mut reply {
            TaskReply::Settings(page) => page.iter_mut().for_each(|it| it.cleared_ms = 0),
            TaskReply::Results(page) => {
                for cursor in page.tasks.iter_mut().map(|it| &mut it.0).chain([&mut page.next]) {
                    if let ResultCursor::Finished { time, .. } = cursor {
                        time.nanos = 0;
                    }
                }
            }
            _ => {}
        }
        all.push(format!("{query:?}: {reply:?}"));
    }
    all
}

/// Reads `table` as a backup does, and starts a group from those bytes.
fn restored(table: &Table) -> Table {
    let backup =
        encode(&(table.leases_of(""), Vec::from_iter(table.tasks_of("")), table.settings_of("")));
    let (leases, parts, settings): (_, Vec<Part>, _) = postcard::from_bytes(&backup).unwrap();
    let mut opened = Table::default();
    opened.open_with(leases, parts.into_iter(), settings, table.tasks.forgotten_failures_in(""));

    // The new leader adds these with its first request.
    let mut commands = Vec::from_iter(opened.successor_commands(None, 1, 7));
    commands.push(Command::Begin { random: 9 << 40 });
    commands.push(Command::WallClock { unix_ms: table.unix_ms(Duration::ZERO).unwrap() });
    let mut new = Bench(Table::default());
    new.apply(Duration::ZERO, commands);
    new.0
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(88),
        ..ProptestConfig::with_cases(1_000)
    })]

    #[test]
    fn every_query_has_the_same_answer_after_a_backup_and_a_restore(
        steps in prop::collection::vec((0..KINDS, 0..6_usize, 0..6_u32, 0..40_u8), 0..200),
    ) {
        let mut bench = Bench::of_version_4();
        bench.apply(Duration::ZERO, vec![Command::WallClock { unix_ms: NOW_MS }]);
        for (kind, which, n, pause) in steps {
            let elapsed = match pause {
                0 => RETENTION / 2,
                1..4 => TTL / 3,
                _ => Duration::from_millis(1),
            };
            bench.apply(elapsed, vec![command(&bench.0, kind, which, n)]);
        }

        for (after, before) in answers(&restored(&bench.0)).into_iter().zip(answers(&bench.0)) {
            prop_assert_eq!(after, before);
        }
        let from_snapshot = Table::decode(&bench.0.freeze().encode()).unwrap();
        prop_assert_eq!(answers(&from_snapshot), answers(&bench.0));
    }
}
