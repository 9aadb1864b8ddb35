//! The versions of a key, and the conditions under which a write is made.

use std::fmt;
use std::str::FromStr;

use knhk_mesh_core::crdt::{Entry, Value};

use super::writes::{RequestHash, truncate_hash};
use crate::node_task::watch::Change;

/// A hash of a key's value and its newest write, like an ETag. It is the same at all nodes that
/// hold the same records. As text, it has 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Version([u8; 16]);

/// The text is not that of a [`Version`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a version must have 32 hexadecimal digits")]
#[non_exhaustive]
pub struct NotAVersion;

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl FromStr for Version {
    type Err = NotAVersion;

    fn from_str(text: &str) -> Result<Self, NotAVersion> {
        let bytes = data_encoding::HEXLOWER.decode(text.as_bytes()).map_err(|_| NotAVersion)?;
        bytes.try_into().map(Version).map_err(|_| NotAVersion)
    }
}

impl Change {
    /// Returns the version of the value, for a [`Condition`].
    #[must_use]
    pub fn version(&self) -> Version {
        let mut hash = RequestHash(blake3::Hasher::new());
        if let Some((author, time)) = self.last_write {
            hash.part(author.0).part(time.0.to_le_bytes());
        }
        let entry = |hash: &mut RequestHash, entry: &Entry| {
            hash.part(&entry.value).part([u8::from(entry.concurrent)]);
        };
        match &self.value {
            None => {}
            Some(Value::Lww(item)) => entry(hash.part("lww"), item),
            Some(Value::Multi(all)) => all.iter().for_each(|item| entry(hash.part("multi"), item)),
            Some(Value::Set(members)) => members.iter().for_each(|item| _ = hash.part(item)),
            Some(Value::Counter(sum)) => _ = hash.part("counter").part(sum.to_le_bytes()),
            Some(Value::Max(number)) => _ = hash.part("max").part(number.to_le_bytes()),
            Some(Value::Min(number)) => _ = hash.part("min").part(number.to_le_bytes()),
        }
        Version(truncate_hash(&hash.0.finalize()))
    }
}

/// A precondition on the value that a key [shows](crate::Mesh::shown). Of the writes with a
/// condition and the updates that check one version, at most one succeeds in the mesh. A write
/// without a condition does not take part, and may replace the winner's value.
///
/// The default is always true.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Condition {
    exists: bool,
    is_absent: bool,
    one_of: Option<Vec<Version>>,
    none_of: Vec<Version>,
}

impl Condition {
    /// The key also has to have a value.
    #[must_use]
    pub fn exists(self) -> Self {
        Condition { exists: true, ..self }
    }

    /// The key also has to have no value.
    #[must_use]
    pub fn absent(self) -> Self {
        Condition { is_absent: true, ..self }
    }

    /// The value has to have one of these versions.
    #[must_use]
    pub fn one_of(self, versions: impl IntoIterator<Item = Version>) -> Self {
        Condition { one_of: Some(versions.into_iter().collect()), ..self }
    }

    /// If there is a value, it has to have none of these versions.
    #[must_use]
    pub fn none_of(self, versions: impl IntoIterator<Item = Version>) -> Self {
        Condition { none_of: versions.into_iter().collect(), ..self }
    }

    /// Returns whether this is true of a key whose value has `version`, or that has no value.
    #[must_use]
    pub fn holds_for(&self, version: Option<Version>) -> bool {
        let Some(version) = version else { return !self.exists && self.one_of.is_none() };
        !self.is_absent
            && !self.none_of.contains(&version)
            && self.one_of.as_ref().is_none_or(|all| all.contains(&version))
    }

    pub(super) fn is_always_true(&self) -> bool {
        *self == Condition::default()
    }

    /// Adds this condition to the hash of a request.
    pub(super) fn describe<'a>(&self, request: &'a mut RequestHash) -> &'a mut RequestHash {
        if self.is_always_true() {
            return request;
        }
        request.part([self.exists, self.is_absent, self.one_of.is_some()].map(u8::from));
        for versions in [self.one_of.as_deref().unwrap_or_default(), &self.none_of] {
            request.part(versions.iter().flat_map(|version| version.0).collect::<Vec<u8>>());
        }
        request
    }
}
