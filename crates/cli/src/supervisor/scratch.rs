//! Temporary folders that are removed after a crash too. Beside each is a lock file, which its
//! owner holds. If the owner is killed, its supervisor removes the folder, and if the machine goes
//! down, the next [`sweep`] does.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

pub(crate) struct Scratch {
    /// It does not exist at first.
    pub(crate) folder: PathBuf,
    lock: File,
}

impl Scratch {
    /// `name` has to be unique, and has no dot. A folder of that name in `also_in` is removed
    /// together with this one.
    pub(crate) fn new(parent: &Path, name: &str, also_in: &Path) -> io::Result<Self> {
        fs::create_dir_all(parent)?;
        let folder = parent.canonicalize()?.join(name);
        // A sweep must never find the file unlocked.
        let mut file = tempfile::NamedTempFile::new_in(parent)?;
        file.as_file().lock()?;
        file.write_all(also_in.as_os_str().as_encoded_bytes())?;
        let path = folder.with_extension("lock");
        let lock = match file.persist_noclobber(&path) {
            // Some file systems have neither hard links nor an exclusive rename.
            Err(failed) if path.symlink_metadata().is_err() => failed.file.persist(&path)?,
            persisted => persisted?,
        };
        Ok(Scratch { lock, folder })
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // What cannot be removed now keeps its lock file, so a later sweep tries again.
        let _ = self.lock.unlock();
        remove_if_abandoned(&self.folder);
    }
}

/// Removes the folders in `parent` whose owners are gone.
pub(crate) fn sweep(parent: &Path) {
    for file in fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if file.extension().is_some_and(|extension| extension == "lock") {
            remove_if_abandoned(&file.with_extension(""));
        }
    }
}

pub(super) fn remove_if_abandoned(folder: &Path) {
    let (path, mut also_in) = (folder.with_extension("lock"), String::new());
    let lock = match File::open(&path) {
        Ok(lock) if lock.try_lock().is_ok() => Some(lock),
        // It was removed once, but a command that was still ending may have written to it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        _ => return,
    };
    let _ = lock.as_ref().map(|mut lock| lock.read_to_string(&mut also_in));
    let is_other_gone = match folder.file_name() {
        Some(name) if also_in.starts_with('/') => remove(&Path::new(&also_in).join(name)),
        _ => true,
    };
    if remove(folder) && is_other_gone {
        let _ = fs::remove_file(path);
    }
}

/// Returns whether `folder` is gone.
fn remove(folder: &Path) -> bool {
    if fs::remove_dir_all(folder).is_err() {
        // Build tools leave read-only folders.
        make_writable(folder);
        let _ = fs::remove_dir_all(folder);
    }
    !folder.exists()
}

fn make_writable(folder: &Path) {
    use std::os::unix::fs::PermissionsExt;
    let mut pending = vec![folder.to_owned()];
    while let Some(next) = pending.pop() {
        if next.symlink_metadata().is_ok_and(|found| found.is_dir()) {
            let _ = fs::set_permissions(&next, fs::Permissions::from_mode(0o700));
            pending.extend(fs::read_dir(next).into_iter().flatten().flatten().map(|it| it.path()));
        }
    }
}
