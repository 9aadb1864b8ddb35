//! The failures that a queue has forgotten, as readers, backups, recoveries and merges get them
//! (ADR 0154). Since version 6.

use serde::{Deserialize, Serialize};

use super::Name;

/// The most [`ForgottenFailures`] in one message.
pub const FAILURES_PER_PAGE: usize = 32;
/// The most ids of a [`FailureCount`].
pub const MAX_FAILED_IDS: usize = 64;

/// No id has a space, so a key with this suffix names no batch.
const END_SUFFIX: &str = " end";

/// The key of the count that is the highest number among the forgotten members of `batch`. It is
/// stored, exported and merged like the counts of failures. Since version 8.
pub fn end_key(batch: &str) -> String {
    format!("{batch}{END_SUFFIX}")
}

/// The inverse of [`end_key`].
pub fn batch_of_end_key(key: &str) -> Option<&str> {
    key.strip_suffix(END_SUFFIX)
}

/// The tasks that had failed or were cancelled when they were forgotten.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FailureCount {
    /// How many there are.
    pub count: u64,
    /// Hashes of the ids of the first ones. Such a task stops counting when it is added again.
    pub ids: Vec<u64>,
}

/// The forgotten failures of one queue or batch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ForgottenFailures {
    /// The queue.
    pub queue: Name,
    /// `None` for the whole queue, which includes its batches. It may also be an [`end_key`].
    pub batch: Option<String>,
    /// Those since the queue was last cleared.
    pub failures: FailureCount,
    /// When that was, in milliseconds since 1970; 0 if it is not known.
    pub cleared_ms: u64,
}
