//! The data folders in which nodes of this user have run. MCP clients, cron and systemd start
//! programs without the `XDG_*` variables, so this list has a place that no such variable moves:
//!
//! ```text
//!   ~/.local/state/knhk-mesh/default          ─> the default data folder, as a node last saw it
//!                            5f1c09a2e47b3d86 ─> /srv/mesh
//! ```

use std::fs::{self, DirBuilder};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use super::place::{self, variable};
use super::running::{self, Kind, Running};
use crate::control::service_mark::ServiceMark;
use crate::failure::{Code, Failure};

const DEFAULT: &str = "default";
/// Most links that are read.
const MAX_ENTRIES: usize = 4_096;

fn list() -> Option<PathBuf> {
    // `sudo` may keep the home of another user.
    let is_own = |home: fs::Metadata| home.uid() == rustix::process::getuid().as_raw();
    let home = std::env::home_dir().filter(|home| home.metadata().is_ok_and(is_own))?;
    Some(home.join(".local/state/knhk-mesh"))
}

/// Adds the folder of a running node. If that fails, only programs in its environment find it.
pub(crate) fn add(folder: &Path) -> Option<()> {
    let list = list()?;
    let folder = std::path::absolute(folder).ok()?;
    DirBuilder::new().recursive(true).mode(0o700).create(&list).ok()?;
    let mut hasher = DefaultHasher::new();
    folder.hash(&mut hasher);
    let _ = symlink(&folder, list.join(format!("{:016x}", hasher.finish())));
    let default = list.join(DEFAULT);
    if place::default_data_dir().as_ref() == Some(&folder) {
        let _ = fs::remove_file(&default);
        let _ = symlink(&folder, default);
    }
    for link in links().filter(|link| link.is_symlink() && !link.exists()) {
        let _ = fs::remove_file(link);
    }
    Some(())
}

fn links() -> impl Iterator<Item = PathBuf> {
    let list = list().filter(|list| place::check_private(list).is_ok());
    let entries = list.and_then(|list| fs::read_dir(list).ok()).into_iter().flatten();
    entries.flatten().take(MAX_ENTRIES).map(|entry| entry.path())
}

/// The folders that exist and belong to this user. Another one could have made one in `/tmp`.
fn folders() -> Vec<PathBuf> {
    let is_own = |folder: fs::Metadata| folder.uid() == rustix::process::getuid().as_raw();
    let all = links().filter_map(|link| link.canonicalize().ok());
    let mut all = Vec::from_iter(all.filter(|folder| folder.metadata().is_ok_and(is_own)));
    all.sort_unstable();
    all.dedup();
    all
}

fn running_in(folders: impl IntoIterator<Item = PathBuf>) -> Vec<Running> {
    let sockets = folders.into_iter().map(|folder| place::in_folder(&folder));
    let running = sockets.filter(|socket| !running::has_ended(socket));
    running.map(|socket| Running { kind: Kind::Node, pid: pid_of(&socket), socket }).collect()
}

/// The process that listens at `socket`, or 0 if the system does not tell.
fn pid_of(socket: &Path) -> u32 {
    // Only tokio asks for it on all systems, and the caller may be inside a runtime.
    let ask = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().ok()?;
        runtime.block_on(super::connect(socket)).ok()?.process()?.try_into().ok()
    };
    std::thread::scope(|scope| scope.spawn(ask).join()).ok().flatten().unwrap_or_default()
}

fn has_unit(folder: &Path) -> bool {
    ServiceMark::read(folder).is_some_and(|mark| mark.unit.is_some())
}

/// The nodes that are missing from the runtime folder, because they or this process lack its
/// variable. Whoever sets the variable to another folder wants to keep nodes apart.
pub(super) fn out_of_sight() -> Vec<Running> {
    if variable("XDG_RUNTIME_DIR").is_some() {
        return running_in(folders().into_iter().filter(|folder| has_unit(folder)));
    }
    let known = running_in(folders());
    if !known.is_empty() {
        return known;
    }
    // Earlier releases keep no list. This is where systemd has the runtime folders.
    let usual = format!("/run/user/{}/knhk-mesh", rustix::process::getuid().as_raw());
    running::listed_in(Path::new(&usual)).unwrap_or_default()
}

/// The socket for a program that is about to start a node, because it has found none: that of a
/// node which runs after all, else that of the node which its user has, else that of a new one.
pub(crate) fn before_a_start() -> Result<PathBuf, Failure> {
    let none = match running::only(running_in(folders())) {
        Err(none) if none.is(Code::Unreachable) => none,
        found => return found,
    };
    let usual = place::default_data_dir();
    let hidden = list().filter(|_| variable("XDG_DATA_HOME").is_none());
    let hidden = hidden.and_then(|list| list.join(DEFAULT).canonicalize().ok());
    let is_meant = |folder: &PathBuf| Some(folder) == hidden.as_ref() || has_unit(folder);
    let found = usual.clone().filter(|folder| has_node(folder));
    let found = found.or_else(|| folders().into_iter().find(|it| has_node(it) && is_meant(it)));
    found.or(usual).map(|folder| place::in_folder(&folder)).ok_or(none)
}

/// Whether a node has run in `folder`.
pub(crate) fn has_node(folder: &Path) -> bool {
    folder.join("state.redb").exists()
}
