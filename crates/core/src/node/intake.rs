//! The path of a received frame: it is checked, verified, merged and forwarded.
//!
//! ```text
//!   bytes --check--> limit? -> size, form -> scope -> admitted? -> not from the future -> new?
//!                                                                                          | yes
//!   on_verified <--Verified-- frame::verify, on any thread <------------------------- Job -'
//!        |-- ahead of mesh time: delayed until it is due
//!        `-- merge --> members, clock, rounds follow --> sent on over the tree
//! ```
//!
//! The checks before the signature are ordered by cost; verifying a signature takes about 20
//! microseconds. A refused message is counted, and lowers the sender's reputation if the sender is
//! at fault ([`crate::reputation`]).

use core::time::Duration;

use bytes::Bytes;

use super::{Node, NodeId, Now, Scope};
use crate::access::may_prove_admission;
use crate::crdt::store::{EntryIx, Known};
use crate::delayed::Delayed;
use crate::error::Refused;
use crate::frame::header::{MAX_AHEAD, MAX_CLOCK_SKEW};
use crate::frame::{Header, Job, Kind, SignedHeader, Slot, Tag, Unverified, Verified};
use crate::gossip::overtakes_newer_value;
use crate::identity::{Incarnation, PeerIx};
use crate::membership::Member;
use crate::messages::{Close, Input, Lane, Message, Sink};
use crate::pacer::approximate_len;
use crate::peer_registry::PeerInfo;
use crate::security::MAX_MESSAGE;
use crate::telemetry::{Event, Operation};
use crate::time::{Hlc, WallMs};

/// The result of checking a signed message before its signature.
#[derive(Clone, Debug)]
pub enum Checked {
    /// The message contains nothing new.
    Duplicate(Box<Unverified>),
    /// The message is refused and the state is unchanged.
    Refused(Refused),
    /// The signature has to be checked with [`crate::frame::verify`], on any thread.
    Verify(Box<Job>),
}

/// How far a timestamp is ahead of mesh time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Lead {
    /// At most 500 ms: the frame is merged at once.
    Due,
    /// At most 5 s: the frame waits.
    Early,
    /// More than 5 s: the frame is refused.
    Future,
}

/// Compares the latest timestamp of a frame with mesh time. Frames of the node itself are always
/// due, so that it gets its records back from peers even if its clock was set back.
fn lead(fields: &Header, me: &NodeId, wall: WallMs) -> Lead {
    let ahead = fields.hlc_max.ahead_of(wall);
    if fields.author == *me || ahead <= MAX_CLOCK_SKEW {
        Lead::Due
    } else if ahead <= MAX_AHEAD {
        Lead::Early
    } else {
        Lead::Future
    }
}

impl Node {
    /// Checks everything except the signature of a message that arrived from `via`, and changes
    /// nothing.
    #[must_use]
    pub fn check(&self, now: Now, via: PeerIx, bytes: &Bytes) -> Checked {
        self.try_check(now, via, bytes).unwrap_or_else(Checked::Refused)
    }

    fn try_check(&self, now: Now, via: PeerIx, bytes: &Bytes) -> Result<Checked, Refused> {
        if self.links.get(via).is_none() {
            return Err(Refused::UnknownPeer);
        }
        if !self.accounts.allows(via, now.mono) {
            return Err(Refused::Rate);
        }
        self.check_content(now, via, bytes)
    }

    /// The checks of a message that do not depend on the rate limit.
    pub(super) fn check_content(
        &self,
        now: Now,
        via: PeerIx,
        bytes: &Bytes,
    ) -> Result<Checked, Refused> {
        if bytes.len() > MAX_MESSAGE {
            return Err(Refused::Oversize);
        }

        let message = Unverified::read(bytes)?;
        let fields = &message.header().fields;
        // What else a retired node holds is outdated, or is by nodes that it has admitted since.
        if self.has_retired_link(via) && self.peer(&fields.author) != Some(via) {
            return Err(Refused::UnknownPeer);
        }
        if let Some(scope) = self.settings.topics_of(fields.scope) {
            return self.check_messages(now, scope, message);
        }

        let scope = self.scope_for(message.tag(), message.header())?;
        if !self.policy().is_admitted(&fields.author) && !may_prove_admission(&message) {
            return Err(Refused::NotAdmitted);
        }
        if self.has_small_room() && fields.author != self.id() && message.has_wide_slots() {
            // The sender may have another setting, so it is not blamed.
            return Err(Refused::Version);
        }
        if lead(fields, &self.id(), self.mesh_time(now)) == Lead::Future {
            return Err(Refused::Future);
        }

        let mesh = self.settings.mesh;
        let job = match self.store(scope).knows(&message)? {
            // A record that has lost its slot looks like an outdated one.
            Known::Duplicate if self.is_in_gap(scope, fields) => Job::new(message, mesh),
            Known::Duplicate => return Ok(Checked::Duplicate(Box::new(message))),
            Known::Header(header) => Job::new(message, mesh).with_known_header(&header),
            Known::Nothing => Job::new(message, mesh),
        };
        Ok(Checked::Verify(Box::new(job)))
    }

    /// The scope of a frame, if its author may write there.
    pub(super) fn scope_for(&self, tag: Tag, header: &SignedHeader) -> Result<Scope, Refused> {
        let scope = self.settings.scope_of(header.fields.scope).ok_or(Refused::Scope)?;
        self.policy().check_frame(tag, header)?;
        Ok(scope)
    }

    pub(super) fn on_verified(
        &mut self,
        now: Now,
        via: PeerIx,
        lane: Lane,
        message: &Verified,
        sink: &mut dyn Sink,
    ) {
        self.count_crossing(via, message.tag());
        self.counters.copies += message.leaves().len() as u64;

        let fields = &message.header().fields;
        if let Some(scope) = self.settings.topics_of(fields.scope) {
            return self.on_messages(now, via, lane, scope, message, sink);
        }

        // The author may have been denied while the signature was checked.
        if let Err(why) = self.scope_for(message.tag(), message.header()) {
            self.on_refused(now, via, why, sink);
            return;
        }
        if !self.access.admit_author(access_context!(self), message) {
            self.on_refused(now, via, Refused::NotAdmitted, sink);
            return;
        }

        // Only a repair, on the bulk lane, sends the newer value first.
        let wall = self.mesh_time(now);
        if lane != Lane::Bulk
            && fields.author != self.id()
            && let Some(scope) = self.settings.scope_of(fields.scope)
            && overtakes_newer_value(self.store(scope), message, wall, self.tuning.retention)
        {
            return;
        }

        match lead(fields, &self.id(), wall) {
            Lead::Due => self.merge(now, via, lane, message, sink),
            Lead::Early if self.delayed.has_capacity_for(&fields.author) => {
                let wait = fields.hlc_max.ahead_of(wall).saturating_sub(MAX_CLOCK_SKEW);
                let message = message.clone();
                self.delayed.push(Delayed { due: now.mono + wait, via, lane, message });
            }
            Lead::Early => self.on_refused(now, via, Refused::Early, sink),
            Lead::Future => self.on_refused(now, via, Refused::Future, sink),
        }
    }

    pub(super) fn merge_delayed(&mut self, now: Now, sink: &mut dyn Sink) {
        while let Some(Delayed { via, lane, message, .. }) = self.delayed.pop_due(now.mono) {
            self.merge(now, via, lane, &message, sink);
        }
    }

    fn merge(
        &mut self,
        now: Now,
        via: PeerIx,
        lane: Lane,
        message: &Verified,
        sink: &mut dyn Sink,
    ) {
        let fields = &message.header().fields;
        let Some(scope) = self.settings.scope_of(fields.scope) else { return };

        if self.forgetter_of_message(message).is_some() {
            return self.on_duplicate_delta(now, via, lane, scope, &fields.author, sink);
        }

        self.prepare_access(now, scope, &fields.author, sink);
        self.return_displaced(now, scope, message, sink);
        let displaced = self.displaced_by(now, scope, message, sink);
        self.note_pushed_out(now, scope, message);
        let agent_index = self.agent_index_at_risk(now, scope, fields);

        let mut changed = Vec::with_capacity(message.leaves().len() + 1);
        let store = &mut self.replicas[scope as usize].store;
        sink.begin(Operation::Merge);
        let merged = store
            .merge(message, &mut changed, &mut |kind, key: &[u8]| sink.changed(scope, kind, key));
        sink.end(Operation::Merge);
        let merged = match merged {
            Ok(merged) => merged,
            Err(why) => return self.on_refused(now, via, why, sink),
        };
        self.counters.merged += u64::from(merged.won);
        self.counters.stale += u64::from(merged.stale);
        self.reach_by_frame(scope, message);

        let author = fields.author;
        if author == self.id() {
            self.on_own_record(now, via, lane, scope, message, sink);
            self.rewrite_displaced(now, scope, message, displaced);
            if let Some(index) = agent_index {
                self.announce_agents(now, &index);
            }
        }

        self.drop_erased(now, scope, &author, &mut changed);
        if changed.is_empty() {
            self.on_duplicate_delta(now, via, lane, scope, &author, sink);
            return;
        }

        if author == self.id() {
            self.keep_returned(now, scope, &changed, sink);
        } else {
            sink.keep(message.bytes());
        }
        if lane == Lane::Bulk {
            self.replicas[scope as usize].gossip.repaired_by(via, message.bytes().len(), now.mono);
        }
        self.after_merge(now, scope, &author, &changed, fields.hlc_max, sink);

        let (gossip, mut context) = self.gossip_context(scope, now, sink);
        if lane == Lane::Bulk {
            gossip.on_repaired_records(&mut context, via, message);
        } else {
            gossip.count_frame(&context, message);
            gossip.note_frame(&context, message);
        }

        let signed = Message::Signed(message.bytes().clone());
        if lane == Lane::Delta && message.tag() == Tag::Frame && merged.convicted.is_none() {
            gossip.on_news(&mut context, via, &author);
            gossip.push(&mut context, &signed, Some(via));
        } else if message.tag() == Tag::Conviction {
            gossip.push(&mut context, &signed, Some(via));
        }

        if let Some(incarnation) = merged.convicted {
            self.spread_conviction(now, scope, &changed, sink);
            sink.emit(Event::Convicted(author, incarnation));
            self.convicted(scope, &author, incarnation, sink);
        }
    }

    fn convicted(
        &mut self,
        scope: Scope,
        author: &NodeId,
        incarnation: Incarnation,
        sink: &mut dyn Sink,
    ) {
        self.drop_messages(author, incarnation);
        if *author == self.id() {
            self.own_key_convicted(scope, incarnation, sink);
        } else if self.store(scope).is_convicted(author) {
            self.remove_member(author, Close::Denied, sink);
        }

        // The member record with the proof may be gone.
        if let Some(proof) = self.access.proof_message(author) {
            sink.keep(&proof);
        }
    }

    /// Updates members, clock and rounds after a change of the state.
    pub(super) fn after_merge(
        &mut self,
        now: Now,
        scope: Scope,
        author: &NodeId,
        changed: &[EntryIx],
        hlc: Hlc,
        sink: &mut dyn Sink,
    ) {
        let wall = self.mesh_time(now);
        self.records.writer.observe_stamp(hlc, wall);

        if scope == Scope::Mesh {
            self.after_mesh_merge(now, author, changed, sink);
        }
        self.note_fingerprint(now, scope, author, changed);
        self.apply_erasures(now, scope, changed, sink);

        let (gossip, mut context) = self.gossip_context(scope, now, sink);
        gossip.note_changes(&mut context, changed);
    }

    /// Applies changes of the member record, groups, suspicions and retirements of `author`.
    fn after_mesh_merge(
        &mut self,
        now: Now,
        author: &NodeId,
        changed: &[EntryIx],
        sink: &mut dyn Sink,
    ) {
        let member_changed = self.is_slot_among(author, Slot::MEMBER, changed);
        let retired_changed = self.access.note_retirements(access_context!(self), changed);
        let group_changed =
            Slot::GROUPS.into_iter().any(|slot| self.is_slot_among(author, slot, changed));
        // A floor or a conviction may have removed the member record.
        let access_may_change = self.policy().restricts_authors()
            && (member_changed || self.store(Scope::Mesh).entry_at(author, Slot::MEMBER).is_none());

        // The next timeout applies the lists, so that a flood of them costs one pass.
        let store = self.store(Scope::Mesh);
        if store.has_forgotten_members()
            && changed.iter().any(|entry| store.kind_of(*entry) == Some(Kind::FORGOTTEN))
        {
            self.records.sweep.lists_changed();
            if !self.store(Scope::Mesh).lists_naming(&self.id()).is_empty() {
                for scope in Scope::ALL {
                    self.records.writer.scope_mut(scope).search_soon(now.mono);
                }
            }
        }

        if group_changed && self.may_lead(author) {
            sink.group_announced();
        }
        if self.membership.detector().is_some()
            && self.is_slot_among(author, Slot::SUSPICIONS, changed)
        {
            self.membership.suspicions_changed();
        }

        if member_changed || retired_changed {
            self.retirements_changed(now, author, sink);
        }
        if member_changed {
            self.member_changed(now, author, sink);
            self.membership.refuted(author);
            self.version_announced(now, author, sink);
            self.note_limits(author);
        }
        if access_may_change {
            self.update_access(now, author, sink);
        }
    }

    /// Whether the record in `slot` of `author`, in the scope of the mesh, is one of `entries`.
    fn is_slot_among(&self, author: &NodeId, slot: Slot, entries: &[EntryIx]) -> bool {
        self.store(Scope::Mesh).entry_at(author, slot).is_some_and(|entry| entries.contains(&entry))
    }

    /// Sends the proof of a fork over the tree at once, instead of leaving it to repair.
    fn spread_conviction(
        &mut self,
        now: Now,
        scope: Scope,
        changed: &[EntryIx],
        sink: &mut dyn Sink,
    ) {
        let proofs = self.store(scope).export(changed, 64 * 1024);
        let (gossip, mut context) = self.gossip_context(scope, now, sink);
        for proof in proofs.messages {
            // The disk may not hold the earlier of the two headers.
            context.sink.keep(&proof);
            gossip.push(&mut context, &Message::exported(proof), None);
        }
    }

    pub(super) fn member_changed(&mut self, now: Now, author: &NodeId, sink: &mut dyn Sink) {
        let Some(live) = self.replicas[0].store.record(author, Slot::MEMBER) else { return };
        let Ok(member) = Member::decode(live.record.payload) else { return };

        // The node's own proof is kept too: repair sends it before the node's own records.
        self.access.renew_proof(&self.settings, author, &live.record);
        // Of a denied node, the record only has the name and the rights for what is kept.
        if *author == self.id() || self.store(Scope::Mesh).keeps(author) {
            return;
        }

        if member.left {
            if self.remove_member(author, Close::Leaving, sink) {
                sink.emit(Event::MemberLeft(*author));
            }
            return self.retry_mail(now, author);
        }

        // The links of a retired node stay open until it has learned of its retirement.
        if self.is_retired(author) {
            return;
        }
        self.notice_stop(now, author, sink);
        if self.unlist_if_offline(now, author) {
            return;
        }

        let Some((peer, is_new)) = self.list_member(now, author) else {
            // The member may have moved to a region that its pass does not allow.
            if self.remove_member(author, Close::Denied, sink) {
                sink.emit(Event::MemberLeft(*author));
            }
            return;
        };

        if self.has_link(peer) {
            self.changed_peers.push(peer);
        }
        self.assign_role(now, peer, sink);
        self.region_known(now, peer, sink);
        self.retry_mail(now, author);
        self.mailbox.check_receiver(author);
        if is_new {
            sink.emit(Event::MemberJoined(*author));
            self.membership.check_soon(now.mono);
        }
    }

    /// Enters the author of a member record in the directory. Returns its index, and whether it was
    /// not a member before.
    pub(super) fn list_member(&mut self, now: Now, author: &NodeId) -> Option<(PeerIx, bool)> {
        let live = self.store(Scope::Mesh).record(author, Slot::MEMBER)?;
        let incarnation = live.incarnation;
        let signed_at = live.record.head.hlc.wall();
        let member = Member::decode(live.record.payload).ok()?;
        if member.left {
            return None;
        }

        let known = self.registry.by_id(author).and_then(|ix| self.registry.get(ix));
        let is_new = known.is_none_or(|peer| !peer.is_member());
        // Any member can bring records of invented keys, which must not become members.
        let moved = known.is_some_and(|peer| peer.region != member.region);
        if (is_new || moved) && !self.policy().admits(author, &member, signed_at) {
            return None;
        }

        let Member { name, region, zone, addresses, leads, .. } = member;
        let leads = leads && self.may_lead(author);
        let info = PeerInfo { id: *author, name, addresses, region, zone, leads, incarnation };
        // The directory refuses the node itself.
        let peer = self.registry.register(info, now.mono).ok()?;
        let (presences, mut context) = self.presence_context(now);
        presences.count_member(&mut context, peer, author);
        Some((peer, is_new))
    }

    pub(super) fn on_duplicate(
        &mut self,
        now: Now,
        via: PeerIx,
        lane: Lane,
        message: &Unverified,
        sink: &mut dyn Sink,
    ) {
        self.count_crossing(via, message.tag());
        self.counters.duplicates += 1;
        let fields = &message.header().fields;
        if message.tag() == Tag::Frame {
            self.counters.copies += u64::from(fields.count);
        }

        if let Some(scope) = self.settings.topics_of(fields.scope) {
            if lane == Lane::Bulk && message.tag() == Tag::Frame {
                let (pubsub, mut context) = self.pubsub_context(scope, now, sink);
                pubsub.on_repair_frame(&mut context, via, message.bytes().len());
            }
            return self.on_duplicate_delta(now, via, lane, scope, &fields.author, sink);
        }

        if fields.author == self.id() {
            self.count_recovered(via, lane);
        }
        if let Some(scope) = self.settings.scope_of(fields.scope) {
            self.on_duplicate_delta(now, via, lane, scope, &fields.author, sink);
        }
    }

    pub(super) fn on_duplicate_delta(
        &mut self,
        now: Now,
        via: PeerIx,
        lane: Lane,
        scope: Scope,
        author: &NodeId,
        sink: &mut dyn Sink,
    ) {
        if lane == Lane::Delta {
            let (gossip, mut context) = self.gossip_context(scope, now, sink);
            gossip.on_duplicate(&mut context, via, author);
        }
    }

    /// Charges a message to the sender's rate limit. Returns false if the sender is over it. For
    /// signed messages, [`Node::check`] has already tested the limit.
    pub(super) fn charge(
        &mut self,
        now: Now,
        via: PeerIx,
        input: &Input<'_>,
        lag: Duration,
    ) -> bool {
        // A backlog is read at once, but is paid with the tokens of the time in which it arrived.
        let arrived = Now { mono: now.mono - lag, ..now };
        let len = match input {
            Input::Control(..) if !self.accounts.allows(via, now.mono) => return false,
            Input::Control(_, Message::Call(call)) => {
                self.charge_call(arrived, via, call);
                return true;
            }
            Input::Control(_, message) => approximate_len(message),
            Input::Verified(_, _, message) => self.work_of(message.bytes()),
            Input::Duplicate(_, _, message) => self.work_of(message.bytes()),
            Input::Refused(_, Refused::Rate) => return true,
            _ => 0,
        };

        self.accounts.charge(via, len, self.settings.rate_limit_per_peer, arrived.mono);
        true
    }

    /// Counts a refused message, and lowers the reputation of the sender if the sender is at fault.
    pub(super) fn on_refused(&mut self, now: Now, via: PeerIx, why: Refused, sink: &mut dyn Sink) {
        self.counters.refuse(why);
        sink.emit(Event::Refused(why));

        let (reputations, mut context) = self.reputation_context(now);
        if reputations.on_refused(&mut context, via, why, sink) {
            self.end_link(via, Close::Protocol, sink);
        }
    }

    /// Changes the reputation of a peer by `delta` and returns the new one (0.0-1.0), or `None` if
    /// the peer is gone. The tree avoids peers with a low reputation, and reputations rise again
    /// with time.
    pub fn change_reputation(&mut self, now: Now, peer: PeerIx, delta: f32) -> Option<f32> {
        let (reputations, mut context) = self.reputation_context(now);
        reputations.change(&mut context, peer, delta)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{Chain, RecordHead, sign_frame};
    use crate::identity::{Keypair, MeshId, ScopeId, Signer as _};

    #[test]
    fn a_frame_is_due_early_or_refused_by_its_timestamp_and_an_own_frame_is_always_due() {
        let key = Keypair::from_secret(&[1; 32]);
        let leads = |ahead: u64, me: &NodeId| {
            let mut chain = Chain::start(ScopeId::MESH, Incarnation(1), Default::default());
            let head = RecordHead::new(Slot(16), Kind(99), Hlc::at(WallMs(1_000_000 + ahead)));
            let frame = sign_frame(&mut chain, &[head.encode(b"x")], &MeshId([0; 32]), &key);
            lead(&frame.header().fields, me, WallMs(1_000_000))
        };
        let others = [0, 500, 501, 5_000, 5_001].map(|ahead| leads(ahead, &NodeId([2; 32])));
        assert_eq!(others, [Lead::Due, Lead::Due, Lead::Early, Lead::Early, Lead::Future]);
        assert_eq!(leads(60_000, &key.node_id()), Lead::Due);
    }
}
