//! The [`Tracer`] for mail, questions and tasks. It is shared, so spans can begin and end outside
//! the node's task.

use std::sync::Arc;

use knhk_mesh::TraceContext;
use knhk_mesh::observer::{EndedSpan, Step, Tracer};
use knhk_mesh_core::rng::Rng;
use parking_lot::Mutex;

use crate::region::{FinishedSpan, Region, unix_nanos};
use crate::registry::span;

/// Addresses in spans are truncated, because the caller may pass any text.
const MAX_ADDRESS_CHARS: usize = 129;

pub(super) struct NodeTracer {
    /// The id of the node.
    pub(super) id: String,
    /// Each span has these, because the nodes of one process share an OTLP resource.
    pub(super) name: String,
    pub(super) zone: String,
    pub(super) region: Arc<Region>,
    pub(super) rng: Mutex<Rng>,
}

impl Tracer for NodeTracer {
    fn begin(&self, parent: Option<TraceContext>) -> Option<TraceContext> {
        let sampler = self.region.sampler;
        let decided = match parent {
            Some(parent) if sampler.follows_parent => Some(parent.is_sampled()),
            _ => None,
        };
        if !decided.unwrap_or(sampler.rate > 0.0) {
            return None;
        }
        let mut ids = [0; 24];
        let mut rng = self.rng.lock();
        ids.chunks_mut(8).for_each(|part| part.copy_from_slice(&rng.next_u64().to_be_bytes()));
        if let Some(parent) = parent {
            ids[..16].copy_from_slice(&parent.ids()[..16]);
        }
        // Ratio sampling on the last seven bytes of the trace id, which are random. All nodes thus
        // make the same decision.
        let draw = ids[9..16].iter().fold(0.0, |draw, byte| (draw + f64::from(*byte)) / 256.0);
        let is_drawn = draw < sampler.rate || sampler.rate >= 1.0;
        decided.unwrap_or(is_drawn).then(|| TraceContext::sampled(ids))
    }

    fn end(&self, ended: &EndedSpan) {
        let NodeTracer { id, name, zone, .. } = self;
        let span = match &ended.step {
            Step::MailSent(to) => span::mail_send(id, &to.to_string(), name, zone),
            Step::MailReceived(from) => span::mail_receive(id, &from.to_string(), name, zone),
            Step::Asked(address) => span::question_ask(
                id,
                &address.chars().take(MAX_ADDRESS_CHARS).collect::<String>(),
                name,
                zone,
            ),
            Step::QuestionReceived(from) => {
                span::question_receive(id, &from.to_string(), name, zone)
            }
            Step::TasksAdded(queue, count) => span::task_add(id, queue, *count as i64, name, zone),
            Step::Attempt(queue, task, number) => {
                span::task_attempt(id, queue, task, (*number).into(), name, zone)
            }
            _ => return,
        };
        let end = unix_nanos();
        self.region.add_span(FinishedSpan {
            span,
            context: ended.context.ids(),
            parent: ended.parent.map(|parent| parent.ids()),
            start: end.saturating_sub(ended.took.as_nanos() as u64),
            end,
            has_failed: ended.has_failed,
        });
    }
}
