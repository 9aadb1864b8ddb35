//! Decides which addresses to dial and when, with exponential backoff for each target.
//!
//! A seed is an address whose key is not known. It is dialled until it answers, again when the link
//! with it is lost, and whenever the node has no link at all: a seed that restarted may know no
//! members, and no member may know it. A link that was replaced or refused is not lost.
//!
//! A member is dialled when the node asks for it, at all of its addresses at once. After a failure
//! it is not dialled again before its backoff is over.
//!
//! ```text
//!   seed     dial ─ failed ─> pause 0.2 s .. 30 s ─> dial ...      without end
//!            link ─ lost, or the seed left ─> pause ─> dial ...
//!   member   dial all addresses ─ all failed ─> pause
//! ```

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use knhk_mesh_core::backoff::Backoff;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::Close;
use knhk_mesh_core::node::Contacts;
use knhk_mesh_core::rng::Rng;
use knhk_mesh_net::transport::{DialError, Down, Link, LinkId, Target, Transport};
use tokio::time::Instant;

use super::seeds::SeedStatus;

/// The most members whose backoff is remembered.
const MAX_MEMBERS: usize = 1_024;
/// How long a node with an incompatible protocol version stays reported.
const FORGET_VERSION: Duration = Duration::from_secs(90);
/// Most seeds.
pub(crate) const MAX_SEEDS: usize = 64;

/// Decides which seeds and members are dialled, and when again after a failure.
#[cfg_attr(test, derive(Clone))]
pub struct Dialler {
    seeds: Vec<Seed>,
    /// Seeds whose names are not resolved yet.
    unresolved: Vec<SeedStatus>,
    /// Sorted, so that members are always dialled in the same order.
    members: BTreeMap<NodeId, Member>,
    /// The last node that refused this one as not admitted. Any new link clears it.
    refused_by: Option<SocketAddr>,
    /// Nodes with an incompatible protocol version, by address; at most [`MAX_SEEDS`].
    other_versions: BTreeMap<SocketAddr, OtherVersion>,
    /// Members that must not be dialled before the given time, even urgently.
    held_off: BTreeMap<NodeId, Instant>,
    random: u64,
    stopped: bool,
}

/// A node that speaks another version of the protocol.
#[derive(Clone, Copy)]
pub struct OtherVersion {
    /// `None` if it is a seed that this node dialled.
    pub node: Option<NodeId>,
    /// Its protocol version.
    pub version: u8,
    noted: Instant,
}

#[cfg_attr(test, derive(Clone))]
struct Seed {
    addr: SocketAddr,
    backoff: DialBackoff,
    state: State,
    /// The newest link with it.
    link: Option<LinkId>,
    /// Why the last dial failed; `None` once the seed was reached.
    failure: Option<DialError>,
    has_answered: bool,
    /// Whether it has turned out to be this node.
    is_myself: bool,
}

#[cfg_attr(test, derive(Clone))]
struct Member {
    addresses: Vec<SocketAddr>,
    /// How many of the addresses are being dialled.
    open: usize,
    backoff: DialBackoff,
    state: State,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    /// Nothing to do. A member is not dialled again before this time.
    Idle(Instant),
    /// To be dialled at this time.
    Due(Instant),
    Dialling,
}

impl Dialler {
    /// A dialler without seeds or members.
    pub fn new(random: u64) -> Self {
        Dialler {
            seeds: Vec::new(),
            unresolved: Vec::new(),
            members: BTreeMap::new(),
            refused_by: None,
            other_versions: BTreeMap::new(),
            held_off: BTreeMap::new(),
            random,
            stopped: false,
        }
    }

    /// Reports `seeds` as unresolved until their addresses are set.
    pub fn expecting(mut self, seeds: &[String]) -> Self {
        let status = |seed: &String| SeedStatus { seed: seed.clone(), failure: None };
        self.unresolved = seeds.iter().map(status).collect();
        self
    }

    /// Whether there are seeds, and whether each of them has ever answered.
    pub fn contacts(&self) -> Contacts {
        if !self.unresolved.is_empty() || self.seeds.iter().any(|seed| !seed.has_answered) {
            Contacts::Unanswered
        } else if self.seeds.is_empty() {
            Contacts::None
        } else {
            Contacts::Answered
        }
    }

    /// Whether this node is among its own seeds, and no other one has answered its dial.
    pub fn is_only_running_seed(&self) -> bool {
        self.seeds.iter().any(|seed| seed.is_myself)
            && self.seeds.iter().all(|seed| seed.is_myself || seed.failure.is_some())
    }

    /// Replaces the seeds. Known ones keep their backoff, new ones are due at once. `unresolved`
    /// are those whose names have no address yet.
    pub(crate) fn set_seeds(
        &mut self,
        seeds: &[SocketAddr],
        unresolved: Vec<SeedStatus>,
        now: Instant,
    ) {
        self.unresolved = unresolved;

        self.seeds.retain(|seed| seeds.contains(&seed.addr));
        for &addr in seeds {
            if self.seeds.len() == MAX_SEEDS {
                return;
            }
            if self.seeds.iter().all(|seed| seed.addr != addr) {
                self.random = self.random.wrapping_add(1);
                let backoff = DialBackoff::new(self.random);
                let state = State::Due(now);
                let has_answered = false;
                self.seeds.push(Seed {
                    addr,
                    is_myself: false,
                    backoff,
                    state,
                    link: None,
                    failure: None,
                    has_answered,
                });
            }
        }
    }

    /// Dials a member as soon as its backoff is over.
    pub(crate) fn dial_member(
        &mut self,
        node: NodeId,
        addresses: &[SocketAddr],
        now: Instant,
        transport: &Transport,
    ) {
        if self.stopped {
            return;
        }
        self.evict_idle(now);
        self.random = self.random.wrapping_add(1);
        let random = self.random;
        let member = self.members.entry(node).or_insert_with(|| Member {
            addresses: Vec::new(),
            open: 0,
            backoff: DialBackoff::new(random),
            state: State::Idle(now),
        });
        let State::Idle(not_before) = member.state else { return };
        let not_before = self.held_off.get(&node).map_or(not_before, |at| not_before.max(*at));
        member.addresses = addresses.to_vec();
        if not_before > now || member.addresses.is_empty() {
            member.state = State::Due(not_before.max(now));
        } else {
            member.dial(node, transport);
        }
    }

    /// Whether a dial of a member is under way.
    pub(crate) fn is_dialling(&self, node: &NodeId) -> bool {
        self.members.get(node).is_some_and(|member| member.state == State::Dialling)
    }

    /// The lowest first address among the members whose last dials have failed.
    pub fn failed_address(&self) -> Option<SocketAddr> {
        let failed = self.members.values().filter(|member| member.backoff.delays.failures() > 0);
        failed.filter_map(|member| member.addresses.first().copied()).min()
    }

    /// Whether the last dial of a member has failed.
    pub(crate) fn has_failed(&self, node: &NodeId) -> bool {
        self.members.get(node).is_some_and(|member| member.backoff.delays.failures() > 0)
    }

    /// Resets the backoff of a member.
    pub(crate) fn reset_backoff(&mut self, node: &NodeId, now: Instant) {
        if let Some(member) = self.members.get_mut(node)
            && member.state != State::Dialling
        {
            member.state = State::Idle(now);
            member.backoff.reset();
        }
    }

    /// Resets every backoff, because the network has changed and earlier failures say nothing about
    /// it.
    pub(crate) fn reset_backoffs(&mut self, now: Instant) {
        for seed in &mut self.seeds {
            seed.backoff.reset();
            if matches!(seed.state, State::Due(_)) {
                seed.state = State::Due(now);
            }
        }
        let nodes: Vec<NodeId> = self.members.keys().copied().collect();
        nodes.iter().for_each(|node| self.reset_backoff(node, now));
    }

    /// Dials what is due. Returns the members that have no address.
    pub(crate) fn dial_due(&mut self, now: Instant, transport: &Transport) -> Vec<NodeId> {
        if self.stopped {
            return Vec::new();
        }
        for seed in &mut self.seeds {
            if matches!(seed.state, State::Due(at) if at <= now) {
                seed.state = State::Dialling;
                transport.dial(Target { node: None, addr: seed.addr });
            }
        }
        let mut failed = Vec::new();
        for (&node, member) in &mut self.members {
            if matches!(member.state, State::Due(at) if at <= now) && !member.dial(node, transport)
            {
                member.pause(now);
                failed.push(node);
            }
        }
        failed
    }

    /// When to call [`Dialler::dial_due`] next.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        if self.stopped {
            return None;
        }
        let states = self.seeds.iter().map(|seed| seed.state);
        let states = states.chain(self.members.values().map(|member| member.state));
        let due = |state| if let State::Due(at) = state { Some(at) } else { None };
        states.filter_map(due).min()
    }

    /// A link came up, whichever end dialled.
    pub(crate) fn link_up(&mut self, link: &Link) {
        self.members.remove(&link.node());
        self.held_off.remove(&link.node());
        self.refused_by = None;
        self.other_versions.retain(|addr, it| *addr != link.addr() && it.node != Some(link.node()));
        if let Some(seed) = self.seeds.iter_mut().find(|seed| seed.addr == link.addr()) {
            seed.reached();
            seed.link = Some(link.id());
        }
    }

    /// Does not dial the peer of `link`, which has ended, before `until`.
    pub(crate) fn hold_off(&mut self, link: &Link, now: Instant, until: Instant) {
        self.held_off.retain(|_, until| *until > now);
        self.held_off.insert(link.node(), until);
        for seed in self.seeds.iter_mut().filter(|seed| seed.addr == link.addr()) {
            if seed.state != State::Dialling {
                seed.state = State::Due(until);
            }
        }
    }

    /// Notes it if the peer at `addr` has ended its link because it does not admit this node.
    pub(crate) fn note_refusal(&mut self, addr: SocketAddr, why: Down) {
        if why == Down::ClosedByPeer(Some(Close::Denied)) {
            self.refused_by = Some(addr);
        }
    }

    /// A link ended.
    pub(crate) fn link_down(&mut self, link: LinkId, why: Down, now: Instant) {
        let Some(seed) = self.seeds.iter_mut().find(|seed| seed.link == Some(link)) else { return };
        seed.link = None;
        let lost = match why {
            Down::Silent | Down::Stalled | Down::Lost => true,
            Down::ClosedByPeer(None) => true,
            // This node closes the link, too, if it reads the goodbye before the peer closes it.
            Down::ClosedByPeer(Some(close)) | Down::ClosedHere(close) => {
                matches!(close, Close::Leaving | Close::Silent)
            }
            Down::Protocol(_) => false,
        };
        if lost && matches!(seed.state, State::Idle(_)) {
            seed.state = State::Due(now + seed.backoff.next_pause());
        }
    }

    /// A dial failed. Returns the member that could not be reached at any of its addresses.
    ///
    /// A peer may refuse a dial as a duplicate although this node has no link with it (`linked` is
    /// false). Then it still holds the link of an earlier process of this node. It notices after
    /// some seconds that the link is dead, and the next dial succeeds.
    pub(crate) fn dial_failed(
        &mut self,
        target: Target,
        why: &DialError,
        linked: bool,
        now: Instant,
    ) -> Option<NodeId> {
        match why {
            DialError::NotAdmitted | DialError::OtherUser => self.refused_by = Some(target.addr),
            DialError::OtherVersion(version) => {
                self.note_version(target.node, target.addr, *version, now);
            }
            _ => {}
        }
        let reached = match why {
            DialError::Myself => true,
            DialError::AlreadyLinked => linked,
            _ => false,
        };
        let Some(node) = target.node else {
            let seed = self.seeds.iter_mut().find(|seed| seed.addr == target.addr)?;
            seed.is_myself = *why == DialError::Myself;
            seed.has_answered |= matches!(why, DialError::AlreadyLinked) || why.is_at_capacity();
            // A dial over UDP also fails if one over TCP has reached the seed meanwhile.
            if reached || (seed.link.is_some() && *why == DialError::TimedOut) {
                seed.reached();
            } else {
                seed.state = State::Due(now + seed.backoff.next_pause());
                // These two are not failures of the seed.
                if !matches!(why, DialError::AlreadyLinked | DialError::AlreadyDialling) {
                    seed.failure = Some(why.clone());
                }
            }
            return None;
        };
        if reached {
            self.members.remove(&node);
            // The existing link may be about to end. The node has to know that this dial is over.
            return Some(node);
        }
        let member = self.members.get_mut(&node)?;
        member.open = member.open.saturating_sub(1);
        // A node that is at its link limit refuses at its other addresses too.
        if member.open > 0 && !why.is_at_capacity() {
            return None;
        }
        member.pause(now);
        Some(node)
    }

    /// Stops dialling for good, because the mesh does not admit this node any more.
    pub(crate) fn stop(&mut self) {
        self.stopped = true;
    }

    pub(crate) const fn has_stopped(&self) -> bool {
        self.stopped
    }

    /// Records that the node at `addr` speaks an incompatible protocol version.
    pub(crate) fn note_version(
        &mut self,
        node: Option<NodeId>,
        addr: SocketAddr,
        version: u8,
        now: Instant,
    ) {
        self.other_versions.retain(|_, other| now - other.noted < FORGET_VERSION);
        if self.other_versions.len() < MAX_SEEDS || self.other_versions.contains_key(&addr) {
            self.other_versions.insert(addr, OtherVersion { node, version, noted: now });
        }
    }

    /// The nodes that recently showed an incompatible protocol version.
    pub fn other_versions(&self) -> impl Iterator<Item = (SocketAddr, OtherVersion)> {
        let recent =
            self.other_versions.iter().filter(|entry| entry.1.noted.elapsed() < FORGET_VERSION);
        recent.map(|(addr, other)| (*addr, *other))
    }

    /// The last node that has refused this one.
    pub const fn refused_by(&self) -> Option<SocketAddr> {
        self.refused_by
    }

    /// Each seed, with its last failure.
    pub fn seeds(&self) -> Vec<SeedStatus> {
        let status =
            |seed: &Seed| SeedStatus { seed: seed.addr.to_string(), failure: seed.failure.clone() };
        self.seeds.iter().map(status).chain(self.unresolved.iter().cloned()).collect()
    }

    /// Dials the seeds again, because there is no link or the node is cut off.
    pub(crate) fn retry_seeds(&mut self, now: Instant) {
        for seed in &mut self.seeds {
            if matches!(seed.state, State::Idle(_)) {
                seed.state = State::Due(now + seed.backoff.next_pause());
            }
        }
    }

    /// If the table is full, forgets idle members, first those whose backoff is over.
    fn evict_idle(&mut self, now: Instant) {
        if self.members.len() < MAX_MEMBERS {
            return;
        }
        self.members.retain(|_, member| !matches!(member.state, State::Idle(at) if at <= now));
        if self.members.len() >= MAX_MEMBERS {
            self.members.retain(|_, member| !matches!(member.state, State::Idle(_)));
        }
    }
}

impl Seed {
    fn reached(&mut self) {
        self.has_answered = true;
        self.backoff.reset();
        self.failure = None;
        self.state = State::Idle(Instant::now());
    }
}

impl Member {
    /// Dials all addresses. Returns false if there are none.
    fn dial(&mut self, node: NodeId, transport: &Transport) -> bool {
        self.open = self.addresses.len();
        if self.open > 0 {
            self.state = State::Dialling;
            transport.dial_member(node, &self.addresses);
        }
        self.open > 0
    }

    fn pause(&mut self, now: Instant) {
        self.state = State::Idle(now + self.backoff.next_pause());
    }
}

/// The backoff between dials of one target, with its own source of jitter. The jitter keeps nodes
/// that lost the same peer from dialling it at the same moment.
#[derive(Clone)]
struct DialBackoff {
    delays: Backoff,
    rng: Rng,
}

impl DialBackoff {
    const FIRST: Duration = Duration::from_millis(200);
    const LONGEST: Duration = Duration::from_secs(30);

    fn new(random: u64) -> Self {
        DialBackoff { delays: Backoff::new(Self::FIRST, Self::LONGEST), rng: Rng::new(random) }
    }

    /// The pause after one more failure.
    fn next_pause(&mut self) -> Duration {
        self.delays.next_delay_with_jitter(&mut self.rng)
    }

    fn reset(&mut self) {
        self.delays.reset();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn seed(port: u16) -> Target {
        Target { node: None, addr: addr(port) }
    }

    fn new(seeds: &[SocketAddr], now: Instant) -> Dialler {
        let mut dialler = Dialler::new(7);
        dialler.set_seeds(seeds, Vec::new(), now);
        dialler
    }

    fn is_due(dialler: &Dialler) -> bool {
        matches!(dialler.seeds[0].state, State::Due(_))
    }

    #[tokio::test(start_paused = true)]
    async fn new_seeds_are_due_at_once_and_known_ones_keep_their_pause() {
        let now = Instant::now();
        let mut dialler = new(&[addr(1), addr(2)], now);
        dialler.dial_failed(seed(1), &DialError::TimedOut, false, now);
        let pause = dialler.seeds[0].state;
        assert!(matches!(pause, State::Due(at) if at > now));
        dialler.set_seeds(&[addr(1), addr(3), addr(3)], Vec::new(), now);
        assert_eq!(dialler.seeds.len(), 2);
        assert!(dialler.seeds[0].state == pause && dialler.next_due() == Some(now));
        let many: Vec<_> = (1..=1_000).map(addr).collect();
        dialler.set_seeds(&many, Vec::new(), now);
        assert_eq!(dialler.seeds.len(), MAX_SEEDS);
        dialler.stop();
        assert_eq!(dialler.next_due(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_seed_reports_its_last_failure_until_it_is_reached() {
        let now = Instant::now();
        let mut dialler = new(&[addr(1)], now);
        let steps = [
            (DialError::TimedOut, Some(DialError::TimedOut)),
            (DialError::AlreadyLinked, Some(DialError::TimedOut)),
            (DialError::Myself, None),
        ];
        for (why, reported) in steps {
            dialler.dial_failed(seed(1), &why, false, now);
            assert_eq!(dialler.seeds()[0].failure, reported);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_as_duplicate_counts_as_reached_only_if_there_is_a_link() {
        let now = Instant::now();
        for linked in [true, false] {
            let mut dialler = new(&[addr(1)], now);
            dialler.dial_failed(seed(1), &DialError::AlreadyLinked, linked, now);
            assert_eq!(is_due(&dialler), !linked);
            let member = Target { node: Some(NodeId([7; 32])), addr: addr(9) };
            let ended = dialler.dial_failed(member, &DialError::AlreadyLinked, linked, now);
            assert_eq!(ended, if linked { member.node } else { None });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_seed_that_left_or_fell_silent_is_dialled_again_whichever_end_closed_the_link() {
        let now = Instant::now();
        for (why, dials_again) in [
            (Down::ClosedByPeer(Some(Close::Leaving)), true),
            (Down::ClosedHere(Close::Leaving), true),
            (Down::ClosedHere(Close::Silent), true),
            (Down::Lost, true),
            (Down::ClosedHere(Close::Rotated), false),
            (Down::ClosedByPeer(Some(Close::Full)), false),
        ] {
            let mut dialler = new(&[addr(1)], now);
            dialler.seeds[0].reached();
            let link = LinkId::fresh();
            dialler.seeds[0].link = Some(link);
            dialler.link_down(link, why, now);
            assert_eq!(is_due(&dialler), dials_again, "{why:?}");
        }
    }

    proptest! {
        #[test]
        fn pauses_double_up_to_the_longest_within_their_jitter(random: u64) {
            let mut backoff = DialBackoff::new(random);
            for failure in 0..40 {
                let plain = DialBackoff::FIRST.saturating_mul(1 << failure.min(16));
                let plain = plain.min(DialBackoff::LONGEST);
                let pause = backoff.next_pause();
                prop_assert!(pause >= plain.mul_f64(0.75) && pause <= plain.mul_f64(1.25));
            }
            backoff.reset();
            prop_assert!(backoff.next_pause() <= DialBackoff::FIRST.mul_f64(1.25));
        }
    }
}
