//! The samples of tasks and reserved paths for `vectors.rs`.

use std::time::Duration;

use super::vectors::{Samples, batch, holder, name};
use crate::leaders::table::Table;
use crate::protocol::attempts::{Pause, Schedule, Taking, WorkerRow};
use crate::protocol::tasks::{
    Draft, Look, Order, Payload, Seen, TaskAction, TaskOutcome, TaskState, Verb,
};
use crate::protocol::{
    Action, Answer, Batch, Command, Outcome, Query, Request, Rpc, TraceContext, encode,
};

const TTL: Duration = Duration::from_secs(30);

/// They leave a task in each state.
fn orders() -> Vec<Order> {
    let draft = |id: &str, after: &[&str]| Draft {
        id: id.into(),
        body: Payload::Bytes(vec![1]),
        after: after.iter().map(ToString::to_string).collect(),
        max_attempts: 2,
        limit: 2 * TTL,
        trace: (id == "a").then(|| TraceContext::sampled([7; 24]).into()),
    };
    let act = |id: &str, action| Verb::Act(id.into(), action);
    let drafts = ["a", "b", "c", "d"].map(|id| draft(id, &[])).into_iter();
    let verbs = [
        Verb::Clear,
        Verb::Add(drafts.chain([draft("e", &["d"])]).collect()),
        Verb::Take(TTL),
        act("a", TaskAction::Finish(1, Payload::File("f".into()))),
        Verb::Take(TTL),
        act("b", TaskAction::Fail(2, "why".into())),
        Verb::Take(TTL),
        Verb::GiveBack,
        act("c", TaskAction::Release(3)),
        Verb::Take(TTL),
        act("c", TaskAction::Renew(4, TTL)),
        act("c", TaskAction::Retry),
        act("d", TaskAction::Cancel),
        Verb::Paths(vec!["q/src".into()], Action::Take(TTL)),
        Verb::DoneFor(TTL),
        Verb::Reopen,
    ];
    verbs.map(|verb| Order { name: name("q"), holder: holder(), verb }).into()
}

/// What version 3 adds.
pub(super) fn of_version_3() -> [(&'static str, Samples); 4] {
    let draft = |id: &str, after: &[&str]| Draft {
        id: id.into(),
        body: Payload::File(format!("tasks/q/body-{0}-5000-{0}", "07".repeat(32))),
        after: after.iter().map(ToString::to_string).collect(),
        max_attempts: 2,
        limit: 2 * TTL,
        trace: None,
    };
    let later = Schedule { priority: -2, delay: TTL };
    let taking = Taking {
        ttl: TTL,
        worker: 5,
        wait: TTL,
        until_empty: true,
        others: vec![6],
        is_failing: true,
    };
    let logs = Box::new([(0, "out".into()), (9, Payload::File("f".into()))]);
    let verbs = [
        Verb::Submit(vec![(draft("a-1", &[]), Schedule::default()), (draft("b", &["a"]), later)]),
        Verb::TakeAs(taking),
        Verb::Log("a-1".into(), 1, logs.clone()),
        Verb::Act("a-1".into(), TaskAction::Fail(1, "why".into())),
    ];
    let orders =
        verbs.map(|verb| Command::Order(Order { name: name("q"), holder: holder(), verb }));
    let commands = [&[Command::WallClock(1_800_000_000_000)], &orders[..]].concat();
    let mut table = Table::default();
    table.is_open = true;
    let mut outcomes = table.apply(Batch { after: 0, elapsed: TTL, commands: commands.clone() });
    let pause = Pause { failures: 3, left: TTL };
    outcomes.push(Outcome::Task(TaskOutcome::Paused(pause, Default::default())));
    let looks = [
        ("all_counts", Look::AllCounts),
        ("tasks_in_full", Look::TasksInFull(None, 1, false)),
        ("task_in_full", Look::TaskInFull("a-1".into())),
        (
            "compare",
            Look::Compare(
                ["a-1", "b", "c"]
                    .into_iter()
                    .zip(7..)
                    .map(|(id, n)| (id.into(), [n; 16]))
                    .collect(),
            ),
        ),
        ("in_use", Look::InUse(vec![[7; 16], [8; 16]])),
    ];
    let query = |look| encode(&Request::Leader("eu".into(), Query::Look(name("q"), look)));
    let mut requests: Vec<_> = looks.clone().map(|(at, look)| (at, query(look))).collect();
    requests.push(("workers", query(Look::Workers)));
    requests.push(("live_log", encode(&Request::LiveLog(name("q"), 1, [2, 3]))));
    let seen = |look| encode(&Answer::Seen(table.look(&name("q"), &look, Duration::ZERO)));
    let mut answers: Vec<_> = looks.map(|(at, look)| (at, seen(look))).collect();
    let (queue, agent, tasks) = ("q".into(), "w".into(), vec!["a".into()]);
    let worker =
        WorkerRow { queue, node: [1; 32], agent, key: 5, tasks, failures: 3, pause: Some(TTL) };
    answers.extend([
        ("workers", encode(&Answer::Seen(Seen::Workers(vec![worker])))),
        ("live_log", encode(&Answer::LiveLog(logs))),
        ("of_orders_3", encode(&Answer::Outcomes(outcomes.into_iter().map(Some).collect()))),
    ]);
    let entries = vec![("orders_3", encode(&batch(commands)))];
    let tables = vec![("history", table.freeze().encode())];
    [("request", requests), ("answer", answers), ("entry", entries), ("table", tables)]
}

pub(super) fn all() -> [(&'static str, Samples); 4] {
    let mut table = Table::default();
    table.is_open = true;
    let commands: Vec<_> = orders().into_iter().map(Command::Order).collect();
    let mut outcomes = table.apply(Batch { after: 0, elapsed: TTL, commands: commands.clone() });
    let part = table.tasks_of("eu").remove(0);
    let others = [
        TaskOutcome::Empty(Default::default()),
        TaskOutcome::Unknown("a".into()),
        TaskOutcome::State(TaskState::Done),
        TaskOutcome::Blocked("a".into()),
    ];
    outcomes.truncate(3);
    outcomes.extend(others.map(Outcome::Task).into_iter().chain([Outcome::Outdated]));
    let query = |query| encode(&Request::Leader("eu".into(), query));
    let look = |look| query(Query::Look(name("q"), look));
    let seen = |at, look| encode(&Answer::Seen(table.look(&name(at), &look, Duration::ZERO)));
    let requests = vec![
        ("orders", query(Query::Orders(orders().split_off(15)))),
        ("look_counts", look(Look::Counts)),
        ("look_wait", look(Look::Wait { until_empty: true })),
        ("look_queues", look(Look::Queues)),
        ("look_tasks", look(Look::Tasks(Some(TaskState::Held), 2))),
        ("look_task", look(Look::Task("a".into()))),
        ("look_sample", look(Look::Sample)),
        ("found_with", encode(&Request::Voter(8, Box::new(Rpc::FoundWith(part.clone()))))),
    ];
    let answers = vec![
        ("of_orders", encode(&Answer::Outcomes(outcomes.into_iter().map(Some).collect()))),
        ("counts", seen("q", Look::Counts)),
        ("queues", seen("", Look::Queues)),
        ("tasks", seen("q", Look::Task("a".into()))),
    ];
    let moving = vec![Command::Upgrade, Command::Tasks(part), Command::Moved("eu".into())];
    let entries = vec![("orders", encode(&batch(commands))), ("tasks", encode(&batch(moving)))];
    let tables = vec![("tasks", table.freeze().encode())];
    [("request", requests), ("answer", answers), ("entry", entries), ("table", tables)]
}
