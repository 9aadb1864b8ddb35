//! The error of a command: a code for programs, a message, and what to do.

mod cause;
mod disk_full;
pub(crate) mod exit;

use std::fmt::Display;
use std::io;

use knhk_mesh::JoinError;
use knhk_mesh::admission::InviteError;
use knhk_mesh::data_folder::Finding;
pub(crate) use knhk_mesh_gateway::Code;

use cause::Cause;
pub(crate) use cause::Local;
pub(crate) use disk_full::is_disk_full;

/// Why a command failed.
#[derive(Debug)]
pub(crate) struct Failure {
    /// One of [`exit`].
    pub(crate) exit_code: u8,
    cause: Cause,
    /// Whether the node is busy because it has just started.
    pub(crate) is_catching_up: bool,
    /// Whether a write on this machine has failed for lack of space.
    pub(crate) is_disk_full: bool,
    pub(crate) message: String,
    pub(crate) help: String,
    /// Printed as text, in place of message and help.
    pub(crate) text: Option<Box<str>>,
    /// Further fields of the error in JSON.
    details: serde_json::Map<String, serde_json::Value>,
}

impl Failure {
    pub(crate) fn new(cause: impl Into<Cause>, message: &dyn Display, help: &str) -> Self {
        let cause = cause.into();
        Failure {
            exit_code: cause.exit_code(),
            cause,
            is_catching_up: false,
            is_disk_full: false,
            message: message.to_string(),
            help: help.into(),
            text: None,
            details: serde_json::Map::new(),
        }
    }

    /// Whether this error has the code `cause`.
    pub(crate) fn is(&self, cause: impl Into<Cause>) -> bool {
        self.cause == cause.into()
    }

    /// Whether this error has one of `codes`.
    pub(crate) fn is_any(&self, codes: &[Code]) -> bool {
        codes.iter().any(|code| self.is(*code))
    }

    /// Whether the same request may succeed later, as after an election or a restart of the node.
    pub(crate) fn is_transient(&self) -> bool {
        match self.cause {
            Cause::Shared(code) => code.is_transient(),
            Cause::Local(code) => code == Local::Timeout,
        }
    }

    /// Whether the node does not run, or is stopping.
    pub(crate) fn is_node_down(&self) -> bool {
        self.is_any(&[Code::Unreachable, Code::Left])
    }

    /// Replaces the exit code that follows from the code of the error.
    pub(crate) fn with_exit_code(self, exit_code: u8) -> Self {
        Failure { exit_code, ..self }
    }

    /// Records whether the failed file operation `error` has met a full disk.
    pub(crate) fn caused_by(self, error: &io::Error) -> Self {
        Failure { is_disk_full: is_disk_full(error), ..self }
    }

    /// Records whether a full disk has kept the node from making an invitation.
    pub(crate) fn caused_by_invite(mut self, error: &InviteError) -> Self {
        if let InviteError::Admission(error) = error {
            self.is_disk_full = disk_full::has_failed_admission(error);
        }
        self
    }

    /// If `error` is due to a damaged file or one of a newer release, uses the message and the
    /// advice for that file. It also records a full disk.
    pub(crate) fn with_file_advice(mut self, error: &JoinError) -> Self {
        self.is_disk_full = disk_full::has_failed_join(error);

        match Finding::of(error) {
            Some(found) => Failure { message: found.problem, help: found.advice, ..self },
            None => self,
        }
    }

    /// Prints `text` in place of the message and the help, unless the output is JSON.
    pub(crate) fn with_text(self, text: String) -> Self {
        Failure { text: Some(text.into()), ..self }
    }

    pub(crate) fn with_diagnostics(mut self, diagnostics: Vec<serde_json::Value>) -> Self {
        self.details.insert("diagnostics".into(), diagnostics.into());
        self
    }

    pub(crate) fn with_details(self, details: serde_json::Map<String, serde_json::Value>) -> Self {
        Failure { details, ..self }
    }

    /// The node's answer has a form that this release does not know.
    pub(crate) fn other_version(error: &dyn Display) -> Self {
        Failure::new(Code::Protocol, error, "use the same version of knhk-mesh as the node")
    }

    /// The command was interrupted by a signal. Nothing is printed for this.
    pub(crate) fn interrupted() -> Self {
        Failure::new(Local::Interrupted, &"", "")
    }

    /// A child process has printed the error already, so only its exit code is passed on.
    pub(crate) fn already_printed(exit_code: u8) -> Self {
        Failure::interrupted().with_exit_code(exit_code)
    }

    pub(crate) fn to_json(&self) -> serde_json::Value {
        let mut error = serde_json::json!({
            "code": self.cause.name(), "message": self.message, "help": self.help,
        });
        for (name, value) in &self.details {
            error[name] = value.clone();
        }
        error
    }
}

impl From<knhk_mesh_gateway::Error> for Failure {
    fn from(error: knhk_mesh_gateway::Error) -> Self {
        let is_catching_up = error.is_catching_up();
        let (code, mut details) = (error.kind(), error.details);
        // A code that this release does not know is passed on as it is.
        details.insert("code".into(), error.code.into());
        Failure { is_catching_up, details, ..Failure::new(code, &error.message, &error.help) }
    }
}

impl From<knhk_mesh::InvalidRight> for Failure {
    fn from(why: knhk_mesh::InvalidRight) -> Self {
        Failure::new(Code::Usage, &why, "for example: --allow 'write:ci/*' --role worker:lint")
    }
}

impl Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}
