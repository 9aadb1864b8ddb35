//! Several nodes at one table: exclusions, shares, and the list of their changes.

use super::*;
use crate::protocol::changes::{ChangePage, ChangesQuery, Exclusion, WorkKind};
use crate::protocol::kept::{KeepChunk, WorkQuery};
use crate::protocol::quotas::Use;
use crate::protocol::tasks::Payload;
use crate::protocol::{Action, ClaimState};

const GOOD: u8 = 1;
const BAD: u8 = 2;

fn of_version_3() -> Bench {
    let mut bench = Bench::with(Vec::new());
    bench.apply(Duration::ZERO, vec![Command::WallClock { unix_ms: 1_000_000 }]);
    bench
}

fn holder(node: u8, agent: &str) -> Holder {
    Holder { node: [node; 32], agent: agent.into(), nonce: 0 }
}

impl Bench {
    fn ask(&mut self, holder: Holder, name: &str, op: TaskOp) -> Outcome {
        let name = Name { region: String::new(), text: name.into() };
        let request = Command::TaskRequest(TaskRequest { name, holder, op });
        self.apply(Duration::ZERO, vec![request]).remove(0)
    }

    fn by(&mut self, node: u8, op: TaskOp) -> Outcome {
        self.ask(holder(node, ""), "q", op)
    }

    fn add(&mut self, node: u8, id: &str, after: &[&str]) -> Outcome {
        self.by(node, TaskOp::Submit(vec![Submission::new(spec(id, after), Schedule::default())]))
    }

    /// Takes the next task, and ends its attempt.
    fn work(&mut self, node: u8, end: impl Fn(u64) -> TaskAction) {
        if let Outcome::Task(TaskOutcome::Taken(task)) = self.by(node, TaskOp::Take { ttl: TTL }) {
            self.by(node, TaskOp::Act { id: task.spec.id, action: end(task.fence) });
        }
    }

    fn exclude(&mut self, nodes: &[(u8, Exclusion)]) {
        let nodes = nodes.iter().map(|(node, how)| ([*node; 32], *how)).collect();
        self.apply(Duration::ZERO, vec![Command::Exclude(nodes)]);
    }

    fn listed(&self) -> Vec<Task> {
        let query = TaskQuery::TasksInFull { state: None, after: 0, with_history: false };
        let TaskReply::Tasks(tasks) = self.0.task_query(&name(), &query, Duration::ZERO) else {
            unreachable!()
        };
        tasks
    }

    /// Each task that readers see, with a `!` if it has a result.
    fn shown(&self) -> String {
        let mark = |task: &Task| if task.result.is_some() { "!" } else { "" };
        let text = |task: &Task| format!("{}:{}{}", task.spec.id, task.state().name(), mark(task));
        Vec::from_iter(self.listed().iter().map(text)).join(" ")
    }
}

fn finish(fence: u64) -> TaskAction {
    Finish(fence, "r".into())
}

/// The bad node has done everything that a node can do to tasks.
fn damaged() -> Bench {
    let mut bench = of_version_3();
    for id in ["finished", "failed", "retried", "held", "cancelled"] {
        let once = TaskSpec { max_attempts: 1, ..spec(id, &[]) };
        bench.by(GOOD, TaskOp::Add(vec![once]));
    }
    bench.add(BAD, "own", &[]);
    bench.add(GOOD, "after-own", &["own"]);
    bench.add(GOOD, "after-finished", &["finished"]);
    bench.work(BAD, finish);
    bench.work(BAD, |fence| Fail(fence, "e".into()));
    bench.by(GOOD, TaskOp::Act { id: "retried".into(), action: Cancel });
    bench.work(BAD, |fence| Renew(fence, TTL));
    bench.by(BAD, TaskOp::Act { id: "retried".into(), action: Retry });
    bench.by(BAD, TaskOp::Act { id: "cancelled".into(), action: Cancel });
    bench
}

#[test]
fn a_freeze_undoes_what_a_node_did_to_tasks_and_its_end_brings_that_back() {
    let mut bench = damaged();
    let before = bench.shown();
    assert_eq!(
        before,
        "finished:done! failed:failed retried:waiting held:held cancelled:cancelled own:waiting \
         after-own:waiting after-finished:waiting"
    );
    for _ in 0..2 {
        bench.exclude(&[(BAD, Exclusion::Reversible)]);
        assert_eq!(
            bench.shown(),
            "finished:failed failed:waiting retried:cancelled held:waiting cancelled:waiting \
             after-own:failed after-finished:failed"
        );
        assert_eq!(bench.0.tasks.counts(&name()).total(), 7);
        assert_eq!(bench.add(BAD, "more", &[]), Outcome::Elsewhere);
        bench.exclude(&[]);
        assert_eq!(bench.shown(), before.replace("held:held", "held:waiting"));
        assert_eq!(bench.task("finished").error, "");
    }
    bench.exclude(&[(BAD, Exclusion::Final)]);
    assert!(bench.0.tasks.queues[&name()].find("own").is_none());
}

#[test]
fn a_denial_keeps_the_listed_results_and_done_tasks_and_ends_claims() {
    let mut bench = of_version_3();
    let raise = vec![Command::Begin { random: 1 << 20 }, Command::Version8 { is_on: true }];
    bench.apply(Duration::ZERO, raise);
    bench.add(GOOD, "honest", &[]);
    bench.work(BAD, finish);
    bench.add(BAD, "added", &[]);
    bench.work(GOOD, finish);
    bench.add(GOOD, "stolen", &[]);
    bench.add(BAD, "unfinished", &[]);
    let claim = |node, text: &str, action| Command::Claim {
        name: Name { region: String::new(), text: text.into() },
        holder: holder(node, ""),
        action,
    };
    let take_both = |node| Vec::from(["held", "done"].map(|it| claim(node, it, Action::Take(TTL))));
    bench.apply(Duration::ZERO, take_both(BAD));
    bench.apply(Duration::ZERO, vec![claim(BAD, "done", Action::Done)]);
    let taken = bench.apply(Duration::ZERO, take_both(GOOD));
    assert!(matches!(taken[..], [Outcome::Taken(_), Outcome::Taken(_)]), "{taken:?}");

    let page = bench.0.tasks.finished_work("", &WorkQuery::first([BAD; 32]));
    assert_eq!((page.hashes.len(), page.next.is_none()), (2, true));
    bench.work(BAD, finish);

    // The list may come after the exclusion, and a freeze takes it back.
    let withheld = "honest:failed stolen:failed";
    let kept = "honest:done! added:done! stolen:failed";
    for (list, expected) in [(None, withheld), (Some([1; 32]), kept), (None, withheld)] {
        let chunk = KeepChunk { node: [BAD; 32], list, hashes: page.hashes.clone(), is_last: true };
        bench.apply(Duration::ZERO, vec![Command::Keep(chunk.into())]);
        bench.exclude(&[(BAD, Exclusion::Reversible)]);
        assert_eq!(bench.shown(), expected);
    }
    let taken = bench.apply(Duration::ZERO, take_both(GOOD));
    assert!(matches!(taken[..], [Outcome::Granted { .. }, Outcome::Granted { .. }]), "{taken:?}");
}

#[test]
fn a_table_that_drops_its_keep_lists_only_hides_the_tasks_of_their_nodes() {
    let mut bench = of_version_3();
    let chunk =
        KeepChunk { node: [BAD; 32], list: Some([1; 32]), hashes: Vec::new(), is_last: true };
    let raise = vec![Command::Begin { random: 1 << 20 }, Command::Version8 { is_on: true }];
    bench.apply(Duration::ZERO, raise);
    bench.apply(Duration::ZERO, vec![Command::Keep(chunk.into())]);
    bench.exclude(&[(BAD, Exclusion::Final)]);

    bench.apply(Duration::ZERO, vec![Command::Version8 { is_on: false }]);
    assert_eq!(bench.0.tasks.exclusion_of(&[BAD; 32]), Some(Exclusion::Reversible));
}

#[test]
fn a_denial_finds_the_results_of_a_long_queue_in_pages() {
    let mut bench = of_version_3();
    for number in 0..2_100 {
        bench.add(GOOD, &number.to_string(), &[]);
        bench.work(BAD, finish);
    }

    let first = bench.0.tasks.finished_work("", &WorkQuery::first([BAD; 32]));
    let second = bench.0.tasks.finished_work("", first.next.as_ref().unwrap());
    assert!(second.next.is_none());
    let all = std::collections::BTreeSet::from_iter(first.hashes.iter().chain(&second.hashes));
    assert_eq!(all.len(), 2_100);
}

#[test]
fn what_others_do_during_a_freeze_stays() {
    let mut bench = damaged();
    bench.exclude(&[(BAD, Exclusion::Reversible)]);
    bench.by(GOOD, TaskOp::Act { id: "finished".into(), action: Retry });
    bench.by(GOOD, TaskOp::Add(vec![TaskSpec { body: "good".into(), ..spec("own", &[]) }]));
    (0..6).for_each(|_| bench.work(GOOD, |fence| Finish(fence, "good".into())));
    bench.exclude(&[]);
    for id in ["finished", "failed", "cancelled", "own", "after-finished"] {
        assert_eq!((bench.task(id).state(), &bench.task(id).result), (Done, &Some("good".into())));
    }
}

#[test]
fn a_freeze_revives_no_old_task_and_hidden_ones_keep_their_room_for_seven_days() {
    let mut bench = damaged();
    bench.pass(RETENTION / 3);
    bench.exclude(&[(BAD, Exclusion::Reversible)]);
    assert_eq!(["failed", "cancelled"].map(|id| bench.task(id).state()), [Failed, Cancelled]);
    assert!(bench.task("own").is_hidden() && !bench.task("own").counts_as_finished());
    bench.pass(RETENTION);
    assert!(bench.0.tasks.queues[&name()].find("own").is_none());
}

#[test]
fn a_sweep_goes_on_with_later_batches_and_in_a_recovered_group() {
    let mut bench = of_version_3();
    let many = (0..FORGOTTEN_AT_ONCE + 9).map(|n| spec(&n.to_string(), &[]));
    bench.by(BAD, TaskOp::Add(many.collect()));
    bench.exclude(&[(BAD, Exclusion::Reversible)]);
    assert!(bench.0.tasks.is_sweeping());
    bench.pass(Duration::ZERO);
    assert!(!bench.0.tasks.is_sweeping() && bench.0.queues().next().is_none());
    let mut recovered = Bench(Table::default());
    recovered.apply(Duration::ZERO, bench.0.export_commands(None, 1).collect());
    assert!(recovered.0.tasks.exclusions.is_stale && recovered.take(1).is_none());
    recovered.exclude(&[]);
    recovered.pass(Duration::ZERO);
    assert_eq!(recovered.0.tasks.counts(&name()).ready, FORGOTTEN_AT_ONCE as u64 + 9);
}

#[test]
fn a_claim_that_a_frozen_node_has_reopened_is_done_again_and_its_changes_are_listed() {
    let mut bench = damaged();
    let claim = |node, action| Command::Claim { name: name(), holder: holder(node, ""), action };
    bench.apply(TTL / 2, vec![claim(GOOD, Action::Take(TTL)), claim(GOOD, Action::Done)]);
    bench.by(BAD, TaskOp::Reopen);
    let state = |bench: &Bench| bench.0.leases_of("").first().map(|lease| lease.state);
    bench.exclude(&[(BAD, Exclusion::Reversible)]);
    assert_eq!(state(&bench), Some(ClaimState::Done));
    bench.exclude(&[]);
    assert_eq!(state(&bench), None);
    bench.apply(Duration::ZERO, vec![claim(BAD, Action::Take(TTL))]);
    bench.by(BAD, TaskOp::Clear);
    let since = |since_ms| {
        let query =
            TaskQuery::ChangesBy(ChangesQuery { node: [BAD; 32], since_ms, before: None }.into());
        let TaskReply::Changes(ChangePage { changes, has_gap: false }) =
            bench.0.task_query(&name(), &query, TTL)
        else {
            unreachable!()
        };
        BTreeSet::from_iter(changes.into_iter().map(|change| change.kind))
    };
    assert_eq!(since(1_000_001), [WorkKind::Cleared, WorkKind::Held, WorkKind::Reopened].into());
    let earlier = [WorkKind::Added, WorkKind::Taken, WorkKind::Cancelled, WorkKind::Retried];
    assert_eq!(&since(0) - &since(1_000_001), earlier.into());
}

#[test]
fn an_agent_ends_only_its_own_attempts_and_learns_if_another_result_was_kept() {
    let mut bench = of_version_3();
    bench.add(GOOD, "a", &[]);
    bench.ask(holder(GOOD, "reviewer"), "q", TaskOp::Take { ttl: TTL });
    let mut act =
        |agent, action| bench.ask(holder(GOOD, agent), "q", TaskOp::Act { id: "a".into(), action });
    for action in [finish(1), Fail(1, "e".into()), Release(1), Renew(1, TTL)] {
        assert_eq!(act("coder", action), Outcome::Lost);
    }
    assert_eq!(act("", finish(1)), Outcome::Applied);
    assert_eq!(act("reviewer", finish(1)), Outcome::Applied);
    assert_eq!(act("reviewer", Finish(1, "other".into())), Outcome::Lost);
}

#[test]
fn one_node_leaves_queues_and_bytes_for_the_others_and_displaces_only_its_own_results() {
    let mut bench = of_version_3();
    let add = |bench: &mut Bench, node, queue: &str, id: usize, bytes: usize| {
        let task = TaskSpec { body: vec![0; bytes].into(), ..spec(&id.to_string(), &[]) };
        bench.ask(holder(node, ""), queue, TaskOp::Add(vec![task])) != Outcome::Full
    };
    let queues = (0..).take_while(|n| add(&mut bench, BAD, &format!("q{n}"), 0, 0)).count();
    assert_eq!(queues, MAX_QUEUES);
    assert!(add(&mut bench, GOOD, "q", 0, 0));

    let mut bench = of_version_3();
    let large = 4 << 20;
    bench.add(GOOD, "old", &[]);
    bench.by(GOOD, TaskOp::Act { id: "old".into(), action: Cancel });
    let mut next = 0..;
    for _ in 0..3 {
        let ids =
            Vec::from_iter(next.by_ref().take_while(|n| add(&mut bench, BAD, "q", *n, large)));
        assert_eq!(ids.len(), 15);
        ids.iter()
            .for_each(|id| drop(bench.by(BAD, TaskOp::Act { id: id.to_string(), action: Cancel })));
    }
    assert!(bench.0.tasks.queues[&name()].find("0").is_none());
    assert_eq!(bench.task("old").state(), Cancelled);
    let retry = |id: usize| bench.by(BAD, TaskOp::Act { id: id.to_string(), action: Retry });
    assert_eq!((0..48).map(retry).filter(|it| *it == Outcome::Applied).count(), 15);
    assert!(add(&mut bench, GOOD, "q", 99, large));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn no_task_of_an_excluded_node_is_shown_or_taken_and_a_snapshot_has_all_state(
        steps in prop::collection::vec((0..14_u8, 1..4_u8, 0..5_u8, 0..5_u8), 0..90),
    ) {
        let mut bench = of_version_3();
        for (kind, node, a, b) in steps {
            let [id, other] = [a, b].map(|number| format!("t-{number}"));
            let fence = bench.0.tasks.queue(&name()).and_then(|it| it.find(&id)).map(|it| it.fence);
            match kind {
                0 => drop(bench.add(node, &id, &[])),
                1 => drop(bench.add(node, &id, &[&other])),
                2 => drop(bench.add(node, &format!("sum{a}"), &["t"])),
                3 => drop(bench.by(node, TaskOp::Take { ttl: TTL })),
                4 | 5 => bench.work(node, finish),
                6 => bench.work(node, |fence| Fail(fence, "e".into())),
                7 => drop(bench.by(node, TaskOp::Act { id, action: Release(fence.unwrap_or(0)) })),
                8 => drop(bench.by(node, TaskOp::Act { id, action: Cancel })),
                9 => drop(bench.by(node, TaskOp::Act { id, action: Retry })),
                10 => bench.exclude(&[(node, Exclusion::Reversible), (a, Exclusion::Reversible)]),
                11 if a == 0 => bench.exclude(&[(node, Exclusion::Final)]),
                11 | 12 => bench.exclude(&[]),
                _ => bench.pass(TTL / 2),
            }
            let copy = Table::decode(&bench.0.freeze().encode()).unwrap();
            prop_assert_eq!(format!("{copy:?}"), format!("{:?}", bench.0));
            let listed = bench.listed();
            let excluded = &bench.0.tasks.exclusions.nodes;
            prop_assert_eq!(listed.len() as u64, bench.0.tasks.counts(&name()).total());
            for task in bench.0.tasks.queues.values().flat_map(|queue| queue.tasks.values()) {
                let is_excluded = excluded.contains_key(&task.author().unwrap());
                prop_assert_eq!(task.is_hidden(), is_excluded);
                prop_assert!(task.state().is_finished() || !is_excluded);
            }
            for task in listed.iter().filter(|task| matches!(task.state(), Held | Done)) {
                prop_assert!(!excluded.contains_key(&task.holder.as_ref().unwrap().node));
                prop_assert_eq!(task.result.is_some(), task.state() == Done);
            }
        }
    }
}

#[test]
fn the_quota_of_a_queue_is_full_exactly_when_tasks_are_refused() {
    let mut bench = of_version_3();
    let mut ids = 0..;
    for (node, queue) in [(BAD, "a"), (GOOD, "b"), (GOOD, "c")] {
        let quotas = |bench: &Bench| bench.0.tasks.quotas(Some([node; 32]));
        let mut add = |bench: &mut Bench| {
            let body = Payload::Bytes(vec![0; 1 << 20]);
            let spec = TaskSpec { body, ..spec(&ids.next().unwrap().to_string(), &[]) };
            bench.ask(
                holder(node, ""),
                queue,
                TaskOp::Submit(vec![Submission::new(spec, Schedule::default())]),
            )
        };
        while add(&mut bench) != Outcome::Full {}
        let Use { used, limit } = quotas(&bench).tasks;
        match queue {
            // The second queue of a node lowers the limit of its first one.
            "c" => assert!(used > limit && quotas(&bench).fullest_queue == "b"),
            _ => assert!(used <= limit && limit - used < 11 << 17, "{used} of {limit}"),
        }
        assert_eq!(quotas(&bench).fullest_author, Some([node; 32]));
    }
    assert_eq!(
        bench.0.tasks.quotas(Some([GOOD; 32])).queues,
        Use { used: 2, limit: MAX_QUEUES as u64 }
    );
    assert_eq!(bench.0.tasks.quotas(Some([9; 32])).tasks.used, 0);
    assert!(bench.0.tasks.quotas(None).tasks.used > 0);
    bench.ask(holder(BAD, ""), "a", TaskOp::Act { id: "0".into(), action: Cancel });
    let finished = [Some([BAD; 32]), None, Some([GOOD; 32])].map(|it| bench.0.tasks.quotas(it));
    assert_eq!(finished.map(|quotas| quotas.finished.used > 1 << 20), [true, true, false]);
}
