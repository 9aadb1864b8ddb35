//! Tests of a node whose disk stalls.

mod inbox;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::identity::{Keypair, MeshId, NodeId};
use knhk_mesh_core::messages::Receipt;
use knhk_mesh_core::node::{Phase, Restored};
use knhk_mesh_store::wal::WalFile;
use parking_lot::{Condvar, Mutex};
use redb::backends::InMemoryBackend;
use redb::{BackendError, Database, StorageBackend};
use tempfile::TempDir;

use super::{Store, StoreError, database};
use crate::transport::memory::MemoryHub;
use crate::{Identity, Mesh, TransportKind};

/// A disk in memory whose syncs can be blocked.
#[derive(Clone, Debug, Default)]
struct FakeDisk {
    bytes: Arc<InMemoryBackend>,
    log: Arc<InMemoryBackend>,
    state: Arc<Mutex<DiskState>>,
    changed: Arc<Condvar>,
}

#[derive(Debug, Default)]
struct DiskState {
    /// Whether syncs block.
    stalled: bool,
    syncs: usize,
}

impl FakeDisk {
    fn with<R>(&self, change: impl FnOnce(&mut DiskState) -> R) -> R {
        let result = change(&mut self.state.lock());
        self.changed.notify_all();
        result
    }
}

impl StorageBackend for FakeDisk {
    fn len(&self) -> Result<u64, BackendError> {
        self.bytes.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.bytes.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.bytes.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |disk| disk.stalled);
        state.syncs += 1;
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.bytes.write(offset, data)
    }
}

fn open_for(disk: &FakeDisk, node: NodeId, mesh: MeshId) -> Result<(Store, Restored), StoreError> {
    let disk = disk.clone();
    let path = PathBuf::from("fake");
    let backend = Arc::new(FakeDisk { bytes: Arc::clone(&disk.log), ..disk.clone() });
    let log = WalFile { path: "fake log".into(), size: 1 << 20, backend: Some(backend) };
    Store::open_with(path.clone(), log, node, mesh, move || {
        let opened = Database::builder().create_with_backend(disk.clone());
        opened.map_err(|error| database::refused(&path, error))
    })
}

async fn node_on(disk: &FakeDisk, folder: &TempDir) -> Mesh {
    let builder = Mesh::builder()
        .transport(TransportKind::Memory(MemoryHub::new()))
        .identity(Identity::New(Keypair::from_secret(&[1; 32])))
        .data_dir(folder.path());
    let disk = disk.clone();
    let open = move |_: &Path, node, mesh| open_for(&disk, node, mesh);
    crate::api::join::join_with(builder, Box::new(open)).await.unwrap()
}

type Write = tokio::task::JoinHandle<Result<Receipt, WriteError>>;

/// Stalls `disk` and makes as many writes as `node` accepts, each in its own frame. Pauses the
/// clock.
async fn write_while_it_stalls(disk: &FakeDisk, node: &Mesh) -> Vec<Write> {
    node.set("key", "stored").await.unwrap();
    disk.with(|disk| disk.stalled = true);
    tokio::time::pause();
    let mut writes = Vec::new();
    for i in 0..1_024 {
        let node = node.clone();
        let key = format!("{}", i % 100);
        let value = format!("{i}");
        writes.push(tokio::spawn(async move { node.set(key, value).await }));
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    writes
}

#[tokio::test]
async fn a_stalled_disk_delays_writes_and_nothing_else() {
    let disk = FakeDisk::default();
    let folder = TempDir::new().unwrap();
    let node = node_on(&disk, &folder).await;
    let writes = write_while_it_stalls(&disk, &node).await;
    let asked = tokio::time::timeout(Duration::from_secs(60), async {
        assert_eq!(node.get("key").await.unwrap().unwrap().value, "stored");
        assert_eq!(node.status().await.unwrap().phase, Phase::Ready);
        node.set("one", "more").await
    });
    let refused = asked.await.expect("the disk is not asked").unwrap_err();
    assert_eq!(refused, WriteError::Busy { waiting: 1_024 });
    assert!(writes.iter().all(|write| !write.is_finished()), "nothing is acknowledged");
    disk.with(|disk| disk.stalled = false);
}

#[tokio::test]
async fn closing_waits_for_a_stalled_disk_and_acknowledges_the_writes() {
    let disk = FakeDisk::default();
    let folder = TempDir::new().unwrap();
    let node = node_on(&disk, &folder).await;
    let writes = write_while_it_stalls(&disk, &node).await;
    let closing = tokio::spawn(async move { node.close().await });
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!closing.is_finished(), "the disk has not answered");
    tokio::time::resume();
    disk.with(|disk| disk.stalled = false);
    tokio::time::timeout(Duration::from_secs(30), closing).await.expect("closing ends").unwrap();
    for write in writes {
        write.await.unwrap().unwrap();
    }
    let node = node_on(&disk, &folder).await;
    assert_eq!(node.get("23").await.unwrap().unwrap().value, "1023");
}
