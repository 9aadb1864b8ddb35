//! The declaration of an MCP tool, and its handler. Keep descriptions and the doc comments of
//! arguments short: they all take up the model's context.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use knhk_mesh::parse_duration;
use rmcp::handler::server::common::schema_for_input;
use rmcp::model::{self, JsonObject, RequestId, ToolAnnotations};
use schemars::JsonSchema;
use serde::de::{self, DeserializeOwned};
use serde::{Deserialize, Deserializer};
use serde_json::{Value as Json, json};
use tokio::time::Instant;

use super::access::Needs;
use super::answer::Answer;
use super::arguments;
use super::caller::Owner;
use super::session::Session;
use crate::process::BoxFuture;

/// Clients give up on a call after a minute, and some do so without telling the server.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(50);

/// One call of a tool.
pub(super) struct Call {
    pub(super) session: Arc<Session>,
    /// The id by which the client may cancel the call.
    pub(super) id: RequestId,
    pub(super) owner: Owner,
    /// Whether the client has subagents, but no hook has said who calls.
    pub(super) may_be_subagent: bool,
    pub(super) arrived: SystemTime,
}

/// A handler with its arguments, which is ready to be called.
pub(super) type Prepared = Box<dyn FnOnce(Call) -> BoxFuture<'static, Answer> + Send>;

/// Parses the arguments of a call by the schema of its tool.
type Prepare = Box<dyn Fn(&JsonObject, JsonObject) -> Result<Prepared, String> + Send + Sync>;

pub(super) struct Tool {
    pub(super) declaration: model::Tool,
    pub(super) prepare: Prepare,
    pub(super) may_be_cancelled: bool,
    pub(super) needs: Needs,
}

impl Tool {
    /// A tool whose arguments are the fields of `A`.
    pub(super) fn new<A, F>(
        name: &'static str,
        text: &'static str,
        handler: fn(Call, A) -> F,
    ) -> Tool
    where
        A: DeserializeOwned + JsonSchema + Send + 'static,
        F: Future<Output = Answer> + Send + 'static,
    {
        let prepare = move |schema: &JsonObject, given| -> Result<Prepared, String> {
            let arguments = arguments::parse(schema, given)?;
            Ok(Box::new(move |call| Box::pin(handler(call, arguments))))
        };
        // The schema of a struct is always valid.
        let schema = schema_for_input::<A>().unwrap_or_default();
        Tool::with_schema(name, text, &schema, Box::new(prepare))
    }

    fn with_schema(
        name: &'static str,
        text: &'static str,
        schema: &JsonObject,
        prepare: Prepare,
    ) -> Tool {
        let mut schema = schema.clone();
        // Some clients refuse a schema that has `$schema`, or lacks `properties`.
        schema.remove("$schema");
        schema.entry("properties").or_insert(json!({}));
        // The defaults are the cautious ones: destructive, not idempotent, and open-world.
        let hints = ToolAnnotations::new().read_only(false).destructive(true).idempotent(false);
        let declaration = model::Tool::new(name, text, schema).annotate(hints.open_world(true));
        Tool { declaration, prepare, may_be_cancelled: true, needs: Needs::Look }
    }

    fn hinting(mut self, change: fn(ToolAnnotations) -> ToolAnnotations) -> Tool {
        self.declaration.annotations = self.declaration.annotations.map(change);
        self
    }

    /// Tells clients that the tool changes nothing.
    pub(super) fn read_only(self) -> Tool {
        self.hinting(|hints| hints.read_only(true).destructive(false).idempotent(true))
    }

    /// Tells clients that the tool overwrites and deletes nothing.
    pub(super) fn non_destructive(self) -> Tool {
        self.hinting(|hints| hints.destructive(false))
    }

    /// Tells clients that a repeated call has no further effect.
    pub(super) fn idempotent(self) -> Tool {
        self.hinting(|hints| hints.idempotent(true))
    }

    /// Tells clients that the tool neither sends a text to other agents nor returns one of theirs.
    pub(super) fn closed_world(self) -> Tool {
        self.hinting(|hints| hints.open_world(false))
    }

    /// Lists the tool only for an agent that has what it needs.
    pub(super) fn needs(self, needs: Needs) -> Tool {
        Tool { needs, ..self }
    }

    /// Shows `--max-wait` in the schema of a tool that waits.
    pub(super) fn waiting_at_most(mut self, max: Duration) -> Tool {
        let schema = Arc::make_mut(&mut self.declaration.input_schema);
        let wait = schema.get_mut("properties").and_then(|all| all.get_mut("wait_seconds"));
        if let Some(wait) = wait
            && max < MAX_WAIT
        {
            let max = max.as_secs_f64();
            wait["description"] = format!("How long to wait. A call returns after {max} s.").into();
            wait["default"] = wait["default"].as_f64().unwrap_or_default().min(max).into();
        }
        self
    }

    /// Lets a call run to its end even if the client cancels it.
    pub(super) fn never_cancelled(self) -> Tool {
        Tool { may_be_cancelled: false, ..self }
    }
}

/// Reads a number of seconds. Models also write `"30"` and `"1min"`.
pub(super) fn seconds<'de, D: Deserializer<'de>>(from: D) -> Result<f64, D::Error> {
    match Json::deserialize(from)? {
        Json::String(text) => {
            let time = parse_duration(&text).or_else(|_| parse_duration(&format!("{text}s")));
            time.map(|time| time.as_secs_f64()).map_err(de::Error::custom)
        }
        other => f64::deserialize(other).map_err(de::Error::custom),
    }
}

/// When a call that may wait for `seconds` has to return.
pub(super) fn wait_deadline(session: &Session, seconds: f64) -> Instant {
    Instant::now() + Duration::from_secs_f64(seconds.clamp(0.0, session.max_wait.as_secs_f64()))
}
