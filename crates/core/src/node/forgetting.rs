//! Forgets ephemeral members that have left nothing visible (ADR 0156). An inviter puts them on a
//! [list](crate::crdt::store::forgotten), and replicas then drop and refuse their member records,
//! passes and departures. A list only applies to a member whose pass had expired when it was
//! written, so it cannot remove one that runs.

use std::collections::BTreeSet;

use super::erasing::OnErased;
use super::slots::Pool;
use super::{Node, NodeId, Now, Scope};
use crate::access::proof_in;
use crate::admission::{Denial, Pass};
use crate::crdt::store::erasures::Erasure;
use crate::crdt::store::forgotten::{self, MAX_LISTED, ShortId, listed_in, short_id};
use crate::frame::{Kind, RecordHead, Slot, SlotId, Verified};
use crate::identity::Incarnation;
use crate::messages::Sink;
use crate::time::{Hlc, WallMs};

/// The most members that a node forgets, and erasures that it releases, in one hourly pass. The
/// rest waits for the next one.
const MAX_PER_PASS: usize = 4_096;

impl Node {
    /// When an ephemeral pass expires. A shorter retention, as in `make explore`, moves that too.
    fn end_of_ephemeral(&self, pass: &Pass) -> Option<WallMs> {
        let early = Pass::LASTS_EPHEMERAL.saturating_sub(self.tuning.retention).as_millis() as u64;
        pass.is_ephemeral().then(|| WallMs(pass.terms().until.0.saturating_sub(early)))
    }

    /// The author of a list that applies to `node`, which has this `pass`.
    fn forgetter(&self, node: &NodeId, pass: Option<&Pass>) -> Option<NodeId> {
        let end = self.end_of_ephemeral(pass?)?;
        if *node == self.id() {
            return None;
        }

        // Two ephemeral members could list each other, and the result would depend on the order.
        let mut lists = self.store(Scope::Mesh).lists_naming(node);
        lists.retain(|list| list.record.head.hlc.wall() > end && !self.is_ephemeral(&list.author));
        lists.first().map(|list| list.author)
    }

    /// The author of a list because of which `message` is not merged.
    pub(super) fn forgetter_of_message(&self, message: &Verified) -> Option<NodeId> {
        let author = &message.header().fields.author;
        if self.store(Scope::Mesh).lists_naming(author).is_empty() {
            return None;
        }

        // The pass that this node knows may have been renewed since.
        let member = message.leaves().iter().rfind(|it| message.slot(it) == Slot::MEMBER.into());
        if let Some(proof) = member.and_then(|leaf| proof_in(author, &message.record(leaf)?))
            && self.forgetter(author, Pass::decode(&proof.proof).ok().as_ref()).is_none()
            && proof.is_valid(&self.settings)
        {
            return None;
        }
        self.forgetter(author, self.policy().pass_of(author).as_ref())
    }

    pub(super) fn is_forgotten_departure(&self, denial: &Denial) -> bool {
        self.forgetter(&denial.node, denial.own_pass()).is_some()
    }

    /// Whether an inviter has listed `node` as a former member, and its records are dropped. An
    /// inviter could also admit any key, so that says as much as the pass did.
    #[must_use]
    pub fn is_forgotten_member(&self, node: &NodeId) -> bool {
        self.policy().is_forgotten_member(node)
    }

    /// Drops all that this replica has of the members that the lists name.
    pub(super) fn drop_forgotten(&mut self, now: Now, on: OnErased<'_>) {
        let mesh = self.store(Scope::Mesh);
        let authors = self.replicas.iter().flat_map(|replica| replica.store.authors().copied());
        let known = authors.chain(mesh.denied_nodes());
        let named = BTreeSet::from_iter(known.filter(|node| !mesh.lists_naming(node).is_empty()));

        for node in named {
            let denial = self.store(Scope::Mesh).denial_of(&node);
            if denial.is_some_and(|denial| self.is_forgotten_departure(&denial)) {
                self.replicas[Scope::Mesh as usize].store.remove_denial(&node, &mut |_, _| ());
            }
            let Some(cause) = self.forgetter(&node, self.policy().pass_of(&node).as_ref()) else {
                continue;
            };

            // The member record comes first, because it admits the others if they are restored.
            if let Some(member) = self.store(Scope::Mesh).entry_at(&node, Slot::MEMBER) {
                self.archive_entry(now, Scope::Mesh, member, cause);
            }
            for scope in Scope::ALL {
                for entry in self.store(scope).entries_by(&node) {
                    if self.store(scope).kind_of(entry) >= Some(Kind::LWW) {
                        self.archive_entry(now, scope, entry, cause);
                    }
                }
                let store = &mut self.replicas[scope as usize].store;
                store.drop_up_to(&node, Incarnation(u64::MAX), &mut |kind, key| {
                    on(scope, kind, key);
                });
            }

            self.presences.remove_stopped(&node);
            self.note_limits(&node);
            if self.peer(&node).is_none_or(|peer| !self.has_link(peer)) {
                self.registry.forget(&node);
            }
        }
    }

    /// Lists those of the `former` members of which nothing is needed. Every permanent member has
    /// passed on what it had at the time `synced`.
    pub(super) fn forget_former(
        &mut self,
        now: Now,
        former: &[NodeId],
        synced: WallMs,
        sink: &mut dyn Sink,
    ) {
        // A member of an older release would keep them, and have another root.
        let all_read_lists = self.announced_by_members().all(|(_, it)| it.protocol >= 6);
        if self.mesh_version() < 6
            || !all_read_lists
            || !self.policy().invites_everywhere(&self.id())
        {
            return;
        }

        // The members of another region may hold values that this node does not see.
        let present = self.store(Scope::Mesh).authors().filter(|node| self.is_present(node));
        let mut unseen =
            BTreeSet::from_iter(present.filter_map(|it| Some(self.member(it)?.region)));
        unseen.remove(&self.settings.region);

        let unneeded = former.iter().filter(|node| {
            let end = self.policy().pass_of(node).and_then(|pass| self.end_of_ephemeral(&pass));
            end.is_some_and(|end| end < synced)
                && self.member(node).is_some_and(|member| !unseen.contains(&member.region))
                && self.has_left_nothing(node)
        });
        let unneeded = unneeded.take(MAX_PER_PASS).copied().collect();
        self.list_as_forgotten(now, unneeded, sink);
    }

    fn has_left_nothing(&self, node: &NodeId) -> bool {
        // Its member record explains why its tasks have no signature.
        if self.announced_by(node).is_none_or(|announced| announced.was_below_version_3()) {
            return false;
        }

        for scope in Scope::ALL {
            let store = self.store(scope);
            for entry in store.entries_by(node) {
                let Some(live) = store.live_record(entry) else { continue };
                let is_needed = match Erasure::read(&live.record) {
                    Some(erasure) => !self.not_yet_adopted(scope, &erasure).is_empty(),
                    None => {
                        live.record.head.slot.0 >= Slot::FIRST_SPARE.start
                            && live.record.head.kind != Kind::ERASURE
                    }
                };
                if is_needed {
                    return false;
                }
            }
        }
        true
    }

    fn has_listed(&self, node: &NodeId) -> bool {
        self.store(Scope::Mesh).lists_naming(node).iter().any(|list| list.author == self.id())
    }

    /// Adds `nodes` to this node's lists, as far as it has spare slots.
    fn list_as_forgotten(&mut self, now: Now, mut nodes: BTreeSet<NodeId>, sink: &mut dyn Sink) {
        nodes.retain(|node| !self.has_listed(node));
        if nodes.is_empty() {
            return;
        }

        let (mut open_slot, members) = self.open_list().unzip();
        let mut members = members.unwrap_or_default();
        members.extend(nodes.iter().map(short_id));

        let start = self.writer_incarnation();
        let hlc = self.writer.clock.stamp(self.mesh_time(now), Hlc::default());
        let (writer, ctx) = self.writer_and_context(now, Scope::Mesh);
        for list in members.chunks(MAX_LISTED) {
            let Some(slot) = open_slot.take().or_else(|| writer.free_slot(ctx, Pool::SPARE)) else {
                break;
            };
            let head = RecordHead::new(slot.number(), Kind::FORGOTTEN, hlc);
            writer.push_new(ctx, slot, head, "", &forgotten::encode(start, list));
        }
        self.sign_pending(now, sink);
    }

    /// A list of this node that is not full, and is alone in its slot.
    fn open_list(&self) -> Option<(SlotId, Vec<ShortId>)> {
        let (store, me) = (self.store(Scope::Mesh), self.id());
        for entry in store.entries_by(&me) {
            if store.kind_of(entry) == Some(Kind::FORGOTTEN)
                && let Some((slot, list)) = store.slot_and_record(entry)
                && listed_in(&list.record).len() < MAX_LISTED
                && store.entries_in(&me, slot)[1].is_none()
            {
                return Some((slot, listed_in(&list.record).to_vec()));
            }
        }
        None
    }

    /// Frees the slots of this node's erasures of forgotten members. It lists those itself first,
    /// so that what it has deleted stays so if the inviter is denied.
    pub(super) fn release_erasures(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        let may_list = self.own_rights().is_all() && !self.is_ephemeral(&self.id());
        if !may_list
            || !self.store(Scope::Mesh).has_forgotten_members()
            || self.check_clock(now).is_err()
        {
            return;
        }

        let store = self.store(scope);
        let mut released = Vec::new();
        for entry in store.entries_by(&self.id()) {
            if store.kind_of(entry) == Some(Kind::ERASURE)
                && let Some((slot, own)) = store.slot_and_record(entry)
                && let Some(mut erasure) = Erasure::read(&own.record)
                && self.is_forgotten_member(&erasure.author)
                && released.len() < MAX_PER_PASS
            {
                erasure.ages.clear();
                let head = RecordHead { tombstone: true, ..own.record.head };
                released.push((slot, own.rewritten(head, self.lineage_start()), erasure));
            }
        }

        self.list_as_forgotten(now, released.iter().map(|(.., it)| it.author).collect(), sink);
        released.retain(|(.., erasure)| self.has_listed(&erasure.author));

        let (writer, ctx) = self.writer_and_context(now, scope);
        for (slot, head, erasure) in released {
            writer.push(slot, &head, "", &erasure.encode(), None, ctx.now);
        }
    }
}
