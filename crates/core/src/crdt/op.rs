//! The writes of applications: [`Op`], and [`Edit`] for those that expire or delete a whole value.

use core::fmt;
use core::time::Duration;
use std::borrow::Borrow;

use bytes::Bytes;

pub use super::drafting::Draft;
use super::value::MAX_KEY;
use crate::error::WriteError;

/// A key of 1-255 bytes, usually UTF-8 with `/` between its parts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Bytes);

impl Key {
    /// Creates a key.
    ///
    /// # Errors
    /// Returns [`WriteError::KeyLength`] unless it has 1-255 bytes.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, WriteError> {
        let bytes = bytes.into();
        let len = bytes.len();
        if !(1..=MAX_KEY).contains(&len) {
            return Err(WriteError::KeyLength { len, max: MAX_KEY });
        }
        Ok(Key(bytes))
    }

    /// The bytes of the key.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl TryFrom<&str> for Key {
    type Error = WriteError;
    fn try_from(text: &str) -> Result<Self, WriteError> {
        Key::new(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl TryFrom<String> for Key {
    type Error = WriteError;
    fn try_from(text: String) -> Result<Self, WriteError> {
        Key::new(text)
    }
}

impl TryFrom<&[u8]> for Key {
    type Error = WriteError;
    fn try_from(bytes: &[u8]) -> Result<Self, WriteError> {
        Key::new(Bytes::copy_from_slice(bytes))
    }
}

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({:?})", String::from_utf8_lossy(&self.0))
    }
}

/// A write of an application.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    /// Sets a last-writer-wins register.
    Set {
        /// The register.
        key: Key,
        /// The new value.
        value: Bytes,
        /// The time after which readers ignore the value; `None` if it never expires. It is rounded
        /// up to 100 ms, and at most 13 years.
        ttl: Option<Duration>,
    },
    /// Deletes the last-writer-wins register `key`; if it has no value, deletes the multi-value
    /// register.
    Delete {
        /// The register.
        key: Key,
    },
    /// Sets a multi-value register, which replaces all values that this replica holds.
    Put {
        /// The register.
        key: Key,
        /// The new value.
        value: Bytes,
    },
    /// Adds to a counter.
    Incr {
        /// The counter.
        key: Key,
        /// The amount, which may be negative.
        by: i64,
    },
    /// Adds a member to a set. A record is written even if the set has the member, so that it
    /// survives a concurrent removal.
    Add {
        /// The set.
        key: Key,
        /// The member.
        member: Bytes,
    },
    /// Removes a member from a set.
    Remove {
        /// The set.
        key: Key,
        /// The member.
        member: Bytes,
    },
    /// Raises a maximum. A record is written even if another author has a greater candidate,
    /// because that author may leave.
    Max {
        /// The maximum.
        key: Key,
        /// The candidate.
        value: i64,
    },
    /// Lowers a minimum.
    Min {
        /// The minimum.
        key: Key,
        /// The candidate.
        value: i64,
    },
}

impl Op {
    /// The key.
    #[must_use]
    pub const fn key(&self) -> &Key {
        match self {
            Op::Set { key, .. }
            | Op::Delete { key }
            | Op::Put { key, .. }
            | Op::Incr { key, .. }
            | Op::Add { key, .. }
            | Op::Remove { key, .. }
            | Op::Max { key, .. }
            | Op::Min { key, .. } => key,
        }
    }
}

/// Any write of an application.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Edit {
    /// A write that stays until it is replaced or deleted.
    Lasting(Op),
    /// A write that readers ignore after this time. Only this node's record expires: its value, its
    /// set member, its candidate, or its whole share of a counter.
    Expiring(Op, Duration),
    /// Deletes the values of all types that the key has, with every earlier write to them.
    Clear(Key),
}

impl Edit {
    /// The key.
    #[must_use]
    pub const fn key(&self) -> &Key {
        match self {
            Edit::Lasting(op) | Edit::Expiring(op, _) => op.key(),
            Edit::Clear(key) => key,
        }
    }
}

impl From<Op> for Edit {
    fn from(op: Op) -> Self {
        Edit::Lasting(op)
    }
}

/// The longest value of a register and the longest member of a set, in bytes.
pub const MAX_VALUE: usize = 64_000;
