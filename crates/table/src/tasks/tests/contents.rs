//! A table stores an attached content exactly as long as a task names it.

use std::collections::BTreeSet;

use super::paging::paged;
use super::*;
use crate::protocol::StoredName;
use crate::protocol::tasks::Payload;
use crate::table::Decoder;

fn bytes(seed: u64) -> Arc<[u8]> {
    let mut bytes = vec![0; 5_000 + 3_000 * (seed as usize % 10)];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes.into()
}

fn named(seed: u64) -> Payload {
    let bytes = bytes(seed);
    let (hash, size, node) = (blake3::hash(&bytes), bytes.len(), "07".repeat(32));
    Payload::File(format!("tasks/q/body-{hash}-{size}-{node}"))
}

fn name_of(seed: u64) -> StoredName {
    named(seed).stored().unwrap()
}

fn attached(seed: u64) -> Payload {
    let mut payload = named(seed);
    payload.attach(bytes(seed));
    payload
}

fn submit(id: &str, body: Payload) -> TaskOp {
    let spec = TaskSpec { body, ..spec(id, &[]) };
    TaskOp::Submit(vec![Submission::new(spec, Schedule::default())])
}

/// Those of the first `count` contents that `table` has.
fn stored_in(table: &Table, count: u64) -> BTreeSet<u64> {
    let has = |seed: &u64| table.tasks.contents().get("", &name_of(*seed)) == Some(bytes(*seed));
    (0..count).filter(has).collect()
}

fn successor_of(table: &Table) -> Table {
    let mut next = Bench(Table::default());
    for command in table.successor_commands(None, 1, 7) {
        next.apply(Duration::ZERO, vec![command]);
    }
    assert!(next.0.is_open);
    next.0
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn every_copy_of_a_table_has_the_contents_that_its_tasks_name(
        cache_limit in 0..60_000_usize,
        steps in prop::collection::vec((0..8_u8, 0..5_u64, 0..6_u64), 0..30),
    ) {
        let (mut bench, blocks, store) = paged(cache_limit);
        for (kind, task, content) in steps {
            let id = format!("t-{task}");
            let known = bench.0.tasks.queue(&name()).and_then(|queue| queue.find(&id));
            let fence = known.map_or(0, |task| task.fence);
            match kind {
                // Some of these are refused, which must leave no content behind.
                0 | 1 => drop(bench.request(0, submit(&id, attached(content)))),
                2 => drop(bench.take(task)),
                3 | 4 => drop(bench.act(&id, Finish(fence, attached(content)))),
                5 => drop(bench.act(&id, Cancel)),
                6 => drop(bench.request(0, TaskOp::Clear)),
                _ => bench.pass(RETENTION / 2),
            }

            let tasks = bench.0.tasks_of("").flat_map(|part| part.tasks).collect::<Vec<_>>();
            let payloads = Vec::from_iter(tasks.iter().flat_map(Task::payloads));
            let expected = BTreeSet::from_iter((0..6).filter(|it| payloads.contains(&&named(*it))));

            let restarted = Table::read_stored(bench.0.freeze().stored(), &store, true).unwrap();
            let sent = Table::read(&mut Decoder::new(bench.0.freeze().whole()), None).unwrap();
            prop_assert_eq!(format!("{sent:?}"), format!("{:?}", bench.0));
            for table in [&bench.0, &restarted, &sent, &successor_of(&bench.0)] {
                prop_assert_eq!(&stored_in(table, 6), &expected);
                prop_assert_eq!(table.tasks.check_indexes(), Ok(()));
                prop_assert_eq!(table.tasks.files_digest(), None);
            }
            drop(restarted);
            prop_assert_eq!(blocks.in_use(), bench.0.tasks.blocks().len());
        }
    }
}

#[test]
fn an_attachment_raises_the_version_and_counts_against_the_budget_like_a_file() {
    let [mut with_file, mut with_attachment] = [(); 2].map(|()| Bench::of_version_6());
    with_file.request(0, submit("a", named(1)));
    with_attachment.request(0, submit("a", attached(1)));

    assert_eq!(with_attachment.task("a"), with_file.task("a"));
    assert_eq!(with_attachment.0.tasks.size(), with_file.0.tasks.size());
    assert_eq!([&with_file, &with_attachment].map(|it| it.0.version()), [6, 7]);
    assert!(with_file.0.tasks.files_digest().is_some());
}

#[test]
fn attached_bodies_get_half_of_a_share_and_all_contents_half_as_much_as_the_budget() {
    let mut bench = Bench::of_version_6();
    bench.apply(Duration::ZERO, vec![Command::Budget(Size { bytes: 6 << 20, tasks: 10_000 })]);
    let tasks = &bench.0.tasks;
    let share = tasks.quotas(Some([1; 32])).tasks.limit;
    assert!(tasks.has_room_for_bodies(&name(), [1; 32], share / 2));
    assert!(!tasks.has_room_for_bodies(&name(), [1; 32], share / 2 + 1));

    bench.request(0, submit("a", attached(0)));
    let tasks = &bench.0.tasks;
    assert!(!tasks.has_room_for_bodies(&name(), [1; 32], share / 2 - 4_999));
    assert!(tasks.has_room_for_contents((3 << 20) - 5_000));
    assert!(!tasks.has_room_for_contents((3 << 20) - 4_999));
}

#[test]
fn the_blocks_of_contents_are_compacted_and_a_clear_frees_all() {
    let (mut bench, blocks, _) = paged(1 << 20);
    for seed in 0..800 {
        bench.request(0, submit(&seed.to_string(), attached(seed)));
    }
    assert!(blocks.in_use() > 50);

    for seed in (0..800).filter(|seed| seed % 10 > 0) {
        bench.act(&seed.to_string(), Cancel);
    }
    bench.request(0, TaskOp::Clear);
    (0..30).for_each(|_| bench.pass(TTL));
    assert!(blocks.in_use() < 24, "{} blocks for 80 contents", blocks.in_use());
    assert_eq!(stored_in(&bench.0, 800), (0..800).step_by(10).collect());

    (0..80).for_each(|_| bench.finish_next("q"));
    bench.request(0, TaskOp::Clear);
    assert_eq!((blocks.in_use(), bench.0.tasks.content_bytes()), (0, 0));
}

#[test]
fn a_damaged_content_is_a_fault_and_a_salvage_reports_only_its_task_as_lost() {
    let (mut bench, blocks, store) = paged(0);
    for seed in 0..3 {
        bench.request(0, submit(&seed.to_string(), attached(seed)));
    }
    blocks.damage(&bytes(1));
    let snapshot = bench.0.freeze();
    assert!(Table::read_stored(snapshot.clone().stored(), &store, true).is_err());

    let open = || Ok(snapshot.clone().stored());
    let salvaged = crate::Salvage::of_snapshot(open, &store).unwrap().finish();
    let next = Bench(successor_of(&salvaged));
    assert_eq!(next.states(), [Waiting, crate::protocol::tasks::TaskState::Failed, Waiting]);
    assert_eq!((next.0.tasks.lost(), stored_in(&next.0, 3)), (1, [0, 2].into()));

    assert_eq!(stored_in(&bench.0, 3), [0, 2].into());
    assert!(bench.0.tasks.check_store().is_err());
}

#[test]
fn a_pinned_content_outlasts_its_task_and_the_reuse_of_free_blocks() {
    let (mut bench, ..) = paged(0);
    bench.request(0, submit("old", attached(1)));
    let mut pinned = crate::Contents::default();
    for part in bench.0.tasks_of("") {
        pinned.pin_from(bench.0.tasks.contents(), &part);
    }

    bench.finish_next("q");
    bench.request(0, TaskOp::Clear);
    bench.request(0, submit("new", attached(2)));
    assert_eq!(stored_in(&bench.0, 3), [2].into());
    assert_eq!(pinned.get("", &name_of(1)), Some(bytes(1)));
}

#[test]
fn bytes_that_do_not_match_their_name_are_not_returned() {
    let mut bench = Bench::of_version_6();
    let mut forged = named(1);
    forged.attach(bytes(11));
    bench.request(0, submit("a", forged));
    assert_eq!(bench.0.tasks.contents().get("", &name_of(1)), None);
}
