//! Reconciliation sessions, in which two nodes with different roots find the records that only one
//! of them holds.
//!
//! ```text
//!   A                                   B
//!   | step 0  one digest for each of    |
//!   |         the 16 parts of the state |
//!   |---------------------------------->|  for each part that differs:
//!   |                                   |    A has nothing there: send all of it
//!   |                                   |    few records here: list them
//!   | step 1                            |    else: the 16 digests below it
//!   |<----------------------------------|
//!   |  ...                              |
//!   |---------------------------------->|  no difference left: the session ends
//! ```
//!
//! A session has at most 8 steps, and each step has to go one level deeper into the digest tree.
//! Each side sends at most 256 KiB of digests and 2 MiB of records. Whatever is left over is found
//! by a later session, because truncated answers soon begin at random ranges. A step that arrives
//! after its session has ended starts a new one (ADR 0031). `sessions.rs` has the timeouts, and the
//! limits on the number of sessions.
//!
//! If all digests of step 0 agree although the roots differ, an attacker chose records whose
//! digests cancel out. The answer then lists a random part of the records, another one in each
//! session (ADR 0032).
//!
//! The cost of a step depends on the length of its answer and not on the size of the state.

use core::time::Duration;
use std::collections::BTreeSet;

use super::active::second_of;
use super::backlog::LARGE_REPAIR;
use super::replacements::Replacements;
use super::sessions::Session;
use super::{CatchingUp, Context, Gossip, PROBE_EVERY};
use crate::crdt::store::EntryIx;
use crate::digest::{Position, Prefix};
use crate::error::Refused;
use crate::identity::PeerIx;
use crate::links::Link;
use crate::messages::{Lane, Message, Range, RangeContent, Ranges, Sink};
use crate::security::{Request, SESSION_COST, discounted_price, price_of};
use crate::telemetry::Event;
use crate::time::Time;

/// The maximum number of steps of a session, counting both sides.
pub(crate) const MAX_STEPS: u8 = 8;
/// The maximum number of bytes of digests and lists that one side sends in a session.
pub const MAX_DIGEST_BYTES: usize = 256 * 1024;
/// The maximum number of bytes of records that one side sends in a session.
pub const MAX_RECORD_BYTES: usize = 2 * 1024 * 1024;
/// The bits that are set in the session ids of a node with a backlog. The greater id continues if
/// both sides start a session, and such a node has to keep its own.
const BACKLOG_ID_BITS: u32 = 0xffff_0000;
/// After so many truncated answers without an equal root, they begin at a random range.
const MAX_STEPS_IN_ORDER: u8 = 32;
/// A range with at most this many items is listed instead of divided.
const MAX_LISTED: u32 = 32;
/// From this step on all ranges are listed, because a later list could not be answered. Otherwise
/// an attacker could hide records by placing many others under the same long prefix.
const LIST_FROM: u8 = MAX_STEPS - 2;

/// The answer to one step.
#[derive(Default)]
struct Reply {
    ranges: Vec<Range>,
    bytes: usize,
    send: Vec<EntryIx>,
    /// Those of `send` in whose slot the peer has listed another record.
    in_used_slots: BTreeSet<EntryIx>,
    /// The remaining budget for records, in bytes.
    budget_left: usize,
    /// Whether a range did not fit into the message.
    is_truncated: bool,
}

impl Reply {
    fn add(&mut self, prefix: Prefix, content: RangeContent) {
        let len = 10
            + match &content {
                RangeContent::Branches(_) => 16 * 20,
                RangeContent::Items { items, .. } => 3 + 16 * items.len(),
            };
        if self.ranges.len() < Ranges::MAX_RANGES && self.bytes + len <= Ranges::MAX_LEN - 64 {
            self.bytes += len;
            self.ranges.push(Range { prefix, content });
        } else {
            self.is_truncated = true;
        }
    }
}

impl Gossip {
    /// Starts a session with `peer` and returns true, unless the limits forbid it. A distrusted
    /// peer gets a session only now and then, because it could occupy the only active session
    /// without sending anything.
    pub(crate) fn start_session<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        peer: PeerIx,
    ) -> bool {
        if self.delays_session(context) || self.has_nearer_source(context, peer) {
            return false;
        }
        let distrusted = context.links.get(peer).is_some_and(Link::distrusted);
        if distrusted && context.rng.below(PROBE_EVERY) > 0 {
            return false;
        }
        if !context.debts.allows_own_session(peer, context.now.mono) || context.defers_session(peer)
        {
            return false;
        }
        let sessions = &mut self.sessions;
        sessions.expire(context.now.mono, context.sink);
        let full = sessions.full(true, context.now.mono, context.settings.interval);
        if full || sessions.with(peer).is_some() {
            return false;
        }
        let high_bits = if sessions.backlog.is_some() { BACKLOG_ID_BITS } else { 0 };
        let id = context.rng.next_u64() as u32 | high_bits;
        let mut reply = Reply::default();
        let children = context.store.children(Prefix::ROOT);
        reply.add(Prefix::ROOT, RangeContent::Branches(Box::new(children)));
        let session = Session::new(peer, id, true, context.now.mono);
        self.sessions.add(Session { digest_bytes: reply.bytes, ..session });
        context.debts.charge(peer, Request::Session, SESSION_COST, context.now.mono);
        context.counters.sessions += 1;
        self.count_session(context);
        self.send_step(context, peer, (id, 0), reply.ranges);
        true
    }

    /// Whether an active session makes a digest for `peer` unnecessary. A peer so slow that its
    /// sessions end before it answers still gets digests.
    pub(super) fn in_session_with(&self, peer: PeerIx, now: Time, interval: Duration) -> bool {
        let sessions = &self.sessions;
        sessions.with(peer).is_some_and(|at| sessions.running[at].is_active(now, interval))
    }

    /// Handles one step of a peer.
    ///
    /// # Errors
    /// Returns [`Refused::Session`] and ends the session if the step is not valid.
    pub(crate) fn on_ranges<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        theirs: &Ranges,
    ) -> Result<(), Refused> {
        let outcome = self.answer(context, from, theirs);
        self.sessions.expire(context.now.mono, context.sink);
        outcome
    }

    fn answer<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        theirs: &Ranges,
    ) -> Result<(), Refused> {
        let Some(at) = self.session_for(context, from, theirs) else { return Ok(()) };
        if theirs.ranges.is_empty() {
            self.end_session(context, at);
            return Ok(());
        }
        if !in_bounds(theirs) {
            self.end_session(context, at);
            return Err(Refused::Session);
        }

        let budget = MAX_RECORD_BYTES - self.sessions.running[at].record_bytes;
        let mut reply = answer_ranges(context, theirs, 0, budget);

        // The first differences may be records that one side has dropped for good, and the other
        // would drop too if a session ever reached the erasure. A backlog shows that sessions
        // make progress.
        let has_backlog = theirs.session >= BACKLOG_ID_BITS || self.sessions.backlog.is_some();
        if reply.is_truncated && !has_backlog {
            self.truncated_steps = self.truncated_steps.saturating_add(1);
        }
        if reply.is_truncated && !has_backlog && self.truncated_steps > MAX_STEPS_IN_ORDER {
            let first = context.rng.below(theirs.ranges.len() as u32) as usize;
            reply = answer_ranges(context, theirs, first, budget);
        }

        let seem_equal = reply.ranges.is_empty() && reply.send.is_empty();
        if theirs.step == 0 && seem_equal && theirs.root != context.store.root().tag() {
            list_random_part(context, &mut reply);
        }
        self.respond(context, at, theirs, reply);
        Ok(())
    }

    /// The session to which the step belongs; `None` if it is not answered.
    fn session_for<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        theirs: &Ranges,
    ) -> Option<usize> {
        let now = context.now.mono;
        let granted = context.debts.allows(from, Request::Session, now);
        let sessions = &mut self.sessions;
        sessions.expire(now, context.sink);
        let running = sessions.with(from);
        if theirs.step > 0 {
            let fits = |s: &Session| s.id == theirs.session && s.expects == theirs.step;
            let fitting = running.filter(|&at| fits(&sessions.running[at]));
            return fitting.or_else(|| self.resume(context, from, theirs));
        }
        if let Some(at) = running {
            // If both sides started a session, the one with the greater id continues. If the peer
            // starts another one, it has given up the first.
            let session = &sessions.running[at];
            if session.mine && session.id > theirs.session {
                return None;
            }
            // With a backlog, records of the first session may still be in transit.
            if sessions.backlog.is_none() || session.is_unanswered() {
                sessions.running.swap_remove(at);
            }
        }
        let is_full = sessions.full(false, now, context.settings.interval);
        if !granted
            || is_full
            || self.declines_session(context)
            || context.defers_session(from)
            || self.has_nearer_source(context, from)
        {
            // The empty answer tells the peer to ask another node.
            self.send_step(context, from, (theirs.session, 1), Vec::new());
            return None;
        }
        Some(self.begin(context, theirs, from))
    }

    /// Answers a step whose session has ended here as the first step of a new one. Without this, a
    /// peer whose messages take seconds could never reconcile.
    fn resume<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        theirs: &Ranges,
    ) -> Option<usize> {
        let now = context.now.mono;
        let interval = context.settings.interval;
        if theirs.ranges.is_empty() || !context.debts.allows(from, Request::Session, now) {
            return None;
        }
        let sessions = &mut self.sessions;
        let running = sessions.with(from);
        // A peer with a backlog answers only when the records of the last step have arrived.
        let has_backlog = theirs.session >= BACKLOG_ID_BITS;
        let is_kept = |at: usize| {
            let yields = has_backlog && sessions.running[at].is_unanswered();
            !yields && sessions.running[at].is_active(now, interval)
        };
        if running.is_some_and(is_kept) || sessions.full(false, now, interval) {
            return None;
        }
        if let Some(at) = running {
            sessions.running.swap_remove(at);
        }
        Some(self.begin(context, theirs, from))
    }

    /// Starts a session with this step of the peer, which is charged for it.
    fn begin<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        theirs: &Ranges,
        from: PeerIx,
    ) -> usize {
        let now = context.now.mono;
        context.debts.charge(from, Request::Session, SESSION_COST, now);
        self.last_answered = second_of(now);
        let sessions = &mut self.sessions;
        let session = Session::new(from, theirs.session, false, now);
        sessions.add(Session { expects: theirs.step, ..session });
        sessions.running.len() - 1
    }

    fn respond<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        at: usize,
        theirs: &Ranges,
        reply: Reply,
    ) {
        let send = match self.catching_up {
            Some(_) => Vec::new(),
            None => self.without_recent(context, reply.send),
        };
        let peer = self.sessions.running[at].peer;
        let mut send = self.without_crossing(context, peer, send);
        let is_slot_used = |entry| reply.in_used_slots.contains(&entry);
        let replacements =
            Replacements::among(context.store, &send, context.now.wall, is_slot_used);
        replacements.add_values(&mut send);

        let session = &mut self.sessions.running[at];
        session.progress = context.now.mono;
        // What the peer lacks is probably in the queue of a congested link already.
        let most = if context.sink.is_congested(peer) { LARGE_REPAIR } else { MAX_RECORD_BYTES };
        let budget = most.min(MAX_RECORD_BYTES - session.record_bytes);
        let proofs = context.send_proofs(peer, &send);
        let repair = replacements.export(context.store, &send, budget);
        let records = send.len() - repair.left_out;
        charge_records(context, peer, repair.len, repair.messages.len(), records);
        session.record_bytes = (session.record_bytes + repair.len).min(MAX_RECORD_BYTES);
        session.sent += context.send_signed(peer, Lane::Bulk, repair.messages);

        let step = theirs.step + 1;
        let ends = step >= MAX_STEPS || session.digest_bytes + reply.bytes > MAX_DIGEST_BYTES;
        let ranges = if ends { Vec::new() } else { reply.ranges };
        session.digest_bytes += reply.bytes;
        session.expects = step + 1;
        let is_over = ranges.is_empty();
        context.debts.charge(peer, Request::Session, price_of(proofs), context.now.mono);
        self.send_step(context, peer, (theirs.session, step), ranges);
        if is_over {
            self.end_session(context, at);
        }
    }

    fn end_session<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>, at: usize) {
        let session = self.sessions.running.swap_remove(at);
        if let Some(in_scope) = context.links.in_scope_mut(session.peer, self.scope) {
            in_scope.unequal = 0;
        }
        // A session that the peer declined with its first answer says nothing about catching up.
        if session.expects > 1 {
            let continues = |c: &CatchingUp| c.repaired && context.now.mono < c.until;
            let catching_up = self.catching_up.filter(continues);
            self.catching_up = catching_up.map(|c| CatchingUp { repaired: false, ..c });
        }
        let steps = u32::from(session.expects);
        context.sink.emit(Event::Session { steps, sent: session.sent });
        if session.received >= LARGE_REPAIR {
            // The records are merged, so this node is ready for more. What it has sent itself may
            // have earned a part of the refund already.
            let refund = refund_for(session.received.min(MAX_RECORD_BYTES - session.record_bytes));
            context.debts.refund_session(session.peer, refund, context.now.mono);
            return self.continue_backlog(context);
        }
        if session.expects > 1 {
            self.sessions.note_complete(context.store.len());
            context.sink.reconciled(session.peer, self.scope);
        }
        // A peer must not keep the only session by asking again at once. The random choice stops
        // two nodes with backlogs from taking turns without end.
        if !session.mine && self.sessions.backlog.is_some() && context.rng.below(2) == 0 {
            self.continue_backlog(context);
        }
    }

    /// Ends the session with a peer whose link is down.
    pub(crate) fn forget_session(&mut self, peer: PeerIx) {
        self.sessions.running.retain(|s| s.peer != peer);
        if let Some(backlog) = &mut self.sessions.backlog {
            backlog.remove_peer(peer);
        }
    }

    /// Sends one step. A step without ranges ends the session.
    fn send_step<S: Sink + ?Sized>(
        &self,
        context: &mut Context<'_, S>,
        to: PeerIx,
        (session, step): (u32, u8),
        ranges: Vec<Range>,
    ) {
        let root = context.store.root().tag();
        let scope = context.settings.scope_id(self.scope);
        let message = Ranges { scope, session, step, root, ranges };
        context.send(to, Lane::Bulk, &Message::Ranges(message));
    }
}

/// Charges `peer` for the `len` bytes of records that one step has sent to it.
fn charge_records<S: Sink + ?Sized>(
    context: &mut Context<'_, S>,
    peer: PeerIx,
    len: usize,
    messages: usize,
    records: usize,
) {
    let now = context.now.mono;
    let discounted = discounted_price(len, messages, records, context.settings.rate_limit_per_peer);

    let mut price = price_of(len);
    if len >= LARGE_REPAIR && context.debts.take_discount(discounted, now) {
        context.debts.refund_session(peer, refund_for(len), now);
        price = discounted;
    }
    context.debts.charge(peer, Request::Session, price, now);
}

/// The part of [`SESSION_COST`] that `len` bytes of records earn back. That price limits sessions
/// which only compare digests, and must not limit a catch-up to four full ones a second.
fn refund_for(len: usize) -> Duration {
    SESSION_COST * len.min(MAX_RECORD_BYTES) as u32 / MAX_RECORD_BYTES as u32
}

/// Whether each digest is one level deeper than in the step before.
fn in_bounds(theirs: &Ranges) -> bool {
    let deep_enough = |range: &Range| match range.content {
        RangeContent::Branches(_) => range.prefix.depth() == theirs.step,
        RangeContent::Items { .. } => range.prefix.depth() + 1 >= theirs.step,
    };
    theirs.step < MAX_STEPS && theirs.ranges.iter().all(deep_enough)
}

/// Answers the ranges of a step as far as the reply can hold them, beginning with number `first`.
fn answer_ranges<S: Sink + ?Sized>(
    context: &mut Context<'_, S>,
    theirs: &Ranges,
    first: usize,
    budget: usize,
) -> Reply {
    let mut reply = Reply { budget_left: budget, ..Reply::default() };
    let limit = if theirs.step + 1 >= LIST_FROM { u32::MAX } else { MAX_LISTED };

    let (before, from_first) = theirs.ranges.split_at(first);
    for range in from_first.iter().chain(before) {
        answer_range(context, limit, range, &mut reply);
    }

    reply.ranges.sort_by_key(|range| range.prefix.first());
    reply
}

/// Answers one range. Parts with at most `limit` items are listed.
fn answer_range<S: Sink + ?Sized>(
    context: &mut Context<'_, S>,
    limit: u32,
    range: &Range,
    reply: &mut Reply,
) {
    match &range.content {
        RangeContent::Branches(theirs) => {
            let mine = context.store.children(range.prefix);
            for (nibble, (mine, theirs)) in mine.iter().zip(theirs.iter()).enumerate() {
                if mine == theirs {
                    continue;
                }

                let Some(child) = range.prefix.child(nibble as u8) else { continue };
                if theirs.count == 0 {
                    send_missing(context, child, &[], reply);
                } else if mine.count <= limit {
                    list(context, child, true, reply);
                } else {
                    let children = context.store.children(child);
                    reply.add(child, RangeContent::Branches(Box::new(children)));
                }
            }
        }
        RangeContent::Items { answer, items } => {
            let all_held = send_missing(context, range.prefix, items, reply);
            if *answer && !all_held {
                list(context, range.prefix, false, reply);
            }
        }
    }
}

fn list<S: Sink + ?Sized>(
    context: &mut Context<'_, S>,
    prefix: Prefix,
    answer: bool,
    reply: &mut Reply,
) {
    let items = context.store.items(prefix).take(Ranges::MAX_ITEMS).map(|item| item.listed);
    reply.add(prefix, RangeContent::Items { answer, items: items.collect() });
}

/// Collects the records under `prefix` that are not in the list `theirs`, within the reply's
/// budget. Returns whether this node holds all items of the list.
fn send_missing<S: Sink + ?Sized>(
    context: &mut Context<'_, S>,
    prefix: Prefix,
    theirs: &[(Position, u64)],
    reply: &mut Reply,
) -> bool {
    // The list may have been cut at its maximum length.
    let end = if theirs.len() == Ranges::MAX_ITEMS { theirs.last() } else { None };
    let mut held = 0;
    for item in context.store.items(prefix) {
        if reply.budget_left == 0 || end.is_some_and(|end| item.listed > *end) {
            break;
        }
        if theirs.binary_search(&item.listed).is_ok() {
            held += 1;
            continue;
        }

        reply.send.push(item.entry);
        reply.budget_left = reply.budget_left.saturating_sub(item.len);
        if theirs.binary_search_by_key(&item.listed.0, |(position, _)| *position).is_ok() {
            reply.in_used_slots.insert(item.entry);
        }
    }
    held == theirs.len()
}

/// Lists the items under a random prefix: the shortest one whose items fit into one list.
fn list_random_part<S: Sink + ?Sized>(context: &mut Context<'_, S>, reply: &mut Reply) {
    let at = Position(context.rng.next_u64());
    let mut parts = (0..=Prefix::MAX_DEPTH).map(|depth| Prefix::of(at, depth));
    let short = |part: &Prefix| {
        let children = context.store.children(*part);
        children.iter().map(|child| child.count as usize).sum::<usize>() <= Ranges::MAX_ITEMS
    };
    if let Some(part) = parts.find(short) {
        list(context, part, true, reply);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::digest::Summary;
    use crate::gossip::tests::costs::side_with;

    #[test]
    fn an_answer_collects_no_more_records_than_may_be_sent() {
        let mut side = side_with(5, 100);
        let (_, mut context) = side.context();
        let mut reply = Reply { budget_left: 10_000, ..Reply::default() };
        let nothing = RangeContent::Branches(Box::new([Summary::default(); 16]));
        let range = Range { prefix: Prefix::ROOT, content: nothing };
        answer_range(&mut context, MAX_LISTED, &range, &mut reply);
        assert!((50..100).contains(&reply.send.len()), "{} records", reply.send.len());
    }
}
