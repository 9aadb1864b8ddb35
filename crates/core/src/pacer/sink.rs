//! A [`Sink`] that passes all effects on, and lets the [`Pacer`] decide about the messages.

use core::time::Duration;

use bytes::Bytes;

use super::Pacer;
use crate::crdt::ValueKind;
use crate::error::WriteError;
use crate::identity::{NodeId, PeerIx, Scope};
use crate::messages::sink::{Caller, WriteId};
use crate::messages::{Call, Close, Lane, Message, Persist, Receipt, Sink};
use crate::telemetry::{Event, Operation};
use crate::time::Time;
use crate::topics::Delivery;

/// Writers are slowed down while the queued frames of a link take longer than this.
const BUSY_AFTER: Duration = Duration::from_millis(100);

pub(crate) struct PacedSink<'a> {
    pub(crate) inner: &'a mut dyn Sink,
    pub(crate) pacer: &'a mut Pacer,
    pub(crate) now: Time,
}

#[deny(clippy::missing_trait_methods, reason = "a default would hide an effect from the caller")]
impl Sink for PacedSink<'_> {
    fn send(&mut self, to: &[PeerIx], lane: Lane, message: &Message) {
        let mut admit = |peer: &PeerIx| self.pacer.admit(*peer, lane, message, self.now);
        let Some(first_held) = to.iter().position(|peer| !admit(peer)) else {
            return self.inner.send(to, lane, message);
        };
        let mut admitted = to[..first_held].to_vec();
        admitted.extend(to[first_held + 1..].iter().filter(|peer| admit(peer)));
        if !admitted.is_empty() {
            self.inner.send(&admitted, lane, message);
        }
    }
    fn is_busy(&self) -> bool {
        self.pacer.frame_delay() > Some(BUSY_AFTER) || self.inner.is_busy()
    }
    fn busy_links(&self) -> usize {
        if self.pacer.frame_delay() > Some(BUSY_AFTER) {
            return usize::MAX;
        }
        self.inner.busy_links()
    }
    fn lag(&self) -> Duration {
        self.inner.lag()
    }
    fn is_overloaded(&self) -> bool {
        self.inner.is_overloaded()
    }
    fn is_congested(&self, peer: PeerIx) -> bool {
        self.pacer.is_congested(peer) || self.inner.is_congested(peer)
    }
    fn is_rate_limited(&self) -> bool {
        self.pacer.frame_delay().is_some() || self.inner.is_rate_limited()
    }
    fn persist(&mut self, batch: Persist) {
        self.inner.persist(batch);
    }
    fn persist_unsynced(&mut self, batch: Persist) {
        self.inner.persist_unsynced(batch);
    }
    fn storing(&mut self, writes: &[(WriteId, Receipt)]) {
        self.inner.storing(writes);
    }
    fn sent_deferred(&mut self) {
        self.inner.sent_deferred();
    }
    fn keep(&mut self, message: &Bytes) {
        self.inner.keep(message);
    }
    fn drop_kept(&mut self) {
        self.inner.drop_kept();
    }
    fn sync_kept(&mut self) {
        self.inner.sync_kept();
    }
    fn reconciled(&mut self, peer: PeerIx, scope: Scope) {
        self.inner.reconciled(peer, scope);
    }
    fn done(&mut self, id: WriteId, result: Result<Receipt, WriteError>) {
        self.inner.done(id, result);
    }
    fn changed(&mut self, scope: Scope, kind: ValueKind, key: &[u8]) {
        self.inner.changed(scope, kind, key);
    }
    fn deliver(&mut self, scope: Scope, delivery: &Delivery) {
        self.inner.deliver(scope, delivery);
    }
    fn mail(&mut self) {
        self.inner.mail();
    }
    fn call(&mut self, from: Caller, call: &Call) {
        self.inner.call(from, call);
    }
    fn group_announced(&mut self) {
        self.inner.group_announced();
    }
    fn outdated_member(&mut self, node: &NodeId) {
        self.inner.outdated_member(node);
    }
    fn large_batch_bytes(&self, peer: PeerIx) -> u64 {
        self.inner.large_batch_bytes(peer)
    }
    fn round_trip(&self, peer: PeerIx) -> Option<Duration> {
        self.inner.round_trip(peer)
    }
    fn has_more(&self) -> bool {
        self.inner.has_more()
    }
    fn connect(&mut self, node: NodeId, urgent: bool) {
        self.inner.connect(node, urgent);
    }
    fn disconnect(&mut self, peer: PeerIx, why: Close) {
        self.inner.disconnect(peer, why);
    }
    fn emit(&mut self, event: Event) {
        self.inner.emit(event);
    }
    fn begin(&mut self, operation: Operation) {
        self.inner.begin(operation);
    }
    fn end(&mut self, operation: Operation) {
        self.inner.end(operation);
    }
    fn trace(&mut self, scope: Scope, len: usize) -> Option<[u8; 24]> {
        self.inner.trace(scope, len)
    }
    fn trace_write(&mut self, id: WriteId, scope: Scope, len: usize) -> Option<[u8; 24]> {
        self.inner.trace_write(id, scope, len)
    }
}
