//! One run of git.
//!
//! git runs under a supervisor, like the command of a task. So it ends with its attempt, cannot
//! wait at a prompt, and `work` may reap all its own children.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

use super::task::{Oid, Size};
use crate::control::payloads::MAX_PAYLOAD;
use crate::failure::{Code, Failure, Local};
use crate::supervisor::slot::Slot;
use crate::supervisor::{End, Request, Stream};

pub(crate) const NUMSTAT: [&str; 4] = ["diff-tree", "-r", "-M", "--numstat"];
const MAX_ERROR_BYTES: usize = 600;
/// How long git may take for what another machine has sent.
const FOREIGN_TIMEOUT: Duration = Duration::from_secs(60);

/// Variables to set, or to remove.
pub(super) type Environment = Vec<(String, Option<String>)>;

pub(crate) struct Git<'a> {
    slot: &'a Cell<Slot>,
    name: String,
    request: Request,
    input: Vec<u8>,
    timeout: Duration,
}

/// What a run has printed.
struct Output {
    code: Option<i32>,
    bytes: Vec<u8>,
    is_cut: bool,
    error: Failure,
}

pub(super) fn refused(message: &str, help: &str) -> Failure {
    Failure::new(Local::Git, &message, help)
}

/// The input of an option `-z --stdin`.
pub(super) fn with_nuls<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> Vec<u8> {
    paths
        .into_iter()
        .flat_map(|path| path.as_os_str().as_bytes().iter().chain(b"\0"))
        .copied()
        .collect()
}

impl<'a> Git<'a> {
    /// `options` come before the subcommand, with which `arguments` begin.
    pub(super) fn new(
        slot: &'a Cell<Slot>,
        options: &[OsString],
        environment: &Environment,
        arguments: &[&str],
    ) -> Self {
        let request = Request {
            program: "git".into(),
            arguments: options
                .iter()
                .cloned()
                .chain(arguments.iter().map(OsString::from))
                .collect(),
            environment: environment.clone(),
            worktree: None,
            grace: Duration::from_secs(1),
            limit: Duration::from_secs(10),
        };
        let name = arguments.iter().find(|word| !word.contains('=') && !word.starts_with('-'));
        let name = format!("git {}", name.unwrap_or(&""));
        Git { slot, name, request, input: Vec::new(), timeout: Duration::MAX }
    }

    pub(super) fn input(self, input: impl Into<Vec<u8>>) -> Self {
        Git { input: input.into(), ..self }
    }

    /// For an input that does not fit into memory.
    pub(super) fn input_from(mut self, file: &Path) -> Self {
        self.request.program = "sh".into();
        self.request
            .arguments
            .splice(..0, ["-c".into(), r#"exec git "$@" <"$0""#.into(), file.into()]);
        self
    }

    pub(crate) fn arguments(mut self, more: impl IntoIterator<Item: Into<OsString>>) -> Self {
        self.request.arguments.extend(more.into_iter().map(Into::into));
        self
    }

    pub(super) fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.request.environment.push((name.into(), Some(value.as_ref().to_string_lossy().into())));
        self
    }

    /// Runs it in a scratch folder, which its supervisor removes if `work` is killed.
    pub(super) fn in_scratch(mut self, folder: &Path) -> Self {
        self.request.worktree = Some(folder.into());
        self
    }

    /// Limits the time and each allocation, because it reads the result of another machine.
    pub(crate) fn bounded(self) -> Self {
        Git { timeout: FOREIGN_TIMEOUT, ..self.env("GIT_ALLOC_LIMIT", "200m") }
    }

    async fn output(self, limit: usize) -> Result<Output, Failure> {
        let (mut bytes, mut errors, enough) = (Vec::new(), Vec::new(), Notify::new());
        let output = async |stream, more: &[u8]| match stream {
            Stream::Stdout if bytes.len() <= limit => bytes.extend(more),
            Stream::Stdout => enough.notify_one(),
            Stream::Stderr => {
                errors.extend(more);
                errors.drain(..errors.len().saturating_sub(MAX_ERROR_BYTES));
            }
        };
        let stop = async { _ = timeout(self.timeout, enough.notified()).await };
        // If another job has the supervisor, this starts a second one.
        let mut slot = self.slot.take();
        let end = Box::pin(slot.run(&self.request, self.input, stop, output)).await?;
        self.slot.set(slot);
        let said = String::from_utf8_lossy(errors.trim_ascii()).into();
        let (code, cause) = match end {
            End::Exited { status, .. } => ((status & 0x7f == 0).then_some(status >> 8), said),
            End::NotStarted(code) => (None, std::io::Error::from_raw_os_error(code).to_string()),
            End::Stopped => (None, "it took too long".into()),
            _ => (None, said),
        };
        let error = refused(
            &format!("`{}` failed: {cause}", self.name),
            "fix the problem that git reports, and try again",
        );
        let is_cut = bytes.len() > limit;
        bytes.truncate(limit);
        Ok(Output { code, bytes, is_cut, error })
    }

    /// The first `limit` bytes of the output, and whether there was more.
    pub(super) async fn first_bytes(self, limit: usize) -> Result<(Vec<u8>, bool), Failure> {
        let Output { code, bytes, is_cut, error } = self.output(limit).await?;
        if is_cut || code == Some(0) { Ok((bytes, is_cut)) } else { Err(error) }
    }

    /// The exit code and the output, for a command whose codes below 128 are answers.
    pub(super) async fn code_and_bytes(self) -> Result<(i32, Vec<u8>), Failure> {
        let Output { code, bytes, is_cut, error } = self.output(MAX_PAYLOAD).await?;
        code.filter(|code| *code < 128 && !is_cut).map(|code| (code, bytes)).ok_or(error)
    }

    pub(super) async fn bytes(self) -> Result<Vec<u8>, Failure> {
        let message = format!("`{}` gave more than {} MiB", self.name, MAX_PAYLOAD >> 20);
        match self.first_bytes(MAX_PAYLOAD).await? {
            (bytes, false) => Ok(bytes),
            _ => Err(Failure::new(Code::TooLarge, &message, "list large files in .gitignore")),
        }
    }

    pub(super) async fn run(self) -> Result<(), Failure> {
        self.bytes().await.map(drop)
    }

    pub(crate) async fn text(self) -> Result<String, Failure> {
        Ok(String::from_utf8_lossy(&self.bytes().await?).trim_end_matches('\n').into())
    }

    /// The output of an option `-z`.
    pub(super) async fn paths(self) -> Result<Vec<PathBuf>, Failure> {
        Ok(split_paths(&self.bytes().await?))
    }

    /// Sums the output of [`NUMSTAT`].
    pub(crate) async fn size(self) -> Result<Size, Failure> {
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
        self.text().await?.try_into().map_err(|why| refused(why, "upgrade git"))
    }
}

pub(super) fn split_paths(bytes: &[u8]) -> Vec<PathBuf> {
    let all = bytes.split(|byte| *byte == 0).filter(|path| !path.is_empty());
    all.map(|path| OsStr::from_bytes(path).into()).collect()
}

/// The first few of `paths`, for a message.
pub(crate) fn listed<T: AsRef<Path>>(paths: &[T]) -> String {
    let first = Vec::from_iter(paths.iter().take(5).map(|path| path.as_ref().to_string_lossy()));
    match paths.len() - first.len() {
        0 => first.join(", "),
        rest => format!("{} and {rest} more", first.join(", ")),
    }
}
