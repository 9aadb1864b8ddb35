//! Finds the nodes of this machine, and sends requests to them. Each node serves its API on a Unix
//! socket, the control socket. That grants full access, so only the node's user can open it.

pub(crate) mod backup;
pub(crate) mod batch;
pub(crate) mod claimant;
pub(crate) mod former_member;
mod idle_connections;
pub(crate) mod known_folders;
pub(crate) mod lease;
pub(crate) mod letters;
pub(crate) mod link;
pub(crate) mod payloads;
pub(crate) mod queues;
pub(crate) mod release;
pub(crate) mod retry;
pub(crate) mod running;
pub(crate) mod sandbox;
pub(crate) mod service_mark;
pub(crate) mod socket;
pub(crate) mod source;
pub(crate) mod transfer;
pub(crate) mod worker;

use std::io;
use std::path::Path;

use knhk_mesh_gateway::{Client, Error};

use crate::failure::{Code, Failure};
use service_mark::ServiceMark;

/// The file with the operator's key, in the folder of a founder or of a fleet.
pub(crate) const OPERATOR_FILE: &str = "operator.key";

/// Connects to the node whose socket is at `path`.
pub(crate) async fn connect(path: &Path) -> Result<Client, Failure> {
    connect_with(path, None).await
}

/// Connects with an agent token, if one is given.
async fn connect_with(path: &Path, token: Option<&str>) -> Result<Client, Failure> {
    Client::connect_with(path, token).await.map_err(|error| unreachable(path, &error))
}

/// Opens a long connection: a persistent one, on which requests are multiplexed.
async fn connect_long(path: &Path, token: Option<&str>) -> Result<Client, Failure> {
    Client::connect_long_with(path, token).await.map_err(|error| match error.downcast::<Error>() {
        Ok(refusal) => refusal.into(),
        Err(error) => unreachable(path, &error),
    })
}

fn unreachable(path: &Path, error: &io::Error) -> Failure {
    if error.kind() == io::ErrorKind::PermissionDenied
        && let Err(in_sandbox) = sandbox::check(path)
    {
        return in_sandbox;
    }
    let at = path.display();
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            let message = format!("this user may not open the control socket {at}");
            Failure::new(Code::Denied, &message, "run the command as the user that runs the node")
        }
        io::ErrorKind::InvalidInput => {
            let message = format!("{at} is not a valid path of a socket: {error}");
            Failure::new(Code::Usage, &message, "choose a shorter path: --control-socket PATH")
        }
        _ => {
            let message = format!("no node answers at {at}: {error}");
            let start = how_to_start(path, &running::selecting_flag(path), "up");
            let help = match &running::flags_of_all()[..] {
                [only] => format!(
                    "another node runs, which {only} selects. If you mean this one, {start}"
                ),
                [] => format!("{start}, or name the folder of a node that runs: --data-dir DIR"),
                several => format!("{start}, or select another node: {}", several.join(" or ")),
            };
            Failure::new(Code::Unreachable, &message, &help)
        }
    }
}

/// The advice on how to start the node at `socket`. `flag` is appended to the commands in it,
/// and `up` is the form of that command to suggest.
fn how_to_start(socket: &Path, flag: &str, up: &str) -> String {
    let folder = socket.parent().unwrap_or(socket);
    if former_member::is_marked(folder) {
        return format!(
            "this machine is no longer a member: join again with `knhk-mesh join INVITATION{flag}`"
        );
    }
    let has = |name| folder.join(name).exists();
    match ServiceMark::read(folder) {
        Some(mark) => format!("start it with `{}`", mark.start),
        // In the folder of a mesh without invitations, `up` would found another one.
        None if has("state.redb") && !has("membership") => {
            format!("start it with `knhk-mesh run{flag}` and the options that it had")
        }
        // The name may be mistyped, and `up` would found a second mesh there.
        None if !flag.is_empty() && !folder.exists() => format!(
            "check the name, because the folder does not exist; `knhk-mesh up{flag}` would found \
             a new mesh there"
        ),
        None => format!("start it with `knhk-mesh {up}{flag}`"),
    }
}

/// Refuses what cannot be the name of an agent or of a queue.
pub(crate) fn check_name(name: &str) -> Result<(), Failure> {
    if knhk_mesh::config::is_name(name) {
        return Ok(());
    }
    let help = "a name must have at most 64 letters, digits, dots, hyphens and underscores";
    Err(Failure::new(Code::Usage, &format!("{name:?} is not a valid name"), help))
}
