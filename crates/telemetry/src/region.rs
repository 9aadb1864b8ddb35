//! Buffers the signals of this process's nodes until they are exported, one buffer per region.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use knhk_mesh::identity::NodeId;
use parking_lot::Mutex;

use crate::registry::{Entity, Event, Span, TelemetrySignal, metric};
use crate::settings::{Batching, Sampler};
use crate::table::Table;

/// A span that has ended. Times are nanoseconds since 1970.
pub(crate) struct FinishedSpan {
    pub(crate) span: Span,
    /// The trace id and the span id.
    pub(crate) context: [u8; 24],
    pub(crate) parent: Option<[u8; 24]>,
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) has_failed: bool,
}

pub(crate) struct Region {
    pub(crate) entity: Entity,
    pub(crate) start: u64,
    /// Resource attributes that extend or override those of the entity.
    pub(crate) resource: Vec<(String, String)>,
    /// Indexed by [`TelemetrySignal`].
    pub(crate) batches: [Batching; 3],
    pub(crate) sampler: Sampler,
    pub(crate) exports_events: bool,
    pub(crate) state: Mutex<State>,
}

#[derive(Default)]
pub(crate) struct State {
    /// Counters and histograms. They include nodes that have stopped, so that they never decrease.
    pub(crate) totals: Table,
    /// The current gauges of each running node.
    pub(crate) gauges: BTreeMap<NodeId, Table>,
    pub(crate) spans: VecDeque<FinishedSpan>,
    pub(crate) events: VecDeque<(u64, Event)>,
    /// Whether the last export of each [`TelemetrySignal`] succeeded.
    pub(crate) exports: [Option<bool>; 3],
}

impl State {
    /// Whether the last export of every signal succeeded; `None` if no result is recorded.
    pub(crate) fn is_up(&self) -> Option<bool> {
        self.exports.iter().flatten().copied().min()
    }

    pub(crate) fn count_dropped(&mut self, signal: TelemetrySignal, items: usize) {
        self.totals.record(metric::telemetry_dropped(signal), items as f64);
    }
}

impl Region {
    pub(crate) fn metrics(&self) -> Table {
        let state = self.state.lock();
        let mut all = state.totals.clone();
        state.gauges.values().for_each(|node| all.merge(node));
        if let Some(is_up) = state.is_up() {
            all.record(metric::telemetry_collector_up(), is_up.into());
        }
        all
    }

    pub(crate) fn add_span(&self, span: FinishedSpan) {
        let mut state = self.state.lock();
        if state.spans.len() < self.batches[TelemetrySignal::Spans as usize].queue_capacity {
            state.spans.push_back(span);
        } else {
            state.count_dropped(TelemetrySignal::Spans, 1);
        }
    }

    pub(crate) fn add_event(&self, event: Event) {
        let mut state = self.state.lock();
        if state.events.len() < self.batches[TelemetrySignal::Events as usize].queue_capacity {
            state.events.push_back((crate::unix_nanos(), event));
        } else {
            state.count_dropped(TelemetrySignal::Events, 1);
        }
    }
}

/// The regions of the nodes of this process.
pub(crate) type Regions = Arc<Mutex<ByName>>;

#[derive(Clone, Default)]
pub(crate) struct ByName {
    pub(crate) observed: BTreeMap<String, Arc<Region>>,
    /// The region and the gauges of a node that has not joined yet.
    pub(crate) joining: Option<(String, Table)>,
}

/// An occurrence that the process should log.
#[derive(Clone, Debug)]
pub enum Notice {
    /// Exports to this collector have begun to fail, for this reason.
    CollectorDown(String, String),
    /// Exports to this collector succeed again.
    CollectorUp(String),
    /// A node emitted an event.
    Event(Event),
}

pub(crate) fn unix_nanos() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64)
}
