//! Calls launchd, the service manager of macOS, as launchctl(1) describes it.

use std::fmt;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use knhk_mesh_gateway::operations::GetStatus;

use super::tool::run;
use crate::control;
use crate::failure::{Failure, Local};
use crate::supervisor::is_executable;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node may take to answer. It is the default of systemd.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// How long launchd may take to unload a job, besides the job's own time to exit.
const UNLOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether launchd manages the services of this machine.
pub(super) fn is_used() -> bool {
    cfg!(target_os = "macos") || (is_executable("launchctl") && !is_executable("systemctl"))
}

/// The domain of the system's daemons, or that of this user's agents.
#[derive(Clone, Copy)]
pub(super) struct Launchd {
    pub(super) is_system: bool,
}

impl Launchd {
    /// The `launchctl` command that a user would type.
    pub(super) const fn command(self) -> &'static str {
        if self.is_system { "sudo launchctl" } else { "launchctl" }
    }

    pub(super) fn units(self) -> Option<PathBuf> {
        match self.is_system {
            true => Some("/Library/LaunchDaemons".into()),
            false => Some(std::env::home_dir()?.join("Library/LaunchAgents")),
        }
    }

    fn domain(self) -> String {
        let user = rustix::process::getuid().as_raw();
        if self.is_system { "system".into() } else { format!("gui/{user}") }
    }

    /// The name by which `launchctl` knows the job of `file`.
    pub(super) fn target(self, file: &Path) -> String {
        format!("{}/{}", self.domain(), label(file))
    }

    /// Checks that the domain exists. That of a user does only after a login at the screen.
    pub(super) fn check(self) -> Result<(), Failure> {
        let Err(why) = run("launchctl", &["print", &self.domain()]) else { return Ok(()) };
        let (message, help) = match self.is_system {
            true => ("launchd does not answer", "check that /bin is in PATH"),
            false => (
                "launchd has no session of this user",
                "log in at the screen of this Mac first; or let the system start the node: sudo \
                 knhk-mesh service install --system --data-dir DIR",
            ),
        };
        Err(Failure::new(Local::Service, &format!("{message}: {why}"), help))
    }

    pub(super) fn enable(self, file: &Path) -> io::Result<()> {
        // launchd refuses a file that others can write, which the umask may allow.
        fs::set_permissions(file, Permissions::from_mode(0o644))?;
        run("launchctl", &["enable", &self.target(file)]).map(drop)
    }

    /// Loads the job again, because launchd reads its file only then. That also starts it.
    pub(super) fn restart(self, file: &Path) -> io::Result<()> {
        self.unload(file)?;
        run("launchctl", &["bootstrap", &self.domain(), &file.display().to_string()]).map(drop)
    }

    /// Stops the job, and waits until launchd has forgotten it. `bootout` may return earlier, with
    /// or without an error.
    pub(super) fn unload(self, file: &Path) -> io::Result<()> {
        let Some(job) = self.print(file) else { return Ok(()) };
        let to_exit = field(&job, "exit timeout").and_then(|seconds| seconds.parse::<u32>().ok());
        let timeout = UNLOAD_TIMEOUT + Duration::from_secs(to_exit.unwrap_or_default().into());
        let (target, began) = (self.target(file), Instant::now());
        let asked = run("launchctl", &["bootout", &target]);
        while self.print(file).is_some() {
            if began.elapsed() > timeout {
                return asked.and(Err(io::Error::other(format!("{target} has not stopped"))));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Waits until the node that the job has started answers. launchd has no notion of readiness.
    pub(super) async fn until_ready(self, file: &Path, socket: &Path) -> io::Result<()> {
        let answers =
            async || control::connect(socket).await.ok()?.call(GetStatus::new()).await.ok();
        let ready = tokio::time::timeout(START_TIMEOUT, async {
            while answers().await.is_none() {
                if let Some(end) = self.print(file).as_deref().and_then(last_end) {
                    return Err(io::Error::other(format!(
                        "the node exited after its start: {end}"
                    )));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        });
        let late = format!("the node does not answer after {} s", START_TIMEOUT.as_secs());
        ready.await.unwrap_or_else(|_| Err(io::Error::other(late)))
    }

    /// The state of a job in the words of systemd, so that programs need to know only those.
    pub(super) fn state(self, file: &Path) -> &'static str {
        self.print(file).map_or("inactive", |job| state_of(&job))
    }

    /// The description of a job; `None` if it is not loaded.
    fn print(self, file: &Path) -> Option<String> {
        run("launchctl", &["print", &self.target(file)]).ok()
    }
}

pub(super) fn label(file: &Path) -> String {
    file.file_stem().unwrap_or_default().display().to_string()
}

/// What launchd gives as the last exit code of a job whose first process still runs.
const NEVER_EXITED: &str = "(never exited)";

/// A value in the description of a job. Lines with more tabs belong to its parts.
fn field<'a>(job: &'a str, name: &str) -> Option<&'a str> {
    job.lines().find_map(|line| line.strip_prefix('\t')?.strip_prefix(name)?.strip_prefix(" = "))
}

/// How a process has ended, as launchd writes it.
#[derive(PartialEq, Eq)]
enum End<'a> {
    Signal(&'a str),
    ExitCode(&'a str),
}

impl fmt::Display for End<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            End::Signal(signal) => f.write_str(signal),
            End::ExitCode(code) => write!(f, "exit code {code}"),
        }
    }
}

/// The end of the last process of a job.
fn last_end(job: &str) -> Option<End<'_>> {
    if let Some(signal) = field(job, "last terminating signal") {
        return Some(End::Signal(signal));
    }
    field(job, "last exit code").filter(|code| *code != NEVER_EXITED).map(End::ExitCode)
}

fn state_of(job: &str) -> &'static str {
    match field(job, "state") {
        None => "unknown",
        Some("running") => "active",
        Some(_) if last_end(job).is_some_and(|end| end != End::ExitCode("0")) => "failed",
        Some("not running") => "inactive",
        Some("SIGTERMed") => "deactivating",
        Some(_) => "activating",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_a_job_is_not_that_of_one_of_its_parts() {
        let state = |state: &str, end: &str| {
            let part = "\tcoalition = {\n\t\tstate = active\n\t}";
            state_of(&format!("gui/501/a = {{\n{part}\n\tstate = {state}\n\tlast {end}\n}}\n"))
        };
        assert_eq!(state("running", "exit code = 1"), "active");
        assert_eq!(state("not running", "exit code = 0"), "inactive");
        assert_eq!(state("spawn scheduled", "exit code = (never exited)"), "activating");
        assert_eq!(state("spawn scheduled", "exit code = 78: EX_CONFIG"), "failed");
        assert_eq!(state("spawn scheduled", "terminating signal = Killed: 9"), "failed");
        assert_eq!(state_of("another format"), "unknown");
    }
}
