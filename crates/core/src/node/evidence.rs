//! Collects the [evidence](crate::records::gc::Evidence) that members have passed on their records,
//! and gives this node's own.

use super::Node;
use crate::crdt::store::EntryIx;
use crate::frame::{Kind, RecordHead, Slot};
use crate::identity::{NodeId, PeerIx, Scope};
use crate::messages::{Digest, Sink};
use crate::records::Settled;
use crate::records::gc::fingerprint;
use crate::time::{Hlc, Now, WallMs};

/// The deletions that a node has freed early, because all its slots were in use.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct EarlyFreeing {
    /// Their number since the start of the node.
    pub count: u64,
    /// The permanent members that have been offline since before one of them, and may bring back an
    /// older value.
    pub offline: Vec<NodeId>,
}

impl Node {
    /// Notes the root that `peer` has sent, if this node has had it.
    pub(super) fn note_root(&mut self, now: Now, scope: Scope, peer: PeerIx, digest: &Digest) {
        let gossip = &self.replicas[scope as usize].gossip;
        let Some(had) = gossip.last_had(&digest.root, self.verified_time(now)) else { return };

        // Only authors are waited for. The nodes of a large simulation are none.
        if let Some(peer) = self.registry.get(peer)
            && self.store(Scope::Mesh).head(&peer.id).is_some()
        {
            // The digest may have waited for long, for example while this machine slept.
            let evidence = &mut self.records.writer.scope_mut(scope).evidence;
            evidence.note_equal_root(peer.id, had.min(digest.wall));
        }
    }

    /// Compares a fingerprint among the `changed` entries of `author`, or notes that there is news.
    pub(super) fn note_fingerprint(
        &mut self,
        now: Now,
        scope: Scope,
        author: &NodeId,
        changed: &[EntryIx],
    ) {
        // A fingerprint has a frame of its own, which also changes the author's head.
        let first = changed.first().and_then(|entry| self.store(scope).kind_of(*entry));
        if first != Some(Kind::FINGERPRINT) || changed.len() > 2 {
            if first.is_some() {
                self.records.writer.scope_mut(scope).gc.note_news();
            }
            return;
        }

        if *author != self.id() && self.needs_evidence() {
            let (mesh, times) = (mesh_context!(self), self.times(now));
            let evidence = &mut self.records.writer.scope_mut(scope).evidence;
            evidence.compare_new_fingerprint(mesh, scope, times, author);
        }
    }

    fn needs_evidence(&self) -> bool {
        Scope::ALL.into_iter().any(|scope| self.records.writer.scope(scope).needs_evidence())
    }

    /// Signs a fingerprint, if one is due. All records of the node have to be signed.
    pub(super) fn sign_fingerprint(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        // In a small and quiet mesh, every member gets this node's root.
        let gossip = &self.replicas[scope as usize].gossip;
        let (_, agreeing) = gossip.count_agreeing(&self.links, now.mono, &self.settings);
        let do_all_agree = agreeing as usize + 1 >= self.registry.members();
        if do_all_agree || self.check_clock(now).is_err() || self.is_refetching() {
            return;
        }

        let writer = &self.records.writer;
        let uptime = now.mono.since(writer.process().started);
        let (mesh, has_news) = (self.mesh_context(), writer.scope(scope).gc.has_news());
        let Some(own) = fingerprint::next_own(mesh, scope, self.times(now), uptime, has_news)
        else {
            return;
        };

        let head = RecordHead::new(Slot::TRACE, Kind::FINGERPRINT, Hlc::default());
        self.place(now, scope, RecordHead { ephemeral: true, ..head }, &own);
        self.sign_pending(now, sink);
        self.records.writer.scope_mut(scope).gc.note_fingerprint_signed();
    }

    /// The hourly work: compares the stored fingerprints, and computes the settled time.
    pub(super) fn review_evidence(&mut self, now: Now, scope: Scope) {
        let (mesh, times) = (mesh_context!(self), self.times(now));
        let writer = self.records.writer.scope_mut(scope);

        writer.evidence.retain(|node| mesh.store(Scope::Mesh).head(node).is_some());
        writer.evidence.compare_fingerprints(mesh, scope, times);
        writer.update_settled(mesh, scope, times);
    }

    /// Computes the settled time again, if it matters and that is due.
    pub(super) fn update_settled(&mut self, now: Now, scope: Scope) {
        let writer = self.records.writer.scope(scope);
        if writer.needs_evidence() && writer.evidence.is_scan_due(now.mono) {
            let (mesh, times) = (mesh_context!(self), self.times(now));
            self.records.writer.scope_mut(scope).update_settled(mesh, scope, times);
        }
    }

    /// Tells the node whether its disk has failed to store some of what [`Sink::keep`] was given.
    /// Until that is repaired, the node keeps its deletions, as it does for an offline member.
    pub fn set_others_unstored(&mut self, are_unstored: bool) {
        for scope in Scope::ALL {
            self.records.writer.scope_mut(scope).set_others_unstored(are_unstored);
        }
    }

    pub(super) fn settled(&self, scope: Scope) -> Settled {
        self.records.writer.scope(scope).slots().settled()
    }

    /// Keeps no evidence that is ahead of a clock that has stepped.
    pub(super) fn lower_evidence(&mut self, now: Now) {
        for scope in Scope::ALL {
            self.records.writer.scope_mut(scope).evidence.lower_to(now.wall);
        }
    }

    /// What this node has freed early.
    #[doc(hidden)]
    #[must_use]
    pub fn early_freeing(&self) -> EarlyFreeing {
        let mut all = EarlyFreeing::default();
        for scope in Scope::ALL {
            let writer = self.records.writer.scope(scope);
            all.count += writer.slots().freed_early().count;

            let until = writer.slots().freed_early_until();
            if until > WallMs(0) {
                all.offline.extend(writer.evidence.offline_since(
                    self.mesh_context(),
                    scope,
                    until,
                ));
            }
        }

        all.offline.sort_unstable();
        all.offline.dedup();
        all
    }
}
