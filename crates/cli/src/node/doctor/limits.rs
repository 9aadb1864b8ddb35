//! Checks the system's limits of open files and of the buffers of UDP sockets.

use knhk_mesh::config_file::{NodeConfig, Transport};

use super::Check;
use crate::process;

const OPEN_FILES: &str = "open_files";
/// Files that a node opens besides its links: records, logs, the control socket and its clients.
const RESERVED_FILES: u64 = 64;

/// The limits that matter with this configuration.
pub(super) fn check(config: &NodeConfig) -> Vec<Check> {
    let quic = config.network.transport == Transport::Quic;
    // QUIC carries all links over one socket.
    let links = if quic { 0 } else { config.core_config().most_links() as u64 };
    let mut checks = vec![open_files(links)];
    if quic {
        checks.extend(buffers());
    }
    checks
}

fn open_files(links: u64) -> Check {
    let needed = links + RESERVED_FILES;
    match process::allow_open_files(needed) {
        Ok(()) => {
            Check::ok(OPEN_FILES, format!("the limit allows the {needed} that the node needs"))
        }
        Err(allowed) => {
            let detail = format!("the node needs {needed}, and the limit is {allowed}");
            let other = match cfg!(target_os = "macos") {
                true => format!("sudo sysctl kern.maxfilesperproc={needed}"),
                false => format!("LimitNOFILE={needed} in a systemd unit"),
            };
            let help = format!("raise the limit: ulimit -n {needed}, or {other}");
            Check::fail(OPEN_FILES, detail, help)
        }
    }
}

/// The system's limits for the buffers of a UDP socket; `None` if it does not report them.
#[cfg(target_os = "linux")]
fn buffers() -> Option<Check> {
    const UDP_BUFFERS: &str = "udp_buffers";
    let wanted = knhk_mesh::transport::quic::SOCKET_BUFFER_BYTES;
    let cap = |name: &str| -> Option<usize> {
        let text = std::fs::read_to_string(format!("/proc/sys/net/core/{name}")).ok()?;
        text.trim().parse().ok()
    };
    let read = cap("rmem_max")?;
    let write = cap("wmem_max")?;
    if read.min(write) >= wanted {
        return Some(Check::ok(
            UDP_BUFFERS,
            format!("up to {} KiB each way", read.min(write) / 1024),
        ));
    }
    let detail = format!(
        "the system allows {} KiB to receive and {} KiB to send, less than {} KiB: bursts of \
         packets are lost and sent again",
        read / 1024,
        write / 1024,
        wanted / 1024
    );
    let help = format!("run: sysctl -w net.core.rmem_max={wanted} net.core.wmem_max={wanted}");
    Some(Check::warn(UDP_BUFFERS, detail, help))
}

#[cfg(not(target_os = "linux"))]
fn buffers() -> Option<Check> {
    None
}
