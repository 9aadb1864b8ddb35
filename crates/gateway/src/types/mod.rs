//! The JSON that the state of the server or several operations need. All other JSON is declared
//! beside its operation.

mod agent;
mod copies;
mod data;
pub mod faults;
pub(crate) mod picture;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use agent::Attach;
pub(crate) use agent::StateName;
pub use copies::{Copies, Recovery};
pub use data::{Content, Data};

/// The pattern for the names of agents, skills and summaries, as `is_name` accepts them.
pub(crate) const NAME: &str = "^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$";

/// Returns the schema of a key, a topic or the name of a claim in a path.
pub(crate) fn key_schema() -> Value {
    json!({ "maxLength": 255, "description": "1 to 255 bytes. A `/` need not be escaped." })
}

/// How to reach a node on loopback.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct Access {
    /// The address of the page, which contains the token.
    pub url: String,
    /// The address of the interface, such as `127.0.0.1:41327`.
    pub address: String,
    /// The secret for the header `Authorization: Bearer TOKEN`.
    pub token: String,
}

/// Something that is wrong.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// A name for programs, which does not change.
    pub code: String,
    /// What is wrong, and what to do about it.
    pub message: String,
}

impl From<&knhk_mesh::Warning> for Problem {
    fn from(warning: &knhk_mesh::Warning) -> Self {
        Problem { code: warning.name().into(), message: warning.to_string() }
    }
}

impl From<&knhk_mesh::Problem> for Problem {
    fn from(problem: &knhk_mesh::Problem) -> Self {
        Problem { code: problem.name().into(), message: problem.to_string() }
    }
}
