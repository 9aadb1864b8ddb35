//! The pacer keeps what this node sends within the rate limit of each peer (ADR 0117). It charges
//! each message as the peer will ([`crate::security`]), and queues it while the link has no tokens.
//!
//! ```text
//!   used of the peer's burst of 8 s
//!   4 s    digests are dropped, unless other messages wait
//!   6 s    frames, repair and direct messages wait, and leave in turns
//!   7 s    control messages, requests and answers wait
//!   7.5 s  digests and heartbeats are dropped
//! ```
//!
//! The rest of the burst covers messages that the network delays, and then delivers together.

mod budget;
mod cost;
mod sink;
#[cfg(test)]
mod tests;

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use crate::config::Settings;
use crate::identity::{PeerIx, ScopeId};
use crate::mail::MAIL_DISCOUNT;
use crate::messages::{Lane, Message, Sink};
use crate::security::{BURST, tokens_for};
use crate::time::Time;
use crate::token_bucket::TokenBucket;

pub(crate) use budget::SendBudget;
pub use cost::CALL_DISCOUNT;
pub(crate) use cost::{CALLS_PER_TOKEN, approximate_len, price_of_call, topic_scopes, work_of};
pub(crate) use sink::PacedSink;

const IDLE_DIGEST_BURST: Duration = Duration::from_secs(4);
const DATA_BURST: Duration = Duration::from_secs(6);
const CONTROL_BURST: Duration = Duration::from_secs(7);
const DIGEST_BURST: Duration = Duration::from_millis(7_500);
/// A queue takes no further message beyond this cost, or these bytes. Repair brings the rest.
const MAX_QUEUED: Duration = Duration::from_secs(8);
const MAX_QUEUED_BYTES: usize = 3 << 20;
/// A link is congested if its queued records and direct messages take longer than this.
const CONGESTED_AFTER: Duration = Duration::from_millis(250);
/// While messages are queued, digests and heartbeats may take this much more than those get.
const DIGEST_LEAD: Duration = Duration::from_millis(500);
/// Writers do not wait for a peer whose limit is lower than that of this node by more than this
/// factor. Otherwise one member could slow down all others.
const MAX_SLOWDOWN: u32 = 10;
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Each message is charged one part in so many more, in case the peer's clock is slower.
const CLOCK_MARGIN: u32 = 100;
/// The messages that a link may have carried before the limit of its peer was known.
const EARLY_MESSAGES: u32 = 64;

/// How a peer charges the messages of this node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct RateLimit {
    pub(crate) per_second: u32,
    /// Whether the peer was retired, and so gets no content at any rate.
    pub(crate) is_retired: bool,
}

/// Whether a retired peer may get `message`. These hold no content, and let a node that does not
/// send its records by itself hand them over in sessions.
const fn is_for_retired(message: &Message) -> bool {
    matches!(
        message,
        Message::Digest(_)
            | Message::Ranges(_)
            | Message::Want(..)
            | Message::Heartbeat { .. }
            | Message::MailStatus(_)
    )
}

/// The queues of a link.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Control,
    Frames,
    Bulk,
}

impl Class {
    /// `None` for a message that may be lost.
    const fn of(lane: Lane, message: &Message) -> Option<Self> {
        match (lane, message) {
            (Lane::Digest, _) => None,
            (Lane::Control, _) | (_, Message::Call(_)) => Some(Class::Control),
            (Lane::Broadcast | Lane::Delta, _) => Some(Class::Frames),
            (Lane::Bulk, _) => Some(Class::Bulk),
        }
    }

    const fn burst(self) -> Duration {
        if matches!(self, Class::Control) { CONTROL_BURST } else { DATA_BURST }
    }
}

struct Queued {
    lane: Lane,
    message: Message,
    cost: Duration,
}

#[derive(Default)]
struct Queue {
    messages: VecDeque<Queued>,
    cost: Duration,
    bytes: usize,
}

impl Queue {
    /// Returns false if the queue is full, and so drops the message.
    fn push(&mut self, queued: Queued) -> bool {
        if self.cost >= MAX_QUEUED || self.bytes >= MAX_QUEUED_BYTES {
            return false;
        }

        self.cost += queued.cost;
        self.bytes += size_in_queue(&queued.message);
        self.messages.push_back(queued);
        true
    }

    fn pop(&mut self) -> Option<Queued> {
        let queued = self.messages.pop_front()?;
        self.cost -= queued.cost;
        self.bytes -= size_in_queue(&queued.message);
        Some(queued)
    }
}

fn size_in_queue(message: &Message) -> usize {
    let content = match message {
        Message::Signed(bytes) => bytes.len(),
        Message::Call(call) => call.body.len(),
        Message::Mail(_) => approximate_len(message) * MAIL_DISCOUNT as usize,
        _ => approximate_len(message),
    };
    size_of::<Queued>() + content
}

/// What waits for the tokens of one link.
#[derive(Default)]
struct Backlog {
    /// By [`Class`].
    queues: [Queue; 3],
    is_turn_of_bulk: bool,
    /// The cost of the digests that have overtaken the queues, minus that of what has left them.
    digest_lead: Duration,
}

impl Backlog {
    fn has(&self, class: Class) -> bool {
        !self.queues[class as usize].messages.is_empty()
    }

    /// The queue from which the next message comes.
    fn next(&self) -> Option<Class> {
        let order = if self.is_turn_of_bulk {
            [Class::Control, Class::Bulk, Class::Frames]
        } else {
            [Class::Control, Class::Frames, Class::Bulk]
        };
        order.into_iter().find(|class| self.has(*class))
    }

    /// Whether a new message of `class` may be sent before the queued ones.
    fn may_overtake(&self, class: Option<Class>) -> bool {
        match class {
            None => self.digest_lead < DIGEST_LEAD,
            Some(Class::Control) => !self.has(Class::Control),
            Some(Class::Frames | Class::Bulk) => false,
        }
    }
}

/// The token buckets of all links, by peer. Full ones are dropped.
#[derive(Default)]
struct Buckets(Vec<(PeerIx, TokenBucket)>);

impl Buckets {
    fn position(&self, peer: PeerIx) -> Result<usize, usize> {
        self.0.binary_search_by_key(&peer, |(peer, _)| *peer)
    }

    fn of(&mut self, peer: PeerIx, now: Time) -> &mut TokenBucket {
        if let Ok(at) = self.position(peer) {
            return &mut self.0[at].1;
        }

        // A full bucket is the same as a new one, so drop those before the vector grows.
        if self.0.len() == self.0.capacity() {
            self.0.retain(|(_, bucket)| !bucket.is_full(now));
        }

        let at = self.0.partition_point(|(other, _)| *other < peer);
        self.0.insert(at, (peer, TokenBucket::new(now)));
        &mut self.0[at].1
    }
}

/// The tokens and the queues of all links.
pub(crate) struct Pacer {
    /// What is assumed of a peer that is not in `limits`.
    usual: RateLimit,
    limits: BTreeMap<PeerIx, RateLimit>,
    topic_scopes: [ScopeId; 2],
    buckets: Buckets,
    /// When the full buckets are dropped next.
    next_sweep: Time,
    backlogs: BTreeMap<PeerIx, Backlog>,
    /// The messages that a full queue has dropped since [`Pacer::take_dropped`].
    dropped: u32,
}

impl Pacer {
    pub(crate) fn new(settings: &Settings) -> Self {
        Pacer {
            usual: RateLimit { per_second: settings.rate_limit_per_peer, is_retired: false },
            limits: BTreeMap::new(),
            topic_scopes: topic_scopes(settings),
            buckets: Buckets::default(),
            next_sweep: Time::ZERO,
            backlogs: BTreeMap::new(),
            dropped: 0,
        }
    }

    pub(crate) fn set_limit(&mut self, peer: PeerIx, limit: RateLimit, now: Time) {
        if let Some(known) = self.limits.get_mut(&peer) {
            *known = limit;
            return;
        }
        if limit == self.usual {
            return;
        }
        self.limits.insert(peer, limit);

        // The messages so far were charged at the usual limit, but cost more at this peer.
        // Only once for a link, or a peer could block it by announcing new limits.
        if limit.per_second < self.usual.per_second {
            let token = tokens_for(0, limit.per_second);
            let bucket = self.buckets.of(peer, now);
            bucket.charge(now, EARLY_MESSAGES * token);
            bucket.limit_debt(now, BURST + token);
        }
    }

    /// Drops what waits for a link that has ended. Its bucket stays, as the peer's account does.
    pub(crate) fn remove_link(&mut self, peer: PeerIx) {
        self.limits.remove(&peer);
        self.backlogs.remove(&peer);
    }

    fn cost(&self, peer: PeerIx, message: &Message) -> Duration {
        let per_second = self.limits.get(&peer).unwrap_or(&self.usual).per_second;
        let cost = match message {
            Message::Call(call) => price_of_call(call.body.len(), per_second),
            Message::Signed(bytes) => tokens_for(work_of(bytes, self.topic_scopes), per_second),
            _ => tokens_for(approximate_len(message), per_second),
        };

        cost + cost / CLOCK_MARGIN
    }

    /// Charges a message of `peer` that the peer charges to this node.
    pub(crate) fn charge(&mut self, peer: PeerIx, message: &Message, now: Time) {
        let cost = self.cost(peer, message);
        let bucket = self.buckets.of(peer, now);
        if bucket.has_tokens(now, CONTROL_BURST) {
            bucket.charge(now, cost);
        }
    }

    /// Returns true if `message` may be sent now. Otherwise it is queued or dropped.
    pub(crate) fn admit(&mut self, peer: PeerIx, lane: Lane, message: &Message, now: Time) -> bool {
        let is_retired = self.limits.get(&peer).is_some_and(|limit| limit.is_retired);
        if is_retired && !is_for_retired(message) {
            return false;
        }

        let cost = self.cost(peer, message);
        let class = Class::of(lane, message);
        let backlog = self.backlogs.get_mut(&peer);
        let burst = match class {
            Some(class) => class.burst(),
            // Digests alone must not use up the tokens, or each frame would have to wait for them.
            None if matches!(message, Message::Digest(_)) && backlog.is_none() => IDLE_DIGEST_BURST,
            None => DIGEST_BURST,
        };

        let bucket = self.buckets.of(peer, now);
        let is_next = backlog.as_ref().is_none_or(|backlog| backlog.may_overtake(class));
        if bucket.has_tokens(now, burst) && is_next {
            bucket.charge(now, cost);
            if class.is_none()
                && let Some(backlog) = backlog
            {
                backlog.digest_lead += cost;
            }
            return true;
        }

        if let Some(class) = class {
            let queue = &mut self.backlogs.entry(peer).or_default().queues[class as usize];
            if !queue.push(Queued { lane, message: message.clone(), cost }) {
                self.dropped += 1;
            }
        }
        false
    }

    /// Sends the queued messages for which there are tokens.
    pub(crate) fn release(&mut self, now: Time, sink: &mut dyn Sink) {
        if now >= self.next_sweep {
            self.next_sweep = now + SWEEP_INTERVAL;
            self.buckets.0.retain(|(_, bucket)| !bucket.is_full(now));
            self.buckets.0.shrink_to_fit();
        }

        self.backlogs.retain(|peer, backlog| {
            let bucket = self.buckets.of(*peer, now);
            while let Some(class) = backlog.next()
                && bucket.has_tokens(now, class.burst())
                && let Some(queued) = backlog.queues[class as usize].pop()
            {
                if class != Class::Control {
                    backlog.is_turn_of_bulk = !backlog.is_turn_of_bulk;
                }
                bucket.charge(now, queued.cost);
                backlog.digest_lead = backlog.digest_lead.saturating_sub(queued.cost);
                sink.send(&[*peer], queued.lane, &queued.message);
            }

            backlog.next().is_some()
        });
    }

    /// Sends all queued frames, because the node stops.
    pub(crate) fn flush(&mut self, sink: &mut dyn Sink) {
        for (peer, backlog) in &mut self.backlogs {
            while let Some(queued) = backlog.queues[Class::Frames as usize].pop() {
                sink.send(&[*peer], queued.lane, &queued.message);
            }
        }

        self.backlogs.retain(|_, backlog| backlog.next().is_some());
    }

    /// When to call [`Pacer::release`] next.
    pub(crate) fn next_timeout(&self) -> Option<Time> {
        self.backlogs.iter().filter_map(|(peer, backlog)| self.release_time(*peer, backlog)).min()
    }

    /// When the link with `peer` has tokens for the next message of its backlog.
    fn release_time(&self, peer: PeerIx, backlog: &Backlog) -> Option<Time> {
        let class = backlog.next()?;
        let full_at = match self.buckets.position(peer) {
            Ok(at) => self.buckets.0[at].1.full_at(),
            // Only full buckets are dropped.
            Err(_) => Time::ZERO,
        };
        Some(full_at - class.burst() + Duration::from_nanos(1))
    }

    /// The time that the queued frames of the slowest link take; `None` if no frames wait.
    pub(crate) fn frame_delay(&self) -> Option<Duration> {
        let min_rate = self.usual.per_second / MAX_SLOWDOWN;
        let mut longest: Option<Duration> = None;
        for (peer, backlog) in &self.backlogs {
            if !backlog.has(Class::Frames) {
                continue;
            }
            // One member with a very low limit must not slow down all others.
            if self.limits.get(peer).is_some_and(|limit| limit.per_second < min_rate) {
                continue;
            }

            longest = longest.max(Some(backlog.queues[Class::Frames as usize].cost));
        }
        longest
    }

    pub(crate) fn is_congested(&self, peer: PeerIx) -> bool {
        let Some(backlog) = self.backlogs.get(&peer) else { return false };
        let cost: Duration = backlog.queues.iter().map(|queue| queue.cost).sum();
        cost > CONGESTED_AFTER
    }

    pub(crate) fn take_dropped(&mut self) -> u32 {
        core::mem::take(&mut self.dropped)
    }
}
