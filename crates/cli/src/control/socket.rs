//! The path and the creation of the control socket. It is bound in a private folder and then
//! renamed, so that no other user can open it at any moment. A lock file beside it shows whether
//! its process still runs; if not, the next process replaces the socket. A link in the user's
//! runtime folder lets commands find it: [`running`](super::running). The lock file is empty,
//! except while the node waits for an inviter: then it says why.
//!
//! ```text
//!   control.sock.lock ─┬─ locked: refuse
//!                      └─ free: bind .c<pid>/s, chmod 600, rename to control.sock
//! ```

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use knhk_mesh_gateway::ShortPath;

use super::running::{Kind, has_ended};
use crate::failure::{Code, Failure, Local, exit};
use crate::flags::ConnectionFlags;

/// The variable with the path of the socket.
const PATH_VARIABLE: &str = "KNHK_MESH_CONTROL_SOCKET";
const DATA_VARIABLE: &str = "KNHK_MESH_DATA_DIR";
const NAME: &str = "control.sock";
const LOCK_RETRIES: usize = 5;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// The path in an environment variable, unless that is empty.
pub(crate) fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// The socket that a flag or variable names: the first of `flag`, `KNHK_MESH_CONTROL_SOCKET`, and
/// the one in the data folder (`data_dir`, else `KNHK_MESH_DATA_DIR`).
pub(crate) fn named(flag: Option<&Path>, data_dir: Option<&Path>) -> Option<PathBuf> {
    let path = flag.map(Path::to_owned).or_else(|| variable(PATH_VARIABLE));
    path.or_else(|| named_folder(data_dir).map(|folder| in_folder(&folder)))
}

/// The socket that the flags of a command or a variable name.
pub(crate) fn named_by(connection: &ConnectionFlags) -> Option<PathBuf> {
    named(connection.control_socket.as_deref(), connection.data_dir.as_deref())
}

/// The socket for a command that stops a node: the named one or that of the default data folder,
/// and never another one that happens to run.
pub(crate) fn to_stop(connection: &ConnectionFlags) -> Result<PathBuf, Failure> {
    let usual = || default_data_dir().map(|folder| in_folder(&folder));
    named_by(connection).or_else(usual).ok_or_else(|| {
        Failure::new(
            Code::Usage,
            &"this user has no home folder",
            "name its folder: --data-dir DIR",
        )
        .with_exit_code(exit::FAILED)
    })
}

/// Whether `KNHK_MESH_CONTROL_SOCKET` names a socket.
pub(crate) fn is_named_by_variable() -> bool {
    variable(PATH_VARIABLE).is_some()
}

/// The data folder that `flag` or `KNHK_MESH_DATA_DIR` names.
pub(crate) fn named_folder(flag: Option<&Path>) -> Option<PathBuf> {
    flag.map(Path::to_owned).or_else(|| variable(DATA_VARIABLE))
}

/// The socket of the node with this data folder.
pub(crate) fn in_folder(data_dir: &Path) -> PathBuf {
    data_dir.join(NAME)
}

/// The data folder of a node that is given none: `$XDG_DATA_HOME/knhk-mesh`, else
/// `~/.local/share/knhk-mesh`.
pub(crate) fn default_data_dir() -> Option<PathBuf> {
    let shared = variable("XDG_DATA_HOME").filter(|folder| folder.is_absolute());
    let shared = shared.or_else(|| Some(std::env::home_dir()?.join(".local/share")));
    shared.map(|folder| folder.join("knhk-mesh"))
}

/// The folder of this user for sockets: `$XDG_RUNTIME_DIR/knhk-mesh`, else one in the temporary
/// folder.
pub(super) fn runtime_dir() -> PathBuf {
    match variable("XDG_RUNTIME_DIR") {
        Some(runtime) => runtime.join("knhk-mesh"),
        None => {
            let user = rustix::process::getuid().as_raw();
            std::env::temp_dir().join(format!("knhk-mesh-{user}"))
        }
    }
}

/// A socket of this process, which is removed on drop.
#[derive(Debug)]
pub(crate) struct Socket {
    listener: UnixListener,
    path: PathBuf,
    /// The name by which other commands find it: a link, or the socket itself.
    listed: PathBuf,
}

/// Why a socket cannot be used.
#[derive(Debug)]
pub(crate) enum SocketError {
    /// Another process listens there.
    InUse(PathBuf),
    /// It cannot be created: the reason, and what to do.
    Unusable(String, &'static str),
    /// The system has refused to create it: the message, and the error.
    NotCreated(String, io::Error),
}

impl From<SocketError> for Failure {
    fn from(why: SocketError) -> Self {
        match why {
            SocketError::InUse(path) => {
                let folder = match path.parent() {
                    Some(folder) if path.ends_with(NAME) => folder,
                    _ => &path,
                };
                let message = format!("a node already runs in {}", folder.display());
                let help = "`knhk-mesh status` shows it and `knhk-mesh down` stops it; a second \
                            node on this machine needs its own folder: --data-dir DIR";
                Failure::new(Local::InUse, &message, help)
            }
            SocketError::Unusable(message, help) => {
                Failure::new(Local::ControlSocket, &message, help)
            }
            SocketError::NotCreated(message, error) => {
                let help = "choose a folder that this user owns: --data-dir DIR";
                Failure::new(Local::ControlSocket, &message, help).caused_by(&error)
            }
        }
    }
}

impl Socket {
    /// Creates the socket at `named`, or else in the user's runtime folder, named after the process
    /// id.
    pub(crate) fn open(named: Option<PathBuf>, kind: Kind) -> Result<Socket, SocketError> {
        let listed = kind.socket_of(std::process::id());
        let private = private_folder(&runtime_dir());
        // An earlier process with the same id may have left it.
        if private.is_ok() && listed.symlink_metadata().is_ok() {
            let _ = fs::remove_file(&listed);
        }
        let Some(path) = named else {
            private?;
            return Socket::create(listed.clone(), listed);
        };
        let socket = Socket::create(std::path::absolute(&path).unwrap_or(path), listed)?;
        // Without the link, commands need to be told the path or the data folder.
        if private.is_ok() {
            let _ = std::os::unix::fs::symlink(&socket.path, &socket.listed);
        }
        Ok(socket)
    }

    fn create(path: PathBuf, listed: PathBuf) -> Result<Socket, SocketError> {
        let failed = |error: io::Error| {
            let message = format!("cannot create the socket {}: {error}", path.display());
            SocketError::NotCreated(message, error)
        };
        let temporary_path = temporary_path(&path);
        let folder = path.parent().unwrap_or(Path::new("/"));
        DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(failed)?;
        if ShortPath::to(&path).is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput) {
            let message = format!("the path {} is too long for a socket", path.display());
            return Err(SocketError::Unusable(
                message,
                "choose a shorter one: --control-socket PATH",
            ));
        }
        if !lock(&path).map_err(failed)? {
            return Err(SocketError::InUse(path));
        }
        // A file that is not a socket is not replaced, except for a link that `link_from` has left.
        let is_left = path.ends_with(NAME) && path.is_symlink() && has_ended(&path);
        let is_other = |found: fs::Metadata| !found.file_type().is_socket() && !is_left;
        if fs::symlink_metadata(&path).is_ok_and(is_other) {
            if path.is_symlink() && path.ends_with(NAME) {
                return Err(SocketError::InUse(path));
            }
            let message = format!("{} exists and is not a socket", path.display());
            return Err(SocketError::Unusable(
                message,
                "move the file away, or choose another folder",
            ));
        }
        let listener = bind(&path, &temporary_path).map_err(failed)?;
        let socket = Socket { listener, path, listed };
        // An earlier process may have been killed while it joined.
        socket.set_join_note("");
        Ok(socket)
    }

    /// Leaves the text for [`join_note`]. An empty one removes it.
    pub(crate) fn set_join_note(&self, why: &str) {
        // Nothing is written at an ordinary start, which has to work with a full disk too.
        if join_note(&self.path).unwrap_or_default() != why {
            let _ = fs::write(lock_of(&self.path), why);
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Links the usual path in `data_dir` to this socket, for commands that name only the folder.
    /// The caller has to hold the folder's lock.
    pub(crate) fn link_from(&self, data_dir: &Path) {
        let usual = in_folder(data_dir);
        let is_stale = |found: fs::Metadata| found.is_symlink() || found.file_type().is_socket();
        if has_ended(&usual) {
            if fs::symlink_metadata(&usual).is_ok_and(is_stale) {
                let _ = fs::remove_file(&usual);
            }
            let _ = std::os::unix::fs::symlink(&self.path, usual);
        }
    }

    /// The listener for tokio.
    pub(crate) fn listener(&self) -> io::Result<tokio::net::UnixListener> {
        let listener = self.listener.try_clone()?;
        listener.set_nonblocking(true)?;
        tokio::net::UnixListener::from_std(listener)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // This process holds the lock until it ends, so the path is still its own.
        let _ = fs::remove_file(&self.path);
        let _ = fs::remove_file(&self.listed);
        if self.path == self.listed {
            // No other process can have this process id, and so this lock file.
            let _ = fs::remove_file(lock_of(&self.path));
        }
    }
}

fn temporary_path(path: &Path) -> PathBuf {
    path.with_file_name(format!(".c{}", std::process::id())).join("s")
}

pub(super) fn lock_of(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".lock");
    name.into()
}

/// Locks the lock file until this process ends. Returns false if another process holds it.
fn lock(path: &Path) -> io::Result<bool> {
    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).truncate(false).mode(0o600).open(lock_of(path))?;
    let mut locked = file.try_lock();
    // `is_free` holds the lock for a moment.
    for _ in 0..LOCK_RETRIES {
        if matches!(locked, Err(TryLockError::WouldBlock)) {
            std::thread::sleep(LOCK_PAUSE);
            locked = file.try_lock();
        }
    }
    match locked {
        Ok(()) => {
            std::mem::forget(file);
            Ok(true)
        }
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Whether the process that listened at `path` has ended.
pub(crate) fn is_free(path: &Path) -> bool {
    let path = fs::read_link(path).unwrap_or_else(|_| path.to_owned());
    File::open(lock_of(&path)).map_or(true, |file| file.try_lock_shared().is_ok())
}

/// Why the node at the socket `path` has not joined, if it waits for an inviter.
pub(crate) fn join_note(path: &Path) -> Option<String> {
    let path = fs::read_link(path).unwrap_or_else(|_| path.to_owned());
    fs::read_to_string(lock_of(&path)).ok().filter(|note| !note.is_empty())
}

fn bind(path: &Path, temporary_path: &Path) -> io::Result<UnixListener> {
    let folder = temporary_path.parent().unwrap_or(temporary_path);
    // An earlier process with the same id may have left the folder.
    let _ = fs::remove_dir_all(folder);
    DirBuilder::new().mode(0o700).create(folder)?;
    let bound = ShortPath::to(temporary_path).and_then(UnixListener::bind).and_then(|listener| {
        fs::set_permissions(temporary_path, fs::Permissions::from_mode(0o600))?;
        fs::rename(temporary_path, path)?;
        Ok(listener)
    });
    let _ = fs::remove_dir_all(folder);
    bound
}

/// Creates `folder` if it does not exist, and checks that no other user can open it, and so replace
/// a socket.
fn private_folder(folder: &Path) -> Result<(), SocketError> {
    // Whether it exists and is private is checked next.
    let _ = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    check_private(folder)
}

/// Checks that no other user can open `folder`, and so replace the socket.
pub(crate) fn check_private(folder: &Path) -> Result<(), SocketError> {
    let refuse = |what: &str| {
        let message = format!("{} {what}", folder.display());
        SocketError::Unusable(
            message,
            "choose a folder that only this user can open: --data-dir DIR",
        )
    };
    let found = fs::symlink_metadata(folder).map_err(|error| refuse(&error.to_string()))?;
    if !found.is_dir() {
        return Err(refuse("is not a folder"));
    }
    if found.uid() != rustix::process::getuid().as_raw() {
        return Err(refuse("belongs to another user"));
    }
    if found.mode() & 0o077 != 0 {
        return Err(refuse("is open to other users"));
    }
    Ok(())
}
