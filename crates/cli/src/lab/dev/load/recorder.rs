//! Counts the operations of one kind from their offer to their end, with a histogram of delays.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Further distinct errors are counted together, as [`OTHER_ERRORS`].
const MAX_ERRORS: usize = 16;
const OTHER_ERRORS: &str = "other errors";

/// What has become of the operations of one kind; the field names are part of the interface.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub(crate) struct Figures {
    pub(crate) offered: u64,
    pub(crate) done: u64,
    /// Those among the done whose delay ended while the load lasted.
    pub(crate) done_during_load: u64,
    /// Those that are not done: the sum of `refused`, `under_way` and `unanswered`.
    pub(crate) lost: u64,
    /// Those among the lost for which a call has failed.
    pub(crate) refused: u64,
    /// The error of the first of these.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) first_error: Option<String>,
    /// Those among the lost that the mesh has acknowledged, or given to an agent.
    pub(crate) under_way: u64,
    /// Those among the lost whose call has not returned.
    pub(crate) unanswered: u64,
    /// Also those after which an agent has tried again.
    pub(crate) errors: Vec<ErrorCount>,
    /// How long after the end of the load the last one was done.
    pub(crate) drain_ms: u64,
    /// The delays are absent if nothing has arrived.
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
    pub(crate) max_ms: Option<f64>,
}

/// The errors that differ only in their numbers, with the text of the first.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct ErrorCount {
    pub(crate) error: String,
    pub(crate) count: u64,
}

pub(super) struct Recorder {
    /// From the clock, so that what an earlier run has left in a data folder has lower ids.
    first_id: u64,
    state: Mutex<State>,
    /// Notified when no operation is open any more.
    emptied: Notify,
}

#[derive(Default)]
struct State {
    end_of_load: Option<Instant>,
    offered: u64,
    done: u64,
    done_during_load: u64,
    refused: u64,
    under_way: u64,
    drain: Duration,
    first_error: Option<String>,
    /// By their text without digits.
    errors: BTreeMap<String, ErrorCount>,
    /// The operations that have not ended, by id.
    open: HashMap<u64, Open>,
    /// The number of delays, by their microseconds rounded up to three digits.
    delays: BTreeMap<u64, u64>,
}

struct Open {
    /// When it was due. Its delay counts from then, so a load that starts late is not hidden.
    due: Instant,
    is_acknowledged: bool,
    arrived: Option<Instant>,
}

impl State {
    fn acknowledge(&mut self, id: u64) {
        if let Some(open) = self.open.get_mut(&id)
            && !open.is_acknowledged
        {
            open.is_acknowledged = true;
            self.under_way += 1;
        }
    }

    fn count_error(&mut self, mut error: String) {
        let mut key = error.replace(|letter: char| letter.is_ascii_digit(), "");
        if self.errors.len() >= MAX_ERRORS && !self.errors.contains_key(&key) {
            key = OTHER_ERRORS.into();
            error = OTHER_ERRORS.into();
        }
        self.errors.entry(key).or_insert(ErrorCount { error, count: 0 }).count += 1;
    }
}

impl Default for Recorder {
    fn default() -> Self {
        let first_id = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64);
        Recorder { first_id, state: Mutex::default(), emptied: Notify::new() }
    }
}

impl Recorder {
    pub(super) fn set_end_of_load(&self, end: Instant) {
        self.state.lock().end_of_load = Some(end);
    }

    /// Returns the id of a new operation. Ids grow.
    pub(super) fn offer(&self, due: Instant) -> u64 {
        let mut state = self.state.lock();
        let id = self.first_id + state.offered;
        state.offered += 1;
        state.open.insert(id, Open { due, is_acknowledged: false, arrived: None });
        id
    }

    /// Notes that the call has succeeded. The operation is then under way until it is done.
    pub(super) fn acknowledge(&self, id: u64) {
        self.state.lock().acknowledge(id);
    }

    /// Ends the delay of an operation, and returns whether it is open. A second arrival does not
    /// count.
    pub(super) fn arrive(&self, id: u64) -> bool {
        let state = &mut *self.state.lock();
        state.acknowledge(id);
        let Some(open) = state.open.get_mut(&id) else { return false };
        if open.arrived.is_none() {
            open.arrived = Some(Instant::now());
            *state.delays.entry(bucket(open.due.elapsed())).or_default() += 1;
        }
        true
    }

    pub(super) fn finish(&self, id: u64) {
        self.arrive(id);
        let state = &mut *self.state.lock();
        let Some(open) = self.close(state, id) else { return };
        state.under_way -= 1;
        state.done += 1;

        let Some(end) = state.end_of_load else { return };
        state.drain = Instant::now().saturating_duration_since(end);
        if open.arrived.is_some_and(|arrived| arrived <= end) {
            state.done_during_load += 1;
        }
    }

    /// Notes that the call has failed. Returns false if the operation has taken effect anyway.
    pub(super) fn refuse(&self, id: u64, error: &dyn Display) -> bool {
        self.note_error(error);
        let state = &mut *self.state.lock();
        if state.open.get(&id).is_none_or(|open| open.is_acknowledged) {
            return false;
        }
        self.close(state, id);
        state.refused += 1;
        state.first_error.get_or_insert_with(|| error.to_string());
        true
    }

    /// Counts an error without ending an operation.
    pub(super) fn note_error(&self, error: &dyn Display) {
        let error = error.to_string();
        self.state.lock().count_error(error);
    }

    fn close(&self, state: &mut State, id: u64) -> Option<Open> {
        let open = state.open.remove(&id)?;
        if state.open.is_empty() {
            self.emptied.notify_one();
        }
        Some(open)
    }

    /// Waits until no operation is open.
    pub(super) async fn until_empty(&self) {
        while !self.state.lock().open.is_empty() {
            self.emptied.notified().await;
        }
    }

    /// The figures so far, in which an open operation counts as lost.
    pub(super) fn figures(&self) -> Figures {
        let state = self.state.lock();
        let count: u64 = state.delays.values().sum();
        let percentile = |percent: u64| {
            let mut seen = 0;
            let (micros, _) = state.delays.iter().find(|(_, of_bucket)| {
                seen += **of_bucket;
                seen * 100 >= count * percent
            })?;
            Some(*micros as f64 / 1_000.0)
        };
        Figures {
            offered: state.offered,
            done: state.done,
            done_during_load: state.done_during_load,
            lost: state.offered - state.done,
            refused: state.refused,
            first_error: state.first_error.clone(),
            under_way: state.under_way,
            unanswered: state.open.len() as u64 - state.under_way,
            errors: state.errors.values().cloned().collect(),
            drain_ms: state.drain.as_millis() as u64,
            p50_ms: percentile(50),
            p99_ms: percentile(99),
            max_ms: percentile(100),
        }
    }
}

fn bucket(delay: Duration) -> u64 {
    let micros = delay.as_micros() as u64;
    micros.next_multiple_of(10_u64.pow(micros.checked_ilog10().unwrap_or(0).saturating_sub(2)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_operation_counts_once_and_one_without_an_end_is_lost() {
        let recorder = Recorder::default();
        recorder.set_end_of_load(Instant::now() + Duration::from_millis(600));
        let ids = Vec::from_iter((0..105).map(|_| recorder.offer(Instant::now())));
        for id in &ids[..100] {
            tokio::time::advance(Duration::from_millis(10)).await;
            recorder.finish(*id);
            recorder.finish(*id);
        }
        assert!(!recorder.refuse(ids[0], &"error 0"), "it is done already");
        assert!(recorder.refuse(ids[100], &"error 1"));
        assert!(recorder.refuse(ids[101], &"error 22"));
        assert!(!recorder.arrive(ids[101]));
        recorder.acknowledge(ids[102]);
        let expected = Figures {
            offered: 105,
            done: 100,
            done_during_load: 60,
            lost: 5,
            refused: 2,
            first_error: Some("error 1".into()),
            under_way: 1,
            unanswered: 2,
            errors: vec![ErrorCount { error: "error 0".into(), count: 3 }],
            drain_ms: 400,
            p50_ms: Some(500.0),
            p99_ms: Some(990.0),
            max_ms: Some(1_000.0),
        };
        assert_eq!(recorder.figures(), expected);
        assert_eq!(bucket(Duration::from_micros(1_234_567)), 1_240_000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_was_taken_during_the_load_counts_for_it_once_it_is_finished() {
        let recorder = Recorder::default();
        recorder.set_end_of_load(Instant::now() + Duration::from_secs(1));
        let id = recorder.offer(Instant::now());
        assert!(recorder.arrive(id));
        assert!(!recorder.refuse(id, &"only the answer was lost"));
        let held = recorder.figures();
        assert_eq!((held.under_way, held.done_during_load), (1, 0));

        tokio::time::advance(Duration::from_secs(60)).await;
        recorder.finish(id);
        let finished = recorder.figures();
        assert_eq!((finished.under_way, finished.done_during_load), (0, 1));
    }

    #[test]
    fn errors_beyond_the_limit_are_counted_together() {
        let recorder = Recorder::default();
        for length in 0..MAX_ERRORS + 5 {
            recorder.note_error(&"e".repeat(length));
        }
        let others = ErrorCount { error: OTHER_ERRORS.into(), count: 5 };
        assert_eq!(recorder.figures().errors[MAX_ERRORS..], [others]);
    }
}
