//! Spans for records and gossip operations. A sampled record carries its author's span context
//! under the signature, so forwarding nodes cannot change it. Instead, each derives its span id
//! from that context and its own node id. The next hop can thus compute its parent span, and a
//! trace shows the path of the record.

use std::mem::take;
use std::time::Duration;

use knhk_mesh::identity::NodeId;
use knhk_mesh::observer::Handled;
use knhk_mesh_core::node::Node;
use knhk_mesh_core::telemetry::Operation;
use knhk_mesh_core::time::Now;

use super::{NodeTracer, Recorder, labels, state};
use crate::region::{FinishedSpan, unix_nanos};
use crate::registry::{Span, TelemetrySignal, span};

/// Older records make no spans, because each node that joins receives all of them.
const MAX_AGE_MS: u64 = 600_000;
/// Limit per second, because an author could mark all its records as sampled.
const MAX_SPANS_PER_AUTHOR: usize = 256;

impl Recorder {
    pub(super) fn samples(&mut self, operation: Operation) -> bool {
        // Only a change of the status makes a span, and that is too rare for sampling.
        if operation == Operation::PartitionCheck {
            return self.sample_rate > 0.0;
        }

        // An idle mesh makes no spans, because they would outnumber those of work.
        let has_effect = match operation {
            Operation::Rebalance => take(&mut self.has_regrouped),
            _ => self.convergence.is_pending(),
        };
        if !has_effect {
            return false;
        }

        // Only one round in 100 rebalances, so it is sampled 100 times as often.
        let weight = if operation == Operation::Rebalance { 100.0 } else { 1.0 };
        self.rng.chance((self.sample_rate * weight).min(1.0))
    }

    /// Records a span without a parent, and returns its context.
    pub(super) fn begin_trace(&mut self, span: Span, end: u64, took: Duration) -> [u8; 24] {
        let context = std::array::from_fn(|_| self.rng.next_u64() as u8);
        let start = end.saturating_sub(took.as_nanos() as u64);
        let has_failed = false;
        self.region.add_span(FinishedSpan { span, context, parent: None, start, end, has_failed });
        context
    }

    pub(super) fn trace_operation(
        &mut self,
        operation: Operation,
        end: u64,
        node: &Node,
        now: Now,
    ) {
        let NodeTracer { id, name, zone, .. } = &*self.tracer;
        let span = match (operation, node.detector()) {
            (Operation::Round, _) => span::gossip_round(
                id,
                node.counters().rounds.into(),
                self.fanout.into(),
                name,
                zone,
            ),
            (Operation::Rebalance, _) => span::topology_rebalance(
                id,
                state::clusters(&node.topology(now)) as i64,
                name,
                zone,
            ),
            (Operation::PartitionCheck, Some(detector)) => {
                if self.partition == detector.status().name() {
                    return;
                }
                self.partition = detector.status().name();

                let (reachable, required) = detector.counted();
                let status = labels::partition(detector.status());
                span::partition_detection(id, status, reachable.into(), required.into(), name, zone)
            }
            _ => return,
        };
        self.begin_trace(span, end, self.took[operation as usize]);
    }

    pub(super) fn continue_traces(&mut self, frame: &Handled<'_>) {
        let Handled { node, now, via, lane, message, .. } = *frame;
        let Some(peer) = node.registry().get(via).map(|peer| peer.id) else { return };
        let fields = &message.header().fields;
        if now.wall.0.saturating_sub(fields.hlc_max.wall().0) > MAX_AGE_MS {
            return;
        }
        let end = unix_nanos();
        let NodeTracer { id, name, zone, .. } = &*self.tracer;
        let sender = peer.to_string();
        let mut all =
            message.leaves().iter().filter_map(|leaf| message.record(leaf)?.head.trace_context());
        let traced = self.traced.entry(fields.author).or_default();
        for first in all.by_ref().take(MAX_SPANS_PER_AUTHOR - *traced) {
            *traced += 1;
            self.region.add_span(FinishedSpan {
                span: span::message_receive(id, &sender, labels::frame(lane), name, zone),
                context: context_at(&self.node, first),
                parent: Some(if peer == fields.author { first } else { context_at(&peer, first) }),
                start: end,
                end,
                has_failed: false,
            });
        }
        self.region.state.lock().count_dropped(TelemetrySignal::Spans, all.count());
    }
}

/// The context of the span in which `node` receives a record.
fn context_at(node: &NodeId, mut context: [u8; 24]) -> [u8; 24] {
    context[16..].iter_mut().zip(node.0).for_each(|(byte, own)| *byte ^= own);
    context
}
