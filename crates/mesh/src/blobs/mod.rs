//! The files of a mesh (ADR 0075). Every node knows all names, two lasting nodes hold the bytes,
//! and the others fetch them range by range when a program reads them.
//!
//! ```text
//!   put ──► shelf ──► catalogue.rs: name and holder ──► securing.rs: "keep a copy", a sample
//!   peer ─► serving.rs ──► a range from the shelf, or copying.rs ──► download.rs ──► shelf
//!   get ──► download.rs: the shelf, or else any holder
//!   keeper.rs: removes what has no name, tells what is here, and replaces lost copies
//!   task_contents.rs: the same for the contents of tasks, which have no names
//! ```

pub(crate) mod catalogue;
mod copying;
pub(crate) mod download;
mod keeper;
mod peers;
pub(crate) mod securing;
mod serving;
mod task_contents;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use knhk_mesh_core::identity::{NodeId, Scope};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::fs::blocking;
use crate::node_task::{NodeHandle, Shared};
use crate::protocol::files::Content;
use crate::storage::blob_store::BlobStore;
use crate::transport::Transport;
use crate::transport::exchange::Exchange;

/// The part of a node that stores, serves and fetches files.
pub(crate) struct Blobs {
    handle: NodeHandle,
    exchange: Arc<Exchange>,
    /// `None` without a data folder.
    pub(crate) shelf: Option<Arc<BlobStore>>,
    /// Wakes the keeper.
    pub(crate) changed: Arc<Notify>,
    /// Tells that a content of a task has arrived.
    pub(crate) task_content_added: Notify,
    /// Changes after each round of their garbage collection.
    pub(crate) task_rounds: watch::Sender<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The copies that this node is making.
    copying: HashMap<Content, copying::Copying>,
    /// The bytes of the copies that others are making for this node.
    progress: HashMap<Content, u64>,
    /// The nodes that have shown this process that they have a copy, and when.
    confirmed: HashMap<(Content, NodeId), Instant>,
    /// Until when a peer is served without asking the node's task again.
    allowed: HashMap<(NodeId, Scope), Instant>,
    /// How many whole contents of the last round had enough copies, and how many had not.
    held: (usize, usize),
    tasks: task_contents::Tracker,
}

impl Blobs {
    /// Opens the shelf in the data folder, and starts the tasks, which end with the returned set.
    pub(crate) fn start(
        handle: &NodeHandle,
        transport: &Transport,
        shared: &Shared,
        (folder, quota): (Option<PathBuf>, u64),
    ) -> impl Future<Output = (Arc<Self>, JoinSet<Option<()>>)> + use<> {
        let (exchange, requests) = transport.exchange();
        let (handle, changed) = (handle.clone(), Arc::clone(&shared.catalogue_changed));
        async move {
            let shelf = match folder {
                Some(folder) => Some(blocking(move || BlobStore::open(&folder, quota)).await),
                None => None,
            };
            let (task_content_added, task_rounds, state) = Default::default();
            let blobs = Arc::new(Blobs {
                handle,
                exchange,
                shelf,
                changed,
                task_content_added,
                task_rounds,
                state,
            });
            let mut tasks = JoinSet::new();
            tasks.spawn(Arc::clone(&blobs).serve(requests));
            tasks.spawn(keeper::run(Arc::clone(&blobs)));
            (blobs, tasks)
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many files here have enough copies, and how many have too few.
    pub(crate) fn held(&self) -> (usize, usize) {
        self.lock().held
    }

    /// How many bytes another node has of the copy that it is making for this one.
    pub(crate) fn progress(&self, content: &Content) -> Option<u64> {
        self.lock().progress.get(content).copied()
    }
}
