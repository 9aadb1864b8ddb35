//! The way from a command to its node. Each request has its own connection, so the node may restart
//! between two of them.

use std::path::PathBuf;
use std::time::Duration;

use knhk_mesh_gateway::{Events, Method, Request, Unread};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::{connect, running};
use crate::failure::{Failure, exit};
use crate::flags::{InScope, Reach, ScopeFlag};

/// A node, and what all requests to it have in common.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) socket: PathBuf,
    pub(crate) reach: Reach,
    /// The agent in whose name the requests are made; `None` for the node itself.
    pub(crate) agent: Option<String>,
    scope: ScopeFlag,
}

impl Link {
    /// The link to the node at `socket`.
    pub(crate) fn at(socket: PathBuf, reach: &Reach) -> Link {
        Link { socket, reach: reach.clone(), agent: None, scope: ScopeFlag::Mesh }
    }

    /// The link to the node that the flags name, or else to the one that runs.
    pub(crate) fn to(reach: &Reach) -> Result<Link, Failure> {
        Ok(Link::at(running::find(reach)?, reach))
    }

    /// Does the same as [`Link::to`], for a command with `--scope`.
    pub(crate) fn in_scope(at: &InScope) -> Result<Link, Failure> {
        Ok(Link { scope: at.scope, ..Link::to(&at.reach)? })
    }

    pub(crate) fn for_agent(self, agent: Option<String>) -> Link {
        Link { agent, ..self }
    }

    /// Returns the answer to `request`.
    pub(crate) async fn call<T: DeserializeOwned>(&self, request: Request) -> Result<T, Failure> {
        parse(&self.json(request).await?)
    }

    /// Returns the answer to `request` as the node wrote it.
    pub(crate) async fn json(&self, request: Request) -> Result<String, Failure> {
        self.in_time(self.send(request)).await
    }

    /// Begins a watch or a subscription.
    pub(crate) async fn events(&self, request: Request) -> Result<Events, Failure> {
        let request = self.completed(request);
        self.in_time(async { Ok(connect(&self.socket).await?.events(request).await?) }).await
    }

    /// The messages in the inbox of the agent.
    pub(crate) async fn unread(&self) -> Result<Unread, Failure> {
        self.call(Request::new(Method::GET, "/v1/inbox")).await
    }

    /// Waits without a limit until the agent has a message.
    pub(crate) async fn until_unread(&self) -> Result<Unread, Failure> {
        parse(&self.send(Request::new(Method::GET, "/v1/inbox").with("wait", true)).await?)
    }

    async fn send(&self, request: Request) -> Result<String, Failure> {
        Ok(connect(&self.socket).await?.ask(self.completed(request)).await?)
    }

    fn completed(&self, request: Request) -> Request {
        let mut request = self.agent.iter().fold(request, |it, agent| it.with("agent", agent));
        if self.scope == ScopeFlag::Region {
            request = request.with("scope", "region");
        }
        if self.reach.number == 0 { request } else { request.with("node", self.reach.number) }
    }

    async fn in_time<T>(
        &self,
        asking: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let patience = self.reach.patience();
        timeout(patience, asking).await.unwrap_or_else(|_| Err(too_late(patience)))
    }
}

/// Reads the JSON of a node.
pub(crate) fn parse<T: DeserializeOwned>(json: &str) -> Result<T, Failure> {
    serde_json::from_str(json).map_err(|error| Failure::other_version(&error))
}

fn too_late(timeout: Duration) -> Failure {
    let message = format!("no answer within {} s", timeout.as_secs_f32());
    let help = "a write may still happen: read the value before you repeat it; `knhk-mesh status` \
                shows whether the node is ready, and --timeout waits longer";
    Failure::new("timeout", &message, help).ending_with(exit::TIMEOUT)
}
