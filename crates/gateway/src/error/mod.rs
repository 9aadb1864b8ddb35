//! The format of all errors: `{"error":{"code":"not_found","message":"...","help":"..."}}`.

mod cause;
mod code;

use std::fmt;

use axum::Extension;
use axum::http::StatusCode;
use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::response::{IntoResponse, Response};
use knhk_mesh::refusals::RefusalLog;
use knhk_mesh::{MissingRight, Stopped, WriteError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

pub use code::Code;

/// The longest body of a request in bytes: a member of a set with 64,000 bytes, each escaped in
/// JSON.
pub const MAX_BODY: usize = 512 * 1024;

/// The retry delay suggested to clients after a brief overload.
const RETRY_BUSY_MS: u64 = 10;

/// The advice for a value or a message that is too large.
const USE_A_FILE: &str =
    "nothing was written: store it with `knhk-mesh file put`, and share the name of the file";
const SLOW_DOWN: &str = "nothing was written: try again at a lower rate. `knhk-mesh status` says \
    whether the node is overloaded or its disk has stalled";

/// Why a request failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Error {
    /// A name for programs, which does not change.
    pub code: String,
    /// What happened.
    pub message: String,
    /// What to do next.
    pub help: String,
    /// Further fields for programs.
    #[serde(flatten)]
    pub details: Map<String, Json>,
}

/// The body of an answer with an error.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Failed {
    pub(crate) error: Error,
}

#[allow(clippy::needless_pass_by_value, reason = "a message is a text or an error, as it comes")]
impl Error {
    /// An error whose code is given by its name.
    #[must_use]
    pub fn new(code: &str, message: impl ToString, help: &str) -> Self {
        let message = message.to_string();
        Error { code: code.into(), message, help: help.into(), details: Map::new() }
    }

    /// An error without further fields.
    #[must_use]
    pub fn with_code(code: Code, message: impl ToString, help: &str) -> Self {
        Error::new(code.name(), message, help)
    }

    /// The request is wrong.
    #[must_use]
    pub(crate) fn usage(message: impl ToString) -> Self {
        Error::with_code(Code::Usage, message, "docs/reference/http.md describes the interface")
    }

    /// The node has just started, and has not fetched what it has missed yet.
    #[must_use]
    pub fn catching_up() -> Self {
        let message = "this node has just started, and is still fetching what it has missed";
        let help = "nothing has changed: try again; `knhk-mesh status` shows the progress";
        let details = json!({ "catching_up": true, "retry_after_ms": RETRY_BUSY_MS });
        Error::with_code(Code::Busy, message, help).with(&details)
    }

    pub(crate) fn no_such_path(path: &str) -> Self {
        let message = format!("there is nothing at {path}");
        Error::with_code(Code::NoSuchPath, message, "docs/reference/http.md lists the paths")
    }

    pub(crate) fn no_such_method(path: &str, method: &str) -> Self {
        Error::usage(format!("{path} does not support {method}"))
    }

    pub(crate) fn needs_http() -> Self {
        Error::usage("the bytes of a file need a request over HTTP, not the long connection")
    }

    /// A precondition about the value of a key is false.
    pub(crate) fn precondition_failed(message: impl ToString) -> Self {
        let help = "nothing has changed: read the key and its ETag again";
        Error::with_code(Code::PreconditionFailed, message, help)
    }

    pub(crate) fn body_too_large() -> Self {
        let message = format!("the request has more than {MAX_BODY} bytes");
        Error::with_code(Code::TooLarge, message, USE_A_FILE)
    }

    /// Returns the code as a type. A code that this release does not know is [`Code::Failed`].
    #[must_use]
    pub fn kind(&self) -> Code {
        Code::named(&self.code).unwrap_or(Code::Failed)
    }

    /// Returns whether the same request may succeed later; see [`Code::is_transient`].
    #[must_use]
    pub fn is_transient(&self) -> bool {
        self.kind().is_transient()
    }

    /// Returns whether this is [`Error::catching_up`].
    #[must_use]
    pub fn is_catching_up(&self) -> bool {
        self.details.get("catching_up") == Some(&Json::Bool(true))
    }

    /// Marks a `busy` error as brief, by adding `retry_after_ms`.
    pub(crate) fn with_short_retry(self) -> Self {
        self.with(&json!({ "retry_after_ms": RETRY_BUSY_MS }))
    }

    /// Returns the value of the header `Retry-After`, if the same request may succeed later.
    pub(crate) fn retry_after(&self) -> Option<u64> {
        if let Some(ms) = self.details.get("retry_after_ms").and_then(Json::as_u64) {
            return Some(ms.div_ceil(1_000).max(1));
        }
        match self.kind() {
            Code::NoMajority | Code::NoLeaders | Code::NotReady | Code::Partitioned => Some(1),
            Code::Busy | Code::DiskFailed => Some(5),
            _ => None,
        }
    }

    pub(crate) fn with(mut self, details: &Json) -> Self {
        self.details = details.as_object().cloned().unwrap_or_default();
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let status = self.kind().status();
        let challenge =
            (status == StatusCode::UNAUTHORIZED).then_some([(WWW_AUTHENTICATE, "Bearer")]);
        let retry = self.retry_after().map(|seconds| [(RETRY_AFTER, seconds)]);
        // The server logs it when the response leaves, which is where it knows the caller.
        let for_log = RefusalLog::is_enabled().then(|| Extension(self.clone()));
        (status, challenge, retry, for_log, axum::Json(Failed { error: self })).into_response()
    }
}

impl From<Stopped> for Error {
    fn from(_: Stopped) -> Self {
        Error::with_code(Code::Unreachable, "the node stopped", "start it again")
    }
}

impl From<MissingRight> for Error {
    fn from(missing: MissingRight) -> Self {
        let message = format!("{missing} in the pass of this node");
        let help = "nothing was changed; use another node, or `leave` and join with an invitation \
                    that has the right: `knhk-mesh invite --allow`";
        let right = format!("{}:{}", missing.verb, missing.name);
        Error::with_code(Code::Denied, message, help).with(&json!({ "right": right }))
    }
}

impl From<WriteError> for Error {
    fn from(error: WriteError) -> Self {
        let refused = |code, help| Error::with_code(code, &error, help);
        match &error {
            WriteError::KeyLength { .. } => {
                refused(Code::KeyLength, "choose one of 1 to 255 bytes")
            }
            WriteError::ReservedKey => refused(Code::KeyLength, "nothing was written"),
            WriteError::TooLarge { .. } => refused(Code::TooLarge, USE_A_FILE),
            WriteError::QuotaExceeded { .. } | WriteError::AgentShare { .. } => {
                refused(Code::QuotaExceeded, "nothing was written")
            }
            WriteError::Busy { .. } => refused(Code::Busy, SLOW_DOWN).with_short_retry(),
            WriteError::KeyReused => refused(Code::KeyReused, "choose a new key for each request"),
            WriteError::Overflow => refused(Code::Overflow, "nothing was written"),
            WriteError::Partitioned { recovering, reachable, required, retry_after_ms } => {
                let help = "try again when `knhk-mesh status --check` succeeds, or set \
                            `partition.mode: available`; see docs/reference/partitions.md";
                refused(Code::Partitioned, help).with(&json!({
                    "kind": if *recovering { "recovering" } else { "partitioned" },
                    "reachable": reachable,
                    "required": required,
                    "retry_after_ms": retry_after_ms,
                }))
            }
            WriteError::WrongClock { ahead_ms } => {
                let help = "try again when the clocks agree";
                refused(Code::WrongClock, help).with(&json!({ "ahead_ms": ahead_ms }))
            }
            WriteError::NoReceiver => {
                refused(Code::NotFound, "list the nodes with `knhk-mesh peers`")
            }
            WriteError::OutboxFull { .. } => {
                refused(Code::Busy, "nothing was sent: try again later")
            }
            WriteError::Left => refused(Code::Left, "start the node again"),
            WriteError::Denied | WriteError::PassExpired => {
                refused(Code::Denied, "`knhk-mesh status` says why, and how the machine comes back")
            }
            WriteError::Convicted => refused(
                Code::Denied,
                "stop the node, move its data folder away, and join with a new invitation: \
                 `knhk-mesh join`",
            ),
            WriteError::Frozen => refused(
                Code::Denied,
                "on an admin, or with the operator's key: `knhk-mesh unfreeze NODE`",
            ),
            WriteError::KeyInUse => refused(
                Code::KeyInUse,
                "write at the other process with this key. To use both, give one of them an empty \
                 data folder, and let it `knhk-mesh join` as a new member",
            ),
            WriteError::NotStored(_) => refused(
                Code::NotStored,
                "peers may have the write: check the disk of the node, and read the value before \
                 you repeat it",
            ),
            WriteError::DiskFailed(_) => refused(
                Code::DiskFailed,
                "nothing was written: check the disk of the node, which tries it again by itself",
            ),
            WriteError::MissingRight(missing) => missing.clone().into(),
            WriteError::Stopped => Stopped.into(),
            _ => refused(Code::Failed, "see the message and the log of the node"),
        }
    }
}
