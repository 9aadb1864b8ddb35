//! The backlog of a node that may lack many records (ADR 0093). It begins when the first peer that
//! the node hears has an unknown root, or when one session brings a lot. It ends when a peer has
//! nothing more to send.
//!
//! Meanwhile the node has one session at a time, because all peers would send the same records, and
//! it reports its progress. A session that is silent for longer than all records took so far does
//! not hold up the next one. A far peer gets no session while a nearer one has more records.

use core::time::Duration;
use std::collections::BTreeMap;

use super::{Context, Gossip};
use crate::config::Delivery;
use crate::identity::PeerIx;
use crate::links::Role;
use crate::messages::{Digest, Sink};
use crate::time::Time;

/// A session that brings this many new bytes has probably left more behind.
pub(super) const LARGE_REPAIR: usize = 64 * 1024;
/// A backlog ends if less than [`LARGE_REPAIR`] arrives in this time. So a peer that only claims to
/// have more records cannot keep the node from being ready.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A backlog is reported after this time, so that the readiness of a busy node does not flap.
const REPORT_AFTER: Duration = Duration::from_secs(1);
/// It is reported at once if the first peers have this many more records, or have sent a lot.
const LARGE_GAP: usize = 32;
/// So many links can raise the number of expected records. A large mesh makes new links all the
/// time, and while it grows, each would move the target out of reach again.
const COUNTED_LINKS: u8 = 8;
/// How long far peers wait for a nearer one that sends nothing. A backlog waits only once, because
/// that peer may only claim to have the records.
const NEAR_TIMEOUT: Duration = Duration::from_secs(5);
/// A congested link gets sessions in one second of so many, so that repair cannot starve.
const CONGESTED_CYCLE_S: u64 = 15;

/// The progress of a node that lacks records which its peers have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Behind {
    /// The number of records that it has.
    pub records: usize,
    /// The number that it expects. Newer versions of the records that it has do not add to it.
    pub expected: usize,
    /// The bytes that it has fetched so far.
    pub bytes: u64,
}

#[derive(Debug)]
pub(super) struct Backlog {
    /// The peer that has announced the most records, and their number.
    expected: Option<(PeerIx, usize)>,
    /// How many links have sent their first digest since it began.
    links: u8,
    /// Whether it began with the first peer that the node heard.
    is_initial: bool,
    bytes: u64,
    since: Time,
    /// When its first session began.
    requested: Time,
    /// When `bytes` last passed a multiple of [`LARGE_REPAIR`].
    progress: Time,
    /// The number of records of each linked peer whose last root was unknown.
    counts: BTreeMap<PeerIx, usize>,
    /// Whether it has ever been without progress for [`NEAR_TIMEOUT`].
    has_stalled: bool,
}

impl Backlog {
    /// Whether it began with the first root that the node heard.
    pub(super) const fn is_initial(&self) -> bool {
        self.is_initial
    }

    pub(super) fn new(is_initial: bool, requested: Time, now: Time) -> Box<Self> {
        Box::new(Backlog {
            expected: None,
            links: 0,
            is_initial,
            bytes: 0,
            since: now,
            requested,
            progress: now,
            counts: BTreeMap::new(),
            has_stalled: false,
        })
    }

    /// How long its bulk of records has taken to arrive; `None` before there is one.
    pub(super) fn transfer_time(&self) -> Option<Duration> {
        self.is_large().then(|| self.progress.since(self.requested))
    }

    pub(super) fn is_idle(&self, now: Time) -> bool {
        now.since(self.progress) >= IDLE_TIMEOUT
    }

    /// Whether records are arriving in bulk.
    const fn is_large(&self) -> bool {
        self.bytes >= LARGE_REPAIR as u64
    }

    pub(super) fn add(&mut self, bytes: usize, now: Time) {
        let before = self.bytes / LARGE_REPAIR as u64;
        self.bytes += bytes as u64;
        if self.bytes / LARGE_REPAIR as u64 > before {
            self.has_stalled |= now.since(self.progress) >= NEAR_TIMEOUT;
            self.progress = now;
        }
    }

    /// Takes the number of records from a digest. Only the first digest of a link raises the
    /// target, or a mesh that keeps growing would never let the node reach it.
    fn note_count(&mut self, from: PeerIx, count: usize, is_first: bool) {
        self.links = self.links.saturating_add(is_first.into());
        let may_raise = is_first && self.links <= COUNTED_LINKS;
        self.expected = match self.expected {
            Some((peer, known)) if peer == from => Some((peer, known.min(count))),
            Some((_, known)) if !may_raise || count <= known => self.expected,
            _ => Some((from, count)),
        };
    }

    pub(super) fn remove_peer(&mut self, peer: PeerIx) {
        self.expected.take_if(|(source, _)| *source == peer);
        self.counts.remove(&peer);
    }

    /// How many records a node that has `records` lacks at least.
    pub(super) fn gap(&self, records: usize) -> usize {
        self.expected.map_or(0, |(_, count)| count.saturating_sub(records))
    }
}

impl Gossip {
    /// The progress of the node, if it is known to lack records. It has `records` of them.
    #[must_use]
    pub(crate) fn behind(&self, records: usize, now: Time) -> Option<Behind> {
        let backlog = self.sessions.backlog.as_ref().filter(|backlog| !backlog.is_idle(now))?;
        let gap = backlog.gap(records);
        let has_lasted = now.since(backlog.since) >= REPORT_AFTER;
        let is_behind = (backlog.is_initial && (gap > LARGE_GAP || backlog.is_large()))
            || (has_lasted && (gap > 0 || backlog.is_large() || self.is_catching_up()));
        is_behind.then_some(Behind { records, expected: records + gap, bytes: backlog.bytes })
    }

    /// Whether there is a backlog that began with the first peer that the node heard.
    pub(crate) fn has_initial_backlog(&self) -> bool {
        self.sessions.backlog.as_ref().is_some_and(|backlog| backlog.is_initial)
    }

    /// Begins, updates or ends the backlog with a digest that the link has not recorded yet.
    pub(super) fn track_backlog<S: Sink + ?Sized>(
        &mut self,
        context: &Context<'_, S>,
        from: PeerIx,
        theirs: &Digest,
    ) {
        let heard = || context.links.carrying(self.scope).filter(|(_, it)| it.last_root.is_some());
        // Without the tree, an unknown root is the normal sign of a single update.
        let is_initial =
            context.settings.delivery == Delivery::TreeAndRounds && heard().next().is_none();
        if !is_initial && self.sessions.backlog.is_none() {
            return;
        }
        let is_first = heard().all(|(link, _)| link.peer != from);
        let is_known = self.roots.iter().any(|past| past.tag == theirs.root.tag());
        if is_initial && !is_known {
            let now = context.now.mono;
            self.sessions.backlog.get_or_insert_with(|| Backlog::new(true, now, now));
        }
        if let Some(backlog) = &mut self.sessions.backlog {
            backlog.note_count(from, theirs.count as usize, is_first);
            if is_known {
                backlog.counts.remove(&from);
            } else {
                backlog.counts.insert(from, theirs.count as usize);
            }
        }
        if is_known {
            self.sessions.note_complete(context.store.len());
        }
    }

    /// Whether the node lacks many records, and can get them from a peer nearer than `peer`.
    pub(super) fn has_nearer_source<S: Sink + ?Sized>(
        &self,
        context: &Context<'_, S>,
        peer: PeerIx,
    ) -> bool {
        let Some(backlog) = &self.sessions.backlog else { return false };
        if backlog.has_stalled || context.now.mono.since(backlog.progress) >= NEAR_TIMEOUT {
            return false;
        }
        let records = context.store.len();
        if !backlog.is_large() && backlog.gap(records) <= LARGE_GAP {
            return false;
        }

        // After a restart, a peer with as many records probably has newer versions of them.
        let needed = if self.is_catching_up() { records } else { records + 1 };
        let distance = context.distance(peer);
        let mut ahead = backlog.counts.iter().filter(|(_, count)| **count >= needed);
        ahead.any(|(other, _)| distance.is_beyond(context.distance(*other)))
    }

    /// Starts the next session of a backlog. The peer is chosen at random, so that none can keep
    /// the only session to itself by always asking first.
    pub(super) fn continue_backlog<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        if self.sessions.backlog.is_none() {
            return;
        }
        let mine = context.store.root().tag();
        let differing = context.links.carrying(self.scope).filter(|(link, in_scope)| {
            link.role() != Role::Bridge
                && in_scope.last_root.is_some_and(|(root, _)| root != mine)
                && context.debts.allows_own_session(link.peer, context.now.mono)
                && !self.has_nearer_source(context, link.peer)
        });
        let peers: Vec<PeerIx> = differing.map(|(link, _)| link.peer).collect();
        if !peers.is_empty() {
            let peer = peers[context.rng.below(peers.len() as u32) as usize];
            self.start_session(context, peer);
        }
    }
}

impl<S: Sink + ?Sized> Context<'_, S> {
    /// Whether a session with `peer` has to wait. Its digests do not show the records that are
    /// still queued for it, so the session would send them again.
    pub(super) fn defers_session(&self, peer: PeerIx) -> bool {
        let second = self.now.mono.since(Time::ZERO).as_secs();
        !second.is_multiple_of(CONGESTED_CYCLE_S) && self.sink.is_congested(peer)
    }
}
