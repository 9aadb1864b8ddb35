//! Finds the nodes that run on this machine. Each process with nodes has a socket, or a link to it,
//! in the runtime folder of its user:
//!
//! ```text
//!   node-4711.sock ─> /home/ada/.local/share/knhk-mesh/control.sock
//!   dev-4712.sock
//! ```

use std::fs;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use knhk_mesh::key_file::KEY_FILE;
use knhk_mesh_gateway::ShortPath;
use serde_json::json;

use super::socket::{self, SocketError, check_private, lock_of, runtime_dir};
use super::{former_member, known_folders};
use crate::control::service_mark::ServiceMark;
use crate::failure::{Code, Failure};
use crate::flags::ConnectionFlags;

/// The maximum number of files of the folder that are searched.
const MAX_ENTRIES: usize = 4_096;

/// What a process runs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Kind {
    /// One node.
    Node,
    /// The nodes of `knhk-mesh dev`.
    Dev,
}

impl Kind {
    /// The name by which the socket of the process `pid` is found.
    pub(crate) fn socket_of(self, pid: u32) -> PathBuf {
        let kind = match self {
            Kind::Node => "node",
            Kind::Dev => "dev",
        };
        runtime_dir().join(format!("{kind}-{pid}.sock"))
    }

    fn parse(name: &str) -> Option<(Kind, u32)> {
        let (kind, pid) = name.strip_suffix(".sock")?.split_once('-')?;
        let kind = match kind {
            "node" => Kind::Node,
            "dev" => Kind::Dev,
            _ => return None,
        };
        Some((kind, pid.parse().ok()?))
    }
}

/// A process of this user that answers commands.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Running {
    pub(crate) kind: Kind,
    pub(crate) pid: u32,
    /// Its socket.
    pub(crate) socket: PathBuf,
}

/// The flag with which a command selects the node at `socket`.
fn flag_of(socket: &Path) -> String {
    match socket.parent() {
        Some(folder) if socket == socket::in_folder(folder) => {
            format!("--data-dir {}", shell_quote(&folder.display()))
        }
        _ => format!("--control-socket {}", shell_quote(&socket.display())),
    }
}

/// Quotes `text` as one word for a shell.
pub(crate) fn shell_quote(text: &impl ToString) -> String {
    let text = text.to_string();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@".contains(c);
    if text.chars().all(is_plain) {
        return text;
    }
    shlex::try_quote(&text).map_or_else(|_| text.clone(), String::from)
}

/// The flag to append to a suggested command so that it reaches the node at `socket`. Empty if that
/// node is the default.
pub(crate) fn selecting_flag(socket: &Path) -> String {
    let is_usual = find(&ConnectionFlags::default()).is_ok_and(|usual| usual == socket);
    if is_usual { String::new() } else { format!(" {}", flag_of(socket)) }
}

/// Every process of this user that answers commands. Removes the sockets of those that ended.
pub(crate) fn all() -> Result<Vec<Running>, SocketError> {
    listed_in(&runtime_dir())
}

/// Does the same as [`all`] in one runtime folder.
pub(super) fn listed_in(folder: &Path) -> Result<Vec<Running>, SocketError> {
    let Ok(entries) = fs::read_dir(folder) else { return Ok(Vec::new()) };
    check_private(folder)?;
    let names =
        entries.take(MAX_ENTRIES).filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut found: Vec<Running> = names
        .filter_map(|name| {
            let (kind, pid) = Kind::parse(&name)?;
            let listed = folder.join(name);
            let socket = fs::read_link(&listed).unwrap_or_else(|_| listed.clone());
            if !has_ended(&socket) {
                return Some(Running { kind, pid, socket });
            }
            let _ = fs::remove_file(lock_of(&listed));
            let _ = fs::remove_file(listed);
            None
        })
        .collect();
    found.sort_unstable();
    Ok(found)
}

/// A warning if a node in another folder of this machine runs with the key that `folder` has. The
/// two may never meet, and then neither stops.
pub(crate) fn twin_of(folder: &Path) -> Option<String> {
    let key_in = |folder: &Path| fs::read(folder.join(KEY_FILE)).ok();
    let (key, own) = (key_in(folder)?, folder.canonicalize().ok());
    let is_twin =
        |other: &Path| other.canonicalize().ok() != own && key_in(other).as_ref() == Some(&key);
    let twin = all().ok()?.into_iter().find(|one| one.socket.parent().is_some_and(is_twin))?;
    Some(format!(
        "another node with the same key runs on this machine ({}), and writes can be lost while \
         both run. Stop one of them with `knhk-mesh down`; after a restore, keep the restored one",
        flag_of(&twin.socket)
    ))
}

/// The flags that select the nodes that run, for a command that has found none where it looked.
pub(super) fn flags_of_all() -> Vec<String> {
    all().unwrap_or_default().iter().map(|one| flag_of(&one.socket)).collect()
}

/// Whether no process listens at `socket`. A starting node listens before it renames its socket to
/// this path, so it is never taken for dead.
pub(crate) fn has_ended(socket: &Path) -> bool {
    has_ended_where(cfg!(not(target_os = "linux")), socket)
}

/// A system such as macOS also `refuses_when_busy`: when the backlog of a listener is full.
fn has_ended_where(refuses_when_busy: bool, socket: &Path) -> bool {
    match ShortPath::to(socket).and_then(UnixStream::connect).map_err(|error| error.kind()) {
        Err(ErrorKind::ConnectionRefused) => !refuses_when_busy || socket::is_free(socket),
        Err(ErrorKind::NotFound) => true,
        _ => false,
    }
}

/// The socket that a command means: the one that a flag or variable names, else that of the node in
/// the default data folder, else that of the only process that runs. Another node never stands in
/// for the user's own one, because it may be in another mesh.
pub(crate) fn find(connection: &ConnectionFlags) -> Result<PathBuf, Failure> {
    if let Some(named) = socket::named_by(connection) {
        return Ok(named);
    }
    let usual = socket::default_data_dir().map(|folder| socket::in_folder(&folder));
    if let Some(usual) = usual.filter(|usual| !has_ended(usual)) {
        return Ok(usual);
    }
    let mut running = all()?;
    if running.is_empty() {
        running = known_folders::outside_runtime_dir();
    }

    // If it is stopped, the attempt to connect says how to start it, or to select another one.
    let own = known_folders::own_sockets();
    if let Some(first) = own.first()
        && !running.is_empty()
        && own.iter().all(|socket| has_ended(socket))
    {
        return Ok(first.clone());
    }
    only(running)
}

/// The socket of the only process in `running`. Fails if there is none, or several.
pub(super) fn only(mut running: Vec<Running>) -> Result<PathBuf, Failure> {
    match (running.pop(), running.is_empty()) {
        (Some(only), true) => Ok(only.socket),
        (Some(last), false) => {
            running.push(last);
            Err(ambiguous(&running))
        }
        (None, _) => {
            let is_used = |folder: &PathBuf| {
                former_member::is_marked(folder) || ServiceMark::read(folder).is_some()
            };
            let help = match socket::default_data_dir().filter(is_used) {
                Some(folder) => super::how_to_start(&socket::in_folder(&folder), "", "up"),
                None => {
                    "start one with `knhk-mesh up`, or join a mesh with `knhk-mesh join`".into()
                }
            };
            Err(Failure::new(
                Code::Unreachable,
                &"no node of this user runs on this machine",
                &help,
            ))
        }
    }
}

fn ambiguous(running: &[Running]) -> Failure {
    let flags: Vec<String> = running.iter().map(|one| flag_of(&one.socket)).collect();
    let message = format!("{} nodes run on this machine", running.len());
    let nodes = running.iter().map(|one| json!({ "pid": one.pid, "socket": one.socket }));
    let details = [("nodes".to_owned(), nodes.collect())];
    let help = format!("select one of them:\n    {}", flags.join("\n    "));
    Failure::new(Code::Ambiguous, &message, &help).with_details(details.into_iter().collect())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_refuses_connections_but_holds_its_lock_has_not_ended() {
        let folder = tempfile::tempdir().unwrap();
        let socket = socket::in_folder(folder.path());
        // Linux refuses a connection to a file that is not a socket.
        fs::write(&socket, "").unwrap();
        let lock = fs::File::create(lock_of(&socket)).unwrap();
        lock.lock().unwrap();
        assert!(!has_ended_where(true, &socket));
        lock.unlock().unwrap();
        assert!(has_ended_where(true, &socket));
    }
}
