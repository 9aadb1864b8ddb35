//! Runs git in the clone of the current folder, or in one of its worktrees.
//!
//! git runs under a supervisor, like the command of a task. So it ends with its attempt, cannot
//! wait at a prompt, and `work` may reap all its own children.

use std::cell::Cell;
use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::Notify;

use super::private;
use crate::control::claimant::random_nonce;
use crate::control::git_task::{Oid, Size};
use crate::control::payloads::MAX_PAYLOAD;
use crate::failure::{Code, Failure, Local};
use crate::supervisor::scratch::{self, Scratch};
use crate::supervisor::slot::Slot;
use crate::supervisor::{End, Request, Stream};

/// Hooks are off, because `core.hooksPath` may name a folder of the worktree, which another machine
/// has filled. The rest keeps git from starting daemons, and from using rerere or submodules.
const SETTINGS: [&str; 6] = [
    "core.hooksPath=/dev/null",
    "core.fsmonitor=false",
    "gc.auto=0",
    "maintenance.auto=false",
    "rerere.enabled=false",
    "submodule.recurse=false",
];
pub(super) const NUMSTAT: [&str; 4] = ["diff-tree", "-r", "-M", "--numstat"];
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_ERROR_BYTES: usize = 600;

#[derive(Default)]
pub(crate) struct Repository {
    /// The `.git` that all its worktrees share.
    common: PathBuf,
    environment: Vec<(String, Option<String>)>,
    slot: Cell<Slot>,
}

/// One run of git.
pub(super) struct Git<'a> {
    repository: &'a Repository,
    name: String,
    request: Request,
    input: Vec<u8>,
}

impl Repository {
    pub(crate) async fn here() -> Result<Self, Failure> {
        let mut own = Repository::default();
        own.set("LC_ALL", "C");
        own.set("GIT_OPTIONAL_LOCKS", "0");
        let common = own.git(&["rev-parse", "--git-common-dir"]).text().await.map_err(|why| {
            let help = "install git, and run the command in a clone of the project";
            Failure::new(Code::Usage, &why, help)
        })?;
        own.common = Path::new(&common).canonicalize().map_err(|why| unwritable(&common, &why))?;
        Ok(own)
    }

    /// Prepares for worktrees, and removes those that a crash has left.
    pub(crate) async fn for_worker() -> Result<Self, Failure> {
        let mut own = Self::here().await?;
        // A cloud machine often has no identity.
        if own.git(&["var", "GIT_COMMITTER_IDENT"]).text().await.is_err() {
            for role in ["AUTHOR", "COMMITTER"] {
                own.set(&format!("GIT_{role}_NAME"), "knhk-mesh");
                own.set(&format!("GIT_{role}_EMAIL"), "knhk-mesh@localhost");
            }
        }
        // Fail now if the clone or the cache is not writable, and not at every task.
        drop((own.lock().await?, own.scratch()?));
        scratch::sweep(&super::cache("worktrees")?);
        Ok(own)
    }

    fn set(&mut self, name: &str, value: &str) {
        self.environment.push((name.into(), Some(value.into())));
    }

    pub(super) fn git(&self, arguments: &[&str]) -> Git<'_> {
        let settings = SETTINGS.iter().flat_map(|setting| ["-c", setting]);
        let request = Request {
            program: "git".into(),
            arguments: settings.chain(arguments.iter().copied()).map(OsString::from).collect(),
            environment: self.environment.clone(),
            worktree: None,
            grace: Duration::from_secs(1),
            limit: Duration::from_secs(10),
        };
        let name = arguments.iter().find(|word| !word.contains('=') && !word.starts_with('-'));
        let name = format!("git {}", name.unwrap_or(&""));
        Git { repository: self, name, request, input: Vec::new() }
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
        let parent = super::cache("worktrees")?;
        Scratch::new(&parent, name.trim_start_matches('-'), &self.common.join(private::PARENT))
            .map_err(|error| unwritable(&parent, &error))
    }

    /// Makes an empty worktree at `head` in `folder`, with a [`private`] repository.
    pub(super) async fn add_worktree(&self, folder: &Path, head: &Oid) -> Result<(), Failure> {
        let list = self.git(&["for-each-ref", "--format=%(objectname) %(refname)"]);
        let refs = list.arguments(["refs/heads", "refs/remotes", "refs/tags"]).bytes().await?;
        private::create(&self.common, folder, head, &refs)
            .map_err(|error| unwritable(private::git_dir(&self.common, folder), &error))
    }

    /// The commit that `revision` names, if there is one.
    pub(super) async fn resolve(&self, revision: &str) -> Option<Oid> {
        let commit = format!("{revision}^{{commit}}");
        self.git(&["rev-parse", "--verify", "--end-of-options", &commit]).oid().await.ok()
    }

    /// Whether the clone has `commit` with its history and its files.
    pub(super) async fn has(&self, commit: &Oid) -> bool {
        let commit = format!("{}^{{commit}}", &**commit);
        let walk = ["rev-list", "--quiet", "--objects", &commit, "--not", "--all"];
        self.git(&walk).bytes().await.is_ok()
    }

    pub(super) async fn is_ancestor(&self, older: &Oid, newer: &Oid) -> bool {
        older == newer
            || self.git(&["merge-base", "--is-ancestor", older, newer]).bytes().await.is_ok()
    }
}

pub(super) fn unwritable(path: impl AsRef<Path>, error: &std::io::Error) -> Failure {
    let message = format!("cannot write to {}: {error}", path.as_ref().display());
    Failure::new(Local::Unwritable, &message, "check its permissions and the free space")
}

impl Git<'_> {
    pub(super) fn input(self, input: impl Into<Vec<u8>>) -> Self {
        Git { input: input.into(), ..self }
    }

    pub(super) fn arguments(mut self, more: impl IntoIterator<Item: Into<OsString>>) -> Self {
        self.request.arguments.extend(more.into_iter().map(Into::into));
        self
    }

    /// Names the worktree's repository, since the command may have changed its file `.git`.
    pub(super) fn in_worktree(mut self, folder: &Path) -> Self {
        let own = private::git_dir(&self.repository.common, folder);
        let location = ["--git-dir".into(), own.into(), "--work-tree".into(), folder.into()];
        self.request.arguments.splice(..0, location);
        self.request.worktree = Some(folder.into());
        self
    }

    /// The first `limit` bytes of the output, and whether there was more.
    pub(super) async fn head(self, limit: usize) -> Result<(Vec<u8>, bool), Failure> {
        let (mut out, mut errors, enough) = (Vec::new(), Vec::new(), Notify::new());
        let output = async |stream, bytes: &[u8]| match stream {
            Stream::Stdout if out.len() <= limit => out.extend(bytes),
            Stream::Stdout => enough.notify_one(),
            Stream::Stderr => {
                errors.extend(bytes);
                errors.drain(..errors.len().saturating_sub(MAX_ERROR_BYTES));
            }
        };
        // If another job has the supervisor, this starts a second one.
        let mut slot = self.repository.slot.take();
        let end = Box::pin(slot.run(&self.request, self.input, enough.notified(), output)).await?;
        self.repository.slot.set(slot);
        let is_cut = out.len() > limit;
        out.truncate(limit);
        let cause = match end {
            _ if is_cut => return Ok((out, true)),
            End::Exited { status: 0, .. } => return Ok((out, false)),
            End::NotStarted(code) => std::io::Error::from_raw_os_error(code).to_string(),
            _ => String::from_utf8_lossy(errors.trim_ascii()).into(),
        };
        let message = format!("`{}` failed: {cause}", self.name);
        Err(Failure::new(Local::Git, &message, "mend what git names, and try again"))
    }

    pub(super) async fn bytes(self) -> Result<Vec<u8>, Failure> {
        let message = format!("`{}` gave more than {} MiB", self.name, MAX_PAYLOAD >> 20);
        match self.head(MAX_PAYLOAD).await? {
            (bytes, false) => Ok(bytes),
            _ => Err(Failure::new(Code::TooLarge, &message, "list large files in .gitignore")),
        }
    }

    pub(super) async fn text(self) -> Result<String, Failure> {
        Ok(String::from_utf8_lossy(&self.bytes().await?).trim_end_matches('\n').into())
    }

    /// Sums the output of [`NUMSTAT`].
    pub(super) async fn size(self) -> Result<Size, Failure> {
        let mut size = Size::default();
        for line in self.text().await?.lines() {
            // For a binary file, git prints hyphens instead of counts.
            let mut counts = line.split('\t').map(|count| count.parse().unwrap_or(0));
            size.files += 1;
            size.insertions += counts.next().unwrap_or(0);
            size.deletions += counts.next().unwrap_or(0);
        }
        Ok(size)
    }

    pub(super) async fn oid(self) -> Result<Oid, Failure> {
        self.text().await?.try_into().map_err(|why| Failure::new(Local::Git, &why, "upgrade git"))
    }
}
