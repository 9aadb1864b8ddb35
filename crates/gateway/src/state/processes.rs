//! Waits for the end of the processes of a worker on this machine (ADR 0125).

use rustix::process::Pid;

/// A worker's process, and the leaders of the sessions in which it runs commands.
#[derive(Clone)]
pub(super) struct Processes {
    pub(super) worker: Pid,
    pub(super) sessions: Vec<Pid>,
}

impl Processes {
    /// Waits until they have exited. Returns false if that cannot be told, or if a command has
    /// outlived the leader of its session.
    pub(super) async fn have_ended(&self) -> bool {
        for pid in self.sessions.iter().chain([&self.worker]) {
            if !has_exited(*pid).await {
                return false;
            }
        }
        let sessions = self.sessions.clone();
        sessions.is_empty()
            || tokio::task::spawn_blocking(move || !has_members(&sessions)).await.unwrap_or(false)
    }
}

#[cfg(target_os = "linux")]
async fn has_exited(pid: Pid) -> bool {
    use rustix::process::{PidfdFlags, pidfd_open};
    use tokio::net::unix::pipe::Receiver;

    match pidfd_open(pid, PidfdFlags::empty()) {
        // The end of a pipe is tokio's only safe type that waits for any descriptor.
        Ok(descriptor) => match Receiver::from_owned_fd_unchecked(descriptor) {
            Ok(descriptor) => descriptor.readable().await.is_ok(),
            Err(_) => false,
        },
        Err(_) => is_reaped(pid).await,
    }
}

#[cfg(not(target_os = "linux"))]
use is_reaped as has_exited;

/// Without a pidfd, the process is probed until it is gone.
async fn is_reaped(pid: Pid) -> bool {
    while rustix::process::test_kill_process(pid) != Err(rustix::io::Errno::SRCH) {
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
    true
}

/// Whether the process exists and is not stopped. Without `/proc`, that cannot be told.
pub(super) fn is_running(pid: Pid) -> bool {
    let Ok(stat) = std::fs::read(format!("/proc/{}/stat", pid.as_raw_nonzero())) else {
        return false;
    };
    let stat = String::from_utf8_lossy(&stat);
    stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with(['R', 'S', 'D']))
}

/// Whether a process of one of these sessions still runs. Without `/proc`, none is found.
fn has_members(sessions: &[Pid]) -> bool {
    let session_of = |entry: std::fs::DirEntry| {
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        fields.next().filter(|state| *state != "Z")?;
        fields.nth(2)?.parse::<i32>().ok()
    };
    let mut all = std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(session_of);
    all.any(|session| sessions.iter().any(|pid| pid.as_raw_nonzero().get() == session))
}
