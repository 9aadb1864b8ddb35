//! The project that a folder belongs to. Clones and worktrees of one repository are one project,
//! so a path means the same file on every machine.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};

use super::plain_roots;
use crate::control::claimant::PathSet;
use crate::failure::{Code, Failure};

/// How many local clones of clones are followed to their origin. They may form a cycle.
const MAX_CLONE_DEPTH: usize = 8;
/// How many entries of a folder without git are searched for repositories.
const MAX_SEARCHED_ENTRIES: usize = 200_000;
/// In how many further projects one reservation counts. Each costs a request for every renewal.
const MAX_OTHER_PROJECTS: usize = 16;

#[derive(Clone)]
pub(crate) struct Project {
    pub(crate) name: String,
    pub(crate) root: PathBuf,
    /// Without git, the current folder is the root.
    pub(crate) has_git: bool,
    here: PathBuf,
    /// See [`location_of`]. Without git, it is the root.
    pub(crate) location: String,
}

fn git(folder: &Path, arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let output = git.args(arguments).current_dir(folder).stdin(Stdio::null()).output().ok()?;
    if !output.status.success() {
        return None;
    }
    let text = String::from_utf8(output.stdout).ok()?;
    Some(text.trim_end_matches('\n').to_owned())
}

/// The URL of the remote `origin`, or else of the first remote.
fn remote_of(folder: &Path) -> Option<String> {
    let remotes = git(folder, &["remote"])?;
    let remote = remotes.lines().find(|name| *name == "origin").or(remotes.lines().next())?;
    git(folder, &["config", &format!("remote.{remote}.url")])
}

/// The URL of the remote of the repository at `folder`, or else the path of its `.git`. All its
/// worktrees have the same.
fn location_of(folder: &Path) -> Option<String> {
    let Some(mut url) = remote_of(folder) else {
        let common = git(folder, &["rev-parse", "--git-common-dir"])?;
        return Some(resolve(folder, common.as_ref()).display().to_string());
    };

    // The clone of a local clone has that one's folder as its origin, which may have any name.
    for _ in 0..MAX_CLONE_DEPTH {
        let origin = Path::new(&url);
        if !origin.is_absolute() || !origin.join(".git").exists() {
            break;
        }
        let Some(further) = remote_of(origin) else { break };
        url = further;
    }
    Some(url)
}

/// Derives a project name from a repository's URL, or from the path of its `.git`.
fn name_in(location: &str) -> String {
    // `git clone . DIR` leaves the dot in the origin.
    let mut parts = Vec::new();
    for part in location.split('/') {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop(),
            part => parts.push(part),
        }
    }
    let location = parts.join("/");
    let location = location.trim_end_matches(".git").trim_end_matches('/');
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

/// Whether `folder` is the home folder or one above it, which is never a project.
pub(crate) fn is_too_wide(folder: &Path) -> bool {
    let home = std::env::home_dir().and_then(|home| home.canonicalize().ok());
    folder.parent().is_none() || home.is_some_and(|home| home.starts_with(folder))
}

/// The roots of the repositories around `path`, the nearest first. One with the user's dotfiles
/// does not count.
pub(crate) fn repositories_of(path: &Path) -> impl Iterator<Item = &Path> {
    path.ancestors().filter(|folder| folder.join(".git").exists() && !is_too_wide(folder))
}

/// The roots of the outermost repositories below `folder`. Symbolic links are not followed.
fn repositories_below(folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut repositories = Vec::new();
    let mut unvisited = vec![folder.to_owned()];
    let mut searched = 0;
    while let Some(next) = unvisited.pop() {
        for entry in std::fs::read_dir(next).into_iter().flatten().flatten() {
            searched += 1;
            if searched > MAX_SEARCHED_ENTRIES {
                let message =
                    format!("{} is too large to search it for repositories", folder.display());
                return Err(Failure::new(Code::Usage, &message, "name smaller folders, or files"));
            }
            if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                continue;
            }

            let path = entry.path();
            if path.join(".git").exists() {
                repositories.push(path);
            } else {
                unvisited.push(path);
            }
        }
    }
    Ok(repositories)
}

/// What a reservation of `path` covers: a pattern stands for its folder.
fn without_pattern(path: &str) -> PathBuf {
    path.split('/').take_while(|part| !part.contains(['*', '?', '{'])).collect()
}

/// Groups pairs of a project and a path.
fn by_project(pairs: BTreeSet<(String, String)>) -> Vec<PathSet> {
    let mut sets: Vec<PathSet> = Vec::new();
    for (project, path) in pairs {
        match sets.last_mut() {
            Some(set) if set.project == project => set.paths.push(path),
            _ => sets.push(PathSet::new(project, vec![path])),
        }
    }
    sets
}

impl Project {
    /// The project of the current folder. Its name is `name`, or that of the repository at
    /// `origin`, or that of its folder.
    pub(crate) fn here(name: Option<String>) -> Result<Project, Failure> {
        let here = std::env::current_dir().map_err(|error| {
            let message = format!("the current folder cannot be used: {error}");
            Failure::new(Code::Usage, &message, "change to the folder of the project")
        })?;
        Project::at(&here, name)
    }

    /// Like [`Project::here`], for the absolute path of a folder.
    pub(crate) fn at(folder: &Path, name: Option<String>) -> Result<Project, Failure> {
        if !folder.is_absolute() {
            let message = format!("{} is not an absolute path", folder.display());
            return Err(Failure::new(Code::Usage, &message, "name the folder of the project"));
        }
        let here = resolve(folder, ".".as_ref());
        let top = git(&here, &["rev-parse", "--show-toplevel"]);
        let root = resolve(&here, top.as_deref().unwrap_or(".").as_ref());
        let location = top.as_ref().and_then(|_| location_of(&here));
        let location = location.unwrap_or_else(|| root.display().to_string());
        let name = name.unwrap_or_else(|| name_in(&location));
        Ok(Project { name, root, has_git: top.is_some(), here, location })
    }

    /// This project, unless it has no git, and all `paths` lie in one repository below it.
    pub(crate) fn narrowed_to(self, paths: &[PathBuf]) -> Result<Project, Failure> {
        let whole = Vec::from_iter(paths.iter().map(|path| resolve(&self.here, path)));
        let repository = whole.first().and_then(|path| repositories_of(path).last());
        match repository {
            Some(root) if !self.has_git && whole.iter().all(|path| path.starts_with(root)) => {
                Ok(Project { here: self.here, ..Project::at(root, None)? })
            }
            _ => Ok(self),
        }
    }

    /// The same files in the other projects that contain them: each repository around them, and,
    /// without git, each one inside them. An agent that starts there reserves them in that project.
    /// `registry` is the folder of the node's sessions.
    pub(crate) fn in_other_projects(
        &self,
        paths: &[PathBuf],
        registry: &Path,
    ) -> Result<Vec<PathSet>, Failure> {
        let mut found = BTreeSet::new();
        let mut without_git = Vec::new();
        for (path, own) in paths.iter().zip(self.inside(paths)?) {
            let whole = resolve(&self.here, path);
            for root in repositories_of(&whole).filter(|root| *root != self.root) {
                let other = Project::at(root, None)?;
                for inside in other.inside(&[&whole])? {
                    // In another worktree or clone of this project, it is the same path.
                    if other.name != self.name || inside != own {
                        found.insert((other.name.clone(), inside));
                    }
                }
            }

            // Within a repository, agents that start below reserve in that one too.
            if repositories_of(&whole).next().is_none() {
                let covered = self.root.join(without_pattern(&own));
                for root in repositories_below(&covered)? {
                    found.insert((Project::at(&root, None)?.name, ".".into()));
                }
                without_git.push(covered);
            }
        }

        let mut sets = by_project(found);
        if sets.len() > MAX_OTHER_PROJECTS {
            let message = format!("the paths span more than {MAX_OTHER_PROJECTS} repositories");
            return Err(Failure::new(Code::Usage, &message, "name the paths of fewer ones"));
        }

        if !without_git.is_empty() {
            let plain = by_project(self.in_other_plain_folders(&without_git, registry));
            for set in plain.into_iter().take(MAX_OTHER_PROJECTS) {
                sets.push(PathSet { is_optional: true, ..set });
            }
        }
        Ok(sets)
    }

    /// The resolved `paths` in the other projects without git that overlap them, each with the name
    /// of its project.
    fn in_other_plain_folders(
        &self,
        paths: &[PathBuf],
        registry: &Path,
    ) -> BTreeSet<(String, String)> {
        let roots = plain_roots::add_and_list_others(registry, &self.root);

        let mut found = BTreeSet::new();
        for root in roots.iter().filter(|root| root.is_dir()) {
            let name = name_in(&root.display().to_string());
            for path in paths {
                if root.starts_with(path) {
                    found.insert((name.clone(), ".".to_owned()));
                } else if let Ok(inside) = path.strip_prefix(root) {
                    found.insert((name.clone(), inside.display().to_string()));
                }
            }
        }
        found
    }

    /// The root of the nearest worktree or clone of this project that contains `path`.
    fn root_of<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        let is_checkout = |folder: &Path| {
            let location = folder.join(".git").exists().then(|| location_of(folder)).flatten();
            // A submodule is part of the project, even if their repositories have the same name.
            location.is_some_and(|other| match folder.starts_with(&self.root) {
                true => other == self.location,
                false => name_in(&other) == name_in(&self.location),
            })
        };
        path.ancestors().find(|folder| *folder == self.root || self.has_git && is_checkout(folder))
    }

    /// Makes `paths` relative to the root of their worktree or clone. Fails if one lies outside.
    pub(crate) fn inside(&self, paths: &[impl AsRef<Path>]) -> Result<Vec<String>, Failure> {
        let inside = |path: &Path| {
            let whole = resolve(&self.here, path);
            match self.root_of(&whole).and_then(|root| whole.strip_prefix(root).ok()) {
                Some(rest) if rest.as_os_str().is_empty() => Ok(".".into()),
                Some(rest) => Ok(rest.display().to_string()),
                None => {
                    let message = format!("{} is outside {}", path.display(), self.root.display());
                    let help = "name files or folders of this project";
                    Err(Failure::new(Code::Usage, &message, help))
                }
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
        assert_eq!(["/a/shop/.", "/a/shop/./", "/a/shop/src/.."].map(name_in), ["shop"; 3]);
        assert_eq!([name_in("/a/.my shop"), name_in("/")], ["my-shop", "project"]);
    }

    #[test]
    fn a_file_has_one_path_in_all_worktrees_and_clones() {
        let folder = knhk_mesh_testkit::Folder::new();
        let top = folder.path("");
        for line in [
            "init -q shop",
            "-C shop -c user.name=a -c user.email=a@b commit -q --allow-empty -m begin",
            "-C shop worktree add -q .claude/worktrees/fix",
            "-C shop worktree add -q ../beside",
            "clone -q shop clone",
            "clone -q -o upstream shop fork",
            "clone -q fork of-fork",
            "init -q shop/vendor/shop",
            "init -q other",
        ] {
            // `make test` does not need git.
            if git(&top, &Vec::from_iter(line.split(' '))).is_none() {
                return assert!(git(&top, &["--version"]).is_none(), "git {line}");
            }
        }
        let checkouts =
            ["shop", "shop/.claude/worktrees/fix", "beside", "clone", "fork", "of-fork"];
        let files = checkouts.map(|checkout| top.join(checkout).join("src/new.rs"));
        for checkout in checkouts {
            let project = Project::at(&top.join(checkout), None).unwrap();
            assert_eq!(project.name, "shop");
            assert_eq!(project.inside(&files).unwrap(), ["src/new.rs"; 6], "from {checkout}");
            assert_eq!(project.in_other_projects(&files, &top).unwrap(), []);
            assert!(project.inside(&[top.join("other/a")]).is_err());
        }
        let project = Project::at(&top.join("shop"), None).unwrap();
        let paths = project.inside(&["vendor/shop/a", ".claude/worktrees/fix", ".claude"]);
        assert_eq!(paths.unwrap(), ["vendor/shop/a", ".", ".claude"]);

        // A repository of the same name within the project is no clone of it.
        let inner = Project::at(&top.join("shop/vendor/shop"), None).unwrap();
        let outer = PathSet::new("shop".into(), vec!["vendor/shop/a".into()]);
        assert_eq!(inner.in_other_projects(&["a".into()], &top).unwrap(), [outer]);
    }
}
