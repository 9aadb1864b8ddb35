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
use tokio::time::{Instant, sleep};

use super::envelope;
use crate::node_task::{NodeHandle, TaskContext};
use crate::protocol::TO_FORWARD;

const TO_OPEN: &str = "knhk-mesh.parcel";
/// Parcels wait while the outbox holds this many bytes, so that they leave room for the node's own
/// messages.
const MOST_QUEUED: usize = 8 << 20;
/// The time between two tries.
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

/// Runs until the node stops.
pub(crate) async fn run(handle: NodeHandle) -> Option<()> {
    tokio::join!(serve(&handle, TO_FORWARD), serve(&handle, TO_OPEN)).0
}

/// Handles the parcels for `agent` in order. Each leaves the inbox when its next place has it.
async fn serve(handle: &NodeHandle, agent: &'static str) -> Option<()> {
    let mail = handle.with_node(move |task| task.effects.inboxes.lock().notifier(agent)).await?;
    let mut doubts_since = None;
    loop {
        let arrived = mail.notified();
        let Some(parcel) = handle.with_node(move |task| first(task.node, agent)).await? else {
            doubts_since = None;
            arrived.await;
            continue;
        };
        loop {
            let again = parcel.clone();
            let tried = match agent {
                TO_OPEN => handle.with_node(move |task| open(task, &again)).await?,
                _ => forward(handle, again).await?,
            };
            let mut is_overdue =
                || doubts_since.get_or_insert_with(Instant::now).elapsed() >= IN_DOUBT_FOR;
            if tried == Tried::Done || (tried == Tried::InDoubt && is_overdue()) {
                break;
            }
            sleep(PAUSE).await;
        }
        handle.remove_mail(agent.into(), parcel.place).await?;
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

async fn forward(handle: &NodeHandle, parcel: Parcel) -> Option<Tried> {
    let Parcel { via, named: to, sealed, .. } = parcel;
    let hindrance = handle.with_node(move |task| {
        let queued = task.node.outbox().queued().map(|(_, mail)| mail.wire_len() + 256);
        match task.node.presence(&to) {
            _ if to == task.node.id() => Some(Tried::Done),
            None => Some(Tried::InDoubt),
            Some(_) => (queued.sum::<usize>() >= MOST_QUEUED).then_some(Tried::Again),
        }
    });
    if let Some(tried) = hindrance.await? {
        return Some(tried);
    }
    let payload = [&via.0[..], &sealed].concat().into();
    let draft = Draft { to, to_agent: TO_OPEN.into(), from_agent: TO_FORWARD.into(), payload };
    match handle.send_mail(draft).await {
        Ok(_) | Err(WriteError::NoReceiver) => Some(Tried::Done),
        Err(WriteError::Stopped) => None,
        Err(error) => {
            tracing::debug!(%error, "a parcel cannot be forwarded yet");
            Some(Tried::Again)
        }
    }
}

fn open(task: &mut TaskContext<'_>, parcel: &Parcel) -> Tried {
    let sender = parcel.named;
    let key = Arc::clone(&task.transport.trust().keypair);
    let mails = envelope::open(&key, &task.node.settings().mesh, &sender, &parcel.sealed);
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
