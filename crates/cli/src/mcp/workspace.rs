//! The folders in which an agent works, and the project that its paths belong to. Editors start
//! `mcp` in the home folder or in `/`, so its own folder is not always one of them.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use percent_encoding::percent_decode_str;
use rmcp::{Peer, RoleServer};
use tokio::time::timeout;

use crate::coding_agent::project::{Project, is_too_wide, repositories_of, resolve};
use crate::control::claimant::PathSet;
use crate::failure::{Code, Failure};

/// A client that takes longer to list its roots is taken to have none.
const ROOTS_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) const START_IN_PROJECT: &str =
    "your user has to start `knhk-mesh mcp` in the folder of the project, or open that folder";
const USE_ABSOLUTE_PATHS: &str = "name the files by their absolute paths";

/// The client, if it offers *roots*: the folders that its user has opened.
#[derive(Clone, Default)]
pub(super) struct Roots(Arc<OnceLock<Peer<RoleServer>>>);

impl Roots {
    pub(super) fn note_client(&self, client: &Peer<RoleServer>) {
        if client.peer_info().is_some_and(|info| info.capabilities.roots.is_some()) {
            self.0.get_or_init(|| client.clone());
        }
    }

    /// Asks each time, because the user can open another folder.
    #[expect(deprecated, reason = "clients of the protocol before 2026-07-28 offer roots")]
    async fn list(&self) -> Vec<PathBuf> {
        let Some(client) = self.0.get() else { return Vec::new() };
        let Ok(Ok(listed)) = timeout(ROOTS_TIMEOUT, client.list_roots()).await else {
            return Vec::new();
        };

        let mut folders = Vec::new();
        for root in listed.roots {
            if let Some(folder) = path_in_uri(&root.uri).and_then(|path| path.canonicalize().ok())
                && folder.is_dir()
                && !is_too_wide(&folder)
            {
                folders.push(folder);
            }
        }
        folders
    }
}

fn path_in_uri(uri: &str) -> Option<PathBuf> {
    let rest = uri.strip_prefix("file://")?;
    let path = rest.strip_prefix("localhost").unwrap_or(rest);
    let bytes = Vec::from_iter(percent_decode_str(path));
    path.starts_with('/').then(|| OsStr::from_bytes(&bytes).into())
}

/// The root of the nearest repository around `path`.
fn repository_of(path: &Path) -> Option<&Path> {
    repositories_of(path).next()
}

/// Expands `~/` and `file://`, which models write too.
pub(super) fn expand(path: &str) -> PathBuf {
    if let Some(rest) = path.strip_prefix("~/")
        && let Some(home) = std::env::home_dir()
    {
        return home.join(rest);
    }
    path_in_uri(path).unwrap_or_else(|| path.into())
}

/// Paths within one project.
pub(super) struct Located {
    pub(super) project: String,
    pub(super) paths: Vec<String>,
    /// Where `paths` begin, if the working folder lies outside that.
    pub(super) root: Option<PathBuf>,
    /// The same files in other projects.
    pub(super) also: Vec<PathSet>,
}

pub(super) struct Workspace {
    /// Where relative paths begin.
    pub(super) folder: PathBuf,
    /// The other roots, if `folder` is the first one.
    further: Vec<PathBuf>,
}

impl Workspace {
    /// That is the current folder, unless the client has only other folders open. An editor keeps
    /// the folder from which it was launched, also for the windows of other projects.
    pub(super) async fn find(roots: &Roots) -> Result<Workspace, Failure> {
        let here = std::fs::canonicalize(".").map_err(|error| {
            let message = format!("the current folder cannot be used: {error}");
            Failure::new(Code::Usage, &message, START_IN_PROJECT)
        })?;

        let mut roots = roots.list().await;
        let repository = repository_of(&here);
        let is_open = roots.iter().any(|root| {
            here.starts_with(root) || repository.is_some_and(|around| root.starts_with(around))
        });
        if !roots.is_empty() && !is_open {
            return Ok(Workspace { folder: roots.remove(0), further: roots });
        }
        Ok(Workspace { folder: here, further: Vec::new() })
    }

    /// The folder of this workspace that contains the resolved `path`.
    pub(super) fn folder_around(&self, path: &Path) -> Option<&Path> {
        let mut folders = std::iter::once(&self.folder).chain(&self.further);
        folders.find(|folder| !is_too_wide(folder) && path.starts_with(folder)).map(AsRef::as_ref)
    }

    /// Whether the resolved `path` has a name with a leading dot, below the root of the repository
    /// around the working folder `root`, or else below the home folder. So a worktree in `.claude`
    /// is not hidden, but a working folder in `~/.config` is.
    pub(super) fn is_hidden(root: &Path, path: &Path) -> bool {
        let home = std::env::home_dir().and_then(|home| home.canonicalize().ok());
        let home = home.as_deref().filter(|home| path.starts_with(home));

        // Private folders such as `~/.password-store` can be repositories too.
        let repository = repository_of(root).filter(|repository| repository.parent() != home);
        let skipped = repository.or(home).map_or(0, |top| top.iter().count());
        path.iter().skip(skipped).any(|name| name.as_encoded_bytes().starts_with(b"."))
    }

    /// Whether it is not known where the agent works.
    pub(super) fn is_unknown(&self) -> bool {
        is_too_wide(&self.folder)
    }

    /// Finds the one project of `paths`, and makes them relative to its root.
    pub(super) fn locate(&self, paths: &[String], registry: &Path) -> Result<Located, Failure> {
        if paths.iter().any(|path| path.trim().is_empty()) {
            let help = "pass [] to free your paths, or \".\" for the whole project";
            return Err(Failure::new(Code::Usage, &"a path is empty", help));
        }

        let given = Vec::from_iter(paths.iter().map(|path| expand(path)));
        if !self.further.is_empty() && given.iter().any(|path| path.is_relative()) {
            let message = "several folders are open, so a relative path can be in any of them";
            return Err(Failure::new(Code::Usage, &message, USE_ABSOLUTE_PATHS));
        }
        let whole = Vec::from_iter(given.iter().map(|path| resolve(&self.folder, path)));

        let mut homes = Vec::new();
        for (given, whole) in given.iter().zip(&whole) {
            homes.push(self.project_folder_of(given, whole)?);
        }
        let project = Project::at(homes.first().copied().unwrap_or(&self.folder), None)?;

        // Worktrees and clones of one repository are one project.
        homes.dedup();
        for home in homes.iter().skip(1) {
            let other = Project::at(home, None)?;
            if other.name != project.name {
                let (first, second) = (project.root.display(), other.root.display());
                let message = format!("the paths are in two projects, {first} and {second}");
                let help = "reserve the paths of one project at a time";
                return Err(Failure::new(Code::Usage, &message, help));
            }
        }

        let inside = project.inside(&whole)?;
        let also = project.in_other_projects(&whole, registry)?;
        let root = Some(project.root).filter(|root| !self.folder.starts_with(root));
        Ok(Located { project: project.name, paths: inside, root, also })
    }

    /// A folder of the project that the path belongs to.
    fn project_folder_of<'a>(&'a self, given: &Path, whole: &'a Path) -> Result<&'a Path, Failure> {
        // A submodule belongs to the repository of the workspace, or else to the outermost one.
        let around = self.folder_around(whole).unwrap_or(&self.folder);
        if repository_of(around).is_some() {
            return Ok(around);
        }
        if let Some(repository) = repositories_of(whole).last() {
            return Ok(repository);
        }

        if self.is_unknown() && !self.is_in_home_checkout(given) {
            let (path, here) = (given.display(), self.folder.display());
            let message =
                format!("the project of {path} is not known, because this server runs in {here}");
            let help = match given.is_absolute() {
                true => START_IN_PROJECT.to_owned(),
                false => format!("{USE_ABSOLUTE_PATHS}, or else {START_IN_PROJECT}"),
            };
            return Err(Failure::new(Code::Usage, &message, &help));
        }
        Ok(around)
    }

    /// In a container, the home folder may be the checkout. Elsewhere, its repository has the
    /// user's dotfiles, and a relative path that begins with nothing in it means another folder.
    fn is_in_home_checkout(&self, given: &Path) -> bool {
        let begins_here = given.iter().next().is_some_and(|it| self.folder.join(it).exists());
        self.folder.join(".git").exists() && begins_here
    }
}
