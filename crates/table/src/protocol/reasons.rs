//! The codes in the error of an attempt.
//!
//! Up to protocol version 6, the record of an attempt has no field for these facts. They are stored
//! in its error, and voters of those versions read them there. So these constants are a part of the
//! format of the table: with another wording, voters would compute different tables. Only this
//! module reads them, and the rules get typed values.

use super::attempts::{AttemptEnd, AttemptRecord};
use super::subtasks::{LEFT_OUT_CALLS, STOPPED_BEFORE_REPLACING, Skipped, WAITS_FOR_SUBTASKS};

/// Comes before the call in the reason of a wait. The call has eight hexadecimal digits.
const CALL: &str = " (call ";
/// Ends the reason of a wait if [`RecordedWait::has_not_read`] is set.
const NOT_READ: &str = ", and has not read those of its last start";
/// Since version 7, these come before the two numbers of [`RecordedWait::skipped`].
const SKIPPED: &str = ", skips ";
const REPLACED: &str = " of earlier starts, and adds others in place of ";
/// Since version 8, this begins the reason of an attempt that waits, but not for subtasks.
pub(crate) const WAITS_FOR_SIGNALS: &str = "waits for a signal or a deadline";
/// Since version 8, this comes before the number of open waits, at the end of both reasons.
const OPEN_WAITS: &str = "; open waits: ";
/// These begin the reasons of a postponement and of a question.
pub(crate) const RETRY_LATER: &str = "retry later";
pub(crate) const NEEDS_INPUT: &str = "needs input";
/// The workers of Python and TypeScript put this before the error with which they give up.
const GIVE_UP: &str = "GiveUp: ";
/// Begins the error of an attempt whose worker is known to be dead.
const PROCESS_ENDED: &str = "the process of the worker has ended";
/// A part of the error that the workers of all releases send at the time limit of an attempt.
const TIME_LIMIT: &str = "time limit";
/// The error of an attempt that the table ends at its time limit. Python workers look for it.
pub(crate) const TIMED_OUT: &str = "the attempt reached its time limit";
/// Since version 8, it replaces the error of the first attempt if earlier ones were removed.
pub(crate) const FOLLOWS_REMOVED: &str = "earlier attempts are no longer listed";

/// What the history knows of an attempt that has ended to wait for subtasks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RecordedWait {
    /// The call for which it has waited; `None` if a worker has only given a similar reason.
    pub(crate) call: Option<u32>,
    /// Whether it has not read the results for which the attempt before it had waited.
    pub(crate) has_not_read: bool,
    pub(crate) skipped: Option<Skipped>,
}

impl RecordedWait {
    /// The error that stores such a wait.
    pub(crate) fn encode(call: u32, has_not_read: bool, skipped: Option<Skipped>) -> String {
        let middle = match skipped {
            None => String::new(),
            Some(Skipped { total, replaced: 0 }) => format!("{SKIPPED}{total}"),
            Some(Skipped { total, replaced }) => format!("{SKIPPED}{total}{REPLACED}{replaced}"),
        };
        let end = if has_not_read { NOT_READ } else { "" };
        format!("{WAITS_FOR_SUBTASKS}{CALL}{call:08x}){middle}{end}")
    }

    fn decode(error: &str) -> Option<Self> {
        let rest = error.strip_prefix(WAITS_FOR_SUBTASKS)?;
        let replaced = number_after(rest, REPLACED).unwrap_or(0);
        Some(RecordedWait {
            call: decode_call(rest),
            has_not_read: rest.ends_with(NOT_READ),
            skipped: number_after(rest, SKIPPED).map(|total| Skipped { total, replaced }),
        })
    }
}

/// Adds the number of open waits to the `reason` of an attempt that ends to wait.
pub(crate) fn with_open_waits(reason: &str, count: u64) -> String {
    format!("{reason}{OPEN_WAITS}{count}")
}

/// The error of a parent may quote that of its subtask, so only the beginning counts.
fn gives_up_with(error: &str, reason: &str) -> bool {
    error.trim_start_matches(GIVE_UP).starts_with(reason)
}

fn number_after(text: &str, words: &str) -> Option<u64> {
    let (_, rest) = text.split_once(words)?;
    rest.split([' ', ',', ';']).next()?.parse().ok()
}

fn decode_call(text: &str) -> Option<u32> {
    let digits = text.strip_prefix(CALL)?.get(..8)?;
    u32::from_str_radix(digits, 16).ok()
}

impl AttemptRecord {
    /// The wait for subtasks with which it has ended.
    pub(crate) fn subtask_wait(&self) -> Option<RecordedWait> {
        if self.end != Some(AttemptEnd::Released) {
            return None;
        }
        RecordedWait::decode(&self.error)
    }

    /// Whether it has ended to wait for subtasks.
    pub fn has_awaited_subtasks(&self) -> bool {
        self.subtask_wait().is_some()
    }

    /// The number of open waits with which it has ended, if it has ended to wait for those too.
    pub(crate) fn open_waits(&self) -> Option<u64> {
        if self.has_awaited() { number_after(&self.error, OPEN_WAITS) } else { None }
    }

    /// Whether a wait of its task was open when it ended in order to wait.
    pub fn has_open_waits(&self) -> bool {
        self.open_waits().is_some_and(|count| count > 0)
    }

    /// Whether it has ended to wait for subtasks, signals or deadlines.
    pub fn has_awaited(&self) -> bool {
        let is_released = self.end == Some(AttemptEnd::Released);
        self.has_awaited_subtasks() || (is_released && self.error.starts_with(WAITS_FOR_SIGNALS))
    }

    /// In place of how many finished subtasks it has added others.
    pub fn replaced_subtasks(&self) -> u64 {
        self.subtask_wait().and_then(|wait| wait.skipped).map_or(0, |skipped| skipped.replaced)
    }

    /// Whether it has failed its task in place of doing that.
    pub(crate) fn has_stopped_before_replacing(&self) -> bool {
        self.end == Some(AttemptEnd::Failed) && gives_up_with(&self.error, STOPPED_BEFORE_REPLACING)
    }

    /// Whether it has failed its task, because it has skipped calls of earlier attempts.
    pub fn has_left_out_calls(&self) -> bool {
        gives_up_with(&self.error, LEFT_OUT_CALLS)
    }

    /// Whether it has ended with a question.
    pub fn has_asked(&self) -> bool {
        self.end == Some(AttemptEnd::Released) && self.error.starts_with(NEEDS_INPUT)
    }

    /// Whether it has ended with a question or a postponement.
    pub(crate) fn has_paused(&self) -> bool {
        let has_reason = self.error.starts_with(RETRY_LATER) || self.error.starts_with(NEEDS_INPUT);
        self.end == Some(AttemptEnd::Released) && has_reason
    }

    /// Whether the history has lost the attempts before this one.
    pub(crate) fn follows_removed(&self) -> bool {
        self.error == FOLLOWS_REMOVED
    }

    /// Whether it has ended with a postponement.
    pub fn has_postponed(&self) -> bool {
        self.end == Some(AttemptEnd::Released) && self.error.starts_with(RETRY_LATER)
    }

    /// Whether it was lost because its lease has expired, while its worker may still run.
    pub(crate) fn has_expired(&self) -> bool {
        self.end == Some(AttemptEnd::Lost) && !self.error.starts_with(PROCESS_ENDED)
    }
}

/// The error of an attempt whose worker is known to be dead. `cause` may be empty.
pub(crate) fn process_ended(cause: &str) -> String {
    if cause.is_empty() {
        return PROCESS_ENDED.into();
    }
    format!("{PROCESS_ENDED}: {cause}")
}

/// Whether a worker reports with `error` that its attempt has reached the time limit.
pub(crate) fn reports_time_limit(error: &str) -> bool {
    error.contains(TIME_LIMIT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::subtasks::KEY_HELD_BY;

    #[test]
    fn a_wait_is_stored_as_in_protocol_version_6() {
        let first = "waits for subtasks (call 00c0ffee)";
        let again = "waits for subtasks (call 00c0ffee), and has not read those of its last start";
        for (stored, has_not_read) in [(first, false), (again, true)] {
            assert_eq!(RecordedWait::encode(0xc0_ffee, has_not_read, None), stored);

            let wait = RecordedWait { call: Some(0xc0_ffee), has_not_read, skipped: None };
            assert_eq!(RecordedWait::decode(stored), Some(wait));
        }

        let without_call = RecordedWait { call: None, has_not_read: false, skipped: None };
        assert_eq!(RecordedWait::decode("waits for subtasks (call é)"), Some(without_call));
        assert_eq!(RecordedWait::decode("waits for a reply"), None);
    }

    #[test]
    fn a_dead_worker_and_a_time_limit_are_stored_as_in_protocol_version_6() {
        assert_eq!(process_ended(""), "the process of the worker has ended");
        assert_eq!(process_ended("signal 9"), "the process of the worker has ended: signal 9");
        assert_eq!(TIMED_OUT, "the attempt reached its time limit");
        assert!(reports_time_limit(TIMED_OUT));
        assert!(!reports_time_limit("exit code 1"));
    }

    #[test]
    fn skipped_subtasks_and_open_waits_keep_their_stored_words() {
        let skipped = Some(Skipped { total: 5, replaced: 2 });
        let stored = "waits for subtasks (call 00000001), skips 5 of earlier starts, and adds \
            others in place of 2; open waits: 3";
        assert_eq!(with_open_waits(&RecordedWait::encode(1, false, skipped), 3), stored);

        let wait = RecordedWait { call: Some(1), has_not_read: false, skipped };
        assert_eq!(RecordedWait::decode(stored), Some(wait));
        assert_eq!(number_after(stored, OPEN_WAITS), Some(3));
    }

    #[test]
    fn pauses_and_marks_keep_their_stored_words() {
        assert_eq!(RETRY_LATER, "retry later");
        assert_eq!(NEEDS_INPUT, "needs input");
        assert_eq!(WAITS_FOR_SIGNALS, "waits for a signal or a deadline");
        assert_eq!(FOLLOWS_REMOVED, "earlier attempts are no longer listed");
        assert_eq!(KEY_HELD_BY, "waits for the key of ");
    }

    #[test]
    fn a_stopped_start_is_known_by_its_own_error_in_every_language() {
        let replacing = "this start would add subtasks in place of finished ones (2 in q)";
        let left_out = "this start has left out calls of `subtasks` that an earlier one has made,";
        for (error, reason) in [(replacing, STOPPED_BEFORE_REPLACING), (left_out, LEFT_OUT_CALLS)] {
            assert!(gives_up_with(error, reason));
            assert!(gives_up_with(&format!("GiveUp: {error}"), reason));
            assert!(!gives_up_with(&format!("TaskFailed: GiveUp: {error}"), reason));
        }
    }
}
