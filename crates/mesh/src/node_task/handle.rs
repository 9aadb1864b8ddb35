//! How everything outside the node task reaches it: commands, and requests to other nodes.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::crdt::{Edit, Key};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::mail::{Draft, MailId};
use knhk_mesh_core::messages::{Call, Receipt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::TaskContext;
use super::guarded::Guarded;
use crate::admission::{AdmissionError, Denial};
use crate::dropped::Dropped;
use crate::protocol::{Answer, NodeKey, Request, encode};
use crate::transport::Link;

/// Most commands that wait for a node. Further callers wait for room.
pub(crate) const MAX_COMMANDS: usize = 1_024;

/// A command of a handle to the task.
pub(crate) enum Command {
    Write {
        op: Edit,
        scope: Scope,
        agent: Arc<str>,
        reply: oneshot::Sender<Result<Receipt, WriteError>>,
    },
    Publish {
        topic: Key,
        payload: Bytes,
        scope: Scope,
        agent: Arc<str>,
        reply: oneshot::Sender<Result<Receipt, WriteError>>,
    },
    /// Writes and messages. If the node is too busy for all of them, it refuses all.
    Guarded(Guarded),
    /// Sends a direct message.
    Send { draft: Draft, reply: oneshot::Sender<Result<Receipt, WriteError>> },
    /// Removes the direct messages and questions for an agent at these places of the inbox.
    Read {
        agent: Arc<str>,
        places: RangeInclusive<MailId>,
        reply: oneshot::Sender<Result<Receipt, WriteError>>,
    },
    /// Sends a request to a node, which may be this one.
    Request { to: NodeId, body: Bytes, reply: oneshot::Sender<Bytes> },
    /// Answers a request.
    Answer { to: NodeId, call: Call },
    /// Denies a node. The reply comes when the denial is on disk, and tells whether it is new.
    Deny { denial: Denial, reply: oneshot::Sender<Result<bool, AdmissionError>> },
    /// Runs a function with access to the node, as soon as the state shows everything that was
    /// acknowledged before. The function sends its result itself.
    Run(Function),
    /// Runs a function without waiting for the state.
    RunNow(Function),
    /// Ends the task.
    Stop { farewell: Farewell, reply: oneshot::Sender<()> },
}

/// What a node that stops tells the mesh.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Farewell {
    /// Nothing.
    None,
    /// That it stays a member, but does not count until it is back.
    Silent,
    /// That it is not a member any more.
    Goodbye,
    /// That it is not a member any more, and that its records are to be deleted.
    Purge,
}

pub(super) type Function = Box<dyn FnOnce(&mut TaskContext<'_>) + Send>;

/// Sends commands to the task of a node, and does not keep that node running. Each method returns
/// `None` if the node has stopped.
#[derive(Clone)]
pub(crate) struct NodeHandle(mpsc::WeakSender<Command>);

impl NodeHandle {
    pub(crate) fn new(commands: &mpsc::Sender<Command>) -> Self {
        NodeHandle(commands.downgrade())
    }

    pub(crate) fn has_stopped(&self) -> bool {
        self.0.upgrade().is_none_or(|commands| commands.is_closed())
    }

    /// Queues a command as soon as there is room.
    pub(crate) async fn send(&self, command: Command) -> Option<()> {
        self.0.upgrade()?.send(command).await.ok()
    }

    /// Queues a command if there is room now.
    pub(crate) fn try_send(&self, command: Command) -> Option<()> {
        self.0.upgrade()?.try_send(command).ok()
    }

    /// Queues the command that `with_reply` makes, and waits for its reply.
    pub(crate) async fn call<R>(
        &self,
        with_reply: impl FnOnce(oneshot::Sender<R>) -> Command,
    ) -> Option<R> {
        let (reply, replied) = oneshot::channel();
        self.send(with_reply(reply)).await?;
        replied.await.ok()
    }

    /// Runs `function` in the node task, and returns its result.
    pub(crate) async fn with_node<R: Send + 'static>(
        &self,
        function: impl FnOnce(&mut TaskContext<'_>) -> R + Send + 'static,
    ) -> Option<R> {
        // The caller may have stopped waiting.
        self.call(|reply| Command::Run(Box::new(|task| drop(reply.send(function(task)))))).await
    }

    /// Does the same for a function that reads no records, and so need not wait for any.
    pub(crate) async fn at_once<R: Send + 'static>(
        &self,
        function: impl FnOnce(&mut TaskContext<'_>) -> R + Send + 'static,
    ) -> Option<R> {
        // The caller may have stopped waiting.
        self.call(|reply| Command::RunNow(Box::new(|task| drop(reply.send(function(task)))))).await
    }

    /// Queues a direct message, and waits until it is on disk.
    pub(crate) async fn send_mail(&self, draft: Draft) -> Result<Receipt, WriteError> {
        self.call(|reply| Command::Send { draft, reply }).await.ok_or(WriteError::Stopped)?
    }

    /// Removes one direct message of `agent`, without waiting for the disk.
    pub(crate) async fn remove_mail(&self, agent: Arc<str>, place: MailId) -> Option<()> {
        self.send(Command::Read { agent, places: place..=place, reply: oneshot::channel().0 }).await
    }

    /// Sends a request to a node, which may be this one. Also returns `None` if no answer that this
    /// release can read comes within `limit`.
    pub(crate) async fn ask(
        &self,
        to: NodeKey,
        request: &Request,
        limit: Duration,
    ) -> Option<Answer> {
        let body = encode(request).into();
        let asked = self.call(|reply| Command::Request { to: NodeId(to), body, reply });
        let answer = timeout(limit, asked).await.ok()??;
        postcard::from_bytes(&answer).or_debug("the answer of a peer cannot be read")
    }

    /// Returns the link with `node`, and keeps it from being replaced. Dials if there is none.
    pub(crate) async fn link_with(&self, node: NodeId) -> Option<Option<Link>> {
        self.at_once(move |task| {
            task.node.keep_link(task.now, &node);
            let link = task.transport.link_with(&node);
            if link.is_none() && task.effects.requests.begin_dial(node, Instant::now()) {
                task.effects.wanted.push((node, true));
            }
            link
        })
        .await
    }

    /// Answers the request `id` of a node.
    pub(crate) async fn answer(&self, to: NodeId, id: u64, answer: &Answer) {
        let call = Call { id, is_answer: true, body: encode(answer).into() };
        self.send(Command::Answer { to, call }).await;
    }
}
