//! Recognises the sandbox in which a coding agent runs its shell commands.

use std::os::unix::net::UnixStream;
use std::path::Path;

use knhk_mesh_gateway::ShortPath;
use rustix::io::Errno;

use crate::failure::{Code, Failure};

/// Fails if a sandbox forbids connections to `socket`, whether or not a node listens there. A
/// sandbox answers `EPERM`, and the permissions of a file `EACCES`.
pub(crate) fn check(socket: &Path) -> Result<(), Failure> {
    match ShortPath::to(socket).and_then(UnixStream::connect) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::PERM) => {
            let message = format!(
                "a sandbox keeps this command from opening the control socket {}",
                socket.display()
            );
            let help = "in a coding agent, use the tools of the MCP server `mesh`, which \
                        `knhk-mesh setup` adds; or run the command outside the sandbox";
            Err(Failure::new(Code::Denied, &message, help))
        }
        _ => Ok(()),
    }
}
