//! Finds the node of a session, and starts it if it does not run.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value as Json;
use tokio::time::{Instant, sleep};

use crate::control::service_mark::ServiceMark;
use crate::control::{self, former_member, known_folders, running, socket};
use crate::failure::{Code, Failure};
use crate::flags::ConnectionFlags;
use crate::node::node_yaml;
use crate::process::spawn_blocking;

/// How often a socket or a lock file is checked while another process starts or ends.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for a node that another process may be starting.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The socket of the node that other commands would use, or else that of a new one.
pub(super) async fn find_or_start(connection: &ConnectionFlags) -> Result<PathBuf, Failure> {
    let socket = match running::find(connection) {
        Err(why) if why.is(Code::Unreachable) => known_folders::socket_to_start()?,
        found => found?,
    };
    if control::connect(&socket).await.is_err() {
        let is_new =
            |folder: &Path| !folder.join("node.key").exists() && !known_folders::has_node(folder);
        match folder_of(&socket).filter(|folder| is_new(folder) || belongs_to_up(folder)) {
            Some(folder) => start(folder).await?,
            None => wait_for_socket(&socket).await?,
        }
    }
    Ok(socket)
}

/// Starts the node again if it has stopped and does not come back.
pub(super) async fn restart_if_stopped(socket: &Path) -> Result<(), Failure> {
    let Err(why) = wait_for_socket(socket).await else { return Ok(()) };
    start(folder_of(socket).filter(|folder| belongs_to_up(folder)).ok_or(why)?).await
}

fn folder_of(socket: &Path) -> Option<&Path> {
    socket.parent().filter(|folder| socket::in_folder(folder) == socket)
}

/// Whether `up` may start the node in `folder`. A node of `run` or `dev` has a configuration that
/// `up` does not know, a service could not restart while another process holds its folder, and a
/// node that has left needs an invitation.
fn belongs_to_up(folder: &Path) -> bool {
    node_yaml::find(folder).is_some()
        && ServiceMark::read(folder).is_none()
        && !former_member::is_marked(folder)
}

async fn wait_for_socket(socket: &Path) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        match control::connect(socket).await {
            Err(_) if began.elapsed() < STARTUP_TIMEOUT => sleep(POLL_INTERVAL).await,
            result => return result.map(drop),
        }
    }
}

/// Runs `up --detach`. Its output has secrets, and is dropped.
async fn start(folder: &Path) -> Result<(), Failure> {
    let data_dir = folder.to_owned();
    let up = spawn_blocking(move || {
        let mut up = Command::new(std::env::current_exe()?);
        up.args(["up", "--detach", "-o", "json", "--data-dir"]).arg(data_dir).output()
    });
    let said = match up.await.unwrap_or_else(|error| Err(io::Error::other(error))) {
        Ok(output) => {
            // Warnings may come before the error.
            let last = output.stderr.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
            let said: Json = serde_json::from_slice(last.unwrap_or_default()).unwrap_or_default();
            said["error"]["message"].as_str().unwrap_or("it exited after its start").to_owned()
        }
        Err(error) => error.to_string(),
    };
    // If several sessions start the node at once, one succeeds, and all use that node.
    wait_for_socket(&socket::in_folder(folder)).await.map_err(|_| {
        let help = format!("run `knhk-mesh up --data-dir {}` to see more", folder.display());
        Failure::new(Code::Unreachable, &format!("the node did not start: {said}"), &help)
    })
}
