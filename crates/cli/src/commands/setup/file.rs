//! Reads and replaces a file of settings, wherever its symbolic links lead.

use std::fs;
use std::io::{self, Write};
use std::path::{Component, Path, PathBuf};

use knhk_mesh::storage::text_file;
use tempfile::NamedTempFile;

use crate::replace::Target;

/// The size limit of a coding agent's settings, which may hold its history.
const MAX_BYTES: u64 = 64 << 20;
/// The maximum number of symbolic links that are followed, as in Linux.
const MAX_LINKS: usize = 40;

/// `path` without symbolic links. Unlike `canonicalize`, this follows those whose target does not
/// exist yet.
pub(super) fn target_of(path: &Path) -> io::Result<PathBuf> {
    follow(&std::path::absolute(path)?, &mut 0)
}

fn follow(path: &Path, followed: &mut usize) -> io::Result<PathBuf> {
    let mut whole = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => _ = whole.pop(),
            part => whole.push(part),
        }
        if let Ok(target) = fs::read_link(&whole) {
            *followed += 1;
            if *followed > MAX_LINKS {
                return Err(rustix::io::Errno::LOOP.into());
            }
            whole.pop();
            whole = follow(&whole.join(target), followed)?;
        }
    }
    Ok(whole)
}

/// The text of a file, which is empty if the file does not exist.
pub(super) fn read(target: &Path) -> io::Result<String> {
    match fs::metadata(target) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Ok(found) if !found.is_file() => Err(io::Error::other("it is not a regular file")),
        _ => text_file::read_up_to(target, MAX_BYTES),
    }
}

/// Writes `text` to a private file beside `target`, which is removed on drop.
pub(super) fn stage(target: &Path, text: &str) -> io::Result<NamedTempFile> {
    let folder = target.parent().unwrap_or(target);
    fs::create_dir_all(folder)?;
    let mut staged = tempfile::Builder::new().prefix(".knhk-mesh-").tempfile_in(folder)?;
    staged.write_all(text.as_bytes())?;
    Ok(staged)
}

/// Gives `target` the staged text. It keeps its owner, its permissions and its hard links.
pub(super) fn replace(target: &Path, staged: &NamedTempFile) -> io::Result<()> {
    let target = Target { folder: rustix::fs::CWD, path: target, keeps_links: true };
    target.replace(staged.as_file(), staged.path(), false)
}
