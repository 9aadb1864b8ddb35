//! The interface of a node: it receives an [`Input`] and calls a [`Sink`] for each effect. The
//! shell, the simulator and the tests implement the sink.

use core::time::Duration;

use std::net::SocketAddr;

use bytes::Bytes;

use super::{Call, Close, Lane, Message};
use crate::admission::Denial;
use crate::crdt::{Key, Op, ValueKind};
use crate::error::{Refused, StoreFault, WriteError};
use crate::frame::{Unverified, Verified};
use crate::identity::{Incarnation, NodeId, PeerIx, Scope, Seq};
use crate::mail::{Draft, MailId};
use crate::summary::{Roles, Summary};
use crate::telemetry::{Event, Operation};
use crate::time::Hlc;
use crate::topics::Delivery;

/// The id of a write, chosen by the caller and returned by [`Sink::done`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WriteId(pub u64);

/// The id of a batch for the disk, returned by [`Input::Persisted`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PersistId(pub u64);

/// An event that a node handles.
#[derive(Debug)]
pub enum Input<'a> {
    /// A signed message was verified. It arrived on this lane.
    Verified(PeerIx, Lane, &'a Verified),
    /// A signed message contains nothing new
    /// ([`Checked::Duplicate`](crate::node::Checked::Duplicate)).
    Duplicate(PeerIx, Lane, &'a Unverified),
    /// A message was refused by the checks, the verification or the decoder.
    Refused(PeerIx, Refused),
    /// A control message arrived.
    Control(PeerIx, &'a Message),
    /// An agent writes; the name of the node itself is empty.
    Write(WriteId, Scope, &'a str, &'a Op),
    /// An agent publishes a message on a topic.
    Publish(WriteId, Scope, &'a str, &'a Key, &'a Bytes),
    /// An agent sends a direct message.
    Send(WriteId, &'a Draft),
    /// The direct messages for an agent were read up to this place in the inbox, and are to be
    /// removed.
    Read(WriteId, &'a str, MailId),
    /// All batches up to this one were written to disk, or have failed.
    Persisted(PersistId, Result<(), StoreFault>),
    /// A message was dropped because this queue of the link was full.
    Congested(PeerIx, Lane),
    /// A link was opened.
    LinkUp {
        /// The authenticated id of the peer.
        node: NodeId,
        /// Whether this node dialled.
        dialled: bool,
    },
    /// A link ended.
    LinkDown(PeerIx),
    /// A dial that [`Sink::connect`] requested has failed.
    DialFailed(NodeId),
    /// A dial has failed because one of the two nodes is at its limit of links. This does not
    /// suggest that the other node is dead.
    NoRoom(NodeId),
    /// The round-trip time of a link was measured.
    Rtt(PeerIx, Duration),
    /// The operator of this node denies another one.
    Deny(&'a Denial),
    /// The proof of admission for the member record has changed.
    Proof(Bytes),
    /// The network of this machine changed, or the machine slept. Others reach the node at these
    /// addresses now; none if there is no network.
    Moved(&'a [SocketAddr]),
    /// The leaders of the mesh or of a region have changed.
    Roles(&'a Roles),
    /// New numbers of this node's agents, which replace the previous ones.
    Numbers(Summary),
    /// The application leaves the mesh.
    Leave {
        /// Whether all nodes have to delete the records of this node.
        purge: bool,
    },
    /// The time that [`Node::next_timeout`](crate::node::Node::next_timeout) returned has come.
    Timeout,
}

/// A record of the node itself or a denial, encoded as a message that can be verified alone, or a
/// direct message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored {
    /// The key, under which a newer message replaces an older one.
    pub key: Bytes,
    /// The message, which [`Restored`](crate::node::Restored) returns to the node after a restart.
    /// Empty bytes delete the key.
    pub bytes: Bytes,
}

/// A batch that has to be written to disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Persist {
    /// The id that [`Input::Persisted`] has to return.
    pub id: PersistId,
    /// The current incarnation; the next start uses a higher one. `None` while the node recovers
    /// its records from peers, because a start that finds an incarnation on disk does not recover.
    pub incarnation: Option<Incarnation>,
    /// The messages to store.
    pub records: Vec<Stored>,
}

/// The acknowledgement of a write or a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Receipt {
    /// The key that was written, the topic, or the id of the node that gets a direct message.
    pub key: Key,
    /// The incarnation of the node.
    pub incarnation: Incarnation,
    /// The sequence number of the record; `None` if the write changed nothing.
    pub seq: Option<Seq>,
    /// The timestamp of the record.
    pub hlc: Hlc,
}

/// The sender of a request or an answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Caller {
    /// Its authenticated id.
    pub node: NodeId,
    /// Its region; empty until its member record has arrived.
    pub region: String,
    /// Whether its pass allows it to lead.
    pub may_lead: bool,
}

impl Input<'_> {
    /// The link on which the input arrived, if a peer sent it.
    #[must_use]
    pub(crate) const fn came_over(&self) -> Option<PeerIx> {
        match self {
            Input::Verified(via, ..)
            | Input::Duplicate(via, ..)
            | Input::Refused(via, _)
            | Input::Control(via, _) => Some(*via),
            _ => None,
        }
    }
}

/// The effects of a node. No call may block or fail: what cannot be done is dropped, and the
/// protocol repairs it.
pub trait Sink {
    /// Sends a message over some links.
    fn send(&mut self, to: &[PeerIx], lane: Lane, message: &Message);
    /// Writes a batch to disk. [`Input::Persisted`] acknowledges one or several batches in order.
    fn persist(&mut self, batch: Persist);
    /// Like [`Sink::persist`], for a batch that a power loss may undo, unless a later batch is
    /// durable. It needs no sync of its own.
    fn persist_unsynced(&mut self, batch: Persist) {
        self.persist(batch);
    }
    /// Announces the writes in the batch of the next [`Sink::persist`]. They have not been sent to
    /// any peer yet.
    fn storing(&mut self, _writes: &[(WriteId, Receipt)]) {}
    /// The frame that was just sent repeats deferred writes, which may be acknowledged already. A
    /// sink that holds it back should also hold back later requests and answers.
    fn sent_deferred(&mut self) {}
    /// Keeps a verified message of another node for the next start, which gets it in
    /// [`Restored::others`](crate::node::Restored::others). Peers hold it as well, so nobody waits
    /// for the disk. By default nothing is kept.
    fn keep(&mut self, _message: &Bytes) {}
    /// Deletes everything that was kept.
    fn drop_kept(&mut self) {}
    /// Starts a sync of everything that was kept, and does not wait for it.
    fn sync_kept(&mut self) {}
    /// A session with `peer` has ended, and the peer had no further records of `scope` to send.
    fn reconciled(&mut self, _peer: PeerIx, _scope: Scope) {}
    /// Completes a write with its receipt or error.
    fn done(&mut self, id: WriteId, result: Result<Receipt, WriteError>);
    /// A view may have changed.
    fn changed(&mut self, scope: Scope, kind: ValueKind, key: &[u8]);
    /// Delivers messages on topics to their subscribers. By default nobody subscribes.
    fn deliver(&mut self, _scope: Scope, _delivery: &Delivery) {}
    /// There are new direct messages in [`Node::inbox`](crate::node::Node::inbox). By default
    /// nobody waits for them.
    fn mail(&mut self) {}
    /// A request or an answer has arrived. By default it is ignored.
    fn call(&mut self, _from: Caller, _call: &Call) {}
    /// A group was announced: see [`crate::node::Node::announced_groups_by_author`].
    fn group_announced(&mut self) {}
    /// A member record of `node` has arrived from a release with which this node does not link.
    /// Only the caller can tell from a link whether `node` has been upgraded since.
    fn outdated_member(&mut self, _node: &NodeId) {}
    /// Backpressure: whether so many frames are queued on a link that the node should sign no more
    /// for now.
    fn is_busy(&self) -> bool {
        false
    }
    /// The number of links for which [`Sink::is_busy`] is true; `usize::MAX` stands for all.
    fn busy_links(&self) -> usize {
        if self.is_busy() { usize::MAX } else { 0 }
    }
    /// The longest that an input or a timer of this node has waited in the last seconds.
    fn lag(&self) -> Duration {
        Duration::ZERO
    }
    /// Whether this node has been behind with its work for seconds, and should do less.
    fn is_overloaded(&self) -> bool {
        false
    }
    /// Whether the frames and repair that are queued for `peer` will take long to arrive.
    fn is_congested(&self, _peer: PeerIx) -> bool {
        false
    }
    /// Whether frames wait for the rate limit of a peer, so that the node should batch its writes.
    fn is_rate_limited(&self) -> bool {
        false
    }
    /// A counter of the bytes of large batches from `peer`, also of those that are still arriving.
    fn large_batch_bytes(&self, _peer: PeerIx) -> u64 {
        0
    }
    /// The transport's present estimate of the round-trip time to `peer`, if it has one.
    fn round_trip(&self, _peer: PeerIx) -> Option<Duration> {
        None
    }
    /// Whether the caller has more inputs ready, which could share the next frame. If so, it has to
    /// call [`Node::sign_due`](crate::node::Node::sign_due) after them.
    fn has_more(&self) -> bool {
        false
    }
    /// Dials a member at [`Node::addresses_of`](crate::node::Node::addresses_of). If `urgent` is
    /// true, earlier failures must not delay the dial, and a link that exists is replaced.
    fn connect(&mut self, node: NodeId, urgent: bool);
    /// Closes a link.
    fn disconnect(&mut self, peer: PeerIx, why: Close);
    /// Reports an event.
    fn emit(&mut self, event: Event);
    /// An operation begins. The node has no clock, so the sink measures it if it wants to.
    fn begin(&mut self, _operation: Operation) {}
    /// The operation has ended.
    fn end(&mut self, _operation: Operation) {}
    /// The [trace context](crate::frame::RecordHead::trace) for a new record with a payload of this
    /// length. By default nothing is traced.
    fn trace(&mut self, _scope: Scope, _len: usize) -> Option<[u8; 24]> {
        None
    }
    /// The same for a record of the write `id`, which may have been queued during an earlier input.
    fn trace_write(&mut self, _id: WriteId, scope: Scope, len: usize) -> Option<[u8; 24]> {
        self.trace(scope, len)
    }
}
