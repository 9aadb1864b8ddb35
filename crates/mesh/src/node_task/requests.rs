//! Requests to other nodes that wait for a link or for their answers. A caller sets its own time
//! limit, and its request is forgotten when it stops waiting.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::Call;
use knhk_mesh_core::messages::sink::Caller;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::dropped::Dropped;

/// The shortest time between two dials of a node for requests.
const DIAL_EVERY: Duration = Duration::from_millis(500);

pub(crate) struct Requests {
    /// The first id is random, so that an answer to an earlier process matches no request.
    last_id: u64,
    open: BTreeMap<u64, Open>,
    dialled: BTreeMap<NodeId, Instant>,
    /// The requests of peers. They are dropped if too many wait.
    incoming: mpsc::Sender<(Caller, Call)>,
}

struct Open {
    to: NodeId,
    /// The body, until there is a link.
    unsent: Option<Bytes>,
    reply: oneshot::Sender<Bytes>,
}

impl Requests {
    pub(crate) const fn new(random: u64, incoming: mpsc::Sender<(Caller, Call)>) -> Self {
        Requests { last_id: random, open: BTreeMap::new(), dialled: BTreeMap::new(), incoming }
    }

    pub(super) fn add(&mut self, to: NodeId, body: Bytes, reply: oneshot::Sender<Bytes>) {
        self.open.retain(|_, open| !open.reply.is_closed());
        let id = self.next_id();
        self.open.insert(id, Open { to, unsent: Some(body), reply });
    }

    pub(super) const fn next_id(&mut self) -> u64 {
        self.last_id = self.last_id.wrapping_add(1);
        self.last_id
    }

    /// The requests for `node` that were not sent yet.
    pub(super) fn take_unsent(&mut self, node: &NodeId) -> Vec<Call> {
        let open = self.open.iter_mut().filter(|(_, o)| o.to == *node && !o.reply.is_closed());
        open.filter_map(|(&id, open)| {
            Some(Call { id, is_answer: false, body: open.unsent.take()? })
        })
        .collect()
    }

    /// Whether it is time to dial `node`.
    pub(super) fn begin_dial(&mut self, node: NodeId, now: Instant) -> bool {
        self.dialled.retain(|_, at| now < *at + DIAL_EVERY);
        !self.dialled.contains_key(&node) && self.dialled.insert(node, now).is_none()
    }

    pub(super) fn receive(&mut self, from: Caller, call: &Call) {
        if !call.is_answer {
            // The peer asks again.
            self.incoming.try_send((from, call.clone())).or_debug("a request was dropped");
        } else if self.open.get(&call.id).is_some_and(|open| open.to == from.node)
            && let Some(open) = self.open.remove(&call.id)
        {
            // The caller may have stopped waiting.
            let _ = open.reply.send(call.body.clone());
        }
    }
}
