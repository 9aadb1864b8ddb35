//! Finds a relay for a member that does not answer, and dials it through that one:
//!
//! ```text
//!   head start of the direct dial ─► seek, to 16 links at a time ─► found ─► dial ─► link
//!                                                          no link: the next relay ◄─┘
//! ```
//!
//! A search reports no failure. That of the direct dial comes when it always does, so a member that
//! is dead is noticed no later. Relays that have failed for a member are tried last.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use knhk_mesh_core::backoff::Backoff;
use knhk_mesh_core::identity::NodeId;
use tokio::time::{Instant, sleep};

use super::super::{Shared, handshake};
use super::hop::Hop;
use super::wire::Datagram;
use super::{Relays, State};
use crate::transport::{Link, Target};

/// How often a search looks at the answers.
const STEP: Duration = Duration::from_millis(50);
/// How long a search lasts.
const LENGTH: Duration = Duration::from_secs(3);
/// The time between two rounds of questions, and how many links each one asks.
const ROUND: Duration = Duration::from_secs(1);
const ASKED: usize = 16;
/// How long a relay has for the handshake, besides four round trips, until the next one is tried.
const PATIENCE: Duration = Duration::from_millis(600);
/// How long the other relays have to answer before one is tried that has failed.
const PREFERENCE: Duration = Duration::from_millis(300);
/// The pause after a search without a result. It is doubled three times.
const PAUSE: Duration = Duration::from_millis(500);
/// Most searches that ask or dial at a time.
const MAX_ACTIVE: usize = 16;
/// Most members about which something is remembered, and for how long.
const MAX_SOUGHT: usize = 1_024;
const REMEMBERED: Duration = Duration::from_secs(600);
/// Most failed relays that are remembered for a member.
const MAX_FAILED: usize = 16;

/// What is known about the way to one member.
pub(super) struct Sought {
    /// The relays in its member record.
    named: Vec<NodeId>,
    /// The relays that have failed, the latest last.
    failed: Vec<NodeId>,
    search: Option<Search>,
    failures: u32,
    not_before: Instant,
}

struct Search {
    number: u64,
    is_active: bool,
    /// The relays that reach the member. Only hops get here, so their number is the limit.
    found: BTreeSet<NodeId>,
}

/// Why a member is sought.
#[derive(Clone, Copy)]
pub(in super::super) enum Cause {
    /// It is being dialled. That dial has this much time alone.
    Dial(Duration),
    /// Its link is silent.
    Silence,
    /// Its relay loses so much that any other one is worth a try.
    Loss(NodeId),
}

impl State {
    fn sought(&mut self, node: NodeId) -> Option<&mut Sought> {
        let now = Instant::now();
        if self.sought.len() >= MAX_SOUGHT && !self.sought.contains_key(&node) {
            let idle = self.sought.iter().filter(|(_, sought)| sought.search.is_none());
            let (&oldest, _) = idle.min_by_key(|(_, sought)| sought.not_before)?;
            self.sought.remove(&oldest);
        }
        let (named, failed) = Default::default();
        let new = Sought { named, failed, search: None, failures: 0, not_before: now };
        Some(self.sought.entry(node).or_insert(new))
    }

    /// A new hop may reach those that were sought in vain.
    pub(super) fn end_pauses(&mut self) {
        let now = Instant::now();
        self.sought.retain(|_, sought| now < sought.not_before + REMEMBERED);
        for sought in self.sought.values_mut() {
            sought.not_before = sought.not_before.min(now);
        }
    }
}

impl Relays {
    /// Sets the relays that are asked first for `node`.
    pub fn set_named(&self, node: NodeId, named: Vec<NodeId>) {
        if let Some(sought) = self.lock().sought(node) {
            sought.named = named;
        }
    }

    /// Ends the search for `node`, because it has answered a direct dial or cannot have a link.
    pub(in super::super) fn end_search(&self, node: &NodeId) {
        let mut state = self.lock();
        let Some(sought) = state.sought.get_mut(node) else { return };
        (sought.search, sought.failures) = (None, 0);
        if sought.failed.is_empty() {
            state.sought.remove(node);
        }
    }

    /// Notes that `relay` has failed to carry a link with `node`.
    pub(super) fn has_failed(&self, relay: NodeId, node: NodeId) {
        if let Some(Sought { failed, .. }) = self.lock().sought(node) {
            failed.retain(|other| *other != relay);
            failed.drain(..failed.len().saturating_sub(MAX_FAILED - 1));
            failed.push(relay);
        }
    }

    pub(super) fn found(&self, relay: NodeId, node: &NodeId) {
        if let Some(Sought { search: Some(search), .. }) = self.lock().sought.get_mut(node) {
            search.found.insert(relay);
        }
    }

    /// Returns the number of a new search, unless one is under way or has just failed.
    fn begin_search(&self, node: NodeId) -> Option<u64> {
        let mut state = self.lock();
        (state.settings.uses_relays && !state.hops.is_empty()).then_some(())?;
        state.searches += 1;
        let number = state.searches;
        let sought = state.sought(node)?;
        (sought.search.is_none() && sought.not_before <= Instant::now()).then_some(())?;
        sought.search = Some(Search { number, is_active: false, found: BTreeSet::new() });
        Some(number)
    }
}

/// Begins to look for a relay to `node`.
pub(in super::super) fn begin(shared: &Arc<Shared>, node: NodeId, cause: Cause) {
    let Some(number) = shared.relays.begin_search(node) else { return };
    let old = shared.local.links.get(&node).map(|link| (link.acknowledged(), link));
    let seeker = Seeker { node, number, cause, old, asked: BTreeSet::new(), tried: Vec::new() };
    tokio::spawn(seeker.run(Arc::downgrade(shared)));
}

struct Seeker {
    node: NodeId,
    number: u64,
    cause: Cause,
    /// The link that is to be replaced, and how often its peer had acknowledged packets.
    old: Option<(u64, Link)>,
    asked: BTreeSet<NodeId>,
    tried: Vec<NodeId>,
}

impl Seeker {
    /// The transport is held only between the pauses, so that its socket closes when it stops.
    async fn run(mut self, shared: Weak<Shared>) -> Option<()> {
        if let Cause::Dial(head_start) = self.cause {
            sleep(head_start).await;
        }
        let began = Instant::now();
        let (mut next_round, mut next_dial) = (began, began);
        loop {
            let (shared, now) = (shared.upgrade()?, Instant::now());
            let is_needed = self.is_needed(&shared);
            if !self.goes_on(&shared.relays, is_needed, now >= (began + LENGTH).max(next_dial)) {
                return Some(());
            }
            // A named relay may just have got its link.
            self.ask(&shared.relays, now >= next_round);
            if now >= next_round {
                next_round = now + ROUND;
            }
            if now >= next_dial {
                self.tried.last().inspect(|relay| shared.relays.has_failed(**relay, self.node));
                if let Some(hop) = self.choose(&shared.relays, now >= began + PREFERENCE) {
                    next_dial = now + PATIENCE + 4 * hop.rtt().min(PATIENCE);
                    self.dial(&shared, &hop);
                }
            }
            drop(shared);
            sleep(STEP).await;
        }
    }

    /// Whether there is no link yet, or only the old one, which is as bad as it was.
    fn is_needed(&self, shared: &Shared) -> bool {
        let Some(link) = shared.local.links.get(&self.node) else { return true };
        self.old.as_ref().is_some_and(|(acknowledged, old)| {
            old.id() == link.id()
                && (matches!(self.cause, Cause::Loss(_)) || link.acknowledged() == *acknowledged)
        })
    }

    /// Ends the search if it is not needed, is over, or has no room.
    fn goes_on(&self, relays: &Relays, is_needed: bool, is_over: bool) -> bool {
        let mut state = relays.lock();
        let searches = state.sought.values().filter_map(|sought| sought.search.as_ref());
        let others = searches.filter(|it| it.is_active && it.number != self.number).count();
        let Some(sought) = state.sought.get_mut(&self.node) else { return false };
        let Some(search) = sought.search.as_mut().filter(|it| it.number == self.number) else {
            return false;
        };
        if is_needed && !is_over && others < MAX_ACTIVE {
            search.is_active = true;
            return true;
        }
        sought.search = None;
        sought.not_before = Instant::now();
        if !is_needed {
            sought.failures = 0;
        } else if is_over {
            sought.failures = sought.failures.saturating_add(1);
            sought.not_before += Backoff::new(PAUSE, 8 * PAUSE).delay_after(sought.failures);
        }
        false
    }

    /// Asks the named relays that were not asked yet, and in a round others, too.
    fn ask(&mut self, relays: &Relays, is_round: bool) {
        let state = relays.lock();
        let named = state.sought.get(&self.node).map_or(&[][..], |sought| &sought.named);
        let has_failed = state.sought.get(&self.node).is_some_and(|sought| sought.failures > 0);
        let is_new = |hop: &Hop| named.contains(&hop.node) && !self.asked.contains(&hop.node);
        let hops = state.hops.values().filter(|hop| is_round || is_new(hop));
        let mut hops = Vec::from_iter(hops.filter(|hop| hop.node != self.node).cloned());
        // Members that this node could dial are likely to be reached by others, too. Among equal
        // ones, each search has an order of its own. After a search in vain, all are equal, so that
        // each is asked in the end.
        hops.sort_by_cached_key(|hop| {
            let is_asked = self.asked.contains(&hop.node);
            let order = knhk_mesh_core::rng::mix(self.number << 8 | u64::from(hop.node.0[0]));
            let doubts = (!has_failed).then(|| (hop.is_punched, !hop.is_dialled()));
            (!named.contains(&hop.node), is_asked, doubts, order)
        });
        drop(state);
        for hop in hops.iter().take(ASKED) {
            self.asked.insert(hop.node);
            hop.send(Datagram::Seek(self.node));
        }
    }

    /// The nearest relay that has not failed, or else the one that failed longest ago.
    fn choose(&self, relays: &Relays, takes_failed: bool) -> Option<Arc<Hop>> {
        let state = relays.lock();
        let Sought { search, failed, .. } = state.sought.get(&self.node)?;
        let is_lossy = |relay: &NodeId| matches!(self.cause, Cause::Loss(it) if it == *relay);
        let found = search.as_ref()?.found.iter();
        let found = found.filter(|relay| !self.tried.contains(relay) && !is_lossy(relay));
        let found = found.filter_map(|relay| {
            let failure = failed.iter().position(|other| other == relay);
            Some((failure, Arc::clone(state.hops.get(relay)?)))
        });
        let found = Vec::from_iter(found.filter(|(failure, _)| takes_failed || failure.is_none()));
        drop(state);
        found.into_iter().min_by_key(|(failure, hop)| (*failure, hop.rtt())).map(|(_, hop)| hop)
    }

    fn dial(&mut self, shared: &Arc<Shared>, hop: &Hop) {
        self.tried.push(hop.node);
        let Some(mapped) = shared.relays.route(hop, self.node, false) else { return };
        let target = Target { node: Some(self.node), addr: mapped.addr() };
        let silent = self.old.as_ref().filter(|_| !matches!(self.cause, Cause::Loss(_)));
        let silent = silent.map(|(acknowledged, link)| (link.id(), *acknowledged));
        tokio::spawn(handshake::dial_unless_heard(shared.clone(), target, silent));
    }
}
