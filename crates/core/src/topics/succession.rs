//! Orders the logs of one author's incarnations. Each header names the end of the previous log, in
//! the field that holds the floor in a frame of records (ADR 0073):
//!
//! ```text
//!   zero                   there is none, or the author speaks protocol version 1
//!   (incarnation, end)     the log of that incarnation ends there
//!   (0, 2^63 + the time)   the last process crashed before that time, so nobody knows its end
//! ```

use core::time::Duration;

use super::log::{GAP_TIMEOUT, Log, REQUEST_INTERVAL, Turn};
use super::{Delivery, KEPT_INCARNATIONS, Span, Topics};
use crate::frame::Header;
use crate::identity::{Incarnation, NodeId, Seq};
use crate::time::{Hlc, Time, WallMs};

const UNKNOWN: u64 = 1 << 63;
/// The shortest time that peers are asked for the last messages of a process that crashed.
const CRASH_TIMEOUT: Duration = Duration::from_millis(400);

/// The marker that a process starting at `now` uses if it does not know the end of the previous
/// log.
pub(crate) const fn unknown_end(now: WallMs) -> (Incarnation, Seq) {
    (Incarnation(0), Seq(UNKNOWN | now.0))
}

/// What comes before a log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Before {
    Nothing,
    Log(Incarnation, Seq),
    Crash(WallMs),
}

impl Before {
    const fn of(fields: &Header) -> Self {
        match fields.floor {
            (Incarnation(0), Seq(0)) => Before::Nothing,
            (Incarnation(0), Seq(time)) => Before::Crash(WallMs(time & !UNKNOWN)),
            (incarnation, end) => Before::Log(incarnation, end),
        }
    }
}

type LogKey = (NodeId, Incarnation);

impl Topics {
    /// The initial state of the log to which this header belongs.
    pub(super) fn first_turn(&self, fields: &Header) -> Turn {
        let follows =
            |log: &Log| log.turn != Turn::Waits && Before::of(&log.head.fields) != Before::Nothing;
        match Before::of(fields) {
            _ if self.of(&fields.author, fields.incarnation).any(follows) => Turn::Past,
            Before::Nothing => Turn::Open,
            _ => Turn::Waits,
        }
    }

    fn first_waiting(&self, author: &NodeId) -> Option<LogKey> {
        let waiting = self.of(author, Incarnation(0)).find(|log| log.turn == Turn::Waits)?;
        Some((*author, waiting.head.fields.incarnation))
    }

    fn before(&self, key: LogKey) -> Option<&Log> {
        self.logs.range((key.0, Incarnation(0))..key).next_back().map(|(_, log)| log)
    }

    /// The messages that may still arrive before the log `key`, besides the gaps that an earlier
    /// log tracks itself.
    fn awaited(&self, key: LogKey) -> Option<Span> {
        let before = self.before(key).map(|log| (log.head.fields.incarnation, log.end()));
        let (incarnation, from, to) = match (Before::of(&self.logs.get(&key)?.head.fields), before)
        {
            (Before::Log(named, to), Some((kept, from))) if named == kept => (named, from, to),
            // A log that could not be kept is not worth waiting for.
            (Before::Log(named, to), _) if self.of(&key.0, named).count() < KEPT_INCARNATIONS => {
                (named, Seq(0), to)
            }
            (Before::Crash(_), Some((kept, from))) => (kept, from, Seq(u64::MAX)),
            _ => return None,
        };
        (from < to).then_some(Span { author: key.0, incarnation, from, to })
    }

    /// What has to be requested so that the logs of `author` can go on.
    pub(super) fn gaps_of(&self, author: &NodeId, now: Time) -> Vec<Span> {
        let begun = self.of(author, Incarnation(0)).filter(|log| log.turn != Turn::Waits);
        let awaited = self.first_waiting(author).and_then(|key| self.awaited(key));
        begun.flat_map(|log| log.gaps(now)).chain(awaited).collect()
    }

    /// Opens the logs of `author` whose predecessors are complete, and requests the messages that
    /// the next one waits for.
    pub(super) fn take_turns(
        &mut self,
        author: &NodeId,
        now: Time,
        missing: &mut Vec<Span>,
        out: &mut Vec<Delivery>,
    ) {
        while let Some(key) = self.first_waiting(author) {
            let awaited = self.awaited(key);
            let is_searching =
                awaited.is_some() && self.repair.as_ref().is_some_and(|it| it.is_searching(author));
            let before = self.before(key).filter(|log| log.turn == Turn::Open);
            let (has_gaps, advanced) =
                before.map_or((false, Time::ZERO), |log| (log.next < log.end(), log.advanced));
            let Some(log) = self.logs.get_mut(&key) else { return };
            let is_crash = matches!(Before::of(&log.head.fields), Before::Crash(_));
            let timeout = if is_crash { CRASH_TIMEOUT } else { GAP_TIMEOUT };
            // Headers come in any order, so that of the crashed process may follow this one.
            let expects_more = awaited.is_some() || (is_crash && log.last_frame().is_none());
            let is_early = expects_more && now < log.advanced.max(advanced) + timeout;
            if has_gaps || is_searching || is_early {
                if log.ask_at <= now {
                    missing.extend(awaited);
                }
                if log.ask_at <= now || log.ask_at == Time::NEVER {
                    log.ask_at = now + REQUEST_INTERVAL;
                }
                self.ask_at = self.ask_at.min(log.ask_at);
                break;
            }
            self.open(key, now, out);
        }
    }

    /// Opens the logs of `author` up to the incarnation `up_to`, whatever they wait for.
    pub(super) fn stop_waiting(
        &mut self,
        (author, up_to): LogKey,
        now: Time,
        out: &mut Vec<Delivery>,
    ) {
        while let Some(key) = self.first_waiting(&author).filter(|key| key.1 <= up_to) {
            self.open(key, now, out);
        }
    }

    /// Ends the logs before `key`, reports their gaps as missed, and starts delivering this one.
    fn open(&mut self, key: LogKey, now: Time, out: &mut Vec<Delivery>) {
        let author = key.0;
        for (_, earlier) in self.logs.range_mut((author, Incarnation(0))..key) {
            earlier.skip_to(earlier.end(), now, out);
            earlier.turn = Turn::Past;
        }
        let kept = self.before(key).map(|log| (log.head.fields.incarnation, log.end()));
        let Some(log) = self.logs.get_mut(&key) else { return };
        let gap = match Before::of(&log.head.fields) {
            Before::Nothing => None,
            Before::Crash(time) => Some((0, Hlc::at(time))),
            Before::Log(named, end) => {
                let known = kept.filter(|(kept, _)| *kept == named).map_or(0, |(_, end)| end.0);
                (known < end.0).then(|| (end.0 - known, log.begins_at()))
            }
        };
        out.extend(gap.map(|(messages, before)| Delivery::Missed { author, messages, before }));
        (log.turn, log.ask_at) = (Turn::Open, Time::NEVER);
        log.deliver(now, out);
        self.ask_at = self.ask_at.min(log.ask_at);
    }
}
