//! The user's clone, or one of its submodules. git never sees the files of a task from here.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::command::{Environment, Git};
use super::settings::{LOCATION_VARIABLES, Settings};
use super::task::Oid;
use crate::control::claimant::random_nonce;
use crate::failure::{Code, Failure, Local};
use crate::supervisor::scratch::{self, Scratch};
use crate::supervisor::slot::Slot;

/// With these, git runs no hook, starts no daemon, enters no submodule, and loads no large file.
const SETTINGS: [&str; 7] = [
    "core.hooksPath=/dev/null",
    "core.fsmonitor=false",
    "core.bigFileThreshold=32m",
    "gc.auto=0",
    "maintenance.auto=false",
    "merge.renormalize=false",
    "submodule.recurse=false",
];
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The mode of a submodule in a tree.
pub(super) const GITLINK: &str = "160000";
/// The folder of the clone's `.git` that has the private repositories. There, the user's
/// `includeIf "gitdir:..."` applies, and the sandbox of a coding agent cannot write.
pub(super) const PRIVATE_PARENT: &str = "knhk-mesh";

/// The files and folders of a tree, and the bytes of those files that HEAD lacks.
#[derive(Clone, Copy, Default)]
pub(super) struct Extent {
    pub(super) entries: u64,
    pub(super) bytes: u64,
}

#[derive(Default)]
pub(crate) struct Repository {
    /// The `.git` that all its worktrees share.
    pub(super) common: PathBuf,
    /// The root of its files, unless it is bare.
    pub(crate) top: Option<PathBuf>,
    pub(super) settings: Settings,
    /// The author and the committer of a worker's commits.
    pub(super) identity: Environment,
    /// The trees that have been measured.
    pub(super) extents: RefCell<HashMap<String, Extent>>,
    pub(super) slot: Cell<Slot>,
    options: Vec<OsString>,
    environment: Environment,
}

impl Repository {
    pub(crate) async fn here() -> Result<Self, Failure> {
        Self::default().open(Path::new(".")).await.map_err(|why| {
            let help = "install git, and run the command in a clone of the project";
            if why.is(Local::Git) { Failure::new(Code::Usage, &why, help) } else { why }
        })
    }

    /// The submodule that is checked out at `path` in this clone, if there is one.
    pub(super) async fn submodule(&self, path: &Path) -> Option<Self> {
        let folder = self.top.as_ref()?.join(path);
        let entry =
            self.git(&["--literal-pathspecs", "ls-files", "--stage", "--"]).arguments([&folder]);
        if !folder.join(".git").exists() || !entry.text().await.ok()?.starts_with(GITLINK) {
            return None;
        }
        let options = vec!["-C".into(), folder.clone().into()];
        let environment = LOCATION_VARIABLES.map(|it| (it.into(), None));
        Repository { options, environment: environment.into(), ..Self::default() }
            .open(&folder)
            .await
            .ok()
    }

    async fn open(mut self, folder: &Path) -> Result<Self, Failure> {
        self.environment.extend(
            [("LC_ALL", "C"), ("GIT_OPTIONAL_LOCKS", "0")]
                .map(|(name, value)| (name.into(), Some(value.into()))),
        );
        let common = folder.join(self.git(&["rev-parse", "--git-common-dir"]).text().await?);
        self.common = common.canonicalize().map_err(|why| unwritable(&common, &why))?;
        let top = self.git(&["rev-parse", "--show-toplevel"]).text().await.ok();
        self.top = top.filter(|top| !top.is_empty()).map(PathBuf::from);
        self.settings = Settings::parse(&self.git(&["config", "--list", "-z"]).text().await?);
        let hooks = self.settings.hook_names().map(|name| format!("hook.{name}.enabled=false"));
        let plain_merge = |name| format!("merge.{name}.driver=git merge-file -q %A %O %B");
        let programs = hooks.chain(self.settings.merge_drivers().map(plain_merge));
        let settings = Vec::from_iter(SETTINGS.map(String::from).into_iter().chain(programs));
        self.options.extend(settings.into_iter().flat_map(|setting| ["-c".into(), setting.into()]));
        Ok(self)
    }

    /// Prepares for worktrees, and removes those that a crash has left.
    pub(crate) async fn for_worker() -> Result<Self, Failure> {
        let mut own = Self::here().await?;
        for role in ["AUTHOR", "COMMITTER"] {
            let ident = own.git(&["var", &format!("GIT_{role}_IDENT")]).text().await;
            let known = ident.as_ref().ok().and_then(|it| it.rsplit_once('>')?.0.split_once(" <"));
            // A cloud machine often has no identity.
            let (name, email) = known.unwrap_or(("knhk-mesh", "knhk-mesh@localhost"));
            own.identity.push((format!("GIT_{role}_NAME"), Some(name.into())));
            own.identity.push((format!("GIT_{role}_EMAIL"), Some(email.into())));
        }
        // Fail now if the clone or the cache is not writable, and not at every task.
        drop((own.lock().await?, own.scratch()?));
        scratch::sweep(&cache("worktrees")?);
        Ok(own)
    }

    pub(crate) fn git(&self, arguments: &[&str]) -> Git<'_> {
        Git::new(&self.slot, &self.options, &self.environment, arguments)
    }

    /// Runs git at the root of the files, so that paths are relative to that.
    pub(super) fn git_at(&self, top: &Path, arguments: &[&str]) -> Git<'_> {
        let options = [&self.options[..], &["-C".into(), top.into()]].concat();
        Git::new(&self.slot, &options, &self.environment, arguments)
    }

    /// Whether `git commit` would run a hook here that can refuse it.
    pub(super) fn has_commit_hooks(&self) -> bool {
        let root = self.top.as_ref().unwrap_or(&self.common);
        let folder = self
            .settings
            .path("core.hookspath")
            .map_or_else(|| self.common.join("hooks"), |path| root.join(path));
        ["pre-commit", "commit-msg"]
            .iter()
            .any(|event| folder.join(event).exists() || self.settings.has_hook_for(event))
    }

    /// Excludes other jobs and workers, because git fails when it meets a ref that is being
    /// written.
    pub(super) async fn lock(&self) -> Result<File, Failure> {
        let path = self.common.join("knhk-mesh.lock");
        let failed = |error| unwritable(&path, &error);
        let file = File::options().create(true).append(true).open(&path).map_err(failed)?;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_POLL_INTERVAL).await,
                Err(TryLockError::Error(error)) => return Err(failed(error)),
            }
        }
    }

    /// A place for a worktree or a bundle. It is outside of the clone, because coding agents do not
    /// edit below `.git`, and build tools search the folders above their own.
    pub(crate) fn scratch(&self) -> Result<Scratch, Failure> {
        let project = self.common.parent().and_then(Path::file_name).unwrap_or_default();
        let project = project.as_encoded_bytes().iter().filter(|byte| byte.is_ascii_alphanumeric());
        let project: String = project.take(24).map(|byte| char::from(*byte)).collect();
        let name = format!("{project}-{:010x}", random_nonce() >> 24);
        let parent = cache("worktrees")?;
        Scratch::new(&parent, name.trim_start_matches('-'), &self.common.join(PRIVATE_PARENT))
            .map_err(|error| unwritable(&parent, &error))
    }

    /// The commit that `revision` names, if there is one.
    pub(crate) async fn resolve(&self, revision: &str) -> Option<Oid> {
        let commit = format!("{revision}^{{commit}}");
        self.git(&["rev-parse", "--verify", "--end-of-options", &commit]).oid().await.ok()
    }

    /// Whether the clone has `commit` with its history and its files, or can get them as a partial
    /// clone.
    pub(super) async fn has(&self, commit: &Oid) -> bool {
        let commit = format!("{}^{{commit}}", &**commit);
        // Without this, git would fetch the missing objects one by one.
        let missing = self.settings.promisor().map(|_| "--missing=allow-promisor");
        let walk = self.git(&["rev-list", "--quiet", "--objects"]).arguments(missing);
        walk.arguments([&commit, "--not", "--all"]).run().await.is_ok()
    }

    pub(crate) async fn is_ancestor(&self, older: &Oid, newer: &Oid) -> bool {
        older == newer
            || self.git(&["merge-base", "--is-ancestor", older, newer]).run().await.is_ok()
    }
}

pub(crate) fn unwritable(path: impl AsRef<Path>, error: &std::io::Error) -> Failure {
    let message = format!("cannot write to {}: {error}", path.as_ref().display());
    Failure::new(Local::Unwritable, &message, "check its permissions and the free space")
}

/// The folder `name` in this user's cache.
pub(crate) fn cache(name: &str) -> Result<PathBuf, Failure> {
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
    let cache = absolute("XDG_CACHE_HOME").or_else(|| Some(std::env::home_dir()?.join(".cache")));
    let help = "set HOME or XDG_CACHE_HOME";
    let cache = cache.ok_or_else(|| Failure::new(Local::Folder, &"there is no home folder", help));
    Ok(cache?.join("knhk-mesh").join(name))
}
