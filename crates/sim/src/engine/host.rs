//! One simulated machine: the node that runs on it, its disk and clock, and what the checkers and
//! reports need to know about it.

use std::collections::BTreeMap;

use bytes::Bytes;
use foldhash::fast::FixedState;
use hashbrown::HashMap;
use knhk_mesh_core::crdt::{LiveRecord, ValueKind};
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::frame::Record;
use knhk_mesh_core::identity::{Incarnation, NodeId, PeerIx, Scope, Seq};
use knhk_mesh_core::messages::sink::WriteId;
use knhk_mesh_core::messages::{Close, Lane, Message, Persist, Receipt, Sink};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::rng::mix;
use knhk_mesh_core::telemetry;
use knhk_mesh_core::topics::Delivery;

use super::Ms;
use crate::adversary::{Conduct, Kind, Sending};

/// A step that never comes.
pub(crate) const NEVER: Ms = Ms::MAX;

/// A machine and the node on it.
pub(crate) struct Host {
    pub(crate) node: Node,
    pub(crate) up: bool,
    /// The number of its process. Messages and timers of earlier processes are dropped.
    pub(crate) process: u8,
    /// When its timer fires.
    pub(crate) wake: Ms,
    /// When the watched register first changed here; set only on honest nodes.
    pub(crate) informed: Ms,
    /// How many random streams it has used.
    pub(crate) draws: u32,
    /// The newest record of each key on disk, by its key there.
    pub(crate) disk: BTreeMap<Bytes, Bytes>,
    pub(crate) incarnation: Option<Incarnation>,
    /// Outcomes of its writes.
    pub(crate) done: Vec<(WriteId, Result<Receipt, WriteError>)>,
    /// Events that its node emitted, except for those of gossip rounds.
    pub(crate) events: Vec<telemetry::Event>,
    /// Keys that changed, if they are recorded.
    pub(crate) changes: Option<Vec<Change>>,
    /// What its subscribers got, if that is recorded.
    pub(crate) deliveries: Option<Vec<(Scope, Delivery)>>,
    /// Machines of its peers. A peer may leave the registry before its link ends.
    pub(crate) peers: HashMap<PeerIx, usize, FixedState>,
    /// Machines that its last process was linked with when it ended, as in the file `peers`.
    pub(crate) known: Vec<usize>,
    /// Milliseconds by which its wall clock is ahead.
    pub(crate) clock_error: i64,
    /// How it breaks the protocol, if it does.
    pub(crate) conduct: Option<Box<Conduct>>,
    /// The microsecond until which its uplink is busy.
    pub(crate) uplink_busy: u64,
    /// How often it moved to another address.
    pub(crate) moves: u8,
    /// Whether it is a short-lived node that skips repair, so that its cost does not grow with the
    /// state.
    pub(crate) is_brief: bool,
    /// Bytes sent.
    pub(crate) sent: u64,
    /// Signed messages that it has verified.
    pub(crate) verified: u32,
    /// A fingerprint of each record that it signed in the scope of the mesh.
    pub(crate) signed: HashMap<(Incarnation, Seq), u64, FixedState>,
}

/// A key that may have changed at a node.
pub type Change = (ValueKind, Vec<u8>);

/// A hash of every byte of a record.
pub(crate) fn fingerprint(record: &Record<'_>) -> u64 {
    let fold = |hash: u64, byte: &u8| mix(hash ^ u64::from(*byte));
    record.head.encode_by(record.agent, record.payload).iter().fold(0, fold)
}

impl Host {
    pub(crate) fn new(node: Node) -> Self {
        Host {
            node,
            up: true,
            process: 0,
            wake: NEVER,
            informed: NEVER,
            draws: 0,
            disk: BTreeMap::new(),
            incarnation: None,
            done: Vec::new(),
            events: Vec::new(),
            changes: None,
            deliveries: None,
            peers: HashMap::default(),
            known: Vec::new(),
            clock_error: 0,
            conduct: None,
            uplink_busy: 0,
            moves: 0,
            is_brief: false,
            sent: 0,
            verified: 0,
            signed: HashMap::default(),
        }
    }

    /// How it breaks the protocol, if it does.
    pub(crate) fn kind(&self) -> Option<Kind> {
        self.conduct.as_ref().map(|conduct| conduct.kind)
    }

    pub(crate) fn is_honest(&self) -> bool {
        self.conduct.is_none()
    }

    /// The records of others that the node holds, as they are on its disk.
    pub(crate) fn others(&self) -> Vec<Bytes> {
        let export = |scope| {
            let store = self.node.store(scope);
            store.export(&store.entries_of_others(&self.node.id()), usize::MAX).messages
        };
        let records = Scope::ALL.into_iter().flat_map(export);
        records.chain(self.node.besides_records()).chain(self.node.archived()).collect()
    }

    /// Whether the node signed this record. Records that a later one in the same frame replaced are
    /// not remembered.
    pub(crate) fn signed(&self, live: &LiveRecord<'_>) -> bool {
        let signed = self.signed.get(&(live.incarnation, live.seq));
        signed == Some(&fingerprint(&live.record))
    }

    /// Whether the node signed a frame that ends before `seq_end`.
    pub(crate) fn signed_up_to(&self, incarnation: Incarnation, seq_end: Seq) -> bool {
        let last = seq_end.0.checked_sub(1);
        last.is_some_and(|last| self.signed.contains_key(&(incarnation, Seq(last))))
    }
}

/// A [`Sink`] that collects the effects of one call to a node.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) sends: Vec<Sending>,
    pub(crate) persists: Vec<Persist>,
    pub(crate) done: Vec<(WriteId, Result<Receipt, WriteError>)>,
    pub(crate) connects: Vec<NodeId>,
    pub(crate) closes: Vec<PeerIx>,
    pub(crate) events: Vec<telemetry::Event>,
    pub(crate) changes: Vec<Change>,
    pub(crate) deliveries: Vec<(Scope, Delivery)>,
    /// The watched register changed.
    pub(crate) informed: bool,
    /// The register whose spreading is measured.
    pub(crate) watched: Option<Vec<u8>>,
    /// Whether events and changes are kept.
    pub(crate) keeps_all: bool,
}

impl Outcome {
    /// Discards the effects of the last call.
    pub(crate) fn discard(&mut self) {
        let watched = self.watched.take();
        *self = Outcome { watched, keeps_all: self.keeps_all, ..Outcome::default() };
    }
}

impl Sink for Outcome {
    fn send(&mut self, to: &[PeerIx], lane: Lane, message: &Message) {
        self.sends.push((to.to_vec(), lane, message.clone()));
    }
    fn persist(&mut self, batch: Persist) {
        self.persists.push(batch);
    }
    fn done(&mut self, id: WriteId, result: Result<Receipt, WriteError>) {
        self.done.push((id, result));
    }
    fn changed(&mut self, _: Scope, kind: ValueKind, key: &[u8]) {
        self.informed |= kind == ValueKind::Lww && self.watched.as_deref() == Some(key);
        if self.keeps_all {
            self.changes.push((kind, key.to_vec()));
        }
    }
    fn deliver(&mut self, scope: Scope, delivery: &Delivery) {
        if self.keeps_all {
            self.deliveries.push((scope, delivery.clone()));
        }
    }
    fn connect(&mut self, node: NodeId, _: bool) {
        self.connects.push(node);
    }
    fn disconnect(&mut self, peer: PeerIx, _: Close) {
        self.closes.push(peer);
    }
    fn emit(&mut self, event: telemetry::Event) {
        if self.keeps_all && !matches!(event, telemetry::Event::Round { .. }) {
            self.events.push(event);
        }
    }
}
