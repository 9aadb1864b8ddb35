//! The one form of all errors: `{"error":{"code":"not_found","message":"...","help":"..."}}`.

use axum::http::StatusCode;
use axum::http::header::WWW_AUTHENTICATE;
use axum::response::{IntoResponse, Response};
use knhk_mesh::{Stopped, WriteError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

/// The statuses of errors, what they mean, and their codes. A node that refuses a request because
/// of the state of the mesh works as it should, so that is not a server error.
pub(crate) const STATUSES: [(StatusCode, &str, &str); 8] = [
    (StatusCode::BAD_REQUEST, "The request is wrong.", "usage"),
    (StatusCode::UNAUTHORIZED, "The token is missing or wrong.", "unauthorized"),
    (StatusCode::FORBIDDEN, "The client or the node may not do this.", "denied"),
    (
        StatusCode::NOT_FOUND,
        "Nothing has this name.",
        "not_found no_such_path key_length topic_name",
    ),
    (
        StatusCode::CONFLICT,
        "The state of the node or of the mesh does not allow this.",
        "conflict ambiguous taken done lost overflow quota_exceeded no_majority no_leaders \
         partitioned wrong_clock timeout unreachable left key_in_use no_store no_admission_key \
         no_chaos needs_quic open_mesh output not_ready",
    ),
    (StatusCode::PAYLOAD_TOO_LARGE, "The request or its answer is too large.", "too_large"),
    (StatusCode::TOO_MANY_REQUESTS, "The node has too much to do.", "busy"),
    (
        StatusCode::INTERNAL_SERVER_ERROR,
        "The node or its disk failed.",
        "failed not_stored disk_failed start",
    ),
];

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
    /// An error without further fields.
    #[must_use]
    pub fn new(code: &str, message: impl ToString, help: &str) -> Self {
        let message = message.to_string();
        Error { code: code.into(), message, help: help.into(), details: Map::new() }
    }

    /// The request is wrong.
    #[must_use]
    pub fn usage(message: impl ToString) -> Self {
        Error::new("usage", message, "docs/CLI.md describes the interface")
    }

    pub(crate) fn with(mut self, details: &Json) -> Self {
        self.details = details.as_object().cloned().unwrap_or_default();
        self
    }

    pub(crate) fn status(&self) -> StatusCode {
        let mut all = STATUSES.into_iter();
        let found = all.find(|(.., codes)| codes.split(' ').any(|code| code == self.code));
        found.map_or(StatusCode::INTERNAL_SERVER_ERROR, |(status, ..)| status)
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let status = self.status();
        let challenge =
            (status == StatusCode::UNAUTHORIZED).then_some([(WWW_AUTHENTICATE, "Bearer")]);
        (status, challenge, axum::Json(Failed { error: self })).into_response()
    }
}

impl From<Stopped> for Error {
    fn from(_: Stopped) -> Self {
        Error::new("unreachable", "the node stopped", "start it again")
    }
}

impl From<WriteError> for Error {
    fn from(error: WriteError) -> Self {
        let refused = |code, help| Error::new(code, &error, help);
        match &error {
            WriteError::KeyLength { .. } => refused("key_length", "choose one of 1 to 255 bytes"),
            WriteError::TooLarge { .. } => refused("too_large", "nothing was written"),
            WriteError::QuotaExceeded { .. } => refused("quota_exceeded", "nothing was written"),
            WriteError::Busy { .. } => refused("busy", "nothing was written: try again"),
            WriteError::Overflow => refused("overflow", "nothing was written"),
            WriteError::Partitioned { recovering, reachable, required, retry_after_ms } => {
                let help = "try again when `knhk-mesh status` shows `no problems`, or set \
                            `partition.mode: available`; see docs/PARTITIONS.md";
                refused("partitioned", help).with(&json!({
                    "kind": if *recovering { "recovering" } else { "partitioned" },
                    "reachable": reachable,
                    "required": required,
                    "retry_after_ms": retry_after_ms,
                }))
            }
            WriteError::WrongClock { ahead_ms } => {
                let help = "try again when the clocks agree";
                refused("wrong_clock", help).with(&json!({ "ahead_ms": ahead_ms }))
            }
            WriteError::NoReceiver => refused("not_found", "list the nodes with `knhk-mesh peers`"),
            WriteError::OutboxFull { .. } => refused("busy", "nothing was sent: try again later"),
            WriteError::Left => refused("left", "start the node again"),
            WriteError::Convicted | WriteError::Denied => refused(
                "denied",
                "stop the node, move its data folder away, and join with a new invitation: \
                 `knhk-mesh join`",
            ),
            WriteError::KeyInUse => refused(
                "key_in_use",
                "write at the process that started later. To use both, give one of them an empty \
                 data folder, and let it `knhk-mesh join` as a new member",
            ),
            WriteError::NotStored(_) => refused(
                "not_stored",
                "peers may have the write: check the disk of the node, and read the value before \
                 you repeat it",
            ),
            WriteError::DiskFailed(_) => refused(
                "disk_failed",
                "nothing was written: check the disk of the node, which tries it again by itself",
            ),
            WriteError::Stopped => Stopped.into(),
            _ => refused("failed", "see the message and the log of the node"),
        }
    }
}
