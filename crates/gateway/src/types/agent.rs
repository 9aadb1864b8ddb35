//! What a client says about an agent.

use std::borrow::Cow;

use knhk_mesh::AgentState;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::NAME;

/// What an agent says about itself. Absent fields stay as they are, except for `ttl_ms`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Attach {
    /// What it can do. A change withdraws the numbers that it reported.
    #[schemars(length(max = 16), inner(pattern(NAME)))]
    pub skills: Option<Vec<String>>,
    /// Its state; `idle` at first.
    #[schemars(with = "Option<StateName>")]
    pub state: Option<AgentState>,
    /// What it says about its work, in up to 256 bytes.
    #[schemars(length(max = 256))]
    pub note: Option<String>,
    /// After this time, the agent is `asleep` until the next such request; never if absent.
    pub ttl_ms: Option<u64>,
}

/// The schema of an [`AgentState`].
pub(crate) enum StateName {}

impl JsonSchema for StateName {
    fn schema_name() -> Cow<'static, str> {
        "AgentState".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string", "enum": AgentState::ALL })
    }
}
