//! Sets aside the files that a node cannot use, in a folder such as `leaders.aside-1` inside its
//! data folder (ADR 0130). The node reports such a folder, and only a person deletes it.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::new_file::{self, sync_folder_of};

/// Says why the files beside it are there, and what to do. A folder that has it is reported.
pub const REASON: &str = "reason.txt";
const MAX_REASON_BYTES: u64 = 2_048;
const INFIX: &str = ".aside-";

/// A folder with files that were set aside.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Aside {
    /// Where it is.
    pub path: PathBuf,
    /// The size of all its files.
    pub bytes: u64,
    /// The text of its [`REASON`], without control characters.
    pub reason: String,
}

/// The folders of `stem` with their numbers, the newest last.
pub fn folders_of(folder: &Path, stem: &str) -> Vec<(u64, PathBuf)> {
    let prefix = format!("{stem}{INFIX}");
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if let Some(Ok(number)) = name.to_string_lossy().strip_prefix(&prefix).map(str::parse) {
            found.push((number, entry.path()));
        }
    }
    found.sort_unstable();
    found
}

/// Moves those of `names` that exist into a new folder, in their order, and logs that. Returns the
/// folder, if there was anything to move. After an interruption, the next call continues there.
pub fn set_aside(
    folder: &Path,
    stem: &str,
    names: &[impl AsRef<Path>],
    reason: &str,
) -> io::Result<Option<PathBuf>> {
    let names = Vec::from_iter(names.iter().filter(|name| folder.join(name).exists()));
    if names.is_empty() {
        return Ok(None);
    }

    let (number, mut target) = folders_of(folder, stem).pop().unwrap_or_default();
    let is_taken = target.join(REASON).exists() || names.iter().any(|it| target.join(it).exists());
    if number == 0 || is_taken {
        target = folder.join(format!("{stem}{INFIX}{}", number.saturating_add(1)));
    }
    for name in names {
        move_durably(&folder.join(name), &target.join(name))?;
    }

    // A full disk may have no room for the reason. The log has it then.
    let _ = new_file::replace(&target.join(REASON), format!("{reason}\n").as_bytes());
    tracing::warn!(target: "knhk_mesh", folder = %target.display(), reason, "files were set aside");
    Ok(Some(target))
}

/// Renames a file or a folder, creates the folders above `to`, and syncs the change.
pub fn move_durably(from: &Path, to: &Path) -> io::Result<()> {
    if let Some(parent) = to.parent() {
        fs::create_dir_all(parent)?;
        sync_folder_of(parent)?;
    }
    fs::rename(from, to)?;
    sync_folder_of(to)?;
    sync_folder_of(from)
}

/// Makes hard links of all that is in the folder `from`, if that exists, or copies on a file system
/// without links. It can be repeated.
pub fn link_all(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_dir() {
        fs::create_dir_all(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            link_all(&from.join(&name), &to.join(&name))?;
        }
    } else if from.exists() && !to.exists() && fs::hard_link(from, to).is_err() {
        // The copy gets its name only when it is whole.
        new_file::replace_with(to, |copy| io::copy(&mut fs::File::open(from)?, copy).map(drop))?;
    }
    Ok(())
}

/// All that was set aside in `folder`, sorted by name. Blocks on the disk.
pub fn list(folder: &Path) -> Vec<Aside> {
    let mut all = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        let reason = match new_file::read(&path.join(REASON), MAX_REASON_BYTES) {
            Ok(Some(text)) => String::from_utf8_lossy(&text).trim().replace(char::is_control, " "),
            _ if entry.file_name().to_string_lossy().contains(INFIX) => {
                "The node could not use these files; see docs/RECOVERY.md".into()
            }
            _ => continue,
        };
        all.push(Aside { bytes: size_of_all(&path), path, reason });
    }
    all.sort_by(|a, b| a.path.cmp(&b.path));
    all
}

/// The bytes of a file, or of all files below a folder. Symbolic links are not followed.
pub fn size_of_all(path: &Path) -> u64 {
    let Ok(metadata) = path.symlink_metadata() else { return 0 };
    if !metadata.is_dir() {
        return metadata.len();
    }
    fs::read_dir(path).into_iter().flatten().flatten().map(|it| size_of_all(&it.path())).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_move_is_continued_and_a_later_one_overwrites_nothing() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path();
        assert_eq!(set_aside(folder, "log", &["a", "b"], "none").unwrap(), None);

        fs::write(folder.join("a"), "1").and(fs::write(folder.join("b"), "2")).unwrap();
        move_durably(&folder.join("a"), &folder.join("log.aside-1/a")).unwrap();
        assert_eq!(list(folder).len(), 1);
        set_aside(folder, "log", &["a", "b"], "first").unwrap();
        fs::write(folder.join("a"), "3").unwrap();
        set_aside(folder, "log", &["a", "b"], "sec\x1bond").unwrap();

        let kept = ["log.aside-1/a", "log.aside-1/b", "log.aside-2/a"];
        assert_eq!(kept.map(|it| fs::read_to_string(folder.join(it)).unwrap()), ["1", "2", "3"]);
        let listed = Vec::from_iter(list(folder).into_iter().map(|it| (it.bytes, it.reason)));
        assert_eq!(listed, [(8, "first".into()), (9, "sec ond".into())]);
    }
}
