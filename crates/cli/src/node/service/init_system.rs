//! The service manager of the user or of the system, which is systemd or launchd, and its files.
//! A job of launchd is called a unit too.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use knhk_mesh::storage::text_file;

use super::launchd::{self, Launchd};
use super::systemd::Systemd;
use super::unit::Role;
use super::{plist, unit};
use crate::failure::Failure;

/// The highest number that is appended to make the name of a unit unique.
const MAX_SUFFIX: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum InitSystem {
    User,
    System,
}

impl InitSystem {
    /// Its domain, if this machine has launchd.
    pub(super) fn launchd(self) -> Option<Launchd> {
        launchd::is_used().then_some(Launchd { is_system: self == InitSystem::System })
    }

    const fn systemd(self) -> Systemd {
        match self {
            InitSystem::User => Systemd::User,
            InitSystem::System => Systemd::System,
        }
    }

    /// The beginning of each command that a user would give it.
    pub(super) fn command(self) -> &'static str {
        self.launchd().map_or(self.systemd().command(), Launchd::command)
    }

    /// The command with which a user starts a unit that has stopped.
    pub(super) fn start_command(self, file: &Path) -> String {
        match self.launchd() {
            Some(launchd) => format!("{} kickstart {}", self.command(), launchd.target(file)),
            None => format!("{} start {}", self.command(), name(file)),
        }
    }

    fn units(self) -> Option<PathBuf> {
        self.launchd().map_or_else(|| self.systemd().units(), Launchd::units)
    }

    /// The units that this command may have written, each with its heading.
    fn headings(self) -> impl Iterator<Item = (PathBuf, String)> {
        let entries = self.units().and_then(|units| fs::read_dir(units).ok());
        let files = entries.into_iter().flatten().flatten().map(|entry| entry.path());
        let (is_launchd, extension) = (launchd::is_used(), extension());
        let is_unit =
            move |name: String| name.starts_with("knhk-mesh") && name.ends_with(extension);
        files.filter(move |file| is_unit(name(file)) && file.is_file()).filter_map(move |file| {
            let text = text_file::read(&file).ok()?;
            let heading = match is_launchd {
                true => plist::heading_in(&text)?,
                false => text.split_inclusive('\n').next()?.into(),
            };
            Some((file, heading))
        })
    }

    /// The file of the unit that was written for `folder`.
    pub(super) fn find(self, folder: &Path) -> Option<PathBuf> {
        let wanted = unit::heading(folder);
        self.headings().find(|(_, heading)| *heading == wanted).map(|(file, _)| file)
    }

    /// The units beside that of the node in `folder`, and their files.
    pub(super) fn companions(self, folder: &Path) -> BTreeMap<Role, PathBuf> {
        let companion = |(file, heading): (_, String)| Some((Role::of(&heading, folder)?, file));
        self.headings().filter_map(companion).collect()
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
        let mut files = stems.map(|stem| units.join(format!("{stem}{}", extension())));
        files.find(|file| file.symlink_metadata().is_err())
    }

    /// Checks that the manager answers.
    pub(super) fn check(self) -> Result<(), Failure> {
        self.launchd().map_or_else(|| self.systemd().check(), Launchd::check)
    }

    /// Writes a unit, and lets it start at boot or at login.
    pub(super) fn enable(self, file: &Path, text: &str) -> io::Result<()> {
        let written = file.parent().map_or(Ok(()), fs::create_dir_all);
        let written = written.and_then(|()| fs::write(file, text));
        written.map_err(|error| io::Error::other(format!("{}: {error}", file.display())))?;
        if let Some(launchd) = self.launchd() {
            return launchd.enable(file);
        }
        self.systemd().run(&["daemon-reload"])?;
        self.systemd().run(&["enable", &name(file)])
    }

    pub(super) fn restart(self, file: &Path) -> io::Result<()> {
        match self.launchd() {
            Some(launchd) => launchd.restart(file),
            None => self.systemd().run(&["restart", &name(file)]),
        }
    }

    /// Stops a unit, and deletes its file.
    pub(super) fn remove(self, file: &Path) -> io::Result<()> {
        self.stop(file)?;
        self.delete(file)
    }

    /// Deletes the file of a failed installation, even if the manager refuses to stop it.
    pub(super) fn discard(self, file: &Path) {
        let _ = self.stop(file);
        let _ = self.delete(file);
    }

    fn stop(self, file: &Path) -> io::Result<()> {
        match self.launchd() {
            Some(launchd) => launchd.unload(file),
            None => self.systemd().run(&["disable", "--now", &name(file)]),
        }
    }

    fn delete(self, file: &Path) -> io::Result<()> {
        fs::remove_file(file)?;
        if launchd::is_used() { Ok(()) } else { self.systemd().run(&["daemon-reload"]) }
    }

    /// The state of a unit, such as `active` or `failed`.
    pub(super) fn state(self, file: &Path) -> String {
        match self.launchd() {
            Some(launchd) => launchd.state(file).into(),
            None => self.systemd().state(&name(file)),
        }
    }
}

fn extension() -> &'static str {
    if launchd::is_used() { ".plist" } else { ".service" }
}

pub(super) fn name(file: &Path) -> String {
    file.file_name().unwrap_or_default().display().to_string()
}
