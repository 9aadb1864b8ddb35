//! Serves the interface of a node (`knhk_mesh_gateway`): to commands on the control socket, and to
//! browsers and other programs on a port on loopback, with a token.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use knhk_mesh_gateway::{Access, Loopback, Served, serve};
use tokio::task::JoinSet;

use super::log::{Log, text};
use crate::control::known;
use crate::control::place::Socket;
use crate::failure::{Failure, Local};

/// The file in the data folder with the token for loopback.
const TOKEN_FILE: &str = "token";

/// The running server. Dropping it stops the server and removes the socket.
pub(crate) struct Serving {
    _listeners: JoinSet<()>,
    socket: Socket,
    /// `None` if the server could not listen on loopback.
    pub(crate) access: Option<Access>,
}

impl Serving {
    pub(crate) async fn start(
        socket: Socket,
        mut served: Served,
        data_dir: Option<&Path>,
        log: Log,
    ) -> Result<Self, Failure> {
        let listener = socket.listener().map_err(|error| {
            Failure::new(Local::ControlSocket, &error, "raise the limit of open files (ulimit -n)")
        })?;
        if let Some(folder) = data_dir {
            socket.link_from(folder);
            known::add(folder);
        }
        let mut listeners = JoinSet::new();
        // The mesh and the commands work without the port.
        let loopback = listen(data_dir).await.inspect_err(|error| {
            log.warn("cannot serve HTTP and the page on loopback", &[("why", text(error))]);
        });
        let access = loopback.as_ref().ok().map(|loopback| loopback.access().clone());
        if let Ok(loopback) = loopback {
            served = served.with_access(loopback.access().clone());
            listeners.spawn(loopback.serve(served.clone()));
        }
        listeners.spawn(serve(listener, served));
        Ok(Serving { _listeners: listeners, socket, access })
    }

    pub(crate) fn path(&self) -> &Path {
        self.socket.path()
    }

    /// The address of the page. It contains the token, so it must not be logged.
    pub(crate) fn page(&self) -> Option<String> {
        self.access.as_ref().map(|access| access.url.clone())
    }
}

/// Opens the port, and writes its token into the data folder.
async fn listen(data_dir: Option<&Path>) -> io::Result<Loopback> {
    // Other users can open 256 connections, which is all that some systems allow by default.
    let _ = crate::process::allow_open_files(8_192);
    let loopback = Loopback::bind().await?;
    if let Some(path) = data_dir.map(|folder| folder.join(TOKEN_FILE)) {
        // An existing file could be a link, or readable by others.
        let _ = fs::remove_file(&path);
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(loopback.access().token.as_bytes()))
            .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
    }
    Ok(loopback)
}
