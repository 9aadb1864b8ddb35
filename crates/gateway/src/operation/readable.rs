//! The names that a request may read (ADR 0173). An agent token with rights reads those in its
//! rights, each in the kind of data that the verb is about. Any other request reads everything.

use knhk_mesh::Verb;
use serde_json::json;

use crate::error::{Code, Error};
use crate::state::AgentToken;

/// The most types of values that one key can have.
const MAX_ITEMS_OF_A_NAME: usize = 8;

/// A kind of data that has names of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// Values and files, which one right covers.
    Key,
    Topic,
    Claim,
    Queue,
    Report,
    Agent,
}

impl Kind {
    const fn verbs(self) -> &'static [Verb] {
        match self {
            Kind::Key => &[Verb::Write],
            Kind::Topic => &[Verb::Pub],
            Kind::Claim => &[Verb::Claim],
            Kind::Queue => &[Verb::Add, Verb::Work, Verb::Manage],
            Kind::Report => &[Verb::Report],
            Kind::Agent => &[Verb::Send, Verb::Call],
        }
    }
}

/// One name, or all that begin with a prefix.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Pattern {
    pub(crate) start: String,
    is_exact: bool,
}

impl Pattern {
    fn parse(text: &str) -> Self {
        let prefix = text.strip_suffix('*');
        Pattern { start: prefix.unwrap_or(text).into(), is_exact: prefix.is_none() }
    }

    pub(crate) fn matches(&self, name: impl AsRef<[u8]>) -> bool {
        let (name, start) = (name.as_ref(), self.start.as_bytes());
        if self.is_exact { name == start } else { name.starts_with(start) }
    }

    /// How many items from `start` on contain the first `limit` matches.
    pub(crate) const fn items_to_fetch(&self, limit: usize) -> usize {
        if self.is_exact { MAX_ITEMS_OF_A_NAME } else { limit }
    }

    fn covers_prefix(&self, prefix: &str) -> bool {
        !self.is_exact && prefix.starts_with(&self.start)
    }
}

/// The names of one [`Kind`] that a request may read.
#[derive(Clone, Debug)]
pub(crate) struct Readable {
    /// `None` stands for all names.
    patterns: Option<Vec<Pattern>>,
}

impl Readable {
    pub(super) fn of(token: Option<&AgentToken>, kind: Kind) -> Self {
        let Some((token, reads)) = token.and_then(|it| Some((it, it.rights.reads.as_ref()?)))
        else {
            return Readable { patterns: None };
        };

        let mut names = Vec::from_iter(reads.iter().map(String::as_str));
        for right in token.rights.actions.iter() {
            if kind.verbs().contains(&right.verb()) {
                names.push(right.name());
            }
        }
        if kind == Kind::Agent {
            names.push(&token.agent);
        }

        if names.contains(&"*") {
            return Readable { patterns: None };
        }
        Readable { patterns: Some(names.into_iter().map(Pattern::parse).collect()) }
    }

    pub(crate) const fn is_all(&self) -> bool {
        self.patterns.is_none()
    }

    pub(crate) fn has(&self, name: impl AsRef<[u8]>) -> bool {
        self.patterns.as_ref().is_none_or(|all| all.iter().any(|it| it.matches(name.as_ref())))
    }

    pub(crate) fn require(&self, name: impl AsRef<[u8]>) -> Result<(), Error> {
        if self.has(name.as_ref()) {
            return Ok(());
        }
        Err(unreadable(&String::from_utf8_lossy(name.as_ref())))
    }

    /// Checks that some name with `prefix` is readable. An empty answer would look like no data.
    pub(crate) fn require_some(&self, prefix: &str) -> Result<(), Error> {
        if self.is_all() || !self.within(prefix).is_empty() {
            return Ok(());
        }
        Err(unreadable(&format!("{prefix}*")))
    }

    /// The same for a list, which without a prefix has whatever is readable.
    pub(crate) fn require_listing(&self, prefix: &str) -> Result<(), Error> {
        if prefix.is_empty() { Ok(()) } else { self.require_some(prefix) }
    }

    /// The readable names that begin with `prefix`, sorted and without overlap. A list asks for
    /// each, so that its cost does not grow with the data of others.
    pub(crate) fn within(&self, prefix: &str) -> Vec<Pattern> {
        let mut patterns = match &self.patterns {
            Some(all) if !all.iter().any(|it| it.covers_prefix(prefix)) => all.clone(),
            _ => return vec![Pattern { start: prefix.into(), is_exact: false }],
        };
        patterns.retain(|it| it.start.starts_with(prefix));

        // A prefix sorts directly before all that it covers.
        patterns.sort_unstable();
        patterns.dedup_by(|later, kept| later == kept || kept.covers_prefix(&later.start));
        patterns
    }
}

/// The refusal to read `name`.
pub(crate) fn unreadable(name: &str) -> Error {
    let message = format!("the right `read:{}` is missing in this token", name.escape_debug());
    let help = "a token with rights reads only the names in them; the user of the node can grant \
                more, with --allow for `knhk-mesh token create` or `knhk-mesh mcp`";
    Error::with_code(Code::Denied, message, help).with(&json!({ "right": format!("read:{name}") }))
}
