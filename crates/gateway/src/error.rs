//! The one form of all errors: `{"error":{"code":"not_found","message":"...","help":"..."}}`.

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use knhk_mesh::{Stopped, WriteError};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

/// Why a request failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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
#[derive(Debug, Serialize, Deserialize)]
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

    fn status(&self) -> StatusCode {
        match &*self.code {
            "usage" | "key_length" | "ambiguous" => StatusCode::BAD_REQUEST,
            "denied" => StatusCode::FORBIDDEN,
            "not_found" => StatusCode::NOT_FOUND,
            "conflict" | "taken" | "done" | "lost" => StatusCode::CONFLICT,
            "too_large" => StatusCode::PAYLOAD_TOO_LARGE,
            "busy" | "no_majority" | "no_leaders" | "partitioned" | "unreachable" | "left" => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let status = self.status();
        let body = serde_json::to_vec(&Failed { error: self }).unwrap_or_default();
        (status, [(CONTENT_TYPE, "application/json")], body).into_response()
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
                let help = "try again when `knhk-mesh status` shows `partition healthy`, or set \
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
                "run one process with this key, or make a new key with `knhk-mesh keygen`",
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
