//! A table decides the same wherever its tasks are, and notices a damaged block.

use std::io::{self, Read};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::blocks::BlockStore;
use crate::protocol::changes::Exclusion;
use crate::table::Decoder;

/// The bytes and the references of each block, and the number of reads. A free block is overwritten
/// at once.
#[derive(Default)]
pub(super) struct Blocks(Mutex<Vec<(Vec<u8>, u32)>>, AtomicUsize);

impl BlockStore for Blocks {
    fn write(&self, bytes: &[u8]) -> io::Result<u32> {
        let mut all = self.0.lock().unwrap();
        let index = all.iter().position(|(_, references)| *references == 0).unwrap_or(all.len());
        let len = all.len().max(index + 1);
        all.resize(len, Default::default());
        all[index] = (bytes.into(), 1);
        Ok(index as u32)
    }

    fn read(&self, index: u32, offset: u32, into: &mut [u8]) -> io::Result<()> {
        self.1.fetch_add(1, Ordering::Relaxed);
        let all = self.0.lock().unwrap();
        all[index as usize].0.get(offset as usize..).unwrap_or_default().read_exact(into)
    }

    fn retain(&self, index: u32) {
        self.0.lock().unwrap()[index as usize].1 += 1;
    }

    fn release(&self, index: u32) {
        let block = &mut self.0.lock().unwrap()[index as usize];
        block.1 -= 1;
        if block.1 == 0 {
            block.0.fill(0);
        }
    }
}

impl Blocks {
    /// The number of reads since the last call.
    pub(super) fn take_reads(&self) -> usize {
        self.1.swap(0, Ordering::Relaxed)
    }

    /// Flips a bit of the first occurrence of `bytes`.
    pub(super) fn damage(&self, bytes: &[u8]) {
        for (block, _) in self.0.lock().unwrap().iter_mut() {
            if let Some(at) = block.windows(bytes.len()).position(|it| it == bytes) {
                block[at] ^= 1;
                return;
            }
        }
        panic!("no block has these bytes");
    }

    pub(super) fn in_use(&self) -> usize {
        self.0.lock().unwrap().iter().filter(|(_, references)| *references > 0).count()
    }
}

pub(super) fn paged(cache_limit: usize) -> (Bench, Arc<Blocks>, Arc<dyn BlockStore>) {
    let (mut bench, blocks) = (Bench::of_version_4(), Arc::new(Blocks::default()));
    bench.0.tasks.store_in(blocks.clone(), cache_limit);
    (bench, blocks.clone(), blocks)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_table_in_blocks_equals_one_in_memory_and_so_do_its_snapshots(
        cache_limit in 0..1_500_usize,
        steps in prop::collection::vec((0..14_u8, 0..8_u64, 0..8_u64), 0..80),
    ) {
        let (mut plain, (mut paged, blocks, store)) = (Bench::of_version_4(), paged(cache_limit));
        for (kind, a, b) in steps {
            let [id, other] = [a, b].map(|number| format!("t-{number}"));
            let task = plain.0.tasks.queue(&name()).and_then(|queue| queue.find(&id));
            let fence = task.map_or(0, |task| task.fence);
            let submit = |id: &str, after: &[&str]| {
                TaskOp::Submit(vec![Submission::new(spec(id, after), Schedule::default())])
            };
            let step = |bench: &mut Bench| match kind {
                0 | 1 => vec![bench.request(0, submit(&id, &[]))],
                2 => vec![bench.request(0, submit(&id, &[&other]))],
                3 => vec![bench.request(0, submit(&format!("sum{a}"), &["t"]))],
                4 | 5 => vec![bench.request(a, TaskOp::Take { ttl: TTL })],
                6 | 7 => vec![bench.act(&id, Finish(fence, "r".into()))],
                8 => vec![bench.act(&id, Fail(fence, "e".into()))],
                9 => vec![bench.act(&id, if b < 4 { Cancel } else { Retry })],
                10 if a < 2 => vec![bench.request(0, TaskOp::Clear)],
                11 => {
                    let nodes = (a == 0).then_some(([1; 32], Exclusion::Reversible));
                    bench.apply(Duration::ZERO, vec![Command::Exclude(nodes.into_iter().collect())])
                }
                _ => bench.apply(if a == 0 { RETENTION / 2 } else { TTL / 2 }, Vec::new()),
            };
            let (before, bytes) = (paged.0.freeze(), plain.0.freeze().encode());
            prop_assert_eq!(step(&mut paged), step(&mut plain));
            prop_assert_eq!(before.encode(), bytes, "a snapshot keeps its blocks");
            let restarted = Table::read_stored(paged.0.freeze().stored(), &store, true).unwrap();
            let sent = Table::read(&mut Decoder::new(paged.0.freeze().whole()), None).unwrap();
            for table in [&paged.0, &restarted, &sent] {
                prop_assert_eq!(format!("{table:?}"), format!("{:?}", plain.0));
            }
            prop_assert_eq!(blocks.in_use(), paged.0.tasks.blocks().len());
        }
    }
}

#[test]
fn blocks_that_are_mostly_outdated_are_compacted_and_a_clear_frees_all() {
    let (mut bench, blocks, _) = paged(1 << 20);
    let long = |n: u32| TaskSpec { body: vec![1; 4_000].into(), ..spec(&n.to_string(), &[]) };
    (0..4_000).for_each(|n| drop(bench.request(0, TaskOp::Add(vec![long(n)]))));
    assert!(blocks.in_use() > 55);
    for n in (0..4_000).filter(|n| n % 20 > 0) {
        bench.act(&n.to_string(), Cancel);
    }
    bench.request(0, TaskOp::Clear);
    (0..30).for_each(|_| bench.pass(TTL));
    assert!(blocks.in_use() < 24, "{} blocks for 200 tasks", blocks.in_use());
    (0..200).for_each(|_| bench.finish_next("q"));
    assert_eq!(bench.task("3980").spec, long(3_980));
    bench.request(0, TaskOp::Clear);
    assert_eq!(blocks.in_use(), 0);
}

#[test]
fn a_damaged_block_is_a_fault_and_no_copy_of_the_table_is_complete() {
    let (mut bench, blocks, store) = paged(0);
    bench.request(0, TaskOp::Add(vec![spec("a", &[]), spec("b", &[])]));
    *blocks.0.lock().unwrap()[0].0.last_mut().unwrap() ^= 1;
    assert!(Table::read_stored(bench.0.freeze().stored(), &store, true).is_err());
    assert!(bench.0.tasks.check_store().is_ok());
    assert!(bench.0.freeze().whole().read_to_end(&mut Vec::new()).is_err());
    assert!(bench.0.tasks.check_store().is_err());
    let mut next = Bench(Table::default());
    next.apply(Duration::ZERO, bench.0.successor_commands(None, 1, 7).collect());
    assert!(!next.0.is_open);
}

#[test]
fn the_block_of_another_snapshot_does_not_pass_for_this_one() {
    let tables = [&["a", "b"], &["a", "c"]].map(|ids| {
        let (mut bench, _, store) = paged(0);
        bench.request(0, TaskOp::Add(ids.iter().map(|id| spec(id, &[])).collect()));
        (bench.0.freeze(), store)
    });
    assert!(Table::read_stored(tables[0].0.clone().stored(), &tables[0].1, true).is_ok());
    assert!(Table::read_stored(tables[0].0.clone().stored(), &tables[1].1, true).is_err());
}

/// The table that a recovery makes of `t-1` to `t-4` and of `last`, which depends on the damaged
/// `t-2`, if the log has these further requests.
fn salvaged(later: impl IntoIterator<Item = TaskOp>) -> Bench {
    let (mut bench, blocks, store) = paged(0);
    let specs = ["t-1", "t-2", "t-3", "t-4"].map(|id| spec(id, &[]));
    bench.request(0, TaskOp::Add([&specs[..], &[spec("last", &["t-2"])]].concat()));
    let snapshot = bench.0.freeze();
    {
        let bytes = &mut blocks.0.lock().unwrap()[0].0;
        let at = bytes.windows(3).position(|it| it == b"t-2").unwrap();
        bytes[at + 2] ^= 1;
    }

    let mut salvage =
        crate::Salvage::of_snapshot(|| Ok(snapshot.clone().stored()), &store).unwrap();
    for op in later {
        let holder = Holder { node: [1; 32], agent: String::new(), nonce: 0 };
        let command = Command::TaskRequest(TaskRequest { name: name(), holder, op });
        salvage.apply(&Batch { after: 0, elapsed: TTL, commands: [command].into() });
    }
    let mut next = Bench(Table::default());
    next.apply(Duration::ZERO, salvage.finish().successor_commands(None, 1, 7).collect());
    next
}

fn take_and_finish((id, fence): (&str, u64)) -> [TaskOp; 2] {
    [TaskOp::Take { ttl: TTL }, TaskOp::Act { id: id.into(), action: Finish(fence, "r".into()) }]
}

#[test]
fn a_logged_clear_hides_no_loss_and_a_logged_list_with_the_lost_id_is_kept() {
    let cleared = salvaged([TaskOp::Clear]);
    assert!(cleared.task("t-2").is_lost());
    assert_eq!(cleared.task("last").state(), Failed);

    let list = ["t-2", "t-5"].map(|id| Submission::new(spec(id, &[]), Schedule::default()));
    assert_eq!(salvaged([TaskOp::Submit(list.into())]).states(), [Waiting; 6]);
}

#[test]
fn a_salvage_keeps_the_result_of_the_later_attempt_in_either_order() {
    for fences in [[1, 2], [2, 1]] {
        let next = salvaged(fences.map(|fence| take_and_finish(("t-1", fence))).concat());
        assert_eq!((next.task("t-1").state(), next.task("t-1").fence), (Done, 2));
    }
}

#[test]
fn a_salvage_keeps_the_results_after_a_lost_task_and_adding_that_again_puts_it_in_its_place() {
    let mut next = salvaged([("t-1", 1), ("t-2", 2), ("t-3", 3)].map(take_and_finish).concat());
    assert_eq!(next.states(), [Done, Failed, Done, Waiting, Failed]);
    assert!(next.task("t-2").is_lost() && next.0.tasks.lost() == 1);
    assert_ne!(next.act("t-2", Retry), Outcome::Applied);

    next.request(0, TaskOp::Add(vec![spec("t-1", &[]), spec("t-2", &[])]));
    assert_eq!(next.states(), [Done, Waiting, Done, Waiting, Waiting]);
    assert_eq!(next.0.tasks.counts(&name()).ready, 2);
    let from_snapshot = Table::decode(&next.0.freeze().encode()).unwrap();
    assert_eq!(format!("{from_snapshot:?}"), format!("{:?}", next.0));
}
