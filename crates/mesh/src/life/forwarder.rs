//! Carries the direct messages of nodes that have left to receivers that were absent. The parcels
//! are themselves direct messages, between two agents that every node has.
//!
//! ```text
//!   the node that leaves ──receiver, parcel──► courier ──sender, parcel──► receiver
//!                          to TO_FORWARD                 to TO_OPEN
//! ```

use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::mail::{Draft, MailId};
use knhk_mesh_core::node::Node;
use tokio::time::{Instant, sleep_until, timeout};

use super::envelope;
use crate::node_task::{Forwarded, NodeHandle};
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
    let mail = handle.mail_notifier(agent).await?;
    let mut doubts_since = None;
    loop {
        let arrived = mail.notified();
        let Some(parcel) = handle.read(move |view| first(view.node, agent)).await? else {
            doubts_since = None;
            arrived.await;
            continue;
        };
        loop {
            let next_try = Instant::now() + PAUSE;
            let tried = match agent {
                TO_OPEN => open(handle, &parcel).await?,
                _ => forward(handle, parcel.clone()).await?,
            };
            let mut is_overdue =
                || doubts_since.get_or_insert_with(Instant::now).elapsed() >= IN_DOUBT_FOR;
            if tried == Tried::Done || (tried == Tried::InDoubt && is_overdue()) {
                break;
            }
            sleep_until(next_try).await;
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
    let hindrance = handle.read(move |view| {
        let queued = view.node.outbox().queued().map(|(_, mail)| mail.wire_len() + 256);
        match view.node.presence(&to) {
            _ if to == view.node.id() => Some(Tried::Done),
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

/// Decrypts an envelope for this node, and stores its messages in the inbox.
async fn open(handle: &NodeHandle, parcel: &Parcel) -> Option<Tried> {
    let sender = parcel.named;
    let own = handle.read(|view| (view.trust().keypair.clone(), view.node.settings().mesh));
    let (key, mesh) = own.await?;
    let mails = envelope::open(&key, &mesh, &sender, &parcel.sealed).unwrap_or_default();
    let Some(last) = mails.last().map(|mail| mail.id) else { return Some(Tried::Done) };
    Some(match handle.store_forwarded(sender, mails).await? {
        Forwarded::Settled => Tried::Done,
        Forwarded::InDoubt => Tried::InDoubt,
        Forwarded::Pending => {
            let stored =
                handle.wait_until(move |view| view.node.inbox().status(&sender).last >= last);
            match timeout(PAUSE, stored).await {
                Ok(stored) => stored.map(|()| Tried::Done)?,
                Err(_) => Tried::Again,
            }
        }
    })
}
