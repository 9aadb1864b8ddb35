//! The project that a folder belongs to. Clones and worktrees of one repository are one project,
//! so a path means the same file on every machine.

use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};

use crate::failure::{Code, Failure};

#[derive(Clone)]
pub(crate) struct Project {
    pub(crate) name: String,
    pub(crate) root: PathBuf,
    /// Without git, the current folder is the root.
    pub(crate) has_git: bool,
    here: PathBuf,
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).stdin(Stdio::null()).output().ok()?;
    let text = String::from_utf8(output.stdout).ok().filter(|_| output.status.success())?;
    Some(text.trim_end_matches('\n').to_owned())
}

/// Derives a project name from a repository's URL, or from the path of its `.git`.
fn name_in(location: &str) -> String {
    let location = location.trim_end_matches('/').trim_end_matches(".git").trim_end_matches('/');
    let last = location.rsplit(['/', ':']).next().unwrap_or_default();
    let allowed = |c: char| if c.is_ascii_alphanumeric() || "._".contains(c) { c } else { '-' };
    let name = last.trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
    let name: String = name.chars().map(allowed).take(64).collect();
    if name.is_empty() { "project".into() } else { name.to_ascii_lowercase() }
}

/// Resolves `path` against `folder`, following the symbolic links that exist. The rest of the path
/// need not exist.
pub(crate) fn resolve(folder: &Path, path: &Path) -> PathBuf {
    let mut whole = PathBuf::new();
    for part in folder.join(path).components() {
        match part {
            Component::ParentDir => _ = whole.pop(),
            part => whole.push(part),
        }
        whole = whole.canonicalize().unwrap_or(whole);
    }
    whole
}

impl Project {
    /// The project of the current folder. Its name is `name`, or that of the repository at
    /// `origin`, or that of its folder.
    pub(crate) fn here(name: Option<String>) -> Result<Project, Failure> {
        let here = std::env::current_dir().map_err(|error| {
            let message = format!("the current folder cannot be used: {error}");
            Failure::new(Code::Usage, &message, "change to the folder of the project")
        })?;
        let top = git(&["rev-parse", "--show-toplevel"]);
        let root = resolve(&here, top.as_deref().unwrap_or(".").as_ref());
        let of_git = || {
            let common = || Some(resolve(&here, git(&["rev-parse", "--git-common-dir"])?.as_ref()));
            git(&["config", "remote.origin.url"]).or_else(|| Some(common()?.display().to_string()))
        };
        let location = top.as_ref().and_then(|_| of_git());
        let location = location.unwrap_or_else(|| root.display().to_string());
        let name = name.unwrap_or_else(|| name_in(&location));
        Ok(Project { name, root, has_git: top.is_some(), here })
    }

    /// Makes `paths` relative to the project's root. Fails if one lies outside.
    pub(crate) fn inside(&self, paths: &[impl AsRef<Path>]) -> Result<Vec<String>, Failure> {
        let inside = |path: &Path| match resolve(&self.here, path).strip_prefix(&self.root) {
            Ok(rest) if rest.as_os_str().is_empty() => Ok(".".into()),
            Ok(rest) => Ok(rest.display().to_string()),
            Err(_) => {
                let message = format!("{} is outside {}", path.display(), self.root.display());
                Err(Failure::new(Code::Usage, &message, "name files or folders of this project"))
            }
        };
        paths.iter().map(|path| inside(path.as_ref())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_of_a_repository_gives_the_same_name() {
        for location in ["git@host:Shop.git", "https://host/ada/shop/", "/home/bob/shop/.git"] {
            assert_eq!(name_in(location), "shop");
        }
        assert_eq!([name_in("/a/.my shop"), name_in("/")], ["my-shop", "project"]);
    }
}
