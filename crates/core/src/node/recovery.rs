//! Recovery of the node's own records after the loss of its disk, or after a restart from an old
//! copy. The node requests them from peers before its first write. Otherwise its counters would
//! start again at zero, and it could use an incarnation twice.
//!
//! ```text
//!   Recover(from slot) -->   <-- up to 512 KiB of own records, Recovered(number, next slot)
//!   Recover(next slot) -->   <-- ...                                         --> done at the end
//! ```
//!
//! Recovery ends when three seeds (peers that the shell dials by itself) have sent everything they
//! hold. With fewer, one complete answer from any peer is enough after 5 s, or after a minute if
//! others are still sending. Peers that dial this node cannot end it earlier, because liars could
//! be the first to claim that there is nothing. Incomplete answers are requested again every 5 s.
//! Peers that started less than 5 s ago do not answer.
//!
//! The records are written to disk together with the new incarnation, because a start that finds an
//! incarnation on disk does not recover. Other repair waits until the end, because only answers to
//! the request are counted.

use core::time::Duration;
use std::collections::BTreeSet;

use super::writer::{disk_key, second_disk_key};
use super::{Node, Now, Phase, Scope};
use crate::crdt::store::EntryIx;
use crate::error::WriteError;
use crate::frame::{Slot, SlotId, Verified};
use crate::identity::{Incarnation, NodeId, PeerIx, ScopeId};
use crate::messages::sink::Stored;
use crate::messages::{Lane, Message, Page, Recovered, Sink};
use crate::security::{RECOVERY_PAGE_COST, Request};
use crate::telemetry::Event;
use crate::time::Time;

/// The number of seeds that must have answered; also more than a third of the linked seeds.
const MIN_SEEDS: usize = 3;
/// The maximum number of seeds and other nodes that are remembered.
const MAX_NODES: usize = 64;
/// How long to wait for further peers, and for one answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for peers that are still sending, if another one has sent everything.
const SENDING_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit of extensions for one page, because other traffic of the peer looks the same. It lets
/// a page through a line of 128 kbit/s.
const MAX_EXTENSIONS: u8 = 8;
/// The size of one page in bytes, which fits the queue of a link.
pub(super) const MAX_ANSWER: usize = 512 * 1024;
pub(super) const FIRST_PAGE: Page = (Scope::Mesh, Slot(0));

#[derive(Default)]
pub(super) struct Recovery {
    asked: Vec<Asked>,
    /// The nodes that have answered. A node that reconnects counts once.
    done: Vec<NodeId>,
    /// Whether a node of this region has answered, which also sent the records of the region.
    region_done: bool,
    /// Whether peers get no answers to their own requests until this recovery has ended.
    is_silent: bool,
    seeds: Vec<NodeId>,
    records: u32,
    first_link: Option<Time>,
}

struct Asked {
    peer: PeerIx,
    node: NodeId,
    at: Time,
    /// The page that was requested last.
    page: Page,
    received: u32,
    /// The message that ends this page, once it has arrived.
    answer: Option<Recovered>,
    /// Whether the peer has sent a page, or a part of one, in each [`ANSWER_TIMEOUT`].
    is_sending: bool,
    /// Its [`Sink::large_batch_bytes`] at the first request, or at the last timeout.
    arrived: u64,
    /// How often the timeout of this request has started again.
    extensions: u8,
}

impl Recovery {
    pub(super) fn next_timeout(&self) -> Option<Time> {
        let fewer = if self.done.is_empty() { None } else { self.first_link };
        let again = self.asked.iter().map(|asked| asked.at + ANSWER_TIMEOUT);
        again.chain(fewer.map(|first| first + self.timeout())).min()
    }

    /// The time after the first link from which one complete answer is enough.
    fn timeout(&self) -> Duration {
        let sending = self.asked.iter().any(|asked| asked.is_sending);
        if sending { SENDING_TIMEOUT } else { ANSWER_TIMEOUT }
    }

    pub(super) fn forget(&mut self, peer: PeerIx) {
        self.asked.retain(|asked| asked.peer != peer);
    }

    pub(super) fn add_seed(&mut self, node: &NodeId) {
        if self.seeds.len() < MAX_NODES && !self.seeds.contains(node) {
            self.seeds.push(*node);
        }
    }

    fn received(&mut self, peer: PeerIx) {
        if let Some(asked) = self.asked.iter_mut().find(|asked| asked.peer == peer) {
            asked.received += 1;
            self.records += 1;
        }
    }

    /// Moves the peers that have sent everything to `done`. Returns the requests for the next page
    /// from those that have completed one.
    fn settle(&mut self, now: Time, region: ScopeId) -> Vec<(PeerIx, Page)> {
        let mut requests = Vec::new();
        let mut done = Vec::new();
        for asked in &mut self.asked {
            let Some(answer) = asked.answer.filter(|answer| asked.received >= answer.sent) else {
                continue;
            };
            // Pages must advance, or a peer could keep the recovery going for ever.
            match answer.next.filter(|next| *next > asked.page) {
                Some(next) => {
                    (asked.at, asked.page, asked.received) = (now, next, 0);
                    (asked.answer, asked.is_sending) = (None, true);
                    asked.extensions = 0;
                    requests.push((asked.peer, next));
                }
                None => {
                    self.region_done |= answer.region == region;
                    done.push(asked.peer);
                    if self.done.len() < MAX_NODES || self.seeds.contains(&asked.node) {
                        self.done.push(asked.node);
                    }
                }
            }
        }
        self.asked.retain(|asked| !done.contains(&asked.peer));
        requests
    }

    /// Gives more time to the pages that are arriving. On a slow line, another request would only
    /// queue the same page again.
    fn extend_if_arriving(&mut self, now: Time, arrived_from: impl Fn(PeerIx) -> u64) {
        for asked in &mut self.asked {
            if now.since(asked.at) < ANSWER_TIMEOUT {
                continue;
            }
            let bytes = arrived_from(asked.peer).saturating_sub(asked.arrived);
            asked.arrived += bytes;
            if bytes > 0 && asked.extensions < MAX_EXTENSIONS {
                asked.extensions += 1;
                asked.at = now;
                asked.is_sending = true;
            }
        }
    }

    /// Repeats the overdue requests.
    fn ask_again(&mut self, now: Time) -> Vec<(PeerIx, Page)> {
        let overdue = self.asked.iter_mut().filter(|asked| now.since(asked.at) >= ANSWER_TIMEOUT);
        let again = overdue.map(|asked| {
            (asked.at, asked.received, asked.answer) = (now, 0, None);
            asked.is_sending = false;
            asked.extensions = 0;
            (asked.peer, asked.page)
        });
        again.collect()
    }

    fn enough(&self, now: Time) -> bool {
        let waited = self.first_link.is_some_and(|first| now.since(first) >= self.timeout());
        let seeds = self.done.iter().filter(|node| self.seeds.contains(node)).count();
        let enough = seeds >= MIN_SEEDS && 3 * seeds > self.seeds.len() && self.region_done;
        enough || (waited && !self.done.is_empty())
    }
}

impl Node {
    /// Makes a recovering node ignore its peers' recovery requests until its own recovery ends.
    /// Otherwise two nodes with empty disks can tell each other that there is nothing. Nodes that
    /// found a mesh together must not call this, because they rely on exactly that.
    pub const fn answer_only_when_recovered(&mut self) {
        if let Some(recovery) = &mut self.recovery {
            recovery.is_silent = true;
        }
    }

    /// Whether the node is recovering and ignores recovery requests. If all nodes do, none
    /// finishes.
    #[must_use]
    pub fn recovers_silently(&self) -> bool {
        self.recovery.as_ref().is_some_and(|recovery| recovery.is_silent)
    }

    /// Requests the records of this node from a peer whose link was opened.
    pub(super) fn request_own_records(
        &mut self,
        now: Now,
        peer: PeerIx,
        node: NodeId,
        is_seed: bool,
        sink: &mut dyn Sink,
    ) {
        let Some(recovery) = &mut self.recovery else { return };
        if is_seed {
            recovery.add_seed(&node);
        }
        recovery.first_link.get_or_insert(now.mono);
        if !recovery.done.contains(&node) {
            let (page, at) = (FIRST_PAGE, now.mono);
            let (answer, is_sending, received) = (None, false, 0);
            let arrived = sink.large_batch_bytes(peer);
            recovery.asked.push(Asked {
                peer,
                node,
                at,
                page,
                received,
                answer,
                is_sending,
                arrived,
                extensions: 0,
            });
            sink.send(&[peer], Lane::Control, &Message::Recover(page));
        }
    }

    /// Sends a peer one page of that peer's records. A process that has just started may not hold
    /// them yet, so it does not answer: three empty answers would end the peer's recovery.
    pub(super) fn on_recover(
        &mut self,
        now: Now,
        from: PeerIx,
        (scope, slot): Page,
        sink: &mut dyn Sink,
    ) {
        let Some(node) = self.registry.get(from).map(|peer| peer.id) else { return };
        let fresh = self.writer.started_within(ANSWER_TIMEOUT, now.mono);
        if fresh
            || self.recovers_silently()
            || !self.debts.allows(from, Request::Recovery, now.mono)
        {
            return;
        }
        self.debts.charge(from, Request::Recovery, RECOVERY_PAGE_COST, now.mono);
        let shares =
            |scope| self.links.get(from).is_some_and(|link| link.in_scope(scope).is_some());
        let store = self.store(scope);
        let (own, rest) = match shares(scope) {
            true => store.part_of(&node, slot, MAX_ANSWER),
            false => (Vec::new(), None),
        };
        let region_next = scope == Scope::Mesh && shares(Scope::Region);
        let next = rest.map(|slot| (scope, slot));
        let next = next.or_else(|| region_next.then_some((Scope::Region, Slot(0))));
        let messages = store.export(&own, usize::MAX).messages;
        let sent = messages.len() as u32;
        for message in messages {
            sink.send(&[from], Lane::Bulk, &Message::Signed(message));
        }
        let region = self.settings.scope_id(Scope::Region);
        let answer = Recovered { sent, region, next };
        sink.send(&[from], Lane::Bulk, &Message::Recovered(answer));
    }

    pub(super) fn on_recovered(
        &mut self,
        now: Now,
        from: PeerIx,
        answer: &Recovered,
        sink: &mut dyn Sink,
    ) {
        if let Some(recovery) = &mut self.recovery
            && let Some(asked) = recovery.asked.iter_mut().find(|asked| asked.peer == from)
        {
            asked.answer = Some(*answer);
            self.continue_recovery(now, sink);
        } else if let Some(page) = answer.next
            && self.suspects_twin(now)
        {
            sink.send(&[from], Lane::Control, &Message::Recover(page));
        }
    }

    /// Handles a record of the node itself that arrived from a peer.
    pub(super) fn on_own_record(
        &mut self,
        now: Now,
        via: PeerIx,
        lane: Lane,
        scope: Scope,
        message: &Verified,
        sink: &mut dyn Sink,
    ) {
        self.count_recovered(via, lane);
        let fields = &message.header().fields;
        let now = Now { wall: self.mesh_time(now), ..now };
        let chain = &self.replicas[scope as usize].writer.next.chain;
        // The peer holds records that this process did not write.
        let is_ahead = (fields.incarnation, fields.seq_end()) > (chain.incarnation, chain.next);
        if is_ahead && !self.is_yielding() {
            match self.writer.is_of_other_process(fields, chain.incarnation, now) {
                true => self.yield_to_twin(now, sink),
                false => self.start_above(fields.incarnation),
            }
        }
    }

    /// The disk rows for the node's own records among `entries`, and for the others in their slots.
    pub(super) fn recovered(&self, scope: Scope, entries: &[EntryIx]) -> Vec<Stored> {
        let store = self.store(scope);
        let head = store.entry_at(&self.id(), Slot::HEAD);
        let mut slots = BTreeSet::new();
        for &entry in entries {
            if head == Some(entry) {
                slots.insert(SlotId::from(Slot::HEAD));
            } else if let Some((slot, _)) = store.slot_and_record(entry) {
                slots.insert(slot);
            }
        }

        let mut rows = Vec::new();
        for slot in slots {
            let both = store.entries_in(&self.id(), slot);
            for (entry, key_of) in both.into_iter().zip([disk_key, second_disk_key]) {
                if let Some(entry) = entry
                    && let Some(bytes) = store.export(&[entry], usize::MAX).messages.pop()
                {
                    rows.push(Stored { key: key_of(store.scope(), slot), bytes });
                }
            }
        }
        rows
    }

    /// Handles a fork that was signed with the node's own key.
    pub(super) fn own_key_convicted(
        &mut self,
        scope: Scope,
        incarnation: Incarnation,
        sink: &mut dyn Sink,
    ) {
        if self.store(scope).is_convicted(&self.id()) {
            self.recovery = None;
            self.phase = Phase::Convicted;
            self.refuse_waiting(&WriteError::Convicted, sink);
        } else {
            self.start_above(incarnation);
        }
    }

    pub(super) fn count_recovered(&mut self, via: PeerIx, lane: Lane) {
        if lane == Lane::Bulk
            && let Some(recovery) = &mut self.recovery
        {
            recovery.received(via);
        }
    }

    /// Ends the recovery if enough peers have answered.
    pub(super) fn continue_recovery(&mut self, now: Now, sink: &mut dyn Sink) {
        let Some(recovery) = &mut self.recovery else { return };
        let mut requests = recovery.settle(now.mono, self.settings.scope_id(Scope::Region));
        recovery.extend_if_arriving(now.mono, |peer| sink.large_batch_bytes(peer));
        if !recovery.enough(now.mono) {
            requests.extend(recovery.ask_again(now.mono));
            for (peer, page) in requests {
                sink.send(&[peer], Lane::Control, &Message::Recover(page));
            }
            return;
        }
        self.complete_recovery(sink);
    }

    /// Ends the recovery with those of its own records that the node has so far. Before
    /// protocol version 6, later writes may displace newer ones that peers hold (ADR 0131).
    pub fn end_recovery(&mut self, sink: &mut impl Sink) {
        self.complete_recovery(sink);
    }

    fn complete_recovery(&mut self, sink: &mut dyn Sink) {
        let Some(recovery) = self.recovery.take() else { return };
        let peers = recovery.done.len() as u32;
        let records = recovery.records;
        self.phase = Phase::Starting;
        let me = self.id();
        let mut last = Incarnation::default();
        for scope in Scope::ALL {
            let store = self.store(scope);
            last = last.max(store.head(&me).map_or(last, |head| head.fields.incarnation));
            let recovered = self.recovered(scope, &store.entries_by(&me));
            self.writer.recovered.extend(recovered);
        }
        self.start_above(last);
        self.open_gaps_after_recovery();
        sink.emit(Event::Recovered { peers, records });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_requested_again_only_when_it_has_stopped_arriving_or_takes_too_long() {
        for (arrives_for, repeated_after) in [(0, 5), (12, 20), (99, 45)] {
            let asked = Asked {
                peer: PeerIx::new(0, 0),
                node: NodeId([1; 32]),
                at: Time::ZERO,
                page: FIRST_PAGE,
                received: 0,
                answer: None,
                is_sending: false,
                arrived: 0,
                extensions: 0,
            };
            let mut recovery = Recovery { asked: vec![asked], ..Recovery::default() };
            let second = (1..99_u64).find(|&second| {
                let now = Time::from_ms(1_000 * second);
                recovery.extend_if_arriving(now, |_| 16_000 * second.min(arrives_for));
                !recovery.ask_again(now).is_empty()
            });
            assert_eq!(second, Some(repeated_after));
        }
    }
}
