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
use crate::failure::{Code, Failure};

/// A client that takes longer to list its roots is taken to have none.
const ROOTS_TIMEOUT: Duration = Duration::from_secs(2);
/// How far below a folder a repository is searched for, which only decides on a warning.
const MAX_SEARCHED_ENTRIES: usize = 1_000;
const MAX_SEARCHED_DEPTH: usize = 3;

pub(super) const START_IN_PROJECT: &str =
    "your user has to start `knhk-mesh mcp` in the folder of the project, or open that folder";
const USE_ABSOLUTE_PATHS: &str = "Name the files by their absolute paths.";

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
    /// Why other agents may have other names for the same files.
    pub(super) warning: Option<String>,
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

    /// Whether it is not known where the agent works.
    pub(super) fn is_unknown(&self) -> bool {
        is_too_wide(&self.folder)
    }

    /// Finds the one project of `paths`, and makes them relative to its root.
    pub(super) fn locate(&self, paths: &[String]) -> Result<Located, Failure> {
        let given = Vec::from_iter(paths.iter().map(|path| expand(path)));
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
        let warning = self.warning(&project, &whole, given.iter().any(|path| path.is_relative()));
        let root = Some(project.root).filter(|root| !self.folder.starts_with(root));
        Ok(Located { project: project.name, paths: inside, root, warning })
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

        // In a container, the home folder may be the checkout.
        if self.is_unknown() && given.is_absolute() && !self.folder.join(".git").exists() {
            let message = format!("the project of {} is not known", given.display());
            return Err(Failure::new(Code::Usage, &message, START_IN_PROJECT));
        }
        Ok(around)
    }

    fn warning(&self, project: &Project, paths: &[PathBuf], is_relative: bool) -> Option<String> {
        let root = project.root.display();
        if self.is_unknown() && is_too_wide(&project.root) {
            return Some(format!(
                "Your project is not known, because this server runs in {root}. Agents in the \
                 project do not see this reservation, and may hold these files. \
                 {USE_ABSOLUTE_PATHS}"
            ));
        }
        if is_relative && !self.further.is_empty() {
            return Some(format!(
                "Several folders are open, and these paths are relative to {root}. \
                 {USE_ABSOLUTE_PATHS}"
            ));
        }

        if let Some(outer) = repositories_of(&project.root).last()
            && project.is_other_repository(outer)
        {
            return Some(format!(
                "{root} is inside the repository {}. Agents that start there do not see this \
                 reservation, and may hold these files.",
                outer.display()
            ));
        }

        for path in paths {
            // A repository within the project is the whole project for an agent that starts there.
            let around = repository_of(path).filter(|it| it.starts_with(&project.root));
            let inner = match around {
                Some(inner) if project.is_other_repository(inner) => Some(inner.to_owned()),
                _ if project.has_git => None,
                _ => repository_below(path).or_else(|| repository_below(&project.root)),
            };
            if let Some(inner) = inner {
                return Some(format!(
                    "{} is a repository of its own. Agents that start there do not see this \
                     reservation, and may hold these files.",
                    inner.display()
                ));
            }
        }
        None
    }
}

/// One of the nearest repositories below `folder`.
fn repository_below(folder: &Path) -> Option<PathBuf> {
    let mut level = vec![folder.to_owned()];
    for _ in 0..MAX_SEARCHED_DEPTH {
        let entries = level.iter().flat_map(std::fs::read_dir).flatten().flatten();
        level = entries.take(MAX_SEARCHED_ENTRIES).map(|entry| entry.path()).collect();
        if let Some(repository) = level.iter().find(|path| path.join(".git").exists()) {
            return Some(repository.clone());
        }
    }
    None
}
