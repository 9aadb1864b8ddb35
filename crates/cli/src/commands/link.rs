//! The way to a node for commands that outlive it. Each request has its own connection, so the node
//! may restart in between.

use std::path::PathBuf;

use knhk_mesh_gateway::{Events, Method, Request, Unread};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::{Reach, mail, print, to, too_late};
use crate::control;
use crate::failure::Failure;

pub(super) struct Link {
    pub(super) socket: PathBuf,
    pub(super) reach: Reach,
    /// The agent in whose name [`Link::act`] asks.
    pub(super) agent: Option<String>,
}

impl Link {
    pub(super) async fn ask<T: DeserializeOwned>(&self, request: Request) -> Result<T, Failure> {
        let patience = self.reach.patience();
        print::parse(&timeout(patience, self.send(request)).await.map_err(|_| too_late(patience))??)
    }

    pub(super) async fn act<T: DeserializeOwned>(&self, request: Request) -> Result<T, Failure> {
        self.ask(mail::as_agent(request, self.agent.as_deref())).await
    }

    pub(super) async fn events(&self, request: Request) -> Result<Events, Failure> {
        let patience = self.reach.patience();
        let mut client = control::connect(&self.socket).await?;
        let events = timeout(patience, client.events(to(&self.reach, request))).await;
        Ok(events.map_err(|_| too_late(patience))??)
    }

    pub(super) async fn unread(&self) -> Result<Unread, Failure> {
        self.act(Request::new(Method::GET, "/v1/inbox")).await
    }

    /// Waits without a limit until the agent has a message.
    pub(super) async fn until_unread(&self) -> Result<Unread, Failure> {
        let request = Request::new(Method::GET, "/v1/inbox").with("wait", true);
        print::parse(&self.send(mail::as_agent(request, self.agent.as_deref())).await?)
    }

    async fn send(&self, request: Request) -> Result<String, Failure> {
        Ok(control::connect(&self.socket).await?.ask(to(&self.reach, request)).await?)
    }
}
