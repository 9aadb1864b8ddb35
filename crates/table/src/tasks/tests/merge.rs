//! Two copies of a table diverge at random, and one is merged into the other.

use std::collections::BTreeSet;

use super::*;
use crate::protocol::merge::{EventRow, Merge, MergeItem, MergeTerms};
use crate::protocol::{Action, ClaimState};

/// Ids and names are few, so that both sides often use the same.
const NAMES: u64 = 4;

/// A copy, and what was done to it since the copies parted. An adding of a task is told by a
/// number in its time limit, which a merge does not look at.
struct Side {
    bench: Bench,
    mark: u32,
    added: u32,
    cleared: BTreeSet<u32>,
    retried: BTreeSet<u32>,
    /// The addings that have ended, and the claims that were done or reopened.
    ended: BTreeSet<u32>,
    done: BTreeSet<String>,
    reopened: BTreeSet<String>,
}

fn adding(task: &Task) -> u32 {
    task.spec.limit.subsec_nanos()
}

fn tasks_in(table: &Table) -> Vec<Task> {
    table.tasks_of("").flat_map(|part| part.tasks).collect()
}

fn done_in(table: &Table) -> BTreeSet<String> {
    let done = table.leases_of("").into_iter().filter(|lease| lease.state == ClaimState::Done);
    done.map(|lease| lease.name.text).collect()
}

impl Side {
    fn new(table: Table, mark: u32) -> Side {
        let mut bench = Bench(table);
        bench.apply(Duration::ZERO, vec![Command::Begin { random: u64::from(mark) << 40 }]);
        let (cleared, retried, ended, done, reopened) = Default::default();
        Side { bench, mark, added: 0, cleared, retried, ended, done, reopened }
    }

    fn has_added(&self, task: &Task) -> bool {
        adding(task) / 1_000 == self.mark
    }

    fn claim(&mut self, text: &str, op: Result<Action, TaskOp>) -> Outcome {
        let name = Name { region: String::new(), text: text.into() };
        let holder = Holder { node: [1; 32], agent: String::new(), nonce: self.mark.into() };
        let command = match op {
            Ok(action) => Command::Claim { name, holder, action },
            Err(op) => Command::TaskRequest(TaskRequest { name, holder, op }),
        };
        self.bench.apply(Duration::ZERO, vec![command]).remove(0)
    }

    fn step(&mut self, kind: u8, which: u64) {
        let id = which.to_string();
        let before = tasks_in(&self.bench.0);
        let task = before.iter().find(|task| task.spec.id == id);
        let fence = task.map_or(0, |task| task.fence);
        match kind {
            0..=2 => {
                self.added += 1;
                let limit = Duration::new(3_600, self.mark * 1_000 + self.added);
                let new = TaskSpec { limit, max_attempts: 1, ..spec(&id, &[]) };
                self.bench.request(0, TaskOp::Add(vec![new]));
            }
            3..=5 => drop(self.bench.take(which)),
            6..=8 => drop(self.bench.act(&id, Finish(fence, self.mark.to_string().into()))),
            9 => drop(self.bench.act(&id, Fail(fence, "e".into()))),
            10 => drop(self.bench.act(&id, Cancel)),
            11 | 12 => {
                let is_ended = |task: &&Task| matches!(task.state(), Failed | Cancelled);
                self.retried.extend(task.filter(is_ended).map(adding));
                self.bench.act(&id, Retry);
            }
            13 => {
                self.cleared
                    .extend(before.iter().filter(|it| it.state().is_finished()).map(adding));
                self.bench.request(0, TaskOp::Clear);
            }
            14 | 15 => {
                let is_held =
                    matches!(self.claim(&id, Ok(Action::Take(TTL))), Outcome::Granted { .. });
                if is_held && kind == 14 {
                    self.claim(&id, Ok(Action::Done));
                    self.done.insert(id);
                }
            }
            16 => {
                if self.claim(&id, Err(TaskOp::Reopen)) == Outcome::Applied {
                    self.reopened.insert(id);
                }
            }
            _ => self.bench.pass(Duration::from_millis(which)),
        }
        let was_open =
            |it: &Task| before.iter().any(|old| old.spec == it.spec && !old.state().is_finished());
        let after = tasks_in(&self.bench.0);
        self.ended
            .extend(after.iter().filter(|it| it.state().is_finished() && was_open(it)).map(adding));
    }
}

fn rows(table: &Table, query: &TaskQuery) -> Vec<EventRow> {
    let TaskReply::Events(rows) = table.task_query(&name(), query, Duration::ZERO) else {
        unreachable!()
    };
    rows
}

/// Sends what `Context::merge_table` sends, and returns the tasks that are left.
fn merge(into: &mut Bench, copy: &Table) -> Vec<Task> {
    let reopened = rows(&into.0, &TaskQuery::DoneEvents { names: copy.reopened_claims("") });
    let theirs = rows(&into.0, &TaskQuery::TaskEvents { after: 0 });
    let mut difference = copy.difference(&name());
    difference.compare(&theirs);
    let items = [
        copy.done_items(""),
        copy.reopened_items("", reopened),
        difference.cleared_items().collect(),
        difference.task_items().collect(),
    ]
    .concat();
    let terms = MergeTerms { last_fence: copy.last_fence(), ..MergeTerms::default() };
    let op = TaskOp::MergeCopy(Merge { items: items.clone(), terms }.into());
    let Outcome::Task(TaskOutcome::Merged(outcomes)) = into.request(0, op) else { unreachable!() };
    let left = items.into_iter().zip(outcomes).filter(|(_, outcome)| outcome.is_left());
    left.map(|(item, _)| match item {
        MergeItem::Task { task, .. } => *task,
        other => unreachable!("{other:?}"),
    })
    .collect()
}

/// The table with which a recovery from `table` begins.
fn recovered(table: &Table) -> Table {
    let mut new = Bench(Table::default());
    new.apply(Duration::ZERO, table.successor_commands(None, 1, 9 << 40).collect());
    new.0
}

fn check_tasks(winner: &Side, loser: &Side, merged: &[Task], left: &[Task]) {
    let [won, lost] = [winner, loser].map(|side| tasks_in(&side.bench.0));
    let find =
        |all: &[Task], task: &Task| all.iter().find(|it| adding(it) == adding(task)).cloned();
    for task in &won {
        let now = find(merged, task);
        let number = adding(task);
        let is_untouched = !winner.ended.contains(&number) && !winner.retried.contains(&number);
        if is_untouched && loser.cleared.contains(&number) {
            assert_eq!(now, None, "it was cleared");
        } else if winner.has_added(task) || task.state() == Done {
            assert_eq!(now.as_ref(), Some(task), "new work and results stay as they are");
        } else if task.state().is_finished() && !(is_untouched && loser.retried.contains(&number)) {
            assert!(now.unwrap().state().is_finished(), "finished work is not reopened");
        } else if winner.retried.contains(&number) && !loser.retried.contains(&number) {
            assert_eq!(now.unwrap().state(), task.state(), "it was retried");
        }
    }
    for task in &lost {
        let now = find(merged, task);
        let number = adding(task);
        let is_left = find(left, task).is_some();
        let same_id = won.iter().find(|it| it.spec.id == task.spec.id);
        let is_added_again = same_id.is_some_and(|it| winner.has_added(it));
        if winner.cleared.contains(&number) {
            assert!(now.is_none() && !is_left, "it was cleared");
        } else if task.state() == Done {
            let is_kept = now.is_some_and(|now| now.result == task.result);
            assert!(is_kept != is_left, "a result is merged or listed");
            let waits = find(&won, task).is_some_and(|it| !it.state().is_finished());
            assert!(is_kept || !(same_id.is_none() || waits && !winner.retried.contains(&number)));
        } else if !task.state().is_finished() && loser.has_added(task) {
            assert!(now.is_none() && (is_left || is_added_again), "new work is listed");
        } else if !task.state().is_finished() && loser.retried.contains(&number) {
            let has_ended_here = winner.ended.contains(&number);
            assert!(has_ended_here || !now.unwrap().state().is_finished(), "it was retried");
        }
    }
}

fn check_claims(winner: &Side, loser: &Side, merged: &BTreeSet<String>) {
    let [won, lost] = [winner, loser].map(|side| done_in(&side.bench.0));
    for name in (0..NAMES).map(|number| number.to_string()) {
        let expected = match (won.contains(&name), lost.contains(&name)) {
            (true, false) => winner.done.contains(&name) || !loser.reopened.contains(&name),
            (false, true) => !winner.reopened.contains(&name) || loser.reopened.contains(&name),
            (both, _) => both,
        };
        assert_eq!(merged.contains(&name), expected, "claim {name}");
    }
}

fn steps() -> impl Strategy<Value = Vec<(u8, u64)>> {
    prop::collection::vec((0..18_u8, 0..NAMES), 0..50)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn a_merge_reopens_nothing_skips_no_new_work_and_a_second_one_changes_nothing(
        (shared, won, lost) in (steps(), steps(), steps()),
        is_recovery: bool,
    ) {
        let mut base = Side::new(Bench::with(Vec::new()).0, 1);
        shared.into_iter().for_each(|(kind, which)| base.step(kind, which));
        let base = base.bench.0;
        let mut winner = Side::new(if is_recovery { recovered(&base) } else { base.clone() }, 2);
        let mut loser = Side::new(base, 3);
        won.into_iter().for_each(|(kind, which)| winner.step(kind, which));
        lost.into_iter().for_each(|(kind, which)| loser.step(kind, which));
        let copy = Table::decode(&loser.bench.0.freeze().encode()).unwrap();
        prop_assert_eq!(format!("{copy:?}"), format!("{:?}", loser.bench.0));

        let mut merged = Bench(winner.bench.0.clone());
        let left = merge(&mut merged, &copy);
        let tasks = tasks_in(&merged.0);
        let done = done_in(&merged.0);
        // Each batch advances the clock, also that of the merge.
        winner.bench.pass(Duration::ZERO);
        check_tasks(&winner, &loser, &tasks, &left);
        check_claims(&winner, &loser, &done);
        prop_assert!(merged.0.last_fence() >= copy.last_fence().max(winner.bench.0.last_fence()));


        let mut idle = Bench(merged.0.clone());
        idle.pass(Duration::ZERO);
        prop_assert_eq!(&merge(&mut merged, &copy), &left);
        prop_assert_eq!(tasks_in(&merged.0), tasks_in(&idle.0));
        prop_assert_eq!(merged.0.leases_of(""), idle.0.leases_of(""));

        // Nor does a further one undo what is cleared or reopened after the first.
        let mut later = Side::new(merged.0, 4);
        later.step(13, 0);
        (0..NAMES).for_each(|which| later.step(16, which));
        merge(&mut later.bench, &copy);
        let cleared = || tasks.iter().filter(|old| old.state().is_finished());
        let is_back = |it: &Task| cleared().any(|old| old.spec == it.spec);
        prop_assert!(!tasks_in(&later.bench.0).iter().any(is_back));
        prop_assert_eq!(done_in(&later.bench.0), BTreeSet::new());
    }
}

#[test]
fn a_merged_result_or_clear_releases_the_tasks_that_wait_for_it() {
    for is_cleared in [false, true] {
        let mut winner = Side::new(Bench::with(Vec::new()).0, 1).bench;
        winner.request(0, TaskOp::Add(vec![spec("a", &[]), spec("b", &["a"])]));
        let mut loser = Side::new(winner.0.clone(), 2).bench;
        loser.take(1);
        loser.act("a", Finish(1, "r".into()));
        if is_cleared {
            loser.request(0, TaskOp::Clear);
        }
        assert!(merge(&mut winner, &loser.0).is_empty());
        assert_eq!(winner.take(1), Some(("b".into(), 2)));
    }
}

#[test]
fn a_task_that_was_cancelled_and_cleared_releases_no_new_dependent() {
    let mut winner = Side::new(Bench::with(Vec::new()).0, 1).bench;
    winner.request(0, TaskOp::Add(vec![spec("a", &[])]));
    let mut loser = Side::new(winner.0.clone(), 2).bench;
    loser.act("a", Cancel);
    loser.request(0, TaskOp::Clear);
    winner.request(0, TaskOp::Add(vec![spec("b", &["a"])]));
    merge(&mut winner, &loser.0);
    assert_eq!((winner.take(1), winner.take(2)), (Some(("a".into(), 1)), None));
}

#[test]
fn a_merged_attempt_leaves_its_holder_the_task_that_it_has_here() {
    let [mut here, there] = [1, 2].map(|mark| {
        let mut bench = Side::new(Bench::of_version_4().0, mark).bench;
        bench.request(0, TaskOp::Add(vec![spec(&mark.to_string(), &[])]));
        bench.take(7).unwrap();
        bench
    });
    let held = here.take(7);

    let task = tasks_in(&there.0).remove(0).into();
    let items = vec![MergeItem::Task { task, events: Events::default(), seen: 0 }];
    let terms = MergeTerms { adds_unfinished: true, ..MergeTerms::default() };
    here.request(0, TaskOp::MergeCopy(Merge { items, terms }.into()));

    assert_eq!(here.states(), [Held, Waiting]);
    assert_eq!(here.0.tasks.check_indexes(), Ok(()));
    assert_eq!(here.take(7), held, "a repeated take gets the same task");
}

/// Merges the only task of `copy` as a backup does, which has no events.
fn merge_backup(into: &mut Bench, copy: &Bench) {
    let task = tasks_in(&copy.0).remove(0).into();
    let items = vec![MergeItem::Task { task, events: Events::default(), seen: 0 }];
    let terms = MergeTerms { adds_unfinished: true, ..MergeTerms::default() };
    into.request(0, TaskOp::MergeCopy(Merge { items, terms }.into()));
}

/// The backups of one task: at first, and after each step. `t` takes it, `f` fails it, `c` cancels
/// it, and `r` retries it.
fn backups_of(steps: &str) -> Vec<Bench> {
    let mut bench = Bench::of_version_4();
    bench.0.tasks.enable_version_7();
    bench.request(0, TaskOp::Add(vec![TaskSpec { max_attempts: 1, ..spec("a", &[]) }]));

    let mut backups = vec![Bench(bench.0.clone())];
    for step in steps.chars() {
        let fence = tasks_in(&bench.0)[0].fence;
        match step {
            't' => drop(bench.take(backups.len() as u64).unwrap()),
            'f' => drop(bench.act("a", Fail(fence, "e".into()))),
            'c' => drop(bench.act("a", Cancel)),
            _ => drop(bench.act("a", Retry)),
        }
        backups.push(Bench(bench.0.clone()));
    }
    backups
}

/// A group that has begun with `backup`, whose tasks have no events.
fn restored_from(backup: &Bench) -> Bench {
    let mut group = Bench(backup.0.clone());
    group.0.tasks.import_events(&name(), vec![(tasks_in(&backup.0)[0].number, Events::default())]);
    group
}

#[test]
fn the_newest_backup_decides_whether_a_task_has_ended_in_whatever_order_they_are_merged() {
    for steps in ["tfr", "tcr", "tfrc", "tcrc", "tfrt", "tfrtf", "tfrtc", "tfrtfr", "tcrtcrt"] {
        let backups = backups_of(steps);
        let newest = backups.len() - 1;

        for oldest in 0..=newest {
            for one in oldest..=newest {
                for another in oldest..=newest {
                    for position in 0..3 {
                        let mut order = vec![one, another];
                        order.insert(position, newest);
                        check_order(steps, &backups, oldest, &order);
                    }
                }
            }
        }
    }
}

/// The group begins with the backup `oldest`, or with a copy of the log, which has events.
fn check_order(steps: &str, backups: &[Bench], oldest: usize, order: &[usize]) {
    let has_ended = |bench: &Bench| bench.states()[0].is_finished();

    let from_log = Bench(backups[oldest].0.clone());
    for (source, mut group) in [("backup", restored_from(&backups[oldest])), ("log", from_log)] {
        for &number in order {
            merge_backup(&mut group, &backups[number]);
        }

        // A backup does not tell whether a waiting task was cancelled before or after the retry
        // that the group knows of. docs/reference/backups.md states that the retry stays.
        let keeps_retry =
            source == "log" && steps[..oldest].ends_with('r') && &steps[oldest..] == "c";
        let expected = has_ended(backups.last().unwrap()) && !keeps_retry;
        assert_eq!(has_ended(&group), expected, "{steps}: {source} {oldest}, then {order:?}");
        assert_eq!(group.0.tasks.check_indexes(), Ok(()));
    }
}

#[test]
fn a_retry_in_a_backup_does_not_undo_another_cancellation_of_the_same_attempt() {
    let backups = backups_of("tcr");
    let mut group = restored_from(&backups[1]);
    group.pass(TTL / 2);
    group.act("a", Cancel);

    merge_backup(&mut group, &backups[3]);
    assert_eq!(group.states(), [Cancelled]);
}

#[test]
fn no_older_backup_undoes_a_retry_after_the_restore() {
    for steps in ["c", "tf", "tc", "tfrtf"] {
        let backups = backups_of(steps);
        let mut group = restored_from(backups.last().unwrap());
        group.act("a", Retry);

        for backup in &backups {
            merge_backup(&mut group, backup);
            assert_eq!(group.states(), [Waiting], "{steps}");
        }
    }
}

#[test]
fn no_backup_revives_a_task_that_was_cancelled_after_the_restore() {
    let backups = backups_of("tfrtfrt");
    for (oldest, first) in backups.iter().enumerate() {
        let mut group = restored_from(first);
        group.act("a", Retry);
        group.act("a", Cancel);
        for backup in &backups[oldest..] {
            merge_backup(&mut group, backup);
            assert_eq!(group.states(), [Cancelled], "{oldest}");
        }
    }
}

#[test]
fn a_backup_brings_a_retry_after_the_restored_lease_has_expired() {
    let backups = backups_of("tfr");
    let mut group = restored_from(&backups[1]);
    for _ in 0..10 {
        group.pass(TTL);
    }
    assert_eq!(group.states(), [Failed]);

    merge_backup(&mut group, &backups[3]);
    assert_eq!(group.states(), [Waiting]);
}
