//! The body, the result or the checkpoint of a task.

use std::borrow::Cow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::StoredName;
use super::attachments::SharedBytes;
use super::attempts::Fingerprint;

/// The body or the result of a task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Payload {
    /// The bytes themselves.
    Bytes(#[serde(with = "byte_string")] Vec<u8>),
    /// A name under which the bytes can be read as a file, in the scope of the queue.
    File(String),
    /// Inline bytes after their media type. Since protocol version 4, like the next one.
    #[doc(hidden)]
    TypedBytes(Box<str>, #[serde(with = "byte_string")] Vec<u8>),
    /// The name of a file after its media type.
    #[doc(hidden)]
    TypedFile(Box<str>, String),
    /// The name of a stored content with its bytes, in a request to a leader. The task gets only
    /// the name. Since protocol version 7.
    #[doc(hidden)]
    Attached(Box<Attachment>),
}

/// See [`Payload::Attached`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attachment {
    media_type: Option<Box<str>>,
    name: String,
    bytes: SharedBytes,
}

/// A borrowed [`Payload`]. Other crates match on this, so that the compiler finds every place that
/// a new variant concerns.
#[derive(Clone, Copy)]
pub enum PayloadRef<'a> {
    /// The bytes themselves.
    Bytes(&'a [u8]),
    /// The name of a file.
    File(&'a str),
}

impl Payload {
    /// Gives it a media type such as `application/json`, which is signed with it. Readers get the
    /// bytes as they are, and the type beside them.
    #[must_use]
    pub fn with_type<'a>(self, media_type: impl Into<Option<&'a str>>) -> Self {
        match (self, media_type.into()) {
            (Payload::Bytes(bytes) | Payload::TypedBytes(_, bytes), None) => Payload::Bytes(bytes),
            (Payload::File(name) | Payload::TypedFile(_, name), None) => Payload::File(name),
            (Payload::Bytes(bytes) | Payload::TypedBytes(_, bytes), Some(media_type)) => {
                Payload::TypedBytes(media_type.into(), bytes)
            }
            (Payload::File(name) | Payload::TypedFile(_, name), Some(media_type)) => {
                Payload::TypedFile(media_type.into(), name)
            }
            (Payload::Attached(mut attachment), media_type) => {
                attachment.media_type = media_type.map(Box::from);
                Payload::Attached(attachment)
            }
        }
    }

    /// What [`Payload::with_type`] has set.
    #[doc(hidden)]
    pub fn media_type(&self) -> Option<&str> {
        match self {
            Payload::Bytes(_) | Payload::File(_) => None,
            Payload::TypedBytes(media_type, _) | Payload::TypedFile(media_type, _) => {
                Some(media_type)
            }
            Payload::Attached(attachment) => attachment.media_type.as_deref(),
        }
    }

    /// Whether it has a media type.
    pub(crate) fn is_typed(&self) -> bool {
        self.media_type().is_some()
    }

    /// Attaches the `bytes` of the content that it names. Inline bytes stay as they are.
    #[doc(hidden)]
    pub fn attach(&mut self, bytes: Arc<[u8]>) {
        let PayloadRef::File(name) = self.borrowed() else { return };
        let media_type = self.media_type().map(Box::from);
        let attachment = Attachment { media_type, name: name.into(), bytes: SharedBytes(bytes) };
        *self = Payload::Attached(Box::new(attachment));
    }

    /// The bytes that are attached to it.
    #[doc(hidden)]
    pub fn attachment(&self) -> Option<&Arc<[u8]>> {
        let Payload::Attached(attachment) = self else { return None };
        Some(&attachment.bytes.0)
    }

    /// Removes the attached bytes, and returns them.
    #[doc(hidden)]
    pub fn detach(&mut self) -> Option<Arc<[u8]>> {
        let bytes = Arc::clone(self.attachment()?);
        *self = self.without_attachment().into_owned();
        Some(bytes)
    }

    /// The form in which a task has it, and in which it is signed.
    pub(crate) fn without_attachment(&self) -> Cow<'_, Payload> {
        let Payload::Attached(attachment) = self else { return Cow::Borrowed(self) };
        Cow::Owned(Payload::File(attachment.name.clone()).with_type(self.media_type()))
    }

    /// Borrows it for an exhaustive match.
    #[doc(hidden)]
    pub fn borrowed(&self) -> PayloadRef<'_> {
        match self {
            Payload::Bytes(bytes) | Payload::TypedBytes(_, bytes) => PayloadRef::Bytes(bytes),
            Payload::File(name) | Payload::TypedFile(_, name) => PayloadRef::File(name),
            Payload::Attached(attachment) => PayloadRef::File(&attachment.name),
        }
    }

    /// Its length in the log, in bytes.
    #[doc(hidden)]
    pub fn weight(&self) -> usize {
        match self {
            Payload::Bytes(bytes) => bytes.len(),
            Payload::File(name) => name.len(),
            Payload::TypedBytes(media_type, bytes) => 1 + media_type.len() + bytes.len(),
            Payload::TypedFile(media_type, name) => 1 + media_type.len() + name.len(),
            Payload::Attached(attachment) => {
                let media_type = attachment.media_type.as_deref().map_or(0, str::len);
                8 + media_type + attachment.name.len() + attachment.bytes.0.len()
            }
        }
    }

    /// Its name in the blob store, if it is not inline and not an ordinary file.
    #[doc(hidden)]
    pub fn stored(&self) -> Option<StoredName> {
        match self.borrowed() {
            PayloadRef::Bytes(_) => None,
            PayloadRef::File(name) => StoredName::parse(name),
        }
    }

    /// The size of the content that it names, if a table may store that; or else 0.
    #[doc(hidden)]
    pub fn attachable_size(&self) -> u64 {
        self.stored().filter(StoredName::fits_log).map_or(0, |name| name.size)
    }

    /// Equal bytes have the same fingerprint, whether they are inline, stored, or in a file that
    /// is named after their hash, as in version 2.
    #[doc(hidden)]
    pub fn fingerprint(&self) -> Fingerprint {
        let name = match self.borrowed() {
            PayloadRef::Bytes(bytes) => return fingerprint(blake3::hash(bytes).as_bytes()),
            PayloadRef::File(name) => name,
        };

        if let Some(stored) = self.stored() {
            return fingerprint(&stored.hash);
        }
        if let Some(in_name) = fingerprint_in_name(name) {
            return in_name;
        }

        // The hash is keyed, so that a file differs from inline bytes that spell its name.
        fingerprint(blake3::keyed_hash(&[0; 32], name.as_bytes()).as_bytes())
    }
}

/// The fingerprint of the bytes with this BLAKE3 hash.
pub fn fingerprint(hash: &[u8; 32]) -> Fingerprint {
    std::array::from_fn(|at| hash[at])
}

/// The fingerprint at the end of a file name of version 2.
fn fingerprint_in_name(name: &str) -> Option<Fingerprint> {
    let (_, hex) = name.strip_prefix("tasks/")?.rsplit_once('-')?;
    let bytes = data_encoding::HEXLOWER.decode(hex.as_bytes()).ok()?;
    bytes.try_into().ok()
}

impl<T: Into<Vec<u8>>> From<T> for Payload {
    fn from(bytes: T) -> Self {
        Payload::Bytes(bytes.into())
    }
}

/// Encodes a byte vector with one copy. By default, serde visits each byte.
pub mod byte_string {
    use serde::{Deserialize, Deserializer, Serializer};

    /// Writes the length and the bytes.
    pub fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(bytes)
    }

    /// Reads what [`serialize`] has written.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        <&[u8]>::deserialize(from).map(<[u8]>::to_vec)
    }
}
