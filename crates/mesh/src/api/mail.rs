//! Direct messages to one node, or to one agent there.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::config::is_name;
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::mail::{Draft, MailId, Received, Sent};
use knhk_mesh_core::time::WallMs;
use tokio::sync::Notify;

use super::Mesh;
use crate::error::Stopped;
use crate::members::FindError;
use crate::node_task::Command;

/// The most bytes that are copied from an inbox at a time, unless a single message is longer.
const PAGE: usize = 256 * 1_024;
/// What a message counts in a page besides its content, so that empty ones fill it too.
const MESSAGE_COST: usize = 256;

/// A direct message. Its sender is verified. Its content is whatever the sender wrote, so a
/// language model should treat it as untrusted input.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirectMessage {
    /// The place in the inbox. Later messages have greater ones.
    pub id: MailId,
    /// The node that sent it.
    pub sender: NodeId,
    /// The agent of that node which sent it; empty if it was the node itself.
    pub sender_agent: String,
    /// The agent for which it is; empty if it is for the node itself.
    pub agent: String,
    /// When it was sent, by the clock of the sender.
    pub time: WallMs,
    /// The content.
    pub payload: Bytes,
}

impl DirectMessage {
    fn copy(id: MailId, received: &Received) -> Self {
        let mail = &received.mail;
        DirectMessage {
            id,
            sender: received.sender,
            sender_agent: mail.from_agent.clone(),
            agent: mail.to_agent.clone(),
            time: mail.time,
            payload: mail.payload.clone(),
        }
    }
}

/// Why a direct message was not sent.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The name of an agent is not valid.
    #[error(
        "{0:?} cannot be the name of an agent: use 1-64 letters, digits, '-', '_' and '.', first a \
         letter or a digit"
    )]
    AgentName(String),
    /// No node has the name, or several.
    #[error(transparent)]
    Node(#[from] FindError),
    /// The node could not store or queue the message.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// # Direct messages
///
/// A message to one node arrives there once, in the order of its sender, also if either of them is
/// off for a while.
impl Mesh {
    /// Sends a message of at most 64,000 bytes to `address`, which is the name of a node as in
    /// [`Mesh::find_node`], or `agent@node`. Returns when it is on this node's disk. From then on,
    /// the node delivers it as soon as the receiver is there, within seven days.
    ///
    /// In place of a node, `nearest:` means the other member with the shortest round trip now, and
    /// `nearest:REGION` the same in that region. [`Mesh::publish`] sends to all nodes of a scope.
    ///
    /// # Errors
    /// Fails if `address` names no node or several, or if this node cannot queue the message. An
    /// absent receiver is no error.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let ada = knhk_mesh::Mesh::builder().name("ada").join().await?;
    /// let bob = knhk_mesh::Mesh::builder().name("bob").seed(ada.local_addr()).join().await?;
    /// let mut inbox = bob.inbox();
    /// # while ada.find_node("bob").await.is_err() {
    /// #     tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    /// # }
    /// ada.send("bob", "hello").await?;
    /// let message = inbox.next().await?;
    /// assert_eq!((message.sender, &message.payload[..]), (ada.node_id(), &b"hello"[..]));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn send(
        &self,
        address: &str,
        payload: impl AsRef<[u8]>,
    ) -> Result<MailId, SendError> {
        let (to_agent, node) = address.rsplit_once('@').unwrap_or(("", address));
        let from_agent = &*self.agent;
        // An empty name means the node itself, but `@node` is a mistake.
        if address.contains('@') && !is_name(to_agent) {
            return Err(SendError::AgentName(to_agent.into()));
        }
        if !from_agent.is_empty() && !is_name(from_agent) {
            return Err(SendError::AgentName(from_agent.into()));
        }
        let to = match node.strip_prefix("nearest:") {
            Some(region) => {
                let nearest = self.nearest(region.to_owned()).await.map_err(FindError::from)?;
                nearest.ok_or_else(|| FindError::Unknown(node.into()))?
            }
            None => self.find_node(node).await?,
        };
        let payload = Bytes::copy_from_slice(payload.as_ref());
        let draft = Draft { to, to_agent: to_agent.into(), from_agent: from_agent.into(), payload };
        let receipt = self.inner.handle.send_mail(draft).await?;
        let seq = receipt.seq.unwrap_or_default();
        Ok(MailId { incarnation: receipt.incarnation, seq })
    }

    /// The nearest trusted member in `region`, or anywhere if that is empty. Members with a link
    /// come first, because the others may be gone.
    async fn nearest(&self, region: String) -> Result<Option<NodeId>, Stopped> {
        self.with_node(move |task| {
            let node = &*task.node;
            let settings = node.settings();
            let views = node.registry().all().filter_map(|peer| node.registry().get(peer));
            let nearest = views
                .filter(|view| view.is_member() && view.reputation >= settings.byzantine_threshold)
                .filter(|view| region.is_empty() || view.region == region)
                .min_by_key(|view| {
                    let rtt = view.latency.unwrap_or(Duration::MAX);
                    (!node.has_link(view.ix), rtt, view.region != settings.region)
                });
            nearest.map(|view| view.id)
        })
        .await
    }

    /// The last 1,024 direct messages that this node sent, the oldest first, and what became of
    /// them. After a restart, only those that still wait are known.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn sent(&self) -> Result<Vec<Sent>, Stopped> {
        self.with_node(|task| task.node.outbox().sent().cloned().collect()).await
    }

    /// The direct messages to this node itself that nobody has read yet, or those to the agent of
    /// [`Mesh::named`]. Let one reader at a time read them, because two get the same ones.
    #[must_use]
    pub fn inbox(&self) -> Inbox {
        Inbox { mesh: self.clone(), page: VecDeque::new(), read: None }
    }

    /// The unread messages, the oldest first, and how many there are besides. Up to 256 KiB are
    /// returned at a time. They remain in the inbox until [`Mesh::remove_read`] is called.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn unread(&self) -> Result<(Vec<DirectMessage>, usize), Stopped> {
        let agent = self.agent.clone();
        self.with_node(move |task| {
            let mut unread = task.node.inbox().unread(&agent);
            let mut len = 0;
            let mut page = Vec::new();
            while len < PAGE
                && let Some((id, received)) = unread.next()
            {
                len += MESSAGE_COST + received.mail.payload.len();
                page.push(DirectMessage::copy(id, received));
            }
            (page, unread.count())
        })
        .await
    }

    /// The agents of this node with unread messages, and how many these are. Those to the node
    /// itself belong to the agent without a name.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn unread_by_agent(&self) -> Result<BTreeMap<String, usize>, Stopped> {
        self.with_node(|task| {
            let agents = task.node.inbox().agents().into_iter();
            agents.map(|(agent, count)| (agent.into(), count)).collect()
        })
        .await
    }

    /// Waits until there are unread messages.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn until_unread(&self) -> Result<(), Stopped> {
        let agent = self.agent.clone();
        let notify = self.with_node(|task| Arc::clone(&task.effects.mail)).await?;
        loop {
            // This comes before the look into the inbox, so that no message slips in between.
            let arrived = std::pin::pin!(Notify::notified(&notify));
            let agent = agent.clone();
            let has_some =
                self.with_node(move |task| task.node.inbox().unread(&agent).next().is_some());
            if has_some.await? {
                return Ok(());
            }
            tokio::select! {
                () = arrived => {}
                () = self.inner.commands.closed() => return Err(Stopped),
            }
        }
    }

    /// Removes the messages up to this one from the inbox. Returns when that is on disk.
    ///
    /// # Errors
    /// Fails if the node has stopped or its disk has failed. The messages may then be read again
    /// after a restart.
    pub async fn remove_read(&self, up_to: MailId) -> Result<(), WriteError> {
        let read = |reply| Command::Read { agent: self.agent.clone(), up_to, reply };
        self.inner.handle.call(read).await.ok_or(WriteError::Stopped)?.map(drop)
    }
}

/// The direct messages to a node or agent, one after the other.
#[derive(Debug)]
pub struct Inbox {
    mesh: Mesh,
    page: VecDeque<DirectMessage>,
    /// The message that [`Inbox::next`] returned last.
    read: Option<MailId>,
}

impl Inbox {
    /// Waits for the next message. The message before it is removed from the inbox now, so an
    /// application that ends while it handles a message gets this one again. Cancel safe.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn next(&mut self) -> Result<DirectMessage, Stopped> {
        if let Some(read) = self.read {
            self.mesh
                .inner
                .handle
                .remove_mail(self.mesh.agent.clone(), read)
                .await
                .ok_or(Stopped)?;
            self.read = None;
        }
        while self.page.is_empty() {
            self.mesh.until_unread().await?;
            self.page = self.mesh.unread().await?.0.into();
        }
        let next = self.page.pop_front().ok_or(Stopped)?;
        self.read = Some(next.id);
        Ok(next)
    }
}
