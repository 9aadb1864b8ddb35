//! What the nodes of this process in one region have recorded, until it is exported.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use knhk_mesh::identity::NodeId;

use crate::registry::{Entity, Event, Span, TelemetrySignal, metric};
use crate::table::Table;

/// The most spans, and the most events, that wait for the collector.
const MAX_WAITING: usize = 8_192;

/// A span that has ended. Times are nanoseconds since 1970.
pub(crate) struct Finished {
    pub(crate) span: Span,
    /// The trace id and the span id.
    pub(crate) context: [u8; 24],
    pub(crate) parent: Option<[u8; 24]>,
    pub(crate) start: u64,
    pub(crate) end: u64,
}

pub(crate) struct Region {
    pub(crate) entity: Entity,
    pub(crate) start: u64,
    pub(crate) has_collector: bool,
    pub(crate) state: Mutex<State>,
}

#[derive(Default)]
pub(crate) struct State {
    /// Counters and histograms. They include nodes that have stopped, so that they never fall.
    pub(crate) totals: Table,
    /// The present values of each running node.
    pub(crate) gauges: BTreeMap<NodeId, Table>,
    pub(crate) spans: Vec<Finished>,
    pub(crate) events: Vec<(u64, Event)>,
    /// Whether the last export succeeded.
    pub(crate) is_up: Option<bool>,
}

impl State {
    pub(crate) fn count_dropped(&mut self, signal: TelemetrySignal, items: usize) {
        self.totals.record(metric::telemetry_dropped(signal), items as f64);
    }
}

impl Region {
    pub(crate) fn metrics(&self) -> Table {
        let state = lock(&self.state);
        let mut all = state.totals.clone();
        state.gauges.values().for_each(|node| all.merge(node));
        if let Some(is_up) = state.is_up {
            all.record(metric::telemetry_collector_up(), is_up.into());
        }
        all
    }

    pub(crate) fn add_span(&self, span: Finished) {
        let mut state = lock(&self.state);
        if state.spans.len() < MAX_WAITING {
            state.spans.push(span);
        } else {
            state.count_dropped(TelemetrySignal::Spans, 1);
        }
    }

    pub(crate) fn add_event(&self, event: Event) {
        let mut state = lock(&self.state);
        if state.events.len() < MAX_WAITING {
            state.events.push((crate::unix_nanos(), event));
        } else {
            state.count_dropped(TelemetrySignal::Events, 1);
        }
    }
}

/// The regions of the nodes of this process, by name.
pub(crate) type Regions = Arc<Mutex<BTreeMap<String, Arc<Region>>>>;

/// Something for the log of the process.
#[derive(Clone, Debug)]
pub enum Notice {
    /// Exports to this collector have begun to fail, for this reason.
    CollectorDown(String, String),
    /// They succeed again.
    CollectorUp(String),
    /// Something rare happened in a node.
    Event(Event),
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn unix_nanos() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64)
}
