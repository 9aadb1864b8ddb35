//! Finds the servers of a pool, and speaks with their nodes.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use axum::body::{Body, BodyDataStream};
use axum::response::Response;
use futures_util::{StreamExt, stream};
use hyper::Request;
use knhk_mesh::identity::NodeId;
use knhk_mesh::streams::{Status, Stream, StreamError};
use knhk_mesh::{Filter, FoundAgent, Mesh, Stopped};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::health::Tier;
use super::slots::Load;
use super::{
    Connection, METADATA, PROBE, PROBE_LOAD, PROBE_SLOT, SLOT, STREAM_PATH, text, with_guard,
};

/// The skill that marks the agent of an exposed server.
pub const SERVER_SKILL: &str = "exposed-http";

/// The most exposed servers of a mesh that are found.
const MAX_SERVERS: usize = 10_000;
const MAX_LINE_BYTES: usize = 1_024;

/// All exposed servers, also those whose nodes are offline.
pub(crate) async fn exposed(node: &Mesh) -> Result<Vec<FoundAgent>, Stopped> {
    let filter =
        Filter { skill: Some(SERVER_SKILL.into()), limit: MAX_SERVERS, ..Filter::default() };
    Ok(node.find(filter).await?.agents)
}

/// The exposed servers with one name.
#[derive(Default)]
pub(super) struct Servers {
    pub(super) in_pool: Vec<FoundAgent>,
    /// Those of limited members that the pool does not name.
    pub(super) untrusted: Vec<FoundAgent>,
}

/// The servers called `name`, for a pool that names the limited members `with`.
pub(super) async fn of_pool(node: &Mesh, name: &str, with: &[String]) -> Result<Servers, Stopped> {
    let mut named = vec![node.node_id()];
    for member in with {
        named.extend(node.resolve(&format!("{name}@{member}")).await.map(|it| it.node));
    }
    let mut servers = Servers::default();
    for found in exposed(node).await?.into_iter().filter(|it| it.agent.name == name) {
        let is_trusted = named.contains(&found.node)
            || node.rights_of(found.node).await?.is_some_and(|rights| rights.is_all());
        let list = if is_trusted { &mut servers.in_pool } else { &mut servers.untrusted };
        list.push(found);
    }
    Ok(servers)
}

/// A stream to the node of a server, for one call.
pub(super) struct Channel {
    connection: Connection,
    status: Status,
    /// A pool counts its calls by the references to this.
    pub(super) counter: Arc<()>,
}

impl Channel {
    pub(super) async fn open(node: &Mesh, to: NodeId, name: &str) -> Result<Self, StreamError> {
        let Stream { io, status } = node.open_stream(to, name).await?;
        let connection = Connection::new(Box::new(io)).await.or(Err(StreamError::Lost))?;
        Ok(Channel { connection, status, counter: Arc::default() })
    }

    async fn send(&mut self, request: Request<Body>) -> Result<Response, StreamError> {
        let response = self.connection.send(request).await;
        response.map_err(|_| self.status.error().unwrap_or(StreamError::Lost))
    }

    async fn probe(&mut self, kind: &str, for_metadata: bool) -> Result<Response, StreamError> {
        let mut request = Request::get(STREAM_PATH).header("host", "mesh").header(PROBE, kind);
        if for_metadata {
            request = request.header(METADATA, "1");
        }
        self.send(request.body(Body::empty()).or(Err(StreamError::Lost))?).await
    }

    /// Sends the call. The stream stays open until the body of its response is dropped.
    pub(super) async fn finish(mut self, request: Request<Body>) -> Result<Response, StreamError> {
        let response = self.send(request).await?;
        Ok(with_guard(self.connection.pass_on(response), (self.status, self.counter)))
    }

    /// Waits for a slot, which comes with the server's tier at that moment. Returns `None` if the
    /// server refuses the connection.
    pub(super) async fn with_slot(
        node: &Mesh,
        to: NodeId,
        name: &str,
        for_metadata: bool,
    ) -> Result<Option<(Self, Tier)>, StreamError> {
        let mut channel = Channel::open(node, to, name).await?;
        let answer = channel.probe(PROBE_SLOT, for_metadata).await?;
        Ok(text(answer.headers(), SLOT).map(|tier| (channel, Tier::from_header(tier))))
    }
}

/// The reports of a server's node about its load.
pub(crate) struct Reports {
    lines: BodyDataStream,
    read: Vec<u8>,
    _channel: Channel,
}

impl Reports {
    pub(crate) async fn open(node: &Mesh, to: NodeId, name: &str) -> Result<Self, StreamError> {
        let mut channel = Channel::open(node, to, name).await?;
        let answer = channel.probe(PROBE_LOAD, false).await?;
        let lines = answer.into_body().into_data_stream();
        Ok(Reports { lines, read: Vec::new(), _channel: channel })
    }

    /// Returns `None` when the server is no longer exposed, or its node is lost.
    pub(crate) async fn next(&mut self) -> Option<Load> {
        while self.read.len() <= MAX_LINE_BYTES {
            self.read.extend(self.lines.next().await?.ok()?);
            if let Some(end) = self.read.iter().rposition(|byte| *byte == b'\n') {
                let newest = self.read[..end].rsplit(|byte| *byte == b'\n').next()?;
                let load = serde_json::from_slice(newest).ok();
                self.read.drain(..=end);
                return load;
            }
        }
        None
    }
}

/// The last report of a server, for as long as a pool reads it.
struct Subscription {
    load: watch::Receiver<Option<Load>>,
    _task: JoinSet<()>,
}

/// The caller's node, that of the server, and its name.
type Key = (NodeId, NodeId, String);

/// One stream of reports for each server, which all pools of a listener share.
#[derive(Default)]
pub(super) struct Subscriptions(Mutex<HashMap<Key, Weak<Subscription>>>);

impl Subscriptions {
    /// The last report of a server, if its node sends any.
    pub(super) fn last(&self, node: &Mesh, to: NodeId, name: &str) -> Option<Load> {
        let shared = self.0.lock().get(&(node.node_id(), to, name.to_owned()))?.upgrade()?;
        shared.load.has_changed().ok().and(*shared.load.borrow())
    }

    /// The load now, and after each change.
    pub(super) fn loads(
        &self,
        node: &Mesh,
        to: NodeId,
        name: &str,
    ) -> impl futures_util::Stream<Item = Load> + use<> {
        let key = (node.node_id(), to, name.to_owned());
        let mut all = self.0.lock();
        all.retain(|_, it| it.upgrade().is_some_and(|it| it.load.has_changed().is_ok()));
        let shared = all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let (sender, load) = watch::channel(None);
            let node = node.clone();
            let name = name.to_owned();
            let read = async move {
                let Ok(mut reports) = Reports::open(&node, to, &name).await else { return };
                while let Some(load) = reports.next().await {
                    sender.send_replace(Some(load));
                }
            };
            Arc::new(Subscription { load, _task: JoinSet::from_iter([read]) })
        });
        all.insert(key, Arc::downgrade(&shared));
        let mut changes = shared.load.clone();
        changes.mark_changed();
        let loads = stream::unfold((changes, shared), |(mut changes, shared)| async move {
            changes.changed().await.ok()?;
            let load = *changes.borrow_and_update();
            Some((load, (changes, shared)))
        });
        loads.filter_map(std::future::ready)
    }
}
