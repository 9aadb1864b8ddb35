//! Copies the ignored files that `.worktreeinclude` of the worker's own clone names.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::command::{listed, split_paths, with_nuls};
use super::private::metadata_inside;
use super::python::is_environment;
use super::repository::{Repository, unwritable};
use crate::failure::Failure;
use crate::process::spawn_blocking;

const LIST: &str = ".worktreeinclude";
/// What tools make by themselves. Nobody misses it in a branch, and it has no secret.
const CACHES: [&str; 9] = [
    "target",
    "node_modules",
    "__pycache__",
    ".venv",
    ".pytest_cache",
    ".mypy_cache",
    ".ruff_cache",
    ".coverage",
    ".DS_Store",
];

#[derive(Default)]
pub(super) struct Included {
    pub(super) copied: Vec<PathBuf>,
    /// Links that lead out of the clone, and files for which the worktree has no place.
    pub(super) skipped: Vec<PathBuf>,
    /// The Python environments, which are left out. A copy would use and change the original.
    pub(super) environments: Vec<PathBuf>,
}

impl Included {
    /// What was skipped, for the log.
    pub(super) fn note(&self) -> Option<String> {
        if self.skipped.is_empty() {
            return None;
        }
        Some(format!(
            "not copied, because it points outside the clone, or the task has that path: {}",
            listed(&self.skipped)
        ))
    }
}

pub(super) fn is_generated(path: &Path) -> bool {
    path.iter().any(|name| CACHES.iter().any(|it| name == *it))
}

pub(super) async fn copy(clone: &Repository, worktree: &Path) -> Result<Included, Failure> {
    let Some(top) = clone.top.clone() else { return Ok(Included::default()) };
    if !top.join(LIST).canonicalize().is_ok_and(|list| list.starts_with(&top)) {
        return Ok(Included::default());
    }
    let named =
        clone.git_at(&top, &["ls-files", "-z", "--others", "--ignored", "--exclude-from", LIST]);
    let ignored = clone
        .git_at(&top, &["check-ignore", "-z", "--stdin"])
        .input(with_nuls(&named.paths().await?));
    let (paths, worktree) = (split_paths(&ignored.code_and_bytes().await?.1), worktree.to_owned());
    let copying = spawn_blocking(move || {
        let mut all = Included { environments: environments(&top, &paths), ..Included::default() };
        for path in paths {
            if all.environments.iter().any(|folder| path.starts_with(folder)) {
                continue;
            }
            match copy_one(&top, &worktree, &path) {
                Ok(true) => all.copied.push(path),
                // The user may have deleted it meanwhile.
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(unwritable(worktree.join(path), &error));
                }
                _ => all.skipped.push(path),
            }
        }
        Ok(all)
    });
    copying.await.map_err(|_| Failure::interrupted())?
}

/// The Python environments that contain any of `paths`.
fn environments(top: &Path, paths: &[PathBuf]) -> Vec<PathBuf> {
    let mut folders = BTreeSet::from_iter(paths.iter().flat_map(|path| path.ancestors().skip(1)));
    folders.remove(Path::new(""));
    folders.into_iter().filter(|it| is_environment(&top.join(it))).map(Path::to_owned).collect()
}

fn copy_one(top: &Path, worktree: &Path, path: &Path) -> io::Result<bool> {
    let (from, to) = (top.join(path), worktree.join(path));
    let Some(source) = metadata_inside(top, path).filter(|it| it.is_file() || it.is_symlink())
    else {
        return Ok(false);
    };
    // A link of the task in the place of a folder would lead the copy out of the worktree.
    let mut folder = worktree.to_owned();
    for name in path.parent().into_iter().flatten() {
        folder.push(name);
        match folder.symlink_metadata() {
            Ok(found) if !found.is_dir() => return Ok(false),
            Ok(_) => {}
            Err(_) => fs::create_dir(&folder)?,
        }
    }
    if to.symlink_metadata().is_ok() {
        return Ok(false);
    } else if source.is_file() {
        return fs::copy(from, to).map(|_| true);
    }
    let target = fs::read_link(&from)?;
    if target.is_absolute() || !from.canonicalize()?.starts_with(top) {
        return Ok(false);
    }
    symlink(target, to).map(|()| true)
}
