//! Turns the write of an application into records of the next frame.

use super::frames::{Origin, Request};
use super::slots::{SlotContext, is_spare};
use super::writer::{ScopeWriter, check_stamp};
use super::{Node, NodeId, Now, Scope};
use crate::crdt::drafting::{plan, plan_clearing, subjects_of};
use crate::crdt::value::Subject;
use crate::crdt::{Clock, Draft, Edit, LiveRecord, Op, ValueKind};
use crate::error::WriteError;
use crate::frame::{Kind, RecordHead, SlotId};
use crate::messages::sink::WriteId;
use crate::messages::{Receipt, Sink};

/// The records that a write becomes.
struct Drafted {
    /// Each with the slot of this node's record that it replaces or has outgrown.
    drafts: Vec<(Draft, Option<SlotId>)>,
    /// The other authors of the key.
    others: Vec<NodeId>,
}

impl ScopeWriter {
    fn draft(
        &self,
        ctx: SlotContext<'_>,
        edit: &Edit,
        clock: &mut Clock,
    ) -> Result<Drafted, WriteError> {
        let (me, wall) = (ctx.me, ctx.now.wall);
        let whole = |kind| Subject { kind, key: edit.key().as_bytes(), member: None };
        let (slots, records) = match edit {
            Edit::Lasting(op) | Edit::Expiring(op, _) => {
                self.records_about(ctx, &subjects_of(op).collect::<Vec<_>>())
            }
            Edit::Clear(_) => self.records_about(ctx, &ValueKind::ALL.map(whole)),
        };
        let planned: Vec<_> = match edit {
            Edit::Lasting(op) => plan(op, None, me, &records, clock, wall)?.into_iter().collect(),
            Edit::Expiring(op, ttl) => {
                plan(op, Some(*ttl), me, &records, clock, wall)?.into_iter().collect()
            }
            Edit::Clear(_) => {
                let clear = |kind| plan_clearing(whole(kind), me, &records, clock, wall);
                ValueKind::ALL.into_iter().filter_map(clear).collect()
            }
        };
        let slot_of =
            |own: LiveRecord<'_>| Some(slots[records.iter().position(|live| live.is(&own))?]);
        let drafts = planned.into_iter().map(|(draft, own)| (draft, own.and_then(slot_of)));
        let mut others: Vec<_> = records.iter().map(|live| live.author).collect();
        others.retain(|author| *author != me);
        others.sort_unstable();
        others.dedup();
        Ok(Drafted { drafts: drafts.collect(), others })
    }
}

impl Node {
    /// Like [`Input::Write`](crate::messages::Input::Write), but also takes the writes that
    /// protocol version 2 adds.
    pub fn edit(
        &mut self,
        now: Now,
        id: WriteId,
        scope: Scope,
        agent: &str,
        edit: Edit,
        sink: &mut impl Sink,
    ) {
        self.request_paced(now, (id, scope, agent.into()), Request::Write(edit, false), sink);
    }

    /// Like [`Node::edit`], but limits the agent to a share of the slots for large values.
    pub fn edit_within_share(
        &mut self,
        now: Now,
        id: WriteId,
        scope: Scope,
        agent: &str,
        edit: Edit,
        sink: &mut impl Sink,
    ) {
        self.request_paced(now, (id, scope, agent.into()), Request::Write(edit, true), sink);
    }

    fn request_paced(&mut self, now: Now, by: Origin, request: Request, sink: &mut dyn Sink) {
        self.paced(now, sink, |node, sink| {
            node.on_request(now, by, request, sink);
            node.follow_leaders(now, sink);
        });
    }

    pub(super) fn write(
        &mut self,
        now: Now,
        (id, scope, agent): Origin,
        edit: &Edit,
        is_limited: bool,
        sink: &mut dyn Sink,
    ) -> Result<(), WriteError> {
        self.may_write()?;
        self.check_clock(now)?;
        self.update_settled(now, scope);
        let (lead, has_disk) = (self.membership.clock_lead(now), self.settings.has_disk);
        let mut clock = self.writer.clock.clone();
        let last = clock.last();
        let (writer, ctx) = self.writer_and_context(now, scope);
        let Drafted { drafts, others } = writer.draft(ctx, edit, &mut clock)?;
        drafts
            .iter()
            .try_for_each(|(draft, _)| check_stamp(draft.hlc, last, ctx.now.wall, lead))?;
        // Version 1 would show an expired counter as zero.
        let is_new = matches!(edit, Edit::Expiring(Op::Incr { .. }, _));
        let clears = drafts.iter().any(|(draft, _)| draft.tombstone && draft.kind.0 > Kind::MIN.0);
        if (is_new || clears) && !self.all_read_version_2() {
            return Err(WriteError::Outdated);
        }
        // Values of this node that are hidden now, and those of gone authors, can be dropped.
        let needs_cleanup =
            !drafts.is_empty() && (clears || others.iter().any(|author| self.is_gone(author)));
        let (mut seq, hlc) = (None, clock.last());
        self.writer.clock = clock;
        let (writer, ctx) = self.writer_and_context(now, scope);
        let (key, count) = (edit.key().clone(), drafts.len());
        for (number, (draft, own)) in (1..).zip(drafts) {
            let Draft { kind, tombstone, shared, payload, hlc, ttl_ds, replaces, outgrown } = draft;
            let is_deletion = tombstone || kind == Kind::SET_REMOVE;
            let slot =
                match own.filter(|own| replaces.is_some() && (is_deletion || !is_spare(*own))) {
                    Some(slot) => slot,
                    None => {
                        if is_limited {
                            writer.check_share(ctx, &agent, payload.len())?;
                        }
                        writer.take_slot(ctx, payload.len(), is_deletion)?
                    }
                };
            if let Some((own, (head, payload))) = own.zip(outgrown) {
                writer.push(own, &head, &agent, &payload, None, ctx.now);
            }
            let trace = sink.trace_write(id, scope, payload.len());
            let plain = RecordHead::new(slot.number(), kind, hlc);
            let head = RecordHead { tombstone, shared, ttl_ds, trace, ..plain };
            let waits = (has_disk && number == count).then(|| (id, key.clone()));
            seq = Some(writer.push(slot, &head, &agent, &payload, waits, ctx.now));
        }
        if needs_cleanup {
            writer.search_soon(now);
        }
        if !has_disk || seq.is_none() {
            let incarnation = writer.next.chain.incarnation;
            sink.done(id, Ok(Receipt { key, incarnation, seq, hlc }));
        }
        Ok(())
    }
}
