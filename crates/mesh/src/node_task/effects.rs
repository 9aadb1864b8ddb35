//! The node's [`Sink`], which performs its I/O, and the table of links. No call blocks. Results
//! that the node needs as a further input are queued here until its current call has returned.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::crdt::ValueKind;
use knhk_mesh_core::error::{StoreFault, WriteError};
use knhk_mesh_core::identity::{NodeId, PeerIx, Scope};
use knhk_mesh_core::messages::sink::{Caller, PersistId, WriteId};
use knhk_mesh_core::messages::{Call, Close, Lane, Message, Persist, Receipt, Sink};
use knhk_mesh_core::node::Mark;
use knhk_mesh_core::telemetry::{Event, Operation};
use knhk_mesh_core::topics::Delivery;
use tokio::sync::{Notify, oneshot};

use super::arrivals::Arrivals;
use super::catch_up::CatchUp;
use super::dedup::{Dedup, IdempotencyKey};
use super::dialler::Dialler;
use super::guarded::Guarded;
use super::inboxes::Inboxes;
use super::mail_traces::MailTraces;
use super::observer::{Observer, Services};
use super::overload::{Overload, OverloadMeter};
use super::positions::Positions;
use super::questions::Questions;
use super::reachability::Reachability;
use super::relays::Needs;
use super::reporter::Reporter;
use super::requests::Requests;
use super::spans::Spans;
use super::throttle::Throttle;
use super::topics::Subscribers;
use super::unconfirmed::UnconfirmedWrites;
use super::unlisted::Unlisted;
use super::watch::Watchers;
use super::withheld::Withheld;
use super::writes::Writes;
use super::{NodeHandle, Shared};
use crate::admission::AdmissionError;
use crate::events::HubOwner;
use crate::protocol::files::is_reserved;
use crate::protocol::{Inbound, InboxRequest, TraceContext};
use crate::storage::{Answer, Health, OthersThread, Store};
use crate::transport::{Datagrams, HelloDigest, Link, LinkId, Path, SendError, Traffic};

type Reply = oneshot::Sender<Result<Receipt, WriteError>>;
type DenialReply = oneshot::Sender<Result<bool, AdmissionError>>;

/// Everything that the node's effects act on.
pub(super) struct Effects {
    pub(super) links: Links,
    /// `None` once the start of the node is over.
    pub(super) catch_up: Option<Box<CatchUp>>,
    pub(super) watchers: Watchers,
    pub(super) subscribers: Subscribers,
    pub(super) arrivals: Arrivals,
    pub(super) inboxes: Arc<Inboxes>,
    pub(super) questions: Questions,
    pub(super) positions: Positions,
    pub(super) spans: Arc<Spans>,
    pub(super) mail_traces: MailTraces,
    /// The caller's trace of each unfinished write that has one.
    pub(super) write_traces: HashMap<WriteId, TraceContext>,
    /// Wakes the task that reads the announcements of leaders.
    pub(super) announced: Arc<Notify>,
    /// Wakes the task that repairs and removes files.
    pub(super) catalogue_changed: Arc<Notify>,
    /// The node is about to leave, so it takes nothing that it would have to hand over.
    pub(super) is_leaving: Arc<AtomicBool>,
    /// Each caller that is closing the node has a clone.
    pub(super) closers: Arc<()>,
    /// Whether this process has had a link with any node.
    pub(super) has_had_link: bool,
    /// Whether the node was started with an invitation, and knew no other member then.
    pub(super) has_started_by_joining: bool,
    pub(super) unconfirmed: UnconfirmedWrites,
    pub(super) unlisted: Unlisted,
    pub(super) requests: Requests,
    pub(super) dialler: Dialler,
    pub(super) needs: Needs,
    pub(super) reachability: Reachability,
    hello_digest: Arc<HelloDigest>,
    pub(super) store: Store,
    /// The file with other nodes' records, if there is a data folder.
    pub(super) others: Option<OthersThread>,
    /// The last batch that the disk has not answered yet.
    pub(super) storing: Option<PersistId>,
    /// The last batch that the disk has answered.
    pub(super) answered: Option<PersistId>,
    /// Answers for batches that need no disk.
    pub(super) stored: VecDeque<Answer>,
    /// Links whose lane was full.
    pub(super) congested: Vec<(PeerIx, Lane)>,
    /// Nodes with a new denial.
    pub(super) denied: Vec<NodeId>,
    /// The links to close once the transport has those denials, which it sends as the reason.
    pub(super) denied_links: Vec<Link>,
    pub(super) audit: super::audit::Audit,
    pub(super) reporter: Reporter,
    pub(super) events: HubOwner,
    /// Members to dial, and whether that is urgent.
    pub(super) wanted: Vec<(NodeId, bool)>,
    /// Callers that wait until a denial is on disk, and whether it was new.
    denials: Vec<(PersistId, DenialReply, bool)>,
    replies: HashMap<WriteId, Reply>,
    last_write: u64,
    pub(super) dedup: Dedup,
    pub(super) withheld: Withheld,
    /// Writes that wait until the state is new enough for their checks.
    pub(super) unchecked: Vec<(Mark, Guarded)>,
    /// The task is in the middle of a turn, so the node defers signing to the end of it.
    pub(super) has_more: bool,
    pub(super) writes: Writes,
    pub(super) meter: OverloadMeter,
    pub(super) throttle: Throttle,
    /// Changes what the node sends, in a drill.
    pub(super) lie: Option<fn(&Message) -> Message>,
    /// The observer, and its access to the layers above the node task.
    pub(super) observer: Option<(Box<dyn Observer>, Arc<dyn Services>)>,
}

impl Effects {
    pub(super) fn new(
        mut store: Store,
        others: Option<OthersThread>,
        dialler: Dialler,
        requests: Requests,
        hello_digest: Arc<HelloDigest>,
        shared: Shared,
        (events, handle): (HubOwner, NodeHandle),
    ) -> Self {
        Effects {
            links: Links::default(),
            catch_up: None,
            watchers: Watchers::default(),
            subscribers: Subscribers::default(),
            arrivals: Arrivals::default(),
            inboxes: shared.inboxes,
            questions: Questions::default(),
            positions: Positions::new(handle),
            spans: shared.spans,
            mail_traces: MailTraces::default(),
            write_traces: HashMap::new(),
            announced: shared.group_announced,
            catalogue_changed: shared.catalogue_changed,
            requests,
            dialler,
            needs: Needs::default(),
            reachability: Reachability::default(),
            hello_digest,
            dedup: Dedup::new(store.take_remembered()),
            withheld: Withheld::default(),
            unchecked: Vec::new(),
            store,
            others,
            storing: None,
            answered: None,
            stored: VecDeque::new(),
            congested: Vec::new(),
            denied: Vec::new(),
            denied_links: Vec::new(),
            audit: super::audit::Audit::default(),
            reporter: Reporter::default(),
            events,
            wanted: Vec::new(),
            denials: Vec::new(),
            replies: HashMap::new(),
            last_write: 0,
            has_more: false,
            writes: Writes::default(),
            meter: OverloadMeter::new(tokio::time::Instant::now()),
            throttle: Throttle::default(),
            lie: None,
            is_leaving: Arc::default(),
            closers: Arc::default(),
            has_had_link: false,
            has_started_by_joining: false,
            unconfirmed: UnconfirmedWrites::default(),
            unlisted: Unlisted::default(),
            observer: None,
        }
    }

    /// Calls the observer, if there is one.
    pub(super) fn observe(&mut self, tell: impl FnOnce(&mut dyn Observer)) {
        if let Some((observer, _)) = &mut self.observer {
            tell(&mut **observer);
        }
    }

    /// Registers a write whose caller waits for `reply`, and returns its id.
    pub(super) fn expect_reply(&mut self, reply: Reply, key: Option<IdempotencyKey>) -> WriteId {
        self.last_write += 1;
        let id = WriteId(self.last_write);
        self.replies.insert(id, reply);
        if let Some(key) = key {
            self.dedup.begin(id, key);
        }
        id
    }

    /// Like [`Effects::expect_reply`], but refuses the write at once if the disk has failed or the
    /// node is about to stop. A leaving node still sends the messages that hand over its mail.
    pub(super) fn expect_stored(
        &mut self,
        reply: Reply,
        key: Option<IdempotencyKey>,
        is_forwarded: bool,
    ) -> Option<WriteId> {
        let id = self.expect_reply(reply, key);
        if !is_forwarded && let Some(why) = self.refusal_before_stop() {
            self.done(id, Err(why));
            return None;
        }
        if let Health::Failed(fault) = self.health() {
            self.done(id, Err(WriteError::DiskFailed(fault)));
            return None;
        }
        Some(id)
    }

    /// Why a node that is about to stop refuses writes: it waits only for those that came before.
    pub(super) fn refusal_before_stop(&self) -> Option<WriteError> {
        if Arc::strong_count(&self.closers) > 1 {
            Some(WriteError::Stopped)
        } else if self.is_leaving.load(Ordering::Relaxed) {
            Some(WriteError::Left)
        } else {
            None
        }
    }

    pub(super) const fn overload(&self) -> Overload {
        Overload {
            is_overloaded: self.meter.is_overloaded || self.throttle.waiting() > 0,
            behind: self.meter.behind,
            limits_writes: self.throttle.is_active(),
            waiting_writes: self.throttle.waiting(),
            dropped_frames: self.meter.dropped_frames,
        }
    }

    pub(super) fn health(&self) -> Health {
        self.store.health()
    }

    /// Replies to a denial as soon as everything up to now is on disk.
    pub(super) fn reply_when_stored(&mut self, reply: DenialReply, is_new: bool) {
        match self.storing {
            Some(last) => self.denials.push((last, reply, is_new)),
            // The caller may have stopped waiting.
            None => drop(reply.send(Ok(is_new))),
        }
    }

    /// The disk answered for all batches up to `id`.
    pub(super) fn disk_answered(&mut self, id: PersistId, result: &Result<(), StoreFault>) {
        self.storing.take_if(|last| *last <= id);
        self.answered = Some(id);
        self.writes.disk_answered(self.storing.is_some());
        if result.is_ok() {
            self.dedup.disk_works();
        }
        while let Some(message) = self.withheld.release(id) {
            self.send_bytes(&message.to, message.lane, &message.bytes);
        }
        self.release_calls();
        for (_, reply, is_new) in self.denials.extract_if(.., |(last, ..)| *last <= id) {
            let answer = result.clone().map(|()| is_new).map_err(AdmissionError::NotStored);
            // The caller may have stopped waiting.
            let _ = reply.send(answer);
        }
    }

    pub(super) fn release_calls(&mut self) {
        while let Some(call) = self.withheld.release_call() {
            self.send_bytes(&call.to, call.lane, &call.bytes);
        }
    }

    /// Hands a batch to the store, with the idempotency keys of its writes.
    fn queue_batch(&mut self, mut batch: Persist, mut needs_sync: bool) {
        let id = batch.id;
        if let Some((keys, earliest)) = self.dedup.take_unsaved() {
            batch.records.push(keys);
            needs_sync = true;
            // Without a disk, nothing outlasts a crash.
            if matches!(self.store, Store::Disk(_)) {
                self.withheld.storing(id, earliest);
            }
        }
        let store = if needs_sync { Store::persist } else { Store::persist_unsynced };
        match store(&self.store, batch) {
            Some(answer) => self.stored.push_back(answer),
            None => {
                self.storing = Some(id);
                self.writes.disk_asked();
            }
        }
    }

    fn observe_and_encode(&mut self, to: &[PeerIx], lane: Lane, message: &Message) -> Bytes {
        self.observe(|observer| observer.sent(to.len(), lane, message));
        self.lie.map_or_else(|| message.encode(), |lie| lie(message).encode())
    }

    fn send_bytes(&mut self, to: &[PeerIx], lane: Lane, bytes: &Bytes) {
        for &peer in to {
            // A closed link needs no answer: the node is told about its end.
            if self.links.send(peer, lane, bytes.clone()) == Err(SendError::Full)
                && !self.congested.contains(&(peer, lane))
            {
                self.congested.push((peer, lane));
            }
        }
    }

    /// A node without links sends no digest, so that for its next hello would grow old. A peer that
    /// starts would take it for current, and believe that it has missed nothing.
    pub(super) fn forget_hello_digest(&self) {
        self.hello_digest.clear();
    }

    pub(super) fn awaits_disk(&self) -> bool {
        self.storing.is_some()
    }
}

impl Sink for Effects {
    fn send(&mut self, to: &[PeerIx], lane: Lane, message: &Message) {
        if let Message::Mail(batch) = message
            && let Some(contexts) = self.mail_traces.ahead_of(batch)
        {
            // Never withheld, because they must arrive before the mail.
            let bytes = self.observe_and_encode(to, lane, &contexts);
            self.send_bytes(to, lane, &bytes);
        }
        // The next handshake sends the newest digest.
        self.hello_digest.update(message);
        let bytes = self.observe_and_encode(to, lane, message);
        if matches!(message, Message::Call(_)) && self.withheld.holds_call(to, lane, &bytes) {
            self.release_calls();
        } else if !self.withheld.holds(to, lane, (message, &bytes)) {
            self.send_bytes(to, lane, &bytes);
        }
    }

    fn sent_deferred(&mut self) {
        self.withheld.set_barrier();
    }

    fn storing(&mut self, writes: &[(WriteId, Receipt)]) {
        self.dedup.storing(writes);
        self.mail_traces.storing(writes);
    }

    fn persist(&mut self, batch: Persist) {
        self.queue_batch(batch, true);
    }

    fn persist_unsynced(&mut self, batch: Persist) {
        self.queue_batch(batch, false);
    }

    fn keep(&mut self, message: &Bytes) {
        if let Some(others) = &self.others {
            others.keep(message);
        }
    }

    fn drop_kept(&mut self) {
        self.positions.forget_reached();
        if let Some(others) = &self.others {
            others.drop_kept();
        }
    }

    fn sync_kept(&mut self) {
        if let Some(others) = &self.others {
            others.request_sync();
        }
    }

    fn reconciled(&mut self, peer: PeerIx, scope: Scope) {
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.note_complete(peer, scope);
        }
    }

    fn done(&mut self, id: WriteId, result: Result<Receipt, WriteError>) {
        self.observe(|observer| observer.written(result.as_ref().map(|_| ())));
        self.positions.forget_own();
        self.writes.ended(&result);
        self.unconfirmed.end(id, result.is_ok());
        self.dedup.end(id, &result);
        self.mail_traces.end(id);
        self.write_traces.remove(&id);
        if let Some(reply) = self.replies.remove(&id) {
            // The caller may have stopped waiting; the write is made all the same.
            let _ = reply.send(result);
        }
    }

    fn changed(&mut self, scope: Scope, family: ValueKind, key: &[u8]) {
        if is_reserved(key) {
            return self.catalogue_changed.notify_one();
        }
        self.watchers.changed(scope, family, key);
    }

    fn deliver(&mut self, scope: Scope, delivery: &Delivery) {
        self.observe(|observer| observer.delivered(delivery));
        self.subscribers.deliver(scope, delivery);
    }

    fn call(&mut self, from: Caller, call: &Call) {
        if call.is_answer {
            if self.requests.complete(from.node, call) {
                self.requests.budgets.count_received_answer(from.node, call.body.len());
            }
            return;
        }
        match Inbound::decode(&call.body) {
            Inbound::Inbox(Some(InboxRequest::Traces(all))) => {
                self.mail_traces.receive(from.node, all);
            }
            Inbound::Inbox(request) => self.questions.receive((from.node, call.id), request),
            Inbound::Other => self.requests.dispatch(from, call),
        }
    }

    fn group_announced(&mut self) {
        self.announced.notify_one();
    }

    fn outdated_member(&mut self, node: &NodeId) {
        // Its next handshake is refused, which tells both ends why.
        for (_, link) in self.links.by_peer.iter().flatten() {
            if link.node() == *node && link.is_unversioned() {
                link.close(Close::Version);
            }
        }
    }

    fn is_busy(&self) -> bool {
        self.links.by_peer.iter().flatten().any(|(_, link)| link.is_busy())
    }

    fn busy_links(&self) -> usize {
        self.links.iter().filter(|link| link.is_busy()).count()
    }

    fn lag(&self) -> Duration {
        self.meter.lag()
    }

    fn is_overloaded(&self) -> bool {
        self.overload().is_overloaded
    }

    fn is_congested(&self, peer: PeerIx) -> bool {
        self.links.get(peer).is_some_and(Link::is_congested)
    }

    fn large_batch_bytes(&self, peer: PeerIx) -> u64 {
        self.links.get(peer).map_or(0, Link::large_batch_bytes)
    }

    fn round_trip(&self, peer: PeerIx) -> Option<Duration> {
        self.links.get(peer)?.rtt()
    }

    fn has_more(&self) -> bool {
        self.has_more
    }

    fn connect(&mut self, node: NodeId, urgent: bool) {
        self.wanted.push((node, urgent));
    }

    fn disconnect(&mut self, peer: PeerIx, why: Close) {
        if why == Close::Denied && !self.denied.is_empty() {
            self.denied_links.extend(self.links.get(peer).cloned());
        } else {
            self.links.close(peer, why);
        }
    }

    fn begin(&mut self, operation: Operation) {
        self.observe(|observer| observer.begin(operation));
    }

    fn end(&mut self, operation: Operation) {
        self.observe(|observer| observer.end(operation));
    }

    fn trace_write(&mut self, id: WriteId, scope: Scope, len: usize) -> Option<[u8; 24]> {
        let (observer, _) = self.observer.as_mut()?;
        match self.write_traces.get(&id).copied() {
            Some(parent) => observer.trace_below(parent, scope, len),
            None => observer.trace(scope, len),
        }
    }

    fn emit(&mut self, event: Event) {
        self.observe(|observer| observer.event(event));
        self.reporter.note(event);
        // A node that forgot a member would drop deletions that this member still has to get.
        if self.audit.note(event)
            && let Some(others) = &self.others
        {
            others.request_sync();
        }
        // The transport learns of denials from these events, so that it refuses denied nodes.
        if let Event::Denied(node)
        | Event::Forgotten(node, _)
        | Event::Frozen(node)
        | Event::Unfrozen(node) = event
        {
            self.denied.push(node);
        }
    }
}

/// A link that is up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LinkInfo {
    /// The authenticated key of the peer.
    pub node: NodeId,
    /// The peer's address at the time of the handshake; `0.0.0.0:0` if the link is relayed.
    pub address: SocketAddr,
    /// Whether this node dialled; otherwise the peer did.
    pub dialled: bool,
    /// The smoothed round-trip time; `None` over TCP, where it is not measured.
    pub rtt: Option<Duration>,
    /// What the link has carried.
    pub traffic: Traffic,
    /// The UDP datagrams sent for it; `None` over TCP and in memory.
    pub datagrams: Option<Datagrams>,
}

/// The links of the node. The node names a peer by an index, the transport names a link by its id.
#[derive(Default)]
pub(super) struct Links {
    /// By [`PeerIx::index`]. An index may be reused for another peer, so it is compared as a whole.
    by_peer: Vec<Option<(PeerIx, Link)>>,
    by_id: HashMap<LinkId, PeerIx>,
    /// Links that were replaced by one on a cheaper path, and stay open for a moment.
    pub(super) superseded: HashMap<LinkId, NodeId>,
    /// The traffic of links that ended.
    ended: Traffic,
}

impl Links {
    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Whether there is a link with `node`, or with any node if `node` is `None`.
    pub(super) fn has(&self, node: Option<&NodeId>) -> bool {
        let mut links = self.by_peer.iter().flatten();
        links.any(|(_, link)| node.is_none_or(|node| link.node() == *node))
    }

    pub(super) fn peer(&self, link: LinkId) -> Option<PeerIx> {
        self.by_id.get(&link).copied()
    }

    /// Adds the link with `peer`.
    pub(super) fn insert(&mut self, peer: PeerIx, link: Link) {
        if self.by_peer.len() <= peer.index() {
            self.by_peer.resize_with(peer.index() + 1, || None);
        }
        self.by_id.insert(link.id(), peer);
        if let Some((_, old)) = self.by_peer[peer.index()].replace((peer, link)) {
            self.count_ended(&old);
        }
    }

    pub(super) fn get(&self, peer: PeerIx) -> Option<&Link> {
        let (held, link) = self.by_peer.get(peer.index())?.as_ref()?;
        (*held == peer).then_some(link)
    }

    pub(super) fn send(&self, peer: PeerIx, lane: Lane, message: Bytes) -> Result<(), SendError> {
        self.get(peer).map_or(Err(SendError::Closed), |link| link.send(lane, message))
    }

    /// Closes a link. The transport reports its end later.
    pub(super) fn close(&self, peer: PeerIx, why: Close) {
        if let Some(link) = self.get(peer) {
            link.close(why);
        }
    }

    /// Removes a link that ended. Returns its peer, unless another link has replaced it.
    pub(super) fn remove(&mut self, link: LinkId) -> Option<PeerIx> {
        self.superseded.remove(&link);
        let peer = self.by_id.remove(&link)?;
        let slot = self.by_peer.get_mut(peer.index())?;
        let (_, ended) = slot.take_if(|(_, held)| held.id() == link)?;
        self.count_ended(&ended);
        Some(peer)
    }

    /// Removes the link with `node`, because there is a newer one.
    pub(super) fn remove_node(&mut self, node: &NodeId) -> Option<PeerIx> {
        let mut links = self.by_peer.iter().flatten();
        let link = links.find(|(_, link)| link.node() == *node)?.1.id();
        self.remove(link)
    }

    fn count_ended(&mut self, link: &Link) {
        self.by_id.remove(&link.id());
        self.ended += link.traffic();
    }

    /// The traffic of all links since the node started.
    pub(super) fn traffic(&self) -> Traffic {
        let mut all = self.ended;
        self.by_peer.iter().flatten().for_each(|(_, link)| all += link.traffic());
        all
    }

    pub(super) fn unsent(&self) -> usize {
        self.by_peer.iter().flatten().map(|(_, link)| link.unsent()).sum()
    }

    pub(super) fn describe(&self) -> Vec<LinkInfo> {
        let describe = |(_, link): &(PeerIx, Link)| LinkInfo {
            node: link.node(),
            address: link.addr(),
            dialled: link.dialled(),
            rtt: link.rtt(),
            traffic: link.traffic(),
            datagrams: link.datagrams(),
        };
        self.by_peer.iter().flatten().map(describe).collect()
    }

    /// All links, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Link> {
        self.by_peer.iter().flatten().map(|(_, link)| link)
    }

    /// How each peer is reached. A link whose relay is gone waits for it, and has no path.
    pub(super) fn paths(&self) -> impl Iterator<Item = (NodeId, Path)> {
        let all = self.iter().map(|link| (link.node(), link.path()));
        all.filter(|(_, path)| path.relay().is_none_or(|relay| self.has(Some(&relay))))
    }

    /// The linked peers with their round-trip times, where the transport measures them.
    pub(super) fn round_trips(&self) -> Vec<(PeerIx, Option<Duration>)> {
        self.by_peer.iter().flatten().map(|(peer, link)| (*peer, link.rtt())).collect()
    }
}
