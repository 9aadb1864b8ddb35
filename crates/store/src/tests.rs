//! Tests of a store on a disk that works.

use bytes::Bytes;
use knhk_mesh_core::identity::Incarnation;
use knhk_mesh_core::messages::sink::Stored;

use super::file::FILE_NAME;
use super::*;
use tempfile::TempDir;

const NODE_A: NodeId = NodeId([1; 32]);
const MESH_A: MeshId = MeshId([2; 32]);

fn open(folder: impl AsRef<Path>) -> Result<(Store, Restored), StoreError> {
    Store::open(folder.as_ref(), NODE_A, MESH_A)
}

/// Waits for the next answer.
pub(super) fn answer(store: &mut Store) -> Option<Answer> {
    match store {
        Store::Memory => None,
        Store::Disk(disk) => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
            let limit = std::time::Duration::from_secs(60);
            let next = async { tokio::time::timeout(limit, disk.answers().recv()).await };
            runtime.unwrap().block_on(next).expect("the store answers")
        }
    }
}

/// Closes `store` and waits until its file is free.
pub(super) fn close(mut store: Store) {
    store.close();
    while answer(&mut store).is_some() {}
}

fn batch(id: u64, slot: u16, bytes: &'static [u8]) -> Persist {
    let record =
        Stored { key: slot.to_le_bytes().to_vec().into(), bytes: Bytes::from_static(bytes) };
    Persist { id: PersistId(id), incarnation: Some(Incarnation(40 + id)), records: vec![record] }
}

#[test]
fn acknowledged_batches_are_there_after_a_restart() {
    let folder = TempDir::new().unwrap();
    let (mut store, found) = open(&folder).unwrap();
    assert!(found.incarnation.is_none() && found.records.is_empty());
    for one in [batch(1, 16, b"old"), batch(2, 17, b"other"), batch(3, 16, b"new")] {
        assert!(store.persist(one).is_none());
    }
    while answer(&mut store).expect("the store is open") != (PersistId(3), Ok(())) {}
    close(store);
    let (_store, found) = open(&folder).unwrap();
    assert_eq!(found.incarnation, Some(Incarnation(43)));
    assert_eq!(found.records, [Bytes::from("new"), Bytes::from("other")]);
}

#[test]
fn the_file_shrinks_after_most_records_were_deleted_and_keeps_the_others() {
    let folder = TempDir::new().unwrap();
    let size = || folder.path().join(FILE_NAME).metadata().unwrap().len();
    let (mut store, _) = open(&folder).unwrap();
    let mut commit = |batches: Vec<Persist>| {
        let last = batches[batches.len() - 1].id;
        batches.into_iter().for_each(|one| assert!(store.persist(one).is_none()));
        while answer(&mut store).expect("the store is open") != (last, Ok(())) {}
    };
    commit((1..=200).map(|n| batch(n, n as u16, &[7; 30_000])).collect());
    commit(vec![batch(201, 999, b"kept")]);
    assert!(size() > 6_000_000);
    commit((1..=200).map(|n| batch(201 + n, n as u16, b"")).collect());
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while size() > 1_000_000 {
        assert!(std::time::Instant::now() < deadline, "{} bytes stay", size());
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    commit(vec![batch(500, 1_000, b"new")]);
    close(store);
    assert_eq!(open(&folder).unwrap().1.records, [Bytes::from("kept"), Bytes::from("new")]);
}

#[test]
fn closing_commits_waiting_batches() {
    let folder = TempDir::new().unwrap();
    let (store, _) = open(&folder).unwrap();
    (0..10).for_each(|id| drop(store.persist(batch(id, 16 + id as u16, b"x"))));
    close(store);
    assert_eq!(open(&folder).unwrap().1.records.len(), 10);
}

#[test]
fn a_store_of_another_key_or_mesh_is_refused_and_not_changed() {
    let folder = TempDir::new().unwrap();
    close(open(&folder).unwrap().0);
    for (node, mesh, named) in
        [(NodeId([9; 32]), MESH_A, "node key"), (NODE_A, MeshId([9; 32]), "mesh")]
    {
        let refused = Store::open(folder.path(), node, mesh).err();
        assert!(
            matches!(refused, Some(StoreError::Foreign { what, .. }) if what == named),
            "{refused:?}"
        );
    }
    close(open(&folder).unwrap().0);
}

#[test]
fn a_store_in_use_is_refused() {
    let folder = TempDir::new().unwrap();
    let (_held, _) = open(&folder).unwrap();
    assert!(matches!(open(&folder).err(), Some(StoreError::InUse { .. })));
}

#[test]
fn a_damaged_file_is_refused() {
    let folder = TempDir::new().unwrap();
    create_folder(folder.path()).unwrap();
    std::fs::write(folder.path().join(FILE_NAME), vec![7; 20_000]).unwrap();
    assert!(matches!(open(&folder).err(), Some(StoreError::Damaged { .. })));
}

#[test]
fn a_folder_that_cannot_be_created_is_refused() {
    let parent = TempDir::new().unwrap();
    let folder = parent.path().join("node");
    std::fs::write(&folder, "a file").unwrap();
    let refused = open(&folder).err();
    assert!(matches!(refused, Some(StoreError::Unusable { .. })), "{refused:?}");
}

#[cfg(unix)]
#[test]
fn folder_and_file_are_private() {
    use std::os::unix::fs::PermissionsExt;
    let parent = TempDir::new().unwrap();
    let folder = parent.path().join("node");
    let (_store, _) = open(&folder).unwrap();
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&folder), 0o700);
    assert_eq!(mode(&folder.join(FILE_NAME)), 0o600);
}

#[test]
fn without_a_disk_the_answer_comes_at_once() {
    assert_eq!(Store::Memory.persist(batch(7, 16, b"x")), Some((PersistId(7), Ok(()))));
}

#[test]
fn an_inspection_returns_the_error_of_a_start_and_changes_nothing() {
    let parent = TempDir::new().unwrap();
    let folder = parent.path().join("node");
    assert!(inspect(&folder, Some(NODE_A), MESH_A).is_ok());
    assert!(!folder.exists(), "the folder was created");
    let (store, _) = open(&folder).unwrap();
    let used = inspect(&folder, Some(NODE_A), MESH_A);
    assert!(matches!(used, Err(StoreError::InUse { .. })), "{used:?}");
    close(store);
    assert!(inspect(&folder, Some(NODE_A), MESH_A).is_ok());
    assert!(inspect(&folder, None, MESH_A).is_ok());
    let foreign = |node, mesh| match inspect(&folder, Some(node), mesh) {
        Err(StoreError::Foreign { what, .. }) => what,
        other => panic!("{other:?}"),
    };
    assert_eq!(foreign(NodeId([9; 32]), MESH_A), "node key");
    assert_eq!(foreign(NODE_A, MeshId([9; 32])), "mesh");
    std::fs::write(folder.join(FILE_NAME), b"no database at all").unwrap();
    let damaged = inspect(&folder, Some(NODE_A), MESH_A);
    assert!(matches!(damaged, Err(StoreError::Damaged { .. })), "{damaged:?}");
}
