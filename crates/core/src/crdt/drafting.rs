//! Turns a write into a record ([`Draft`]). The new record has a later timestamp than all records
//! of the key that this replica holds, and replaces the author's own record of the key (in a set,
//! of the member). If a value has outgrown its slot, the record gets another one, and the old
//! record loses its value. A write that has to name more authors than fit into one record gets
//! further ones.

use core::time::Duration;
use std::collections::BTreeSet;

use super::clear::{self, Cleared, Share};
use super::hlc::Clock;
use super::op::{MAX_VALUE, Op};
use super::seen::{AuthorTag, Candidates, ENTRY_LEN, MAX_SEEN, Overwritten, Seen};
use super::value::{Body, MAX_OFFSETS, Payload, Subject, ValueKind};
use super::view::{self, LiveRecord};
use crate::error::WriteError;
use crate::frame::{Kind, RecordHead, Slot};
use crate::identity::{Incarnation, NodeId};
use crate::time::{Hlc, WallMs};

/// The most records of one counter that a node has, because other nodes have deleted its shares.
const MAX_OWN_SHARES: usize = 4;
/// See [`Author::listed`].
pub(crate) const LISTED_AUTHORS: usize = MAX_OFFSETS;
const _: () = assert!(2 * LISTED_AUTHORS == MAX_SEEN);

/// A record without a slot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Draft {
    /// The kind.
    pub kind: Kind,
    /// Whether the record deletes the register.
    pub tombstone: bool,
    /// Whether other authors had written the key.
    pub shared: bool,
    /// The payload.
    pub payload: Vec<u8>,
    /// The timestamp.
    pub hlc: Hlc,
    /// The time to live in tenths of a second; 0 means no limit.
    pub ttl_ds: u32,
    /// The slot of the record that it replaces; `None` if it needs a new one.
    pub replaces: Option<Slot>,
    /// The author's earlier record without its value, if its slot is too small for this one.
    pub outgrown: Option<(RecordHead, Vec<u8>)>,
}

/// The node that writes.
#[derive(Clone, Copy)]
pub(crate) struct Author {
    pub(crate) id: NodeId,
    /// Its incarnation, if each start has its own share of a counter.
    pub(crate) start: Option<Incarnation>,
    /// A time that has been reached even if its clock is ahead.
    pub(crate) verified: WallMs,
    /// The most offsets in one record. A list of seen writes is padded to as many entries, and has
    /// at most twice as many.
    pub(crate) listed: usize,
    /// Whether a write may become several records.
    pub(crate) may_split: bool,
}

impl Author {
    /// An author without a node around it, whose clock is right.
    #[cfg(test)]
    pub(super) const fn plain(id: NodeId, verified: WallMs) -> Self {
        Author { id, start: None, verified, listed: LISTED_AUTHORS, may_split: false }
    }
}

/// A draft, and the author's record that it replaces or has outgrown.
pub(crate) type Planned<'a> = (Draft, Option<LiveRecord<'a>>);

/// The record of `op` for an author without a node around it, if the write changes anything.
#[cfg(test)]
pub(crate) fn draft(
    op: &Op,
    me: NodeId,
    live_records: &[LiveRecord<'_>],
    clock: &mut Clock,
    wall: WallMs,
) -> Result<Option<Draft>, WriteError> {
    let mut planned = plan(op, None, Author::plain(me, wall), live_records, clock, wall)?;
    Ok(planned.pop().map(|(draft, _)| draft))
}

/// The subjects whose records `op` depends on.
pub(crate) fn subjects_of(op: &Op) -> impl Iterator<Item = Subject<'_>> {
    let (kinds, member): (&[ValueKind], _) = match op {
        Op::Set { .. } => (&[ValueKind::Lww], None),
        Op::Delete { .. } => (&[ValueKind::Lww, ValueKind::Multi], None),
        Op::Put { .. } => (&[ValueKind::Multi], None),
        Op::Incr { .. } => (&[ValueKind::Counter], None),
        Op::Add { member, .. } | Op::Remove { member, .. } => {
            (&[ValueKind::Set], Some(&member[..]))
        }
        Op::Max { .. } => (&[ValueKind::Max], None),
        Op::Min { .. } => (&[ValueKind::Min], None),
    };
    kinds.iter().map(move |&kind| Subject { kind, key: op.key().as_bytes(), member })
}

/// Creates the records of `op` for the author `me`, each with the author's previous one, or none if
/// the write would change nothing. `live_records` are those of the key in any order; records of
/// other keys are ignored.
///
/// # Errors
/// Returns [`WriteError::TooLarge`] if the value is too long, [`WriteError::TooManyWriters`] if
/// there are more than 64 concurrent writes, and [`WriteError::Overflow`] if the author's own sum
/// of a counter exceeds 64 bits.
pub(crate) fn plan<'a>(
    op: &Op,
    ttl: Option<Duration>,
    me: Author,
    live_records: &[LiveRecord<'a>],
    clock: &mut Clock,
    wall: WallMs,
) -> Result<Vec<Planned<'a>>, WriteError> {
    if let Op::Set { value, .. }
    | Op::Put { value, .. }
    | Op::Add { member: value, .. }
    | Op::Remove { member: value, .. } = op
        && value.len() > MAX_VALUE
    {
        return Err(WriteError::TooLarge { len: value.len(), max: MAX_VALUE });
    }

    let ttl = match op {
        Op::Set { ttl: op_ttl, .. } => ttl.or(*op_ttl),
        _ => ttl,
    };

    for subject in subjects_of(op) {
        let held = KeyRecords::new(subject, me, live_records, wall);
        let mut planned = held.apply(op, ttl.is_some(), clock)?;
        let Some((draft, _)) = planned.first_mut() else { continue };

        if !draft.tombstone && draft.kind != Kind::SET_REMOVE {
            draft.ttl_ds = ttl.map_or(0, tenths);
        }
        return Ok(planned);
    }
    Ok(Vec::new())
}

/// Creates the records that delete the whole value `subject`; none if there is no value.
pub(crate) fn plan_clearing<'a>(
    subject: Subject<'_>,
    me: Author,
    live_records: &[LiveRecord<'a>],
    clock: &mut Clock,
    wall: WallMs,
) -> Vec<Planned<'a>> {
    let held = KeyRecords::new(subject, me, live_records, wall);
    if !held.has_value() {
        return Vec::new();
    }

    let mut planned = match subject.kind.clear_kind() {
        None => vec![held.draft(Body::Lww(b""), clock)],
        Some(kind) => held.clear(kind, clock),
    };
    for (draft, _) in &mut planned {
        draft.tombstone = true;
    }
    planned
}

/// The live records that affect one subject.
struct KeyRecords<'k, 'a> {
    kind: ValueKind,
    key: &'k [u8],
    me: Author,
    wall: WallMs,
    records: Vec<LiveRecord<'a>>,
}

impl<'k, 'a> KeyRecords<'k, 'a> {
    fn new(subject: Subject<'k>, me: Author, candidates: &[LiveRecord<'a>], wall: WallMs) -> Self {
        let mut records = Vec::new();
        for live in candidates {
            if live.subject().is_some_and(|other| subject.is_affected_by(&other)) {
                records.push(*live);
            }
        }
        KeyRecords { kind: subject.kind, key: subject.key, me, wall, records }
    }

    fn has_value(&self) -> bool {
        let records = self.records.iter().copied();
        match self.kind {
            ValueKind::Lww => view::lww(records, self.wall).is_some(),
            ValueKind::Multi => !view::multi(records, self.wall).is_empty(),
            ValueKind::Counter => view::sum_of_shares(&self.records, self.wall).is_some(),
            ValueKind::Set => !view::set(records, self.wall).is_empty(),
            ValueKind::Max => view::max(records, self.wall).is_some(),
            ValueKind::Min => view::min(records, self.wall).is_some(),
        }
    }

    fn apply(
        &self,
        op: &Op,
        expires: bool,
        clock: &mut Clock,
    ) -> Result<Vec<Planned<'a>>, WriteError> {
        let has_effect = match op {
            Op::Set { .. } | Op::Put { .. } | Op::Add { .. } => true,
            Op::Delete { .. } | Op::Remove { .. } => self.has_value(),
            Op::Incr { by, .. } => *by != 0 || expires,
            Op::Max { value, .. } | Op::Min { value, .. } => self.improves(*value, expires),
        };
        if !has_effect {
            return Ok(Vec::new());
        }

        let planned = match op {
            Op::Set { value, .. } => self.draft(Body::Lww(value), clock),
            Op::Delete { .. } if self.kind == ValueKind::Lww => {
                let (draft, own) = self.draft(Body::Lww(b""), clock);
                (Draft { tombstone: true, ..draft }, own)
            }
            Op::Delete { .. } => return self.overwrite(None, None, clock),
            Op::Put { value, .. } => return self.overwrite(None, Some(value), clock),
            Op::Add { member, .. } => return self.overwrite(Some(member), Some(b""), clock),
            Op::Remove { member, .. } => return self.overwrite(Some(member), None, clock),
            Op::Incr { by, .. } => self.increment(*by, clock)?,
            Op::Max { value, .. } => self.draft(Body::Max(*value), clock),
            Op::Min { value, .. } => self.draft(Body::Min(*value), clock),
        };
        Ok(vec![planned])
    }

    /// Overwrites a multi-value register, or a `member` of a set, whose value is empty. Without a
    /// `value`, the write is a deletion.
    fn overwrite(
        &self,
        member: Option<&[u8]>,
        value: Option<&[u8]>,
        clock: &mut Clock,
    ) -> Result<Vec<Planned<'a>>, WriteError> {
        let content = member.map_or(0, |member| 2 + member.len()) + value.map_or(0, <[u8]>::len);
        let lists = self.lists_of_seen(content, value.is_none())?;

        // The first list goes with the value. That record gets the latest stamp, because it is the
        // one that the author's next write replaces.
        let mut planned = Vec::with_capacity(lists.len());
        for (number, list) in lists.iter().enumerate().rev() {
            let seen = Seen::of(list);
            let (value, own) = if number == 0 { (value, self.own()) } else { (None, None) };
            let body = match (member, value) {
                (Some(member), Some(_)) => Body::Add { member, seen },
                (Some(member), None) => Body::Remove { member, seen },
                (None, value) => Body::Multi { seen, value: value.unwrap_or_default() },
            };

            let payload = Payload { key: self.key, body }.encode();
            let (draft, own) = self.place(body.kind(), payload, self.stamp(clock), own);
            planned.push((Draft { tombstone: member.is_none() && value.is_none(), ..draft }, own));
        }

        // The value comes first, so that a full node that refuses it has deleted nothing.
        planned.reverse();
        Ok(planned)
    }

    /// The records of `kind` that delete the whole value.
    fn clear(&self, kind: Kind, clock: &mut Clock) -> Vec<Planned<'a>> {
        let others = self.records.iter().filter(|live| live.author != self.me.id);
        let payloads = clear::payloads(self.key, others.clone().copied(), self.me.listed);
        let shares = others.filter(|live| !live.record.head.tombstone);
        let listed = BTreeSet::from_iter(shares.map(|live| AuthorTag::of(&live.author)));

        // These records hide all own records of the value, so they can reuse their slots. Earlier
        // deletions go first, or repeated deletions of a key would use more and more slots. One
        // that subtracts an erased share has to stay, because its author may return and add to it.
        let mut replaced = Vec::new();
        for live in &self.records {
            let is_repeated = clear::subtracted_authors(live).all(|tag| listed.contains(&tag));
            if live.author == self.me.id && is_repeated {
                replaced.push(*live);
            }
        }
        replaced.sort_by_key(|live| (live.clears(), live.record.head.hlc));

        let hlc = self.stamp(clock);
        payloads.into_iter().map(|payload| self.place(kind, payload, hlc, replaced.pop())).collect()
    }

    /// The author's latest record of the key. There may be an older one without a value
    /// ([`Draft::outgrown`]). Deletions of the whole value are skipped: they must keep their slot,
    /// because a later write does not hide the records that they hide.
    fn own(&self) -> Option<LiveRecord<'a>> {
        let own = self.own_records().filter(|live| !live.clears());
        own.max_by_key(|live| (live.record.head.hlc, live.incarnation, live.seq)).copied()
    }

    /// The record that the author's next one replaces. If only its own clock says that a share or a
    /// candidate has expired, that stays: the other members may still count it.
    fn replaced(&self) -> Option<LiveRecord<'a>> {
        let own = self.own()?;
        let may_still_count = self.kind.accumulates()
            && !own.shows(self.wall)
            && own.shows(self.me.verified)
            && self.own_records().count() < MAX_OWN_SHARES;
        if may_still_count { None } else { Some(own) }
    }

    /// The author's records, without the shares that its earlier starts have left.
    fn own_records(&self) -> impl Iterator<Item = &LiveRecord<'a>> + Clone {
        let start = if self.kind == ValueKind::Counter { self.me.start } else { None };
        self.records.iter().filter(move |live| {
            live.author == self.me.id
                && (live.clears() || start.is_none_or(|start| live.start() == start))
        })
    }

    fn cleared(&self) -> Cleared {
        Cleared::by(self.kind, self.records.iter().copied())
    }

    /// Whether `value` has to replace the author's candidate for a maximum or minimum. An equal
    /// value does so if it changes the expiry.
    fn improves(&self, value: i64, expires: bool) -> bool {
        let Some(own) = self.own() else { return true };
        if !self.cleared().is_visible(&own, self.wall) {
            return true;
        }

        match own.body() {
            Some(Body::Max(old) | Body::Min(old)) if old == value => {
                expires || own.record.head.ttl_ds > 0
            }
            Some(Body::Max(old)) => value > old,
            Some(Body::Min(old)) => value < old,
            _ => true,
        }
    }

    /// Adds `by` to the author's share of a counter.
    fn increment(&self, by: i64, clock: &mut Clock) -> Result<Planned<'a>, WriteError> {
        let own = self.own();
        let cleared = self.cleared();
        let rest = own.and_then(|own| cleared.rest_of(&own, self.wall));

        // A deletion names the shares that it subtracts by their start time. So a share of which
        // anything counts keeps that time and its whole sums: a further deletion may be on its way.
        let continued = if rest.is_some() { own.and_then(|own| Share::of(&own)) } else { None };
        let mut share = continued.unwrap_or_default();
        let sum = if by > 0 { &mut share.up } else { &mut share.down };
        *sum = sum.checked_add(by.unsigned_abs()).ok_or(WriteError::Overflow)?;

        // New sums need a new start time, or readers would subtract from them again.
        let hlc = self.stamp(clock);
        if (cleared.at.is_some() || self.me.start.is_some()) && continued.is_none() {
            share.since = hlc;
        }

        // A share that another node has deleted keeps its slot, in case that node is frozen.
        let own_records = self.own_records();
        let is_retained = rest.is_none()
            && own.is_some_and(|own| own.shows(self.wall))
            && own_records.clone().all(|live| !live.clears())
            && own_records.count() < MAX_OWN_SHARES;
        let replaced = if is_retained { None } else { self.replaced() };

        let (kind, payload) = share.encode(self.key);
        Ok(self.place(kind, payload, hlc, replaced))
    }

    /// The lists of seen writes for a payload with `content` more bytes after the key. There is
    /// one, unless too many authors have to be named. It is as short as necessary for a small slot,
    /// if the record can fit into one.
    fn lists_of_seen(&self, content: usize, deletes: bool) -> Result<Vec<Vec<u8>>, WriteError> {
        let (me, replaced) = (self.me.id, self.own());
        let causal = self.records.iter().filter_map(|live| Some((live, live.causal_write()?)));
        let (records, writes): (Vec<&LiveRecord<'_>>, Vec<_>) = causal.clone().unzip();

        let of_others = causal.clone().filter(|(live, _)| live.author != me);
        let by_others = Overwritten::by(of_others.map(|(_, write)| write));
        let staying =
            causal.filter(|(live, _)| live.author == me && !replaced.is_some_and(|it| it.is(live)));
        let by_own = Overwritten::by_some(&writes, staying.map(|(_, write)| write));

        // A deletion names every value itself, so that it holds whatever becomes of other records.
        let names_all = deletes && self.me.may_split;
        let candidates = Candidates::of(AuthorTag::of(&me), &writes, |at| {
            let is_named = names_all && records[at].shows(self.me.verified);
            !by_own.covers(&writes[at]) && (is_named || !by_others.covers(&writes[at]))
        });

        let longest = 2 * self.me.listed;
        if candidates.needed > longest && !self.me.may_split {
            return Err(WriteError::TooManyWriters { writers: candidates.needed, max: longest });
        }

        // The key and the list each begin with one byte for their length.
        let fixed = 1 + self.key.len() + content + 1;
        let capacity = match Slot(Slot::SMALL.start).max_payload().checked_sub(fixed) {
            Some(free) if candidates.needed <= free / ENTRY_LEN => longest.min(free / ENTRY_LEN),
            _ => longest,
        };
        Ok(candidates.into_lists(capacity, self.me.listed))
    }

    fn stamp(&self, clock: &mut Clock) -> Hlc {
        let above = self.records.iter().map(|live| live.record.head.hlc).max().unwrap_or_default();
        clock.stamp(self.wall, above)
    }

    fn draft(&self, body: Body<'_>, clock: &mut Clock) -> Planned<'a> {
        let payload = Payload { key: self.key, body }.encode();
        self.place(body.kind(), payload, self.stamp(clock), self.replaced())
    }

    /// Creates a draft that takes the slot of `own` if the payload fits into it.
    fn place(
        &self,
        kind: Kind,
        payload: Vec<u8>,
        hlc: Hlc,
        own: Option<LiveRecord<'a>>,
    ) -> Planned<'a> {
        let mut replaces = None;
        let mut outgrown = None;
        if let Some(own) = own {
            let slot = own.record.head.slot;
            if payload.len() <= slot.max_payload() {
                replaces = Some(slot);
            } else {
                outgrown = own.without_value();
            }
        }

        let shared =
            self.records.iter().any(|live| live.author != self.me.id || live.record.head.shared);
        let draft =
            Draft { kind, tombstone: false, shared, payload, hlc, ttl_ds: 0, replaces, outgrown };
        (draft, own)
    }
}

/// Converts a time to live to tenths of a second. The result is not 0, which would mean no limit.
fn tenths(ttl: Duration) -> u32 {
    u32::try_from(ttl.as_millis().div_ceil(100)).unwrap_or(u32::MAX).max(1)
}
