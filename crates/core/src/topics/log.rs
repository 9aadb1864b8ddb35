//! The log of one incarnation of one author: the frames that were delivered and are kept for
//! others, and those that wait for a gap before them to be filled.
//!
//! ```text
//!   dropped │ delivered, kept │ missing │ waits │ missing │
//!                             next                        end of the newest header
//! ```

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::confirmation::Confirmation;
use super::{Delivery, Span};
use crate::digest::Id;
use crate::frame::SignedHeader;
use crate::hash;
use crate::identity::Seq;
use crate::time::{Hlc, Time};

/// How long a node waits for missing messages before it requests them, and between two checks.
/// Frames of one link may arrive in another order than they were sent.
pub(super) const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest time that a node waits for a missing message before it skips the gap.
pub(super) const GAP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of gaps of one log in a request. An author can leave as many as it likes.
const MAX_GAPS: usize = 16;
/// The bytes charged for each frame in addition to its length.
const FRAME_COST: usize = 128;
const ID: hash::Hash = hash::domain("knhk-mesh topics v1");

/// The delivery state of a log. The logs of one author are delivered one after the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Turn {
    /// It waits for the end of an earlier log.
    Waits,
    Open,
    /// A later log is open. Whatever arrives now was already reported as missed, and is stored but
    /// not delivered.
    Past,
}

#[derive(Debug)]
pub(super) struct Log {
    pub(super) turn: Turn,
    /// The newest header that was verified. Its frame may be missing.
    pub(super) head: Arc<SignedHeader>,
    /// The position after the last message that was delivered.
    pub(super) next: Seq,
    /// The end of the last gap that was skipped.
    pub(super) skipped_to: Seq,
    /// No message that was skipped or dropped is later than this, also of the author's logs that
    /// were removed. `Hlc(0)` if there is none.
    pub(super) incomplete_until: Hlc,
    /// The frames by their first position.
    frames: BTreeMap<Seq, Kept>,
    /// The bytes used by the frames.
    pub(super) size: usize,
    /// When the last message was delivered, or the log began.
    pub(super) advanced: Time,
    /// When to request what is missing; [`Time::NEVER`] if nothing is.
    pub(super) ask_at: Time,
    /// Until this time, the tree is expected to bring the frames after the last one.
    pub(super) tree_until: Time,
    /// When to skip the missing messages.
    give_up_at: Time,
    /// The end of the first request since the last progress. Giving up skips all gaps before it.
    asked_to: Option<Seq>,
    /// Whether its author has left the mesh.
    pub(super) is_departed: bool,
    /// Only in a log of this node, once that begins to stop.
    pub(super) confirmation: Option<Box<Confirmation>>,
}

#[derive(Debug)]
struct Kept {
    end: Seq,
    hlc_max: Hlc,
    bytes: Bytes,
}

impl Log {
    pub(super) const fn new(head: Arc<SignedHeader>, now: Time, turn: Turn) -> Self {
        Log {
            turn,
            head,
            next: Seq(0),
            skipped_to: Seq(0),
            incomplete_until: Hlc(0),
            frames: BTreeMap::new(),
            size: 0,
            advanced: now,
            ask_at: Time::NEVER,
            tree_until: Time::ZERO,
            give_up_at: Time::NEVER,
            asked_to: None,
            is_departed: false,
            confirmation: None,
        }
    }

    pub(super) fn end(&self) -> Seq {
        self.head.fields.seq_end()
    }

    /// The first position of the oldest frame that is kept.
    pub(super) fn first_frame(&self) -> Option<Seq> {
        self.frames.keys().next().copied()
    }

    /// The first position of the latest frame that has arrived.
    pub(super) fn last_frame(&self) -> Option<Seq> {
        self.frames.keys().next_back().copied()
    }

    /// Identifies the log and its end in the digest.
    pub(super) fn id(&self) -> Id {
        let fields = &self.head.fields;
        let mut hash = blake3::Hasher::new_keyed(&ID);
        hash.update(&fields.author.0).update(&fields.incarnation.0.to_le_bytes());
        hash.update(&self.end().0.to_le_bytes()).finalize().into()
    }

    /// Whether this log knows a header, and its frame if `with_frame` is true.
    pub(super) fn knows(&self, header: &SignedHeader, with_frame: bool) -> bool {
        let fields = &header.fields;
        if !with_frame {
            return fields.seq_end() <= self.end();
        }
        fields.seq_lo < self.next || self.frames.contains_key(&fields.seq_lo)
    }

    /// Adds a verified header, and its frame if there is one.
    pub(super) fn add(
        &mut self,
        now: Time,
        header: &Arc<SignedHeader>,
        frame: Option<&Bytes>,
        out: &mut Vec<Delivery>,
    ) {
        let repairs = frame.is_some() && header.fields.seq_end() <= self.end();
        if header.fields.seq_end() > self.end() {
            self.head = Arc::clone(header);
        }
        if repairs && self.ask_at < Time::NEVER {
            // A peer is sending the missing frames, a part with each answer, so extend the timeout.
            self.give_up_at = now + GAP_TIMEOUT;
            self.asked_to = None;
        }
        if let Some(frame) = frame {
            let fields = &header.fields;
            // Copy, because the bytes may be a small slice of a large buffer.
            let bytes = Bytes::copy_from_slice(frame);
            self.size += FRAME_COST + bytes.len();
            let kept = Kept { end: fields.seq_end(), hlc_max: fields.hlc_max, bytes };
            self.frames.insert(fields.seq_lo, kept);
        }
        self.deliver(now, out);
    }

    /// Delivers the frames that continue the log.
    pub(super) fn deliver(&mut self, now: Time, out: &mut Vec<Delivery>) {
        if self.turn == Turn::Waits {
            return;
        }
        let before = self.next;
        while let Some(kept) = self.frames.get(&self.next) {
            out.extend((self.turn == Turn::Open).then(|| Delivery::Frame(kept.bytes.clone())));
            self.next = kept.end;
        }
        let advances = self.next > before;
        if advances {
            self.advanced = now;
        }
        if self.next >= self.end() {
            (self.ask_at, self.give_up_at) = (Time::NEVER, Time::NEVER);
        } else if advances || self.ask_at == Time::NEVER {
            (self.ask_at, self.give_up_at) = (now + REQUEST_INTERVAL, now + GAP_TIMEOUT);
            self.asked_to = None;
        }
    }

    /// Skips the gap before the next frame, and reports it as missed.
    fn skip(&mut self, now: Time, out: &mut Vec<Delivery>) {
        let fields = &self.head.fields;
        let waiting = self.frames.range(self.next..).next();
        let (to, before) =
            waiting.map_or((self.end(), fields.hlc_max), |(seq, kept)| (*seq, kept.hlc_max));
        let messages = to.0.saturating_sub(self.next.0);
        let missed = Delivery::Missed { author: fields.author, messages, before };
        out.extend((self.turn == Turn::Open).then_some(missed));
        self.next = to;
        self.skipped_to = to;
        self.incomplete_until = self.incomplete_until.max(before);
        self.ask_at = Time::NEVER;
        self.deliver(now, out);
    }

    /// Skips all gaps before the position `to`.
    pub(super) fn skip_to(&mut self, to: Seq, now: Time, out: &mut Vec<Delivery>) {
        while self.turn != Turn::Waits && self.next < to.min(self.end()) {
            self.skip(now, out);
        }
    }

    /// The timestamp of the first frame that has arrived, or else of the newest header.
    pub(super) fn begins_at(&self) -> Hlc {
        self.frames.values().next().map_or(self.head.fields.hlc_max, |kept| kept.hlc_max)
    }

    /// If it is time to request what is missing, appends that to `missing`. No gap is skipped while
    /// the node `is_searching`.
    pub(super) fn ask(
        &mut self,
        now: Time,
        is_searching: bool,
        missing: &mut Vec<Span>,
        out: &mut Vec<Delivery>,
    ) {
        if now < self.ask_at || self.turn == Turn::Waits {
            return;
        }
        if now >= self.give_up_at && !is_searching {
            let asked_to = self.asked_to.unwrap_or_default();
            self.skip(now, out);
            self.skip_to(asked_to, now, out);
            return;
        }
        self.ask_at = now + REQUEST_INTERVAL;
        let gaps = self.gaps(now);
        self.asked_to = self.asked_to.or(gaps.last().map(|gap| gap.to));
        missing.extend(gaps);
    }

    /// The first gaps after the delivered messages, unless the tree is still bringing those.
    pub(super) fn gaps(&self, now: Time) -> Vec<Span> {
        if self.last_frame() < Some(self.next) && now < self.tree_until {
            return Vec::new();
        }

        let author = self.head.fields.author;
        let incarnation = self.head.fields.incarnation;
        let waiting = self.frames.range(self.next..).map(|(seq, kept)| (*seq, kept.end));
        let mut from = self.next;
        let gaps = waiting.chain([(self.end(), self.end())]).filter_map(|(to, end)| {
            let gap = Span { author, incarnation, from, to };
            from = from.max(end);
            (gap.from < gap.to).then_some(gap)
        });
        gaps.take(MAX_GAPS).collect()
    }

    /// The frames with messages in `span`, oldest first.
    pub(super) fn frames_in(&self, span: &Span) -> impl Iterator<Item = &Bytes> {
        let (from, to) = (span.from, span.to);
        let first = self.frames.range(..=from).next_back().map_or(from, |(seq, _)| *seq);
        let frames = self.frames.range(first..to.max(first));
        frames.filter(move |(_, kept)| kept.end > from).map(|(_, kept)| &kept.bytes)
    }

    /// The frames that were delivered and are kept, oldest first.
    pub(super) fn delivered(&self) -> impl Iterator<Item = &Bytes> {
        self.frames.range(..self.next).map(|(_, kept)| &kept.bytes)
    }

    /// All frames, oldest first.
    pub(super) fn frames(&self) -> impl Iterator<Item = &Bytes> {
        self.frames.values().map(|kept| &kept.bytes)
    }

    /// Drops the oldest frame. If it was not delivered yet, first skips the gap before it. Returns
    /// false if there is no frame.
    pub(super) fn drop_oldest(&mut self, now: Time, out: &mut Vec<Delivery>) -> bool {
        let Some(&oldest) = self.frames.keys().next() else { return false };
        if oldest >= self.next {
            self.skip(now, out);
        }
        if let Some(kept) = self.frames.remove(&oldest) {
            self.size -= FRAME_COST + kept.bytes.len();
            self.incomplete_until = self.incomplete_until.max(kept.hlc_max);
        }
        true
    }
}
