//! Presence: which members are listed in the directory, and which count for the quorum (ADR 0057).
//!
//! ```text
//!                           listed                  counts
//!   runs, or has crashed    yes, until it fails     yes, until an hour after that
//!   said that it stops      while it has a link     no
//!   frozen                  no                      no
//!   ephemeral               while it has a link,    no
//!                           or its record is new
//!   left, or was retired    no                      no
//! ```

use core::time::Duration;
use std::collections::BTreeMap;

use super::quorum::Rejoin;
use super::{Node, NodeId, Now, Phase, Scope};
use crate::admission::Pass;
use crate::config::Admission;
use crate::frame::Slot;
use crate::identity::PeerIx;
use crate::membership::{Announced, Conduct, Presence, Reliance};
use crate::messages::{Close, Sink};
use crate::partition::{OwnVote, PartitionStatus};
use crate::telemetry::Event;
use crate::time::{Time, WallMs};

/// An ephemeral member is gone when its member record is this old.
pub const EPHEMERAL_SILENCE: Duration = Duration::from_secs(600);
/// How often an ephemeral node writes its member record.
const RENEW_INTERVAL: Duration = Duration::from_secs(180);
/// How often a node checks for lapsed ephemeral members, and dials a member that stopped long ago.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// How often a node dials a member that stopped within [`RECENT_STOP`].
const DIAL_INTERVAL: Duration = Duration::from_secs(1);
const RECENT_STOP: Duration = Duration::from_secs(3_600);

/// The presence of this node, and of the members that have stopped.
#[derive(Default)]
pub(super) struct Presences {
    pub(super) own: Conduct,
    pub(super) reliance: Reliance,
    /// The members that said that they stop, and when. Some may be gone since.
    pub(super) stopped: BTreeMap<NodeId, WallMs>,
    pub(super) rejoin: Rejoin,
    next_sweep: Time,
    next_dial: Time,
}

impl Node {
    /// Sets whether this node announces that it is meant to run all the time. Call this before the
    /// first input.
    pub const fn set_always_on(&mut self, always_on: bool) {
        self.presences.own.always_on = always_on;
    }

    /// Whether `node` says that it is meant to run all the time. An ephemeral member never is.
    #[must_use]
    pub fn is_always_on(&self, node: &NodeId) -> bool {
        self.conduct_of(node).is_some_and(|said| said.always_on) && !self.is_ephemeral(node)
    }

    /// Whether `node` says that it keeps nothing on disk. Before protocol version 7, no peer does.
    #[doc(hidden)]
    #[must_use]
    pub fn is_diskless(&self, node: &NodeId) -> bool {
        if *node == self.id() {
            return !self.settings.has_disk;
        }
        self.conduct_of(node).is_some_and(|said| said.diskless)
    }

    /// Whether the pass of `node` makes it an ephemeral member.
    #[must_use]
    pub fn is_ephemeral(&self, node: &NodeId) -> bool {
        self.pass_of(node).is_some_and(|pass| pass.is_ephemeral())
    }

    /// Whether `node` is running, has stopped or is gone, according to its own record and those of
    /// the inviters. Returns `None` if nothing is known about it.
    #[must_use]
    pub fn presence(&self, node: &NodeId) -> Option<Presence> {
        if self.is_denied(node) || self.is_retired(node) {
            return Some(Presence::Gone);
        }
        if *node == self.id() {
            return Some(match self.phase {
                Phase::Left => Presence::Gone,
                _ if self.presences.own.stopped => Presence::Stopped,
                _ => Presence::Running,
            });
        }
        let is_known = self.registry.is_known(node);
        let Some(live) = self.store(Scope::Mesh).record(node, Slot::MEMBER) else {
            if !is_known && self.is_forgotten_member(node) {
                return Some(Presence::Gone);
            }

            // The nodes of a simulation may be members without records.
            let listed = self.peer(node).and_then(|peer| self.registry.get(peer));
            return listed.is_some_and(|peer| peer.is_member()).then_some(Presence::Running);
        };
        let (member, announced) = Announced::decode_with_member(live.record.payload).ok()?;
        let has_lapsed = !is_known && !self.presences.stopped.contains_key(node);
        let has_ended =
            |pass: Pass| (pass.is_ephemeral() && has_lapsed) || self.is_of_denied(&pass);
        Some(if member.left || self.pass_of(node).is_some_and(has_ended) {
            Presence::Gone
        } else if announced.conduct.stopped
            || (announced.conduct.returning && !is_known)
            || self.is_frozen(node)
        {
            Presence::Stopped
        } else {
            Presence::Running
        })
    }

    /// The members that have shut down cleanly and are not listed, each with the time of its stop.
    pub fn stopped_members(&self) -> impl Iterator<Item = (NodeId, WallMs)> {
        let is_stopped = |node: &NodeId| {
            !self.registry.is_known(node) && self.presence(node) == Some(Presence::Stopped)
        };
        self.presences.stopped.iter().filter(move |(node, _)| is_stopped(node)).map(copied)
    }

    /// Whether this node has stopped before, and refuses writes until the mesh counts it again.
    #[must_use]
    pub const fn is_returning(&self) -> bool {
        self.presences.own.returning
    }

    /// Signs the queued writes, and tells the mesh that this node is stopping until its next start.
    pub fn stop(&mut self, now: Now, sink: &mut impl Sink) {
        self.sign_pending(now, sink);
        if self.phase == Phase::Ready {
            self.presences.own.stopped = true;
            self.announce(now, Scope::Mesh, false, sink);
            self.sign_pending(now, sink);
        }
        self.flush_pacer(sink);
    }

    /// The pass with which `node` was admitted, if the mesh uses passes.
    pub(super) fn pass_of(&self, node: &NodeId) -> Option<Pass> {
        if !matches!(self.settings.admission, Admission::Passes) {
            return None;
        }
        let known = self.admitted.of(core::slice::from_ref(node)).next().map(|known| &known.proof);
        let pass = if *node == self.id() { Some(&self.writer.proof) } else { known };
        Pass::decode(pass?).ok()
    }

    fn conduct_of(&self, node: &NodeId) -> Option<Conduct> {
        if *node == self.id() {
            return Some(self.presences.own);
        }
        self.announced_by(node).map(|announced| announced.conduct)
    }

    /// When `node` signed its member record.
    pub(super) fn announced_at(&self, node: &NodeId) -> Option<WallMs> {
        Some(self.store(Scope::Mesh).record(node, Slot::MEMBER)?.record.head.hlc.wall())
    }

    /// Whether the member record of `node` is at least this old.
    fn is_silent_for(&self, now: Now, node: &NodeId, time: Duration) -> bool {
        let since = |at: WallMs| self.stamping_time(now).0.saturating_sub(at.0);
        self.announced_at(node).is_some_and(|at| u128::from(since(at)) >= time.as_millis())
    }

    /// Whether `node` is an ephemeral member that has been silent for too long.
    #[must_use]
    pub fn has_lapsed(&self, now: Now, node: &NodeId) -> bool {
        let pass = || Pass::decode(&self.member(node)?.proof).ok();
        self.is_silent_for(now, node, EPHEMERAL_SILENCE)
            && pass().is_some_and(|pass| pass.is_ephemeral())
    }

    /// Sets whether a member that was just listed counts for the quorum.
    pub(super) fn count_member(&mut self, peer: PeerIx, node: &NodeId) {
        let has_stopped = self.conduct_of(node).is_some_and(Conduct::is_out);
        let counts = !has_stopped && !self.is_ephemeral(node);
        self.registry.set_counted(peer, counts);
    }

    /// Unlists a member that has no link and has stopped or lapsed. Returns whether it is such a
    /// member.
    pub(super) fn unlist_if_absent(&mut self, now: Now, node: &NodeId) -> bool {
        let live = self.store(Scope::Mesh).record(node, Slot::MEMBER);
        let said = live.and_then(|live| Announced::decode_with_member(live.record.payload).ok());
        let (Some((member, announced)), Some(at)) = (said, self.announced_at(node)) else {
            return false;
        };
        let has_lapsed = self.has_lapsed(now, node);
        let is_out = announced.conduct.is_out() || self.is_frozen(node);
        let has_stopped = is_out && !member.left && !has_lapsed;
        if has_stopped && (self.registry.is_known(node) || self.admits(node, &member, at)) {
            self.presences.stopped.insert(*node, at);
        } else if !has_stopped && self.presences.stopped.remove(node).is_some() {
            // It may count again, and is not reachable for the detector until it is a witness.
            self.membership.check_soon(now.mono);
        }
        let is_linked = self.peer(node).is_some_and(|peer| self.has_link(peer));
        let is_absent = !is_linked && (has_stopped || has_lapsed);
        if is_absent && self.registry.forget(node) {
            self.membership.suspicions_changed();
            self.membership.check_soon(now.mono);
        }
        is_absent
    }

    /// Tells the application if the new member record of `node` says that it stops.
    pub(super) fn notice_stop(&mut self, now: Now, node: &NodeId, sink: &mut dyn Sink) {
        if self.registry.is_known(node) && self.conduct_of(node).is_some_and(|said| said.stopped) {
            sink.emit(Event::MemberStopped(*node));
            self.membership.check_soon(now.mono);
        }
    }

    /// Whether writes are held because the node expects to count for the quorum again shortly, or
    /// is finding out whether it is cut off. If it reports a partition, it refuses them.
    pub(super) fn holds_writes(&self) -> bool {
        (self.is_returning() || self.membership.suspects_partition())
            && self.partition() == PartitionStatus::Healthy
    }

    pub(super) fn presence_timeout(&mut self, now: Now, sink: &mut dyn Sink) {
        self.update_zone_quorum(now.mono);
        if self.phase != Phase::Ready || self.presences.own.stopped {
            return;
        }
        if self.is_returning() && self.try_to_count_again(now, sink) {
            self.presences.own.returning = false;
            self.announce(now, Scope::Mesh, false, sink);
        }
        let vote = if self.is_returning() { OwnVote::Awaited } else { self.own_vote };
        self.membership.set_own_vote(vote);
        let sweeps = now.mono >= self.presences.next_sweep;
        if sweeps {
            self.presences.next_sweep = now.mono + SWEEP_INTERVAL;
            self.sweep(now, sink);
            self.expire_messages(now);
        }
        if now.mono >= self.presences.next_dial && !self.presences.stopped.is_empty() {
            self.presences.next_dial = now.mono + DIAL_INTERVAL;
            self.dial_stopped(now, sweeps, sink);
        }
    }

    /// Renews the member record of an ephemeral node, and takes lapsed members off the list.
    fn sweep(&mut self, now: Now, sink: &mut dyn Sink) {
        if self.own_vote == OwnVote::Never && self.is_silent_for(now, &self.id(), RENEW_INTERVAL) {
            self.announce(now, Scope::Mesh, false, sink);
        }
        if !self.registry.has_uncounted() {
            return;
        }
        let uncounted = self.registry.all().filter(|peer| !self.registry.is_counted(*peer));
        let uncounted = uncounted.filter_map(|peer| self.registry.get(peer)).map(|peer| peer.id);
        for node in uncounted.collect::<Vec<_>>() {
            if self.unlist_if_absent(now, &node) && self.is_ephemeral(&node) {
                self.forget_member(&node, Close::Leaving, sink);
                sink.emit(Event::MemberLeft(node));
            }
        }
    }

    /// Dials a member that has stopped. It dials its peers when it restarts, but may fail to reach
    /// them: they may have moved, or be behind NAT.
    fn dial_stopped(&mut self, now: Now, also_old: bool, sink: &mut dyn Sink) {
        let lately = self.mesh_time(now).0.saturating_sub(RECENT_STOP.as_millis() as u64);
        let is_due = |at: &WallMs| also_old || at.0 >= lately || self.links.is_empty();
        let due = self.presences.stopped.iter().filter(|(_, at)| is_due(at));
        let mut due: Vec<(NodeId, WallMs)> = due.map(copied).collect();
        if due.is_empty() {
            return;
        }
        // Those that stopped last are the most likely to be back.
        due.sort_unstable_by_key(|(node, at)| (core::cmp::Reverse(*at), *node));
        let among = self.rng.below(due.len() as u32) + 1;
        let (node, _) = due[self.rng.below(among) as usize];
        let is_gone = self.presence(&node).is_none_or(|presence| presence == Presence::Gone);
        if is_gone || self.has_lapsed(now, &node) {
            self.presences.stopped.remove(&node);
        } else if !self.registry.is_known(&node) && !self.is_frozen(&node) {
            let (membership, mut context) = self.membership_context(now, sink);
            membership.dial_urgently(&mut context, node);
        }
    }
}

const fn copied((node, at): (&NodeId, &WallMs)) -> (NodeId, WallMs) {
    (*node, *at)
}
