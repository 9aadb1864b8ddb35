//! Tests of the store with its log: a power loss at each sync of a workload, and a kill.

use knhk_mesh_core::rng::Rng;

use super::*;

/// A store, and the states through which it has gone.
struct Workload {
    disk: FakeDisk,
    rng: Rng,
    model: BTreeMap<Bytes, Bytes>,
    /// The states that a power loss may leave: the last durable one, and those after it.
    allowed: Vec<Vec<Bytes>>,
    syncs: usize,
}

impl Workload {
    fn open(&mut self) -> Store {
        self.disk.with(|disk| disk.before_syncs = Some(Vec::new()));
        let (store, found) = open_on(&self.disk).unwrap();
        assert!(Some(&found.records) == self.allowed.last(), "a kill or a stop lost a batch");
        self.check(true);
        store
    }

    /// Commits three changes: deletions, and values of up to `max` bytes.
    fn commit(&mut self, store: &mut Store, max: u32, needs_sync: bool) {
        let mut all = Persist { records: Vec::new(), ..batch(1, 0, b"") };
        for _ in 0..3 {
            let len = if self.rng.below(4) == 0 { 0 } else { self.rng.below(max) };
            let value = vec![self.rng.next_u64() as u8; len as usize];
            all.records.extend(batch(1, self.rng.below(12) as u16, &value).records);
        }
        self.model.extend(all.records.iter().map(|one| (one.key.clone(), one.bytes.clone())));
        self.allowed.push(self.model.values().filter(|value| !value.is_empty()).cloned().collect());
        assert!(store.queue(all, needs_sync).is_none());
        assert_eq!(answer(store).unwrap().1, Ok(()));
        self.check(needs_sync);
    }

    /// Cuts the power before each sync of the last step, and after the step.
    fn check(&mut self, is_durable: bool) {
        for disk in self.disk.with(|disk| disk.before_syncs.replace(Vec::new())).unwrap() {
            self.syncs += 1;
            // Of 8 sectors, none, half, nearly all and all reach the disk.
            [0, 4, 7, 8].into_iter().for_each(|kept| self.cut_power(&disk, kept));
        }
        if is_durable {
            self.allowed.drain(..self.allowed.len() - 1);
        }
        self.cut_power(&self.disk.clone(), 4);
    }

    fn cut_power(&mut self, disk: &FakeDisk, kept: u32) {
        let case = format!("sync {}, {kept} of 8 sectors", self.syncs);
        let left = disk.after_power_loss(|| self.rng.below(8) < kept);
        let (store, found) = open_on(&left).unwrap_or_else(|error| panic!("{case}: {error}"));
        left.fail_after(0);
        close(store);
        assert!(self.allowed.contains(&found.records), "{case}: a batch is lost or split");
    }
}

#[test]
fn a_power_loss_at_any_sync_loses_nothing_acknowledged_and_splits_no_batch() {
    let disk = FakeDisk::default();
    // A real database gets its name only when it is complete.
    drop(Database::builder().create_with_backend(disk.clone()).unwrap());
    let (rng, model, allowed) = (Rng::new(1), BTreeMap::new(), vec![Vec::new()]);
    let mut work = Workload { disk, rng, model, allowed, syncs: 0 };
    for is_killed in [false, true, false] {
        let mut store = work.open();
        for step in 0..16 {
            // The log fills up, and some batches are larger than all of it.
            work.commit(&mut store, if step == 12 { 40_000 } else { 2_000 }, step % 4 != 3);
        }
        if is_killed {
            work.disk = work.disk.after_kill();
            close(store);
        } else {
            close(store);
            work.check(true);
        }
    }
    assert!(work.syncs > 50, "{} syncs", work.syncs);
}

#[test]
fn a_commit_takes_one_sync_and_an_unsynced_one_takes_none() {
    let disk = FakeDisk::default();
    let (mut store, _) = open_on(&disk).unwrap();
    assert_eq!(stored(&mut store, batch(1, 16, b"with the incarnation")), Ok(()));
    disk.with(|disk| disk.before_syncs = Some(Vec::new()));
    for id in 0..10 {
        assert_eq!(stored(&mut store, batch(2 + 2 * id, 17, &[7; 256])), Ok(()));
        store.persist_unsynced(batch(3 + 2 * id, 17, b""));
        assert_eq!(answer(&mut store).unwrap().1, Ok(()));
    }
    assert_eq!(disk.with(|disk| disk.before_syncs.take()).unwrap().len(), 10);
    close(store);
}

#[test]
fn a_store_without_room_for_its_log_works_without_it() {
    let disk = FakeDisk::default();
    disk.with(|disk| disk.capacity = Some(8 << 20));
    let (log, backend) = (WalFile { size: 16 << 20, ..disk.log() }, disk.clone());
    let open = move || Ok(Database::builder().create_with_backend(backend.clone()).unwrap());
    let (mut store, _) = Store::open_with("fake".into(), log, NODE, MESH, open).unwrap();
    for value in ["first", "second"] {
        assert_eq!(stored(&mut store, batch(1, 16, value.as_bytes())), Ok(()));
    }
    let (other, found) = open_on(&disk.after_power_loss(|| false)).unwrap();
    assert_eq!(found.records, ["second"]);
    [store, other].into_iter().for_each(close);
}

fn format_in(path: &Path) -> u64 {
    database::look(path, u64::MAX, |copy| Ok(database::format_of(copy).unwrap().unwrap()))
        .unwrap()
        .unwrap()
}

/// A folder as a kill leaves it, and a backup from that moment. Two batches are only in the log.
fn killed() -> (TempDir, PathBuf) {
    let (folder, copy) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (mut store, _) = on_disk(&folder);
    for (slot, value) in [(16, "applied"), (17, "logged"), (16, "")] {
        assert_eq!(stored(&mut store, batch(1, slot, value.as_bytes())), Ok(()));
    }
    let backup = copy.path().join("backup");
    assert_eq!(store.back_up(backup.clone()).blocking_recv().unwrap().unwrap().records, 1);
    for name in [FILE_NAME, logged::FILE_NAME] {
        std::fs::copy(folder.path().join(name), copy.path().join(name)).unwrap();
    }
    close(store);
    (copy, backup)
}

#[test]
fn only_a_folder_with_a_log_has_the_format_that_older_releases_refuse() {
    let (folder, backup) = killed();
    let state = folder.path().join(FILE_NAME);
    assert_eq!([format_in(&state), format_in(&backup)], [4, 3]);
    assert_eq!(backup::own_records(&backup).unwrap().records, ["logged"]);
    let (store, found) = on_disk(&folder);
    assert_eq!(found.records, ["logged"]);
    close(store);
    assert_eq!(format_in(&state), 3);
    assert!(!folder.path().join(logged::FILE_NAME).exists());
}

#[test]
fn a_damaged_or_missing_log_is_refused_and_its_database_can_be_restored() {
    let (folder, _) = killed();
    let [state, log, moved] =
        [FILE_NAME, logged::FILE_NAME, "moved"].map(|n| folder.path().join(n));
    let assert_refused = |reason: &str| {
        // A start inspects the folder before it opens a file for writing.
        let before = std::fs::read(&state).unwrap();
        let inspected = inspect(folder.path(), Some(NODE), MESH);
        assert!(std::fs::read(&state).unwrap() == before, "the database was changed");
        for error in [inspected, Store::open(folder.path(), NODE, MESH).map(drop)] {
            let error = error.unwrap_err().to_string();
            assert!(error.contains("state.wal is damaged") && error.contains(reason), "{error}");
        }
    };
    let mut bytes = std::fs::read(&log).unwrap();
    let at = bytes.windows(6).position(|six| six == b"logged").unwrap();
    bytes[at] ^= 1;
    std::fs::remove_file(&log).unwrap();
    assert_refused("it is missing");
    std::fs::write(&log, bytes).unwrap();
    assert_refused("wrong checksum");

    std::fs::rename(&state, &moved).unwrap();
    restore(&moved, folder.path(), NODE, MESH, Trust::AskPeers).unwrap();
    let (store, found) = on_disk(&folder);
    assert!(found.outdated && found.incarnation == Some(Incarnation(40)));
    assert!(found.records.is_empty(), "the sound entry after the damaged one deletes `applied`");
    assert!(folder.path().join("state.aside-1/state.wal").exists());
    close(store);
}

#[test]
fn deletions_that_are_only_in_the_log_shrink_the_database() {
    let folder = TempDir::new().unwrap();
    let (mut store, _) = on_disk(&folder);
    let size = || folder.path().join(FILE_NAME).metadata().unwrap().len();
    assert_eq!(stored(&mut store, batch(1, 16, &vec![7; 6 << 20])), Ok(()));
    assert!(size() > 6 << 20);
    assert_eq!(stored(&mut store, batch(2, 16, b"")), Ok(()));
    until(|| size() < 1 << 20);
    close(store);
}
