//! How a node hears of finished tasks, and reads them as a stream (ADR 0121). Since version 4.

use serde::{Deserialize, Serialize};

use super::tasks::{Counts, Task};

/// A batch in the log of one group. Each has another time on the table's clock, and all voters
/// agree on it, so a position outlasts restarts and elections.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LogTime {
    /// The random number of the group. The table ignores it.
    pub group: u64,
    /// The table's clock in nanoseconds.
    pub nanos: u64,
}

/// The tasks of a queue that have finished or asked a question since a position.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FinishedIds {
    /// `None` if they cannot be told, so that any task may have finished.
    pub ids: Option<Vec<String>>,
    /// The last batch.
    pub next: LogTime,
    /// How many tasks of the queue wait or are held.
    pub unfinished: u64,
}

/// Where a stream of results goes on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ResultCursor {
    /// In the order in which the tasks were added.
    Added {
        /// The number of the last task that was read.
        number: u64,
        /// When it was added. A queue that is cleared and filled again repeats its numbers.
        added_ms: u64,
    },
    /// In the order in which they finished.
    Finished {
        /// When the last task that was read is forgotten, which follows from when it finished.
        time: LogTime,
        /// Its number.
        number: u64,
    },
}

/// Asks for the next finished tasks of a queue.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResultQuery {
    /// Only the members of this batch.
    pub batch: Option<String>,
    /// What was read last.
    pub after: ResultCursor,
}

/// The reply to a [`ResultQuery`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResultPage {
    /// Without their histories, each with the cursor that follows it.
    pub tasks: Vec<(ResultCursor, Task)>,
    /// It may also pass the tasks of other batches.
    pub next: ResultCursor,
    /// Whether the next page may have tasks without another one finishing.
    pub has_more: bool,
    /// How many tasks of the queue or the batch are unfinished.
    pub unfinished: u64,
    /// Those of the whole queue.
    pub counts: Counts,
    /// See [`Counts::forgotten`].
    pub forgotten: u64,
}
