//! The lines between the machines. Each fault lasts as long as its guard, so several can overlap.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::TransportKind;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh_machine::{monotonic_lead, now};
use parking_lot::Mutex;

use crate::random::{chance, next_number, up_to_ms};
use crate::timeline::{self, note};

const WITHIN_REGION: Duration = Duration::from_micros(500);
const BETWEEN_REGIONS: Duration = Duration::from_millis(40);
/// A narrow line drops what would wait longer.
const LONGEST_QUEUE: Duration = Duration::from_millis(300);

/// What happens to the datagrams between some nodes and the rest.
#[derive(Clone, Copy, Debug)]
pub enum LineFault {
    /// All are dropped.
    Cut,
    /// Those from these nodes are dropped.
    CutOutgoing,
    /// Those to these nodes are dropped.
    CutIncoming,
    /// Only those from and to this other node are dropped, so that they need a relay.
    CutFrom(usize),
    /// This share is dropped.
    Loss(f64),
    /// Each takes so many milliseconds longer, and up to a quarter more.
    DelayMs(usize),
    /// Each direction carries so many bytes a second.
    BytesPerSecond(u32),
}

struct Active {
    side: Vec<usize>,
    fault: LineFault,
    /// For a narrow line, by direction.
    busy_until: [Duration; 2],
}

type Faults = Arc<Mutex<BTreeMap<u64, Active>>>;

/// The network of a run.
pub struct Lines {
    network: Network,
    faults: Faults,
}

/// Ends its fault when it is dropped.
#[must_use]
pub struct LineGuard {
    faults: Faults,
    key: u64,
}

impl Lines {
    pub(crate) fn new(regions: usize) -> Lines {
        let network = Network::in_memory(0);
        network.set_clock_leads(monotonic_lead);
        let faults = Faults::default();
        let shared = Arc::clone(&faults);
        network.set_shaper(Box::new(move |from, to, bytes| {
            let is_near = from % regions == to % regions;
            let mut delay = if is_near { WITHIN_REGION } else { BETWEEN_REGIONS };
            for active in shared.lock().values_mut() {
                delay += active.delay(from, to, bytes)?;
            }
            Some(delay)
        }));
        Lines { network, faults }
    }

    pub(crate) fn transport_of(&self, node: usize) -> TransportKind {
        TransportKind::QuicOver(self.network.of_node(node))
    }

    /// Applies `fault` between the nodes of `side` and all others.
    pub fn impair(&self, side: &[usize], fault: LineFault) -> LineGuard {
        note!("network: {fault:?} at nodes {side:?}");
        let key = next_number();
        let active = Active { side: side.into(), fault, busy_until: Default::default() };
        self.faults.lock().insert(key, active);
        LineGuard { faults: Arc::clone(&self.faults), key }
    }

    /// Adds the time, addresses, size and fate of each datagram so far to the hash of the run.
    pub(crate) fn hash_datagrams(&self) {
        let trace = self.network.trace();
        timeline::include_in_hash(&trace.hash);
        note!("{} datagrams with {} bytes were sent", trace.datagrams, trace.bytes);
    }
}

impl Active {
    /// `None` drops the datagram.
    fn delay(&mut self, from: usize, to: usize, bytes: usize) -> Option<Duration> {
        let is_outgoing = self.side.contains(&from);
        if is_outgoing == self.side.contains(&to) {
            return Some(Duration::ZERO);
        }
        match self.fault {
            LineFault::Cut => None,
            LineFault::CutOutgoing if is_outgoing => None,
            LineFault::CutIncoming if !is_outgoing => None,
            LineFault::CutFrom(other) if other == from || other == to => None,
            LineFault::Loss(share) if chance(share) => None,
            LineFault::DelayMs(ms) => Some(Duration::from_millis(ms as u64) + up_to_ms(ms / 4)),
            LineFault::BytesPerSecond(rate) => {
                let busy_until = &mut self.busy_until[usize::from(is_outgoing)];
                let queue = busy_until.saturating_sub(now());
                if queue > LONGEST_QUEUE {
                    return None;
                }
                let delay = queue + Duration::from_secs(bytes as u64) / rate;
                *busy_until = now() + delay;
                Some(delay)
            }
            _ => Some(Duration::ZERO),
        }
    }
}

impl Drop for LineGuard {
    fn drop(&mut self) {
        if let Some(Active { side, fault, .. }) = self.faults.lock().remove(&self.key) {
            note!("network: end of {fault:?} at nodes {side:?}");
        }
    }
}
