//! Carries the direct messages of nodes that have left to receivers that were absent. The parcels
//! are themselves direct messages, between two agents that every node has.
//!
//! ```text
//!   the node that leaves ──receiver, parcel──► courier ──sender, parcel──► receiver
//!                          to TO_FORWARD                 to TO_OPEN
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::mail::{Draft, MailId};
use knhk_mesh_core::membership::Presence;
use knhk_mesh_core::node::Node;
use tokio::sync::mpsc::{Sender, WeakSender};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

use super::parcel;
use crate::mesh::with_node;
use crate::node_task::{Command, TaskContext};

pub(super) const TO_FORWARD: &str = "knhk-mesh.forward";
const TO_OPEN: &str = "knhk-mesh.parcel";
/// Parcels wait while the outbox holds this many bytes, so that they leave room for the node's own
/// messages.
const MOST_QUEUED: usize = 8 << 20;
/// The least time between two searches of the inbox, and between two tries.
const PAUSE: Duration = Duration::from_millis(200);
/// How long parcels that may be of no use hold up the others, all of them together.
const IN_DOUBT_FOR: Duration = Duration::from_secs(30);

/// A parcel in the inbox.
#[derive(Clone)]
struct Parcel {
    place: MailId,
    /// The node that brought it.
    via: NodeId,
    /// Its receiver if it is to be forwarded, else its sender.
    named: NodeId,
    sealed: Bytes,
}

/// What became of a try.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tried {
    /// The parcel has reached its next place, or never will.
    Done,
    Again,
    /// Nothing is known of the node that it names, or that node can send the messages itself.
    InDoubt,
}

/// Whether a message carries a parcel.
pub(crate) fn is_parcel(draft: &Draft) -> bool {
    draft.from_agent == TO_FORWARD
}

/// Runs until the node stops.
pub(crate) async fn run(node: WeakSender<Command>) -> Option<()> {
    tokio::try_join!(serve(&node, TO_FORWARD), serve(&node, TO_OPEN)).ok().map(drop)
}

async fn ask<R: Send + 'static>(
    node: &WeakSender<Command>,
    function: impl FnOnce(&mut TaskContext<'_>) -> R + Send + 'static,
) -> Result<R, WriteError> {
    let commands = node.upgrade().ok_or(WriteError::Stopped)?;
    with_node(&commands, function).await.map_err(|_| WriteError::Stopped)
}

/// Queues a direct message, and waits until it is on disk.
pub(super) async fn send(commands: &Sender<Command>, draft: Draft) -> Result<(), WriteError> {
    let (reply, receipt) = oneshot::channel();
    commands.send(Command::Send { draft, reply }).await.map_err(|_| WriteError::Stopped)?;
    receipt.await.unwrap_or(Err(WriteError::Stopped)).map(drop)
}

/// Handles the parcels for `agent` in order. Each leaves the inbox when its next place has it.
async fn serve(node: &WeakSender<Command>, agent: &'static str) -> Result<(), WriteError> {
    let mail: Arc<Notify> = ask(node, |task| Arc::clone(&task.effects.mail)).await?;
    let mut doubts_since = None;
    loop {
        let arrived = mail.notified();
        let Some(parcel) = ask(node, move |task| first(task.node, agent)).await? else {
            doubts_since = None;
            arrived.await;
            sleep(PAUSE).await;
            continue;
        };
        loop {
            let again = parcel.clone();
            let tried = match agent {
                TO_OPEN => ask(node, move |task| open(task, &again)).await?,
                _ => forward(node, again).await?,
            };
            let mut is_overdue =
                || doubts_since.get_or_insert_with(Instant::now).elapsed() >= IN_DOUBT_FOR;
            if tried == Tried::Done || (tried == Tried::InDoubt && is_overdue()) {
                break;
            }
            sleep(PAUSE).await;
        }
        let (reply, _) = oneshot::channel();
        let read = Command::Read { agent: agent.into(), up_to: parcel.place, reply };
        let commands = node.upgrade().ok_or(WriteError::Stopped)?;
        commands.send(read).await.map_err(|_| WriteError::Stopped)?;
    }
}

fn first(node: &Node, agent: &str) -> Option<Parcel> {
    let (place, received) = node.inbox().unread(agent).next()?;
    let payload = &received.mail.payload;
    // The notice that a parcel could not be delivered comes from the node itself, and names nobody.
    let named = payload.first_chunk().filter(|_| received.sender != node.id());
    let named = named.map_or(node.id(), |id| NodeId(*id));
    let sealed = payload.slice(payload.len().min(32)..);
    Some(Parcel { place, via: received.sender, named, sealed })
}

async fn forward(node: &WeakSender<Command>, parcel: Parcel) -> Result<Tried, WriteError> {
    let Parcel { via, named: to, sealed, .. } = parcel;
    let hindrance = ask(node, move |task| {
        let queued = task.node.outbox().queued().map(|(_, mail)| mail.wire_len() + 256);
        match task.node.presence(&to) {
            _ if to == task.node.id() => Some(Tried::Done),
            None => Some(Tried::InDoubt),
            Some(_) => (queued.sum::<usize>() >= MOST_QUEUED).then_some(Tried::Again),
        }
    });
    if let Some(tried) = hindrance.await? {
        return Ok(tried);
    }
    let payload = [&via.0[..], &sealed].concat().into();
    let draft = Draft { to, to_agent: TO_OPEN.into(), from_agent: TO_FORWARD.into(), payload };
    match send(&node.upgrade().ok_or(WriteError::Stopped)?, draft).await {
        Ok(()) | Err(WriteError::NoReceiver) => Ok(Tried::Done),
        Err(WriteError::Stopped) => Err(WriteError::Stopped),
        Err(_) => Ok(Tried::Again),
    }
}

fn open(task: &mut TaskContext<'_>, parcel: &Parcel) -> Tried {
    let sender = parcel.named;
    let key = Arc::clone(&task.transport.trust().keypair);
    let mails = parcel::open(&key, &task.node.settings().mesh, &sender, &parcel.sealed);
    let Some((last, mails)) = mails.and_then(|mails| Some((mails.last()?.id, mails))) else {
        return Tried::Done;
    };
    let is_void = task.node.store(Scope::Mesh).voids(&sender, last.incarnation);
    if is_void || task.node.inbox().status(&sender).last >= last {
        return Tried::Done;
    }
    // Anybody can make up a key, but only an admitted node has a member record.
    if task.node.member(&sender).is_none() {
        return Tried::InDoubt;
    }
    task.node.take_forwarded(task.now, sender, &mails, task.effects);
    let is_member = task.node.presence(&sender) != Some(Presence::Gone);
    if is_member && task.node.inbox().status(&sender).is_full {
        Tried::InDoubt
    } else {
        Tried::Again
    }
}
