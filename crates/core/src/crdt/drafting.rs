//! Turns a write into a record ([`Draft`]). The new record has a later timestamp than all records
//! of the key that this replica holds, and replaces the author's own record of the key (in a set,
//! of the member). If a value has outgrown its slot, the record gets another one, and the old
//! record loses its value.

use core::time::Duration;

use super::clear::{self, Cleared, Share};
use super::hlc::Clock;
use super::op::{MAX_VALUE, Op};
use super::seen::{AuthorTag, ENTRY_LEN, MAX_SEEN, Seen, join};
use super::value::{Body, Payload, Subject, ValueKind};
use super::view::{self, LiveRecord};
use crate::error::WriteError;
use crate::frame::{Kind, RecordHead, Slot};
use crate::identity::NodeId;
use crate::time::{Hlc, WallMs};

/// The most records of one counter that a node has, because other nodes have deleted its shares.
const MAX_OWN_SHARES: usize = 4;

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

/// A draft, and the author's record that it replaces or has outgrown.
pub(crate) type Planned<'a> = (Draft, Option<LiveRecord<'a>>);

/// Creates the record of `op` for the author `me`. `live_records` are those of the key in any
/// order; records of other keys are ignored. Returns `None` if the write would change
/// nothing.
///
/// # Errors
/// Returns [`WriteError::TooLarge`] if the value is too long, [`WriteError::TooManyWriters`] if
/// there are more than 64 concurrent writes, and [`WriteError::Overflow`] if the author's own sum
/// of a counter exceeds 64 bits.
pub fn draft(
    op: &Op,
    me: NodeId,
    live_records: &[LiveRecord<'_>],
    clock: &mut Clock,
    wall: WallMs,
) -> Result<Option<Draft>, WriteError> {
    Ok(plan(op, None, me, live_records, clock, wall)?.map(|(draft, _)| draft))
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

/// Like [`draft`], but takes a time to live, and also returns the author's previous record.
pub(crate) fn plan<'a>(
    op: &Op,
    ttl: Option<Duration>,
    me: NodeId,
    live_records: &[LiveRecord<'a>],
    clock: &mut Clock,
    wall: WallMs,
) -> Result<Option<Planned<'a>>, WriteError> {
    if let Op::Set { value, .. }
    | Op::Put { value, .. }
    | Op::Add { member: value, .. }
    | Op::Remove { member: value, .. } = op
        && value.len() > MAX_VALUE
    {
        return Err(WriteError::TooLarge { len: value.len(), max: MAX_VALUE });
    }
    let ttl = if let Op::Set { ttl: own, .. } = op { ttl.or(*own) } else { ttl };
    for subject in subjects_of(op) {
        let held = KeyRecords::new(subject, me, live_records, wall);
        if let Some((mut draft, own)) = held.apply(op, ttl.is_some(), clock)? {
            if !draft.tombstone && draft.kind != Kind::SET_REMOVE {
                draft.ttl_ds = ttl.map_or(0, tenths);
            }
            return Ok(Some((draft, own)));
        }
    }
    Ok(None)
}

/// Creates the record that deletes the whole value `subject`; `None` if there is no value.
pub(crate) fn plan_clearing<'a>(
    subject: Subject<'_>,
    me: NodeId,
    live_records: &[LiveRecord<'a>],
    clock: &mut Clock,
    wall: WallMs,
) -> Option<Planned<'a>> {
    let held = KeyRecords::new(subject, me, live_records, wall);
    if !held.has_value() {
        return None;
    }
    let (mut draft, own) = match subject.kind.clear_kind() {
        None => held.draft(Body::Lww(b""), clock),
        Some(kind) => {
            let records = held.records.iter().copied();
            let payload = clear::payload(held.key, records.filter(|live| live.author != me));
            // This record hides all own records of the value, so it can reuse the slot of any.
            // Prefer an earlier deletion, or repeated deletions of a key would use more and more
            // slots.
            let own = held.records.iter().filter(|live| live.author == me);
            let own = own.max_by_key(|live| (live.clears(), live.record.head.hlc)).copied();
            held.place((kind, payload), held.stamp(clock), own)
        }
    };
    draft.tombstone = true;
    Some((draft, own))
}

/// The live records that affect one subject.
struct KeyRecords<'k, 'a> {
    kind: ValueKind,
    key: &'k [u8],
    me: NodeId,
    wall: WallMs,
    records: Vec<LiveRecord<'a>>,
}

impl<'k, 'a> KeyRecords<'k, 'a> {
    fn new(subject: Subject<'k>, me: NodeId, all: &[LiveRecord<'a>], wall: WallMs) -> Self {
        let belongs = |live: &&LiveRecord<'_>| {
            live.subject().is_some_and(|other| subject.is_affected_by(&other))
        };
        let records = all.iter().filter(belongs).copied().collect();
        KeyRecords { kind: subject.kind, key: subject.key, me, wall, records }
    }

    fn has_value(&self) -> bool {
        let (all, now) = (self.records.iter().copied(), self.wall);
        match self.kind {
            ValueKind::Lww => view::lww(all, now).is_some(),
            ValueKind::Multi => !view::multi(all, now).is_empty(),
            ValueKind::Counter => view::sum_of_shares(&self.records, now).is_some(),
            ValueKind::Set => !view::set(all, now).is_empty(),
            ValueKind::Max => view::max(all, now).is_some(),
            ValueKind::Min => view::min(all, now).is_some(),
        }
    }

    fn apply(
        &self,
        op: &Op,
        expires: bool,
        clock: &mut Clock,
    ) -> Result<Option<Planned<'a>>, WriteError> {
        let seen = |content: usize| self.seen(content);
        Ok(Some(match op {
            Op::Delete { .. } | Op::Remove { .. } if !self.has_value() => return Ok(None),
            Op::Incr { by: 0, .. } if !expires => return Ok(None),
            Op::Max { value, .. } | Op::Min { value, .. } if !self.improves(*value, expires) => {
                return Ok(None);
            }
            Op::Set { value, .. } => self.draft(Body::Lww(value), clock),
            Op::Delete { .. } => {
                let (draft, own) = match self.kind {
                    ValueKind::Lww => self.draft(Body::Lww(b""), clock),
                    _ => self.draft(Body::Multi { seen: Seen::of(&seen(0)?), value: b"" }, clock),
                };
                (Draft { tombstone: true, ..draft }, own)
            }
            Op::Put { value, .. } => {
                self.draft(Body::Multi { seen: Seen::of(&seen(value.len())?), value }, clock)
            }
            Op::Incr { by, .. } => self.increment(*by, clock)?,
            Op::Add { member, .. } => {
                self.draft(Body::Add { member, seen: Seen::of(&seen(2 + member.len())?) }, clock)
            }
            Op::Remove { member, .. } => {
                self.draft(Body::Remove { member, seen: Seen::of(&seen(2 + member.len())?) }, clock)
            }
            Op::Max { value, .. } => self.draft(Body::Max(*value), clock),
            Op::Min { value, .. } => self.draft(Body::Min(*value), clock),
        }))
    }

    /// The author's latest record of the key. There may be an older one without a value
    /// ([`Draft::outgrown`]). Deletions of the whole value are skipped: they must keep their slot,
    /// because a later write does not hide the records that they hide.
    fn own(&self) -> Option<LiveRecord<'a>> {
        let own = self.records.iter().filter(|live| live.author == self.me && !live.clears());
        own.max_by_key(|live| (live.record.head.hlc, live.incarnation, live.seq)).copied()
    }

    fn cleared(&self) -> Cleared {
        Cleared::by(self.kind, self.records.iter().copied())
    }

    /// Whether `value` has to replace the author's candidate for a maximum or minimum. An equal
    /// value does so if it changes the expiry.
    fn improves(&self, value: i64, expires: bool) -> bool {
        let Some(own) = self.own().filter(|own| self.cleared().is_visible(own, self.wall)) else {
            return true;
        };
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
        let (own, cleared) = (self.own(), self.cleared());
        let rest = own.and_then(|own| cleared.rest_of(&own, self.wall));
        let mut share = rest.unwrap_or_default();
        let sum = if by > 0 { &mut share.up } else { &mut share.down };
        *sum = sum.checked_add(by.unsigned_abs()).ok_or(WriteError::Overflow)?;
        let hlc = self.stamp(clock);
        let continues = rest.is_some() && rest == own.and_then(|own| Share::of(&own));
        if cleared.at.is_some() && !continues {
            share.since = hlc;
        }
        // A share that another node has deleted keeps its slot, in case that node is frozen.
        let own_records = self.records.iter().filter(|live| live.author == self.me);
        let is_retained = rest.is_none()
            && own.is_some_and(|own| own.shows(self.wall))
            && own_records.clone().all(|live| !live.clears())
            && own_records.count() < MAX_OWN_SHARES;
        Ok(self.place(share.encode(self.key), hlc, own.filter(|_| !is_retained)))
    }

    /// The list of seen writes for a payload with `content` more bytes after the key. It is as
    /// short as necessary for a small slot, if the record can fit into one.
    fn seen(&self, content: usize) -> Result<Vec<u8>, WriteError> {
        let fixed = 1 + self.key.len() + content + 1;
        let writes: Vec<_> = self
            .records
            .iter()
            .filter_map(|live| match live.body()? {
                Body::Multi { seen, .. } | Body::Add { seen, .. } | Body::Remove { seen, .. } => {
                    Some(live.write(seen))
                }
                _ => None,
            })
            .collect();
        let me = AuthorTag::of(&self.me);
        let small = Slot(Slot::SMALL.start).max_payload().checked_sub(fixed);
        small
            .and_then(|bytes| join(me, &writes, bytes / ENTRY_LEN).ok())
            .map_or_else(|| join(me, &writes, MAX_SEEN), Ok)
            .map_err(|writers| WriteError::TooManyWriters { writers, max: MAX_SEEN })
    }

    fn stamp(&self, clock: &mut Clock) -> Hlc {
        let above = self.records.iter().map(|live| live.record.head.hlc).max().unwrap_or_default();
        clock.stamp(self.wall, above)
    }

    fn draft(&self, body: Body<'_>, clock: &mut Clock) -> Planned<'a> {
        let payload = Payload { key: self.key, body }.encode();
        self.place((body.kind(), payload), self.stamp(clock), self.own())
    }

    fn place(
        &self,
        (kind, payload): (Kind, Vec<u8>),
        hlc: Hlc,
        own: Option<LiveRecord<'a>>,
    ) -> Planned<'a> {
        let fits = |slot: &Slot| payload.len() <= slot.max_payload();
        let replaces = own.map(|live| live.record.head.slot).filter(fits);
        let outgrown = own.filter(|_| replaces.is_none()).and_then(|live| live.without_value());
        let of_others = |live: &LiveRecord<'_>| live.author != self.me || live.record.head.shared;
        let shared = self.records.iter().any(of_others);
        let tombstone = false;
        (Draft { kind, tombstone, shared, payload, hlc, ttl_ds: 0, replaces, outgrown }, own)
    }
}

/// Converts a time to live to tenths of a second. The result is not 0, which would mean no limit.
fn tenths(ttl: Duration) -> u32 {
    u32::try_from(ttl.as_millis().div_ceil(100)).unwrap_or(u32::MAX).max(1)
}
