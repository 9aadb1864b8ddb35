//! Inputs to slot allocation: whether all members accept the slots of protocol version 2, and the
//! last time at which all of them were in sync with this node (ADR 0072).

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::slots::{Pool, SEARCH_INTERVAL, SlotContext, SlotUse};
use super::writer::ScopeWriter;
use super::{Node, NodeId, Now, Replica, Scope};
use crate::admission::Pass;
use crate::digest::Root;
use crate::identity::{Incarnation, PeerIx};
use crate::membership::Presence;
use crate::rng::mix;
use crate::time::{Time, WallMs};

/// An upper bound on how long a record waits to be signed, so a root covers all older records.
const MAX_SIGNING_DELAY: Duration = Duration::from_millis(200);
/// An inviter whose clock is further off gets no link.
const MAX_INVITER_SKEW: Duration = Duration::from_secs(3_600);
/// The minimum time between two scans of all members: a base, and an amount per member.
const SCAN_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_micros(100));

/// When each peer last had the same records of a scope as this node.
#[derive(Default)]
pub(super) struct Agreements {
    pub(super) by_peer: BTreeMap<NodeId, Time>,
    next_scan: Time,
}

/// The authors whose member records declare a [`Limit`], one set for each. Most nodes know of none,
/// so the sets are allocated lazily.
#[derive(Default)]
pub(super) struct Limited(Option<Box<[BTreeSet<NodeId>; 2]>>);

#[derive(Clone, Copy)]
enum Limit {
    Outdated,
    SmallRoom,
}

impl Limited {
    fn by(&self, limit: Limit) -> impl Iterator<Item = NodeId> {
        self.0.iter().flat_map(move |sets| &sets[limit as usize]).copied()
    }

    fn note(&mut self, limit: Limit, author: &NodeId, applies: bool) {
        if applies {
            self.0.get_or_insert_default()[limit as usize].insert(*author);
        } else if let Some(sets) = &mut self.0 {
            sets[limit as usize].remove(author);
        }
    }
}

impl Node {
    /// Makes this node refuse the slots that protocol version 2 adds, so that an author costs it at
    /// most 36 MiB in each scope. Other nodes do not start to use those slots while it is a member.
    pub const fn set_small_room(&mut self, is_small: bool) {
        self.presences.own.small_room = is_small;
    }

    /// The other members whose setting of [`Node::set_small_room`] differs from this node's.
    /// Members of protocol version 1 have no such setting.
    #[must_use]
    pub fn members_with_other_room(&self) -> Vec<NodeId> {
        let is_small = self.presences.own.small_room;
        if !is_small {
            return self.lasting_with_small_room().collect();
        }
        let all = self.announced_by_members().filter(|(_, announced)| announced.protocol > 1);
        let large = all
            .filter(|(node, announced)| !announced.conduct.small_room && !self.is_ephemeral(node));
        large.map(|(node, _)| node).collect()
    }

    /// Whether this node refuses the slots of protocol version 2: see [`Node::set_small_room`].
    #[must_use]
    pub const fn has_small_room(&self) -> bool {
        self.presences.own.small_room
    }

    /// Whether the mesh has moved to protocol version 2, and no older member has joined since.
    #[must_use]
    pub fn all_read_version_2(&self) -> bool {
        self.mesh_version() >= 2
            && !self.limited.by(Limit::Outdated).any(|node| self.is_present(&node))
    }

    pub(super) fn is_present(&self, node: &NodeId) -> bool {
        self.presence(node).is_some_and(|presence| presence != Presence::Gone)
    }

    fn lasting_with_small_room(&self) -> impl Iterator<Item = NodeId> {
        self.limited
            .by(Limit::SmallRoom)
            .filter(|node| self.is_present(node) && !self.is_ephemeral(node))
    }

    /// Updates the limits of `author` from its member record.
    pub(super) fn note_limits(&mut self, author: &NodeId) {
        let said = if *author == self.id() { None } else { self.announced_by(author) };
        let is_limited = [
            said.as_ref().is_some_and(|said| said.protocol < 2),
            said.as_ref().is_some_and(|said| said.conduct.small_room),
        ];
        let has_left = self.member(author).is_some_and(|member| member.left);
        for (limit, is_limited) in [Limit::Outdated, Limit::SmallRoom].into_iter().zip(is_limited) {
            self.limited.note(limit, author, is_limited && !has_left);
        }
    }

    pub(super) fn writer_and_context(
        &mut self,
        now: Now,
        scope: Scope,
    ) -> (&mut ScopeWriter, SlotContext<'_>) {
        let verified = self.verified_time(now);
        let (me, now) = (self.id(), Now { wall: self.stamping_time(now), ..now });
        // Once wide slots are in use, they stay in use. A member that refuses them later already
        // lacks records, and must not shrink this node's quota.
        let is_wide = !self.has_small_room()
            && (self.replicas[scope as usize].writer.slots.uses_wide_slots()
                || (self.all_read_version_2() && self.lasting_with_small_room().next().is_none()));
        let retains = self.mesh_version() >= 3;
        let start = self.lineage_start();
        let restart = self.writer.has_past.then(|| mix(self.writer_incarnation().0));
        let tuning = self.tuning;

        let Replica { store, writer, .. } = &mut self.replicas[scope as usize];
        (writer, SlotContext { store, me, now, verified, is_wide, retains, start, restart, tuning })
    }

    /// See [`SlotContext::start`]. Before version 6, replicas would disagree after a rollback.
    pub(super) const fn lineage_start(&self) -> Option<Incarnation> {
        if self.mesh_version() >= 6 { Some(self.writer_incarnation()) } else { None }
    }

    /// How many slots for small, medium and large values this node uses in `scope`. A class that
    /// the mesh does not have yet has no slots.
    pub fn slots_in_use(&mut self, now: Now, scope: Scope) -> [SlotUse; 3] {
        let (writer, ctx) = self.writer_and_context(now, scope);
        let count = |writer: &ScopeWriter| {
            [Pool::SMALL, &[Pool::Medium], Pool::LARGE].map(|pools| writer.slots.in_use(pools, ctx))
        };
        let counted = count(writer);
        // Only a search finds the keys that others have deleted. It is worth its cost when slots
        // are scarce.
        let is_short =
            counted.iter().any(|class| class.slots > 0 && 4 * class.used >= 3 * class.slots);
        let is_due = |last| now.mono.since(last) >= SEARCH_INTERVAL;
        if !is_short || !writer.slots.searched.is_some_and(is_due) {
            return counted;
        }
        writer.search(ctx);
        // An erasure may free the slots of deletions.
        writer.search_soon(now);
        count(writer)
    }

    /// Records when `peer` was last in sync, given the root that it sent.
    pub(super) fn note_agreement(&mut self, now: Now, scope: Scope, peer: PeerIx, root: &Root) {
        let Replica { gossip, writer, .. } = &mut self.replicas[scope as usize];
        if (writer.slots.has_ended_records() || writer.tidy.has_collected())
            && let Some(time) = gossip.last_had(root, now.mono)
            && let Some(peer) = self.registry.get(peer)
        {
            let known = writer.agreements.by_peer.entry(peer.id).or_insert(time);
            *known = time.max(*known);
        }
    }

    pub(super) fn forget_agreements(&mut self, scope: Scope) {
        let by_peer = &mut self.replicas[scope as usize].writer.agreements.by_peer;
        by_peer.retain(|node, _| self.registry.is_known(node));
    }

    /// A time before which the ephemeral member `node` had no records, if this process ran then.
    /// Where such members come and go all day, there is always one that has not agreed yet.
    fn admission_of_ephemeral(&self, now: Now, node: &NodeId) -> Option<Time> {
        let pass = self.policy().pass_of(node).filter(Pass::is_ephemeral)?;
        let before_end = (Pass::LASTS_EPHEMERAL + MAX_INVITER_SKEW).as_millis() as u64;
        let admitted = pass.original().terms().until.0.saturating_sub(before_end);

        let age = Duration::from_millis(self.mesh_time(now).0.checked_sub(admitted)?);
        if self.writer.started_within(age, now.mono) { None } else { Some(now.mono - age) }
    }

    /// Updates [`Slots::settled`](super::slots::Slots): the last time at which every member was in
    /// sync with this node. No member has an earlier write that this node lacks, or lacks an
    /// earlier deletion of this node. Members that have stopped or failed count too.
    pub(super) fn update_settled(&mut self, now: Now, scope: Scope) {
        let ScopeWriter { slots, agreements, .. } = &self.replicas[scope as usize].writer;
        if !slots.has_ended_records() || now.mono < agreements.next_scan {
            return;
        }
        let shares_scope = |node: &NodeId| {
            let region = self.member(node).map(|member| member.region);
            region.is_some_and(|region| scope == Scope::Mesh || region == self.settings.region)
        };
        let (me, mut scanned) = (self.id(), 0);
        let authors = self.store(Scope::Mesh).authors().inspect(|_| scanned += 1);
        let is_member =
            |node: &&NodeId| **node != me && self.is_present(node) && shares_scope(node);
        let agreed = authors.filter(is_member).try_fold(Time::NEVER, |earliest, node| {
            let agreed = agreements.by_peer.get(node).copied();
            Some(earliest.min(agreed.or_else(|| self.admission_of_ephemeral(now, node))?))
        });
        // A node that knows no member may not have met its mesh yet.
        let agreed = agreed.filter(|time| *time < Time::NEVER || self.knows_all_members());
        let age = agreed.map(|time| now.mono.since(time.min(now.mono)) + MAX_SIGNING_DELAY);
        let time = self.verified_time(now);
        let settled = age.map(|age| time.0.saturating_sub(age.as_millis() as u64));
        let writer = &mut self.replicas[scope as usize].writer;
        writer.slots.settled = WallMs(settled.unwrap_or(0));
        writer.agreements.next_scan = now.mono + SCAN_INTERVAL.0 + SCAN_INTERVAL.1 * scanned;
    }
}
