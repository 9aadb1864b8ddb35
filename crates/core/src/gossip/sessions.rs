//! The table of a node's reconciliation sessions, with their limits and timeouts.

use core::time::Duration;

use super::backlog::{Backlog, LARGE_REPAIR};
use crate::identity::PeerIx;
use crate::messages::Sink;
use crate::time::Time;

/// The maximum number of sessions of a node.
pub(crate) const MAX_SESSIONS: usize = 8;
/// The maximum number of active sessions: `[started by this node, started by peers]`. A node with a
/// backlog has one in all.
const MAX_ACTIVE: [usize; 2] = [1, 2];
/// The longest duration of a session that brings no records.
pub(crate) const MAX_AGE: Duration = Duration::from_secs(10);
/// Each KiB of new records extends a session by this time, so it lives on a line of 128 kbit/s.
const TIME_PER_KIB: Duration = Duration::from_millis(64);
/// The limit of that extension.
const MAX_EXTENSION: Duration = Duration::from_secs(300);
/// A session without a step or a new record ends after this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// With a backlog, that timeout starts again while a large batch of the peer is arriving, at most
/// this often in a row. So a frame of 256 KiB gets through a line of 128 kbit/s.
const MAX_RESTARTS: u8 = 8;

#[derive(Debug, Default)]
pub(super) struct Sessions {
    pub(super) running: Vec<Session>,
    pub(super) backlog: Option<Box<Backlog>>,
}

#[derive(Debug)]
pub(super) struct Session {
    pub(super) peer: PeerIx,
    pub(super) id: u32,
    /// Whether this node started the session.
    pub(super) mine: bool,
    /// The next step that the peer has to send.
    pub(super) expects: u8,
    pub(super) digest_bytes: usize,
    pub(super) record_bytes: usize,
    pub(super) sent: u32,
    /// The bytes of new records that the peer has sent.
    pub(super) received: usize,
    pub(super) started: Time,
    pub(super) progress: Time,
    /// How often the stall timeout has started again since the last new record, and the peer's
    /// [`Sink::large_batch_bytes`] at the last time.
    pub(super) restarts: (u8, u64),
}

impl Session {
    pub(super) fn new(peer: PeerIx, id: u32, mine: bool, now: Time) -> Self {
        Session {
            peer,
            id,
            mine,
            expects: u8::from(mine),
            digest_bytes: 0,
            record_bytes: 0,
            sent: 0,
            received: 0,
            started: now,
            progress: now,
            restarts: (0, 0),
        }
    }

    /// Whether this node started the session, and the peer has sent nothing for it yet.
    pub(super) const fn is_unanswered(&self) -> bool {
        self.mine && self.expects == 1 && self.received == 0
    }

    /// Whether the peer answered recently. Only such sessions count towards [`MAX_ACTIVE`].
    pub(super) fn is_active(&self, now: Time, interval: Duration) -> bool {
        now.since(self.progress) < 2 * interval
    }

    fn deadline(&self) -> Time {
        let kib = u32::try_from(self.received / 1024).unwrap_or(u32::MAX);
        let extension = (TIME_PER_KIB * kib).min(MAX_EXTENSION);
        let restarts = STALL_TIMEOUT * u32::from(self.restarts.0);
        (self.started + MAX_AGE + extension + restarts).min(self.progress + STALL_TIMEOUT)
    }

    fn restart_if_receiving(&mut self, now: Time, sink: &(impl Sink + ?Sized)) {
        let ((count, before), bytes) = (self.restarts, sink.large_batch_bytes(self.peer));
        if bytes != before && count < MAX_RESTARTS {
            (self.progress, self.restarts) = (now, (count + 1, bytes));
        }
    }
}

impl Sessions {
    pub(super) fn next_timeout(&self) -> Option<Time> {
        self.running.iter().map(Session::deadline).min()
    }

    pub(super) fn expire(&mut self, now: Time, sink: &(impl Sink + ?Sized)) {
        self.backlog.take_if(|backlog| backlog.is_idle(now));
        self.running.retain_mut(|session| {
            if self.backlog.is_some() && now >= session.deadline() {
                session.restart_if_receiving(now, sink);
            }
            now < session.deadline()
        });
    }

    pub(super) fn add(&mut self, session: Session) {
        // Most nodes never have a second one.
        self.running.reserve_exact(1);
        self.running.push(session);
    }

    /// Whether the limits forbid another session that this node starts (`mine`) or answers.
    pub(super) fn full(&self, mine: bool, now: Time, interval: Duration) -> bool {
        if let Some(backlog) = &self.backlog {
            let timeout = backlog.transfer_time().map_or(Duration::MAX, |it| it.max(2 * interval));
            let is_awaited = |session: &Session| now.since(session.progress) < timeout;
            return self.running.iter().any(is_awaited) || self.running.len() >= MAX_SESSIONS;
        }
        let counts = |session: &&Session| session.mine == mine && session.is_active(now, interval);
        let active = self.running.iter().filter(counts).count();
        active >= MAX_ACTIVE[usize::from(!mine)] || self.running.len() >= MAX_SESSIONS
    }

    pub(super) fn with(&self, peer: PeerIx) -> Option<usize> {
        self.running.iter().position(|s| s.peer == peer)
    }

    /// Counts `bytes` of new records that repair has brought from `peer`.
    pub(super) fn note_received(&mut self, peer: PeerIx, bytes: usize, now: Time) {
        let session = self.running.iter_mut().find(|session| session.peer == peer);
        let (in_session, started) = session.map_or((0, now), |session| {
            session.received += bytes;
            (session.progress, session.restarts.0) = (now, 0);
            (session.received, session.started)
        });
        match &mut self.backlog {
            Some(backlog) => backlog.add(bytes, now),
            None if in_session >= LARGE_REPAIR => {
                self.backlog.insert(Backlog::new(false, started, now)).add(in_session, now);
            }
            None => {}
        }
    }

    /// A peer had nothing more to send. That ends the backlog, unless the `records` of the node are
    /// fewer than another peer has announced.
    pub(super) fn note_complete(&mut self, records: usize) {
        self.backlog.take_if(|backlog| backlog.gap(records) == 0);
    }
}
