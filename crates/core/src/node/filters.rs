//! Sends and receives the filters of recent frames, with which gossip finds gaps in the tree.

use super::{Node, Now, Scope};
use crate::gossip::{FILTER_VERSION, Filter};
use crate::identity::PeerIx;
use crate::messages::{Call, Lane, Message, Sink};

impl Node {
    pub(super) fn filter_timeout(&mut self, now: Now, scope: Scope, sink: &mut dyn Sink) {
        let (gossip, mut context) = self.gossip_context(scope, now, sink);
        if let Some((filter, to)) = gossip.next_filter(&mut context) {
            self.send_filter(&filter, to, sink);
        }
    }

    pub(super) fn on_filter(&mut self, now: Now, via: PeerIx, call: &Call, sink: &mut dyn Sink) {
        let filter = match Filter::decode(call) {
            Ok(filter) => filter,
            Err(why) => return self.on_refused(now, via, why, sink),
        };
        let carries_scope = self.links.in_scope_mut(via, filter.scope).is_some();
        if !carries_scope || self.has_retired_link(via) {
            return;
        }

        let (gossip, mut context) = self.gossip_context(filter.scope, now, sink);
        if let Some(reply) = gossip.on_filter(&mut context, via, &filter) {
            self.send_filter(&reply, vec![via], sink);
        }
    }

    fn send_filter(&self, filter: &Filter, mut to: Vec<PeerIx>, sink: &mut dyn Sink) {
        // A node that recovers its own records ignores offers.
        if self.records.repair.recovery.is_some() {
            return;
        }

        to.retain(|peer| {
            let announced = self.registry.get(*peer).and_then(|it| self.announced_by(&it.id));
            announced.is_some_and(|it| it.protocol >= FILTER_VERSION)
        });
        if !to.is_empty() {
            sink.send(&to, Lane::Digest, &Message::Call(filter.encode()));
        }
    }
}
