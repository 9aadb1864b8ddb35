//! The manager of a user or of the system, and the folder of its units.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::unit;
use crate::failure::{Failure, Local};

/// The most nodes whose folders have the same name.
const MOST_ALIKE: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Systemd {
    User,
    System,
}

impl Systemd {
    /// How a person calls it.
    pub(super) const fn command(self) -> &'static str {
        match self {
            Systemd::User => "systemctl --user",
            Systemd::System => "sudo systemctl",
        }
    }

    fn units(self) -> Option<PathBuf> {
        if self == Systemd::System {
            return Some("/etc/systemd/system".into());
        }
        let config = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
        let config = config.filter(|folder| folder.is_absolute());
        Some(config.or_else(|| Some(std::env::home_dir()?.join(".config")))?.join("systemd/user"))
    }

    /// The file of the unit that was written for `folder`.
    pub(super) fn find(self, folder: &Path) -> Option<PathBuf> {
        let heading = unit::heading(folder);
        let files = fs::read_dir(self.units()?).ok()?.flatten().map(|entry| entry.path());
        let mut files = files.filter(|file| name(file).starts_with("knhk-mesh") && file.is_file());
        files.find(|file| {
            name(file).ends_with(".service")
                && fs::read_to_string(file).is_ok_and(|text| text.starts_with(&heading))
        })
    }

    /// The file for the unit of `folder`. It never is that of another unit.
    pub(super) fn file_for(self, folder: &Path, is_default: bool) -> Option<PathBuf> {
        let is_allowed = |c: &char| c.is_ascii_alphanumeric() || "-_".contains(*c);
        let own = String::from_iter(name(folder).chars().filter(is_allowed).take(40));
        let is_plain = is_default || own.is_empty() || own == "knhk-mesh";
        let stem = if is_plain { "knhk-mesh".into() } else { format!("knhk-mesh-{own}") };
        let units = self.units()?;
        let numbered = (2..=MOST_ALIKE).map(|number| format!("{stem}-{number}"));
        let stems = [stem.clone()].into_iter().chain(numbered);
        let mut files = stems.map(|stem| units.join(format!("{stem}.service")));
        self.find(folder).or_else(|| files.find(|file| file.symlink_metadata().is_err()))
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
        let whose = if self == Systemd::User { "--user" } else { "--system" };
        run("systemctl", &[&[whose], arguments].concat())
    }
}

/// Lets the units of this user run while the user is not logged in.
pub(super) fn linger(user: &str) -> io::Result<()> {
    run("loginctl", &["--no-ask-password", "enable-linger", user])
}

pub(super) fn name(file: &Path) -> String {
    file.file_name().unwrap_or_default().display().to_string()
}

fn run(program: &str, arguments: &[&str]) -> io::Result<()> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let why = match output {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) if output.stderr.is_empty() => output.status.to_string(),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().into(),
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!("`{program} {}` failed: {why}", arguments.join(" "))))
}
