//! Decides which peer is asked for missing messages, and when a gap may be skipped (ADR 0133).
//!
//! ```text
//!   search    for the gaps of one author; it has at most one request open
//!   pass      asks one peer after the other: the last source, the three nearest, the author and
//!             the peer that showed the gap, and then the others
//!   request   ends with its last frame, or with a timeout that follows the link; a peer has one
//! ```

use core::time::Duration;
use std::collections::BTreeMap;

use super::Span;
use super::log::{GAP_TIMEOUT, REQUEST_INTERVAL};
use crate::backoff::Backoff;
use crate::frame::FrameRef;
use crate::identity::{NodeId, PeerIx};
use crate::rng::Rng;
use crate::time::Time;
use crate::topology::Distance;

/// In a reply, this number of frames means that the peer sends none now, but may do so later.
pub(crate) const ASK_LATER: u64 = u64::MAX;
/// The most gaps of a request.
pub(crate) const MAX_SPANS: usize = 256;
/// For so many passes, the time does not count while answers are full of other authors' frames.
/// That is over a quarter of an hour, in which a line of 1 Mbit/s carries all that a node keeps.
const MAX_QUEUED_PASSES: u32 = 1_000;
/// In so many passes, any peer can promise the last messages of a process that crashed. Usually
/// there are none, and the author's new messages wait meanwhile.
const PASSES_AFTER_CRASH: u32 = 2;
/// So many of the nearest peers are asked before those that are expected to have the messages.
const NEAR_PEERS: usize = 3;
/// The most peers of a pass. A node with more links asks a new sample in each pass.
const MAX_PEERS: usize = 16;
/// How long a peer can keep a search or a request waiting. A link that is dead ends sooner.
const MAX_WAIT: Duration = Duration::from_secs(45);
/// The pause after a pass that has brought nothing, and the part of a timeout that does not depend
/// on the link.
const BACKOFF: Backoff = Backoff::new(REQUEST_INTERVAL, Duration::from_secs(1));
/// A peer ends its answer with the frame that reaches this size.
pub(crate) const MAX_ANSWER: usize = 256 * 1_024;
/// One pass in so many does not begin with the last source, which may be slow on purpose.
const NEW_SOURCE_EVERY: u32 = 8;

/// A linked peer that can be asked.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Candidate {
    pub(crate) peer: PeerIx,
    pub(crate) node: NodeId,
    pub(crate) distance: Distance,
    /// Its [`Sink::large_batch_bytes`](crate::messages::Sink::large_batch_bytes).
    pub(crate) arrived: u64,
}

/// The searches and open requests of one scope.
#[derive(Debug, Default)]
pub(crate) struct Repair {
    searches: BTreeMap<NodeId, Search>,
    requests: BTreeMap<PeerIx, Request>,
}

#[derive(Debug, Default)]
struct Search {
    /// The peer that has sent the last new frame on request, and when.
    source: Option<(PeerIx, Time)>,
    /// The same peer, but it is kept when another source is tried.
    holder: Option<PeerIx>,
    /// The author, if it was asked and has not said that it lacks the messages.
    awaited_author: Option<PeerIx>,
    /// The peer that has sent the newest header.
    shown_by: Option<PeerIx>,
    /// Whether a request is wanted. The timer of the log sets it.
    is_due: bool,
    /// The peer that has the open request.
    asking: Option<PeerIx>,
    attempt: Attempt,
}

/// What a search has tried since its last progress.
#[derive(Debug, Default)]
struct Attempt {
    /// The first gap, and since when it is requested.
    gap: Option<(Span, Time)>,
    /// The peers of this pass.
    asked: Vec<PeerIx>,
    passes: u32,
    next_pass: Time,
    /// Whether a peer of this pass may still send the messages.
    is_inconclusive: bool,
    /// Whether the last pass could not ask the holder, the awaited author, or anybody. The link
    /// may soon be back.
    awaits_link: bool,
    /// Whether a reply or frames of this pass may still be in this node's own queue.
    has_pending_answer: bool,
    /// Whether such a link is missing, and the last pass has left no answer pending.
    awaits_only_link: bool,
    /// Whether the last pass has shown that no peer has them.
    has_failed: bool,
}

#[derive(Debug)]
struct Request {
    to: Candidate,
    spans: Vec<Span>,
    /// The number of frames that the peer has announced for each span.
    reply: Option<Vec<u64>>,
    frames: u64,
    bytes: usize,
    /// Whether a frame of a requested author was new.
    has_news: bool,
    sent: Time,
    timeout: Duration,
    deadline: Time,
}

impl Request {
    fn new(to: Candidate, passes: u32, now: Time) -> Self {
        let timeout = BACKOFF.delay_after(passes + 1) + 3 * to.distance.round_trip_for_timeouts();
        let deadline = now + timeout;
        let spans = Vec::new();
        Request {
            to,
            spans,
            reply: None,
            frames: 0,
            bytes: 0,
            has_news: false,
            sent: now,
            timeout,
            deadline,
        }
    }

    /// Starts the timeout again. It is longer now, because frames wait behind more urgent traffic.
    fn extend(&mut self, now: Time) {
        self.deadline = (now + 3 * self.timeout).min(self.sent + MAX_WAIT);
    }

    /// [`ASK_LATER`] does not count, or two nodes that lack a message would wait for each other.
    fn announces_frames_of(&self, author: &NodeId) -> bool {
        let mut counts = self.spans.iter().zip(self.reply.iter().flatten());
        counts.any(|(span, count)| span.author == *author && (1..ASK_LATER).contains(count))
    }

    fn is_complete(&self) -> bool {
        let Some(reply) = &self.reply else { return self.bytes >= MAX_ANSWER };
        let counts = reply.iter().copied().filter(|count| *count != ASK_LATER);
        self.frames >= counts.fold(0, u64::saturating_add)
    }
}

/// Whether `span` asks for whatever a process has published last before it crashed.
const fn is_open_ended(span: &Span) -> bool {
    span.to.0 == u64::MAX
}

impl Search {
    /// Whether the peer is expected to have the messages of `author`.
    fn expects(&self, author: &NodeId, candidate: &Candidate) -> bool {
        candidate.node == *author
            || self.shown_by == Some(candidate.peer)
            || self.source.is_some_and(|(peer, _)| peer == candidate.peer)
    }

    /// The next peer of this pass; `None` at its end.
    fn next_peer(&self, author: &NodeId, all: &[Candidate], rng: &mut Rng) -> Option<Candidate> {
        let asked = &self.attempt.asked;
        if asked.len() >= MAX_PEERS {
            return None;
        }

        let mut left: Vec<_> = all.iter().filter(|it| !asked.contains(&it.peer)).collect();
        if let Some((peer, _)) = self.source
            && let Some(source) = left.iter().find(|it| it.peer == peer)
        {
            return Some(**source);
        }

        let nearest = all.iter().map(|it| it.distance).min()?;
        if asked.len() < NEAR_PEERS && left.iter().any(|it| !it.distance.is_beyond(nearest)) {
            left.retain(|it| !it.distance.is_beyond(nearest));
        } else if left.iter().any(|it| self.expects(author, it)) {
            left.retain(|it| self.expects(author, it));
        }

        if left.is_empty() {
            return None;
        }
        Some(*left[rng.below(left.len() as u32) as usize])
    }

    fn lacks_link(&self, candidates: &[Candidate]) -> bool {
        let is_unlinked = |peer: PeerIx| candidates.iter().all(|it| it.peer != peer);
        candidates.is_empty()
            || self.holder.is_some_and(is_unlinked)
            || self.awaited_author.is_some_and(is_unlinked)
    }

    fn end_pass(&mut self, candidates: &[Candidate], now: Time) {
        let lacks_link = self.lacks_link(candidates);
        let attempt = &mut self.attempt;
        let Some((gap, since)) = attempt.gap else { return };
        let is_overdue = now.since(since) >= MAX_WAIT;
        if is_overdue {
            // An author that is gone delays only one gap.
            self.awaited_author = None;
        }
        attempt.awaits_link = lacks_link && !is_overdue && !is_open_ended(&gap);
        attempt.awaits_only_link = lacks_link && !attempt.has_pending_answer;
        attempt.has_failed = is_overdue || !(attempt.is_inconclusive || attempt.awaits_link);

        attempt.is_inconclusive = false;
        attempt.has_pending_answer = false;
        attempt.asked.clear();
        attempt.passes += 1;
        attempt.next_pass = now + BACKOFF.delay_after(attempt.passes);
    }
}

impl Repair {
    /// Whether a peer may still send missing messages of `author`, so that no gap is skipped.
    pub(super) fn is_searching(&self, author: &NodeId) -> bool {
        self.searches.get(author).is_some_and(|search| !search.attempt.has_failed)
    }

    /// Whether missing messages of `author` are arriving, or may when a peer answers or a link is
    /// back. This node can then soon pass them on.
    pub(super) fn is_fetching(&self, author: &NodeId, now: Time) -> bool {
        let Some(search) = self.searches.get(author) else { return false };
        // On a slow line, an announced frame can take many seconds.
        let request = search.asking.and_then(|peer| self.requests.get(&peer));
        // Only the first pass counts, or two nodes that lack a message would wait for each other.
        let awaits_first_answer = search.attempt.passes == 0
            && request.is_none_or(|request| request.reply.is_none())
            && search.attempt.gap.is_none_or(|(gap, _)| !is_open_ended(&gap));

        awaits_first_answer
            || search.awaited_author.is_some()
            || search.attempt.awaits_link
            || request.is_some_and(|request| request.announces_frames_of(author))
            || search.source.is_some_and(|(_, at)| now.since(at) < GAP_TIMEOUT)
    }

    /// Records that an answer of `peer` has brought a new frame of `author`.
    pub(super) fn note_new_frame(&mut self, author: &NodeId, peer: PeerIx) {
        if let Some(request) = self.requests.get_mut(&peer) {
            request.has_news |= request.spans.iter().any(|span| span.author == *author);
        }
    }

    /// Begins or continues a search, because `peer` has sent something new of `author`.
    pub(super) fn note_news(&mut self, author: NodeId, peer: PeerIx, is_repair: bool, now: Time) {
        let search = self.searches.entry(author).or_default();
        if is_repair {
            search.attempt = Attempt::default();
        } else {
            search.shown_by = Some(peer);
        }

        if is_repair && search.asking == Some(peer) {
            search.source = Some((peer, now));
            search.holder = Some(peer);
            search.is_due = true;
        }
    }

    /// Extends the time limits, because answers wait for `lag` at this node. A search still fails
    /// if the peers reply that they lack the messages, or if an awaited link does not return.
    pub(crate) fn postpone(&mut self, lag: Duration, now: Time) {
        for request in self.requests.values_mut() {
            let timeout = MAX_WAIT.min(request.timeout + 2 * lag);
            request.deadline = request.deadline.max(request.sent + timeout);
        }
        for search in self.searches.values_mut() {
            if let Some((gap, since)) = &mut search.attempt.gap
                && !is_open_ended(gap)
                && !search.attempt.awaits_only_link
            {
                *since = now;
            }
        }
    }

    pub(super) fn set_due(&mut self, author: NodeId) {
        self.searches.entry(author).or_default().is_due = true;
    }

    /// Ends the searches whose authors have no gap. Returns false if none is left.
    pub(super) fn retain(&mut self, has_gap: impl Fn(&NodeId) -> bool) -> bool {
        self.searches.retain(|author, _| has_gap(author));
        !self.searches.is_empty()
    }

    /// Counts a frame of an answer, also a duplicate. Returns whether that ends the request.
    pub(crate) fn on_frame(&mut self, peer: PeerIx, len: usize, now: Time) -> bool {
        let Some(request) = self.requests.get_mut(&peer) else { return false };
        request.frames += 1;
        request.bytes += len;

        // A peer gains no time by repeating a small frame: large ones show in `arrived`.
        let author = request.spans.first().map(|span| span.author);
        let search = author.and_then(|author| self.searches.get(&author));
        if search.is_some_and(|search| search.source == Some((peer, now))) {
            request.extend(now);
        }
        request.is_complete()
    }

    /// Handles the reply of a peer. Returns whether that ends the request.
    pub(crate) fn on_reply(&mut self, peer: PeerIx, reply: &[FrameRef], now: Time) -> bool {
        let Some(request) = self.requests.get_mut(&peer) else { return false };
        let asked = request.spans.iter().map(|span| (span.author, span.incarnation, span.from));
        let answered = reply.iter().map(|it| (it.author, it.incarnation, it.seq_lo));
        // It may be the late reply to an earlier request.
        if request.reply.is_some() || !asked.eq(answered) {
            return false;
        }

        request.reply = Some(reply.iter().map(|it| it.tag).collect());
        request.extend(now);
        request.is_complete()
    }

    /// Ends the requests that are complete or overdue, or whose link is gone.
    fn end_requests(&mut self, candidates: &[Candidate], now: Time) {
        for (peer, mut request) in core::mem::take(&mut self.requests) {
            let linked = candidates.iter().find(|it| it.peer == peer);
            // On a slow line, a single frame can take longer than the timeout.
            if let Some(linked) = linked
                && linked.arrived != request.to.arrived
                && request.reply.is_some()
            {
                request.to.arrived = linked.arrived;
                request.extend(now);
            }

            if linked.is_some() && !request.is_complete() && now < request.deadline {
                self.requests.insert(peer, request);
            } else {
                self.conclude(&request, now);
            }
        }
    }

    /// Tells the searches of a request what it has shown.
    fn conclude(&mut self, request: &Request, now: Time) {
        // An author may have one of its gaps, and lack the next.
        let mut author_may_send = false;
        for (at, span) in request.spans.iter().enumerate() {
            let Some(search) = self.searches.get_mut(&span.author) else { continue };
            search.asking.take_if(|peer| *peer == request.to.peer);

            let is_expected = search.expects(&span.author, &request.to);
            let is_first_pass = search.attempt.passes == 0;
            let is_after_crash = is_open_ended(span);
            let may_send = match &request.reply {
                Some(reply) => reply[at] > 0,
                None => is_expected || is_first_pass,
            };
            if is_expected || !is_after_crash || search.attempt.passes < PASSES_AFTER_CRASH {
                search.attempt.is_inconclusive |= may_send;
            }
            // A peer that waits for the same link replies `ASK_LATER`, and sends nothing.
            let is_deferred = request.reply.as_ref().is_some_and(|reply| reply[at] == ASK_LATER);
            search.attempt.has_pending_answer |= may_send && !is_deferred;
            if request.to.node == span.author {
                author_may_send |= may_send;
                search.awaited_author = author_may_send.then_some(request.to.peer);
            }

            let may_have = request.reply.is_none() || is_deferred;
            if may_have
                && request.has_news
                && !is_after_crash
                && search.attempt.passes < MAX_QUEUED_PASSES
                && let Some((_, since)) = &mut search.attempt.gap
            {
                *since = now;
            }

            // After duplicates, others are sending the messages. So the log's timer decides.
            if request.frames == 0 {
                search.is_due = true;
            }
        }
    }

    /// Opens and returns the requests that are due. `gaps_of` returns what an author's logs lack.
    pub(super) fn next_requests(
        &mut self,
        candidates: &[Candidate],
        gaps_of: impl Fn(&NodeId) -> Vec<Span>,
        rng: &mut Rng,
        now: Time,
    ) -> Vec<(PeerIx, Vec<Span>)> {
        self.end_requests(candidates, now);

        let mut opened: BTreeMap<PeerIx, Request> = BTreeMap::new();
        for (author, search) in &mut self.searches {
            if search.attempt.awaits_only_link && !search.lacks_link(candidates) {
                search.attempt.awaits_only_link = false;
            }
            if !search.is_due || search.asking.is_some() {
                continue;
            }
            let gaps = gaps_of(author);
            let Some(&first) = gaps.first() else { continue };
            if search.attempt.gap.is_none_or(|(gap, _)| gap != first) {
                search.attempt = Attempt { gap: Some((first, now)), ..Attempt::default() };
                if rng.below(NEW_SOURCE_EVERY) == 0 {
                    search.source = None;
                }
            }
            if now < search.attempt.next_pass {
                continue;
            }

            let Some(to) = search.next_peer(author, candidates, rng) else {
                search.end_pass(candidates, now);
                continue;
            };
            // Direct messages share the queue of the answers, so that holds only one.
            if self.requests.contains_key(&to.peer) {
                continue;
            }
            let passes = search.attempt.passes;
            let request = opened.entry(to.peer).or_insert_with(|| Request::new(to, passes, now));
            if request.spans.len() + gaps.len() <= MAX_SPANS {
                request.spans.extend(gaps);
                search.attempt.asked.push(to.peer);
                search.asking = Some(to.peer);
                search.is_due = false;
            }
        }

        let new = opened.iter().map(|(peer, request)| (*peer, request.spans.clone())).collect();
        self.requests.append(&mut opened);
        new
    }
}
