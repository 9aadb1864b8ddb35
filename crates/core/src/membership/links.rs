//! Link selection. A node keeps most of its links inside its region, and two with other regions.
//! With a partition detector, the links inside the region are those with its witnesses; without
//! one, they go to random members like the others. Random links are rotated. A leader also keeps
//! links with other leaders.

use core::cmp::Reverse;
use core::time::Duration;

use super::{Context, Membership};
use crate::identity::{NodeId, PeerIx};
use crate::links::Link;
use crate::messages::Sink;
use crate::partition::Detector;
use crate::time::Time;

/// How many links a node keeps with other regions.
const OUTSIDE_LINKS: usize = 2;
/// The maximum number of links that a leader dials to leaders of other regions. The limit is needed
/// because members can invent regions.
const MAX_BRIDGES: usize = 16;
/// The maximum number of links, besides those with witnesses, that are kept because closing them
/// would cut the tree. Without a limit, a peer could keep its link for ever by grafting it.
const MAX_IN_TREE: usize = 6;
/// How often one of the chosen links is replaced.
const ROTATION_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum number of concurrent dials inside the region.
const MAX_DIALS: usize = 3;
/// The maximum number of concurrent urgent dials. It is high because they take long to fail.
pub(super) const MAX_URGENT: usize = 64;
/// Enough for the largest sample, and for what is left of the one before it.
const MAX_SAMPLE_DIALS: usize = 512;
/// The timeout of a dial, in case the shell never reports its result.
const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of an urgent dial. It is short, because the next dial may find the network healed.
const URGENT_TIMEOUT: Duration = Duration::from_secs(2);
/// A node that answered is not dialled again for this long. Otherwise a link that one side ends at
/// once, because it barred the other, would cause a storm of handshakes.
const REDIAL_PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of recently answered dials that are remembered.
const MAX_ANSWERED: usize = 64;

impl<S: Sink + ?Sized> Context<'_, S> {
    /// Whether `peer` is a member of another region; false until its member record has arrived.
    fn in_other_region(&self, peer: PeerIx) -> bool {
        let region = self.registry.get(peer).map_or("", |view| view.region);
        !region.is_empty() && region != self.settings.region
    }

    /// Draws up to `k` random peers: from other regions if `outside`, else from this one.
    pub(super) fn draw(&mut self, k: usize, outside: bool) -> Vec<PeerIx> {
        let mut drawn = Vec::new();
        let region = &self.settings.region;
        match outside {
            true => self.registry.random_outside(region, k, self.rng, &mut drawn),
            false => self.registry.random_in(region, k, self.rng, &mut drawn),
        }
        drawn
    }

    /// The number of links that this node chose itself: with other regions if `outside`, else
    /// within this one.
    fn chosen_links(&self, outside: bool) -> usize {
        if self.registry.members_outside(&self.settings.region) == 0 {
            return if outside { 0 } else { self.links.chosen() };
        }
        let same_kind = |link: &&Link| link.chosen() && self.in_other_region(link.peer) == outside;
        self.links.iter().filter(same_kind).count()
    }
}

impl Membership {
    /// The target for [`Context::chosen_links`].
    fn wanted_links<S: Sink + ?Sized>(&self, context: &Context<'_, S>, outside: bool) -> usize {
        if !context.is_active {
            return 0;
        }
        let region = &context.settings.region;
        let all = context.settings.wanted_links();
        let is_alone =
            context.registry.members_in(region) == 1 + context.registry.uncounted_in(region);
        let max_outside = if is_alone { all } else { OUTSIDE_LINKS.min(all - 1) };
        let wanted_outside = max_outside.min(context.registry.members_outside(region));
        if outside {
            return wanted_outside;
        }
        let wanted = self.detector.as_ref().map_or(all - wanted_outside, Detector::wanted);
        wanted.min(context.region_members() - 1)
    }

    /// Dials for missing links, and rotates one if that is due.
    pub(super) fn keep_links<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        self.link_leaders(context);
        let outside_missing = self.choose_links(context, true);
        if self.detector.is_some() {
            self.link_witnesses(context);
        } else if !self.choose_links(context, false)
            && !outside_missing
            && context.registry.count() > 0
        {
            self.rotate(context);
        }
    }

    /// Links a leader with the other leaders of its region, and with as many leaders of other
    /// regions as its rounds need: at least one of each, the largest regions first.
    fn link_leaders<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) {
        let registry = &*context.registry;
        if registry.own_leader().is_none() {
            return;
        }
        let own = context.settings.region.as_str();
        let mut regions: Vec<&str> = registry.led_regions_besides(own).collect();
        if regions.is_empty() {
            return;
        }
        regions.sort_by_cached_key(|region| Reverse(registry.count_in(region)));
        regions.truncate(MAX_BRIDGES);
        let each = context.settings.inter_region_fanout.div_ceil(regions.len());
        let each = each.min(MAX_BRIDGES / regions.len());
        let others = regions.into_iter().map(|region| (region, each));
        for (region, wanted) in [(own, usize::MAX)].into_iter().chain(others) {
            let leaders = registry.leaders_in(region).filter_map(|peer| registry.get(peer));
            let (linked, unlinked): (Vec<NodeId>, Vec<NodeId>) =
                leaders.map(|leader| leader.id).partition(|id| {
                    context.is_linked(id) || self.dials.0.iter().any(|dial| dial.node == *id)
                });
            let mut drawn = Vec::new();
            let missing = wanted.saturating_sub(linked.len()).min(unlinked.len());
            context.rng.sample(&unlinked, missing, &mut drawn);
            for node in drawn {
                if self.dials.start(node, State::Leader, context.now) {
                    context.sink.connect(node, false);
                }
            }
        }
    }

    /// Chooses random members if links are missing: keeps the links that they have with this node,
    /// and dials the others. Returns whether any were missing.
    fn choose_links<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        outside: bool,
    ) -> bool {
        let missing =
            self.wanted_links(context, outside).saturating_sub(context.chosen_links(outside));
        if missing == 0 {
            return false;
        }
        let mut open = missing.saturating_sub(self.dials.under_way(outside));
        for peer in context.draw(2 * missing, outside) {
            if open == 0 {
                break;
            }
            match context.links.get_mut(peer) {
                Some(link) if link.chosen() => {}
                Some(link) => {
                    link.set_chosen(true);
                    open -= 1;
                }
                None => open -= usize::from(self.dial(context, peer)),
            }
        }
        true
    }

    /// If a rotation is due, dials another random member. Once that link is up,
    /// [`Membership::surplus`] picks the one to close. Returns true if a witness is to be replaced
    /// instead.
    pub(super) fn rotate<S: Sink + ?Sized>(&mut self, context: &mut Context<'_, S>) -> bool {
        if context.now < self.next_rotation {
            return false;
        }
        let first = self.next_rotation == Time::ZERO;
        self.next_rotation =
            context.now + ROTATION_INTERVAL + ROTATION_INTERVAL / 10 * context.rng.below(4);
        if first || context.sink.is_overloaded() {
            return false;
        }
        let inside = self.wanted_links(context, false);
        let outside = self.wanted_links(context, true);
        let outside =
            outside > 0 && (context.rng.below((inside + outside) as u32) as usize) < outside;
        if !outside && self.detector.is_some() {
            return true;
        }
        let drawn = context.draw(4, outside);
        if let Some(peer) = drawn.into_iter().find(|&peer| context.links.get(peer).is_none()) {
            self.dial(context, peer);
        }
        false
    }

    /// Dials `peer`, if the limit allows another dial.
    pub(super) fn dial<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        peer: PeerIx,
    ) -> bool {
        let Some(member) = context.registry.get(peer) else { return false };
        if member.addresses.is_empty() && self.detector.is_none() {
            return false;
        }
        let node = member.id;
        let state = if context.in_other_region(peer) { State::Outside } else { State::Region };
        let fits = self.dials.start(node, state, context.now);
        if fits {
            context.sink.connect(node, false);
        }
        fits
    }

    /// Dials `node` at once, ignoring the backoff from earlier failures.
    pub(crate) fn dial_urgently<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        node: NodeId,
    ) {
        if self.dials.start(node, State::Urgent, context.now) {
            context.sink.connect(node, true);
        }
    }

    /// Dials `node` at once, to find out whether it is reachable.
    pub(super) fn dial_for_sample<S: Sink + ?Sized>(
        &mut self,
        context: &mut Context<'_, S>,
        node: NodeId,
    ) {
        if self.dials.start(node, State::Sample, context.now) {
            context.sink.connect(node, true);
        }
    }

    /// Records that a link with `node` came up. Returns whether this module dialled it; seeds are
    /// dialled by the shell.
    pub(crate) fn dial_answered(&mut self, node: &NodeId, now: Time) -> bool {
        self.dials.answered(node, now)
    }

    /// Picks a link to close if there are more chosen links than wanted. One extra link is
    /// tolerated until its replacement, `newest`, is up. Links with witnesses are never picked, and
    /// links of a tree only if there is no other. While the region grows, no link is closed,
    /// because it may be the only one to members that nobody here knows yet.
    pub(crate) fn surplus<S: Sink + ?Sized>(
        &self,
        context: &mut Context<'_, S>,
        newest: Option<PeerIx>,
    ) -> Option<PeerIx> {
        if self.grows(context.now) {
            return None;
        }
        let spare = usize::from(newest.is_none());
        let too_many = |outside: &bool| {
            context.chosen_links(*outside) > self.wanted_links(context, *outside) + spare
        };
        let outside = [false, true].into_iter().find(too_many)?;
        let may_end = |link: &&Link| {
            let is_other = Some(link.peer) != newest
                && !self.is_witness(link.peer)
                && !link.role().joins_leaders();
            link.chosen() && is_other && context.in_other_region(link.peer) == outside
        };
        let mut from: Vec<Link> = context.links.iter().filter(may_end).copied().collect();
        from.retain(|link| link.used_until <= context.now);
        let may_stay = !outside && self.detector.is_some() && from.len() <= MAX_IN_TREE;
        if may_stay || from.iter().any(|link| !link.is_in_tree()) {
            from.retain(|link| !link.is_in_tree());
        }
        let count = u32::try_from(from.len()).ok().filter(|&n| n > 0)?;
        Some(from[context.rng.below(count) as usize].peer)
    }
}

/// Nodes that are being dialled, or that answered just now.
#[derive(Debug, Default)]
pub(super) struct Dials(Vec<Dial>);

#[derive(Debug)]
struct Dial {
    node: NodeId,
    /// When the dial times out or, once answered, when the node may be dialled again.
    deadline: Time,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Region,
    /// To another region. These dials have their own limit, because they keep failing for as long
    /// as that region is cut off.
    Outside,
    /// From a leader to another one.
    Leader,
    Urgent,
    /// Urgent, for a sample. These have their own limit, or a member would count as unreachable
    /// without a dial.
    Sample,
    /// A non-urgent dial that has succeeded.
    Answered,
}

impl State {
    const fn is_urgent(self) -> bool {
        matches!(self, State::Urgent | State::Sample)
    }
}

impl Dials {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Registers a dial. Returns false if its kind is at its limit, or the node is already being
    /// dialled for the same purpose. A node that has just answered is dialled only if it is urgent.
    fn start(&mut self, node: NodeId, state: State, now: Time) -> bool {
        let limit = match state {
            State::Outside => OUTSIDE_LINKS,
            State::Leader => MAX_BRIDGES,
            State::Urgent => MAX_URGENT,
            State::Sample => MAX_SAMPLE_DIALS,
            State::Region | State::Answered => MAX_DIALS,
        };
        let timeout = if state.is_urgent() { URGENT_TIMEOUT } else { DIAL_TIMEOUT };
        let same_kind = || self.0.iter().filter(|dial| dial.state == state);
        let fits = same_kind().count() < limit
            && same_kind().all(|dial| dial.node != node)
            && (state.is_urgent() || !self.just_answered(&node));
        if fits {
            self.0.push(Dial { node, deadline: now + timeout, state });
        }
        fits
    }

    fn answered(&mut self, node: &NodeId, now: Time) -> bool {
        let dialled = self.0.iter().any(|d| d.node == *node && d.state != State::Answered);
        self.0.retain(|dial| dial.node != *node || !dial.state.is_urgent());
        let answered = self.0.iter().filter(|dial| dial.state == State::Answered).count();
        let is_pending = |dial: &&mut Dial| dial.node == *node && dial.state != State::Answered;
        if let Some(dial) = self.0.iter_mut().find(is_pending) {
            dial.state = State::Answered;
            dial.deadline = now + REDIAL_PAUSE;
            if answered >= MAX_ANSWERED
                && let Some(oldest) = self.0.iter().position(|dial| dial.state == State::Answered)
            {
                self.0.remove(oldest);
            }
        }
        dialled
    }

    /// Whether `node` answered less than [`REDIAL_PAUSE`] ago.
    pub(super) fn just_answered(&self, node: &NodeId) -> bool {
        self.0.iter().any(|dial| dial.node == *node && dial.state == State::Answered)
    }

    /// A dial to `node` failed.
    pub(super) fn failed(&mut self, node: &NodeId) {
        self.0.retain(|dial| dial.node != *node || dial.state == State::Answered);
    }

    /// Removes dials that timed out.
    pub(super) fn expire(&mut self, now: Time) {
        self.0.retain(|dial| dial.deadline > now);
    }

    fn under_way(&self, outside: bool) -> usize {
        let same_kind = |dial: &&Dial| (dial.state == State::Outside) == outside;
        let counts =
            |dial: &&Dial| !matches!(dial.state, State::Answered | State::Leader | State::Sample);
        self.0.iter().filter(same_kind).filter(counts).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_answered_is_not_dialled_again_at_once_unless_it_is_urgent() {
        let mut dials = Dials::default();
        let node = NodeId([1; 32]);
        assert!(
            dials.start(node, State::Region, Time::ZERO)
                && !dials.start(node, State::Region, Time::ZERO)
        );
        assert!(dials.answered(&node, Time::ZERO) && !dials.answered(&node, Time::ZERO));
        assert!(dials.just_answered(&node) && dials.under_way(false) == 0);
        assert!(
            !dials.start(node, State::Region, Time::ZERO)
                && dials.start(node, State::Urgent, Time::ZERO)
        );
        dials.expire(Time::ZERO + REDIAL_PAUSE);
        assert!(
            !dials.just_answered(&node)
                && dials.start(node, State::Region, Time::ZERO + REDIAL_PAUSE)
        );
        dials.failed(&node);
        assert!(
            dials.0.is_empty() && dials.start(node, State::Region, Time::ZERO + REDIAL_PAUSE),
            "it did not answer"
        );
    }

    #[test]
    fn few_nodes_that_answered_are_remembered() {
        let mut dials = Dials::default();
        for i in 0..200 {
            let node = NodeId([i; 32]);
            assert!(dials.start(node, State::Region, Time::ZERO));
            dials.answered(&node, Time::ZERO);
        }
        assert!(dials.0.len() <= MAX_ANSWERED && dials.just_answered(&NodeId([199; 32])));
    }
}
