//! Calls the systemd of the user or of the system, and finds its unit files.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use knhk_mesh::storage::text_file;

use super::unit;
use crate::failure::{Failure, Local};

/// The highest number that is appended to make the name of a unit unique.
const MAX_SUFFIX: usize = 100;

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

    fn units(self) -> Option<PathBuf> {
        if self == Systemd::System {
            return Some("/etc/systemd/system".into());
        }
        let config = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
        let config = config.filter(|folder| folder.is_absolute());
        Some(config.or_else(|| Some(std::env::home_dir()?.join(".config")))?.join("systemd/user"))
    }

    /// The units that this command may have written, each with its first line.
    fn headings(self) -> impl Iterator<Item = (PathBuf, String)> {
        let entries = self.units().and_then(|units| fs::read_dir(units).ok());
        let files = entries.into_iter().flatten().flatten().map(|entry| entry.path());
        let is_unit = |name: String| name.starts_with("knhk-mesh") && name.ends_with(".service");
        files.filter(move |file| is_unit(name(file)) && file.is_file()).filter_map(|file| {
            let heading = text_file::read(&file).ok()?.split_inclusive('\n').next()?.into();
            Some((file, heading))
        })
    }

    /// The file of the unit that was written for `folder`.
    pub(super) fn find(self, folder: &Path) -> Option<PathBuf> {
        let wanted = unit::heading(folder);
        self.headings().find(|(_, heading)| *heading == wanted).map(|(file, _)| file)
    }

    /// The queues for which the node in `folder` has a worker, and the files of these units.
    pub(super) fn workers(self, folder: &Path) -> BTreeMap<String, PathBuf> {
        let worker = |(file, heading): (_, String)| Some((unit::queue_of(&heading, folder)?, file));
        self.headings().filter_map(worker).collect()
    }

    pub(super) fn find_worker(self, folder: &Path, queue: &str) -> Option<PathBuf> {
        self.workers(folder).remove(queue)
    }

    /// The file for the unit of `folder`. It never is that of another unit.
    pub(super) fn file_for(self, folder: &Path, is_default: bool) -> Option<PathBuf> {
        let is_allowed = |c: &char| c.is_ascii_alphanumeric() || "-_".contains(*c);
        let own: String = name(folder).chars().filter(is_allowed).take(40).collect();
        let is_plain = is_default || own.is_empty() || own == "knhk-mesh";
        let stem = if is_plain { "knhk-mesh".into() } else { format!("knhk-mesh-{own}") };
        self.find(folder).or_else(|| self.free_file(&stem))
    }

    /// A file for a new unit whose name begins with `stem`.
    pub(super) fn free_file(self, stem: &str) -> Option<PathBuf> {
        let units = self.units()?;
        let numbered = (2..=MAX_SUFFIX).map(|number| format!("{stem}-{number}"));
        let stems = [stem.to_owned()].into_iter().chain(numbered);
        let mut files = stems.map(|stem| units.join(format!("{stem}.service")));
        files.find(|file| file.symlink_metadata().is_err())
    }

    /// Writes a unit, and lets it start at boot.
    pub(super) fn enable(self, file: &Path, text: &str) -> io::Result<()> {
        let written = file.parent().map_or(Ok(()), fs::create_dir_all);
        let written = written.and_then(|()| fs::write(file, text));
        written.map_err(|error| io::Error::other(format!("{}: {error}", file.display())))?;
        self.run(&["daemon-reload"])?;
        self.run(&["enable", &name(file)])
    }

    /// Stops a unit, and deletes its file.
    pub(super) fn remove(self, file: &Path) -> io::Result<()> {
        self.run(&["disable", "--now", &name(file)])?;
        fs::remove_file(file)?;
        self.run(&["daemon-reload"])
    }

    /// The state of a unit, such as `active` or `failed`.
    pub(super) fn state(self, file: &Path) -> String {
        let mut command = Command::new("systemctl");
        let output = command.args([self.flag(), "is-active", &name(file)]).output();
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
        run("systemctl", &[&[self.flag()], arguments].concat())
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
