//! Queries that look at a whole queue: a search, its failures by cause, and its last hour.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Deref;

use serde::{Deserialize, Serialize};

use super::NodeKey;
use super::attempts::AttemptEnd;
use super::tasks::{PayloadRef, Task, TaskState};

/// The longest text of a search, and the longest cause, in characters.
pub const MAX_SEARCH: usize = 200;
/// The length of one interval of an activity, in milliseconds.
pub const INTERVAL_MS: u64 = 10_000;
/// An activity has this many intervals, which make an hour.
pub const INTERVALS: usize = 360;
/// The most attempts of an activity. Their encoding stays below 64 KiB.
pub const MAX_SPANS: usize = 200;
/// The most groups of failures in an answer, and the most that are counted to find the largest.
pub const MAX_GROUPS: usize = 25;
const MAX_COUNTED_GROUPS: usize = 2_048;

/// Which tasks to find. A task has to meet all conditions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Search {
    /// Its state, according to the leaders.
    pub state: Option<TaskState>,
    /// A part of its id, its error, or its inline body or result. The case of ASCII letters is
    /// ignored.
    pub text: String,
    /// The [cause](FailureGroup::cause) of its error.
    pub cause: Option<String>,
    /// The number of the task after which the search begins.
    pub after: u64,
}

impl Search {
    /// Whether its texts are within [`MAX_SEARCH`].
    #[doc(hidden)]
    pub fn is_bounded(&self) -> bool {
        self.cause.iter().chain([&self.text]).all(|text| text.chars().count() <= MAX_SEARCH)
    }

    /// Returns the test for all conditions except `after`.
    #[doc(hidden)]
    pub(crate) fn matcher(&self) -> impl FnMut(&Task) -> bool {
        let wanted = self.text.to_ascii_lowercase();
        let mut buffer = String::new();

        move |task| {
            if self.state.is_some_and(|state| state != task.state()) {
                return false;
            }
            if !wanted.is_empty() && !contains_text(task, &wanted, &mut buffer) {
                return false;
            }
            self.cause.as_ref().is_none_or(|cause| *cause == cause_of(main_line(&task.error)))
        }
    }
}

/// Asks for the next members of a batch. Since version 5.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BatchQuery {
    /// The name of the batch.
    pub batch: String,
    /// Only tasks in this state.
    pub state: Option<TaskState>,
    /// Only tasks that wait for a reply.
    pub only_questions: bool,
    /// Only tasks with a greater number.
    pub after: u64,
}

/// What one step of a [`Search`] or a [`BatchQuery`] has found.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SearchStep {
    /// In the order of their numbers.
    pub found: Vec<Task>,
    /// The number after which the search goes on, unless it has reached the end.
    pub next: Option<u64>,
}

pub(crate) fn searched_texts(task: &Task) -> impl Iterator<Item = &[u8]> {
    let inline = task.result.iter().chain([&task.spec.body]).filter_map(|payload| {
        match payload.borrowed() {
            PayloadRef::Bytes(bytes) => Some(bytes),
            PayloadRef::File(_) => None,
        }
    });
    [task.spec.id.as_bytes(), task.error.as_bytes()].into_iter().chain(inline)
}

/// Whether a text of `task` contains `wanted`, which is in lower case. `buffer` saves allocations.
fn contains_text(task: &Task, wanted: &str, buffer: &mut String) -> bool {
    for bytes in searched_texts(task) {
        buffer.clear();
        buffer.push_str(&String::from_utf8_lossy(bytes));
        buffer.make_ascii_lowercase();
        if buffer.contains(wanted) {
            return true;
        }
    }
    false
}

/// The line of an error that says what went wrong: the last one that is neither a stack frame nor
/// the closing remark of a runtime.
fn main_line(error: &str) -> &str {
    const SKIPPED: [&str; 6] = [" ", "\t", "}", "note: ", "Node.js v", "stack backtrace:"];

    let mut lines = error.lines().rev().filter(|line| !line.trim().is_empty());
    let last = lines.clone().next().unwrap_or_default();
    let main = lines.find(|line| !SKIPPED.iter().any(|start| line.starts_with(start)));
    main.unwrap_or(last).trim()
}

/// Replaces the words that tend to differ between tasks by `*`: those with a digit or a slash, and
/// quoted ones.
fn cause_of(line: &str) -> String {
    let mut words = Vec::new();
    for word in line.split_whitespace() {
        let is_quoted = word.starts_with(['\'', '"', '`']);
        let is_number_or_path = word.contains(|c: char| c.is_ascii_digit() || c == '/');
        words.push(if is_quoted || is_number_or_path { "*" } else { word });
    }

    words.dedup_by(|a, b| *a == "*" && *b == "*");
    words.join(" ").chars().take(MAX_SEARCH).collect()
}

/// The failed tasks whose errors have the same cause.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FailureGroup {
    /// The main line of their errors, with `*` for numbers, paths and quoted words.
    pub cause: String,
    /// How many they are.
    pub count: u64,
    /// The id of one of them.
    pub task: String,
    /// The main line of that task's error.
    pub example: String,
}

impl FailureGroup {
    /// Other crates cannot write the literal of a non-exhaustive struct.
    #[doc(hidden)]
    pub const fn new(cause: String, count: u64, task: String, example: String) -> Self {
        FailureGroup { cause, count, task, example }
    }
}

/// The largest groups of `failed`, the largest first.
pub(crate) fn group_failures<T: Deref<Target = Task>>(
    failed: impl Iterator<Item = T>,
) -> Vec<FailureGroup> {
    struct Counted<T> {
        count: u64,
        first: T,
    }

    let mut by_cause = BTreeMap::new();
    for task in failed {
        let cause = cause_of(main_line(&task.error));
        if by_cause.len() < MAX_COUNTED_GROUPS || by_cause.contains_key(&cause) {
            by_cause.entry(cause).or_insert(Counted { count: 0, first: task }).count += 1;
        }
    }

    let mut groups: Vec<_> = by_cause.into_iter().collect();
    groups.sort_unstable_by_key(|(_, group)| (Reverse(group.count), group.first.number));

    let mut largest = Vec::new();
    for (cause, Counted { count, first }) in groups.into_iter().take(MAX_GROUPS) {
        let example = main_line(&first.error).into();
        largest.push(FailureGroup { cause, count, task: first.spec.id.clone(), example });
    }
    largest
}

/// How many attempts ended in one interval.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Interval {
    /// Those with a result.
    pub done: u32,
    /// Those that failed, timed out or were lost.
    pub failed: u32,
}

/// The attempts of the last hour.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LastHour {
    /// The time of the answer, in milliseconds since 1970.
    pub now_ms: u64,
    /// The oldest first. The last one contains `now_ms`.
    pub intervals: Vec<Interval>,
    /// Those that run, and then those that ended last.
    pub spans: Vec<Span>,
}

/// An attempt, without its error and its output.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Span {
    /// The id of its task.
    pub task: String,
    /// Its position among the attempts that count, from 1.
    pub number: u32,
    /// The fence that the worker got with the task.
    pub fence: u64,
    /// The node of the worker.
    pub node: NodeKey,
    /// The agent of the worker; empty for the node itself.
    pub agent: String,
    /// When it began, in milliseconds since 1970.
    pub started_ms: u64,
    /// How long it ran or has run so far, in milliseconds.
    pub duration_ms: u64,
    /// `None` while it runs.
    pub end: Option<AttemptEnd>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_is_the_main_line_without_what_varies() {
        for (error, cause) in [
            ("exit status: 1: Traceback\n  File \"a.py\"\nKeyError: 'a'\n\n", "KeyError: *"),
            ("TypeError: x is null\n    at f (a.js:1)\n\nNode.js v20.1.0", "TypeError: x is null"),
            ("panicked at a.rs:1:\nno row 17\nnote: run with `RUST_BACKTRACE=1`", "no row *"),
            ("cannot open src/a.rs 12 times", "cannot open * times"),
            ("  only indented", "only indented"),
            ("", ""),
        ] {
            assert_eq!(cause_of(main_line(error)), cause);
        }
        assert_eq!(cause_of(&"é".repeat(500)).chars().count(), MAX_SEARCH);
    }
}
