//! The two private repositories of a worktree. Both borrow the clone's objects, and start with a
//! copy of its refs.
//!
//! The command's repository has the clone's configuration. A worktree of the clone itself would
//! share its branches, stash and configuration, so a command could change the user's. Codex also
//! trusts each worktree of a trusted clone, and would run the hooks that the task's commit names.
//! For the same reason it has a copy of the hooks, and its own store for Git LFS (ADR 0142).
//!
//! The worker's repository has only [known settings](super::settings), and no command uses it.
//!
//! The layout is that of gitrepository-layout(5). `git init` would apply the user's templates and
//! defaults, such as another format of refs.

use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::repository::Repository;
use super::settings::quoted;
use super::task::Oid;

const COPIED: [&str; 3] = ["shallow", "info/exclude", "info/attributes"];

/// Where the two repositories of a worktree are.
pub(super) struct Pair {
    pub(super) worker: PathBuf,
    pub(super) command: PathBuf,
}

impl Pair {
    /// That of the command is named like the clone, because that names the project of a clone
    /// without a remote.
    pub(super) fn inside(parent: &Path, clone: &Repository) -> Self {
        let common = &*clone.common;
        let clone = if common.ends_with(".git") { common.parent() } else { Some(common) };
        let name = clone.and_then(Path::file_name).unwrap_or("project".as_ref());
        Pair { worker: parent.join(".knhk-mesh-worker"), command: parent.join(name) }
    }

    /// `refs` has a hash, a name and the target of a symbolic ref in each line.
    pub(super) fn create(&self, clone: &Repository, head: &Oid, refs: &[u8]) -> io::Result<()> {
        let common = &clone.common;
        // In a sparse checkout, `git add` would silently skip changes outside the patterns. The
        // worker reads the command's index and its reflog.
        let mut of_command = format!(
            "[include]\npath = {}\n[core]\nsparseCheckout = false\n\
             splitIndex = false\nlogAllRefUpdates = true\n[lfs]\nstorage = lfs\n",
            quoted(&common.join("config").to_string_lossy())
        );
        of_command += &self.copy_hooks(clone)?;
        let of_worker =
            clone.settings.for_worktree(common) + "[gc]\nauto = 0\n[maintenance]\nauto = false\n";
        let format = if head.len() == 64 { "sha256" } else { "sha1" };
        for (own, settings) in [(&self.command, of_command), (&self.worker, of_worker)] {
            for folder in ["objects/info", "refs", "info"] {
                fs::create_dir_all(own.join(folder))?;
            }
            let config = format!(
                "{settings}[core]\nrepositoryFormatVersion = 1\nbare = false\n\
                 [extensions]\nobjectFormat = {format}\n"
            );
            fs::write(own.join("config"), config)?;
            write_refs(own, refs)?;
            set_head(own, head)?;
            for name in COPIED.iter().filter(|name| common.join(name).exists()) {
                fs::write(own.join(name), fs::read(common.join(name))?)?;
            }
        }

        // Only the worker borrows from the other, because gitoxide and Dulwich fail at a cycle.
        set_alternates(&self.worker, &[common, &self.command])?;
        let Some(storage) = clone.settings.path("lfs.storage") else {
            return set_alternates(&self.command, &[common]);
        };

        // Git LFS takes what it lacks from the folder `lfs` beside each alternate.
        let lender = self.command.join("lfs-of-clone");
        fs::create_dir_all(lender.join("objects/pack"))?;
        symlink(common.join(storage), lender.join("lfs"))?;
        set_alternates(&self.command, &[common, &lender])
    }

    /// Returns the setting that makes the command use the copy, if it needs one.
    fn copy_hooks(&self, clone: &Repository) -> io::Result<String> {
        let own = self.command.join("hooks");
        fs::create_dir_all(&own)?;
        // A relative path leads into the worktree.
        if let Some(folder) = clone.settings.path("core.hookspath")
            && folder.is_absolute()
            && folder.is_dir()
        {
            copy_following_links(&folder, &own, &[])?;
            return Ok(format!("[core]\nhooksPath = {}\n", quoted(&own.to_string_lossy())));
        }

        copy_following_links(&clone.common.join("hooks"), &own, &[])?;
        Ok(String::new())
    }

    /// Gives the command's repository the checked out `worktree`, at `head`.
    pub(super) fn hand_over(&self, worktree: &Path, head: &Oid) -> io::Result<()> {
        // These are from the merges of dependencies.
        link_objects(&self.worker.join("objects"), &self.command.join("objects"))?;
        set_head(&self.command, head)?;
        copy_index(&self.worker.join("index"), &self.command.join("index"))?;
        let link = [b"gitdir: ", self.command.as_os_str().as_encoded_bytes(), b"\n"].concat();
        fs::write(worktree.join(".git"), link)
    }

    /// The commit at which the command has left HEAD. git would read the command's configuration.
    pub(super) fn head_of_command(&self) -> Option<Oid> {
        let head = read_file(&self.command.join("HEAD"))?;
        let Some(name) = head.trim().strip_prefix("ref: ") else {
            return head.trim().to_owned().try_into().ok();
        };
        self.ref_of_command(name)
    }

    /// The command's stashes, the newest first. git keeps the older ones only in a reflog.
    pub(super) fn stashes_of_command(&self) -> Vec<Oid> {
        let log = read_file(&self.command.join("logs/refs/stash")).unwrap_or_default();
        let logged =
            log.lines().rev().filter_map(|it| it.split(' ').nth(1)?.to_owned().try_into().ok());
        let mut all = Vec::from_iter(self.ref_of_command("refs/stash").into_iter().chain(logged));
        all.dedup();
        all
    }

    pub(super) fn ref_of_command(&self, name: &str) -> Option<Oid> {
        let packed = || {
            let all = read_file(&self.command.join("packed-refs"))?;
            all.lines()
                .find_map(|line| Some(line.strip_suffix(name)?.strip_suffix(' ')?.to_owned()))
        };
        read_file(&self.command.join(name)).or_else(packed)?.trim().to_owned().try_into().ok()
    }
}

/// Copies a file or a folder, without what cannot be read. A write to a copied link would change
/// the original. `parents` are the folders that are being copied.
fn copy_following_links(from: &Path, to: &Path, parents: &[&Path]) -> io::Result<()> {
    let Ok(from) = from.canonicalize() else { return Ok(()) };
    if from.is_file() && fs::File::open(&from).is_ok() {
        return fs::copy(from, to).map(drop);
    }

    let is_cycle = to.starts_with(&from) || parents.iter().any(|it| it.starts_with(&from));
    if !is_cycle && let Ok(entries) = from.read_dir() {
        fs::create_dir_all(to)?;
        let mut parents = parents.to_vec();
        parents.push(&from);
        for entry in entries {
            let name = entry?.file_name();
            if !name.as_bytes().ends_with(b".sample") {
                copy_following_links(&from.join(&name), &to.join(name), &parents)?;
            }
        }
    }
    Ok(())
}

/// Gives the object store `to` the loose objects and the packs of `from`.
fn link_objects(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in from.read_dir()? {
        let name = entry?.file_name();
        if name == "info" {
            continue;
        }

        let (from, to) = (from.join(&name), to.join(&name));
        if from.is_dir() {
            link_objects(&from, &to)?;
        } else if !to.exists() && fs::hard_link(&from, &to).is_err() {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

fn set_alternates(git_dir: &Path, others: &[&PathBuf]) -> io::Result<()> {
    let lines = Vec::from_iter(others.iter().map(|it| format!("{}/objects\n", it.display())));
    fs::write(git_dir.join("objects/info/alternates"), lines.concat())
}

fn write_refs(git_dir: &Path, refs: &[u8]) -> io::Result<()> {
    let mut packed = Vec::new();
    for line in refs.split(|byte| *byte == b'\n') {
        let fields = Vec::from_iter(line.split(|byte| *byte == b' '));
        let [hash, name, target] = fields[..] else { continue };
        if target.is_empty() {
            packed.extend([hash, b" ", name, b"\n"].concat());
            continue;
        }

        // A symbolic ref, such as `origin/HEAD`, cannot be packed.
        let file = git_dir.join(OsStr::from_bytes(name));
        fs::create_dir_all(file.parent().unwrap_or(git_dir))?;
        fs::write(file, [b"ref: ", target, b"\n"].concat())?;
    }
    fs::write(git_dir.join("packed-refs"), packed)
}

fn set_head(git_dir: &Path, head: &Oid) -> io::Result<()> {
    fs::write(git_dir.join("HEAD"), format!("{}\n", &**head))
}

/// Keeps the time of the index, from which git knows whose times it can trust.
pub(super) fn copy_index(from: &Path, to: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    fs::File::options().write(true).open(to)?.set_modified(from.metadata()?.modified()?)
}

/// The first 16 MiB of a file that a command may have written, unless it is a link or a device.
pub(super) fn read_file(path: &Path) -> Option<String> {
    let mut bytes = Vec::new();
    path.symlink_metadata().ok().filter(fs::Metadata::is_file)?;
    fs::File::open(path).ok()?.take(16 << 20).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into())
}

/// The metadata of `path` in `root`, unless it is missing, or behind a link.
pub(super) fn metadata_inside(root: &Path, path: &Path) -> Option<fs::Metadata> {
    let mut parents = path.ancestors().skip(1).filter(|it| !it.as_os_str().is_empty());
    let is_direct = parents.all(|it| root.join(it).symlink_metadata().is_ok_and(|it| it.is_dir()));
    if !is_direct {
        return None;
    }
    root.join(path).symlink_metadata().ok()
}
