//! Garbage collection for former members, which cannot free their own records (ADR 0156). In each
//! region, one member is the *collector*. Seven days after a member has gone, it erases those of
//! its records that no reader needs. Two collectors at once only write the same erasures twice.
//!
//! A deletion or an expired value may still hide an older write that only an offline member has. So
//! it stays until every permanent member has been online. The collector replaces a long value by a
//! deletion of its own, which hides the same.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::erasing::Hidden;
use super::slots::{Pool, SlotUse, end_of, is_for_values};
use super::tidy::{DROP_BATCH, MIN_DROPPED_BYTES};
use super::{Node, NodeId, Now, Scope};
use crate::admission::CATALOGUE;
use crate::crdt::store::EntryIx;
use crate::crdt::store::erasures::Erasure;
use crate::crdt::value::Subject;
use crate::crdt::view::{is_needed, visible};
use crate::crdt::{LiveRecord, ValueKind};
use crate::frame::{Age, Kind, RecordHead, SlotId};
use crate::membership::Presence;
use crate::messages::Sink;
use crate::partition::PartitionStatus;
use crate::time::{Hlc, WallMs};

/// A member that is online at the start and the end of this time has passed on what it had before.
/// Equal roots show that too, but are rare in a busy or large mesh.
const SYNCED_AFTER: Duration = Duration::from_secs(3_600);
/// About how many records one step reads.
const READS_PER_STEP: usize = 1 << 15;

/// The work of a collector in one scope.
#[derive(Default)]
pub(super) struct Collector {
    /// The former members of this pass, in all regions.
    former: BTreeSet<NodeId>,
    /// Those that this node has yet to look at, and the entries of the current one.
    authors: Vec<NodeId>,
    entries: Vec<EntryIx>,
    /// When the last pass began, in verified time.
    last_pass: Option<Now>,
    members: BTreeMap<NodeId, Seen>,
    /// The earliest [`Seen::synced`] of all other permanent members.
    synced: WallMs,
}

/// What a collector has seen of another permanent member.
#[derive(Clone, Copy, Default)]
struct Seen {
    /// Whether it was online at the last pass.
    was_online: bool,
    /// The member has passed on the records that it had at this time.
    synced: WallMs,
}

impl Collector {
    pub(super) const fn has_work(&self) -> bool {
        !self.authors.is_empty() || !self.entries.is_empty()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Keep,
    Erase,
    /// Erase it after writing a deletion in its place.
    Replace,
}

/// A [`Subject`] that can be sorted.
type SubjectKey<'a> = (ValueKind, &'a [u8], Option<&'a [u8]>);

/// One step of a pass, which decides about some records.
struct Step<'a> {
    node: &'a Node,
    scope: Scope,
    former: &'a BTreeSet<NodeId>,
    synced: WallMs,
    /// Seven days before the verified time. Records are judged as readers saw them then.
    then: WallMs,
    /// The visible records of former members, so that a counter is added up only once.
    visible: BTreeMap<SubjectKey<'a>, BTreeSet<(Hlc, NodeId)>>,
    reads: usize,
}

impl<'a> Step<'a> {
    fn judge(&mut self, entry: EntryIx, live: &LiveRecord<'a>) -> Verdict {
        let store = self.node.store(self.scope);
        let head = &live.record.head;
        let Some(subject) = live.subject() else {
            return if head.tombstone && head.kind == Kind::LWW {
                Verdict::Erase
            } else {
                Verdict::Keep
            };
        };

        // Nobody reads what the member had no right to write, or that it held a copy of a file.
        let is_holder = matches!(subject.key.strip_prefix(CATALOGUE), Some([b'h', ..]));
        let rights = self.node.rights_of(&live.author);
        if is_holder || !store.is_allowed(entry) {
            let is_forbidden =
                rights.is_some_and(|it| it.require_key(&live.author, subject.key).is_err());
            return if is_holder || is_forbidden { Verdict::Erase } else { Verdict::Keep };
        }

        let has_ended = end_of(head, head.hlc.wall()).is_some_and(|end| end <= self.then);
        if !has_ended && (!live.shows(self.then) || self.is_visible(subject, live)) {
            return Verdict::Keep;
        }
        if subject.kind.accumulates() && !live.clears() {
            return Verdict::Erase;
        }

        // The record that hides this one also hides all older ones.
        if subject.kind == ValueKind::Lww && !has_ended {
            return Verdict::Erase;
        }
        if self.hides_a_value(subject, live) {
            return Verdict::Keep;
        }
        if head.hlc.wall() < self.synced {
            return Verdict::Erase;
        }

        let is_long = live.record.payload.len() >= subject.key.len() + MIN_DROPPED_BYTES;
        if subject.kind == ValueKind::Lww && is_long { Verdict::Replace } else { Verdict::Keep }
    }

    /// Whether this node has known for seven days that `author` is gone. Its stamps prove nothing,
    /// and a freeze in that time has to bring back what it hides.
    fn is_long_gone(&self, author: &NodeId) -> bool {
        self.former.contains(author)
            && self.node.gone_since(author).is_some_and(|it| it <= self.then)
    }

    /// Whether no former member hides `live`. A present one erases what it hides itself.
    fn is_visible(&mut self, subject: Subject<'a>, live: &LiveRecord<'_>) -> bool {
        if !self.is_long_gone(&live.author) {
            return true;
        }

        let key = (subject.kind, subject.key, subject.member);
        if !self.visible.contains_key(&key) {
            let store = self.node.store(self.scope);
            let entries = store.entries_about(subject);
            let mut records = Vec::from_iter(entries.filter_map(|entry| store.live_record(entry)));
            self.reads += records.len();
            records.retain(|other| self.is_long_gone(&other.author));
            self.visible.insert(key, visible(subject, &records, self.then));
        }
        self.visible[&key].contains(&(live.record.head.hlc, live.author))
    }

    /// Whether the collector repeats what `eraser` says about a slot of `author`. The eraser may
    /// have had no right to erase a record that is still stored, or on its way.
    fn may_adopt(&self, eraser: &NodeId, author: &NodeId, slot: SlotId, age: Age) -> bool {
        let store = self.node.store(self.scope);
        let Some(head) = store.head(author).map(|head| &head.fields) else { return false };

        // A limited member must not fill the collector's slots. A new key begins with these groups.
        let first_groups = [Pool::FirstSmall, Pool::FirstLarge]
            .map(|pool| Erasure::group_of(SlotId(pool.ids().start)));
        if self.node.is_limited(eraser) && !first_groups.contains(&Erasure::group_of(slot)) {
            return false;
        }

        self.is_long_gone(eraser)
            && self.former.contains(author)
            && head.hlc_max.wall() < self.synced
            && age < (head.incarnation, head.seq_end())
            && store.entry_in(author, slot).is_none()
    }

    fn hides_a_value(&mut self, subject: Subject<'_>, live: &LiveRecord<'_>) -> bool {
        let store = self.node.store(self.scope);
        for entry in store.stored_about(subject) {
            self.reads += 1;
            let Some(other) = store.live_record(entry) else { continue };
            if other.is(live) || !other.shows(self.then) || !store.may_count(entry) {
                continue;
            }

            // A deletion of a counter also subtracts from shares that stay visible.
            let is_hidden = if subject.kind == ValueKind::Counter {
                is_needed(live, &[other], self.then)
            } else {
                let both = visible(subject, &[other, *live], self.then);
                !both.contains(&(other.record.head.hlc, other.author))
            };
            if is_hidden {
                return true;
            }
        }
        false
    }
}

impl Node {
    fn retention_ago(&self, now: Now) -> WallMs {
        WallMs(self.verified_time(now).0.saturating_sub(self.tuning.retention.as_millis() as u64))
    }

    /// Begins the hourly pass over the former members for which this node is the collector.
    pub(super) fn begin_collection(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        let then = self.retention_ago(now);
        let store = self.store(scope);
        let former = store.authors().filter(|author| self.had_gone_at(author, then));
        let former = BTreeSet::from_iter(former.copied());
        if former.is_empty() || !self.may_collect(now) {
            return;
        }

        let mut permanent = BTreeMap::new();
        for node in self.store(Scope::Mesh).authors() {
            if self.is_present(node) && !self.is_ephemeral(node) {
                permanent.extend(self.member(node).map(|member| (*node, member.region)));
            }
        }
        if scope == Scope::Region {
            permanent.retain(|_, region| *region == self.settings.region);
        }

        let synced = self.update_synced(now, scope, &permanent);
        let authors = self.own_share(&former, &permanent);
        if scope == Scope::Mesh {
            self.forget_former(now, &authors, synced, sink);
        }

        let collector = self.replicas[scope as usize].writer.tidy.collector();
        collector.former = former;
        if !collector.has_work() {
            collector.authors = authors;
        }
    }

    fn may_collect(&self, now: Now) -> bool {
        self.mesh_version() >= 6
            && self.all_read_version_2()
            && self.may_write().is_ok()
            && self.check_clock(now).is_ok()
            && !self.is_refetching()
            // This node would lack records of the others.
            && (!self.has_small_room() || self.members_with_other_room().is_empty())
    }

    /// Whether `node` is gone, and has signed nothing since `time`.
    fn had_gone_at(&self, node: &NodeId, time: WallMs) -> bool {
        let mut heads = Scope::ALL.into_iter().filter_map(|scope| self.store(scope).head(node));
        heads.all(|head| head.fields.hlc_max.wall() < time)
            && self.is_gone(node)
            && !self.is_frozen(node)
    }

    fn is_online(&self, node: &NodeId) -> bool {
        let Some(peer) = self.peer(node) else { return *node == self.id() };
        // Without a detector or a quorum, a member that has failed stays listed.
        let is_listed = self.registry.get(peer).is_some_and(|view| view.is_member())
            && self.detector().is_some()
            && self.partition() == PartitionStatus::Healthy
            && !self.links.is_empty();
        self.presence(node) == Some(Presence::Running) && (self.has_link(peer) || is_listed)
    }

    /// Those of the `former` members whose collector is this node. Only a member of their region
    /// sees all their records. Inviters come first, because only they can forget a member.
    fn own_share(
        &self,
        former: &BTreeSet<NodeId>,
        permanent: &BTreeMap<NodeId, String>,
    ) -> Vec<NodeId> {
        let mut candidates = Vec::from_iter(permanent);
        candidates.retain(|(node, _)| {
            self.is_online(node)
                && !self.is_limited(node)
                && self.announced_by(node).is_some_and(|it| it.protocol >= 6)
        });
        candidates.sort_by_cached_key(|(node, _)| {
            let has_small_room = self.announced_by(node).is_some_and(|it| it.conduct.small_room);
            (has_small_room, !self.policy().invites_everywhere(node), !self.is_always_on(node))
        });

        let regions = BTreeSet::from_iter(permanent.values());
        let of_region = candidates.iter().find(|(_, region)| **region == self.settings.region);
        let mut share = Vec::new();
        for node in former {
            let Some(member) = self.member(node) else { continue };
            let collector = if member.region == self.settings.region {
                of_region
            } else if regions.contains(&member.region) {
                None
            } else {
                candidates.first()
            };
            if collector.is_some_and(|(collector, _)| **collector == self.id()) {
                share.push(*node);
            }
        }
        share
    }

    /// Updates and returns [`Collector::synced`].
    fn update_synced(
        &mut self,
        now: Now,
        scope: Scope,
        permanent: &BTreeMap<NodeId, String>,
    ) -> WallMs {
        let now = Now { wall: self.verified_time(now), ..now };
        let collector = self.replicas[scope as usize].writer.tidy.collector();
        let before = core::mem::take(&mut collector.members);
        let last_pass = collector.last_pass.replace(now);

        let mut members = BTreeMap::new();
        for node in permanent.keys().filter(|node| **node != self.id()) {
            let mut seen = before.get(node).copied().unwrap_or_default();
            let is_online = self.is_online(node);
            if let Some(last) = last_pass {
                let has_stayed =
                    seen.was_online && is_online && now.mono.since(last.mono) >= SYNCED_AFTER;
                let agreed = self.replicas[scope as usize].writer.agreements.by_peer.get(node);
                if has_stayed || agreed.is_some_and(|at| *at >= last.mono) {
                    seen.synced = last.wall;
                }
            }
            seen.was_online = is_online;
            members.insert(*node, seen);
        }

        let collector = self.replicas[scope as usize].writer.tidy.collector();
        collector.synced = members.values().map(|seen| seen.synced).min().unwrap_or(now.wall);
        collector.members = members;
        collector.synced
    }

    /// What the erasure of a former member names, and none of this node does. The collector has to
    /// take that over before the member can be forgotten.
    pub(super) fn not_yet_adopted(&self, scope: Scope, erasure: &Erasure) -> BTreeMap<SlotId, Age> {
        let store = self.store(scope);
        let Some(&first) = erasure.ages.keys().next() else { return BTreeMap::new() };
        if self.is_forgotten_member(&erasure.author) {
            return BTreeMap::new();
        }

        let mut ages = erasure.ages.clone();
        for entry in store.erasures_near(&erasure.author, first) {
            if let Some(live) = store.live_record(entry)
                && live.author == self.id()
                && let Some(own) = Erasure::read(&live.record)
            {
                ages.retain(|slot, age| own.ages.get(slot) < Some(&*age));
            }
        }
        ages
    }

    /// Decides about the next records of a pass, and erases those that nobody needs.
    pub(super) fn continue_collection(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        let tidy = &mut self.replicas[scope as usize].writer.tidy;
        if !tidy.has_collected() || !tidy.collector().has_work() {
            return;
        }
        let mut collector = core::mem::take(tidy.collector());
        let (mut erased, replaced) = self.judge_next(now, scope, &mut collector);
        *self.replicas[scope as usize].writer.tidy.collector() = collector;
        if (erased.is_empty() && replaced.is_empty()) || !self.may_collect(now) {
            return;
        }

        self.update_settled(now, scope);
        let (writer, ctx) = self.writer_and_context(now, scope);
        // The other half is for the node's own keys.
        let SlotUse { used, slots } = writer.slots.in_use(Pool::SMALL, ctx);
        if 2 * used >= slots {
            return;
        }

        for entry in replaced {
            if let Some((slot, live)) = ctx.store.slot_and_record(entry)
                && let Some((head, payload)) = live.without_value()
                && let Some(own_slot) = writer.free_slot(ctx, Pool::SMALL)
            {
                writer.push_new(ctx, own_slot, RecordHead { trace: None, ..head }, "", &payload);
                add(&mut erased, live.author, slot, (live.incarnation, live.seq));
            }
        }
        self.write_erasures(now, scope, erased, sink);
    }

    /// Returns the records to erase, and those to replace first.
    fn judge_next(
        &self,
        now: Now,
        scope: Scope,
        collector: &mut Collector,
    ) -> (Hidden, Vec<EntryIx>) {
        let Collector { former, authors, entries, synced, .. } = collector;
        let store = self.store(scope);
        let then = self.retention_ago(now);
        let mut step = Step {
            node: self,
            scope,
            former,
            synced: *synced,
            then,
            visible: BTreeMap::new(),
            reads: 0,
        };

        let mut erased = Hidden::new();
        let mut replaced = Vec::new();
        while step.reads < READS_PER_STEP && erased.len() + 2 * replaced.len() < DROP_BATCH.0 - 1 {
            // Judging a record takes about as long as reading so many.
            step.reads += 8;
            let Some(entry) = entries.pop() else {
                let Some(author) = authors.pop() else { break };
                *entries = store.entries_by(&author);
                continue;
            };

            // The entry may hold another record by now. An erasure also voids older ones there.
            let Some((slot, live)) = store.slot_and_record(entry) else { continue };
            let is_above_another = store
                .records_in(&live.author, slot)
                .any(|other| (other.incarnation, other.seq) < (live.incarnation, live.seq));
            if !former.contains(&live.author) || !is_for_values(slot) || is_above_another {
                continue;
            }

            if let Some(erasure) = Erasure::read(&live.record) {
                for (slot, age) in self.not_yet_adopted(scope, &erasure) {
                    if step.may_adopt(&live.author, &erasure.author, slot, age) {
                        add(&mut erased, erasure.author, slot, age);
                    }
                }
                continue;
            }

            match step.judge(entry, &live) {
                Verdict::Keep => {}
                Verdict::Erase => add(&mut erased, live.author, slot, (live.incarnation, live.seq)),
                Verdict::Replace => replaced.push(entry),
            }
        }
        (erased, replaced)
    }
}

fn add(erased: &mut Hidden, author: NodeId, slot: SlotId, age: Age) {
    erased.entry((author, Erasure::group_of(slot))).or_default().insert(slot, age);
}
