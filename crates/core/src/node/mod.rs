//! The state machine of one node, which connects all other modules. The caller (the shell, the
//! simulator or a test) passes inputs with the current time and implements a [`Sink`] for the
//! effects. Only the public methods are generic over the sink. The others take `dyn Sink`, so that
//! they are compiled once.
//!
//! ```text
//!   packet   check --Job--> verify --Verified--> handle -> store.merge -> digest -> push, changed
//!   write    handle(Write) -> draft -> frame -> store.merge -> persist, push -> Persisted -> done
//!   timer    next_timeout -> handle(Timeout) -> rounds, links, delayed frames, recovery
//! ```
//!
//! ```text
//!   Starting --incarnation on disk--> Ready --leave--> Left
//!   Recovering --own records from 3 seeds--> Starting
//! ```
//!
//! A node holds two replicas, one for the scope of the mesh and one for that of its region, and one
//! table of links.
//!
//! A *part*, such as [`crate::gossip`], owns its state and cannot see the node. The files here
//! lend it a context, carry out what it returns, and order the steps that concern several parts.
//! Read them in this order:
//!
//! ```text
//!   dispatch.rs   which part gets an input
//!   timers.rs     the deadlines, and the order of the parts at a timeout
//!   contexts.rs   what each part may use; slots.rs has the context of a write
//!   intake.rs     the path of a received frame
//!   writing.rs    the checks and the queue of a write; signing.rs fills and signs its frame
//!   gc.rs         the order of the steps of garbage collection
//!   links.rs      what follows when a link opens or closes
//!   denials.rs    what follows from a denial, a freeze or a retirement
//!   keep_lists.rs what a denial keeps
//! ```

// First, because the other modules use its macros.
#[macro_use]
mod contexts;

mod access;
mod accessors;
mod announce;
mod archive;
mod clock;
mod denials;
mod dispatch;
mod evidence;
mod gc;
mod gossip;
mod intake;
mod joined;
mod keep_lists;
mod links;
mod mail;
mod pacing;
mod phase;
#[cfg(test)]
mod phase_tests;
#[cfg(test)]
mod position_tests;
mod positions;
mod presence;
mod publisher;
mod regional;
mod repair;
mod requests;
mod restore;
#[cfg(test)]
mod rollback_tests;
mod signing;
#[cfg(test)]
mod signing_tests;
mod slots;
mod status;
mod summaries;
mod timers;
mod topics;
mod topology;
#[cfg(test)]
mod twin_tests;
mod writing;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;

use crate::access::{AccessControl, Handover};
use crate::config::Settings;
use crate::crdt::Store;
use crate::delayed::DelayedFrames;
use crate::gossip::Gossip;
use crate::hierarchy::Hierarchy;
use crate::identity::{Incarnation, NodeId, PeerIx, Scope, Signer};
use crate::links::Links;
use crate::mailbox::Mailbox;
use crate::membership::Membership;
use crate::mesh_version::MeshVersion;
#[cfg(doc)]
use crate::messages::{Input, Sink};
use crate::pacer::{Pacer, SendBudget};
use crate::peer_registry::{Directory, PeerRegistry};
use crate::presence::Presences;
use crate::pubsub::PubSub;
use crate::reached::Reached;
use crate::records::{DEFAULT_TUNING, Records};
use crate::reputation::Reputations;
use crate::rng::Rng;
use crate::security::{Accounts, Debts};
use crate::telemetry::Counters;
use crate::time::Now;
use crate::timekeeping::Timekeeping;
use crate::topology::Topology;

pub use crate::access::NotRetired;
pub use crate::mesh_version::Contacts;
pub use crate::pacer::CALL_DISCOUNT;
pub use crate::phase::Phase;
pub use crate::presence::EPHEMERAL_SILENCE;
#[doc(hidden)]
pub use crate::records::Tuning;
pub use crate::records::repair::{DroppedRecords, Rollback};
pub use crate::records::write::Mark;
pub use crate::records::{RETENTION, SlotUse};
pub use evidence::EarlyFreeing;
pub use intake::Checked;
use phase::Stage;
pub use status::{Standing, Status};
pub use topology::{PeerDistance, TopologyStatus};

/// The state that the shell read from disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Restored {
    /// The highest incarnation on disk; `None` if there was none.
    pub incarnation: Option<Incarnation>,
    /// The node's own records and the denials. Their signatures are checked again.
    pub records: Vec<Bytes>,
    /// What [`Sink::keep`] received: messages of other nodes, whose signatures are not checked
    /// again.
    pub others: Vec<Bytes>,
    /// This node's own records may come from an older copy of its disk. Newer ones are first
    /// requested from peers.
    pub outdated: bool,
    /// The key is new, so that peers cannot hold records of it.
    pub new_key: bool,
}

/// One node of a mesh.
pub struct Node {
    // Who this node is.
    settings: Arc<Settings>,
    /// A reference keeps a node small, because a simulation has a million.
    tuning: &'static Tuning,
    signer: Box<dyn Signer + Send>,
    /// Where others dial this node.
    addresses: Box<[SocketAddr]>,
    /// Only `phase.rs` reads and changes it.
    stage: Stage,
    /// Whether a peer has had the same records as this process, with its member record.
    was_confirmed: bool,
    /// See [`Node::has_joined`].
    has_joined: bool,
    timekeeping: Timekeeping,
    counters: Counters,
    rng: Rng,

    // Records.
    replicas: [Replica; 2],
    delayed: DelayedFrames,
    records: Records,
    /// By scope. `None` over a shared directory, where nodes have to be small.
    reached: Option<Box<[Reached; 2]>>,

    // Messages and numbers.
    mailbox: Mailbox,
    /// By scope.
    pubsub: [PubSub; 2],
    hierarchy: Hierarchy,

    // Members.
    registry: PeerRegistry,
    membership: Membership,
    presences: Presences,
    version: MeshVersion,
    access: AccessControl,
    handover: Handover,

    // Links, and the limits on what they carry.
    links: Links,
    /// See [`Node::cap_links`].
    link_cap: usize,
    topology: Topology,
    accounts: Accounts,
    debts: Debts,
    reputations: Reputations,
    send_budget: SendBudget,
    /// `None` while [`Node::paced`] has lent it to the sink.
    pacer: Option<Pacer>,
    /// The peers whose link or member record has changed since the pacer was last updated.
    changed_peers: Vec<PeerIx>,
}

/// The signed records of one scope, and their gossip.
struct Replica {
    store: Store,
    gossip: Gossip,
}

impl Node {
    /// Creates a node from the state on disk. The caller has to call [`Node::handle`] with
    /// [`Input::Timeout`] right away. `seed` determines all random choices.
    #[must_use]
    pub fn new(
        settings: Arc<Settings>,
        signer: Box<dyn Signer + Send>,
        restored: &Restored,
        seed: u64,
        now: Now,
    ) -> Self {
        Self::restoring(settings, signer, restored.clone(), [], seed, now)
    }

    /// Like [`Node::new`], but frees each record after reading it. `others` continues
    /// `restored.others` as a stream, so that a large state is never in memory twice.
    #[must_use]
    pub fn restoring(
        settings: Arc<Settings>,
        signer: Box<dyn Signer + Send>,
        mut restored: Restored,
        others: impl IntoIterator<Item = Bytes>,
        seed: u64,
        now: Now,
    ) -> Self {
        let me = signer.node_id();
        let registry = PeerRegistry::new(me, (&**settings).into());
        let mut node = Self::with_registry(settings, signer, registry, seed, now);
        node.reached = Some(Box::default());

        for record in core::mem::take(&mut restored.records) {
            node.restore_own(now, &record);
        }
        let heads = node.replicas.iter().filter_map(|replica| replica.store.head(&me));
        let signed = heads.map(|head| head.fields.incarnation).max();
        node.begin_process(now, &restored, signed);
        node.doubt_earlier_messages(now, &restored);
        node.enter_first_phase(&restored);

        node.restore_others(now, restored.others.into_iter().chain(others));
        node.open_gaps(restored.incarnation.is_some());

        // These depend on the records of all members.
        node.restore_times(now);
        node.restore_presence(now);
        node.mailbox.finish_restore();
        node.mailbox.hold_restored(&node.access.policy(access_context!(node)));

        node.sweep_erased(now, &mut |_, _, _| ());
        node.drop_forgotten_starts(now);
        node.records.archive.drop_expired(node.verified_time(now).before(node.tuning.archive_time));
        node
    }

    /// Creates a node of a simulation in which all nodes share one directory. It does not write a
    /// member record.
    #[must_use]
    pub fn over_snapshot(
        settings: Arc<Settings>,
        signer: Box<dyn Signer + Send>,
        directory: Arc<Directory>,
        seed: u64,
        now: Now,
    ) -> Self {
        let registry = PeerRegistry::from_snapshot(directory, signer.node_id());
        Self::with_registry(settings, signer, registry, seed, now)
    }

    fn with_registry(
        settings: Arc<Settings>,
        signer: Box<dyn Signer + Send>,
        registry: PeerRegistry,
        seed: u64,
        now: Now,
    ) -> Self {
        let mut rng = Rng::new(seed);
        let hash_seed = rng.next_u64();
        let replicas = Scope::ALL.map(|scope| {
            let id = settings.scope_id(scope);
            Replica {
                store: Store::new(Arc::clone(&settings), id, hash_seed),
                gossip: Gossip::new(scope, &settings, &mut rng, now),
            }
        });

        Node {
            addresses: settings.addresses.as_slice().into(),
            replicas,
            links: Links::default(),
            debts: Debts::default(),
            topology: Topology::new(),
            membership: Membership::new(&settings, &mut rng, now.mono),
            records: Records::new(&settings, now),
            reached: None,
            timekeeping: Timekeeping::new(now),
            send_budget: SendBudget::default(),
            pacer: Some(Pacer::new(&settings)),
            changed_peers: Vec::new(),
            link_cap: usize::MAX,
            mailbox: Mailbox::default(),
            pubsub: Default::default(),
            hierarchy: Hierarchy::default(),
            access: AccessControl::new(),
            handover: Handover::default(),
            delayed: DelayedFrames::default(),
            accounts: Accounts::default(),
            reputations: Reputations::new(),
            counters: Counters::default(),
            stage: Stage::Ready,
            was_confirmed: false,
            has_joined: false,
            version: MeshVersion::new(),
            tuning: &DEFAULT_TUNING,
            presences: Presences::new(),
            settings,
            signer,
            registry,
            rng,
        }
    }
}
