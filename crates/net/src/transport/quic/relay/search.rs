//! Finds a relay for a member that does not answer, and dials it through that one:
//!
//! ```text
//!   head start of the direct dial ─► seek, to 16 links at a time ─► found ─► dial ─► link
//!                                                          no link: the next relay ◄─┘
//! ```
//!
//! A search reports no failure. The direct dial reports its own at the usual time, so a dead member
//! is detected no later. Relays that have failed for a member are tried last.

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

/// How often a search checks its answers and the old link.
const STEP: Duration = Duration::from_millis(50);
/// The timeout of a search.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between rounds of queries, and how many hops each round asks.
const ROUND: Duration = Duration::from_secs(1);
const HOPS_PER_ROUND: usize = 16;
/// The time for a handshake through one relay, plus four round trips, before the next is tried.
const DIAL_TIMEOUT: Duration = Duration::from_millis(600);
/// How long the other relays have to answer before one that has failed is tried.
const FAILED_RELAY_DELAY: Duration = Duration::from_millis(300);
/// The pause after a search without a result. It is doubled three times.
const PAUSE: Duration = Duration::from_millis(500);
/// The maximum number of concurrent searches.
const MAX_ACTIVE: usize = 16;
/// The maximum number of members whose search state is kept, and for how long.
const MAX_SOUGHT: usize = 1_024;
const STATE_TTL: Duration = Duration::from_secs(600);
/// The maximum number of failed relays that are remembered for a member.
const MAX_FAILED: usize = 16;

/// The search state for one member.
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
    /// The relays that reach the member. Only hops can answer, so their number bounds this.
    found: BTreeSet<NodeId>,
}

/// Why a member is sought.
#[derive(Clone, Copy)]
pub(in super::super) enum Cause {
    /// It is being dialled directly, with this head start.
    Dial(Duration),
    /// Its link is silent.
    Silence,
    /// This relay drops so much that any other one is worth a try.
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
        let new = Sought {
            named: Default::default(),
            failed: Default::default(),
            search: None,
            failures: 0,
            not_before: now,
        };
        Some(self.sought.entry(node).or_insert(new))
    }

    /// Ends all back-offs, because a new hop may reach the members that were not found.
    pub(super) fn end_pauses(&mut self) {
        let now = Instant::now();
        self.sought.retain(|_, sought| now < sought.not_before + STATE_TTL);
        for sought in self.sought.values_mut() {
            sought.not_before = sought.not_before.min(now);
        }
    }
}

impl Relays {
    /// Sets the relays that are asked first for `node`.
    pub fn set_named(&self, node: NodeId, named: Vec<NodeId>) {
        if let Some(sought) = self.state.lock().sought(node) {
            sought.named = named;
        }
    }

    /// Ends the search for `node`, because it has answered a direct dial or cannot have a link.
    pub(in super::super) fn end_search(&self, node: &NodeId) {
        let mut state = self.state.lock();
        let Some(sought) = state.sought.get_mut(node) else { return };
        sought.search = None;
        sought.failures = 0;
        if sought.failed.is_empty() {
            state.sought.remove(node);
        }
    }

    /// Notes that `relay` has failed to carry a link with `node`.
    pub(super) fn has_failed(&self, relay: NodeId, node: NodeId) {
        if let Some(Sought { failed, .. }) = self.state.lock().sought(node) {
            failed.retain(|other| *other != relay);
            failed.drain(..failed.len().saturating_sub(MAX_FAILED - 1));
            failed.push(relay);
        }
    }

    pub(super) fn found(&self, relay: NodeId, node: &NodeId) {
        if let Some(Sought { search: Some(search), .. }) = self.state.lock().sought.get_mut(node) {
            search.found.insert(relay);
        }
    }

    /// Returns the number of a new search, unless one is under way or has just failed.
    fn begin_search(&self, node: NodeId) -> Option<u64> {
        let mut state = self.state.lock();
        if !state.settings.uses_relays || state.hops.is_empty() {
            return None;
        }
        state.searches += 1;
        let number = state.searches;
        let sought = state.sought(node)?;
        if sought.search.is_some() || sought.not_before > Instant::now() {
            return None;
        }
        sought.search = Some(Search { number, is_active: false, found: BTreeSet::new() });
        Some(number)
    }
}

/// Begins to look for a relay to `node`.
pub(in super::super) fn begin(shared: &Arc<Shared>, node: NodeId, cause: Cause) {
    let Some(number) = shared.relays.begin_search(node) else { return };
    let old = shared.local.links.get(&node).map(|link| (link.acknowledged(), link));
    let seeker = Seeker { node, number, cause, old, asked: BTreeSet::new(), tried: Vec::new() };
    tokio::spawn(shared.local.background.watch("relay search", seeker.run(Arc::downgrade(shared))));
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
    /// Holds the transport only between sleeps, so that its socket closes when it stops.
    async fn run(mut self, shared: Weak<Shared>) {
        if let Cause::Dial(head_start) = self.cause {
            sleep(head_start).await;
        }
        let began = Instant::now();
        let mut next_round = began;
        let mut next_dial = began;
        loop {
            let Some(shared) = shared.upgrade() else { return };
            let now = Instant::now();
            let is_needed = self.is_needed(&shared);
            if !self.goes_on(
                &shared.relays,
                is_needed,
                now >= (began + SEARCH_TIMEOUT).max(next_dial),
            ) {
                return;
            }
            // A named relay may just have got its link.
            self.ask(&shared.relays, now >= next_round);
            if now >= next_round {
                next_round = now + ROUND;
            }
            if now >= next_dial {
                self.tried.last().inspect(|relay| shared.relays.has_failed(**relay, self.node));
                if let Some(hop) = self.choose(&shared.relays, now >= began + FAILED_RELAY_DELAY) {
                    next_dial = now + DIAL_TIMEOUT + 4 * hop.rtt().min(DIAL_TIMEOUT);
                    self.dial(&shared, &hop);
                }
            }
            drop(shared);
            sleep(STEP).await;
        }
    }

    /// Whether there is no link yet, or only the old one, which has not recovered.
    fn is_needed(&self, shared: &Shared) -> bool {
        let Some(link) = shared.local.links.get(&self.node) else { return true };
        self.old.as_ref().is_some_and(|(acknowledged, old)| {
            old.id() == link.id()
                && (matches!(self.cause, Cause::Loss(_)) || link.acknowledged() == *acknowledged)
        })
    }

    /// Whether to continue. Ends the search if it is not needed, has timed out, or exceeds
    /// [`MAX_ACTIVE`].
    fn goes_on(&self, relays: &Relays, is_needed: bool, is_over: bool) -> bool {
        let mut state = relays.state.lock();
        let searches = state.sought.values().filter_map(|sought| sought.search.as_ref());
        let others =
            searches.filter(|other| other.is_active && other.number != self.number).count();
        let Some(sought) = state.sought.get_mut(&self.node) else { return false };
        let Some(search) = sought.search.as_mut().filter(|own| own.number == self.number) else {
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

    /// Queries the member's named relays that were not asked yet; in a round, other hops too.
    fn ask(&mut self, relays: &Relays, is_round: bool) {
        let state = relays.state.lock();
        let named = state.sought.get(&self.node).map_or(&[][..], |sought| &sought.named);
        let has_failed = state.sought.get(&self.node).is_some_and(|sought| sought.failures > 0);
        let is_new = |hop: &Hop| named.contains(&hop.node) && !self.asked.contains(&hop.node);
        let hops = state.hops.values().filter(|hop| is_round || is_new(hop));
        let mut hops: Vec<_> = hops.filter(|hop| hop.node != self.node).cloned().collect();
        // Prefer members that this node could dial, since others can probably reach them too. Ties
        // are shuffled for each search. After a failed search there is no such preference, so that
        // every hop is asked eventually.
        hops.sort_by_cached_key(|hop| {
            let is_asked = self.asked.contains(&hop.node);
            let order = knhk_mesh_core::rng::mix(self.number << 8 | u64::from(hop.node.0[0]));
            let penalty = (!has_failed).then(|| (hop.is_punched, !hop.is_dialled()));
            (!named.contains(&hop.node), is_asked, penalty, order)
        });
        drop(state);
        for hop in hops.iter().take(HOPS_PER_ROUND) {
            self.asked.insert(hop.node);
            hop.send(Datagram::Seek(self.node));
        }
    }

    /// The nearest relay that has not failed, or else the one that failed longest ago.
    fn choose(&self, relays: &Relays, takes_failed: bool) -> Option<Arc<Hop>> {
        let state = relays.state.lock();
        let Sought { search, failed, .. } = state.sought.get(&self.node)?;
        let is_lossy = |relay: &NodeId| matches!(self.cause, Cause::Loss(lossy) if lossy == *relay);
        let found = search.as_ref()?.found.iter();
        let found = found.filter(|relay| !self.tried.contains(relay) && !is_lossy(relay));
        let found = found.filter_map(|relay| {
            let failure = failed.iter().position(|other| other == relay);
            Some((failure, Arc::clone(state.hops.get(relay)?)))
        });
        let found: Vec<_> =
            found.filter(|(failure, _)| takes_failed || failure.is_none()).collect();
        drop(state);
        found.into_iter().min_by_key(|(failure, hop)| (*failure, hop.rtt())).map(|(_, hop)| hop)
    }

    fn dial(&mut self, shared: &Arc<Shared>, hop: &Hop) {
        self.tried.push(hop.node);
        let Some(mapped) = shared.relays.route(hop, self.node, false) else { return };
        let target = Target { node: Some(self.node), addr: mapped.addr() };
        let silent = match self.cause {
            Cause::Loss(_) => None,
            _ => self.old.as_ref().map(|(acknowledged, link)| (link.id(), *acknowledged)),
        };
        tokio::spawn(shared.watch_link(handshake::dial_unless_heard(
            shared.clone(),
            target,
            silent,
        )));
    }
}
