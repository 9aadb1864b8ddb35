//! Which nodes are members, which of them are alive, and which links this node keeps.
//!
//! Every node writes a member record about itself. It is replicated like any other record, so each
//! node has a directory of all members. Failures are detected as in SWIM and Lifeguard, but a
//! suspicion is signed, and only those of a member's observers count:
//!
//! ```text
//!                   probes fail                  most observers suspect it
//!   alive (listed) -------------> suspect (listed) --------------------> failed (not listed)
//!      ^                             |                                       |
//!      |   refuted: it writes a newer member record                          |
//!      |<----------------------------'                  a link with it stands|
//!      `---------------------------------------------------------------------'
//! ```

mod clock_filter;
mod clocks;
mod conduct;
mod links;
mod member;
mod probes;
mod reliance;
mod sampling;
mod suspicions;
mod versions;
mod witnesses;

use core::time::Duration;
use std::sync::Arc;

use crate::config::{Detect, Mode, Settings};
use crate::crdt::Store;
use crate::identity::{NodeId, PeerIx};
use crate::links::Links;
use crate::messages::{Message, Sink};
use crate::partition::{Detector, LARGE_MESH, WATCH_ALL_UP_TO};
use crate::peer_registry::{PeerRegistry, PeerView};
use crate::rng::Rng;
use crate::time::{Time, WallMs};
pub use clock_filter::ClockFilter;
use clocks::Clocks;
pub(crate) use conduct::Conduct;
pub use conduct::Presence;
use links::Dials;
pub use member::Member;
use probes::Probes;
pub use reliance::{Relayed, Reliance};
use sampling::Sampling;
use suspicions::Suspicions;
pub use suspicions::{Suspected, Suspicion, Version};
pub use versions::Announced;
pub(crate) use versions::Founded;

/// The interval between two checks of links and members, if nothing changes.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A check that runs this late shows that the machine is overloaded.
const LATE_THRESHOLD: Duration = Duration::from_millis(15);
/// After a late check, a new node dials nobody for one to four times this long.
const BUSY_PAUSE: Duration = Duration::from_millis(1_500);
/// How long after its start a node counts as new.
const NEW_NODE_PERIOD: Duration = Duration::from_secs(45);

/// The state of the membership, besides the member records.
#[derive(Debug, Default)]
pub struct Membership {
    next_check: Time,
    dials: Dials,
    next_rotation: Time,
    /// `None` if partition and failure detection is off; the fields below are then unused.
    detector: Option<Detector>,
    /// Set in mode `read_only`, in a large region or a small one that has just grown.
    sampling: Option<Box<Sampling>>,
    /// When the region last grew by more than a quarter, and how many members it had then.
    grown: (Time, usize),
    started: Time,
    /// Until when the machine counts as overloaded.
    late_until: Time,
    is_busy: bool,
    clocks: Clocks,
    /// The earliest time to dial another witness that gossip does not need.
    next_dial: Time,
    next_reconnect: Time,
    /// The witness that was dialled last to end a partition.
    last_reconnect: Option<PeerIx>,
    probes: Probes,
    suspicions: Suspicions,
}

/// The parts of a node that membership uses during one call.
pub struct Context<'a, S: Sink + ?Sized> {
    /// The time of the call.
    pub(crate) now: Time,
    /// The node's settings.
    pub(crate) settings: &'a Arc<Settings>,
    /// Whether this node takes part in the mesh: it has not left, for example.
    pub(crate) is_active: bool,
    /// Whether the linked peers hold the same records. Used only while the node recovers from a
    /// partition.
    pub(crate) converged: bool,
    /// The id of this node.
    pub(crate) me: NodeId,
    /// The current mesh time.
    pub(crate) mesh_time: WallMs,
    /// The replicated state, with the records of the members.
    pub(crate) store: &'a Store,
    /// The directory.
    pub(crate) registry: &'a mut PeerRegistry,
    /// The links.
    pub(crate) links: &'a mut Links,
    /// The node's randomness.
    pub(crate) rng: &'a mut Rng,
    /// Receives the effects of the call.
    pub(crate) sink: &'a mut S,
}

impl<S: Sink + ?Sized> Context<'_, S> {
    fn is_linked(&self, node: &NodeId) -> bool {
        self.registry.by_id(node).is_some_and(|peer| self.links.get(peer).is_some())
    }

    /// Whether `peer` is a member of this node's region, by its member record, and counts for the
    /// quorum.
    fn in_own_region(&self, peer: PeerIx) -> bool {
        let in_own_region =
            |view: PeerView<'_>| view.is_member() && view.region == self.settings.region;
        self.registry.get(peer).is_some_and(in_own_region) && self.registry.is_counted(peer)
    }

    /// Whether partition detection may be slow: no write depends on it, and `fast` is not
    /// configured.
    fn verdict_can_wait(&self) -> bool {
        self.settings.mode == Mode::Available && self.settings.detect != Detect::Fast
    }

    /// Whether the node saves links by watching only as many members as gossip needs anyway.
    fn saves_links(&self) -> bool {
        self.registry.members() > LARGE_MESH
            && self.region_members() > 1 + self.settings.wanted_links()
            && self.verdict_can_wait()
    }

    /// Whether all members of the region are meant to have links with each other.
    fn links_whole_region(&self) -> bool {
        self.region_members() <= WATCH_ALL_UP_TO && !self.saves_links()
    }

    /// The number of members, less those known to be in another region or not to count for the
    /// quorum.
    fn region_members(&self) -> usize {
        let region = &self.settings.region;
        let others = self.registry.members_outside(region) + self.registry.uncounted_in(region);
        self.registry.members() - others
    }
}

/// What the node has to do after [`Membership::on_timeout`].
#[derive(Debug, Default)]
pub(crate) struct Due {
    /// Links to close because they are dead.
    pub dead_links: Vec<PeerIx>,
    /// A link to close because there are enough others.
    pub surplus: Option<PeerIx>,
    /// Write this list of suspicions.
    pub suspicions: Option<Vec<Suspicion>>,
    /// Write a new member record: this node is suspected.
    pub refute: bool,
    /// Compare the records with peers: a partition has ended.
    pub compare: bool,
}

impl Membership {
    /// The membership of a node that has just started.
    #[must_use]
    pub fn new(settings: &Settings, rng: &mut Rng, now: Time) -> Self {
        let mut detector = None;
        if settings.detect != Detect::Off {
            let phase = rng.part_of(Duration::from_millis(50));
            detector = Some(Detector::new(settings, now, phase));
        }
        Membership { detector, started: now, ..Membership::default() }
    }

    /// When to call `on_timeout` next.
    #[must_use]
    pub(crate) fn next_timeout(&self) -> Time {
        let Some(detector) = &self.detector else { return self.next_check };
        let next = self.next_check.min(detector.next_timeout());
        let next = self.sampler().map_or(next, |sampler| next.min(sampler.next_timeout()));
        if self.may_be_cut_off() { next.min(self.next_reconnect) } else { next }
    }

    /// Schedules a check within 5 ms, because links or members changed.
    pub(crate) fn check_soon(&mut self, now: Time) {
        self.resume_checks(now);
        self.next_check = self.next_check.min(now + Duration::from_millis(5));
    }

    /// Skips the next checks, unless a dial, a probe, a suspicion or a late peer needs them.
    pub(crate) fn skip_checks(&mut self) {
        let has_work = self.is_busy
            || !self.dials.is_empty()
            || !self.probes.is_empty()
            || !self.suspicions.is_empty();
        let Some(detector) = &mut self.detector else { return };

        // The two times differ after `check_soon`.
        if !has_work && self.next_check == detector.check_after(CHECK_INTERVAL) {
            detector.skip_checks();
            self.next_check = detector.check_after(CHECK_INTERVAL);
        }
    }

    /// Takes back [`Membership::skip_checks`], because something has happened.
    pub(crate) fn resume_checks(&mut self, now: Time) {
        if let Some(skipped) = self.detector.as_mut().and_then(|it| it.resume_checks(now)) {
            self.next_check = self.next_check.min(skipped);
        }
    }

    /// Runs the timers that are due. Returns what the node itself has to do.
    pub(crate) fn on_timeout<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) -> Due {
        self.run_sampler(context);
        let mut due = Due { compare: self.detect_partition(context), ..Due::default() };
        if context.now < self.next_check {
            return due;
        }
        self.note_lateness(context);
        self.next_check = match &self.detector {
            // An idle node wakes up once for both checks.
            Some(detector) => detector.check_after(CHECK_INTERVAL),
            None => context.now + CHECK_INTERVAL + CHECK_INTERVAL / 4 * context.rng.below(4),
        };
        self.dials.expire(context.now);
        if !self.is_busy {
            self.draw_witnesses(context);
        }
        if context.is_active && !self.is_busy {
            self.keep_links(context);
            due.surplus = self.surplus(context, None);
        }
        if context.is_active && self.detector.is_some() {
            self.probe_members(context);
            self.handle_suspicions(context, &mut due);
        }
        if let Some(detector) = &self.detector {
            due.dead_links = detector.dead_links(context.now);
        }
        due
    }

    /// Whether the node postpones further links, because it is new and overloaded. While it catches
    /// up, each link would bring the same records again.
    #[must_use]
    pub(crate) const fn is_busy(&self) -> bool {
        self.is_busy
    }

    fn note_lateness<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        if context.now.since(self.next_check) > LATE_THRESHOLD && self.next_check > self.started {
            self.late_until = context.now + BUSY_PAUSE + context.rng.part_of(3 * BUSY_PAUSE);
        }
        self.is_busy = context.now < self.late_until
            && context.now.since(self.started) < NEW_NODE_PERIOD
            && context.registry.members() > WATCH_ALL_UP_TO / 2
            && context.links.iter().next().is_some()
            && self.detector.is_some()
            && self.is_healthy()
            && context.verdict_can_wait();
    }

    /// Handles what a peer says about itself or another member.
    pub(crate) fn on_message<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        message: &Message,
    ) {
        if matches!(message, Message::Heartbeat { heard: false, .. } | Message::RollCall) {
            self.resume_checks(context.now);
        }

        match message {
            Message::Heartbeat { heard, answer } => {
                self.on_heartbeat(context, from, *heard, *answer);
            }
            Message::RollCall if self.is_witness(from) => {
                self.detector
                    .iter_mut()
                    .for_each(|detector| detector.expect_heartbeats(context.now));
            }
            Message::ProbeRequest(about) => self.on_probe_request(context, from, about),
            Message::Reachable(about) => self.on_reachable(from, about),
            _ => {}
        }
    }
}
