//! The content-addressed store for files and for the bodies, results and logs of tasks, with its
//! quota. File names consist of hash and size, so neither a peer nor a program chooses a path.
//!
//! ```text
//!   files/mesh/HASH-SIZE        a complete blob; files/region/ has the same layout
//!              HASH-SIZE.part   an incomplete or damaged blob
//!              HASH-SIZE.tree   the Merkle tree that proves its ranges
//!              *.new            a blob that is being written; removed at start
//!   files/mesh-tasks/           the same for bodies, results and logs; so is region-tasks/
//! ```
//!
//! Only the methods that say "Blocks" do disk I/O.

mod batch;
mod error;
pub mod ranges;
mod shares;
mod writing;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use data_encoding::HEXLOWER;
use knhk_mesh_core::identity::{NodeId, Scope};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::dropped::Dropped;
use crate::protocol::files::Content;
use ranges::{BlobFiles, Range};
use shares::Usage;

pub use batch::BlobBatch;
pub use error::FileError;
pub use shares::Share;
pub use writing::{BlobWriter, Part};

/// The default number of bytes that files may take in the data folder of a node: 10 GiB.
pub const FILE_QUOTA: u64 = 10 << 30;
/// The maximum number of file blobs. Each takes a record and some memory.
const MAX_FILE_ITEMS: usize = 10_000;
/// The maximum number of task blobs, which take no record.
const MAX_TASK_ITEMS: usize = 500_000;

const WHOLE: &str = "";
const PART: &str = ".part";
const TREE: &str = ".tree";

/// Selects a subfolder: the scope of its blobs, and whether they belong to tasks.
pub type Area = (Scope, bool);

/// The blobs in one data folder.
pub struct BlobStore {
    folder: PathBuf,
    /// The maximum total size in bytes.
    pub quota: u64,
    state: Mutex<State>,
    /// Held while files are renamed or removed, so that `state` is never locked during disk I/O.
    renaming: Mutex<()>,
}

#[derive(Default)]
struct State {
    items: BTreeMap<Content, Item>,
    /// How many of them belong to tasks.
    task_items: usize,
    /// The bytes that all blobs are charged, plus the reservations for new ones.
    used: u64,
    /// What the blobs of each other member take.
    usage: BTreeMap<NodeId, Usage>,
    /// Incremented whenever a pin is dropped. See [`BlobStore::remove`].
    epoch: u64,
    /// The number of [`RemovalPause`]s.
    pauses: usize,
}

/// The state of a stored blob.
#[derive(Clone, Copy)]
pub struct Item {
    /// Whether it is complete, and not known to be damaged.
    pub is_whole: bool,
    /// Whether it was complete until this process found damage.
    pub was_whole: bool,
    /// The number of [`Pin`]s.
    pub pins: usize,
    /// Whether this process has seen a name for it.
    pub was_named: bool,
    /// When this process first saw it.
    pub since: Instant,
    /// The epoch at which its last pin was dropped.
    unpinned: u64,
    /// The bytes that count against the quota: its size, unless it is an abandoned partial copy.
    charged: u64,
    /// The share against which it counts; `None` for this node's own blobs, or if unknown.
    share: Option<Share>,
}

impl State {
    fn item(&mut self, content: Content) -> &mut Item {
        self.items.entry(content).or_insert_with(|| {
            self.used += content.size;
            self.task_items += usize::from(content.of_task);
            Item {
                is_whole: false,
                was_whole: false,
                pins: 0,
                was_named: false,
                since: Instant::now(),
                unpinned: 0,
                charged: content.size,
                share: None,
            }
        })
    }
}

/// Protects a blob from removal while it is written or its name is published.
pub struct Pin {
    store: Arc<BlobStore>,
    /// The pinned blob.
    pub content: Content,
}

impl Drop for Pin {
    fn drop(&mut self) {
        let state = &mut *self.store.state.lock();
        state.epoch += 1;
        if let Some(item) = state.items.get_mut(&self.content) {
            item.pins -= 1;
            item.unpinned = state.epoch;
            item.was_named = true;
        }
    }
}

/// Protects all blobs from removal while a backup determines which ones it needs.
pub struct RemovalPause(Arc<BlobStore>);

impl RemovalPause {
    /// Pins `content` if it is stored here.
    pub fn pin(&self, content: Content) -> Option<Pin> {
        self.0.state.lock().items.get_mut(&content)?.pins += 1;
        Some(Pin { store: Arc::clone(&self.0), content })
    }
}

impl Drop for RemovalPause {
    fn drop(&mut self) {
        self.0.state.lock().pauses -= 1;
    }
}

impl BlobStore {
    /// Suspends all removals until the guard is dropped.
    pub fn pause_removal(self: &Arc<Self>) -> RemovalPause {
        self.state.lock().pauses += 1;
        RemovalPause(Arc::clone(self))
    }

    /// An empty store. It neither scans `data_folder` nor creates a folder.
    pub(crate) fn new(data_folder: &Path, quota: u64) -> Arc<Self> {
        Arc::new(BlobStore {
            folder: data_folder.join("files"),
            quota,
            state: Default::default(),
            renaming: Default::default(),
        })
    }

    /// Scans the blobs in `data_folder`, and removes the leftovers of a crash. Blocks.
    pub fn open(data_folder: &Path, quota: u64) -> Arc<Self> {
        let store = BlobStore::new(data_folder, quota);
        for area in Scope::ALL.into_iter().flat_map(|scope| [(scope, false), (scope, true)]) {
            match store.scan(area) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                scanned => drop(scanned.or_warn("the folder of files cannot be read")),
            }
        }
        let partial = |(content, item): (&Content, &Item)| (!item.is_whole).then_some(*content);
        let partial: Vec<_> = store.state.lock().items.iter().filter_map(partial).collect();
        for content in &partial {
            store.release_reservation(content);
        }
        store
    }

    fn scan(&self, area: Area) -> io::Result<()> {
        for entry in fs::read_dir(self.folder_of(area))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let (stem, suffix) = name.split_at(name.find('.').unwrap_or(name.len()));
            let is_left_over = match (parse(area, stem), suffix) {
                (Some(content), WHOLE | PART) => {
                    self.state.lock().item(content).is_whole |= suffix == WHOLE;
                    false
                }
                (Some(content), TREE) => !self.has(&content, WHOLE) && !self.has(&content, PART),
                _ => suffix.ends_with(".new"),
            };
            if is_left_over {
                fs::remove_file(entry.path()).or_warn("an unfinished file cannot be removed");
            }
        }
        Ok(())
    }

    fn folder_of(&self, area: Area) -> PathBuf {
        let (scope, of_task) = area;
        self.folder.join(format!("{}{}", scope.name(), if of_task { "-tasks" } else { "" }))
    }

    fn path(&self, content: &Content, suffix: &str) -> PathBuf {
        let name = format!("{}-{}{suffix}", HEXLOWER.encode(&content.hash), content.size);
        self.folder_of((content.scope, content.of_task)).join(name)
    }

    /// Whether the file exists. An I/O error counts as yes.
    fn has(&self, content: &Content, suffix: &str) -> bool {
        self.path(content, suffix).try_exists().unwrap_or(true)
    }

    fn failed(&self, reason: io::Error) -> FileError {
        FileError::of_disk(&self.folder, reason)
    }

    /// The bytes that count against the quota.
    pub fn used(&self) -> u64 {
        self.state.lock().used
    }

    /// The state of a blob, if it is stored here.
    pub fn item(&self, content: &Content) -> Option<Item> {
        self.state.lock().items.get(content).copied()
    }

    /// Whether a blob is stored here and complete.
    pub fn is_whole(&self, content: &Content) -> bool {
        self.item(content).is_some_and(|item| item.is_whole)
    }

    /// Returns whether the blob is complete, and protects it from a removal with an earlier epoch.
    pub fn keep(&self, content: &Content) -> bool {
        let state = &mut *self.state.lock();
        state.epoch += 1;
        let Some(item) = state.items.get_mut(content) else { return false };
        item.unpinned = state.epoch;
        item.is_whole
    }

    /// All file blobs, and the epoch for [`BlobStore::remove`].
    pub fn items(&self) -> (BTreeMap<Content, Item>, u64) {
        let state = self.state.lock();
        let files = state.items.iter().take_while(|(content, _)| !content.of_task);
        (files.map(|(content, item)| (*content, *item)).collect(), state.epoch)
    }

    /// All task blobs, and the epoch for [`BlobStore::remove`].
    pub fn task_contents(&self) -> (Vec<Content>, u64) {
        let state = self.state.lock();
        let all = state.items.keys().rev().take_while(|content| content.of_task);
        (all.copied().collect(), state.epoch)
    }

    /// The task blobs that are incomplete and not pinned.
    pub fn incomplete_task_contents(&self) -> Vec<Content> {
        let state = self.state.lock();
        let all = state.items.iter().rev().take_while(|(content, _)| content.of_task);
        all.filter(|(_, item)| !item.is_whole && item.pins == 0)
            .map(|(content, _)| *content)
            .collect()
    }

    /// Whether any task blob of `scope` is stored here.
    pub fn has_task_contents(&self, scope: Scope) -> bool {
        let first = Content { of_task: true, scope, hash: [0; 32], size: 0 };
        self.state
            .lock()
            .items
            .range(first..)
            .next()
            .is_some_and(|(content, _)| content.scope == scope)
    }

    /// Records that a name refers to this blob.
    pub fn note_name(&self, content: &Content) {
        self.state.lock().items.entry(*content).and_modify(|item| item.was_named = true);
    }

    fn pin(self: &Arc<Self>, content: Content, is_whole: bool) -> Pin {
        let mut state = self.state.lock();
        state.charge(content, content.size, None);
        let item = state.item(content);
        item.pins += 1;
        item.is_whole |= is_whole;
        Pin { store: Arc::clone(self), content }
    }

    /// Removes a blob, unless it has been pinned since `epoch`: it may then have a name that the
    /// caller has not seen. Blocks.
    pub fn remove(&self, content: &Content, epoch: u64) {
        let _renaming = self.renaming.lock();
        let mut state = self.state.lock();
        let is_kept = |item: &Item| state.pauses > 0 || item.pins > 0 || item.unpinned > epoch;
        if state.items.get(content).is_none_or(is_kept) {
            return;
        }
        state.uncharge(content);
        state.items.remove(content);
        state.task_items -= usize::from(content.of_task);
        drop(state);
        for suffix in [WHOLE, PART, TREE] {
            remove_if_there(&self.path(content, suffix)).or_warn("a file cannot be removed");
        }
    }

    fn open_files(&self, content: &Content) -> io::Result<BlobFiles> {
        let open = |suffix| File::open(self.path(content, suffix));
        // A partial file can be renamed to its final name between two attempts.
        let data = open(WHOLE).or_else(|_| open(PART)).or_else(|_| open(WHOLE))?;
        Ok(BlobFiles { content: *content, data, tree: open(TREE)? })
    }

    /// Returns a range with its proof for a peer, which verifies it. Blocks.
    pub fn encode(&self, content: &Content, index: u32) -> Option<Vec<u8>> {
        let encoded = self.open_files(content).and_then(|files| files.encode(index));
        encoded.inspect_err(|_| drop(self.read(content, index))).ok()
    }

    /// Reads and verifies a range. If it is missing or wrong, the blob is marked incomplete.
    /// Blocks.
    pub fn read(&self, content: &Content, index: u32) -> Option<Range> {
        let was_whole = self.item(content)?.is_whole;
        match self.open_files(content).and_then(|files| files.read(index)) {
            Ok(Some(range)) => return Some(range),
            // Other errors, such as too many open files, do not mean that the blob is damaged.
            Err(error) if error.kind() != io::ErrorKind::NotFound && !is_bad_sector(&error) => {
                Err::<(), _>(error).or_debug("a file cannot be read");
            }
            _ if was_whole => self.note_damage(content),
            _ => {}
        }
        None
    }

    /// Reads and verifies these ranges, and stops at the first that fails. [`BlobStore::read`] has
    /// to find out whether that one is damaged. Blocks.
    pub fn read_while_intact(&self, content: &Content, indexes: &[u32]) -> Vec<Range> {
        let Ok(files) = self.open_files(content) else { return Vec::new() };
        indexes.iter().map_while(|&index| files.read(index).ok()?).collect()
    }

    /// Marks blobs as incomplete whose files were deleted from the disk. Blocks.
    pub fn look_for_losses(&self) {
        let is_lost = |content: &Content| !self.has(content, WHOLE) || !self.has(content, TREE);
        for (content, item) in self.items().0 {
            if item.is_whole && is_lost(&content) {
                self.note_damage(&content);
            }
        }
    }

    /// Marks a blob as incomplete. Its valid ranges are still served, and need not be fetched
    /// again.
    fn note_damage(&self, content: &Content) {
        let _renaming = self.renaming.lock();
        let mut state = self.state.lock();
        let Some(item) = state.items.get_mut(content).filter(|item| item.is_whole) else { return };
        item.is_whole = false;
        item.was_whole = true;
        drop(state);
        let path = self.path(content, WHOLE);
        tracing::warn!(
            target: "knhk_mesh",
            path = %path.display(),
            "a file is damaged or lost, so it is fetched from other members; check this disk"
        );
        fs::rename(&path, self.path(content, PART)).or_debug("a damaged file keeps its name");
    }
}

/// Whether this is `EIO`, which is 5 on all Unix systems and has no `ErrorKind`.
fn is_bad_sector(error: &io::Error) -> bool {
    cfg!(unix) && error.raw_os_error() == Some(5)
}

fn parse(area: Area, stem: &str) -> Option<Content> {
    let (scope, of_task) = area;
    let (hash, size) = stem.split_once('-')?;
    let hash = HEXLOWER.decode(hash.as_bytes()).ok()?.try_into().ok()?;
    Some(Content { of_task, ..Content::new(scope, hash, size.parse().ok()?)? })
}

fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
