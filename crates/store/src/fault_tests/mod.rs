//! Tests of a store on a disk that fails, fills up, loses power or damages its content.

mod disk;
mod power_loss;
mod rows;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::identity::Incarnation;
use knhk_mesh_core::messages::sink::Stored;
use proptest::prelude::*;
use redb::Database;

use super::backup::{BackupError, RestoreError, Trust, restore};
use super::file::FILE_NAME;
use super::tests::{answer, close};
use super::*;
use disk::FakeDisk;
use tempfile::TempDir;

const NODE: NodeId = NodeId([1; 32]);
const MESH: MeshId = MeshId([2; 32]);

fn open_on(disk: &FakeDisk) -> Result<(Store, Restored), StoreError> {
    open_for(disk, NODE, MESH)
}

fn open_for(disk: &FakeDisk, node: NodeId, mesh: MeshId) -> Result<(Store, Restored), StoreError> {
    let disk = disk.clone();
    let path = PathBuf::from("fake");
    Store::open_with(path.clone(), disk.log(), node, mesh, move || {
        let opened = Database::builder().create_with_backend(disk.clone());
        opened.map_err(|error| database::refused(&path, error))
    })
}

fn batch(id: u64, slot: u16, bytes: &[u8]) -> Persist {
    let record =
        Stored { key: slot.to_le_bytes().to_vec().into(), bytes: Bytes::copy_from_slice(bytes) };
    Persist { id: PersistId(id), incarnation: Some(Incarnation(40)), records: vec![record] }
}

/// Persists and waits for the answer.
fn stored(store: &mut Store, batch: Persist) -> Result<(), StoreFault> {
    assert!(store.persist(batch).is_none());
    answer(store).unwrap().1
}

fn until(mut done: impl FnMut() -> bool) {
    let end = std::time::Instant::now() + Duration::from_secs(30);
    while !done() {
        assert!(std::time::Instant::now() < end, "timed out");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn after_a_failure_batches_are_refused_and_kept_until_the_disk_works_again() {
    let disk = FakeDisk::default();
    let (mut store, _) = open_on(&disk).unwrap();
    assert_eq!(stored(&mut store, batch(1, 16, b"before")), Ok(()));
    assert_eq!(store.health(), Health::Good);
    disk.fail_after(0);
    let refused = stored(&mut store, batch(2, 17, b"during"));
    assert!(refused.unwrap_err().0.contains("the disk failed"));
    assert!(
        matches!(store.health(), Health::Failed(_)),
        "the failure is visible before the answer"
    );
    assert!(stored(&mut store, batch(3, 16, b"also during")).is_err());
    let copy = store.back_up("/nowhere".into()).blocking_recv().unwrap();
    assert!(matches!(copy, Err(BackupError::Failed)), "{copy:?}");
    disk.repair();
    until(|| store.health() == Health::Good);
    assert_eq!(stored(&mut store, batch(4, 18, b"after")), Ok(()));
    close(store);
    let (store, found) = open_on(&disk).unwrap();
    assert_eq!(found.records, ["also during", "during", "after"].map(Bytes::from));
    close(store);
}

#[test]
fn a_full_disk_is_reported_as_full() {
    let disk = FakeDisk::default();
    let (mut store, _) = open_on(&disk).unwrap();
    disk.with(|disk| disk.capacity = Some(disk.files[0].now.len() as u64));
    let large = vec![7; 16 << 10];
    let fault = (0..2_000).find_map(|i| stored(&mut store, batch(i, 16 + i as u16, &large)).err());
    let fault = fault.expect("32 MB do not fit").0;
    assert!(fault.to_lowercase().contains("full") || fault.contains("space"), "{fault}");
    disk.repair();
    until(|| store.health() == Health::Good);
    close(store);
}

#[test]
fn a_failure_at_any_operation_of_a_commit_loses_nothing_that_was_acknowledged() {
    for healthy in 0..200 {
        let disk = FakeDisk::default();
        let (mut store, _) = open_on(&disk).unwrap();
        assert_eq!(stored(&mut store, batch(1, 16, b"first")), Ok(()));
        disk.fail_after(healthy);
        let second = stored(&mut store, batch(2, 16, b"second"));
        close(store);
        disk.repair();
        let (store, found) = open_on(&disk).unwrap();
        let held = &found.records[0];
        assert!(held == "second" || (second.is_err() && held == "first"), "{held:?} {healthy}");
        close(store);
        if second.is_ok() {
            assert!(healthy > 2, "the disk did not fail");
            return;
        }
    }
    panic!("a commit takes more than 200 operations");
}

#[test]
fn a_failure_while_opening_is_an_error() {
    let disk = FakeDisk::default();
    close(open_on(&disk).unwrap().0);
    for healthy in 0.. {
        disk.fail_after(healthy);
        match open_on(&disk) {
            Err(StoreError::Unusable { reason, .. }) => {
                assert!(reason.to_string().contains("the disk failed"), "{reason}");
            }
            Err(other) => panic!("{other}"),
            Ok((store, _)) => {
                disk.repair();
                close(store);
                assert!(healthy > 3);
                return;
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]
    #[test]
    fn a_loss_of_power_keeps_acknowledged_batches(
        writes in 1usize..12, cut in 0usize..60, kept in prop::collection::vec(any::<bool>(), 400),
    ) {
        let disk = FakeDisk::default();
        let (mut store, _) = open_on(&disk).unwrap();
        let mut acknowledged = BTreeMap::new();
        disk.fail_after(usize::MAX);
        for i in 0..writes {
            if i + 1 == writes {
                disk.fail_after(cut);
            }
            let slot = 16 + (i % 5) as u16;
            let value = format!("value {i}");
            if stored(&mut store, batch(i as u64, slot, value.as_bytes())).is_ok() {
                acknowledged.insert(slot, (i, value));
            }
        }
        let mut kept = kept.into_iter().cycle();
        let left = disk.after_power_loss(|| kept.next().unwrap());
        disk.fail_after(0);
        close(store);
        let (store, found) = open_on(&left).expect("a crash does not damage the file");
        close(store);
        for (slot, (i, value)) in acknowledged {
            let in_doubt = i + 5 < writes + 1 && writes - 1 == i + 5;
            let held = found.records.iter().any(|bytes| bytes == value.as_bytes());
            let newer = format!("value {}", i + 5);
            let held = held || (in_doubt && found.records.iter().any(|b| b == newer.as_bytes()));
            prop_assert!(held, "slot {slot} lost {value}");
        }
    }

    #[test]
    fn a_changed_or_truncated_file_is_refused_or_still_has_its_content(
        at in any::<prop::sample::Index>(), flip in 1u8.., truncate: bool,
    ) {
        let disk = FakeDisk::default();
        let (mut store, _) = open_on(&disk).unwrap();
        for slot in 16..40 {
            prop_assert!(stored(&mut store, batch(1, slot, &[slot as u8; 700])).is_ok());
        }
        close(store);
        let before = open_on(&disk).unwrap();
        let whole = before.1.records.clone();
        close(before.0);
        disk.with(|disk| {
            let disk = &mut disk.files[0];
            let at = at.index(disk.now.len());
            if truncate { disk.now.truncate(at) } else { disk.now[at] ^= flip }
            disk.synced.clone_from(&disk.now);
        });
        match open_on(&disk) {
            Ok((store, found)) => {
                close(store);
                // An empty file counts as a new store.
                let new = found.records.is_empty() && found.incarnation.is_none();
                let records = found.records.len();
                prop_assert!(found.records == whole || (truncate && new), "{records} records");
            }
            Err(StoreError::Damaged { .. } | StoreError::Version { .. }) => {}
            Err(StoreError::Foreign { .. }) => prop_assert!(false, "a changed owner"),
            Err(other) => prop_assert!(false, "{other}"),
        }
    }
}

#[test]
fn a_store_of_another_version_is_refused() {
    let disk = FakeDisk::default();
    let set_format = |format: Option<u64>| {
        let database = Database::builder().create_with_backend(disk.clone()).unwrap();
        let write = database.begin_write().unwrap();
        {
            let meta = redb::TableDefinition::<&str, &[u8]>::new("meta");
            let mut meta = write.open_table(meta).unwrap();
            match format {
                Some(format) => meta.insert("format", format.to_le_bytes().as_slice()).map(drop),
                None => meta.remove("format").map(drop),
            }
            .unwrap();
        }
        write.commit().unwrap();
    };
    close(open_on(&disk).unwrap().0);
    for (format, old) in [(Some(5), 5), (None, 1)] {
        set_format(format);
        let refused = open_on(&disk).err();
        assert!(
            matches!(refused, Some(StoreError::Version { found, known: 4, .. }) if found == old),
            "{refused:?}"
        );
    }
    set_format(Some(3));
    close(open_on(&disk).unwrap().0);
}

fn on_disk(folder: &TempDir) -> (Store, Restored) {
    Store::open(folder.path(), NODE, MESH).unwrap()
}

#[test]
fn a_restored_backup_is_outdated_until_its_node_has_written_again() {
    let folder = TempDir::new().unwrap();
    let copies = TempDir::new().unwrap();
    file::create_folder(copies.path()).unwrap();
    let copy = copies.path().join("copy");
    let (mut store, _) = on_disk(&folder);
    assert_eq!(stored(&mut store, batch(1, 16, b"then")), Ok(()));
    let summary = store.back_up(copy.clone()).blocking_recv().unwrap().unwrap();
    assert_eq!((summary.records, summary.incarnation), (1, Incarnation(40)));
    let again = store.back_up(copy.clone()).blocking_recv().unwrap();
    assert!(matches!(again, Err(BackupError::Exists { .. })), "{again:?}");
    let nowhere = store.back_up(copies.path().join("no/such")).blocking_recv().unwrap();
    assert!(matches!(nowhere, Err(BackupError::Io { .. })), "{nowhere:?}");
    assert_eq!(std::fs::read_dir(copies.path()).unwrap().count(), 1, "nothing is left behind");
    assert_eq!(stored(&mut store, batch(2, 16, b"later")), Ok(()));
    let there = restore(&copy, folder.path(), NODE, MESH, Trust::AskPeers);
    assert!(matches!(there, Err(RestoreError::Exists { .. })), "{there:?}");
    close(store);
    assert!(!on_disk(&folder).1.outdated);

    let back = TempDir::new().unwrap();
    let restored = restore(&copy, back.path(), NODE, MESH, Trust::AskPeers).unwrap();
    assert_eq!(restored, summary);
    for _ in 0..2 {
        let (store, found) = on_disk(&back);
        assert!(found.outdated && found.incarnation == Some(Incarnation(40)));
        assert_eq!(found.records, ["then"]);
        close(store);
    }
    let (mut store, _) = on_disk(&back);
    assert_eq!(stored(&mut store, batch(3, 16, b"now")), Ok(()));
    close(store);
    assert!(!on_disk(&back).1.outdated, "the node has written");

    let trusted = TempDir::new().unwrap();
    restore(&copy, trusted.path(), NODE, MESH, Trust::Newest).unwrap();
    assert!(!on_disk(&trusted).1.outdated);
    // The mark is in the file, so a copy made by hand has it too.
    let copied = TempDir::new().unwrap();
    file::create_folder(copied.path()).unwrap();
    std::fs::copy(&copy, copied.path().join(FILE_NAME)).unwrap();
    assert!(on_disk(&copied).1.outdated);
}

#[test]
fn a_backup_of_another_node_or_mesh_and_a_damaged_one_are_refused() {
    let (folder, copies, back) =
        (TempDir::new().unwrap(), TempDir::new().unwrap(), TempDir::new().unwrap());
    file::create_folder(copies.path()).unwrap();
    let copy = copies.path().join("copy");
    let (mut store, _) = on_disk(&folder);
    assert_eq!(stored(&mut store, batch(1, 16, b"mine")), Ok(()));
    store.back_up(copy.clone()).blocking_recv().unwrap().unwrap();
    close(store);
    let refused = |from: &Path, node, mesh| {
        let refused = restore(from, back.path(), node, mesh, Trust::AskPeers).unwrap_err();
        assert!(!back.path().join(FILE_NAME).exists(), "{refused}");
        assert_eq!(std::fs::read_dir(back.path()).unwrap().count(), 0, "nothing is left behind");
        refused.to_string()
    };
    assert!(refused(&copy, NodeId([9; 32]), MESH).contains("another node key"));
    assert!(refused(&copy, NODE, MeshId([9; 32])).contains("another mesh"));
    assert!(refused(&copies.path().join("none"), NODE, MESH).contains("cannot open"));
    let text = copies.path().join("text");
    std::fs::write(&text, "hello").unwrap();
    assert!(refused(&text, NODE, MESH).contains("damaged"));
    let mut bytes = std::fs::read(&copy).unwrap();
    let middle = bytes.windows(4).position(|four| four == b"mine").unwrap();
    bytes[middle] ^= 1;
    std::fs::write(&copy, bytes).unwrap();
    assert!(refused(&copy, NODE, MESH).contains("damaged"));
}
