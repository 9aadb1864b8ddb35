//! Turns the write of an application into records of the next frame.

use super::frames::{Origin, Request};
use super::slots::{Pool, SlotContext, is_spare};
use super::writer::{ScopeWriter, check_stamp};
use super::{Node, NodeId, Now, Scope};
use crate::crdt::drafting::{Author, plan, plan_clearing, subjects_of};
use crate::crdt::shares::Fold;
use crate::crdt::value::Subject;
use crate::crdt::version::Version;
use crate::crdt::{Clock, Draft, Edit, Key, LiveRecord, Op, ValueKind};
use crate::error::WriteError;
use crate::frame::{Kind, Lineage, Record, RecordHead, Slot, SlotId};
use crate::identity::Seq;
use crate::messages::sink::WriteId;
use crate::messages::{Receipt, Sink};

/// The records that a write becomes.
struct Drafted {
    /// Each with the node's record that it follows.
    drafts: Vec<(Draft, Option<Previous>)>,
    /// The other authors of the key.
    others: Vec<NodeId>,
    /// Whether the write increments a counter of which an earlier start has a share.
    has_earlier_shares: bool,
    /// Whether one of those shares expires.
    do_shares_expire: bool,
}

impl Drafted {
    /// Whether the write deletes a whole value.
    fn clears(&self) -> bool {
        self.drafts.iter().any(|(draft, _)| draft.tombstone && draft.kind.0 > Kind::MIN.0)
    }
}

/// The node's record that a draft follows.
struct Previous {
    slot: SlotId,
    /// The lineage of the draft if it takes that slot.
    lineage: Option<Lineage>,
    /// Whether it would replace the record there. Otherwise it has another subject or start.
    is_replaced: bool,
    /// Whether it is the older of two records in its slot. A forgotten write may have reused its
    /// place, and would be pushed out if both records got a newer rank.
    is_second: bool,
    /// The record without its value, for the case that the draft takes another slot.
    emptied: Option<(RecordHead, Vec<u8>)>,
}

impl Previous {
    fn of(
        writer: &ScopeWriter,
        ctx: SlotContext<'_>,
        slot: SlotId,
        own: &LiveRecord<'_>,
        draft: &Draft,
    ) -> Self {
        let lineage = own.lineage_of_update(ctx.start);
        let is_replaced = ctx.start.is_none_or(|start| {
            let head = head_of(draft, slot).with_lineage(lineage);
            let record = Record { head, agent: "", payload: &draft.payload };
            let version = Version::new((start, Seq(u64::MAX)), &LiveRecord::UNSIGNED, record);
            version.replaces(&own.version())
        });

        let is_second = ctx.start.is_some_and(|start| own.start() != start)
            && writer
                .own_records(ctx, slot)
                .iter()
                .any(|it| it.version().is_newer_than(&own.version()));

        let mut emptied = draft.outgrown.clone();
        if (!is_replaced || is_second) && own.shows(ctx.now.wall) {
            emptied = Some(own.emptied());
        }
        let emptied = emptied.map(|(head, payload)| (own.rewritten(head, ctx.start), payload));
        Previous { slot, lineage, is_replaced, is_second, emptied }
    }
}

fn head_of(draft: &Draft, slot: SlotId) -> RecordHead {
    let Draft { kind, tombstone, shared, hlc, ttl_ds, .. } = *draft;
    RecordHead { tombstone, shared, ttl_ds, ..RecordHead::new(slot.number(), kind, hlc) }
}

impl ScopeWriter {
    fn draft(
        &self,
        ctx: SlotContext<'_>,
        edit: &Edit,
        clock: &mut Clock,
    ) -> Result<Drafted, WriteError> {
        let me = Author { id: ctx.me, start: ctx.start };
        let wall = ctx.now.wall;
        let whole =
            ValueKind::ALL.map(|kind| Subject { kind, key: edit.key().as_bytes(), member: None });
        let (slots, records) = match edit {
            Edit::Lasting(op) | Edit::Expiring(op, _) => {
                self.records_about(ctx, &subjects_of(op).collect::<Vec<_>>())
            }
            Edit::Clear(_) => self.records_about(ctx, &whole),
        };

        let mut planned = Vec::new();
        match edit {
            Edit::Lasting(op) => planned.extend(plan(op, None, me, &records, clock, wall)?),
            Edit::Expiring(op, ttl) => {
                planned.extend(plan(op, Some(*ttl), me, &records, clock, wall)?);
            }
            Edit::Clear(_) => {
                for subject in whole {
                    planned.extend(plan_clearing(subject, me, &records, clock, wall));
                }
            }
        }

        let mut drafts = Vec::with_capacity(planned.len());
        for (draft, own) in planned {
            let at = own.and_then(|own| records.iter().position(|live| live.is(&own)));
            let previous = at.map(|at| Previous::of(self, ctx, slots[at], &records[at], &draft));
            drafts.push((draft, previous));
        }

        let increments = drafts.iter().any(|(draft, _)| draft.kind == Kind::COUNTER_SINCE);
        let mut drafted = Drafted {
            drafts,
            others: Vec::new(),
            has_earlier_shares: false,
            do_shares_expire: false,
        };
        for live in &records {
            if live.author != ctx.me {
                drafted.others.push(live.author);
            } else if increments && live.shows(wall) && live.start() != self.next.chain.incarnation
            {
                drafted.has_earlier_shares = ctx.start.is_some();
                drafted.do_shares_expire |= live.record.head.ttl_ds > 0;
            }
        }
        drafted.others.sort_unstable();
        drafted.others.dedup();
        Ok(drafted)
    }

    /// Chooses the slot and the lineage of a draft. A `limited` agent gets only a share of the
    /// large slots.
    fn place(
        &mut self,
        ctx: SlotContext<'_>,
        draft: &Draft,
        previous: Option<&Previous>,
        limited: Option<&str>,
    ) -> Result<(SlotId, Option<Lineage>), WriteError> {
        let len = draft.payload.len();
        let is_deletion = draft.tombstone || draft.kind == Kind::SET_REMOVE;

        if let Some(previous) = previous
            && draft.replaces.is_some()
            && (is_deletion || !is_spare(previous.slot))
        {
            if previous.is_replaced && !previous.is_second {
                return Ok((previous.slot, previous.lineage));
            }
            if let Some(slot) = self.any_slot(ctx, Pool::for_payload(len).0) {
                return Ok((slot, self.lineage_in(ctx, slot)));
            }

            // A full node overwrites its record, as before protocol version 6.
            if previous.is_replaced {
                return Ok((previous.slot, previous.lineage));
            }
            if self.own_records(ctx, previous.slot).len() == 1 {
                return Ok((previous.slot, None));
            }
        }

        if let Some(agent) = limited {
            self.check_share(ctx, agent, len)?;
        }
        let slot = self.take_slot(ctx, len, is_deletion)?;
        Ok((slot, self.lineage_in(ctx, slot)))
    }

    /// Adds a draft to the next frame. The write that `waits` is acknowledged when it is on disk.
    fn push_draft(
        &mut self,
        ctx: SlotContext<'_>,
        draft: &Draft,
        (slot, lineage): (SlotId, Option<Lineage>),
        (agent, trace): (&str, Option<[u8; 24]>),
        waits: Option<(WriteId, Key)>,
    ) -> Seq {
        // The lineage takes the place of the trace context.
        if trace.is_some() && lineage.is_some() {
            let plain = RecordHead::new(Slot::TRACE, Kind::TRACE, draft.hlc);
            let head = RecordHead { ephemeral: true, trace, ..plain };
            self.push(Slot::TRACE.into(), &head, "", &[], None, ctx.now);
        }

        let head = RecordHead { trace, ..head_of(draft, slot) }.with_lineage(lineage);
        self.push(slot, &head, agent, &draft.payload, waits, ctx.now)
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

    /// Drafts the records of a write, and checks that the mesh accepts them.
    fn draft_checked(
        &mut self,
        now: Now,
        scope: Scope,
        edit: &Edit,
    ) -> Result<Drafted, WriteError> {
        self.may_write()?;
        self.check_clock(now)?;
        self.update_settled(now, scope);

        let lead = self.membership.clock_lead(now);
        let mut clock = self.writer.clock.clone();
        let last = clock.last();
        let (writer, ctx) = self.writer_and_context(now, scope);
        let drafted = writer.draft(ctx, edit, &mut clock)?;
        for (draft, _) in &drafted.drafts {
            check_stamp(draft.hlc, last, ctx.now.wall, lead)?;
        }

        // Version 1 would show an expired counter as zero.
        let is_new = matches!(edit, Edit::Expiring(Op::Incr { .. }, _));
        let clears = drafted.clears();
        if (is_new || clears) && !self.all_read_version_2() {
            return Err(WriteError::Outdated);
        }
        self.writer.clock = clock;

        // Values of this node that are hidden now, and those of gone authors, can be dropped.
        let hides_gone = drafted.others.iter().any(|author| self.is_gone(author));
        if clears || (hides_gone && !drafted.drafts.is_empty()) {
            self.replicas[scope as usize].writer.search_soon(now);
        }
        Ok(drafted)
    }

    pub(super) fn write(
        &mut self,
        now: Now,
        (id, scope, agent): Origin,
        edit: &Edit,
        is_limited: bool,
        sink: &mut dyn Sink,
    ) -> Result<(), WriteError> {
        let mut drafted = self.draft_checked(now, scope, edit)?;
        let has_disk = self.settings.has_disk;
        let mut clock = self.writer.clock.clone();
        let (writer, ctx) = self.writer_and_context(now, scope);

        // A full node continues the share of an earlier start, as before protocol version 6.
        let mut share_slot = None;
        if drafted.has_earlier_shares && matches!(drafted.drafts[..], [(_, None)]) {
            share_slot = writer.any_slot(ctx, Pool::SMALL);
            // Only a single share may be continued. Another one may be part of a forgotten sum.
            if share_slot.is_none() {
                writer.tidy_shares(ctx, edit.key().as_bytes(), Fold::All);
                share_slot = writer.any_slot(ctx, Pool::SMALL);
            }
            if share_slot.is_none() {
                let without_lineage = SlotContext { start: None, ..ctx };
                let continued = writer.draft(without_lineage, edit, &mut clock)?.drafts;
                // That would also replace the other record, if the slot has two.
                if let [(_, Some(previous))] = &continued[..]
                    && writer.own_records(ctx, previous.slot).len() == 1
                {
                    drafted.drafts = continued;
                }
            }
        }

        let key = edit.key();
        let mut seq = None;
        let mut taken = Vec::new();
        for (number, (draft, previous)) in (1..).zip(&drafted.drafts) {
            // An earlier draft may have freed this slot by folding a counter, and taken it.
            let previous = previous.as_ref().filter(|it| !taken.contains(&it.slot));
            let place = match share_slot {
                Some(slot) => (slot, writer.lineage_in(ctx, slot)),
                None => writer.place(ctx, draft, previous, is_limited.then_some(&agent))?,
            };
            if let Some(Previous { slot, emptied: Some((head, payload)), .. }) = previous
                && *slot != place.0
            {
                writer.push(*slot, head, &agent, payload, None, ctx.now);
            }

            if number < drafted.drafts.len() {
                taken.push(place.0);
            }

            let trace = sink.trace_write(id, scope, draft.payload.len());
            let waits = (has_disk && number == drafted.drafts.len()).then(|| (id, key.clone()));
            seq = Some(writer.push_draft(ctx, draft, place, (&agent, trace), waits));
        }

        let expires = drafted.do_shares_expire || matches!(edit, Edit::Expiring(..));
        if drafted.has_earlier_shares && (share_slot.is_some() || expires) {
            let fold = if writer.slots.may_lack_records(ctx) { Fold::Excess } else { Fold::Old };
            writer.tidy_shares(ctx, key.as_bytes(), fold);
        }
        if let Some(slot) = share_slot {
            writer.tidy.note_further_share(slot);
        }

        if !has_disk || seq.is_none() {
            let incarnation = writer.next.chain.incarnation;
            sink.done(id, Ok(Receipt { key: key.clone(), incarnation, seq, hlc: clock.last() }));
        }
        self.writer.clock = clock;
        Ok(())
    }
}
