//! Counts the operations of one kind from their offer to their end, with a histogram of delays.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::Instant;

/// What has become of the operations of one kind; the field names are part of the interface.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub(crate) struct Figures {
    pub(crate) offered: u64,
    pub(crate) done: u64,
    /// Those that are not done, whatever the cause.
    pub(crate) lost: u64,
    /// Those among the lost for which a call has failed.
    pub(crate) refused: u64,
    /// The error of the first of these.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) first_error: Option<String>,
    /// The delays are absent if nothing has arrived.
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
    pub(crate) max_ms: Option<f64>,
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
    offered: u64,
    done: u64,
    refused: u64,
    first_error: Option<String>,
    /// The operations that have not ended, by id.
    open: HashMap<u64, Open>,
    /// The number of delays, by their microseconds rounded up to three digits.
    delays: BTreeMap<u64, u64>,
}

struct Open {
    /// When it was due. Its delay counts from then, so a load that starts late is not hidden.
    due: Instant,
    has_arrived: bool,
}

impl Default for Recorder {
    fn default() -> Self {
        let first_id = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64);
        Recorder { first_id, state: Mutex::default(), emptied: Notify::new() }
    }
}

impl Recorder {
    /// Returns the id of a new operation. Ids grow.
    pub(super) fn offer(&self, due: Instant) -> u64 {
        let mut state = self.state.lock();
        let id = self.first_id + state.offered;
        state.offered += 1;
        state.open.insert(id, Open { due, has_arrived: false });
        id
    }

    /// Ends the delay of an operation. A second arrival does not count.
    pub(super) fn arrive(&self, id: u64) {
        let state = &mut *self.state.lock();
        if let Some(open) = state.open.get_mut(&id).filter(|open| !open.has_arrived) {
            open.has_arrived = true;
            *state.delays.entry(bucket(open.due.elapsed())).or_default() += 1;
        }
    }

    pub(super) fn finish(&self, id: u64) {
        self.arrive(id);
        self.close(id, |state| state.done += 1);
    }

    pub(super) fn refuse(&self, id: u64, error: &dyn Display) {
        self.close(id, |state| {
            state.refused += 1;
            state.first_error.get_or_insert_with(|| error.to_string());
        });
    }

    fn close(&self, id: u64, count: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        if state.open.remove(&id).is_some() {
            count(&mut state);
            if state.open.is_empty() {
                self.emptied.notify_one();
            }
        }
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
            lost: state.offered - state.done,
            refused: state.refused,
            first_error: state.first_error.clone(),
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
        let ids = Vec::from_iter((0..103).map(|_| recorder.offer(Instant::now())));
        for id in &ids[..100] {
            tokio::time::advance(Duration::from_millis(10)).await;
            recorder.finish(*id);
            recorder.finish(*id);
        }
        recorder.refuse(ids[0], &"too late to count");
        recorder.refuse(ids[100], &"first");
        recorder.refuse(ids[101], &"second");
        let expected = Figures {
            offered: 103,
            done: 100,
            lost: 3,
            refused: 2,
            first_error: Some("first".into()),
            p50_ms: Some(500.0),
            p99_ms: Some(990.0),
            max_ms: Some(1_000.0),
        };
        assert_eq!(recorder.figures(), expected);
        assert_eq!(bucket(Duration::from_micros(1_234_567)), 1_240_000);
    }
}
