//! What the node task watches besides messages: its clock, which somebody may set, and signs of a
//! second process with its key.

use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::{Close, Input};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::time::{Now, Time, WallMs};
use tokio::time::Instant;

use super::NodeTask;
use crate::clock::Clock;
use crate::transport::{Down, Link, LinkId};

/// How long writes wait while another process may be using the key. In this time the two meet.
const HOLD: Duration = Duration::from_secs(3);
/// How long a link is left to the other process, so that it can exchange its records.
const TURN: Duration = Duration::from_secs(1);
/// A peer can make writes wait no more often than this.
const HOLD_EVERY: Duration = Duration::from_secs(60);
/// A younger link may have lost against one that was dialled at the same moment, so its end
/// counts only if there is another sign.
const SETTLED: Duration = Duration::from_millis(500);
/// If the wall clock moves this much more or less than time does, somebody has set it.
const STEP_MS: u64 = 5_000;
/// The task has a turn every second, so after this time without one the process was stopped.
const STOPPED_AFTER: Duration = Duration::from_secs(4);
/// How long it then takes to read what has waited in the socket.
const BACKLOG: Duration = Duration::from_millis(300);

pub(super) struct Watchdog {
    last: Now,
    /// What the wall clock showed at the start, or when it was last set.
    steady_since: WallMs,
    /// The last peer that gave the link with this key to another connection, and when.
    replaced: Option<(NodeId, Time)>,
    /// Until then writes wait because the folder is a copy, so that a twin is likely.
    copy_until: Time,
    /// Until then, digests may be as old as the last stop of the process.
    backlog_until: Time,
}

impl Watchdog {
    /// If the folder `is_copy`, the original may still run, and have records that `node` would
    /// write over. A file's time says nothing about that if the node has a clock of its own.
    pub(super) fn begin(node: &mut Node, clock: &Clock, is_copy: bool) -> Self {
        let now = clock.now();
        let mut copy_until = Time::ZERO;
        if is_copy && clock.is_system() && node.status(now).members > 1 {
            copy_until = now.mono + HOLD;
            node.hold_writes(Some(copy_until));
        }
        Watchdog {
            last: now,
            steady_since: now.wall,
            replaced: None,
            copy_until,
            backlog_until: Time::ZERO,
        }
    }
}

impl NodeTask {
    /// Whether a digest that is read now may have waited in the socket while the process was
    /// stopped. The time in it would make the own clock look wrong.
    pub(super) fn reads_backlog(&mut self) -> bool {
        let now = self.clock.now().mono;
        if now.since(self.watchdog.last.mono) > STOPPED_AFTER {
            self.watchdog.backlog_until = now + BACKLOG;
        }
        now < self.watchdog.backlog_until
    }

    /// Notices that the clock was set, or that the machine slept.
    pub(super) fn check_clock(&mut self) {
        self.reads_backlog();
        let now = self.clock.now();
        let last = std::mem::replace(&mut self.watchdog.last, now);
        let expected = last.wall.0.saturating_add(now.mono.since(last.mono).as_millis() as u64);
        if expected.abs_diff(now.wall.0) <= STEP_MS {
            return;
        }
        let since = std::mem::replace(&mut self.watchdog.steady_since, now.wall);
        *self.trust.doubts() = Default::default();
        // A step forward looks like sleep, after which `check_addresses` dials again.
        if now.wall < last.wall {
            self.trust.set_invitations_back(since, expected - now.wall.0);
            self.effects.dialler.end_pauses(Instant::now());
            self.input(Input::Moved(&[]));
        }
    }

    /// If a peer ends its link as a duplicate and there is no other one, then the other one is that
    /// of a second process. What this one wrote now could collide with the writes of that one.
    pub(super) fn suspect_twin(&mut self, link: LinkId, why: Down) {
        let now = self.clock.now().mono;
        let links = &self.effects.links;
        let Some(link) = links.peer(link).and_then(|peer| links.get(peer)) else { return };
        let is_last = self.node.links().len() == 1;
        let is_telling = link.age() >= SETTLED || is_last || now < self.watchdog.copy_until;
        if why != Down::ClosedByPeer(Some(Close::Duplicate)) || !is_telling {
            return;
        }
        self.effects.dialler.leave_alone(link, Instant::now(), Instant::now() + TURN);
        // A resumed session does not replace a link of the last few seconds.
        self.transport.forget_sessions();
        if self.watchdog.replaced.is_none_or(|(_, at)| now.since(at) >= HOLD_EVERY) {
            self.watchdog.replaced = Some((link.node(), now));
            self.node.hold_writes(Some(now + HOLD));
        }
    }

    /// The other link was one of this process after all, if its handshake had begun by then.
    pub(super) fn notice_link(&mut self, link: &Link) {
        self.trust.doubts().forget(&link.node());
        let now = self.clock.now().mono;
        // Only a dialler knows when its handshake began.
        let took = link.handshake().map_or(SETTLED, |took| took + link.age());
        let had_begun = |at| took >= now.since(at);
        if self
            .watchdog
            .replaced
            .take_if(|(node, at)| *node == link.node() && had_begun(*at))
            .is_some()
        {
            self.node.hold_writes(Some(self.watchdog.copy_until).filter(|until| now < *until));
        }
    }
}
