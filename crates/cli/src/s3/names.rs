//! The names of backups in a bucket, such as `20261226T105807.123Z-ID-scheduled.backup`.

use std::fmt;

use jiff::{SignedDuration, Timestamp};

/// How many characters of the id of a node are in a name.
const ID: usize = 16;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Name {
    pub(super) at: Timestamp,
    /// The start of the id of the node.
    pub(super) node: String,
    /// Only scheduled backups are ever pruned.
    pub(super) is_scheduled: bool,
    /// False if it lacks files or claims, or if its node may have lacked records.
    pub(super) is_complete: bool,
}

pub(super) fn short(id: &str) -> &str {
    id.get(..ID).unwrap_or(id)
}

/// The time of a new backup. It follows the `newest` one even if the clock was set back.
pub(super) fn time_after(newest: Option<&Name>) -> Timestamp {
    let now = Timestamp::now();
    let next = newest.and_then(|name| name.at.checked_add(SignedDuration::from_millis(1)).ok());
    let at = next.map_or(now, |next| next.max(now));
    Timestamp::from_millisecond(at.as_millisecond()).unwrap_or(at)
}

impl Name {
    pub(super) fn parse(text: &str) -> Option<Name> {
        let mut parts = text.strip_suffix(".backup")?.split('-');
        let name = Name {
            at: parts.next()?.parse().ok()?,
            node: parts.next()?.into(),
            is_scheduled: parts.next()? == "scheduled",
            is_complete: parts.next().is_none(),
        };
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_scheduled { "scheduled" } else { "manual" };
        let lack = if self.is_complete { "" } else { "-incomplete" };
        let (at, ms) = (self.at.strftime("%Y%m%dT%H%M%S"), self.at.subsec_millisecond());
        write!(f, "{at}.{ms:03}Z-{}-{kind}{lack}.backup", self.node)
    }
}
