//! Holds back writes that have an idempotency key from the peers until they are on disk.
//!
//! Otherwise a crash could leave the write at a peer, and no key on the disk. The client would
//! retry, and the write would count twice. Later records wait too, because a counter's record
//! contains all earlier increments. Everything else is sent at once.

use std::collections::VecDeque;

use bytes::Bytes;
use knhk_mesh_core::codec::Reader;
use knhk_mesh_core::frame::SignedHeader;
use knhk_mesh_core::identity::{NodeId, PeerIx, Scope, ScopeId};
use knhk_mesh_core::messages::sink::PersistId;
use knhk_mesh_core::messages::{Lane, Message};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::time::Hlc;

/// The most bytes that wait for a stalled disk. Further messages are dropped, and resent by the
/// protocol.
const CAPACITY: usize = 16 << 20;

/// A message that waits until a batch is stored.
pub(super) struct Waiting {
    batch: PersistId,
    pub(super) to: Vec<PeerIx>,
    pub(super) lane: Lane,
    pub(super) bytes: Bytes,
}

#[derive(Default)]
pub(super) struct Withheld {
    /// The author and the scopes of the node's own records.
    own: Option<(NodeId, [ScopeId; 2])>,
    /// The batches with keys that are not stored yet, and the earliest timestamps of their writes.
    batches: VecDeque<(PersistId, Hlc)>,
    waiting: VecDeque<Waiting>,
    size: usize,
}

impl Withheld {
    /// Learns which records are the node's own. Call this before the first keyed write.
    pub(super) fn belongs_to(&mut self, node: &Node) {
        let scopes = || Scope::ALL.map(|scope| node.settings().scope_id(scope));
        self.own.get_or_insert_with(|| (node.id(), scopes()));
    }

    /// The disk gets a batch with keys, whose writes have timestamps from `earliest` on.
    pub(super) fn storing(&mut self, batch: PersistId, earliest: Hlc) {
        self.batches.push_back((batch, earliest));
    }

    /// Returns whether `message` may not be sent yet. If so, [`Withheld::release`] returns it.
    pub(super) fn holds(&mut self, to: &[PeerIx], lane: Lane, of: (&Message, &Bytes)) -> bool {
        let (message, bytes) = of;
        let Some(batch) = self.needed_by(message) else { return false };
        if self.size + bytes.len() <= CAPACITY {
            self.size += bytes.len();
            self.waiting.push_back(Waiting { batch, to: to.into(), lane, bytes: bytes.clone() });
        }
        true
    }

    /// The batch that has to be on disk before `message` may be sent, if there is one.
    fn needed_by(&self, message: &Message) -> Option<PersistId> {
        let (last, _) = self.batches.back()?;
        let bytes = match message {
            Message::Mail(_) => return Some(*last),
            Message::Signed(bytes) => bytes,
            _ => return None,
        };
        // The header follows the byte that names the kind of the message.
        let fields = SignedHeader::read(&mut Reader::new(bytes.get(1..)?)).ok()?.fields;
        let (me, scopes) = self.own.as_ref()?;
        let is_own = fields.author == *me && scopes.contains(&fields.scope);
        let is_late = || self.batches.iter().any(|(_, earliest)| *earliest <= fields.hlc_max);
        (is_own && is_late()).then_some(*last)
    }

    /// Returns the next message that may be sent, now that the disk has answered up to `batch`.
    pub(super) fn release(&mut self, batch: PersistId) -> Option<Waiting> {
        while self.batches.front().is_some_and(|(first, _)| *first <= batch) {
            self.batches.pop_front();
        }
        self.waiting.front().filter(|first| first.batch <= batch)?;
        let released = self.waiting.pop_front()?;
        self.size -= released.bytes.len();
        Some(released)
    }
}
