//! A registry of the data folders in which this user's nodes have run. MCP clients, cron and
//! systemd start programs without the `XDG_*` variables, so its path depends on none of them:
//!
//! ```text
//!   ~/.local/state/knhk-mesh/default          ─> the default data folder, as a node last saw it
//!                            5f1c09a2e47b3d86 ─> /srv/mesh
//! ```

use std::fs::{self, DirBuilder};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use super::running::{self, Kind, Running};
use super::socket::{self, variable};
use crate::control::service_mark::ServiceMark;
use crate::failure::{Code, Failure};

const DEFAULT: &str = "default";
/// The maximum number of links that are read.
const MAX_ENTRIES: usize = 4_096;

fn registry_dir() -> Option<PathBuf> {
    // `sudo` may keep the home of another user.
    let is_own = |home: fs::Metadata| home.uid() == rustix::process::getuid().as_raw();
    let home = std::env::home_dir().filter(|home| home.metadata().is_ok_and(is_own))?;
    Some(home.join(".local/state/knhk-mesh"))
}

/// Registers the folder of a running node. If that fails, only programs with the node's environment
/// find it.
pub(crate) fn add(folder: &Path) -> Option<()> {
    let registry_dir = registry_dir()?;
    let folder = std::path::absolute(folder).ok()?;
    DirBuilder::new().recursive(true).mode(0o700).create(&registry_dir).ok()?;
    let mut hasher = DefaultHasher::new();
    folder.hash(&mut hasher);
    let _ = symlink(&folder, registry_dir.join(format!("{:016x}", hasher.finish())));
    let default = registry_dir.join(DEFAULT);
    if socket::default_data_dir().as_ref() == Some(&folder) {
        let _ = fs::remove_file(&default);
        let _ = symlink(&folder, default);
    }
    for link in links().filter(|link| link.is_symlink() && !link.exists()) {
        let _ = fs::remove_file(link);
    }
    Some(())
}

fn links() -> impl Iterator<Item = PathBuf> {
    let registry_dir =
        registry_dir().filter(|registry_dir| socket::check_private(registry_dir).is_ok());
    let entries =
        registry_dir.and_then(|registry_dir| fs::read_dir(registry_dir).ok()).into_iter().flatten();
    entries.flatten().take(MAX_ENTRIES).map(|entry| entry.path())
}

/// The registered folders that exist and belong to this user. Another user could have recreated one
/// in `/tmp`.
fn folders() -> Vec<PathBuf> {
    let is_own = |folder: fs::Metadata| folder.uid() == rustix::process::getuid().as_raw();
    let all = links().filter_map(|link| link.canonicalize().ok());
    let mut all: Vec<_> = all.filter(|folder| folder.metadata().is_ok_and(is_own)).collect();
    all.sort_unstable();
    all.dedup();
    all
}

fn running_in(folders: impl IntoIterator<Item = PathBuf>) -> Vec<Running> {
    let sockets = folders.into_iter().map(|folder| socket::in_folder(&folder));
    let running = sockets.filter(|socket| !running::has_ended(socket));
    running.map(|socket| Running { kind: Kind::Node, pid: pid_of(&socket), socket }).collect()
}

/// The process that listens at `socket`, or 0 if the system does not tell.
fn pid_of(socket: &Path) -> u32 {
    // Only tokio reads the peer's credentials portably. It gets its own thread, because the caller
    // may be inside a runtime.
    let ask = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().ok()?;
        runtime.block_on(super::connect(socket)).ok()?.process()?.try_into().ok()
    };
    std::thread::scope(|scope| scope.spawn(ask).join()).ok().flatten().unwrap_or_default()
}

fn has_unit(folder: &Path) -> bool {
    ServiceMark::read(folder).is_some_and(|mark| mark.unit.is_some())
}

/// The running nodes that the runtime folder does not list, because `XDG_RUNTIME_DIR` is unset for
/// them or for this process. If it is set here, only services count: whoever points it at another
/// folder wants to keep nodes apart.
pub(super) fn outside_runtime_dir() -> Vec<Running> {
    if variable("XDG_RUNTIME_DIR").is_some() {
        return running_in(folders().into_iter().filter(|folder| has_unit(folder)));
    }
    running_in(folders())
}

/// The sockets of the user's own node, whether it runs or not: that in the default data folder, or
/// else those of services and of a default folder that this process does not see.
pub(super) fn own_sockets() -> Vec<PathBuf> {
    if let Some(usual) = socket::default_data_dir().filter(|folder| has_node(folder)) {
        return vec![socket::in_folder(&usual)];
    }

    let hidden = if variable("XDG_DATA_HOME").is_none() { registry_dir() } else { None };
    let hidden = hidden.and_then(|registry_dir| registry_dir.join(DEFAULT).canonicalize().ok());
    let mut sockets = Vec::new();
    for folder in folders() {
        if has_node(&folder) && (Some(&folder) == hidden.as_ref() || has_unit(&folder)) {
            sockets.push(socket::in_folder(&folder));
        }
    }
    sockets
}

/// The socket for a program that has found no node and is about to start one. In order of
/// preference: the user's own node, a registered node that runs, the default data folder.
pub(crate) fn socket_to_start() -> Result<PathBuf, Failure> {
    if let Some(own) = own_sockets().into_iter().next() {
        return Ok(own);
    }

    let none = match running::only(running_in(folders())) {
        Err(none) if none.is(Code::Unreachable) => none,
        found => return found,
    };
    socket::default_data_dir().map(|folder| socket::in_folder(&folder)).ok_or(none)
}

/// Whether a node has run in `folder`.
pub(crate) fn has_node(folder: &Path) -> bool {
    folder.join("state.redb").exists()
}
