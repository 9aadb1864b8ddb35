//! Locks, tasks and results pass on the positions of the nodes that have handed them on.

use knhk_mesh_core::position::Written;

use super::*;
use crate::protocol::Action;
use crate::protocol::positions::{EarlierHolders, ExpiredLease, NodePosition};

/// A node that hands nothing on.
const READER: NodeKey = [99; 32];
const SECOND: Duration = Duration::from_secs(1);

/// The position of `node` after so many writes.
fn at(node: u8, writes: u64) -> NodePosition {
    NodePosition { node: [node; 32], writes: Written::from_words([1, writes, 0, 0, 0]).into() }
}

fn named(text: &str) -> Name {
    Name { text: text.into(), ..name() }
}

fn holder(node: u8) -> Holder {
    Holder { node: [node; 32], agent: String::new(), nonce: 0 }
}

fn on_claim(node: u8, text: &str, action: Action) -> Command {
    Command::Claim { name: named(text), holder: holder(node), action }
}

fn by(node: u8, op: TaskOp) -> Command {
    Command::TaskRequest(TaskRequest { name: name(), holder: holder(node), op })
}

fn covers(all: &[NodePosition], needed: NodePosition) -> bool {
    all.iter().any(|it| it.node == needed.node && it.writes.covers(needed.writes))
}

impl Bench {
    fn with_positions() -> Self {
        let mut bench = Bench::of_version_6();
        let wall_clock = Command::WallClock { unix_ms: START_MS };
        bench.apply(Duration::ZERO, vec![wall_clock, Command::Version8 { is_on: true }]);
        bench
    }

    /// A second later, a node at `position` sends `command`.
    fn send_at(&mut self, position: NodePosition, command: Command) -> Outcome {
        self.apply(SECOND, vec![Command::Positions(vec![position]), command]).remove(1)
    }

    fn lock_and_release(&mut self, node: u8, writes: u64, text: &str) {
        self.apply(Duration::ZERO, vec![on_claim(node, text, Action::Take(TTL))]);
        self.send_at(at(node, writes), on_claim(node, text, Action::Release));
    }

    fn earlier(&self, text: &str) -> EarlierHolders {
        self.0.earlier_holders(&named(text), &READER)
    }

    fn add_at(&mut self, node: u8, writes: u64, id: &str, after: &[&str]) {
        let task = Submission::new(spec(id, after), Schedule::default());
        self.send_at(at(node, writes), by(node, TaskOp::Submit(vec![task])));
    }

    /// `node` takes the next task, and ends the attempt after so many writes.
    fn run_at(&mut self, node: u8, writes: u64, end: fn(u64) -> TaskAction) {
        let taken = self.request_in(node, "q", TaskOp::Take { ttl: TTL });
        let Outcome::Task(TaskOutcome::Taken(task)) = taken else { panic!("{taken:?}") };
        let op = TaskOp::Act { id: task.spec.id, action: end(task.fence) };
        assert_eq!(self.send_at(at(node, writes), by(node, op)), Outcome::Applied);
    }

    fn for_worker(&self, id: &str) -> Vec<NodePosition> {
        self.0.tasks.positions_for_worker(&name(), self.task(id).number, &READER)
    }

    fn for_reader(&self, id: &str) -> Vec<NodePosition> {
        self.0.tasks.positions_for_reader(&self.task(id), &READER)
    }
}

#[test]
fn a_lock_passes_on_the_positions_of_all_its_earlier_holders_until_they_are_settled() {
    let mut bench = Bench::with_positions();
    bench.lock_and_release(1, 10, "plan");
    bench.lock_and_release(2, 20, "plan");
    bench.lock_and_release(1, 11, "other");
    bench.reload();
    assert_eq!(bench.earlier("plan").released, [at(1, 10), at(2, 20)]);
    assert_eq!(bench.0.earlier_holders(&named("plan"), &[2; 32]).released, [at(1, 10)]);
    assert_eq!(bench.earlier("unused"), EarlierHolders::default());
    assert_eq!(bench.0.unsettled_positions(), [at(1, 11), at(2, 20)]);

    bench.apply(SECOND, vec![Command::Settled(vec![at(1, 10), at(2, 20)])]);
    assert_eq!(bench.earlier("plan"), EarlierHolders::default());
    assert_eq!(bench.earlier("other").released, [at(1, 11)]);

    // A node that has written nothing since then leaves nothing.
    bench.lock_and_release(2, 20, "plan");
    assert_eq!(bench.earlier("plan"), EarlierHolders::default());
}

#[test]
fn an_expired_lease_names_its_node_until_that_frees_the_lock_itself() {
    let mut bench = Bench::with_positions();
    bench.apply(SECOND, vec![on_claim(1, "plan", Action::Take(TTL))]);
    bench.pass(TTL);
    bench.lock_and_release(2, 20, "plan");
    assert_eq!(bench.earlier("plan").expired, [ExpiredLease { node: [1; 32], fence: 1 }]);

    bench.lock_and_release(1, 10, "plan");
    let released = vec![at(1, 10), at(2, 20)];
    assert_eq!(bench.earlier("plan"), EarlierHolders { released, ..EarlierHolders::default() });
}

#[test]
fn reopening_a_done_claim_keeps_its_positions_and_reopening_a_free_one_ends_them() {
    let mut bench = Bench::with_positions();
    bench.apply(SECOND, vec![on_claim(1, "plan", Action::Take(TTL))]);
    bench.send_at(at(1, 10), on_claim(1, "plan", Action::Done));

    assert_eq!(bench.request_in(2, "plan", TaskOp::Reopen), Outcome::Applied);
    assert_eq!(bench.earlier("plan").released, [at(1, 10)]);
    assert_eq!(bench.request_in(2, "plan", TaskOp::Reopen), Outcome::Lost);
    assert_eq!(bench.earlier("plan"), EarlierHolders::default());
}

#[test]
fn a_path_has_the_positions_of_the_folders_above_it_and_of_the_paths_below_it() {
    let mut bench = Bench::with_positions();
    for (node, path) in [(1, "path:p"), (2, "path:p/src/a.rs"), (3, "path:p/src2")] {
        bench.lock_and_release(node, 5, path);
    }

    let earlier = bench.0.earlier_holders_of_paths(&[named("path:p/src")], &READER);
    assert_eq!(earlier.released, [at(1, 5), at(2, 5)]);
}

#[test]
fn locks_with_ever_new_names_keep_the_table_small_and_lose_no_position() {
    let mut bench = Bench::with_positions();
    let mut largest = 0;
    for number in 1..=40_000 {
        bench.lock_and_release(1, number, &format!("{number:05}"));
        if number % 4_000 == 0 {
            largest = largest.max(bench.0.freeze().encode().len());
        }
    }

    assert!(largest < 1_400_000, "{largest} bytes");
    assert!(covers(&bench.earlier("00001").unnamed, at(1, 1)));
    assert_eq!(bench.earlier("40000").released, [at(1, 40_000)]);
}

#[test]
fn a_task_has_the_positions_of_its_author_its_earlier_workers_and_its_dependencies() {
    let mut bench = Bench::with_positions();
    bench.add_at(1, 10, "a", &[]);
    bench.add_at(1, 11, "b", &["a"]);
    assert_eq!(bench.for_worker("a"), [at(1, 10)]);

    bench.run_at(2, 20, Release);
    assert_eq!(bench.for_worker("a"), [at(1, 10), at(2, 20)]);
    assert!(bench.for_reader("a").is_empty());

    bench.run_at(3, 30, |fence| Finish(fence, "result".into()));
    bench.reload();
    assert_eq!(bench.for_reader("a"), [at(3, 30)]);
    assert_eq!(bench.for_worker("b"), [at(1, 11), at(2, 20), at(3, 30)]);

    bench.apply(SECOND, vec![Command::Settled(bench.0.unsettled_positions())]);
    assert!(bench.for_worker("b").is_empty() && bench.for_reader("a").is_empty());
}

#[test]
fn a_group_that_continues_a_table_has_its_positions() {
    let mut bench = Bench::with_positions();
    bench.lock_and_release(1, 10, "plan");
    bench.add_at(2, 20, "a", &[]);

    let mut next = Bench(Table::default());
    for command in bench.0.successor_commands(None, 1, 1 << 30) {
        next.apply(Duration::ZERO, vec![command]);
    }
    assert_eq!(next.earlier("plan").released, [at(1, 10)]);
    assert_eq!(next.for_worker("a"), [at(2, 20)]);
}

#[test]
fn a_table_that_returns_to_version_7_is_the_one_that_the_last_release_reads() {
    let mut bench = Bench::with_positions();
    bench.lock_and_release(1, 10, "plan");
    bench.add_at(2, 20, "a", &[]);
    let with_positions = bench.0.freeze().encode();

    bench.0.tasks.set_version_8(false);
    let without = bench.0.freeze().encode();
    assert!(with_positions.len() > without.len() && with_positions.starts_with(&without));

    bench.lock_and_release(1, 11, "plan");
    assert_eq!((bench.0.version(), bench.earlier("plan")), (7, EarlierHolders::default()));
}

proptest! {
    /// The steps of a node are few, and its requests may come in any order of times and fences.
    #[test]
    fn no_task_and_no_result_has_an_earlier_position_than_was_handed_on_with_it(
        steps in prop::collection::vec((0..8_u8, 1..3_u8, 0..3_u64, 0..100_usize), 0..200),
    ) {
        let mut bench = Bench::with_positions();
        let mut writes = [1; 3];
        let mut added = Vec::new();
        let mut running = Vec::new();
        let mut finished = Vec::new();

        for (number, (kind, node, more, pick)) in steps.into_iter().enumerate() {
            writes[usize::from(node)] += more;
            let position = at(node, writes[usize::from(node)]);
            match kind {
                0..=3 => {
                    let spec = TaskSpec { limit: HOUR, ..spec(&format!("t{number}"), &[]) };
                    added.push((spec.id.clone(), position));
                    bench.send_at(position, by(node, TaskOp::Add(vec![spec])));
                }
                4 | 5 => {
                    let holder = Holder { nonce: number as u64, ..holder(node) };
                    let take = TaskRequest { name: name(), holder, op: TaskOp::Take { ttl: HOUR } };
                    let taken = bench.apply(SECOND, vec![Command::TaskRequest(take)]).remove(0);
                    if let Outcome::Task(TaskOutcome::Taken(task)) = taken {
                        running.push((node, task.spec.id, task.fence));
                    }
                }
                6 if !running.is_empty() => {
                    let (node, id, fence) = running.remove(pick % running.len());
                    let position = at(node, writes[usize::from(node)]);
                    let op = TaskOp::Act { id: id.clone(), action: Finish(fence, "r".into()) };
                    bench.send_at(position, by(node, op));
                    finished.push((id, position));
                }
                // A new leader's clock may be behind.
                _ => {
                    let unix_ms = START_MS + 1_000 * (number + pick) as u64;
                    bench.apply(SECOND, vec![Command::WallClock { unix_ms }]);
                }
            }
        }

        bench.reload();
        for (id, position) in added {
            prop_assert!(covers(&bench.for_worker(&id), position), "the task {}", id);
        }
        for (id, position) in finished {
            prop_assert!(covers(&bench.for_reader(&id), position), "the result of {}", id);
        }
    }

    #[test]
    fn a_lock_has_exactly_the_unsettled_positions_of_its_holders(
        steps in prop::collection::vec((0..5_u8, 1..4_u8, 0..3_u8, 0..3_u64), 0..80),
    ) {
        let mut bench = Bench::with_positions();
        let mut writes = [1; 4];
        let mut settled = [0; 4];
        let mut model: BTreeMap<(u8, u8), u64> = BTreeMap::new();

        for (kind, node, lock, more) in steps {
            let index = usize::from(node);
            if kind == 0 {
                settled[index] = settled[index].max(writes[index] - 1);
                bench.apply(SECOND, vec![Command::Settled(vec![at(node, settled[index])])]);
            } else {
                writes[index] += more;
                bench.lock_and_release(node, writes[index], &lock.to_string());
                model.insert((lock, node), writes[index]);
            }

            let of_lock = model.range((lock, 0)..=(lock, u8::MAX));
            let open = of_lock.filter(|((_, node), writes)| **writes > settled[usize::from(*node)]);
            let expected = Vec::from_iter(open.map(|((_, node), writes)| at(*node, *writes)));
            prop_assert_eq!(bench.earlier(&lock.to_string()).released, expected);
        }
        bench.reload();
    }
}
