//! A record is one value that an author signed. On the wire it has 24 bytes of fields, 24 bytes of
//! trace context if it is sampled, the name of its agent and a payload; docs/internals/wire.md
//! lists the
//! offsets. A node stores and forwards records of kinds that it does not know.

pub use super::slot::Slot;
use super::slot::SlotId;
use crate::codec::{Reader, Writer};
use crate::config::is_name;
use crate::error::Refused;
use crate::time::Hlc;

/// The type of a record. Unknown kinds are stored and forwarded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Kind(pub u8);

impl Kind {
    /// A member of the mesh, in [`Slot::MEMBER`].
    pub const MEMBER: Kind = Kind(1);
    /// The members that the author suspects to have failed, in [`Slot::SUSPICIONS`].
    pub(crate) const SUSPICIONS: Kind = Kind(2);
    /// A group of leaders, in one of [`Slot::GROUPS`].
    pub(crate) const GROUP: Kind = Kind(3);
    /// An index of agents, in [`Slot::AGENTS`].
    pub(crate) const AGENTS: Kind = Kind(4);
    /// A list of retired members, in [`Slot::RETIRED`]. Each of them also has a list of its own in
    /// a slot for applications.
    pub(crate) const RETIRED: Kind = Kind(5);
    /// Hashes of agent names, in [`Slot::AGENT_NAMES`].
    pub(crate) const AGENT_NAMES: Kind = Kind(6);
    /// A record that only has a trace context, in [`Slot::TRACE`].
    pub(crate) const TRACE: Kind = Kind(7);
    /// A hash over records that the author holds, in [`Slot::TRACE`].
    pub const FINGERPRINT: Kind = Kind(8);
    /// A last-writer-wins register.
    pub const LWW: Kind = Kind(16);
    /// A multi-value register.
    pub const MULTI: Kind = Kind(17);
    /// The increments and decrements of one author of a PN-counter.
    pub const COUNTER: Kind = Kind(18);
    /// A member that was added to an add-wins set.
    pub const SET_ADD: Kind = Kind(19);
    /// A member that was removed from an add-wins set.
    pub const SET_REMOVE: Kind = Kind(20);
    /// The candidate of one author for a maximum.
    pub const MAX: Kind = Kind(21);
    /// The candidate of one author for a minimum.
    pub const MIN: Kind = Kind(22);
    /// A message on a topic, in the log of its author.
    pub(crate) const MESSAGE: Kind = Kind(32);
    /// The deletion of a whole multi-value register.
    pub const CLEAR_MULTI: Kind = Kind(40);
    /// The deletion of a counter.
    pub(crate) const CLEAR_COUNTER: Kind = Kind(41);
    /// The deletion of a whole set.
    pub(crate) const CLEAR_SET: Kind = Kind(42);
    /// The deletion of a maximum.
    pub(crate) const CLEAR_MAX: Kind = Kind(43);
    /// The deletion of a minimum.
    pub(crate) const CLEAR_MIN: Kind = Kind(44);
    /// An author's share of a counter that was started after the counter was deleted.
    pub(crate) const COUNTER_SINCE: Kind = Kind(45);
    /// A list of records of an author that is gone, which replicas drop.
    pub const ERASURE: Kind = Kind(46);
    /// A list of former ephemeral members of which replicas keep nothing.
    pub(crate) const FORGOTTEN: Kind = Kind(47);
}

/// The fields in front of the payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordHead {
    /// The slot in which the record is kept.
    pub slot: Slot,
    /// The type of the record.
    pub kind: Kind,
    /// The record deletes the content of the slot; its payload still holds the key.
    pub tombstone: bool,
    /// When the author wrote the record, others had written the same key. If the record is deleted
    /// or expires, it still hides their values.
    pub shared: bool,
    /// In the slots of the node itself: replicas may drop the record when its author has left. In
    /// those for applications: the record follows the rule for merging by lineage.
    pub ephemeral: bool,
    /// The time of the write, by the hybrid logical clock of the author.
    pub hlc: Hlc,
    /// The time to live in tenths of a second after `hlc`; 0 means no limit.
    pub ttl_ds: u32,
    /// The trace id and span id (W3C trace context) of a sampled record; see
    /// [`RecordHead::trace_context`].
    pub trace: Option<[u8; 24]>,
}

const TOMBSTONE: u8 = 1;
const EPHEMERAL: u8 = 2;
const TRACE: u8 = 4;
const SHARED: u8 = 8;

/// The length of the fields in front of trace context and payload.
pub(crate) const RECORD_HEAD_LEN: usize = 24;

impl RecordHead {
    /// A record of `kind` in `slot` that the node itself writes at `hlc`.
    #[must_use]
    pub const fn new(slot: Slot, kind: Kind, hlc: Hlc) -> Self {
        RecordHead {
            slot,
            kind,
            tombstone: false,
            shared: false,
            ephemeral: false,
            hlc,
            ttl_ds: 0,
            trace: None,
        }
    }

    /// Encodes a record of the node itself.
    #[must_use]
    pub fn encode(&self, payload: &[u8]) -> Vec<u8> {
        self.encode_by("", payload)
    }

    /// Encodes a record of `agent`.
    ///
    /// # Panics
    /// Panics if the payload is longer than 65,535 bytes.
    #[must_use]
    pub fn encode_by(&self, agent: &str, payload: &[u8]) -> Vec<u8> {
        assert!(payload.len() <= usize::from(u16::MAX), "a payload has a 16-bit length");
        let mut w = Writer::with_capacity(RECORD_HEAD_LEN + 24 + agent.len() + payload.len());
        let flags = u8::from(self.tombstone) * TOMBSTONE
            + u8::from(self.ephemeral) * EPHEMERAL
            + u8::from(self.trace.is_some()) * TRACE
            + u8::from(self.shared) * SHARED;
        w.u16(self.slot.0).u8(self.kind.0).u8(flags).u32(agent.len() as u32).u64(self.hlc.0);
        w.u32(self.ttl_ds).u16(payload.len() as u16).u16(0);
        if let Some(trace) = &self.trace {
            w.bytes(trace);
        }
        w.bytes(agent.as_bytes()).bytes(payload);
        w.into_vec()
    }

    /// Encodes a record of `agent` in `slot`, ignoring `self.slot`.
    ///
    /// # Panics
    /// Panics if the payload is longer than 65,535 bytes.
    #[must_use]
    pub fn encode_in(&self, slot: SlotId, agent: &str, payload: &[u8]) -> Vec<u8> {
        let mut bytes = RecordHead { slot: slot.number(), ..*self }.encode_by(agent, payload);
        bytes[SlotId::PART_AT] = slot.part();
        bytes
    }
}

/// A record that was read from bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Record<'a> {
    /// The fields.
    pub head: RecordHead,
    /// The agent that wrote the record; empty if it was the node itself.
    pub agent: &'a str,
    /// The content, whose format depends on the kind.
    pub payload: &'a [u8],
}

impl<'a> Record<'a> {
    /// Reads one record and advances `r` past it.
    ///
    /// # Errors
    /// Returns the reason if the bytes are not a valid record within the limits of its slot.
    pub fn read(r: &mut Reader<'a>) -> Result<Self, Refused> {
        let slot = Slot(r.u16()?);
        let kind = Kind(r.u8()?);
        let flags = r.u8()?;
        let agent_len = r.u32()? as usize;
        let hlc = Hlc(r.u64()?);
        let ttl_ds = r.u32()?;
        let len = usize::from(r.u16()?);
        let part = r.u16()?;
        if flags & !(TOMBSTONE | EPHEMERAL | TRACE | SHARED) != 0 || part >= slot.parts() {
            return Err(Refused::Malformed);
        }
        if slot.0 >= Slot::END {
            return Err(Refused::SlotLimit);
        }
        if len > slot.max_payload() {
            return Err(Refused::Oversize);
        }
        let trace = if flags & TRACE == 0 { None } else { Some(r.array()?) };
        let agent = core::str::from_utf8(r.take(agent_len)?).ok();
        let agent = agent.filter(|name| name.is_empty() || is_name(name));
        let agent = agent.ok_or(Refused::Malformed)?;
        let tombstone = flags & TOMBSTONE != 0;
        let shared = flags & SHARED != 0;
        let ephemeral = flags & EPHEMERAL != 0;
        let head = RecordHead { slot, kind, tombstone, shared, ephemeral, hlc, ttl_ds, trace };
        Ok(Record { head, agent, payload: r.take(len)? })
    }

    /// Reads bytes that [`Record::read`] accepted before.
    #[must_use]
    pub fn stored(bytes: &'a [u8]) -> Option<Self> {
        Record::read(&mut Reader::new(bytes)).ok()
    }

    /// Whether the time to live has ended at `now`.
    #[must_use]
    pub fn expired(&self, now: crate::time::WallMs) -> bool {
        let ttl_ms = u64::from(self.head.ttl_ds) * 100;
        ttl_ms > 0 && self.head.hlc.wall().0.saturating_add(ttl_ms) <= now.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::WallMs;
    use proptest::prelude::*;

    prop_compose! {
        fn any_head()(
            slot in 0..Slot::END, kind: u8, tombstone: bool, shared: bool, ephemeral: bool,
            hlc: u64, ttl_ds: u32,
            trace in proptest::option::of(proptest::array::uniform24(any::<u8>())),
        ) -> RecordHead {
            RecordHead {
                slot: Slot(slot), kind: Kind(kind), tombstone, shared, ephemeral,
                hlc: Hlc(hlc), ttl_ds, trace,
            }
        }
    }

    proptest! {
        #[test]
        fn a_record_is_decoded_as_it_was_encoded(
            head in any_head(),
            agent in "([a-z][a-z.-]{0,63})?",
            payload in proptest::collection::vec(any::<u8>(), 0..1_024),
        ) {
            let bytes = head.encode_by(&agent, &payload);
            let mut r = Reader::new(&bytes);
            let record = Record::read(&mut r).unwrap();
            prop_assert_eq!(record, Record { head, agent: &agent, payload: &payload });
            prop_assert_eq!(r.end(), Ok(()));
        }

        #[test]
        fn each_record_has_one_encoding(
            bytes in proptest::collection::vec(any::<u8>(), 24..80),
        ) {
            let mut bytes = bytes;
            bytes[3] &= 31;
            bytes[4] %= 2;
            bytes[5..8].fill(0);
            bytes[20] %= 40;
            bytes[21] = 0;
            bytes[22] &= 1;
            bytes[23] = 0;
            let mut r = Reader::new(&bytes);
            if let Ok(record) = Record::read(&mut r) {
                let used = bytes.len() - r.remaining();
                let again = record.head.encode_in(SlotId::of(&bytes), record.agent, record.payload);
                prop_assert_eq!(again, &bytes[..used]);
            }
        }
    }

    #[test]
    fn limits_depend_on_the_slot() {
        let read = |slot, len| {
            let bytes = RecordHead::new(Slot(slot), Kind::LWW, Hlc(0)).encode(&vec![0; len]);
            Record::read(&mut Reader::new(&bytes)).map(|r| r.payload.len())
        };
        let classes = [
            (0..16, 16_384),
            (Slot::SMALL, 1_280),
            (Slot::MORE_SMALL, 1_280),
            (Slot::SPARE, 1_280),
            (Slot::MEDIUM, 4_352),
        ];
        for (slots, max_len) in classes {
            for slot in [slots.start, slots.end - 1] {
                assert_eq!(read(slot, max_len), Ok(max_len));
                assert_eq!(read(slot, max_len + 1), Err(Refused::Oversize));
            }
        }
        assert_eq!(read(Slot::LARGE.start, 65_535), Ok(65_535));
        assert_eq!(read(Slot::LARGE.end - 1, 65_535), Ok(65_535));
        assert_eq!(read(Slot::END - 1, 65_535), Ok(65_535));
        assert_eq!(read(Slot::END, 0), Err(Refused::SlotLimit));
        let room = |slot: Slot| usize::from(slot.parts()) * slot.max_payload();
        let mib = |end: u16| (0..end).map(Slot).map(room).sum::<usize>() >> 20;
        assert_eq!([Slot::LARGE.end, Slot::END].map(mib), [36, 380], "what a hostile author costs");
    }

    #[test]
    fn a_record_expires_after_its_time_to_live() {
        let mut head = RecordHead::new(Slot(16), Kind::LWW, Hlc::at(WallMs(1_000)));
        let forever = Record { head, agent: "", payload: b"" };
        assert!(!forever.expired(WallMs(u64::MAX)));
        head.ttl_ds = 5;
        let brief = Record { head, agent: "", payload: b"" };
        assert!(!brief.expired(WallMs(1_499)));
        assert!(brief.expired(WallMs(1_500)));
    }
}
