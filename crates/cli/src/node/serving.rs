//! Serves the interface of a node (`knhk_mesh_gateway`): to commands on the control socket, and to
//! browsers and other programs on a port on loopback, with a token.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use knhk_mesh::background::Background;
use knhk_mesh_gateway::faults::Asked;
use knhk_mesh_gateway::{Access, Loopback, MAX_CONNECTIONS, Nodes, Served, serve};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::fixed_access::FixedAccess;
use super::log::{Log, text};
use crate::control::former_member::AGENT_TOKENS_FILE;
use crate::control::known_folders;
use crate::control::socket::Socket;
use crate::failure::{Failure, Local};

/// The file in the data folder with the token for loopback.
const TOKEN_FILE: &str = "token";
/// File descriptors that are reserved for short connections, TCP links and the data folder.
const RESERVED_FILES: usize = 1_024;
/// This many agents can connect, however low the limit of open files is.
const MIN_AGENTS: usize = 128;

/// The running server. Dropping it stops the server and removes the socket.
pub(crate) struct Serving {
    _listeners: JoinSet<()>,
    pub(crate) background: Background,
    socket: Socket,
    /// `None` if the server could not listen on loopback.
    pub(crate) access: Option<Access>,
}

impl Serving {
    pub(crate) async fn start(
        socket: Socket,
        mut served: Served,
        data_dir: Option<&Path>,
        fixed: FixedAccess,
        log: Log,
    ) -> Result<Self, Failure> {
        let listener = socket.listener().map_err(|error| {
            Failure::new(Local::ControlSocket, &error, "raise the limit of open files (ulimit -n)")
        })?;
        if let Some(folder) = data_dir {
            socket.link_from(folder);
            known_folders::add(folder);
            if let Err(error) = served.keep_tokens_in(&folder.join(AGENT_TOKENS_FILE)) {
                let fields = [("why", text(&error)), ("help", text(&error.help))];
                log.warn("cannot read the agent tokens", &fields);
            }
        }
        let background = Background::default();
        let mut listeners = JoinSet::new();
        let is_wanted = fixed.is_wanted();
        let loopback = match listen(data_dir, fixed).await {
            Ok(loopback) => Some(loopback),
            Err(error) if is_wanted => {
                let message = format!("cannot serve HTTP on loopback: {error}");
                return Err(
                    Failure::new(Local::Bind, &message, "check the data folder").caused_by(&error)
                );
            }
            // The mesh and the commands work without the port.
            Err(error) => {
                log.warn("cannot serve HTTP and the page on loopback", &[("why", text(&error))]);
                None
            }
        };
        let access = loopback.as_ref().map(|loopback| loopback.access().clone());
        if let Some(loopback) = loopback {
            served = served.with_access(loopback.access().clone());
            listeners.spawn(background.watch("HTTP server", loopback.serve(served.clone())));
        }
        listeners.spawn(background.watch("control socket", serve(listener, served)));
        Ok(Serving { _listeners: listeners, background, socket, access })
    }

    pub(crate) fn path(&self) -> &Path {
        self.socket.path()
    }

    /// The address of the page. It contains the token, so it must not be logged.
    pub(crate) fn page(&self) -> Option<String> {
        self.access.as_ref().map(|access| access.url.clone())
    }
}

/// The paragraph that leads a person to the page. `url` has the token, so only a terminal gets it.
pub(crate) fn how_to_see_page(url: Option<&str>, flag: &str) -> String {
    match url {
        Some(url) => format!("\nTo see the mesh, open {url}\n"),
        None => format!("\nTo see the mesh, open the address from `knhk-mesh page{flag}`.\n"),
    }
}

/// Prepares to serve `nodes`. Raises the limit of open files for the connections of agents. If the
/// system allows too few, those connections are capped, so that the nodes never run out.
pub(crate) fn served(nodes: Nodes, faults: Option<mpsc::Sender<Asked>>) -> Served {
    let reserved = RESERVED_FILES + 4 * nodes.len();
    let wanted = (MAX_CONNECTIONS + reserved) as u64;
    let allowed = crate::process::allow_open_files(wanted).err().unwrap_or(wanted) as usize;
    Served::with_limit(nodes, faults, allowed.saturating_sub(reserved).max(MIN_AGENTS))
}

/// Opens the port, and writes its token into the data folder.
async fn listen(data_dir: Option<&Path>, fixed: FixedAccess) -> io::Result<Loopback> {
    let path =
        data_dir.map(|folder| folder.join(TOKEN_FILE)).filter(|path| !fixed.is_read_from(path));
    let loopback = fixed.apply_to(Loopback::bind().await?)?;
    if let Some(path) = path {
        // An existing file could be a link, or readable by others.
        let _ = fs::remove_file(&path);
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(loopback.access().token.as_bytes()))
            .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
    }
    Ok(loopback)
}
