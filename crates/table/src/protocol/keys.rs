//! What treats the tasks of one key as a conversation (ADR 0175): its last result, and the requests
//! that list, cancel or forget them. Since version 8.

use serde::{Deserialize, Serialize};

use super::tasks::{Task, TaskState};
use super::{encode, hash_prefix};

/// An upper bound of the encoded length of a key or a prefix with a cursor, in bytes.
pub(super) const KEY_REQUEST_BYTES: usize = 2_100;
/// In the postponements of a task with a result, this bit says that a later result has replaced
/// it. The other bits then have the [`tag_of_task`] of that one.
const REPLACED: u32 = 1 << 31;

/// Selects tasks by their [keys](super::tasks::TaskSpec::key). The text is one line of 1 to 256
/// characters, and has no wildcards.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Keys {
    /// The tasks with this key.
    Exact(String),
    /// The tasks whose keys begin with this text.
    Prefix(String),
}

impl Keys {
    /// The tasks with `key`.
    #[must_use]
    pub fn exact(key: impl Into<String>) -> Self {
        Keys::Exact(key.into())
    }

    /// The tasks whose keys begin with `prefix`.
    #[must_use]
    pub fn prefix(prefix: impl Into<String>) -> Self {
        Keys::Prefix(prefix.into())
    }

    /// The key or the prefix.
    #[must_use]
    pub fn text(&self) -> &str {
        let (Keys::Exact(text) | Keys::Prefix(text)) = self;
        text
    }

    /// Whether it selects the tasks with `key`.
    #[must_use]
    pub fn matches(&self, key: &str) -> bool {
        match self {
            Keys::Exact(wanted) => key == wanted,
            Keys::Prefix(prefix) => key.starts_with(prefix),
        }
    }
}

/// The place of a task among those with keys, which are sorted like this.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct KeyCursor {
    /// Its key.
    pub key: String,
    /// Its number.
    pub number: u64,
}

/// Asks for the next tasks of some keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyQuery {
    /// Which tasks.
    pub keys: Keys,
    /// Only tasks in this state.
    pub state: Option<TaskState>,
    /// Only tasks that wait for a reply.
    pub only_questions: bool,
    /// Only tasks that follow this place.
    pub after: Option<KeyCursor>,
}

/// What one step of a [`KeyQuery`] has found.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct KeyPage {
    /// Sorted by their keys, and then by their numbers.
    pub found: Vec<Task>,
    /// The `after` of the next step, unless this was the last.
    pub next: Option<KeyCursor>,
}

/// One step of cancelling or forgetting the tasks of some keys. The newest tasks of a key go first,
/// so that none of them begins meanwhile.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EndKeys {
    /// Which tasks.
    pub keys: Keys,
    /// Whether all are forgotten with their descendants. Otherwise the unfinished are cancelled.
    pub forgets: bool,
    /// Only tasks that precede this place.
    pub before: Option<KeyCursor>,
}

/// The last result of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LastResult {
    /// No task of the key is done.
    None,
    /// The task that has it.
    Of {
        /// Its id.
        id: String,
        /// The fence of the attempt that has finished it.
        fence: u64,
    },
    /// It is forgotten while older ones are kept, or an exclusion withholds it.
    Gone,
    /// The task that asks has no key.
    NoKey,
}

/// What a request to forget tasks by their ids has done.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Forgotten {
    /// How many of them it has forgotten. Their descendants are not counted.
    pub count: u64,
    /// The ids of the others.
    pub skipped: Vec<(String, SkipReason)>,
}

/// Why a task was not forgotten.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SkipReason {
    /// The queue has no such task. A request that is repeated after an election gets this too.
    Unknown,
    /// Another node or agent has added it, and the request was limited to the caller's own tasks.
    NotOwn,
    /// It is cancelled, and keeps its key until its attempt has stopped. Only a mesh with a member
    /// of release 0.1.6 skips such a task.
    Stopping,
}

impl SkipReason {
    /// The name in JSON and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::NotOwn => "not_own",
            Self::Stopping => "stopping",
        }
    }
}

/// Tells a task from others, also from an earlier one with its id.
fn tag_of_task(task: &Task) -> u32 {
    let hash = blake3::hash(&encode(&(&task.spec.id, task.details.added_ms)));
    hash_prefix(hash.as_bytes()) as u32 & !REPLACED
}

/// The marks of a conversation are in its tasks, so that each backup, merge and table of version 7
/// keeps them. The encoding of a task cannot grow, so they use two fields of its progress that are
/// free: no stored task is throttled, and one with a result is not postponed.
impl Task {
    /// Whether it has read the last result of its key, was read as that, or has replaced such a
    /// task.
    pub(crate) fn is_in_conversation(&self) -> bool {
        self.details.progress.as_ref().is_some_and(|progress| progress.is_throttled)
    }

    pub(crate) fn mark_as_in_conversation(&mut self) {
        self.details.change_progress(|progress| progress.is_throttled = true);
    }

    /// The tag of the task whose result has replaced this one's.
    fn replaced_by(&self) -> Option<u32> {
        let bits = self.details.progress.as_ref()?.postponements;
        (bits & REPLACED != 0).then_some(bits & !REPLACED)
    }

    /// Notes that `later` has had a result, which stays known when that task is gone.
    pub(crate) fn mark_as_replaced_by(&mut self, later: &Task) {
        let tag = self.replaced_by().unwrap_or_else(|| tag_of_task(later));
        self.details.change_progress(|progress| progress.postponements = REPLACED | tag);
    }

    /// Whether its result is too old for `reader`. A task whose own result was withheld, and that
    /// runs again, gets the one that it had replaced.
    pub(crate) fn is_outdated_for(&self, reader: &Task) -> bool {
        self.replaced_by().is_some_and(|tag| tag != tag_of_task(reader))
    }

    /// Whether it has the last result of a conversation.
    pub(crate) fn has_last_result(&self) -> bool {
        self.is_in_conversation() && self.result.is_some() && self.replaced_by().is_none()
    }
}
