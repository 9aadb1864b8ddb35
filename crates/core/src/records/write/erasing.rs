//! Writes the records with which garbage collection frees those of other authors: erasures, and
//! lists of forgotten members. `gc/` decides what they name.

use std::collections::BTreeSet;

use super::ScopeWriter;
use crate::crdt::LiveRecord;
use crate::crdt::store::erasures::Erasure;
use crate::crdt::store::forgotten::{self, MAX_LISTED, ShortId, listed_in, short_id};
use crate::frame::{Kind, RecordHead, SlotId};
use crate::identity::NodeId;
use crate::records::context::Context;
use crate::records::gc::collector::Verdicts;
use crate::records::gc::erasures::ToErase;
use crate::records::gc::forgetting::Release;
use crate::records::slots::{Pool, SlotUse};
use crate::time::Hlc;

/// The maximum number of erasures that one search writes.
const MAX_ERASURES: usize = 512;

impl ScopeWriter {
    /// Extends this node's erasures, which have to be signed, or writes new ones.
    pub(crate) fn write_erasures(&mut self, ctx: Context<'_>, hlc: Hlc, to_erase: ToErase) {
        let mut has_written = false;
        for ((author, _), ages) in to_erase.groups.into_iter().take(MAX_ERASURES) {
            let Some(&first) = ages.keys().next() else { continue };
            let earlier = own_erasure_near(ctx, &author, first);

            let known = earlier.and_then(|(_, live)| Erasure::read(&live.record));
            let mut erasure = known.unwrap_or_else(|| Erasure::new(author, first));
            for (slot, age) in ages {
                let known = erasure.ages.entry(slot).or_insert(age);
                *known = age.max(*known);
            }

            let (slot, lineage) = if let Some((slot, live)) = earlier {
                (slot, live.lineage_of_update())
            } else if let Ok(slot) = self.take_slot(ctx, Erasure::MAX_LEN, true) {
                (slot, self.lineage_in(ctx, slot))
            } else {
                // Without a slot, the values stay hidden as they are.
                break;
            };
            let head = RecordHead::new(slot.number(), Kind::ERASURE, hlc).with_lineage(lineage);
            self.own.push(slot, &head, "", &erasure.encode(), None, ctx.now);
            has_written = true;
        }

        // Some are left, or hid only what is erased now.
        if has_written {
            self.search_soon(ctx.now.mono);
        }
    }

    /// Writes the deletions that the collector's `verdicts` ask for. Returns the records to erase,
    /// which are none if half of the small slots are in use: the rest is for the node's own keys.
    pub(crate) fn write_replacements(&mut self, ctx: Context<'_>, verdicts: Verdicts) -> ToErase {
        let SlotUse { used, slots } = self.own.slots.in_use(Pool::SMALL, ctx);
        if 2 * used >= slots {
            return ToErase::default();
        }

        let Verdicts { mut to_erase, to_replace } = verdicts;
        for entry in to_replace {
            if let Some((slot, live)) = ctx.store.slot_and_record(entry)
                && let Some((head, payload)) = live.without_value()
                && let Some(own_slot) = self.take_free_slot(ctx, Pool::SMALL)
            {
                self.push_new(ctx, own_slot, RecordHead { trace: None, ..head }, "", &payload);
                to_erase.add(live.author, slot, (live.incarnation, live.seq));
            }
        }
        to_erase
    }

    /// Adds `nodes` to this node's lists of forgotten members, as far as it has spare slots. This
    /// has to be the writer of the mesh's scope, and all its records have to be signed.
    pub(crate) fn list_as_forgotten(
        &mut self,
        ctx: Context<'_>,
        hlc: Hlc,
        nodes: &BTreeSet<NodeId>,
    ) {
        let added = BTreeSet::from_iter(nodes.iter().map(short_id));
        let mut members = Vec::new();
        let mut open_slot = None;

        // A later stamp would make a list apply to a member that has joined again.
        let known = BTreeSet::from_iter(ctx.store.authors().map(short_id));
        for (slot, list) in own_lists(ctx) {
            let mut listed = listed_in(&list.record).to_vec();
            let count = listed.len();
            listed.retain(|member| !added.contains(member));

            let is_open = listed.len() < MAX_LISTED && listed.iter().all(|it| !known.contains(it));
            if is_open && open_slot.is_none() {
                (open_slot, members) = (Some(slot), listed);
            } else if listed.len() < count {
                // Replicas read only one of an author's lists for each member.
                self.write_list(ctx, slot, list.record.head.hlc, &listed);
            }
        }

        members.extend(added);
        for list in members.chunks(MAX_LISTED) {
            let slot = open_slot.take().or_else(|| self.free_or_evict_slot(ctx, Pool::SPARE));
            let Some(slot) = slot else { break };
            self.write_list(ctx, slot, hlc, list);
        }
    }

    fn write_list(&mut self, ctx: Context<'_>, slot: SlotId, hlc: Hlc, members: &[ShortId]) {
        let head = RecordHead::new(slot.number(), Kind::FORGOTTEN, hlc);
        self.push_new(ctx, slot, head, "", &forgotten::encode(self.own.incarnation(), members));
    }

    /// Deletes own erasures, which frees their slots.
    pub(crate) fn release_erasures(&mut self, ctx: Context<'_>, releases: Vec<Release>) {
        for Release { slot, head, payload, .. } in releases {
            self.own.push(slot, &head, "", &payload, None, ctx.now);
        }
    }
}

/// This node's erasure for the group of slots of `author` that contains `slot`, and its own slot.
fn own_erasure_near<'a>(
    ctx: Context<'a>,
    author: &NodeId,
    slot: SlotId,
) -> Option<(SlotId, LiveRecord<'a>)> {
    for entry in ctx.store.erasures_near(author, slot) {
        // The older of two records in a slot is never continued in place (ADR 0152).
        if !ctx.store.is_second(entry)
            && let Some((own_slot, live)) = ctx.store.slot_and_record(entry)
            && live.author == ctx.me
        {
            return Some((own_slot, live));
        }
    }
    None
}

/// This node's lists of forgotten members that are alone in their slots.
fn own_lists(Context { store, me, .. }: Context<'_>) -> Vec<(SlotId, LiveRecord<'_>)> {
    let mut lists = Vec::new();
    for entry in store.entries_by(&me) {
        if store.kind_of(entry) == Some(Kind::FORGOTTEN)
            && let Some((slot, list)) = store.slot_and_record(entry)
            && store.entries_in(&me, slot)[1].is_none()
        {
            lists.push((slot, list));
        }
    }
    lists
}
