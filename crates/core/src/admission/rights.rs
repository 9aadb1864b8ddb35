//! Rights: what a member or an agent may do (ADR 0094). Reading needs no right.
//!
//! ```text
//!   text       VERB:NAME, or VERB:PREFIX*
//!   encoding   count (1), then in ascending order: verb (1)  length (1)  name
//!              the count 255 alone stands for all rights
//! ```

use core::fmt;
use core::str::FromStr;
use std::sync::Arc;

use crate::codec::{Reader, Writer};
use crate::error::{MissingRight, Refused, Verb};
use crate::identity::NodeId;

/// The count that encodes [`Rights::all`].
const ALL: u8 = u8::MAX;
/// The key prefix of the file catalogue. `f` and a name follow it, or `h`, a content and its
/// holder.
pub const CATALOGUE: &[u8] = b"\xff\xfeknhk\x00";

/// Why a text or a list does not describe rights.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidRight {
    /// The text does not begin with a verb and a colon.
    #[error(
        "{0:?} is not a right: write VERB:NAME or VERB:PREFIX*, with one of the verbs write, pub, \
         send, claim, report, add, work, manage and call"
    )]
    Verb(String),
    /// The name is empty or too long, or has a control character or a `*` before its end.
    #[error(
        "{0:?} is not a right: its name has 1 to 255 bytes, no control characters, and `*` only \
         at the end. `*` alone stands for all names"
    )]
    Name(String),
    /// The name of a right to send is an address, which no receiver would match.
    #[error("{0:?} is not a right: write `send:AGENT`, which holds at every node, or `send:NODE`")]
    Address(String),
    /// The same for a right to call.
    #[error("{0:?} is not a right: write `call:AGENT`, which holds at every node")]
    CallAddress(String),
    /// The role is unknown.
    #[error("{0:?} is not a role: use `reader` or `worker:QUEUE`")]
    Role(String),
    /// The list is too long.
    #[error(
        "a list has at most {} rights and {} bytes: use prefixes, such as `write:ci/*`",
        Rights::MAX_COUNT,
        Rights::MAX_LEN
    )]
    TooMany,
}

/// A verb and a name, such as `write:ci/*`. A name that ends in `*` stands for all names that begin
/// with the rest, and any other name only for itself.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Right {
    verb: Verb,
    name: Box<str>,
}

impl Right {
    /// The right to do `verb` with `name`.
    ///
    /// # Errors
    /// Fails if no right can have this name.
    pub fn new(verb: Verb, name: &str) -> Result<Self, InvalidRight> {
        let stem = name.strip_suffix('*').unwrap_or(name);
        if !(1..=255).contains(&name.len()) || stem.contains(|c: char| c == '*' || c.is_control()) {
            return Err(InvalidRight::Name(format!("{verb}:{name}")));
        }
        if verb == Verb::Send && name.contains('@') {
            return Err(InvalidRight::Address(format!("{verb}:{name}")));
        }
        if verb == Verb::Call && name.contains('@') {
            return Err(InvalidRight::CallAddress(format!("{verb}:{name}")));
        }
        Ok(Right { verb, name: name.into() })
    }

    /// Its verb.
    #[must_use]
    pub const fn verb(&self) -> Verb {
        self.verb
    }

    /// Its name, with the `*` of a prefix.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    fn allows(&self, verb: Verb, name: &[u8]) -> bool {
        self.verb == verb
            && match self.name.strip_suffix('*') {
                Some(prefix) => name.starts_with(prefix.as_bytes()),
                None => name == self.name.as_bytes(),
            }
    }
}

impl FromStr for Right {
    type Err = InvalidRight;

    fn from_str(text: &str) -> Result<Self, InvalidRight> {
        let parts = text.split_once(':').and_then(|(verb, name)| {
            Some((*Verb::ALL.iter().find(|known| known.name() == verb)?, name))
        });
        let (verb, name) = parts.ok_or_else(|| InvalidRight::Verb(text.into()))?;
        Right::new(verb, name)
    }
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.verb, self.name)
    }
}

/// All rights, which is the default, or only those of a list. Clones share the list.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Rights(Option<Arc<[Right]>>);

impl Rights {
    /// The most rights in a list.
    pub const MAX_COUNT: usize = 32;
    /// The longest encoding in bytes.
    pub const MAX_LEN: usize = 768;

    /// No limits. Only a member with these rights may vote or invite.
    #[must_use]
    pub const fn all() -> Self {
        Rights(None)
    }

    /// The rights of a reader: an empty list.
    #[must_use]
    pub fn none() -> Self {
        Rights(Some(Arc::new([])))
    }

    /// Only these rights.
    ///
    /// # Errors
    /// Returns [`InvalidRight::TooMany`] if the list is too long.
    pub fn only(rights: impl IntoIterator<Item = Right>) -> Result<Self, InvalidRight> {
        Self::of_list(rights.into_iter().collect())
    }

    fn of_list(mut list: Vec<Right>) -> Result<Self, InvalidRight> {
        list.sort_unstable();
        list.dedup();
        let len = 1 + list.iter().map(|right| 2 + right.name.len()).sum::<usize>();
        if list.len() > Self::MAX_COUNT || len > Self::MAX_LEN {
            return Err(InvalidRight::TooMany);
        }
        Ok(Rights(Some(list.into())))
    }

    /// The rights of a role: none for `reader`, and `work:QUEUE` for `worker:QUEUE`.
    ///
    /// # Errors
    /// Returns [`InvalidRight::Role`] for any other text.
    pub fn role(role: &str) -> Result<Self, InvalidRight> {
        match role.strip_prefix("worker:").map(|queue| Right::new(Verb::Work, queue)) {
            Some(Ok(right)) => Self::of_list(vec![right]),
            None if role == "reader" => Ok(Self::none()),
            _ => Err(InvalidRight::Role(role.into())),
        }
    }

    /// The sum of the texts of `--allow` and `--role`; all rights if there are none of either.
    ///
    /// # Errors
    /// [`InvalidRight`] names the first text that is not valid.
    pub fn parse(allow: &[String], roles: &[String]) -> Result<Self, InvalidRight> {
        if allow.is_empty() && roles.is_empty() {
            return Ok(Self::all());
        }
        let mut list = allow.iter().map(|text| text.parse()).collect::<Result<Vec<_>, _>>()?;
        for role in roles {
            list.extend(Self::role(role)?.iter().cloned());
        }
        Self::of_list(list)
    }

    /// Whether there are no limits.
    #[must_use]
    pub const fn is_all(&self) -> bool {
        self.0.is_none()
    }

    /// Whether they allow `verb` for `name`.
    #[must_use]
    pub fn allows(&self, verb: Verb, name: &str) -> bool {
        self.allows_bytes(verb, name.as_bytes())
    }

    /// Like [`Rights::allows`], for a key or topic that need not be text.
    #[must_use]
    pub(crate) fn allows_bytes(&self, verb: Verb, name: &[u8]) -> bool {
        self.0.as_ref().is_none_or(|list| list.iter().any(|right| right.allows(verb, name)))
    }

    /// Checks that they allow `verb` for `name`.
    ///
    /// # Errors
    /// Returns the right that is missing.
    pub fn require(&self, verb: Verb, name: &str) -> Result<(), MissingRight> {
        self.require_bytes(verb, name.as_bytes())
    }

    /// Like [`Rights::require`], for a key or topic that need not be text.
    ///
    /// # Errors
    /// Returns the right that is missing.
    pub fn require_bytes(&self, verb: Verb, name: &[u8]) -> Result<(), MissingRight> {
        if self.allows_bytes(verb, name) {
            return Ok(());
        }
        Err(MissingRight::new(verb, &String::from_utf8_lossy(name)))
    }

    /// Checks that `author`, who has these rights, may write a key of the replicated store. The
    /// name of a file needs `write:NAME`, and any node may announce which contents it holds itself.
    ///
    /// # Errors
    /// Returns the right that is missing.
    pub(crate) fn require_key(&self, author: &NodeId, key: &[u8]) -> Result<(), MissingRight> {
        match key.strip_prefix(CATALOGUE) {
            _ if self.is_all() => Ok(()),
            None => self.require_bytes(Verb::Write, key),
            Some([b'f', name @ ..]) => self.require_bytes(Verb::Write, name),
            Some([b'h', rest @ ..]) if rest.ends_with(&author.0) => Ok(()),
            Some(_) => Err(MissingRight::new(Verb::Write, &String::from_utf8_lossy(key))),
        }
    }

    /// Whether they allow `verb` for at least one name.
    #[must_use]
    pub fn allows_any(&self, verb: Verb) -> bool {
        self.is_all() || self.iter().any(|right| right.verb == verb)
    }

    /// Whether they allow everything that `other` allows.
    #[must_use]
    pub fn covers(&self, other: &Rights) -> bool {
        // No name has a `*` before its end, so only a prefix matches the text of another prefix.
        self.is_all() || (!other.is_all() && other.iter().all(|it| self.allows(it.verb, &it.name)))
    }

    /// The list in ascending order. It is empty for [`Rights::all`] too.
    pub fn iter(&self) -> impl Iterator<Item = &Right> {
        self.0.as_deref().unwrap_or_default().iter()
    }

    /// The list as texts; `None` for [`Rights::all`].
    #[must_use]
    pub fn texts(&self) -> Option<Vec<String>> {
        self.0.as_ref().map(|list| list.iter().map(Right::to_string).collect())
    }

    /// Encodes the rights in at most [`Rights::MAX_LEN`] bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.u8(self.0.as_ref().map_or(ALL, |list| list.len() as u8));
        for right in self.iter() {
            w.u8(right.verb as u8).text(&right.name);
        }
        w.into_vec()
    }

    /// Decodes what [`Rights::encode`] wrote.
    ///
    /// # Errors
    /// [`Refused`] if the bytes are anything else.
    pub fn decode(bytes: &[u8]) -> Result<Self, Refused> {
        let mut r = Reader::new(bytes);
        let rights = Self::read(&mut r)?;
        r.end().map(|()| rights)
    }

    /// Like [`Rights::decode`], for rights that other fields follow.
    ///
    /// # Errors
    /// [`Refused`] if the next bytes are not rights.
    pub fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        let count = r.u8()?;
        if count == ALL {
            return Ok(Self::all());
        }
        let mut list: Vec<Right> = Vec::new();
        for _ in 0..count {
            let verb = *Verb::ALL.get(usize::from(r.u8()?)).ok_or(Refused::Malformed)?;
            let right = Right::new(verb, r.text()?).map_err(|_| Refused::Malformed)?;
            if list.last().is_some_and(|last| *last >= right) {
                return Err(Refused::Malformed);
            }
            list.push(right);
        }
        Self::of_list(list).map_err(|_| Refused::Oversize)
    }
}

/// Shows `all`, `read only`, or the list with commas.
impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.texts() {
            None => f.write_str("all"),
            Some(texts) if texts.is_empty() => f.write_str("read only"),
            Some(texts) => f.write_str(&texts.join(", ")),
        }
    }
}
