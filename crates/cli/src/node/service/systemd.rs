//! Calls the systemd of the user or of the system.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::tool::run;
use crate::failure::{Failure, Local};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Systemd {
    User,
    System,
}

impl Systemd {
    /// The `systemctl` command that a user would type.
    pub(super) const fn command(self) -> &'static str {
        match self {
            Systemd::User => "systemctl --user",
            Systemd::System => "sudo systemctl",
        }
    }

    pub(super) fn units(self) -> Option<PathBuf> {
        if self == Systemd::System {
            return Some("/etc/systemd/system".into());
        }
        let config = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
        let config = config.filter(|folder| folder.is_absolute());
        Some(config.or_else(|| Some(std::env::home_dir()?.join(".config")))?.join("systemd/user"))
    }

    /// The state of a unit, such as `active` or `failed`.
    pub(super) fn state(self, name: &str) -> String {
        let mut command = Command::new("systemctl");
        let output = command.args([self.flag(), "is-active", name]).output();
        let state = output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
        state.ok().filter(|state| !state.is_empty()).unwrap_or_else(|| "unknown".into())
    }

    const fn flag(self) -> &'static str {
        match self {
            Systemd::User => "--user",
            Systemd::System => "--system",
        }
    }

    /// Checks that the manager answers.
    pub(super) fn check(self) -> Result<(), Failure> {
        let Err(why) = self.run(&["show-environment"]) else { return Ok(()) };
        let has_systemd = Path::new("/run/systemd/system").is_dir();
        let (message, help) = if has_systemd && self == Systemd::User {
            let help = "run this in a session of your own, without su or sudo; or let the system \
                        start the node: sudo knhk-mesh service install --system --data-dir DIR";
            (format!("the systemd of this user does not answer: {why}"), help)
        } else {
            let help = "`knhk-mesh service install --print` shows the command that starts the \
                        node; give that to the service manager of this machine";
            (format!("systemd does not run on this machine: {why}"), help)
        };
        Err(Failure::new(Local::NoSystemd, &message, help))
    }

    /// Runs `systemctl`.
    pub(super) fn run(self, arguments: &[&str]) -> io::Result<()> {
        run("systemctl", &[&[self.flag()], arguments].concat()).map(drop)
    }
}

/// Lets the units of this user run while the user is not logged in.
pub(super) fn linger(user: &str) -> io::Result<()> {
    run("loginctl", &["--no-ask-password", "enable-linger", user]).map(drop)
}
