//! What a node knows about each member: from its record, from its pass, and from the directory.

use core::time::Duration;

use super::{EPHEMERAL_SILENCE, Presences, RENEW_INTERVAL};
use crate::access::Policy;
use crate::admission::Pass;
use crate::frame::Slot;
use crate::identity::{NodeId, PeerIx};
use crate::links::Links;
use crate::membership::{Announced, Conduct, Member, Presence};
use crate::partition::OwnVote;
use crate::peer_registry::PeerRegistry;
use crate::phase::Phase;
use crate::time::WallMs;
use crate::timekeeping::Times;

/// A read-only view of the members.
#[derive(Clone, Copy)]
pub(crate) struct Roster<'a> {
    pub(crate) presences: &'a Presences,
    pub(crate) policy: Policy<'a>,
    pub(crate) registry: &'a PeerRegistry,
    pub(crate) links: &'a Links,
    /// The phase of this node.
    pub(crate) phase: Phase,
}

impl Roster<'_> {
    /// Whether `node` is running, has stopped or is gone; `None` if nothing is known about it.
    pub(crate) fn presence(&self, node: &NodeId) -> Option<Presence> {
        let policy = &self.policy;
        if policy.is_denied(node) || policy.is_retired(node) {
            return Some(Presence::Gone);
        }
        if *node == policy.me {
            return Some(self.own_presence());
        }

        let is_known = self.registry.is_known(node);
        if policy.store.record(node, Slot::MEMBER).is_none() {
            if !is_known && policy.is_forgotten_member(node) {
                return Some(Presence::Gone);
            }

            // The nodes of a simulation may be members without records.
            return self.is_listed(node).then_some(Presence::Running);
        }

        let (member, Announced { conduct, .. }, _) = self.member_record(node)?;
        if member.left {
            return Some(Presence::Gone);
        }
        if let Some(pass) = policy.pass_of(node) {
            let has_lapsed = pass.is_ephemeral() && !self.is_listed_or_stopped(node);
            if has_lapsed || policy.is_of_denied(&pass) {
                return Some(Presence::Gone);
            }
        }
        if conduct.stopped || (conduct.returning && !is_known) || policy.is_frozen(node) {
            return Some(Presence::Stopped);
        }
        Some(Presence::Running)
    }

    fn own_presence(&self) -> Presence {
        if self.phase == Phase::Left {
            Presence::Gone
        } else if self.presences.own.stopped {
            Presence::Stopped
        } else {
            Presence::Running
        }
    }

    /// Whether the directory lists `node` as a member.
    pub(crate) fn is_listed(&self, node: &NodeId) -> bool {
        let peer = self.registry.by_id(node).and_then(|peer| self.registry.get(peer));
        peer.is_some_and(|peer| peer.is_member())
    }

    /// Whether `node` is in the directory, has failed, or has said that it stops.
    pub(crate) fn is_listed_or_stopped(&self, node: &NodeId) -> bool {
        self.registry.is_known(node) || self.presences.stopped.contains_key(node)
    }

    /// The index of `node`, if there is a link with it.
    pub(crate) fn linked_peer(&self, node: &NodeId) -> Option<PeerIx> {
        self.registry.by_id(node).filter(|peer| self.links.get(*peer).is_some())
    }

    /// The members that are listed, and do not count for the quorum.
    pub(crate) fn uncounted_members(&self) -> Vec<NodeId> {
        if !self.registry.has_uncounted() {
            return Vec::new();
        }
        let uncounted = self.registry.all().filter(|peer| !self.registry.is_counted(*peer));
        uncounted.filter_map(|peer| Some(self.registry.get(peer)?.id)).collect()
    }

    /// The members that have shut down cleanly and are not listed, each with the time of its stop.
    pub(crate) fn stopped_members(self) -> impl Iterator<Item = (NodeId, WallMs)> {
        let all = self.presences.stopped.iter().map(|(node, at)| (*node, *at));
        all.filter(move |(node, _)| {
            !self.registry.is_known(node) && self.presence(node) == Some(Presence::Stopped)
        })
    }

    /// Both halves of the member record of `node`, and when it was signed.
    pub(super) fn member_record(&self, node: &NodeId) -> Option<(Member, Announced, WallMs)> {
        let record = self.policy.store.record(node, Slot::MEMBER)?.record;
        let (member, announced) = Announced::decode_with_member(record.payload).ok()?;
        Some((member, announced, record.head.hlc.wall()))
    }

    /// What the member record of `node` says about versions and conduct.
    pub(crate) fn announced_by(&self, node: &NodeId) -> Option<Announced> {
        let (_, announced, _) = self.member_record(node)?;
        Some(self.corrected(node, announced))
    }

    /// The other members and what they announce, also those that have failed.
    pub(crate) fn announced_by_members(self) -> impl Iterator<Item = (NodeId, Announced)> {
        let policy = self.policy;
        policy.store.authors().filter_map(move |author| {
            if *author == policy.me {
                return None;
            }

            let (member, announced, at) = self.member_record(author)?;
            let is_member = !member.left
                && !policy.store.keeps(author)
                && (self.registry.is_known(author)
                    || (!policy.is_ephemeral(author) && policy.admits(author, &member, at)));
            is_member.then(|| (*author, self.corrected(author, announced)))
        })
    }

    /// Only version 3 reads a list of rights. So a limited member that announces an older version
    /// lies, and must not get its unsigned tasks accepted.
    fn corrected(&self, node: &NodeId, mut announced: Announced) -> Announced {
        if announced.protocol < 3 && self.policy.is_limited(node) {
            announced.protocol = 3;
        }
        announced
    }

    /// What `node`, which may be this one, says about its conduct.
    pub(crate) fn conduct_of(&self, node: &NodeId) -> Option<Conduct> {
        if *node == self.policy.me {
            return Some(self.presences.own);
        }
        self.announced_by(node).map(|announced| announced.conduct)
    }

    /// Whether `node` says that it is meant to run all the time. An ephemeral member never is.
    pub(crate) fn is_always_on(&self, node: &NodeId) -> bool {
        self.conduct_of(node).is_some_and(|said| said.always_on) && !self.policy.is_ephemeral(node)
    }

    /// When `node` signed its member record.
    pub(crate) fn announced_at(&self, node: &NodeId) -> Option<WallMs> {
        Some(self.policy.store.record(node, Slot::MEMBER)?.record.head.hlc.wall())
    }

    /// Whether the last frame of `author` deletes all that it wrote before.
    pub(crate) fn has_purged(&self, author: &NodeId) -> bool {
        let last = self.policy.store.head(author).map(|head| &head.fields);
        last.is_some_and(|last| last.seq_lo.0 > 0 && last.floor == (last.incarnation, last.seq_lo))
    }

    /// Whether `node` is an ephemeral member whose record is too old.
    pub(crate) fn has_lapsed(&self, times: Times, node: &NodeId) -> bool {
        if !self.has_record_as_old_as(times, node, EPHEMERAL_SILENCE) {
            return false;
        }
        let Some(member) = self.policy.member(node) else { return false };
        Pass::decode(&member.proof).is_ok_and(|pass| pass.is_ephemeral())
    }

    /// Whether this node is ephemeral, and has to write its member record so as not to lapse.
    pub(crate) fn is_renewal_due(&self, times: Times) -> bool {
        self.presences.own_vote == OwnVote::Never
            && self.has_record_as_old_as(times, &self.policy.me, RENEW_INTERVAL)
    }

    fn has_record_as_old_as(&self, times: Times, node: &NodeId, age: Duration) -> bool {
        let Some(at) = self.announced_at(node) else { return false };
        u128::from(times.stamping.0.saturating_sub(at.0)) >= age.as_millis()
    }
}
