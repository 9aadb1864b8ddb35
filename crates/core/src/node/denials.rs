//! Who is a member, and who is denied. A denial carries its own signature. It spreads over the tree
//! of the mesh, and repair brings it to nodes that were disconnected. Replicas drop all records
//! that it makes void, so that they hold the same state afterwards.
//!
//! ```text
//!   for ever              links close, records are refused; the node itself enters Phase::Denied
//!   up to an incarnation  records are dropped; a running process starts a higher incarnation
//!   by itself             links close; nobody can go on with the key of a node that left
//! ```
//!
//! The operator's denial of an admin revokes that admin's denials and freezes. The nodes that it
//! denied are members again ([`super::own_exclusion`]). Their records come back from the archive
//! ([`super::archive`]), or from themselves.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::freezing::disk_key;
use super::{Node, NodeId, Now, Phase, Scope};
use crate::admission::{Denial, Pass, Proof};
use crate::config::Admission;
use crate::error::{Refused, WriteError};
use crate::frame::Slot;
use crate::frame::header::MAX_AHEAD;
use crate::identity::PeerIx;
use crate::membership::{Member, Presence};
use crate::messages::sink::Stored;
use crate::messages::{Close, Message, Sink};
use crate::telemetry::Event;
use crate::time::WallMs;

impl Node {
    /// Whether `node` became a member by signing the record `member` at the time `at`.
    pub(super) fn admits(&self, node: &NodeId, member: &Member, at: WallMs) -> bool {
        let pass = match self.settings.admission {
            Admission::Passes => Pass::decode(&member.proof).ok(),
            Admission::Open | Admission::Proofs(_) => None,
        };
        let is_allowed = pass.is_none_or(|pass| {
            let region = &pass.terms().region;
            region.as_ref().is_none_or(|region| *region == member.region)
                && !self.is_of_denied(&pass)
        });
        let proof = Proof { node: *node, at, proof: member.proof.clone() };
        is_allowed
            && !self.is_denied(node)
            && !self.is_retired(node)
            && self.admitted.is_valid(&self.settings, &proof)
    }

    /// Whether the holder of `pass` is excluded, because a node that invited it was denied.
    pub(super) fn is_of_denied(&self, pass: &Pass) -> bool {
        let mut denials =
            pass.inviters().filter_map(|node| self.store(Scope::Mesh).denial_of(&node));
        denials.any(|denial| denial.excludes_holder_of(pass))
    }

    /// The latest pass in a member record of `node` whose signatures were valid.
    #[doc(hidden)]
    #[must_use]
    pub fn verified_pass(&self, node: &NodeId) -> Option<Pass> {
        self.pass_of(node)
    }

    /// Whether `node` is denied for ever.
    #[must_use]
    pub fn is_denied(&self, node: &NodeId) -> bool {
        self.store(Scope::Mesh).denies(node) || self.is_revocably_denied(node)
    }

    /// Whether `node` is an admin, and neither gone nor appointed by one that was denied.
    #[must_use]
    pub fn is_admin(&self, node: &NodeId) -> bool {
        self.pass_of(node).is_some_and(|pass| pass.is_admin() && !self.is_of_denied(&pass))
            && self.presence(node).is_some_and(|presence| presence != Presence::Gone)
    }

    /// Whether the state has freezes, denials or passes by admins, or passes with a list of rights.
    /// Only protocol version 3 accepts these.
    #[must_use]
    pub fn has_version_3_state(&self) -> bool {
        let store = self.store(Scope::Mesh);
        let mut passes = store.authors().filter_map(|author| self.pass_of(author));
        store.denials().any(|denial| denial.admin().is_some())
            || store.freezes().next().is_some()
            || passes.any(|pass| pass.needs_version_3())
    }

    pub(super) fn on_denial(
        &mut self,
        now: Now,
        via: PeerIx,
        denial: &Denial,
        sink: &mut dyn Sink,
    ) {
        if !self.store(Scope::Mesh).is_news(denial) || self.is_forgotten_departure(denial) {
            return;
        }
        // Only the latest departures are kept, so one dated in the future would displace others.
        // A freeze with such a date could not be taken back.
        let latest = self.mesh_time(now).0.saturating_add(MAX_AHEAD.as_millis() as u64);
        if (denial.is_of_itself() || denial.freezes().is_some()) && denial.at.0 > latest {
            self.on_refused(now, via, Refused::Future, sink);
            return;
        }
        let mesh = &self.settings.mesh;
        let key = self.settings.genesis.admission_key.as_ref();
        if key.is_none_or(|key| denial.check(key, mesh).is_err()) {
            self.on_refused(now, via, Refused::Signature, sink);
            return;
        }
        self.deny(now, denial, Some(via), sink);
    }

    /// Applies a denial whose signature is valid, and forwards it.
    pub(super) fn deny(
        &mut self,
        now: Now,
        denial: &Denial,
        via: Option<PeerIx>,
        sink: &mut dyn Sink,
    ) {
        if denial.freezes().is_some() {
            if self.apply_freeze(now, denial, sink) {
                let (gossip, mut context) = self.gossip_context(Scope::Mesh, now, sink);
                gossip.push(&mut context, &Message::Denial(denial.clone()), via);
            }
            return;
        }
        if !self.store(Scope::Mesh).is_news(denial) {
            return;
        }
        if denial.node == self.id() && denial.is_for_ever() && denial.admin().is_some() {
            return self.await_revocation(denial, sink);
        }
        let mut erased = Vec::new();
        if denial.admin().is_some() && denial.node != self.id() {
            // The node's own records must not push what it has erased out of the archive.
            erased = self.take_archived(&denial.node);
            self.archive_author(now, &denial.node);
        }
        let freezes = self.store(Scope::Mesh).freezes_revoked_by(denial);
        let were_frozen: BTreeMap<NodeId, bool> =
            freezes.iter().map(|freeze| (freeze.node, self.is_frozen(&freeze.node))).collect();
        let void_before = self.store(Scope::Mesh).voids(&denial.node, denial.up_to);
        let was_final =
            self.store(Scope::Mesh).denial_of(&denial.node).is_some_and(|it| it.is_final());
        let revoked = self.store(Scope::Mesh).revoked_by(denial);
        let [mesh, region] = &mut self.replicas;
        let entry = mesh.store.deny(denial, &mut |f, key| sink.changed(Scope::Mesh, f, key));
        let Some(entry) = entry else { return };
        region.store.drop_denied(denial, &mut |f, key| sink.changed(Scope::Region, f, key));
        let (gossip, mut context) = self.gossip_context(Scope::Mesh, now, sink);
        gossip.note_changes(&mut context, &[entry]);
        gossip.push(&mut context, &Message::Denial(denial.clone()), via);
        self.store_denial(denial, &revoked, &freezes, sink);
        self.forget_denied_messages(denial);
        let excludes = denial.is_exclusion();
        if !void_before {
            self.make_void(denial, sink);
        } else if excludes && !was_final {
            // The signer has changed, on which the passes and denials of the node depend.
            sink.emit(Event::Denied(denial.node));
        }
        if denial.is_for_ever() {
            self.forget_invited(&denial.node, sink);
        }
        self.retirements_changed(now, &denial.node, sink);
        if excludes {
            for node in self.invited_by(&[denial.node]) {
                self.retirements_changed(now, &node, sink);
            }
        }
        for node in self.invited_by(&revoked) {
            self.retirements_changed(now, &node, sink);
            self.member_changed(now, &node, sink);
        }
        self.merge_all_archived(now, &erased, sink);
        if !denial.is_of_itself() {
            for node in [denial.node].iter().chain(&revoked) {
                self.denial_changed(now, node, sink);
            }
        }
        for (node, was_frozen) in were_frozen {
            if was_frozen != self.is_frozen(&node) {
                self.freeze_changed(now, &node, sink);
            }
        }
        self.update_own_exclusion(denial, sink);
    }

    /// Brings back or hides what depends on whether `node` is denied.
    fn denial_changed(&mut self, now: Now, node: &NodeId, sink: &mut dyn Sink) {
        self.restore_archived(now, node, sink);
        self.update_access(now, node, sink);
        if *node != self.id() {
            self.update_held_mail(node, sink);
        }
    }

    /// The authors whose passes depend on one of `inviters`.
    fn invited_by(&self, inviters: &[NodeId]) -> Vec<NodeId> {
        if inviters.is_empty() {
            return Vec::new();
        }
        let depends = |pass: Pass| pass.inviters().any(|node| inviters.contains(&node));
        let authors = self.store(Scope::Mesh).authors().copied();
        authors.filter(|author| self.pass_of(author).is_some_and(depends)).collect()
    }

    /// Forgets the members whose inviter was denied.
    fn forget_invited(&mut self, inviter: &NodeId, sink: &mut dyn Sink) {
        let members = self.registry.all().filter_map(|peer| self.registry.get(peer));
        let is_void = |node: &NodeId| {
            let live = self.store(Scope::Mesh).record(node, Slot::MEMBER);
            let member = live.and_then(|live| Member::decode(live.record.payload).ok());
            let pass = member.and_then(|member| Pass::decode(&member.proof).ok());
            pass.is_some_and(|pass| {
                pass.inviters().any(|node| node == *inviter) && self.is_of_denied(&pass)
            })
        };
        let invited: Vec<NodeId> = members.map(|view| view.id).filter(is_void).collect();
        for node in invited {
            if self.forget_member(&node, Close::Denied, sink) {
                sink.emit(Event::MemberLeft(node));
            }
        }
    }

    /// Stores `denial`, and deletes the stored denials of the `revoked` nodes and these `freezes`.
    fn store_denial(
        &mut self,
        denial: &Denial,
        revoked: &[NodeId],
        freezes: &[Denial],
        sink: &mut dyn Sink,
    ) {
        let key = |node: &NodeId| Bytes::copy_from_slice(&node.0);
        let bytes = Message::Denial(denial.clone()).encode();
        if denial.is_of_itself() && denial.node != self.id() {
            // Departures accumulate, so store them with the records of others, which are compacted.
            return sink.keep(&bytes);
        }
        let deleted = revoked.iter().map(key).chain(freezes.iter().map(disk_key));
        let deleted = deleted.map(|key| Stored { key, bytes: Bytes::new() });
        let records = deleted.chain([Stored { key: key(&denial.node), bytes }]).collect();
        self.persist(Vec::new(), records, sink);
    }

    fn make_void(&mut self, denial: &Denial, sink: &mut dyn Sink) {
        let node = &denial.node;
        let for_ever = denial.is_for_ever();
        let denied = Event::Denied(*node);
        let forgotten = Event::Forgotten(*node, denial.up_to);
        sink.emit(if for_ever { denied } else { forgotten });
        if *node == self.id() {
            self.own_node_denied(denial, sink);
            return;
        }
        self.forget_delayed(node);
        // The goodbye of a node that leaves comes after its denial, over the same links.
        let leaves = denial.is_of_itself();
        if (for_ever && !leaves) || self.store(Scope::Mesh).record(node, Slot::MEMBER).is_none() {
            let why = if for_ever { Close::Denied } else { Close::Rotated };
            if self.forget_member(node, why, sink) && (!for_ever || leaves) {
                sink.emit(Event::MemberLeft(*node));
            }
        }
        self.membership.suspicions_changed();
    }

    fn own_node_denied(&mut self, denial: &Denial, sink: &mut dyn Sink) {
        // The denial does not cover this incarnation: the node is leaving now, or has restarted
        // since.
        if !denial.void().contains(&self.writer_incarnation()) {
            return;
        }
        if denial.is_for_ever() {
            self.stop_taking_part(sink);
        } else {
            self.start_above(denial.up_to);
        }
    }

    /// Stops all activity, because this node was denied or retired.
    pub(super) fn stop_taking_part(&mut self, sink: &mut dyn Sink) {
        self.recovery = None;
        self.phase = Phase::Denied;
        self.refuse_waiting(&WriteError::Denied, sink);
        let links: Vec<_> = self.linked().collect();
        links.into_iter().for_each(|peer| self.end_link(peer, Close::Denied, sink));
    }
}
