//! The learners and the origin of a Raft group, the comparison of logs, and the copies that members
//! offer to a recovery.

use openraft::{LogId, StoredMembership};
use serde::{Deserialize, Serialize};

use super::delegation::Delegations;
use super::merge::EventId;
use super::{Announcement, GroupId, NodeKey, VoterId};

/// The end of an [`Announcement`]. Stored ones of protocol version 2 lack it.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Trailer {
    /// Which members have current copies.
    pub learners: Learners,
    /// How the group came to be.
    pub origin: Option<Origin>,
    /// Who may begin an epoch without an admin. It is empty before protocol version 8.
    #[serde(with = "trailer")]
    pub delegations: Delegations,
}

/// The members that follow the log of a single voter.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Learners {
    /// Rises with each change, so that the newer of two announcements is the greater one.
    pub revision: u64,
    /// Those for which acknowledgements wait, and that have the long bodies and results.
    pub in_sync: Vec<NodeKey>,
    /// The other learners, and the voters that lack something.
    pub behind: Vec<NodeKey>,
    /// A member that is here and should have a copy, if none has been in sync for a while.
    pub overdue: Option<NodeKey>,
}

/// What a group began with. Times are in milliseconds since 1970.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Origin {
    /// When it was founded.
    pub founded_ms: u64,
    /// The time of the copy or the backup; 0 if that is not known, or if there was none.
    pub as_of_ms: u64,
    /// When its newest task was added. An older task that the group lacks was cleared.
    pub last_added_ms: u64,
    /// The copy, if it was a log.
    pub source: Option<LogPosition>,
}

/// The fields of a [`GroupId`] that tell the groups of one scope apart, and order them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ShortGroupId {
    pub(crate) epoch: u16,
    pub(crate) random: u64,
}

impl ShortGroupId {
    pub(crate) const fn of(group: &GroupId) -> Self {
        ShortGroupId { epoch: group.epoch, random: group.random }
    }
}

/// The group of a log, and its last entry. Of two copies, the greater one is the newer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct LogPosition {
    pub(crate) group: ShortGroupId,
    pub(crate) last: Option<LogId<VoterId>>,
}

impl LogPosition {
    /// The position of a log of `group` that ends with `last`.
    pub const fn new(group: &GroupId, last: Option<LogId<VoterId>>) -> Self {
        LogPosition { group: ShortGroupId::of(group), last }
    }

    /// Whether this log has all that was committed in `other`.
    pub(crate) fn covers(&self, other: &LogPosition) -> bool {
        self.group == other.group && self.last >= other.last
    }
}

/// The answer of a member to a node that wants to recover a group.
#[derive(Debug, Serialize, Deserialize)]
pub struct Offer {
    /// Whether the member recovers this group itself, and goes first.
    pub goes_first: bool,
    /// Where the copy ends, if there is one.
    pub copy: Option<LogPosition>,
    /// The newest announcement of the group that it knows.
    pub announced: Option<Announcement>,
}

/// The end of a log. A disk that goes back in time can give one log id to two entries, but not one
/// event id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogEnd {
    /// Its last entry.
    pub last: Option<LogId<VoterId>>,
    /// The id of the last batch; 0 if that was written before protocol version 4.
    pub head: EventId,
}

/// What a member tells a voter about its log of their group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LogReport {
    /// Always present; the `Option` is part of the encoding.
    pub id: Option<VoterId>,
    /// Where the log ends.
    pub end: LogEnd,
    /// The term of its vote.
    pub term: u64,
    /// Whether it has all of the log that it was compared with.
    pub contains_other: bool,
    /// The members that the log names.
    pub members: Option<StoredMembership<VoterId, NodeKey>>,
    /// If it too has started as the only voter: the entry that named the members then.
    pub started_alone: Option<LogId<VoterId>>,
    /// Whether it leads a majority.
    pub leads: bool,
}

/// The answer to [`Request::CompareLog`](super::Request::CompareLog).
#[derive(Debug, Serialize, Deserialize)]
pub struct LogComparison {
    /// `None` if the member has no log of this group.
    pub log: Option<LogReport>,
    /// The newest announcement of the group that it knows.
    pub announced: Option<Announcement>,
}

/// Encodes an empty [`Trailer`], or its last field, as no bytes, and decodes missing bytes as an
/// empty one. That works only at the end of a message.
pub(super) mod trailer {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<T, S>(trailer: &T, to: S) -> Result<S::Ok, S::Error>
    where
        T: Serialize + Default + PartialEq,
        S: Serializer,
    {
        if *trailer == T::default() { to.serialize_unit() } else { trailer.serialize(to) }
    }

    pub(crate) fn deserialize<'de, T, D>(from: D) -> Result<T, D::Error>
    where
        T: Deserialize<'de> + Default,
        D: Deserializer<'de>,
    {
        Ok(T::deserialize(from).unwrap_or_default())
    }
}
