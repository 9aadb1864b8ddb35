//! The contents of files that a node holds, and its quota. Names on the disk are made of hashes and
//! sizes, so neither a peer nor a program chooses a path.
//!
//! ```text
//!   files/mesh/HASH-SIZE        the bytes, as they are; files/region/ has the same
//!              HASH-SIZE.part   a copy that is unfinished or damaged
//!              HASH-SIZE.tree   the hashes that prove its ranges
//!              *.new            a file that is being put; a start removes it
//!   files/mesh-tasks/           the same for bodies, results and logs; so is region-tasks/
//! ```
//!
//! The methods that say so block on the disk. The others never wait for it.

mod error;
pub mod ranges;
mod writing;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use data_encoding::HEXLOWER;
use knhk_mesh_core::identity::Scope;
use tokio::time::Instant;

use crate::dropped::Dropped;
use crate::protocol::files::Content;
use ranges::{Pair, Range};

pub use error::FileError;
pub use writing::{BlobWriter, Part};

/// The default number of bytes that files may take in the data folder of a node: 10 GiB.
pub const FILE_QUOTA: u64 = 10 << 30;
/// The most contents. Each takes a record, and some memory.
const MOST_ITEMS: usize = 10_000;
/// The same for the contents of tasks, which take no record.
const MAX_TASK_ITEMS: usize = 500_000;

const WHOLE: &str = "";
const PART: &str = ".part";
const TREE: &str = ".tree";

/// A folder of contents: their scope, and whether they belong to tasks.
pub type Area = (Scope, bool);

/// The contents in one data folder.
pub struct BlobStore {
    folder: PathBuf,
    pub quota: u64,
    state: Mutex<State>,
    /// Held while files get or lose their names, so that `state` is never held over the disk.
    renaming: Mutex<()>,
}

#[derive(Default)]
struct State {
    items: BTreeMap<Content, Item>,
    /// How many of them belong to tasks.
    task_items: usize,
    /// The sizes of all items, and what is reserved for new ones.
    used: u64,
    /// Rises whenever a pin ends.
    epoch: u64,
    /// The number of [`RemovalPause`]s.
    pauses: usize,
}

/// What is known about a content that is here.
#[derive(Clone, Copy)]
pub struct Item {
    pub is_whole: bool,
    /// Whether this process has found damage in it.
    pub was_whole: bool,
    pub pins: usize,
    /// Whether this process knows that it has had a name.
    pub was_named: bool,
    pub since: Instant,
    /// The epoch at which its last pin ended.
    unpinned: u64,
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
            }
        })
    }
}

/// Keeps a content from being removed, while it is written or gets its name.
pub struct Pin {
    shelf: Arc<BlobStore>,
    pub content: Content,
}

impl Drop for Pin {
    fn drop(&mut self) {
        let state = &mut *self.shelf.lock();
        state.epoch += 1;
        if let Some(item) = state.items.get_mut(&self.content) {
            (item.pins, item.unpinned, item.was_named) = (item.pins - 1, state.epoch, true);
        }
    }
}

/// Keeps all contents from being removed, while a backup finds out which ones it needs.
pub struct RemovalPause(Arc<BlobStore>);

impl RemovalPause {
    /// Pins `content`, if it is here.
    pub fn pin(&self, content: Content) -> Option<Pin> {
        self.0.lock().items.get_mut(&content)?.pins += 1;
        Some(Pin { shelf: Arc::clone(&self.0), content })
    }
}

impl Drop for RemovalPause {
    fn drop(&mut self) {
        self.0.lock().pauses -= 1;
    }
}

impl BlobStore {
    pub fn pause_removal(self: &Arc<Self>) -> RemovalPause {
        self.lock().pauses += 1;
        RemovalPause(Arc::clone(self))
    }

    /// A shelf that knows nothing of what is in `data_folder`. It creates no folder yet.
    pub fn new(data_folder: &Path, quota: u64) -> Arc<Self> {
        let (state, renaming) = Default::default();
        Arc::new(BlobStore { folder: data_folder.join("files"), quota, state, renaming })
    }

    /// Finds the contents in `data_folder`, and removes what a crash left behind. Blocks.
    pub fn open(data_folder: &Path, quota: u64) -> Arc<Self> {
        let shelf = BlobStore::new(data_folder, quota);
        for area in Scope::ALL.into_iter().flat_map(|scope| [(scope, false), (scope, true)]) {
            match shelf.scan(area) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                scanned => drop(scanned.or_warn("the folder of files cannot be read")),
            }
        }
        shelf
    }

    fn scan(&self, area: Area) -> io::Result<()> {
        for entry in fs::read_dir(self.folder_of(area))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let (stem, ending) = name.split_at(name.find('.').unwrap_or(name.len()));
            let is_left_over = match (parse(area, stem), ending) {
                (Some(content), WHOLE | PART) => {
                    self.lock().item(content).is_whole |= ending == WHOLE;
                    false
                }
                (Some(content), TREE) => !self.has(&content, WHOLE) && !self.has(&content, PART),
                _ => ending.ends_with(".new"),
            };
            if is_left_over {
                fs::remove_file(entry.path()).or_warn("an unfinished file cannot be removed");
            }
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn renaming(&self) -> MutexGuard<'_, ()> {
        self.renaming.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn folder_of(&self, (scope, of_task): Area) -> PathBuf {
        self.folder.join(format!("{}{}", scope.name(), if of_task { "-tasks" } else { "" }))
    }

    fn path(&self, content: &Content, ending: &str) -> PathBuf {
        let name = format!("{}-{}{ending}", HEXLOWER.encode(&content.hash), content.size);
        self.folder_of((content.scope, content.of_task)).join(name)
    }

    /// In doubt, the file is there.
    fn has(&self, content: &Content, ending: &str) -> bool {
        self.path(content, ending).try_exists().unwrap_or(true)
    }

    fn failed(&self, reason: io::Error) -> FileError {
        FileError::of_disk(&self.folder, reason)
    }

    pub fn used(&self) -> u64 {
        self.lock().used
    }

    pub fn item(&self, content: &Content) -> Option<Item> {
        self.lock().items.get(content).copied()
    }

    pub fn is_whole(&self, content: &Content) -> bool {
        self.item(content).is_some_and(|item| item.is_whole)
    }

    /// Returns whether the content is whole, and spares it from a removal that has begun before.
    pub fn keep(&self, content: &Content) -> bool {
        let state = &mut *self.lock();
        state.epoch += 1;
        let Some(item) = state.items.get_mut(content) else { return false };
        item.unpinned = state.epoch;
        item.is_whole
    }

    /// The contents of all files, and the epoch for [`BlobStore::remove`].
    pub fn items(&self) -> (BTreeMap<Content, Item>, u64) {
        let state = self.lock();
        let files = state.items.iter().take_while(|(content, _)| !content.of_task);
        (files.map(|(content, item)| (*content, *item)).collect(), state.epoch)
    }

    /// The same for the contents of tasks.
    pub fn task_contents(&self) -> (Vec<Content>, u64) {
        let state = self.lock();
        let all = state.items.keys().rev().take_while(|content| content.of_task);
        (all.copied().collect(), state.epoch)
    }

    pub fn incomplete_task_contents(&self) -> Vec<Content> {
        let state = self.lock();
        let all = state.items.iter().rev().take_while(|(content, _)| content.of_task);
        all.filter(|(_, item)| !item.is_whole && item.pins == 0).map(|(it, _)| *it).collect()
    }

    pub fn has_task_contents(&self, scope: Scope) -> bool {
        let first = Content { of_task: true, scope, hash: [0; 32], size: 0 };
        self.lock().items.range(first..).next().is_some_and(|(it, _)| it.scope == scope)
    }

    pub fn note_name(&self, content: &Content) {
        self.lock().items.entry(*content).and_modify(|item| item.was_named = true);
    }

    fn pin(self: &Arc<Self>, content: Content, is_whole: bool) -> Pin {
        let mut state = self.lock();
        let item = state.item(content);
        item.pins += 1;
        item.is_whole |= is_whole;
        Pin { shelf: Arc::clone(self), content }
    }

    /// Removes a content, unless it has been pinned since `epoch`: it may have got a name that the
    /// caller has not seen. Blocks.
    pub fn remove(&self, content: &Content, epoch: u64) {
        let _renaming = self.renaming();
        let mut state = self.lock();
        let is_kept = |item: &Item| state.pauses > 0 || item.pins > 0 || item.unpinned > epoch;
        if state.items.get(content).is_none_or(is_kept) {
            return;
        }
        state.items.remove(content);
        state.used -= content.size;
        state.task_items -= usize::from(content.of_task);
        drop(state);
        for ending in [WHOLE, PART, TREE] {
            remove_if_there(&self.path(content, ending)).or_warn("a file cannot be removed");
        }
    }

    fn pair(&self, content: &Content) -> io::Result<Pair> {
        let open = |ending| File::open(self.path(content, ending));
        // A part can become whole between two tries.
        let data = open(WHOLE).or_else(|_| open(PART)).or_else(|_| open(WHOLE))?;
        Ok(Pair { content: *content, data, tree: open(TREE)? })
    }

    /// Returns a range with its proof for a peer, which verifies it. Blocks.
    pub fn encode(&self, content: &Content, index: u32) -> Option<Vec<u8>> {
        let encoded = self.pair(content).and_then(|pair| pair.encode(index));
        encoded.inspect_err(|_| drop(self.read(content, index))).ok()
    }

    /// Returns a range if it is here and right. A copy that lacks it is not whole any more. Blocks.
    pub fn read(&self, content: &Content, index: u32) -> Option<Range> {
        let was_whole = self.item(content)?.is_whole;
        match self.pair(content).and_then(|pair| pair.read(index)) {
            Ok(Some(range)) => return Some(range),
            // A lack of open files, for example, says nothing about the copy.
            Err(error) if error.kind() != io::ErrorKind::NotFound && !is_bad_sector(&error) => {
                Err::<(), _>(error).or_debug("a file cannot be read");
            }
            _ if was_whole => self.note_damage(content),
            _ => {}
        }
        None
    }

    /// Notices the copies that somebody has removed from the disk. Blocks.
    pub fn look_for_losses(&self) {
        let is_lost = |content: &Content| !self.has(content, WHOLE) || !self.has(content, TREE);
        for (content, item) in self.items().0 {
            if item.is_whole && is_lost(&content) {
                self.note_damage(&content);
            }
        }
    }

    /// Turns a copy into a part. Its right ranges are still served, and need not be fetched.
    fn note_damage(&self, content: &Content) {
        let _renaming = self.renaming();
        let mut state = self.lock();
        let Some(item) = state.items.get_mut(content).filter(|item| item.is_whole) else { return };
        (item.is_whole, item.was_whole) = (false, true);
        drop(state);
        let path = self.path(content, WHOLE);
        tracing::warn!(target: "knhk_mesh", path = %path.display(), "a file is damaged or lost");
        fs::rename(&path, self.path(content, PART)).or_debug("a damaged file keeps its name");
    }
}

/// `EIO` has this number on all Unix systems, and no kind of its own.
fn is_bad_sector(error: &io::Error) -> bool {
    cfg!(unix) && error.raw_os_error() == Some(5)
}

fn parse((scope, of_task): Area, stem: &str) -> Option<Content> {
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
