//! The error of a command: a code for programs, a message, and what to do.

pub(crate) mod exit;

use std::borrow::Cow;
use std::fmt::Display;

use knhk_mesh::JoinError;
use knhk_mesh::data_folder::Finding;

/// Why a command failed.
#[derive(Debug)]
pub(crate) struct Failure {
    /// One of [`exit`].
    pub(crate) exit_code: u8,
    code: Cow<'static, str>,
    pub(crate) message: String,
    pub(crate) help: String,
    /// Printed as text, in place of message and help.
    pub(crate) text: Option<Box<str>>,
    /// Further fields of the error in JSON.
    details: serde_json::Map<String, serde_json::Value>,
}

impl Failure {
    pub(crate) fn new(
        code: impl Into<Cow<'static, str>>,
        message: &dyn Display,
        help: &str,
    ) -> Self {
        Failure {
            exit_code: exit::FAILED,
            code: code.into(),
            message: message.to_string(),
            help: help.into(),
            text: None,
            details: serde_json::Map::new(),
        }
    }

    pub(crate) fn ending_with(self, exit_code: u8) -> Self {
        Failure { exit_code, ..self }
    }

    /// If the cause of `error` is a file that is damaged or newer, gives the advice for that file.
    pub(crate) fn about_file(self, error: &JoinError) -> Self {
        match Finding::of(error) {
            Some(found) => Failure { message: found.problem, help: found.advice, ..self },
            None => self,
        }
    }

    pub(crate) fn told_as(self, text: String) -> Self {
        Failure { text: Some(text.into()), ..self }
    }

    pub(crate) fn with_diagnostics(mut self, diagnostics: Vec<serde_json::Value>) -> Self {
        self.details.insert("diagnostics".into(), diagnostics.into());
        self
    }

    pub(crate) fn with_details(self, details: serde_json::Map<String, serde_json::Value>) -> Self {
        Failure { details, ..self }
    }

    /// The node answered something that this version does not know.
    pub(crate) fn other_version(error: &dyn Display) -> Self {
        Failure::new("protocol", error, "use the same version of knhk-mesh as the node")
            .ending_with(exit::UNREACHABLE)
    }

    /// The end by Ctrl-C, which prints nothing.
    pub(crate) fn interrupted() -> Self {
        Failure::new("interrupted", &"", "").ending_with(exit::INTERRUPTED)
    }

    pub(crate) fn to_json(&self) -> serde_json::Value {
        let mut error = serde_json::json!({
            "code": self.code, "message": self.message, "help": self.help,
        });
        for (name, value) in &self.details {
            error[name] = value.clone();
        }
        error
    }
}

impl From<knhk_mesh_gateway::Error> for Failure {
    fn from(error: knhk_mesh_gateway::Error) -> Self {
        let exit_code = exit::of(&error.code);
        Failure::new(error.code, &error.message, &error.help)
            .ending_with(exit_code)
            .with_details(error.details)
    }
}

impl Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}
