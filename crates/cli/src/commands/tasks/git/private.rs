//! The private repository of an attempt. A worktree of the clone itself would share its branches,
//! tags, stash and configuration, so a command could change the user's. This one reads the clone's
//! objects and configuration, starts with a copy of its refs, and keeps what is written to it.
//!
//! Codex also trusts each worktree of a trusted clone, and would run the hooks and MCP servers that
//! the task's commit names. It does not trust this repository.
//!
//! The layout is that of gitrepository-layout(5). `git init` would apply the user's templates and
//! defaults, such as another format of refs.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::control::git_task::Oid;

/// The folder of the clone's `.git` that has these repositories. There, the user's
/// `includeIf "gitdir:..."` applies, and the sandbox of a coding agent cannot write.
pub(super) const PARENT: &str = "knhk-mesh";
/// The clone's `.git`, seen from a private one.
const COMMON: &str = "../../..";
const COPIED: [&str; 3] = ["shallow", "info/exclude", "info/attributes"];
const LINKED: [&str; 2] = ["hooks", "lfs"];

/// The git directory of `worktree`. It is named like the clone, because that names the project of
/// a clone without a remote.
pub(super) fn git_dir(common: &Path, worktree: &Path) -> PathBuf {
    let clone = if common.ends_with(".git") { common.parent() } else { Some(common) };
    let name = clone.and_then(Path::file_name).unwrap_or("project".as_ref());
    common.join(PARENT).join(worktree.file_name().unwrap_or_default()).join(name)
}

/// Makes the empty `worktree` and its repository. `refs` has a hash and a name in each line.
pub(super) fn create(common: &Path, worktree: &Path, head: &Oid, refs: &[u8]) -> io::Result<()> {
    let own = git_dir(common, worktree);
    for folder in ["objects/info", "refs", "info"] {
        fs::create_dir_all(own.join(folder))?;
    }
    let format = if head.len() == 64 { "sha256" } else { "sha1" };
    // In a sparse checkout, `git add` would silently skip changes outside the patterns.
    let config = format!(
        "[include]\npath = {COMMON}/config\n\
         [core]\nrepositoryFormatVersion = 1\nbare = false\nsparseCheckout = false\n\
         [extensions]\nobjectFormat = {format}\n"
    );
    fs::write(own.join("config"), config)?;
    fs::write(own.join("objects/info/alternates"), format!("../{COMMON}/objects\n"))?;
    fs::write(own.join("packed-refs"), refs)?;
    fs::write(own.join("HEAD"), format!("{}\n", &**head))?;
    for name in COPIED.iter().filter(|name| common.join(name).exists()) {
        fs::write(own.join(name), fs::read(common.join(name))?)?;
    }
    for name in LINKED.iter().filter(|name| common.join(name).exists()) {
        symlink(common.join(name), own.join(name))?;
    }
    fs::create_dir(worktree)?;
    let link = [b"gitdir: ", own.as_os_str().as_encoded_bytes(), b"\n"].concat();
    fs::write(worktree.join(".git"), link)
}
