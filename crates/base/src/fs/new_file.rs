//! Atomic file creation: a file is written under a temporary name, and gets its final name when it
//! is complete. The temporary name is random, so a leftover of a killed process causes no conflict.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

/// A file under a temporary name, which is removed when this value is dropped.
pub struct NewFile {
    temporary: PathBuf,
    name: PathBuf,
}

impl NewFile {
    /// Creates an empty file, readable by its owner only, that is going to be called `name`.
    pub fn create(name: &Path) -> io::Result<(NewFile, File)> {
        let new = NewFile::named(name)?;
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options.open(&new.temporary)?;
        Ok((new, file))
    }

    /// Chooses the temporary name of a file that the caller creates.
    pub fn named(name: &Path) -> io::Result<NewFile> {
        let random = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        let mut temporary = name.as_os_str().to_owned();
        temporary.push(format!(".{random:016x}.new"));
        Ok(NewFile { temporary: temporary.into(), name: name.into() })
    }

    /// The temporary path.
    pub fn temporary(&self) -> &Path {
        &self.temporary
    }

    /// Gives the file its final name, and syncs the file and its folder.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] if there is a file of that name; it is not overwritten.
    pub fn finish(self) -> io::Result<()> {
        File::open(&self.temporary)?.sync_all()?;
        // Unlike a rename, a link does not overwrite a file.
        match fs::hard_link(&self.temporary, &self.name) {
            // File systems without hard links, such as exFAT, answer with various errors.
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                rename_exclusively(&self.temporary, &self.name)?;
            }
            linked => linked?,
        }
        sync_folder_of(&self.name)
    }
}

/// Renames a file, unless `to` exists.
fn rename_exclusively(from: &Path, to: &Path) -> io::Result<()> {
    #[cfg(any(target_os = "linux", target_vendor = "apple"))]
    {
        use rustix::fs::{CWD, RenameFlags, renameat_with};
        match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
            // Many FUSE file systems lack this flag too.
            Err(error) if error != rustix::io::Errno::EXIST => {}
            renamed => return Ok(renamed?),
        }
    }
    rename_over_placeholder(from, to)
}

/// Takes the name `to` with an empty file, and replaces that. A crash in between leaves the empty
/// file, which every reader refuses as damaged.
fn rename_over_placeholder(from: &Path, to: &Path) -> io::Result<()> {
    File::create_new(to)?;
    fs::rename(from, to).inspect_err(|_| drop(fs::remove_file(to)))
}

impl Drop for NewFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.temporary);
    }
}

/// Atomically and durably replaces or creates the file at `path`.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with(path, |file| file.write_all(bytes))
}

/// Does the same with what `write` writes.
pub fn replace_with(
    path: &Path,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let (new, mut file) = NewFile::create(path)?;
    write(&mut file)?;
    file.sync_all()?;
    fs::rename(new.temporary(), path)?;
    sync_folder_of(path)
}

/// The temporary files of `name`, of this or any other process.
pub fn temporaries_of(name: &Path) -> Vec<PathBuf> {
    let (Some(folder), Some(start)) = (name.parent(), name.file_name()) else { return Vec::new() };
    let start = format!("{}.", start.to_string_lossy());
    let mut all = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if let Some(rest) = entry.file_name().to_string_lossy().strip_prefix(&start)
            && let Some((random, end)) = rest.split_at_checked(16)
            && random.bytes().all(|byte| byte.is_ascii_hexdigit())
            && end.rsplit('.').next() == Some("new")
        {
            all.push(entry.path());
        }
    }
    all
}

/// Deletes the temporary files of `name` that killed processes have left.
pub fn remove_leftovers(name: &Path) {
    for path in temporaries_of(name) {
        // One that stays only takes space.
        let _ = fs::remove_file(path);
    }
}

/// An empty file without a name, on the disk of `beside`. It is gone when it is closed.
pub fn unnamed(beside: &Path) -> io::Result<File> {
    Ok(NewFile::create(beside)?.1)
}

/// Reads at most `max` bytes of a file; `None` if there is no such file.
pub fn read(path: &Path, max: u64) -> io::Result<Option<Vec<u8>>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut bytes = Vec::new();
    file.take(max).read_to_end(&mut bytes)?;
    Ok(Some(bytes))
}

/// Syncs the folder that contains `path`, which makes creations, renames and deletions durable.
pub fn sync_folder_of(path: &Path) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ways_without_a_hard_link_overwrite_nothing_and_leave_nothing() {
        for rename in [rename_exclusively, rename_over_placeholder] {
            let folder = tempfile::tempdir().unwrap();
            let [first, second, name] =
                ["first", "second", "name"].map(|it| folder.path().join(it));
            assert!(rename(&first, &name).is_err() && !name.exists());
            fs::write(&first, "1").and(fs::write(&second, "2")).unwrap();
            rename(&first, &name).unwrap();
            assert_eq!(rename(&second, &name).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
            assert_eq!((fs::read(&name).unwrap(), first.exists()), (b"1".to_vec(), false));
        }
    }
}
