//! The two private repositories of a worktree. Both borrow the clone's objects, and start with a
//! copy of its refs.
//!
//! The command's repository has the clone's configuration. A worktree of the clone itself would
//! share its branches, stash and configuration, so a command could change the user's. Codex also
//! trusts each worktree of a trusted clone, and would run the hooks that the task's commit names.
//!
//! The worker's repository has only [known settings](super::settings), and no command uses it.
//!
//! The layout is that of gitrepository-layout(5). `git init` would apply the user's templates and
//! defaults, such as another format of refs.

use std::io::Read;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::repository::Repository;
use super::settings::quoted;
use super::task::Oid;

const COPIED: [&str; 3] = ["shallow", "info/exclude", "info/attributes"];
const LINKED: [&str; 2] = ["hooks", "lfs"];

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

    /// `refs` has a hash and a name in each line.
    pub(super) fn create(&self, clone: &Repository, head: &Oid, refs: &[u8]) -> io::Result<()> {
        let common = &clone.common;
        // In a sparse checkout, `git add` would silently skip changes outside the patterns. The
        // worker reads the command's index and its reflog.
        let of_command = format!(
            "[include]\npath = {}\n[core]\nsparseCheckout = false\n\
             splitIndex = false\nlogAllRefUpdates = true\n",
            quoted(&common.join("config").to_string_lossy())
        );
        let of_worker =
            clone.settings.for_worktree(common) + "[gc]\nauto = 0\n[maintenance]\nauto = false\n";
        let format = if head.len() == 64 { "sha256" } else { "sha1" };
        for (own, other, settings) in
            [(&self.command, &self.worker, of_command), (&self.worker, &self.command, of_worker)]
        {
            for folder in ["objects/info", "refs", "info"] {
                fs::create_dir_all(own.join(folder))?;
            }
            let config = format!(
                "{settings}[core]\nrepositoryFormatVersion = 1\nbare = false\n\
                 [extensions]\nobjectFormat = {format}\n"
            );
            fs::write(own.join("config"), config)?;
            let alternates = [common, other].map(|it| format!("{}/objects\n", it.display()));
            fs::write(own.join("objects/info/alternates"), alternates.concat())?;
            fs::write(own.join("packed-refs"), refs)?;
            set_head(own, head)?;
            for name in COPIED.iter().filter(|name| common.join(name).exists()) {
                fs::write(own.join(name), fs::read(common.join(name))?)?;
            }
        }
        for name in LINKED.iter().filter(|name| common.join(name).exists()) {
            symlink(common.join(name), self.command.join(name))?;
        }
        Ok(())
    }

    /// Gives the command's repository the checked out `worktree`, at `head`.
    pub(super) fn hand_over(&self, worktree: &Path, head: &Oid) -> io::Result<()> {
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

    pub(super) fn ref_of_command(&self, name: &str) -> Option<Oid> {
        let packed = || {
            let all = read_file(&self.command.join("packed-refs"))?;
            all.lines()
                .find_map(|line| Some(line.strip_suffix(name)?.strip_suffix(' ')?.to_owned()))
        };
        read_file(&self.command.join(name)).or_else(packed)?.trim().to_owned().try_into().ok()
    }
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
