//! The payloads of application records. Each value has exactly one encoding. A record with an
//! invalid payload is stored and forwarded like any other, and no view shows it.
//!
//! ```text
//!  all         u8 key length (1-255), key, then by kind:
//!  LWW         value (the rest)
//!  MULTI       seen, value (the rest)
//!  COUNTER     u64 sum of increments, u64 sum of decrements
//!  SET_ADD     u16 member length, member, seen
//!  SET_REMOVE  u16 member length, member, seen
//!  MAX, MIN    i64
//!  COUNTER_SINCE  as COUNTER, then u64 the timestamp at which these sums began
//!  CLEAR_COUNTER  at most 32 times: [u8; 8] author tag, u64 since, u64 up, u64 down
//!  other CLEAR_   nothing
//!
//!  seen        u8 count (at most 64), then by ascending tag: [u8; 8] author tag, u64 stamp
//! ```
//!
//! Integers are little-endian. To delete a register, LWW or MULTI has an empty value and the record
//! is marked as a tombstone.

use super::seen::Seen;
use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::frame::Kind;

/// The longest key in bytes.
pub(crate) const MAX_KEY: usize = 255;

/// The type of a value. One key can have an independent value of each type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ValueKind {
    /// A last-writer-wins register.
    Lww,
    /// A multi-value register.
    Multi,
    /// A PN-counter.
    Counter,
    /// An add-wins set.
    Set,
    /// The greatest candidate of all authors.
    Max,
    /// The smallest candidate of all authors.
    Min,
}

impl ValueKind {
    /// All kinds.
    pub const ALL: [ValueKind; 6] = [
        ValueKind::Lww,
        ValueKind::Multi,
        ValueKind::Counter,
        ValueKind::Set,
        ValueKind::Max,
        ValueKind::Min,
    ];

    /// The kind of value to which records of `kind` belong; `None` if no application writes them.
    #[must_use]
    pub const fn of(kind: Kind) -> Option<ValueKind> {
        match kind {
            Kind::LWW => Some(ValueKind::Lww),
            Kind::MULTI | Kind::CLEAR_MULTI => Some(ValueKind::Multi),
            Kind::COUNTER | Kind::COUNTER_SINCE | Kind::CLEAR_COUNTER => Some(ValueKind::Counter),
            Kind::SET_ADD | Kind::SET_REMOVE | Kind::CLEAR_SET => Some(ValueKind::Set),
            Kind::MAX | Kind::CLEAR_MAX => Some(ValueKind::Max),
            Kind::MIN | Kind::CLEAR_MIN => Some(ValueKind::Min),
            _ => None,
        }
    }

    /// The kind of the record that deletes a whole value of this type. The tombstone of a
    /// last-writer-wins register does that already.
    pub(super) const fn clear_kind(self) -> Option<Kind> {
        match self {
            ValueKind::Lww => None,
            ValueKind::Multi => Some(Kind::CLEAR_MULTI),
            ValueKind::Counter => Some(Kind::CLEAR_COUNTER),
            ValueKind::Set => Some(Kind::CLEAR_SET),
            ValueKind::Max => Some(Kind::CLEAR_MAX),
            ValueKind::Min => Some(Kind::CLEAR_MIN),
        }
    }
}

/// A decoded payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Payload<'a> {
    /// The key, 1-255 bytes.
    pub key: &'a [u8],
    /// The value.
    pub body: Body<'a>,
}

/// The value in a payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Body<'a> {
    /// The value of a last-writer-wins register.
    Lww(&'a [u8]),
    /// A value of a multi-value register.
    Multi {
        /// The writes that its author had seen.
        seen: Seen<'a>,
        /// The value.
        value: &'a [u8],
    },
    /// The sums of one author of a counter.
    Counter {
        /// The sum of increments.
        up: u64,
        /// The sum of decrements.
        down: u64,
    },
    /// Adds a member to a set.
    Add {
        /// The member.
        member: &'a [u8],
        /// The writes of this member that its author had seen.
        seen: Seen<'a>,
    },
    /// Removes a member from a set.
    Remove {
        /// The member.
        member: &'a [u8],
        /// The writes of this member that its author had seen.
        seen: Seen<'a>,
    },
    /// A candidate for a maximum.
    Max(i64),
    /// A candidate for a minimum.
    Min(i64),
}

impl Body<'_> {
    /// The kind of the record.
    #[must_use]
    pub const fn kind(&self) -> Kind {
        match self {
            Body::Lww(_) => Kind::LWW,
            Body::Multi { .. } => Kind::MULTI,
            Body::Counter { .. } => Kind::COUNTER,
            Body::Add { .. } => Kind::SET_ADD,
            Body::Remove { .. } => Kind::SET_REMOVE,
            Body::Max(_) => Kind::MAX,
            Body::Min(_) => Kind::MIN,
        }
    }

    pub(super) const fn len(&self) -> usize {
        match self {
            Body::Lww(value) => value.len(),
            Body::Multi { seen, value } => seen.wire_len() + value.len(),
            Body::Counter { .. } => 16,
            Body::Add { member, seen } | Body::Remove { member, seen } => {
                2 + member.len() + seen.wire_len()
            }
            Body::Max(_) | Body::Min(_) => 8,
        }
    }
}

impl<'a> Payload<'a> {
    /// Decodes the payload of a record of `kind`.
    ///
    /// # Errors
    /// Returns the reason if the payload is not valid, or no value has records of `kind`.
    pub fn decode(kind: Kind, payload: &'a [u8]) -> Result<Self, Refused> {
        let mut r = Reader::new(payload);
        let key_len = usize::from(r.u8()?);
        if key_len == 0 {
            return Err(Refused::Malformed);
        }
        let key = r.take(key_len)?;

        let body = match kind {
            Kind::LWW => Body::Lww(r.rest()),
            Kind::MULTI => Body::Multi { seen: Seen::read(&mut r)?, value: r.rest() },
            Kind::COUNTER => Body::Counter { up: r.u64()?, down: r.u64()? },
            Kind::SET_ADD => Body::Add { member: read_member(&mut r)?, seen: Seen::read(&mut r)? },
            Kind::SET_REMOVE => {
                Body::Remove { member: read_member(&mut r)?, seen: Seen::read(&mut r)? }
            }
            Kind::MAX => Body::Max(r.i64()?),
            Kind::MIN => Body::Min(r.i64()?),
            _ => return Err(Refused::Malformed),
        };

        r.end()?;
        Ok(Payload { key, body })
    }

    /// Encodes the payload.
    ///
    /// # Panics
    /// Panics unless the key has 1-255 bytes and a member at most 65,535.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        assert!((1..=MAX_KEY).contains(&self.key.len()), "a key has 1 to 255 bytes");

        let mut w = Writer::with_capacity(1 + self.key.len() + self.body.len());
        w.u8(self.key.len() as u8).bytes(self.key);
        match self.body {
            Body::Lww(value) => {
                w.bytes(value);
            }
            Body::Multi { seen, value } => {
                seen.write(&mut w);
                w.bytes(value);
            }
            Body::Counter { up, down } => {
                w.u64(up).u64(down);
            }
            Body::Add { member, seen } | Body::Remove { member, seen } => {
                assert!(member.len() <= usize::from(u16::MAX), "a member has a 16-bit length");
                w.u16(member.len() as u16).bytes(member);
                seen.write(&mut w);
            }
            Body::Max(value) | Body::Min(value) => {
                w.i64(value);
            }
        }
        w.into_vec()
    }
}

fn read_member<'a>(r: &mut Reader<'a>) -> Result<&'a [u8], Refused> {
    let len = usize::from(r.u16()?);
    r.take(len)
}

/// The kind of value and the key to which a record belongs; `None` if no view shows it.
#[must_use]
pub fn key_of(kind: Kind, payload: &[u8]) -> Option<(ValueKind, &[u8])> {
    Subject::of(kind, payload).map(|subject| (subject.kind, subject.key))
}

/// The encoded length of an offset: a share that the deletion of a counter subtracts.
pub(super) const OFFSET_LEN: usize = 32;
/// The maximum number of offsets, chosen so that the deletion fits a small slot with any key.
pub(super) const MAX_OFFSETS: usize = 32;

/// Decodes a payload that has a [`Body`], which includes the sums of [`Kind::COUNTER_SINCE`].
pub(super) fn body_of(kind: Kind, payload: &[u8]) -> Option<Payload<'_>> {
    if kind == Kind::COUNTER_SINCE {
        let (sums, _since) = payload.split_last_chunk::<8>()?;
        return Payload::decode(Kind::COUNTER, sums).ok();
    }
    Payload::decode(kind, payload).ok()
}

/// The key and the rest of the payload of a record that deletes a whole value.
pub(super) fn clearing_of(kind: Kind, payload: &[u8]) -> Option<(&[u8], &[u8])> {
    if ValueKind::of(kind)?.clear_kind() != Some(kind) {
        return None;
    }

    let (key_len, rest) = payload.split_first()?;
    let (key, offsets) = rest.split_at_checked(usize::from(*key_len))?;

    let max_len = if kind == Kind::CLEAR_COUNTER { MAX_OFFSETS * OFFSET_LEN } else { 0 };
    if key.is_empty() || offsets.len() > max_len || !offsets.len().is_multiple_of(OFFSET_LEN) {
        return None;
    }
    Some((key, offsets))
}

/// What a record applies to: a typed key, and possibly one member of a set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Subject<'a> {
    pub(crate) kind: ValueKind,
    pub(crate) key: &'a [u8],
    /// `None` if the record applies to the whole value.
    pub(crate) member: Option<&'a [u8]>,
}

impl<'a> Subject<'a> {
    pub(crate) fn of(kind: Kind, payload: &'a [u8]) -> Option<Self> {
        let value_kind = ValueKind::of(kind)?;
        let (key, member) = match body_of(kind, payload) {
            Some(Payload { key, body: Body::Add { member, .. } | Body::Remove { member, .. } }) => {
                (key, Some(member))
            }
            Some(Payload { key, .. }) => (key, None),
            None => (clearing_of(kind, payload)?.0, None),
        };
        Some(Subject { kind: value_kind, key, member })
    }

    /// Whether a record with the subject `other` can affect this subject.
    pub(crate) fn is_affected_by(&self, other: &Subject<'_>) -> bool {
        if self.kind != other.kind || self.key != other.key {
            return false;
        }
        self.member.is_none() || other.member.is_none() || self.member == other.member
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_payload_is_decoded_as_it_was_encoded(
            key in vec(any::<u8>(), 1..=MAX_KEY),
            text in vec(any::<u8>(), 0..300),
            seen in btree_map(any::<[u8; 8]>(), any::<u64>(), 0..=64),
            up: u64,
            down: u64,
            extreme: i64,
        ) {
            let mut w = Writer::default();
            seen.iter().for_each(|(tag, hlc)| { w.bytes(tag).u64(*hlc); });
            let entries = w.into_vec();
            let seen = Seen::of(&entries);
            let bodies = [
                Body::Lww(&text), Body::Multi { seen, value: &text }, Body::Counter { up, down },
                Body::Add { member: &text, seen }, Body::Remove { member: &text, seen },
                Body::Max(extreme), Body::Min(extreme),
            ];
            for body in bodies {
                let payload = Payload { key: &key, body };
                let bytes = payload.encode();
                prop_assert_eq!(Payload::decode(body.kind(), &bytes), Ok(payload));
                let value_kind = ValueKind::of(body.kind()).unwrap();
                prop_assert_eq!(key_of(body.kind(), &bytes), Some((value_kind, &key[..])));
            }
        }

        #[test]
        fn each_payload_has_one_encoding(
            kind in 14u8..25,
            key_len in 0u8..4,
            bytes in vec(prop_oneof![Just(0u8), Just(1u8), any::<u8>()], 0..60),
        ) {
            let mut bytes = bytes;
            if let Some(first) = bytes.first_mut() {
                *first = key_len;
            }
            if let Ok(payload) = Payload::decode(Kind(kind), &bytes) {
                prop_assert_eq!(payload.body.kind(), Kind(kind));
                prop_assert_eq!(payload.encode(), bytes);
            }
        }

        #[test]
        fn a_shorter_or_longer_payload_of_fixed_length_is_refused(cut in 0usize..20) {
            let whole = Payload { key: b"k", body: Body::Counter { up: 1, down: 2 } }.encode();
            let mut other = whole.clone();
            other.resize(cut, 0);
            prop_assert_eq!(Payload::decode(Kind::COUNTER, &other).is_ok(), cut == whole.len());
        }
    }

    #[test]
    fn all_kinds_of_values_are_listed() {
        let value_kinds: Vec<ValueKind> =
            (0..=255).filter_map(|kind| ValueKind::of(Kind(kind))).collect();
        assert!(value_kinds.iter().all(|value_kind| ValueKind::ALL.contains(value_kind)));
        assert!(ValueKind::ALL.iter().all(|value_kind| value_kinds.contains(value_kind)));
    }

    #[test]
    fn other_records_have_no_key() {
        assert_eq!(key_of(Kind(200), b"\x01k"), None);
        assert_eq!(key_of(Kind::MEMBER, b"\x01k"), None);
        assert_eq!(key_of(Kind::LWW, b""), None);
        assert_eq!(key_of(Kind::LWW, b"\0value"), None);
        assert_eq!(key_of(Kind::LWW, b"\x05key"), None);
        assert_eq!(key_of(Kind::LWW, b"\x03key"), Some((ValueKind::Lww, &b"key"[..])));
    }
}
