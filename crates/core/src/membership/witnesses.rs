//! Runs the partition detector: chooses its witnesses, keeps links with them, sends heartbeats, and
//! dials them during a partition.

use core::time::Duration;
use std::collections::BTreeSet;

use super::links::{Dials, MAX_URGENT};
use super::{Context, Membership};
use crate::config::Mode;
use crate::identity::PeerIx;
use crate::messages::{Lane, Message, Sink};
use crate::partition::{
    Census, Change, Detector, Heartbeat, OwnVote, PartitionStatus, WATCH_ALL_UP_TO, may_sample,
};
use crate::telemetry::{Event, Operation};
use crate::time::{Now, Time, WallMs};

/// The interval at which a node dials witnesses without a link during a partition.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// The number of witnesses that are dialled at a time.
const RECONNECT_DIALS: usize = 4;
/// The number of further witnesses that are dialled when one has answered, because others may be
/// reachable too.
const FURTHER_DIALS: usize = 2;
/// After a region grew by more than a quarter, a node waits this long before it links with more
/// members than it needs for gossip. Otherwise all nodes of a mesh that forms would link with the
/// first 64 that they know, and soon end most of these links.
const GROWTH_PAUSE: Duration = Duration::from_secs(5);
/// The time between two dials to members of a small region that gossip does not need. All nodes
/// start these dials at the same moment, and a burst of handshakes would delay updates.
const DIAL_PAUSE: Duration = Duration::from_millis(200);
/// A silent link with at least this round-trip time is dialled again only after so many further
/// round trips, up to a limit.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(30);
const RECONNECT_ROUND_TRIPS: u32 = 8;
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(2);
/// The number of neighbours on each side of a node in the ring of ids.
const NEIGHBOURS: usize = 5;
/// Up to this lag and this round-trip time, the detector keeps its usual timeouts.
const USUAL_LAG: Duration = Duration::from_millis(150);
const USUAL_ROUND_TRIP: Duration = Duration::from_millis(400);
/// The least delay under overload, when packets also wait unmeasured in the socket.
const OVERLOAD_DELAY: Duration = Duration::from_millis(500);

impl Membership {
    /// Whether this node is cut off.
    #[must_use]
    pub(crate) fn partition(&self) -> PartitionStatus {
        self.detector.as_ref().map_or(PartitionStatus::Healthy, Detector::status)
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.partition() == PartitionStatus::Healthy
    }

    /// Whether this node may be the one that is cut off. In a mesh of two, neither can tell.
    pub(super) fn may_be_cut_off(&self) -> bool {
        !self.is_healthy() || self.detector.as_ref().is_some_and(Detector::is_alone)
    }

    /// The partition detector, if this node has one.
    #[must_use]
    pub(crate) const fn detector(&self) -> Option<&Detector> {
        self.detector.as_ref()
    }

    /// Sets whether this node counts for its own quorum.
    pub(crate) const fn set_own_vote(&mut self, vote: OwnVote) {
        if let Some(detector) = &mut self.detector {
            detector.own_vote = vote;
        }
    }

    /// Sets whether the missing members are in one zone, so that a majority is a quorum.
    pub(crate) const fn set_lacks_one_zone(&mut self, lacks_one_zone: bool) {
        if let Some(detector) = &mut self.detector {
            detector.lacks_one_zone = lacks_one_zone;
        }
    }

    /// Records that a message came from `peer`.
    pub(crate) fn heard(&mut self, peer: PeerIx, now: Time) {
        if let Some(detector) = &mut self.detector {
            detector.heard(peer, now);
        }
    }

    /// A heartbeat came from `peer`, which says whether it hears this node, and whether it wants an
    /// answer.
    pub(super) fn on_heartbeat<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        peer: PeerIx,
        hears_this_node: bool,
        answer: bool,
    ) {
        // A node that is behind is not heard because it sends late. If the path is really cut in
        // that direction, the peer ends the link.
        if let Some(detector) = &mut self.detector
            && (hears_this_node || own_delay(context).is_zero())
        {
            detector.heartbeat_from(peer, hears_this_node);
        }
        // A question does not show that the link works in both directions now.
        if hears_this_node
            && !answer
            && let Some(sampler) = self.sampler_mut()
        {
            sampler.on_answer(peer, context.now);
        }
        if answer {
            let heartbeat = Message::Heartbeat { heard: true, answer: false };
            context.sink.send(&[peer], Lane::Digest, &heartbeat);
        }
    }

    /// Records the time `theirs` from a digest of `peer`, which may have waited for `delay`.
    pub(crate) fn heard_digest(&mut self, peer: PeerIx, theirs: WallMs, delay: Duration, now: Now) {
        if self.is_witness(peer) {
            self.clocks.record_digest(peer, theirs, delay, now);
        }
    }

    /// How many milliseconds mesh time is ahead of this node's clock.
    #[must_use]
    pub(crate) fn clock_offset(&self, now: Now) -> i64 {
        self.clocks.offset(now)
    }

    /// How many milliseconds this node's clock is ahead of the median of the witnesses' clocks;
    /// `None` if no witness was heard.
    #[must_use]
    pub(crate) fn clock_skew_ms(&self, now: Now) -> Option<i64> {
        self.clocks.skew(now)
    }

    /// How far mesh time is ahead of the slowest third of the clocks, which may be the right ones.
    #[must_use]
    pub(crate) fn clock_lead(&self, now: Now) -> Duration {
        self.clocks.lead(now)
    }

    /// A link came up.
    pub(crate) fn link_up<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>, peer: PeerIx) {
        let may_be_cut_off = self.may_be_cut_off();
        let Some(detector) = &mut self.detector else { return };
        let has_reconnected =
            may_be_cut_off && detector.unlinked().any(|unlinked| unlinked == peer);
        detector.link_up(peer, context.now);
        self.clocks.link_up(peer);
        if let Some(link) = context.links.get_mut(peer)
            && detector.is_witness(peer)
        {
            link.set_chosen(true);
        }
        if let Some(view) = context.registry.get(peer) {
            self.probes.link_up(view.id, context.registry);
            self.suspicions.note_alive(&view.id);
        }
        self.sample_link_up(context, peer);
        if has_reconnected && context.is_active {
            self.reconnect(context, FURTHER_DIALS);
        }
    }

    /// A link ended.
    pub(crate) fn link_down(&mut self, peer: PeerIx) {
        if let Some(detector) = &mut self.detector {
            detector.link_down(peer);
        }
    }

    /// Sends heartbeats, checks for a partition, and dials witnesses during one, if these are due.
    /// Returns whether a partition has just ended.
    pub(super) fn detect_partition<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
    ) -> bool {
        let Some(detector) = &mut self.detector else { return false };
        let mut has_ended = false;
        let jitter = context.rng.part_of(detector.interval() / 10);
        send_heartbeats(context.sink, detector.heartbeats(context.now, jitter));
        if detector.is_due(context.now) {
            let delay = own_delay(context) + link_delay(context, detector);
            detector.allow_for(delay);
            let called = detector.start_roll_call(context.now);
            if !called.is_empty() {
                context.sink.send(&called, Lane::Digest, &Message::RollCall);
            }
            send_heartbeats(context.sink, detector.questions(context.now));
            // A busy node has not drawn its witnesses yet.
            let census =
                if self.is_busy { Census { members: 1, listed: 1 } } else { census(context) };
            context.sink.begin(Operation::PartitionCheck);
            let change = detector.check(context.now, census, context.converged);
            context.sink.end(Operation::PartitionCheck);
            if let Some(pause) = detector.paused() {
                self.probes.postpone(pause, context.now);
                self.suspicions.postpone(pause, context.now);
            }
            if let Some(change) = change {
                has_ended = change == Change::Recovering;
                context.sink.emit(event(change));
            }
        }
        // The path of a silent link may be dead because an address changed. A new link over another
        // path replaces it.
        let has_silent_link = detector.has_silent_link(context.now);
        let allowance = detector.allowance();
        if (has_silent_link || self.may_be_cut_off()) && context.now >= self.next_reconnect {
            self.next_reconnect = context.now + RECONNECT_INTERVAL + allowance;
            if context.is_active {
                self.reconnect(context, RECONNECT_DIALS);
            }
        }
        has_ended
    }

    /// Sends the [early questions](Detector::early_questions), and returns their receivers.
    pub(crate) fn ask_early(&self, now: Time, sink: &mut dyn Sink) -> Vec<PeerIx> {
        let Some(detector) = &self.detector else { return Vec::new() };
        let questions = detector.early_questions(now);
        let to = questions.iter().map(|question| question.to).collect();
        send_heartbeats(sink, questions);
        to
    }

    /// Dials all witnesses that are not heard, because the network of this machine changed or the
    /// machine slept.
    pub(crate) fn dial_again<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        if context.is_active {
            self.dials = Dials::default();
            self.reconnect(context, MAX_URGENT);
        }
    }

    /// Dials the next `count` witnesses that are not heard over a link, in turn.
    fn reconnect<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>, count: usize) {
        let Some(detector) = &self.detector else { return };
        let last = self.last_reconnect;
        let mut next: Vec<PeerIx> = detector.missing(context.now).collect();
        // A new link would not be faster than a slow one, and would lose what is queued on it.
        next.retain(|peer| {
            let Some(round_trip) = context.sink.round_trip(*peer) else { return true };
            let patience = MAX_RECONNECT_DELAY.min(RECONNECT_ROUND_TRIPS * round_trip);
            round_trip < SLOW_ROUND_TRIP || !detector.hears(*peer, context.now - patience)
        });
        let behind_last = next.iter().position(|&peer| Some(peer) > last).unwrap_or(0);
        next.rotate_left(behind_last);
        next.truncate(count);
        self.last_reconnect = next.last().copied().or(last);
        self.dials.expire(context.now);
        for peer in next {
            if let Some(node) = context.registry.get(peer).map(|member| member.id) {
                self.dial_urgently(context, node);
            }
        }
    }

    /// Whether the region grew by more than a quarter within [`GROWTH_PAUSE`]. Single newcomers to
    /// a region with many members do not count.
    pub(super) fn grows(&self, now: Time) -> bool {
        now.since(self.grown.0) < GROWTH_PAUSE
    }

    fn count_members(&mut self, members: usize, now: Time) {
        let (since, before) = &mut self.grown;
        if 4 * members > 5 * *before {
            *since = now;
            *before = members;
        }
        *before = members.min(*before);
    }

    /// Updates the witnesses after changes of membership. In a small region they are all members;
    /// in a large one, or a small one that is growing, a random sample.
    pub(super) fn draw_witnesses<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        let rotate = self.detector.is_some() && self.is_healthy() && self.rotate(context);
        let mut members = census(context).members;
        // Without a returning node the region is still small, so that node has to meet half of it.
        let is_returning = self.detector.as_ref().is_some_and(|it| it.own_vote == OwnVote::Awaited);
        if is_returning && members == WATCH_ALL_UP_TO + 1 {
            members = WATCH_ALL_UP_TO;
        }
        self.count_members(members, context.now);
        let is_large = context.settings.mode == Mode::ReadOnly && members > WATCH_ALL_UP_TO;
        // With a sampler, a large region has the same witnesses while it grows.
        let may_sample = may_sample(context.settings);
        let grows = self.grows(context.now) && !(is_large && may_sample);
        let Some(detector) = &mut self.detector else { return };
        self.clocks.update_offset(detector.wanted(), context.now, |peer| detector.is_witness(peer));
        detector.set_members(
            context.settings,
            members,
            grows || context.saves_links(),
            context.now,
        );
        detector.retain_witnesses(|peer| context.in_own_region(peer));
        if detector.watches_all() {
            for peer in context.registry.all().filter(|&peer| context.in_own_region(peer)) {
                detector.add_witness(peer, context.now);
            }
            detector.set_distant(&distant(context, detector));
            self.phase_out_sampler(context);
            return;
        }
        detector.set_distant(&[]);
        if may_sample || (is_large && !grows) {
            self.rank_witnesses(context);
        } else {
            self.sampling = None;
            self.sample_witnesses(context, grows, rotate);
        }
    }

    /// Adds missing witnesses and drops surplus ones. Silent witnesses are not replaced for being
    /// silent, or the sample would never show a partition. With `rotate`, a random one is replaced,
    /// so that the members that this node met first are not preferred for long. While the region
    /// `grows`, all are kept, and members with an existing link are added first.
    fn sample_witnesses<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        grows: bool,
        rotate: bool,
    ) {
        let Some(detector) = &mut self.detector else { return };
        let wanted = detector.wanted();
        let mut kept: Vec<PeerIx> = detector.witnesses().collect();
        let mut drawn = Vec::new();
        if context.saves_links() {
            // Reports need links with the leaders anyway.
            drawn.extend(context.registry.leaders_in(&context.settings.region).take(wanted / 2));
        }
        if grows {
            drawn.extend(context.links.iter().filter(|link| link.chosen()).map(|link| link.peer));
        } else {
            let surplus = (kept.len() + usize::from(rotate)).saturating_sub(wanted);
            for _ in 0..surplus.min(kept.len()) {
                kept.swap_remove(context.rng.below(kept.len() as u32) as usize);
            }
        }
        kept.sort_unstable();
        detector.retain_witnesses(|peer| kept.binary_search(&peer).is_ok());
        // Members that do not count are drawn as well, and left out below.
        let uncounted = context.registry.uncounted_in(&context.settings.region);
        drawn.extend(context.draw(wanted + wanted / 4 + uncounted, false));
        let mut seen = BTreeSet::new();
        drawn.retain(|&peer| seen.insert(peer));
        drawn.retain(|&peer| context.in_own_region(peer) && kept.binary_search(&peer).is_err());
        for &peer in drawn.iter().take(wanted.saturating_sub(kept.len())) {
            detector.add_witness(peer, context.now);
        }
    }

    /// Keeps the links with witnesses, and dials those that have none.
    pub(super) fn link_witnesses<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        let Some(detector) = &self.detector else { return };
        for peer in detector.witnesses() {
            if let Some(link) = context.links.get_mut(peer) {
                link.set_chosen(true);
            }
        }
        let mut unlinked: Vec<PeerIx> = detector.unlinked().collect();
        // A witness that answered a moment ago and has no link has refused it, or this node has.
        let registry = &*context.registry;
        unlinked.retain(|&peer| {
            registry.get(peer).is_some_and(|member| !self.dials.just_answered(&member.id))
        });
        let can_wait = detector.watches_all()
            && self.is_healthy()
            && context.links.len() >= context.settings.wanted_links();
        while !unlinked.is_empty() {
            if can_wait && context.now < self.next_dial {
                self.next_check = self.next_check.min(self.next_dial);
                return;
            }
            let at = context.rng.below(unlinked.len() as u32) as usize;
            if !self.dial(context, unlinked.swap_remove(at)) {
                return;
            }
            self.next_dial = context.now + DIAL_PAUSE / 2 + context.rng.part_of(DIAL_PAUSE);
        }
    }

    pub(super) fn is_witness(&self, peer: PeerIx) -> bool {
        self.detector.as_ref().is_some_and(|detector| detector.is_witness(peer))
    }
}

/// How much longer than usual messages wait at this node.
fn own_delay<S: Sink + ?Sized>(context: &Context<'_, S>) -> Duration {
    let delay = context.sink.lag().saturating_sub(USUAL_LAG);
    if context.sink.is_overloaded() { delay.max(OVERLOAD_DELAY) } else { delay }
}

/// How much longer than usual a round trip takes to two thirds of the linked witnesses. A malicious
/// third cannot raise it, and neither does a partition, in which nothing is measured.
fn link_delay<S: Sink + ?Sized>(context: &Context<'_, S>, detector: &Detector) -> Duration {
    let mut measured: Vec<Duration> =
        detector.witnesses().filter_map(|peer| context.sink.round_trip(peer)).collect();
    measured.sort_unstable();
    let typical = measured.get(measured.len() / 3).copied().unwrap_or_default();
    typical.saturating_sub(USUAL_ROUND_TRIP)
}

fn send_heartbeats(sink: &mut (impl Sink + ?Sized), heartbeats: Vec<Heartbeat>) {
    for Heartbeat { to, heard, answer } in heartbeats {
        sink.send(&[to], Lane::Digest, &Message::Heartbeat { heard, answer });
    }
}

/// The witnesses that are not neighbours of this node in the ring of their ids.
fn distant<S: Sink + ?Sized>(context: &Context<'_, S>, detector: &Detector) -> Vec<PeerIx> {
    let mut ring: Vec<PeerIx> = detector.witnesses().collect();
    let ring_position =
        |peer: &PeerIx| context.registry.get(*peer).map(|m| (m.id < context.me, m.id));
    ring.sort_by_cached_key(ring_position);
    let end = ring.len().saturating_sub(NEIGHBOURS);
    ring.get(NEIGHBOURS..end).unwrap_or_default().to_vec()
}

fn census<S: Sink + ?Sized>(context: &Context<'_, S>) -> Census {
    let region = &context.settings.region;
    let uncounted = context.registry.uncounted_in(region);
    let listed = 1 + context.registry.count_in(region) - uncounted;
    Census { members: context.registry.members_in(region) - uncounted, listed }
}

fn event(change: Change) -> Event {
    match change {
        Change::Partitioned { reachable, required } => Event::Partitioned { reachable, required },
        Change::Recovering => Event::Recovering,
        Change::Healed(after) => {
            let recovery_ms = u32::try_from(after.as_millis()).unwrap_or(u32::MAX);
            Event::Healed { recovery_ms }
        }
    }
}
