//! Folds the node's shares of a counter. Each start has a share of its own, and so takes a slot.

use super::Gc;
use crate::crdt::ValueKind;
use crate::crdt::shares::{self, Fold, Owner, Rewrite};
use crate::crdt::value::Subject;
use crate::frame::{RecordHead, SlotId};
use crate::records::context::Context;
use crate::records::own::OwnRecords;

/// Folds the node's shares of the counter `key`, and lets them expire together.
pub(crate) fn fold_shares(own: &mut OwnRecords, ctx: Context<'_>, key: &[u8], fold: Fold) {
    let subject = Subject { kind: ValueKind::Counter, key, member: None };
    let (slots, records) = own.records_about(ctx, &[subject]);

    let is_alone_in_slot = |position: usize| own.records_in(ctx, slots[position]).len() == 1;
    let owner = Owner { id: ctx.me, start: ctx.start, is_alone_in_slot: &is_alone_in_slot };

    let mut rewritten = Vec::new();
    for rewrite in shares::plan_rewrites(key, &records, &owner, fold, ctx.now.wall) {
        let Rewrite { position, head, payload } = rewrite;
        let agent = records[position].record.agent.to_owned();
        rewritten.push((slots[position], RecordHead { shared: false, ..head }, agent, payload));
    }

    for (slot, head, agent, payload) in rewritten {
        own.push(slot, &head, &agent, &payload, None, ctx.now);
    }
}

impl Gc {
    /// Notes that the share in `slot` is not the node's only one of its counter.
    pub(crate) fn note_further_share(&mut self, slot: SlotId) {
        self.queues().shares.insert(slot);
    }

    /// Folds all shares of one counter, to free slots. Returns false if no counter is left.
    pub(crate) fn fold_next_counter(&mut self, own: &mut OwnRecords, ctx: Context<'_>) -> bool {
        let Some(slot) = self.queues().shares.pop_first() else { return false };

        if let Some(share) = own.record_in(ctx, slot)
            && let Some(Subject { kind: ValueKind::Counter, key, .. }) = share.subject()
        {
            let key = key.to_vec();
            fold_shares(own, ctx, &key, Fold::All);
        }
        true
    }
}
