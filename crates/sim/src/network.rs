//! What the simulated network does to messages: it delays, loses, duplicates or reorders them, or
//! does not carry them at all.

use core::time::Duration;

use knhk_mesh_core::rng::Rng;

use crate::latency::Latency;
use crate::units::{Ms, NodeIx};

/// The network and its faults. They can change while a world runs.
#[derive(Clone, Debug, Default)]
pub struct Network {
    /// How long messages take.
    pub latency: Latency,
    /// Share of the messages that are lost, 0-1.
    pub loss: f64,
    /// Share of the messages that arrive twice, 0-1.
    pub duplicate: f64,
    /// Share of the messages that are delayed by another 50 ms, 0-1.
    pub reorder: f64,
    /// Bytes per second that one node can send, if there is a limit.
    pub bandwidth: Option<u64>,
    /// Directions in which no message arrives.
    pub cuts: Vec<Cut>,
    /// Directions in which this share of the messages is lost, in addition to [`Network::loss`].
    pub lossy: Vec<(Cut, f64)>,
}

/// The messages that one group of nodes sends to another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cut {
    /// Senders.
    pub from: Group,
    /// Receivers.
    pub to: Group,
}

/// Some nodes of a world.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Group {
    /// The nodes from the first index up to, but not including, the second.
    Range(NodeIx, NodeIx),
    /// The nodes of one region.
    Region(usize),
}

impl Network {
    /// The additional delay of a reordered message.
    pub(crate) const REORDER_DELAY: Duration = Duration::from_millis(50);

    /// Cuts the nodes below `at` off from the others, in both directions.
    pub fn split(&mut self, at: NodeIx) {
        let low = Group::Range(0, at);
        let high = Group::Range(at, NodeIx::MAX);
        self.cuts.push(Cut { from: low, to: high });
        self.cuts.push(Cut { from: high, to: low });
    }

    /// Whether messages from `from` can reach `to`.
    #[must_use]
    pub(crate) fn carries(&self, from: NodeIx, to: NodeIx) -> bool {
        !self.cuts.iter().any(|cut| self.crosses(cut, from, to))
    }

    /// Whether messages can pass in both directions, as a link needs it.
    #[must_use]
    pub(crate) fn connects(&self, a: NodeIx, b: NodeIx) -> bool {
        self.carries(a, b) && self.carries(b, a)
    }

    fn crosses(&self, cut: &Cut, from: NodeIx, to: NodeIx) -> bool {
        let contains = |group: Group, node| match group {
            Group::Range(first, end) => (first..end).contains(&node),
            Group::Region(region) => self.latency.region_of(node) == region,
        };
        contains(cut.from, from) && contains(cut.to, to)
    }

    /// The share of the messages from `from` to `to` that is lost; cuts are not considered.
    pub(crate) fn loss_between(&self, from: NodeIx, to: NodeIx) -> f64 {
        let lossy = self.lossy.iter().filter(|(cut, _)| self.crosses(cut, from, to));
        1.0 - lossy.fold(1.0 - self.loss, |arrives, (_, share)| arrives * (1.0 - share))
    }

    /// After how many steps each copy of a message arrives: none if it is lost, two if it is
    /// duplicated.
    #[must_use]
    pub(crate) fn delays(&self, from: NodeIx, to: NodeIx, rng: &mut Rng) -> [Option<Ms>; 2] {
        let lost = !self.carries(from, to) || (self.loss > 0.0 && rng.chance(self.loss));
        if lost {
            return [None, None];
        }
        for (cut, share) in &self.lossy {
            if self.crosses(cut, from, to) && rng.chance(*share) {
                return [None, None];
            }
        }
        let mut delay = self.latency.one_way_ms(from, to, rng);
        if self.reorder > 0.0 && rng.chance(self.reorder) {
            delay += Self::REORDER_DELAY.as_millis() as Ms;
        }
        let duplicated = self.duplicate > 0.0 && rng.chance(self.duplicate);
        let second = duplicated.then(|| delay + self.latency.one_way_ms(from, to, rng));
        [Some(delay), second]
    }
}
