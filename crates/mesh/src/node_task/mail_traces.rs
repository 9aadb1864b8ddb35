//! The trace contexts of direct messages. A message has no room for one, on the wire or on disk, so
//! the contexts of a batch go ahead of it on the same lane (ADR 0080).

use std::collections::BTreeMap;
use std::mem::take;

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::mail::{Mail, MailId};
use knhk_mesh_core::messages::sink::WriteId;
use knhk_mesh_core::messages::{Call, Message, Receipt};
use knhk_mesh_core::node::Node;

use super::TaskContext;
use super::spans::{MAX_CONTEXTS, Step};
use crate::dropped::Dropped;
use crate::protocol::{ForPost, Request, TraceContext, encode};

/// A [`MailId`] in a request.
type Id = (u64, u64);

const fn plain(id: MailId) -> Id {
    (id.incarnation.0, id.seq.0)
}

#[derive(Default)]
pub(super) struct MailTraces {
    /// Those of messages that have no id yet. One to this node itself names it.
    unqueued: BTreeMap<u64, (TraceContext, Option<NodeId>)>,
    /// Those of the last messages to other nodes. A batch may be sent again.
    queued: BTreeMap<Id, TraceContext>,
    /// Those of messages that are about to arrive.
    ahead: BTreeMap<(NodeId, Id), TraceContext>,
    /// The lengths of the requests that are not counted against the rate limit yet.
    unpaid: Vec<usize>,
}

impl MailTraces {
    /// `write` is a message for the node `to`.
    pub(super) fn expect(&mut self, write: WriteId, context: TraceContext, to: NodeId, own: &Node) {
        let own_id = Some(to).filter(|to| *to == own.id());
        if own_id.is_some() || own.announced_by(&to).is_some_and(|it| it.protocol >= 2) {
            self.unqueued.insert(write.0, (context, own_id));
        }
    }

    /// These writes have their ids now, and none of them has been sent.
    pub(super) fn storing(&mut self, writes: &[(WriteId, Receipt)]) {
        if self.unqueued.is_empty() {
            return;
        }
        for (write, receipt) in writes {
            let id = (receipt.incarnation.0, receipt.seq.unwrap_or_default().0);
            match self.unqueued.remove(&write.0) {
                Some((context, Some(own))) => self.note(own, id, context),
                Some((context, None)) => {
                    if self.queued.len() >= MAX_CONTEXTS {
                        self.queued.pop_first();
                    }
                    self.queued.insert(id, context);
                }
                None => {}
            }
        }
    }

    pub(super) fn end(&mut self, write: WriteId) {
        self.unqueued.remove(&write.0);
    }

    /// The message that has to go ahead of `batch`, if there is one.
    pub(super) fn ahead_of(&mut self, batch: &[Mail]) -> Option<Message> {
        let with_context = |id| Some((id, *self.queued.get(&id)?));
        let all = Vec::from_iter(batch.iter().filter_map(|mail| with_context(plain(mail.id))));
        let body = (!all.is_empty()).then(|| encode(&Request::Post(ForPost::Traces(all))))?;
        self.unpaid.push(body.len());
        Some(Message::Call(Call { id: 0, is_answer: false, body: body.into() }))
    }

    /// Takes a request if it has the contexts of a batch.
    pub(super) fn receive(&mut self, from: NodeId, call: &Call) -> bool {
        if call.is_answer || !Request::has_traces(&call.body) {
            return false;
        }
        let request = postcard::from_bytes(&call.body).or_debug("trace contexts are malformed");
        if let Some(Request::Post(ForPost::Traces(all))) = request {
            all.into_iter().for_each(|(id, context)| self.note(from, id, context));
        }
        true
    }

    fn note(&mut self, from: NodeId, id: Id, context: TraceContext) {
        // Those of repeated batches stay behind. All others wait only for the disk.
        if self.ahead.len() >= MAX_CONTEXTS {
            self.ahead.clear();
        }
        self.ahead.insert((from, id), context);
    }
}

impl TaskContext<'_> {
    /// Gives the messages that have just arrived their contexts. No reader may see them before.
    pub(super) fn trace_arrivals(&mut self) {
        let traces = &mut self.effects.mail_traces;
        for len in take(&mut traces.unpaid) {
            self.node.count_call(self.now, len);
        }
        if traces.ahead.is_empty() {
            return;
        }
        for (place, it) in self.node.inbox().arrived_after(self.effects.questions.told_of) {
            if let Some(parent) = traces.ahead.remove(&(it.sender, plain(it.mail.id))) {
                self.effects.spans.receive(place, parent, Step::MailReceived(it.sender));
            }
        }
    }
}
