//! The errors of the core. [`Refused`] is the reason why bytes of a peer were refused, and is
//! counted. [`WriteError`] is returned to the caller of a write.

use core::fmt;
use core::time::Duration;

/// The reason why a message of a peer was refused. The state is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// The message is shorter or longer than its length fields say.
    #[error("truncated or overlong message")]
    Truncated,
    /// The message or a record is longer than the wire format allows.
    #[error("larger than allowed")]
    Oversize,
    /// A field has a value that no encoder writes.
    #[error("not a valid encoding")]
    Malformed,
    /// The message is of a later version than this node reads, and was skipped.
    #[error("of a later version")]
    Version,
    /// This node does not carry the scope.
    #[error("scope not carried here")]
    Scope,
    /// The author is not admitted to the mesh, as far as this node knows. If it is, repair brings
    /// the proof and the message later.
    #[error("author not admitted")]
    NotAdmitted,
    /// An author does not have a slot with this number.
    #[error("slot beyond the author's quota")]
    SlotLimit,
    /// The frame is between 500 ms and 5 s ahead of mesh time, and the queue for such frames is
    /// full. Repair brings it later.
    #[error("ahead of mesh time")]
    Early,
    /// The frame is more than 5 s ahead of mesh time.
    #[error("in the future")]
    Future,
    /// The records are below the floor of their author.
    #[error("below its author's floor")]
    Floored,
    /// The author forked this incarnation, a later one, or three of them.
    #[error("author convicted")]
    Convicted,
    /// The records do not match the Merkle root, because they were altered.
    #[error("records do not match their signed root")]
    Root,
    /// The signature is not valid: the message was altered, or belongs to another mesh.
    #[error("signature does not match")]
    Signature,
    /// The link has ended.
    #[error("peer unknown")]
    UnknownPeer,
    /// The message is not a valid step of a reconciliation session.
    #[error("not a valid step of a session")]
    Session,
    /// The sender exceeded its rate limit. The message was not read; other links or the rounds
    /// bring it again.
    #[error("the peer exceeded its rate limit")]
    Rate,
}

impl Refused {
    /// All reasons, in the order of `Refused::index`.
    pub const ALL: [Refused; 16] = [
        Refused::Truncated,
        Refused::Oversize,
        Refused::Malformed,
        Refused::Version,
        Refused::Scope,
        Refused::NotAdmitted,
        Refused::SlotLimit,
        Refused::Early,
        Refused::Future,
        Refused::Floored,
        Refused::Convicted,
        Refused::Root,
        Refused::Signature,
        Refused::UnknownPeer,
        Refused::Session,
        Refused::Rate,
    ];

    /// The position in [`Refused::ALL`].
    #[must_use]
    pub(crate) const fn index(self) -> usize {
        self as usize
    }

    /// The name in telemetry and JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Refused::Truncated => "truncated",
            Refused::Oversize => "oversize",
            Refused::Malformed => "malformed",
            Refused::Version => "version",
            Refused::Scope => "scope",
            Refused::NotAdmitted => "not_admitted",
            Refused::SlotLimit => "slot_limit",
            Refused::Early => "early",
            Refused::Future => "future",
            Refused::Floored => "floored",
            Refused::Convicted => "convicted",
            Refused::Root => "root",
            Refused::Signature => "signature",
            Refused::UnknownPeer => "unknown_peer",
            Refused::Session => "session",
            Refused::Rate => "rate",
        }
    }
}

/// The reason why a write failed. The state is unchanged unless a variant states otherwise.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// The name of the agent is not valid.
    #[error("the name of an agent must have 1-64 letters, digits, '-', '_' and '.'")]
    AgentName,
    /// The key is empty or longer than 255 bytes.
    #[error("a key or topic must have 1 to {max} bytes, this one has {len}")]
    KeyLength {
        /// The length of the key in bytes.
        len: usize,
        /// The longest key in bytes.
        max: usize,
    },
    /// The value of a register or the member of a set is too long.
    #[error(
        "{len} bytes, but a value can have at most {max}: store it as a file, and share its name"
    )]
    TooLarge {
        /// The length of the value in bytes.
        len: usize,
        /// The longest value in bytes.
        max: usize,
    },
    /// Too many other authors wrote the key at the same time.
    #[error("{writers} nodes wrote this key at the same time, and a write can follow {max}")]
    TooManyWriters {
        /// The number of concurrent writes.
        writers: usize,
        /// The maximum number of concurrent writes that one write can supersede.
        max: usize,
    },
    /// All slots of this node for values of this size are in use.
    #[error(
        "all {slots} slots of this node for values of up to {max_value} bytes are in use, and \
         {returning} of them come back within the hour, because their keys were deleted or expire: \
         delete keys that nobody needs"
    )]
    QuotaExceeded {
        /// The number of slots of this size.
        slots: usize,
        /// The longest value that fits into one, in bytes.
        max_value: usize,
        /// The number of slots that become free within an hour.
        returning: usize,
    },
    /// Too many writes are queued.
    #[error("{waiting} writes wait already: retry when some are acknowledged")]
    Busy {
        /// The number of waiting writes.
        waiting: usize,
    },
    /// The counter would exceed the range of its integer.
    #[error("the counter would exceed 64 bits")]
    Overflow,
    /// The node is cut off from its quorum or is recovering, and its mode allows no writes
    /// meanwhile.
    #[error(
        "{}: {reachable} of the {required} members needed are reachable, and this node is \
         read-only without them; nothing was written",
        if *recovering { "recovering" } else { "partitioned" }
    )]
    Partitioned {
        /// The quorum is reachable again, and the node is recovering.
        recovering: bool,
        /// The number of reachable members or witnesses, including this node.
        reachable: u32,
        /// The number that the quorum needs.
        required: u32,
        /// The time after which a retry is useful, in milliseconds.
        retry_after_ms: u32,
    },
    /// The clock of this machine differs from those of the other members by more than the mesh
    /// accepts.
    #[error("{}; nothing was written", wrong_clock(*ahead_ms))]
    WrongClock {
        /// How many milliseconds the clock is ahead; negative if it is behind.
        ahead_ms: i64,
    },
    /// The receiver of a direct message is not a member.
    #[error("the receiver is not a member of the mesh: nothing was sent")]
    NoReceiver,
    /// Too many direct messages wait for the receiver.
    #[error(
        "{waiting} bytes wait for this receiver already, and there is no capacity for more: retry \
         when it has come back and has read its messages"
    )]
    OutboxFull {
        /// The number of bytes that wait for the receiver.
        waiting: usize,
    },
    /// The node has left the mesh.
    #[error("the node has left the mesh")]
    Left,
    /// The key of the node signed three forks, which others can prove. Peers refuse all its
    /// records.
    #[error("the node's key has signed contradicting records: it needs a new key")]
    Convicted,
    /// The operator denied the node, or it was retired.
    #[error("this node was denied or retired, or its inviter was denied")]
    Denied,
    /// Another process keeps the same key. This one has stopped writing.
    #[error("another process uses the key of this node: run one of them, or give it a new key")]
    KeyInUse,
    /// The record could not be written to disk. It is in memory and was sent to peers.
    #[error("not stored: {0}")]
    NotStored(StoreFault),
    /// The disk failed earlier and is being tried again: nothing was written or sent.
    #[error("the disk of this node failed ({0}), so it refuses writes: check the disk")]
    DiskFailed(StoreFault),
    /// The node stopped before it answered. The write may or may not be on disk and at peers: read
    /// the key after the next start.
    #[error("the node stopped before it acknowledged the write")]
    Stopped,
    /// The idempotency key of the write belongs to another request.
    #[error("this idempotency key was used for another request: nothing was written")]
    KeyReused,
    /// The key begins with the bytes under which the mesh keeps its list of files.
    #[error("this key or topic begins with bytes that are reserved for files: choose another one")]
    ReservedKey,
    /// The pass or certificate of this node does not allow it.
    #[error(transparent)]
    MissingRight(#[from] MissingRight),
    /// The operator or an admin froze this node.
    #[error("this node is frozen, so the mesh ignores it: nothing was written or sent")]
    Frozen,
    /// The agent has used up its share of this node's slots for large values.
    #[error(
        "this agent has {held} of the node's {slots} slots for large values, and the rest is kept \
         for others: delete keys that nobody needs, or use files"
    )]
    AgentShare {
        /// The number of slots with values of the agent.
        held: usize,
        /// The number of slots for large values.
        slots: usize,
    },
    /// The node is ephemeral, and its pass has expired. No member would ever get the write.
    #[error("the pass of this ephemeral node has expired: nothing was written")]
    PassExpired,
}

/// A kind of action. Its position is its code on the wire.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum Verb {
    /// Changes or deletes the value or the file with this name.
    Write,
    /// Publishes on the topic.
    Pub,
    /// Sends messages and questions to the agent, or to the node with this name.
    Send,
    /// Claims the name.
    Claim,
    /// Reports the number or the frequent keys with this name.
    Report,
    /// Adds tasks to the queue.
    Add,
    /// Takes tasks from the queue, and stores their results and logs.
    Work,
    /// Cancels, retries and clears the tasks of others in the queue.
    Manage,
    /// Sends HTTP requests to the server that the agent with this name exposes.
    Call,
}

impl Verb {
    /// All verbs, in the order of their codes.
    pub const ALL: &[Verb] = &[
        Verb::Write,
        Verb::Pub,
        Verb::Send,
        Verb::Claim,
        Verb::Report,
        Verb::Add,
        Verb::Work,
        Verb::Manage,
        Verb::Call,
    ];

    /// Its name in the text of a right.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Verb::Write => "write",
            Verb::Pub => "pub",
            Verb::Send => "send",
            Verb::Claim => "claim",
            Verb::Report => "report",
            Verb::Add => "add",
            Verb::Work => "work",
            Verb::Manage => "manage",
            Verb::Call => "call",
        }
    }
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An action was refused, because it needs this right. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the right `{verb}:{}` is missing", name.escape_debug())]
#[non_exhaustive]
pub struct MissingRight {
    /// The verb of the action.
    pub verb: Verb,
    /// The key, topic, agent, claim, number or queue.
    pub name: String,
}

impl MissingRight {
    /// The refusal of `verb` for `name`.
    #[must_use]
    pub fn new(verb: Verb, name: &str) -> Self {
        MissingRight { verb, name: name.into() }
    }
}

/// Formats `span` for display, such as "90 s", "10 min" or "3 days".
#[must_use]
pub fn in_words(span: Duration) -> String {
    let ms = span.as_millis();
    let units = [(86_400_000, "days"), (3_600_000, "h"), (60_000, "min"), (1_000, "s"), (1, "ms")];
    let unit = units.into_iter().find(|(unit, _)| ms >= 2 * unit);
    let (unit, name) = unit.unwrap_or((1, "ms"));
    format!("{} {name}", (ms + unit / 2) / unit)
}

/// The error text, with a remedy, for a clock that is `ahead_ms` milliseconds ahead of the others.
#[must_use]
pub fn wrong_clock(ahead_ms: i64) -> String {
    let span = in_words(Duration::from_millis(ahead_ms.unsigned_abs()));
    let side = if ahead_ms < 0 { "behind" } else { "ahead of" };
    format!(
        "this machine's clock is {span} {side} the other members' clocks: set the wrong one, for \
         example with `timedatectl set-ntp true`"
    )
}

/// An error of the storage, as text.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreFault(pub String);

impl fmt::Display for StoreFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_is_told_in_the_largest_unit_of_which_there_are_two() {
        let spans = [0, 1_999, 2_000, 90_400, 599_998, 3_600_000, 10_800_000, 864_000_000];
        let words = ["0 ms", "1999 ms", "2 s", "90 s", "10 min", "60 min", "3 h", "10 days"];
        assert_eq!(spans.map(|ms| in_words(Duration::from_millis(ms))), words);
    }

    #[test]
    fn each_reason_has_its_own_index_and_name() {
        let mut names: Vec<_> = Refused::ALL.iter().map(|r| r.name()).collect();
        assert!(Refused::ALL.iter().enumerate().all(|(i, r)| r.index() == i));
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Refused::ALL.len());
    }
}
