//! Probes members of this node's region that it cannot reach: directly, then through others, as in
//! SWIM. If that fails, it suspects them.
//!
//! ```text
//!   a dial fails --> direct     it is dialled every 5 s, for 60 s and at least three times
//!                    indirect   up to 64 members: all links are asked whether they can reach it
//!                    suspected  unless half of them can
//! ```
//!
//! In a larger mesh a member has links with few others, so a node that cannot reach one reports it
//! after 15 to 25 s, and its observers probe it themselves. Each node also dials a random member
//! now and then.
//!
//! Probes by an unhealthy node prove nothing (Lifeguard's local health). If the node is cut off,
//! its probes restart; if its timers were late, they are extended by ten times the delay.

use core::time::Duration;
use std::collections::BTreeSet;

use super::{Context, Membership};
use crate::identity::{NodeId, PeerIx};
use crate::messages::{Lane, Message, Sink};
use crate::partition::WATCH_ALL_UP_TO;
use crate::peer_registry::PeerRegistry;
use crate::time::Time;

/// How long a member is probed before it is suspected.
const PROBE_DURATION: Duration = Duration::from_secs(60);
/// How many dials have to fail in that time.
const MIN_FAILED_DIALS: u8 = 3;
/// The timeout for answers to an indirect probe.
const INDIRECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of concurrent probes.
const MAX_PROBES: usize = 256;
/// The time between two dials to a member that is probed.
const DIAL_INTERVAL: Duration = Duration::from_secs(5);
/// The time between two dials to a member that is already suspected.
const SUSPECT_DIAL_INTERVAL: Duration = Duration::from_secs(60);
/// After this time a member is reported to its observers.
const REPORT_AFTER: Duration = Duration::from_secs(15);
/// How often a random member without a link is dialled, in a mesh where most have none.
const RANDOM_DIAL_INTERVAL: Duration = Duration::from_secs(10);

/// The members that this node probes.
#[derive(Debug, Default)]
pub(super) struct Probes {
    all: Vec<Probe>,
    next_random: Time,
    /// Members with which this process had a link.
    met: BTreeSet<NodeId>,
    /// The failed member that was dialled last.
    last_failed: Option<NodeId>,
}

/// A member that this node cannot reach.
#[derive(Debug)]
pub(super) struct Probe {
    pub(super) node: NodeId,
    pub(super) since: Time,
    stage: Stage,
    /// The number of dials that have failed since the probe started.
    failures: u8,
    /// Whether any dial failed, also before the probe started again.
    pub(super) is_unreachable: bool,
    next_dial: Time,
    /// When to report it to its observers.
    report_at: Time,
    pub(super) is_reported: bool,
}

#[derive(Debug)]
enum Stage {
    /// This node dials it.
    Direct,
    /// All links were asked whether they reach it.
    Indirect {
        at: Time,
        asked: usize,
        reachable_from: Vec<PeerIx>,
    },
    Suspected,
}

impl Probe {
    const fn new(node: NodeId, now: Time, next_dial: Time, report_at: Time) -> Self {
        Probe {
            node,
            since: now,
            stage: Stage::Direct,
            failures: 0,
            is_unreachable: false,
            next_dial,
            report_at,
            is_reported: false,
        }
    }

    fn start_again(&mut self, now: Time) {
        let is_unreachable = self.is_unreachable;
        let new = Probe::new(self.node, now, self.next_dial, now + 2 * REPORT_AFTER);
        *self = Probe { is_unreachable, ..new };
    }

    pub(super) const fn is_suspected(&self) -> bool {
        matches!(self.stage, Stage::Suspected)
    }
}

impl Probes {
    /// Whether no member is probed, and no failed one is dialled.
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty() && self.last_failed.is_none()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Probe> {
        self.all.iter()
    }

    pub(super) fn get(&self, node: &NodeId) -> Option<&Probe> {
        self.all.iter().find(|probe| probe.node == *node)
    }

    fn get_mut(&mut self, node: &NodeId) -> Option<&mut Probe> {
        self.all.iter_mut().find(|probe| probe.node == *node)
    }

    /// Starts to probe `node` after `delay`, if the limit allows it.
    pub(super) fn start(&mut self, node: NodeId, delay: Duration, now: Time) {
        if self.get(&node).is_none() && self.all.len() < MAX_PROBES {
            self.all.push(Probe::new(node, now, now + delay, now + REPORT_AFTER + 2 * delay));
        }
    }

    /// Ends the probe, because `node` was reached or its failure is confirmed.
    pub(super) fn end(&mut self, node: &NodeId) {
        self.all.retain(|probe| probe.node != *node);
    }

    pub(super) fn link_up(&mut self, node: NodeId, registry: &PeerRegistry) {
        self.end(&node);
        self.met.insert(node);
        if self.met.len() > 2 * (registry.members() + MAX_PROBES) {
            self.met.retain(|node| registry.is_known(node));
        }
    }

    /// Whether this process ever had a link with `node`.
    pub(super) fn has_met(&self, node: &NodeId) -> bool {
        self.met.contains(node)
    }

    /// Extends all probes, because this process was paused for `pause`.
    pub(super) fn postpone(&mut self, pause: Duration, now: Time) {
        for probe in &mut self.all {
            probe.since = now.min(probe.since + 10 * pause);
        }
    }

    /// The member whose turn it is to be dialled.
    fn next_dial(&mut self, now: Time) -> Option<NodeId> {
        let due = self.all.iter_mut().filter(|probe| probe.next_dial <= now);
        let probe = due.min_by_key(|probe| probe.next_dial)?;
        probe.next_dial =
            now + if probe.is_suspected() { SUSPECT_DIAL_INTERVAL } else { DIAL_INTERVAL };
        Some(probe.node)
    }
}

impl Membership {
    /// A dial failed.
    pub(crate) fn dial_failed<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        node: &NodeId,
    ) {
        self.resume_checks(context.now);
        self.dials.failed(node);
        let delay = context.rng.part_of(DIAL_INTERVAL);
        if self.detector.is_none() || context.is_linked(node) {
            return;
        }
        if context.registry.by_id(node).is_some_and(|peer| context.in_own_region(peer)) {
            self.probes.start(*node, delay, context.now);
        }
        if let Some(probe) = self.probes.get_mut(node) {
            probe.failures = probe.failures.saturating_add(1);
            probe.is_unreachable = true;
        }
    }

    /// Records that a dial failed because one of the two nodes is at its link limit, so `node` may
    /// well be alive.
    pub(crate) fn dial_found_no_room(&mut self, node: &NodeId, now: Time) {
        self.dials.failed(node);
        if let Some(probe) = self.probes.get_mut(node) {
            probe.start_again(now);
        }
    }

    /// Answers an indirect probe: `from` cannot reach `about`, and asks whether this node can.
    pub(super) fn on_probe_request<S: Sink + ?Sized>(
        &self,
        context: &mut Context<'_, S>,
        from: PeerIx,
        about: &NodeId,
    ) {
        let reachable = context.registry.by_id(about).zip(self.detector.as_ref());
        if reachable.is_some_and(|(peer, detector)| detector.reaches(peer, context.now)) {
            context.sink.send(&[from], Lane::Control, &Message::Reachable(*about));
        }
    }

    /// Records that `from` can reach `about`. Only witnesses count, because this node chose them
    /// itself.
    pub(super) fn on_reachable(&mut self, from: PeerIx, about: &NodeId) {
        if self.is_witness(from)
            && let Some(probe) = self.probes.get_mut(about)
            && let Stage::Indirect { reachable_from, .. } = &mut probe.stage
            && !reachable_from.contains(&from)
        {
            reachable_from.push(from);
        }
    }

    /// Takes the next step of each probe, and dials.
    pub(super) fn probe_members<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        let may_be_cut_off = self.may_be_cut_off();
        let is_overloaded = context.sink.is_overloaded();
        let fully_linked = context.links_whole_region();
        let is_open = |node: &NodeId| context.registry.is_known(node) && !context.is_linked(node);
        self.probes.all.retain(|probe| is_open(&probe.node));
        for probe in &mut self.probes.all {
            // The dials of an overloaded node may time out through its own fault.
            if may_be_cut_off || (is_overloaded && !probe.is_suspected()) {
                probe.start_again(context.now);
            } else if step(probe, fully_linked, context) {
                self.suspicions.are_counted = false;
            }
        }
        if !fully_linked
            && !self.is_busy
            && !is_overloaded
            && context.now >= self.probes.next_random
        {
            self.probe_at_random(context);
        }
        if let Some(node) = self.probes.next_dial(context.now) {
            self.dial_urgently(context, node);
        }
        // A failed member may be back.
        let last = self.probes.last_failed.unwrap_or(NodeId([0; 32]));
        self.probes.last_failed = context.registry.next_failed(&last, &context.settings.region);
        if let Some(node) = self.probes.last_failed {
            self.dial_urgently(context, node);
        }
    }

    /// Dials a random member without a link. Half of the time it instead probes a member that too
    /// few observers suspect, because malicious observers may be withholding their suspicions.
    fn probe_at_random<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        self.probes.next_random =
            context.now + RANDOM_DIAL_INTERVAL / 2 + context.rng.part_of(RANDOM_DIAL_INTERVAL);
        let in_own_region = |node: &NodeId| {
            context.registry.by_id(node).is_some_and(|peer| context.in_own_region(peer))
        };
        let suspects: Vec<NodeId> = self.suspicions.unconfirmed().filter(in_own_region).collect();
        let count = suspects.len() as u32;
        if count > 0 && context.rng.chance(0.5) {
            let node = suspects[context.rng.below(count) as usize];
            self.probes.start(node, Duration::ZERO, context.now);
            return;
        }
        // In a small region, the rotation of witnesses reaches every member soon enough.
        if context.region_members() <= WATCH_ALL_UP_TO {
            return;
        }
        let drawn = context.draw(8, false);
        if let Some(peer) = drawn.into_iter().find(|peer| context.links.get(*peer).is_none()) {
            self.dial(context, peer);
        }
    }
}

/// Advances a probe by one step. Returns whether this node's list of suspicions has to change.
fn step<S: Sink + ?Sized>(
    probe: &mut Probe,
    fully_linked: bool,
    context: &mut Context<'_, S>,
) -> bool {
    let enough = probe.failures >= MIN_FAILED_DIALS;
    match &probe.stage {
        Stage::Suspected => return false,
        _ if !enough || context.now.since(probe.since) < PROBE_DURATION => {
            let report =
                !fully_linked && enough && !probe.is_reported && context.now >= probe.report_at;
            probe.is_reported |= report;
            return report;
        }
        Stage::Direct if fully_linked => {
            let to: Vec<PeerIx> = context.links.iter().map(|link| link.peer).collect();
            context.sink.send(&to, Lane::Control, &Message::ProbeRequest(probe.node));
            let at = context.now;
            let asked = to.len();
            probe.stage = Stage::Indirect { at, asked, reachable_from: Vec::new() };
        }
        Stage::Indirect { at, .. } if context.now.since(*at) < INDIRECT_TIMEOUT => {}
        Stage::Indirect { asked, reachable_from, .. } if 2 * reachable_from.len() >= *asked => {
            probe.start_again(context.now);
        }
        _ => probe.stage = Stage::Suspected,
    }
    probe.is_suspected()
}
