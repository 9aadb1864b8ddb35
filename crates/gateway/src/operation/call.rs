//! What every request has in common: a node, a scope, and the agent in whose name it is made.

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::config::is_name;
use knhk_mesh::{Mesh, SendError, Stopped};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::arguments::{Arguments, Parameter};
use super::head::HeadBuilder;
use super::headers::Headers;
use super::rights::Authority;
use super::route::{Route, describe_parameter};
use crate::error::Error;
use crate::state::{Host, Served};
use crate::types::NAME;

/// The command line waits 5 s for an answer, and other clients longer.
const CATCH_UP_WAIT: Duration = Duration::from_millis(3_500);

/// One of the two states that a node holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Scope {
    /// The state of the whole mesh.
    #[default]
    Mesh,
    /// The state of the node's region.
    Region,
}

impl Scope {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Scope::Mesh => "mesh",
            Scope::Region => "region",
        }
    }

    pub(crate) fn other(self) -> Scope {
        match self {
            Scope::Mesh => Scope::Region,
            Scope::Region => Scope::Mesh,
        }
    }
}

impl Parameter for Scope {
    fn parse(text: &str) -> Result<Self, String> {
        let found = [Scope::Mesh, Scope::Region].into_iter().find(|scope| scope.name() == text);
        found.ok_or_else(|| "expected `mesh` or `region`".into())
    }

    fn text(&self) -> String {
        self.name().into()
    }

    fn schema() -> Value {
        json!({ "type": "string", "enum": ["mesh", "region"] })
    }
}

/// The node, the scope and the agent of a request. Every request to a node accepts these
/// parameters, also where they have no effect, so that a client can always send them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Caller {
    pub(crate) node: usize,
    pub(crate) scope: Scope,
    pub(crate) agent: Option<String>,
}

impl Caller {
    pub(crate) fn put(&self, arguments: &mut Arguments) {
        arguments.put("node", &self.node);
        arguments.put("scope", &self.scope);
        arguments.put("agent", &self.agent);
    }

    pub(super) fn take(arguments: &mut Arguments) -> Result<Self, Error> {
        Ok(Caller {
            node: arguments.take("node")?,
            scope: arguments.take("scope")?,
            agent: arguments.take("agent")?,
        })
    }

    /// Describes the parameters that have an effect on `route`, in a process with `nodes` nodes.
    pub(crate) fn describe(route: &Route, nodes: usize) -> impl Iterator<Item = Value> {
        let last = [json!({ "maximum": nodes.saturating_sub(1) })];
        let name = [json!({ "pattern": NAME })];
        let node = "The number of the node in `knhk-mesh dev`.";
        let scope = "The state of the whole mesh, or that of the node's region.";
        let agent = "The agent in whose name the request is made.";
        let all = [
            route.has_node.then(|| describe_parameter::<usize>("node", node, &last)),
            route.has_scope.then(|| describe_parameter::<Scope>("scope", scope, &[])),
            route.has_agent.then(|| describe_parameter::<Option<String>>("agent", agent, &name)),
        ];
        all.into_iter().flatten()
    }
}

/// The input of a handler besides its operation.
pub struct Context {
    pub(super) served: Served,
    pub(super) caller: Caller,
    pub(super) may: Authority,
    pub(super) headers: Headers,
    pub(super) answer: HeadBuilder,
}

/// The second argument of a handler.
pub(crate) trait FromContext: Sized {
    fn from_context(context: Context) -> Result<Self, Error>;
}

impl FromContext for Served {
    fn from_context(context: Context) -> Result<Self, Error> {
        Ok(context.served)
    }
}

/// The context of a handler that works on one node.
pub(crate) struct Call {
    /// The node, for the scope and the agent that the request names.
    pub(crate) node: Mesh,
    pub(crate) host: Arc<Host>,
    pub(crate) served: Served,
    pub(crate) scope: Scope,
    pub(crate) agent: Option<String>,
    pub(crate) may: Authority,
    pub(crate) headers: Headers,
    /// Collects the status and headers of the answer.
    pub(crate) answer: HeadBuilder,
}

impl Call {
    /// Waits until a node that has just started has caught up, for `limit` at most. A longer wait
    /// would look like a node that hangs, so the client is told the cause and asks again.
    pub(crate) async fn until_caught_up(&self, limit: Duration) -> Result<(), Error> {
        let Ok(caught_up) = timeout(limit.min(CATCH_UP_WAIT), self.node.until_caught_up()).await
        else {
            return Err(Error::catching_up());
        };
        Ok(caught_up?)
    }
}

impl FromContext for Call {
    fn from_context(context: Context) -> Result<Self, Error> {
        let Context { served, caller, may, headers, answer } = context;
        let Caller { node: number, scope, agent } = caller;
        let mut node = served.node(number)?.with_patience(CATCH_UP_WAIT);
        let host = served.nodes.host(number).ok_or(Stopped)?;
        if scope == Scope::Region {
            node = node.region();
        }
        if let Some(agent) = &agent {
            if !is_name(agent) {
                return Err(Error::usage(SendError::AgentName(agent.clone())));
            }
            node = node.named(agent);
            host.seen.add(node.node_id(), agent);
            host.note_request(agent);
        }
        if may.token().is_some() {
            node = node.within_share();
        }
        if let Some(key) = &headers.idempotency_key {
            // No key has a space, so a token cannot use up the keys of other clients.
            node = match may.token() {
                Some(token) => node.once(format!("{} {key}", token.agent)),
                None => node.once(key),
            };
        }
        if let Some(parent) = headers.traceparent.as_ref().and_then(|text| text.parse().ok()) {
            node = node.in_trace(parent);
        }
        Ok(Call { node, host, served, scope, agent, may, headers, answer })
    }
}
