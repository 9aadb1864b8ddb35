//! The state machine of one node, which connects all other modules. The caller (the shell, the
//! simulator or a test) passes inputs with the current time and implements a [`Sink`] for the
//! effects. Only the public methods are generic over the sink. The others take `dyn Sink`, so that
//! they are compiled once.
//!
//! ```text
//!   packet   check --Job--> verify --Verified--> handle -> store.merge -> digest -> push, changed
//!   write    handle(Write) -> draft -> frame -> store.merge -> push, persist -> Persisted -> done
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

// First, because the other modules use its macros.
#[macro_use]
mod contexts;

mod access;
mod accessors;
mod allocation;
mod announce;
mod archive;
mod clock;
mod collector;
mod denials;
mod dropped;
mod editing;
mod erasing;
mod filters;
mod forgetting;
mod frames;
mod intake;
mod joined;
mod links;
mod mail;
mod pacing;
mod presence;
mod publisher;
mod recovery;
mod regional;
mod requests;
mod restamping;
mod restore;
mod retention;
mod rollback;
#[cfg(test)]
mod rollback_tests;
mod slot_limits;
mod slots;
mod status;
mod summaries;
mod tidy;
mod topics;
mod topology;
mod tuning;
mod twin;
mod writer;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;

pub use crate::access::NotRetired;
use crate::access::{AccessControl, Handover};
use crate::config::Settings;
use crate::crdt::Store;
use crate::error::Refused;
use crate::gossip::{Filter, Gossip};
use crate::hierarchy::Hierarchy;
use crate::identity::{Incarnation, NodeId, PeerIx, Scope, ScopeId, Signer};
use crate::links::Links;
use crate::mailbox::{self, Mailbox};
use crate::membership::Membership;
pub use crate::mesh_version::Contacts;
use crate::mesh_version::MeshVersion;
use crate::messages::{Close, Input, Message, Sink};
use crate::pacer::{Pacer, SendBudget};
use crate::peer_registry::{Directory, PeerRegistry};
pub use crate::phase::Phase;
pub use crate::presence::EPHEMERAL_SILENCE;
use crate::presence::Presences;
use crate::pubsub::PubSub;
use crate::rng::Rng;
use crate::security::{Accounts, Debts};
use crate::telemetry::Counters;
use crate::time::{Now, Time, WallMs};
use crate::timekeeping::Timekeeping;
use crate::topology::Topology;
pub use archive::RETENTION;
pub use dropped::DroppedRecords;
pub use frames::Mark;
use frames::{NextFrame, Outgoing, Request};
pub use intake::Checked;
use intake::Delayed;
use recovery::Recovery;
pub use rollback::Rollback;
pub use slots::SlotUse;
pub use status::{Standing, Status};
pub use topology::{PeerDistance, TopologyStatus};
#[doc(hidden)]
pub use tuning::Tuning;
use writer::{ScopeWriter, Writer};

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
    settings: Arc<Settings>,
    signer: Box<dyn Signer + Send>,
    /// Where others dial this node.
    addresses: Box<[SocketAddr]>,
    replicas: [Replica; 2],
    links: Links,
    debts: Debts,
    registry: PeerRegistry,
    topology: Topology,
    membership: Membership,
    writer: Writer,
    timekeeping: Timekeeping,
    outgoing: Outgoing,
    send_budget: SendBudget,
    /// `None` while [`Node::paced`] has lent it to the sink.
    pacer: Option<Pacer>,
    /// The peers whose link or member record has changed since the pacer was last updated.
    changed_peers: Vec<PeerIx>,
    /// See [`Node::cap_links`].
    link_cap: usize,
    recovery: Option<Box<Recovery>>,
    mailbox: Mailbox,
    pubsub: [PubSub; 2],
    hierarchy: Hierarchy,
    /// The latest timestamp among the records of others that were on disk at the start.
    disk_time: WallMs,
    /// When [`Node::is_refetching`] ends at the earliest; never if it is false.
    refetch_until: Time,
    access: AccessControl,
    handover: Handover,
    /// Frames whose timestamps are ahead of mesh time.
    delayed: Vec<Delayed>,
    accounts: Accounts,
    /// When reputations next recover by a step; never if all are 1.0.
    restore_at: Time,
    counters: Counters,
    rng: Rng,
    phase: Phase,
    /// Whether a peer has had the same records as this process, with its member record.
    was_confirmed: bool,
    /// See [`Node::has_joined`].
    has_joined: bool,
    version: MeshVersion,
    /// A reference keeps a node small, because a simulation has a million.
    tuning: &'static Tuning,
    presences: Presences,
    limited: slot_limits::Limited,
    /// `None` until there are erasures or lists to apply.
    swept: Option<Box<erasing::Swept>>,
    /// `None` until the first message.
    archive: Option<Box<archive::Archive>>,
    dropped: Option<Box<DroppedRecords>>,
}

/// Everything that a node has for one scope: the records, their gossip, and its own writes.
struct Replica {
    store: Store,
    gossip: Gossip,
    writer: ScopeWriter,
    /// The next frame of this node's topic messages.
    publisher: NextFrame,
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
        let lost = restored.incarnation.is_none() && !restored.new_key;
        core::mem::take(&mut restored.records)
            .into_iter()
            .for_each(|record| node.restore_own(now, &record));
        let heads = node.replicas.iter().filter_map(|replica| replica.store.head(&me));
        let signed = heads.map(|head| head.fields.incarnation).max();
        node.begin_process(now, &restored, signed);
        node.doubt_earlier_messages(now, &restored);
        node.phase = Phase::Starting;
        if lost || restored.outdated {
            node.phase = Phase::Recovering;
            node.recovery = Some(Box::default());
        }
        if node.is_denied(&me) {
            (node.phase, node.recovery) = (Phase::Denied, None);
        }
        node.restore_others(now, restored.others.into_iter().chain(others));
        node.open_gaps(restored.incarnation.is_some());
        node.restore_times(now);
        node.restore_presence(now);
        node.mailbox.hold_restored(&node.access.policy(access_context!(node)));
        node.sweep_erased(now, &mut |_, _, _| ());
        node.expire_archive(now);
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
            let incarnation = Incarnation::after(None, now.wall);
            Replica {
                store: Store::new(Arc::clone(&settings), id, hash_seed),
                gossip: Gossip::new(scope, &settings, &mut rng, now),
                writer: ScopeWriter::start(id, incarnation),
                publisher: NextFrame::start(id.topics(), incarnation),
            }
        });
        Node {
            addresses: settings.addresses.as_slice().into(),
            replicas,
            links: Links::default(),
            debts: Debts::default(),
            topology: Topology::new(),
            membership: Membership::new(&settings, &mut rng, now.mono),
            writer: Writer::new(now.mono),
            timekeeping: Timekeeping::new(now),
            outgoing: Outgoing::new(),
            send_budget: SendBudget::default(),
            pacer: Some(Pacer::new(&settings)),
            changed_peers: Vec::new(),
            link_cap: usize::MAX,
            recovery: None,
            mailbox: Mailbox::default(),
            pubsub: Default::default(),
            hierarchy: Hierarchy::default(),
            disk_time: WallMs(0),
            refetch_until: Time::NEVER,
            access: AccessControl::new(),
            handover: Handover::default(),
            delayed: Vec::new(),
            accounts: Accounts::default(),
            restore_at: Time::NEVER,
            counters: Counters::default(),
            phase: Phase::Ready,
            was_confirmed: false,
            has_joined: false,
            version: MeshVersion::new(),
            tuning: &tuning::DEFAULT,
            presences: Presences::new(),
            limited: slot_limits::Limited::default(),
            swept: None,
            archive: None,
            dropped: None,
            settings,
            signer,
            registry,
            rng,
        }
    }

    /// Handles one input. This never fails and never blocks.
    pub fn handle(&mut self, now: Now, input: Input<'_>, sink: &mut impl Sink) {
        if let (Input::Control(via, message), Some(pacer)) = (&input, &mut self.pacer)
            && requests::is_long_answer(message)
        {
            pacer.charge(*via, message, now.mono);
        }
        if matches!(input, Input::Leave { .. }) {
            // The process ends before the pacer would send the goodbye.
            self.handle_input(now, input, sink);
            return self.flush_pacer(sink);
        }
        self.paced(now, sink, |node, sink| node.handle_input(now, input, sink));
    }

    fn handle_input(&mut self, now: Now, input: Input<'_>, sink: &mut dyn Sink) {
        if let Some(via) = input.came_over() {
            self.membership.heard(via, now.mono);
            if !self.charge(now, via, &input, sink.lag()) {
                return self.on_refused(now, via, Refused::Rate, sink);
            }
        }
        match input {
            Input::Verified(via, lane, message) => {
                self.spend(now, self.work_in_mesh(message.bytes()));
                self.on_verified(now, via, lane, message, sink);
            }
            Input::Duplicate(via, lane, message) => {
                self.on_duplicate(now, via, lane, message, sink);
            }
            Input::Refused(via, why) => self.on_refused(now, via, why, sink),
            Input::Control(via, message) => self.on_control(now, via, message, sink),
            Input::Write(id, scope, agent, op) => {
                let request = Request::Write(op.clone().into(), false);
                self.on_request(now, (id, scope, agent.into()), request, sink);
            }
            Input::Publish(id, scope, agent, topic, payload) => {
                let request = Request::Publish(topic.clone(), payload.clone());
                self.on_request(now, (id, scope, agent.into()), request, sink);
            }
            Input::Send(id, draft) => self.on_send(now, id, draft, sink),
            Input::Read(id, agent, up_to) => {
                let (mailbox, mut context) = self.mailbox_context(now, sink);
                mailbox.remove(&mut context, id, agent, &(Default::default()..=up_to));
            }
            Input::Persisted(id, result) => {
                self.on_persisted(now, id, &result, sink);
                let (mailbox, mut context) = self.mailbox_context(now, sink);
                mailbox.on_persisted(&mut context, id, result.is_ok());
                self.sign_after_commit(now, sink);
            }
            Input::Congested(..) => {
                self.counters.congested = self.counters.congested.saturating_add(1);
            }
            Input::LinkUp { node, dialled } => self.on_link_up(now, node, dialled, sink),
            Input::LinkDown(peer) => self.on_link_down(now, peer),
            // The next regular check of the links dials another member. Dialling at once would
            // cause a burst of dials when a partition begins.
            Input::DialFailed(node) => {
                let (membership, mut context) = self.membership_context(now, sink);
                membership.dial_failed(&mut context, &node);
            }
            Input::NoRoom(node) => self.membership.dial_found_no_room(&node, now.mono),
            Input::Rtt(peer, rtt) => self.on_rtt(now, peer, rtt, sink),
            Input::Deny(denial) => self.deny(now, denial, None, sink),
            Input::Proof(proof) => self.on_proof(now, proof, sink),
            Input::Moved(addresses) => self.on_moved(now, addresses, sink),
            Input::Roles(roles) => self.on_roles(now, roles, sink),
            Input::Numbers(summary) => self.on_numbers(now, summary, sink),
            Input::Leave { purge } => self.on_leave(now, purge, sink),
            Input::Timeout => self.on_timeout(now, sink),
        }
        self.follow_leaders(now, sink);
    }

    fn on_control(&mut self, now: Now, via: PeerIx, message: &Message, sink: &mut dyn Sink) {
        let Some(link) = self.links.get_mut(via) else {
            return self.counters.refuse(Refused::UnknownPeer);
        };
        if link.is_retired() && matches!(message, Message::Denial(_) | Message::Report(_)) {
            return;
        }
        // Unlike other calls, a filter does not show that the link is in use.
        if let Message::Call(call) = message
            && Filter::is_in(call)
        {
            return self.on_filter(now, via, call, sink);
        }
        if matches!(message, Message::Call(_) | Message::Mail(_) | Message::MailStatus(_)) {
            link.note_use(now.mono);
        }
        if let Some(id) = message.scope() {
            return match self.settings.topics_of(id) {
                Some(scope) => self.on_topics(now, via, scope, message, sink),
                None => self.on_gossip(now, via, id, message, sink),
            };
        }
        match message {
            Message::Denial(denial) => self.on_denial(now, via, denial, sink),
            Message::Proofs(proofs) => {
                if let Err(why) = self.access.on_proofs(&self.settings, proofs) {
                    self.on_refused(now, via, why, sink);
                }
            }
            Message::Recover(page) => self.on_recover(now, via, *page, sink),
            Message::Recovered(answer) => self.on_recovered(now, via, answer, sink),
            Message::Heartbeat { .. }
            | Message::RollCall
            | Message::ProbeRequest(_)
            | Message::Reachable(_) => {
                let (membership, mut context) = self.membership_context(now, sink);
                membership.on_message(&mut context, via, message);
            }
            Message::Call(call) if mailbox::is_progress(call) => {
                self.on_mail(now, via, message, sink);
            }
            Message::Call(call) => self.on_call(via, call, sink),
            Message::Report(_) | Message::ReportHeld(..) => self.on_report(now, via, message, sink),
            Message::Mail(_) | Message::MailStatus(_) => self.on_mail(now, via, message, sink),
            _ => self.on_refused(now, via, Refused::Malformed, sink),
        }
    }

    /// Handles a message about one scope. A peer may learn earlier than this node that both are in
    /// one region; its messages are ignored until this node knows as well and greets the peer.
    fn on_gossip(
        &mut self,
        now: Now,
        via: PeerIx,
        scope: ScopeId,
        message: &Message,
        sink: &mut dyn Sink,
    ) {
        let Some(scope) = self.settings.scope_of(scope) else {
            return self.on_refused(now, via, Refused::Scope, sink);
        };
        let Some(link) = self.links.get_mut(via) else { return };
        if scope == Scope::Region && matches!(message, Message::Digest(of) if of.count > 0) {
            link.note_records_of_region();
        }
        if link.in_scope(scope).is_none() {
            return;
        }
        if let Message::Digest(digest) = message {
            self.on_peer_clock(now, via, digest.wall, sink);
        }
        let recovering = self.recovery.is_some();
        let was_catching_up = self.replicas[scope as usize].gossip.is_catching_up();
        let (gossip, mut context) = self.gossip_context(scope, now, sink);
        match message {
            // Recovery counts the messages that it receives, so other repair has to wait.
            Message::Digest(_) | Message::Have(..) | Message::Ranges(_) if recovering => {}
            Message::Digest(digest) => gossip.on_digest(&mut context, via, digest),
            Message::Have(_, refs) => gossip.on_have(&mut context, via, refs),
            Message::Want(_, refs) => {
                if !refs.is_empty() {
                    gossip.note_gap(&context);
                }
                gossip.on_want(&mut context, via, refs);
            }
            Message::Ranges(ranges) => {
                if let Err(why) = gossip.on_ranges(&mut context, via, ranges) {
                    self.on_refused(now, via, why, sink);
                }
            }
            _ => gossip.on_prune(&mut context, via),
        }
        if was_catching_up && !self.replicas[scope as usize].gossip.is_catching_up() {
            self.caught_up(now, scope, sink);
        }
        if let Message::Digest(digest) = message {
            if !recovering {
                self.note_agreement(now, scope, via, &digest.root);
                self.note_refetched(now, scope, digest.count as usize);
            }
            self.notice_joining(now);
        }
    }

    /// The time at which to call [`Node::handle`] with [`Input::Timeout`].
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        let slots = if self.phase == Phase::Ready {
            self.replicas.iter().filter_map(|replica| replica.writer.tidy.next_timeout()).min()
        } else {
            None
        };
        let delayed = self.delayed.iter().map(|delayed| delayed.due);
        let recovery = self.recovery.as_deref().and_then(Recovery::next_timeout);
        let start = self.writer.next_timeout(self.phase).into_iter();
        let start = start.chain(self.writer.twin.next_timeout());
        let start = start.chain(self.pacer.as_ref().and_then(Pacer::next_timeout));
        let others = self
            .replicas
            .iter()
            .map(|replica| replica.gossip.next_timeout())
            .chain(self.pubsub.iter().map(PubSub::next_timeout));
        let some = delayed.chain(slots).chain(recovery).chain(start).chain([self.restore_at]);
        let all =
            some.chain(others).chain([self.next_signing(), self.mailbox.next_timeout(self.phase)]);
        all.chain(self.hierarchy.next_timeout()).fold(self.membership.next_timeout(), Time::min)
    }

    fn on_timeout(&mut self, now: Now, sink: &mut dyn Sink) {
        self.merge_delayed(now, sink);
        self.clock_timeout(now, sink);
        self.continue_recovery(now, sink);
        self.presence_timeout(now, sink);
        self.retirement_timeout(now, sink);
        self.write_timeout(now, sink);
        self.reputation_timeout(now);
        self.mail_timeout(now, sink);
        self.summaries_timeout(now, sink);
        self.version_timeout(now, sink);
        self.archive.iter_mut().for_each(|archive| archive.expire(now.mono));
        self.sweep_erased(now, &mut |scope, kind, key| sink.changed(scope, kind, key));
        for scope in Scope::ALL {
            self.tidy_timeout(now, scope, sink);
            self.topics_timeout(now, scope, sink);
            let (gossip, mut context) = self.gossip_context(scope, now, sink);
            let compared = gossip.on_timeout(&mut context);
            self.compare_topics(now, scope, &compared, sink);
            self.filter_timeout(now, scope, sink);
        }
        self.rebalance(now, sink);
        let held_writes = self.holds_writes();
        let (membership, mut context) = self.membership_context(now, sink);
        let due = membership.on_timeout(&mut context);
        if held_writes && !self.holds_writes() {
            self.fill_frames(now, sink);
        }
        for dead in due.dead_links {
            self.end_link(dead, Close::Silent, sink);
        }
        if let Some(surplus) = due.surplus {
            self.end_link(surplus, Close::Rotated, sink);
        }
        if due.compare {
            self.compare_again(now, sink);
        }
        if due.refute {
            self.refute(now, sink);
        }
        if let Some(suspicions) = due.suspicions {
            self.write_suspicions(now, &suspicions, sink);
        }
    }
}
