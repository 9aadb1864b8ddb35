//! `restore --replace`: moves the files of a stopped node aside, and back if the restore fails.

use std::path::{Path, PathBuf};
use std::{fs, io};

use knhk_mesh::key_file::KEY_FILE;
use knhk_mesh::storage::backup::ONLY_QUEUES;
use knhk_mesh::storage::{RESTORING, aside, is_locked, new_file};

use super::key;
use crate::control::former_member::{AGENT_TOKENS_FILE, IDENTITY_FILES};
use crate::control::socket;
use crate::failure::{Code, Failure, Local};

/// Fails if a node runs in `folder`.
pub(super) fn require_stopped(folder: &Path) -> Result<(), Failure> {
    if is_in_use(folder) {
        let message = format!("the node of {} is running", folder.display());
        return Err(Failure::new(Code::Conflict, &message, "stop it first; nothing was changed"));
    }
    Ok(())
}

/// The files that were moved aside. Dropping it moves them back.
pub(super) struct Replaced {
    folder: PathBuf,
    aside: PathBuf,
    names: Vec<String>,
    /// Whether this restore has made the marker, which has the name of the folder `aside`.
    owns_marker: bool,
    /// Whether that has taken the place of the marker of an interrupted `restore --queues`.
    had_queues_marker: bool,
}

impl Replaced {
    /// Moves the node in `folder` aside, except the file `backup`. Its key stays, so that
    /// the backup of another node is refused. So do its invitations and stored files.
    pub(super) fn begin(folder: &Path, backup: &Path) -> Result<Self, Failure> {
        require_stopped(folder)?;
        let aside = folder.join(format!("replaced-{}", key::now().0));
        let mut replaced = Replaced {
            folder: folder.into(),
            aside,
            names: Vec::new(),
            owns_marker: false,
            had_queues_marker: false,
        };
        let stays = [KEY_FILE, "membership", "invitations", AGENT_TOKENS_FILE];
        let starts = IDENTITY_FILES.into_iter().filter(|start| !stays.contains(start));
        let starts: Vec<_> = starts.chain(["topics.", "restored"]).collect();
        replaced.move_aside(&starts, backup).map_err(|why| {
            let message = format!("cannot move the files in {} aside: {why}", folder.display());
            Failure::new(Local::DataDir, &message, "restore into another folder: --data-dir DIR")
        })?;
        Ok(replaced)
    }

    fn move_aside(&mut self, starts: &[&str], backup: &Path) -> io::Result<()> {
        let entries = match fs::read_dir(&self.folder) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        let mut names = Vec::new();
        for entry in entries {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_backup = entry.path().canonicalize().ok() == backup.canonicalize().ok();
            if !is_backup && starts.iter().any(|start| name.starts_with(start)) {
                names.push(name);
            }
        }

        // After an interruption, the rest of the former node joins the files that have moved.
        let marker = self.folder.join(RESTORING);
        let earlier = fs::read_to_string(&marker).ok();
        self.had_queues_marker = earlier.as_deref() == Some(ONLY_QUEUES);
        if !self.had_queues_marker
            && let Some(earlier) = earlier
        {
            let is_name =
                earlier.strip_prefix("replaced-").is_some_and(|it| it.parse::<u64>().is_ok());
            let earlier = self.folder.join(earlier);
            if is_name && names.iter().all(|name| !earlier.join(name).exists()) {
                self.aside = earlier;
            }
        } else {
            new_file::replace(
                &marker,
                self.aside.file_name().unwrap_or_default().as_encoded_bytes(),
            )?;
            self.owns_marker = true;
        }

        // The node will delete the stored files that the backup does not name.
        if !names.is_empty() {
            aside::link_all(&self.folder.join("files"), &self.aside.join("files"))?;
        }
        for name in names {
            aside::move_durably(&self.folder.join(&name), &self.aside.join(&name))?;
            self.names.push(name);
        }
        Ok(())
    }

    /// Leaves the files where they are now. Returns that folder, if there are any.
    pub(super) fn keep(mut self) -> Option<PathBuf> {
        self.names.clear();
        self.owns_marker = false;
        // Only the restore of a backup of the first release leaves it.
        let _ = fs::remove_file(self.folder.join(RESTORING));
        self.aside.exists().then(|| self.aside.clone())
    }
}

impl Drop for Replaced {
    fn drop(&mut self) {
        // What cannot be moved back stays in the folder aside.
        for name in &self.names {
            let _ = fs::rename(self.aside.join(name), self.folder.join(name));
        }
        if self.owns_marker {
            // It has only links or copies.
            let _ = fs::remove_dir_all(self.aside.join("files"));
            let marker = self.folder.join(RESTORING);
            // A marker that stays keeps the node from starting, which is safe.
            let _ = match self.had_queues_marker {
                true => new_file::replace(&marker, ONLY_QUEUES.as_bytes()),
                false => fs::remove_file(marker),
            };
        }
        let _ = fs::remove_dir(&self.aside);
    }
}

/// A node locks its database, and may have its socket elsewhere.
fn is_in_use(folder: &Path) -> bool {
    !socket::is_free(&socket::in_folder(folder)) || is_locked(&folder.join("state.redb"))
}
