//! What the tasks of one transport share: settings, links, counters and the channel of the owner.
//!
//! There is at most one link with a node. If two nodes dial each other at the same moment, both
//! ends keep the link that the node with the smaller id dialled, without asking each other:
//!
//! ```text
//! dialler   begin_dial ─► TLS ─► hello ─► wait for the acceptor's hello ─► add the link
//! acceptor                TLS ─► wait for the hello ─► add the link ─► hello
//! ```
//!
//! A node sends a hello only if it wants a link: it has none, or the one that it has was silent
//! before it dialled. So if a hello arrives although there is a link, either that link came up
//! during the handshake, because both nodes dialled at once; or the peer gave the old link up, and
//! the new one replaces it.
//!
//! A link on a cheaper [`Path`] always replaces the old one. A link on a costlier path does not
//! replace a recent one, which has just shown that it works.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_base::background::Background;
use knhk_mesh_base::future::boxed;
use knhk_mesh_core::admission::{NEVER, NotAdmitted};
use knhk_mesh_core::identity::{NodeId, Signer};
use knhk_mesh_core::messages::{Close, Lane, is_call};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout_at};

use super::counters::{Counters, Refusal};
use super::exchange::{Exchange, StreamHandler};
use super::limits::{HalfOpen, HandshakeRefused, Handshakes, Relayed};
use super::{DialError, Down, Event, HelloDigest, Link, LinkId, Path, Profile, Settings, Target};
use crate::admission::Trust;
use crate::protocol::batch::{BatchError, STREAM_TAG};

/// So many requests, answers and messages of streams count as one message of the read rate, because
/// they have no signature to verify (ADR 0101).
const CALLS_PER_MESSAGE: u32 = 32;
/// Extra links that a full node may still dial; it then closes another one for each. Otherwise
/// peers that take all of its links could isolate it (an eclipse attack).
const DIAL_RESERVE: usize = 8;
/// Backpressure: incoming frames wait for busy links at most one [`PAUSE`] per this many bytes. So
/// the slowest peer cannot throttle the broadcast tree below 400 KB/s, and a single update never
/// waits.
const BYTES_PER_PAUSE: usize = 2_048;
const PAUSE: Duration = Duration::from_millis(5);
/// A larger batch waits no longer than one of this size, because heartbeats wait behind it.
const MAX_HELD_BYTES: usize = 64 << 10;
/// A link up to this age may be the result of a simultaneous dial on another path.
const RECENT: Duration = Duration::from_secs(3);
/// A direct dial that is answered sooner replaces a silent link even if that has got an ACK since.
/// The line is fast then, and the peer's end of the old link may still be backing off.
const SLOW_ANSWER: Duration = Duration::from_millis(500);
/// How long a link stays open after one on a cheaper path has replaced it.
const SWITCH_OVER_DELAY: Duration = Duration::from_secs(2);
/// Any user of the machine can cause that line of the log, and a refused node dials again.
const LOG_OTHER_USER_EVERY: Duration = Duration::from_secs(60);

pub(crate) struct TransportState {
    pub(crate) own: NodeId,
    pub(crate) settings: Settings,
    pub(crate) links: LinkTable,
    pub(crate) counters: Counters,
    pub(crate) events: mpsc::Sender<Event>,
    pub(crate) trust: Arc<Trust>,
    pub(crate) background: Background,
    pub(crate) hello_digest: Arc<HelloDigest>,
    /// Handles file transfer messages, once the owner has enabled that.
    pub(super) exchange: OnceLock<Arc<Exchange>>,
    /// The same for the messages of byte streams.
    pub(super) streams: OnceLock<StreamHandler>,
    handshakes: Arc<Handshakes>,
    other_user_logged: Mutex<Option<Instant>>,
}

impl TransportState {
    pub(crate) fn new(settings: Settings, trust: Arc<Trust>, events: mpsc::Sender<Event>) -> Self {
        let own = settings.keypair.node_id();
        TransportState {
            own,
            links: LinkTable::new(own, settings.max_links),
            handshakes: Handshakes::new(settings.handshakes),
            settings,
            counters: Counters::default(),
            events,
            trust,
            background: Background::default(),
            hello_digest: Arc::default(),
            exchange: OnceLock::new(),
            streams: OnceLock::new(),
            other_user_logged: Mutex::new(None),
        }
    }

    /// Begins a handshake with a peer that dialled from an address, or through the relay there.
    pub(crate) fn begin_handshake(
        &self,
        from: (IpAddr, Option<Relayed>),
        proved: bool,
        now: Instant,
    ) -> Result<HalfOpen, HandshakeRefused> {
        let begun = self.handshakes.begin_from(from, proved, now);
        if matches!(begun, Err(HandshakeRefused::Busy)) {
            self.counters.count(Refusal::Busy);
        }
        begun
    }

    /// Whether a node that proved its key may have a link.
    pub(crate) fn admits(&self, node: NodeId) -> Result<(), Close> {
        if node == self.own {
            self.counters.count(Refusal::Myself);
            return Err(Close::Duplicate);
        }
        self.trust.admits(&node).map(drop).map_err(|_| Close::Denied)
    }

    /// Adds a link whose handshake duration is unknown, assuming the longest.
    pub(crate) fn add_link(&self, link: &Link) -> Result<Option<Link>, Close> {
        let length = self.settings.handshake_timeout;
        self.links.add(link, Handshake { length, early: false })
    }

    /// Reports a new link and closes the one that it replaces. Returns false if the owner is gone.
    pub(crate) async fn up(&self, link: &Link, replaced: Option<Link>) -> bool {
        match replaced {
            Some(old) if old.path().cost() > link.path().cost() => {
                // Keep it for a moment: it still works, and the peer may not have switched yet.
                tokio::spawn(boxed(async move {
                    tokio::time::sleep(SWITCH_OVER_DELAY).await;
                    old.close(Close::Rotated);
                }));
            }
            Some(old) => old.close(Close::Duplicate),
            None => {}
        }
        self.events.send(Event::Up(link.clone())).await.is_ok()
    }

    /// Gives a batch of `bytes` bytes to the owner. Waits for the link's read rate and for room in
    /// the channel. Returns false if the owner is gone.
    pub(crate) async fn deliver(
        &self,
        link: &Link,
        bytes: usize,
        lane: Lane,
        mut messages: Vec<Bytes>,
    ) -> bool {
        if messages.is_empty() {
            return true;
        }
        let count = messages.len();
        if let Some(handler) = self.streams.get() {
            let of_streams = messages.extract_if(.., |it| it.first() == Some(&STREAM_TAG));
            of_streams.for_each(|message| handler(link, &message));
        }
        let of_streams = count - messages.len();
        let about_files = self.exchange.get().map_or(0, |files| files.take(link, &mut messages));
        if let Some(rate) = self.settings.read_rate {
            let calls = messages.iter().filter(|message| is_call(message)).count();
            let weight =
                (messages.len() - calls + about_files) * CALLS_PER_MESSAGE as usize + calls;
            let weight = weight + of_streams;
            link.read_rate().wait(weight, rate.saturating_mul(CALLS_PER_MESSAGE)).await;
        }
        if lane == Lane::Delta {
            self.wait_for_busy_links(link, messages.iter().map(Bytes::len).sum()).await;
        }
        link.traffic_counters().received(bytes, count);
        messages.is_empty()
            || self.events.send(Event::Batch { link: link.id(), lane, messages }).await.is_ok()
    }

    /// Delays `bytes` of incoming frames while other links are too busy to forward them. This
    /// propagates backpressure up to the author.
    async fn wait_for_busy_links(&self, from: &Link, bytes: usize) {
        let is_busy = |link: &Link| link.id() != from.id() && link.is_busy();
        for _ in 0..bytes.min(MAX_HELD_BYTES) / BYTES_PER_PAUSE {
            if !self.links.state.lock().links.values().any(is_busy) {
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Ends a link whose peer broke the protocol.
    pub(crate) fn protocol_error(&self, link: &Link, error: BatchError) {
        self.counters.count(Refusal::from(error));
        link.end(Down::Protocol(error));
    }

    /// Removes a link and reports its end. `why` counts if no reason was noted before.
    pub(crate) async fn down(&self, link: &Link, why: Down) {
        let why = link.ended().unwrap_or(why);
        link.end(why);
        self.links.remove(link);
        let _ = self.events.send(Event::Down { link: link.id(), node: link.node(), why }).await;
    }

    pub(crate) async fn dial_failed(&self, target: Target, why: DialError) {
        self.count_failure(&why);
        let _ = self.events.send(Event::DialFailed { target, why }).await;
    }

    /// Counts a failed handshake if one end refused the other.
    pub(crate) fn count_failure(&self, why: &DialError) {
        let reason = match why {
            DialError::WrongKey => Refusal::WrongKey,
            DialError::NotAdmitted | DialError::PassEnded | DialError::OtherUser => {
                Refusal::NotAdmitted
            }
            DialError::OtherMesh | DialError::OtherVersion(_) => Refusal::OtherMesh,
            DialError::Myself => Refusal::Myself,
            DialError::Full => Refusal::Full,
            DialError::Busy => Refusal::Busy,
            DialError::TimedOut => Refusal::TimedOut,
            DialError::Handshake(_) | DialError::Dates => Refusal::BadProof,
            DialError::AlreadyLinked
            | DialError::AlreadyDialling
            | DialError::NoRoom
            | DialError::Leaving
            | DialError::NotFound(_)
            | DialError::Unreachable(_) => return,
        };
        self.counters.count(reason);
    }

    /// Counts a failed handshake that a peer began. For another user it also logs the remedy, which
    /// the dialler has in its error.
    pub(crate) fn accept_failed(&self, error: &DialError) {
        self.count_failure(error);
        if *error != DialError::OtherUser {
            return;
        }

        let mut logged = self.other_user_logged.lock();
        if logged.is_none_or(|at| at.elapsed() >= LOG_OTHER_USER_EVERY) {
            *logged = Some(Instant::now());
            tracing::warn!(target: "knhk_mesh", %error, "a link was refused");
        }
    }

    /// Closes the links of peers that are no longer admitted: when their credentials expire, and
    /// after a change of denials or roots. Never returns.
    pub(crate) async fn watch_admission(
        self: Arc<Self>,
        on_change: impl Fn(),
        on_renewal: impl Fn(&Link),
    ) {
        let mut changes = self.trust.changes();
        loop {
            let changed = tokio::select! {
                biased;
                changed = changes.changed() => changed.is_ok(),
                () = tokio::time::sleep(self.admission_check_interval()) => false,
            };
            if changed {
                on_change();
            }
            let now = self.trust.now();
            for link in self.links.all() {
                if changed || link.admitted_until() <= now {
                    match link.check_admission(&self.trust) {
                        Ok(until) if until > now => link.set_admitted_until(until, now),
                        Ok(_) | Err(NotAdmitted::Expired) => link.close(Close::Expired),
                        Err(_) => link.close(Close::Denied),
                    }
                } else if link.take_renewal(now) {
                    on_renewal(&link);
                }
            }
        }
    }

    fn admission_check_interval(&self) -> Duration {
        let links = self.links.all();
        let nothing_ends =
            !links.is_empty() && links.iter().all(|link| link.admitted_until() == NEVER);
        Duration::from_millis(match self.settings.profile {
            // A manual clock jumps.
            _ if self.settings.clock.is_manual() => 50,
            _ if nothing_ends => 60_000,
            Profile::Normal => 1_000,
            Profile::Lean => 30_000,
        })
    }

    /// Sends what is queued for up to `grace`, and closes every link.
    pub(crate) async fn shutdown(&self, grace: Duration) {
        let deadline = Instant::now() + grace;
        let (relayed, others): (Vec<Link>, Vec<Link>) =
            self.links.close().into_iter().partition(|link| link.path().relay().is_some());
        if !relayed.is_empty() {
            // Relayed links first, since they need the other links to send their close.
            flush(&relayed, deadline - grace / 2).await;
            tokio::time::sleep(PAUSE.min(grace)).await;
        }
        flush(&others, deadline).await;
    }

    /// Closes every link at once and refuses new ones.
    pub(crate) fn close_links(&self) {
        self.links.close().iter().for_each(|link| link.close(Close::Leaving));
    }
}

/// Sends what is queued on `links`, and closes them.
async fn flush(links: &[Link], deadline: Instant) {
    links.iter().for_each(|link| link.outbox().drain());
    for link in links {
        // After the deadline the remaining links are closed at once.
        let _ = timeout_at(deadline, link.outbox().flushed()).await;
        link.close(Close::Leaving);
    }
}

/// The links of a transport, at most one for each node, and its dials.
pub(crate) struct LinkTable {
    own: NodeId,
    /// The maximum number of links, not counting [`DIAL_RESERVE`].
    max_links: AtomicUsize,
    state: Mutex<State>,
    /// Notified when a link is added or a dial ends.
    changed: Notify,
}

#[derive(Default)]
struct State {
    closed: bool,
    /// Ordered, so that iterating over all links is deterministic.
    links: BTreeMap<NodeId, Link>,
    /// The nodes that have answered a dial under way, and the cost of its path.
    dialled_nodes: HashSet<(NodeId, u8)>,
    /// How many dials are under way.
    dials: usize,
}

/// A dial in progress. There may be several to one node: an old one retransmits ever more rarely,
/// so a new one connects sooner when the network recovers. The first to be answered wins.
pub(crate) struct Dial<'a> {
    table: &'a LinkTable,
    begun: Instant,
    node: Option<NodeId>,
    renews: bool,
    path: Path,
    /// The silent link that it is meant to replace, and its ACK count.
    pub(crate) silent: Option<(LinkId, u64)>,
}

/// The handshake of a new link, which decides whether the link replaces another one.
#[derive(Clone, Copy)]
pub(crate) struct Handshake {
    /// Its duration. A link that came up within this time may have been dialled simultaneously.
    pub(crate) length: Duration,
    /// Whether the peer's hello was 0-RTT data, sent before it could know about its other dials.
    pub(crate) early: bool,
}

impl LinkTable {
    fn new(own: NodeId, max_links: usize) -> Self {
        let max_links = AtomicUsize::new(max_links);
        LinkTable { own, max_links, state: Mutex::default(), changed: Notify::new() }
    }

    pub(crate) fn set_max_links(&self, max_links: usize) {
        self.max_links.store(max_links, Ordering::Relaxed);
    }

    /// Begins a dial of `target`. If it `renews` a link, it replaces the one that there is.
    pub(crate) fn begin_dial(&self, target: Target, renews: bool) -> Result<Dial<'_>, DialError> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(DialError::Leaving);
        }
        let limit = self.link_limit(true);
        if (state.links.len() >= limit && !renews) || state.dials >= limit {
            return Err(DialError::NoRoom);
        }
        let is_linked = match target.node {
            Some(node) => state.links.contains_key(&node),
            None => state.links.values().any(|link| link.dialled() && link.addr() == target.addr),
        };
        if is_linked && !renews {
            return Err(DialError::AlreadyLinked);
        }
        state.dials += 1;
        drop(state);
        Ok(Dial {
            table: self,
            begun: Instant::now(),
            node: None,
            renews,
            path: Path::Direct,
            silent: None,
        })
    }

    /// Adds a link. Returns the link that it replaces, which the caller has to close.
    pub(crate) fn add(&self, link: &Link, handshake: Handshake) -> Result<Option<Link>, Close> {
        let node = link.node();
        let mut state = self.state.lock();
        if state.closed {
            return Err(Close::Leaving);
        }
        match state.links.get(&node) {
            None if state.links.len() >= self.link_limit(link.dialled()) => {
                return Err(Close::Full);
            }
            None => {}
            Some(old) if link.path().cost() < old.path().cost() => {}
            Some(old) if link.path().cost() > old.path().cost() => {
                // The acceptor does not know when the dial began.
                let recent = if link.dialled() { handshake.length } else { RECENT };
                if old.age() <= recent {
                    return Err(Close::Duplicate);
                }
            }
            Some(old) if old.age() <= handshake.length => {
                let by_smaller = link.dialled() == (self.own < node);
                let both_dialled = old.dialled() != link.dialled();
                let replaces = if both_dialled { by_smaller } else { !handshake.early };
                if !replaces {
                    return Err(Close::Duplicate);
                }
            }
            Some(_) => {}
        }
        let replaced = state.links.insert(node, link.clone());
        drop(state);
        self.changed.notify_waiters();
        Ok(replaced)
    }

    /// Waits until `check` returns a value. It is called again whenever a link is added or a dial
    /// ends.
    pub(crate) async fn wait_for<T>(&self, mut check: impl FnMut() -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(value) = check() {
                return value;
            }
            changed.await;
        }
    }

    fn link_limit(&self, dialled: bool) -> usize {
        self.max_links.load(Ordering::Relaxed) + if dialled { DIAL_RESERVE } else { 0 }
    }

    /// Whether an inbound link from `node` would be accepted.
    pub(crate) fn would_accept(&self, node: &NodeId) -> bool {
        let state = self.state.lock();
        let linked = state.links.contains_key(node);
        *node != self.own && !state.closed && (linked || state.links.len() < self.link_limit(false))
    }

    pub(crate) fn get(&self, node: &NodeId) -> Option<Link> {
        self.state.lock().links.get(node).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Link> {
        self.state.lock().links.values().cloned().collect()
    }

    /// Removes a link, unless another one has replaced it.
    fn remove(&self, link: &Link) {
        let mut state = self.state.lock();
        if state.links.get(&link.node()).is_some_and(|held| held.id() == link.id()) {
            state.links.remove(&link.node());
        }
    }

    /// Refuses new links from now on. Returns those that are still open.
    fn close(&self) -> Vec<Link> {
        let mut state = self.state.lock();
        state.closed = true;
        state.links.values().cloned().collect()
    }
}

impl Dial<'_> {
    /// How long ago the dial began.
    pub(crate) fn age(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Sets the path of the dial, if it is not direct.
    pub(crate) const fn set_path(&mut self, path: Path) {
        self.path = path;
    }

    /// Like [`Dial::set_node`], but waits while another dial of that node is exchanging hellos.
    /// That one may fail, and a denied node gets its denial on only one of its connections.
    pub(crate) async fn take_turn(&mut self, node: NodeId) -> Result<(), DialError> {
        let table = self.table;
        let attempt = || match self.set_node(node) {
            Err(DialError::AlreadyDialling) => None,
            result => Some(result),
        };
        table.wait_for(attempt).await
    }

    /// Sets the node that answered. If there are several dials of it, only the first answer counts.
    pub(crate) fn set_node(&mut self, node: NodeId) -> Result<(), DialError> {
        if self.node == Some(node) {
            return Ok(());
        }
        if node == self.table.own {
            return Err(DialError::Myself);
        }
        if let Some((id, acknowledged)) = self.silent
            && let Some(link) = self.table.get(&node)
            && link.path().cost() <= self.path.cost()
            && (link.id() != id || link.acknowledged() != acknowledged)
            && (self.path != Path::Direct || self.age() >= SLOW_ANSWER)
        {
            return Err(DialError::AlreadyLinked);
        }
        let mut state = self.table.state.lock();
        let age = self.age();
        let cost = self.path.cost();
        let stays = |link: &Link| link.path().cost() <= cost && (!self.renews || link.age() <= age);
        if state.links.get(&node).is_some_and(stays) {
            return Err(DialError::AlreadyLinked);
        }
        if !state.dialled_nodes.insert((node, cost)) {
            return Err(DialError::AlreadyDialling);
        }
        self.node = Some(node);
        Ok(())
    }
}

impl Drop for Dial<'_> {
    fn drop(&mut self) {
        let mut state = self.table.state.lock();
        state.dials -= 1;
        if let Some(node) = self.node {
            state.dialled_nodes.remove(&(node, self.path.cost()));
            drop(state);
            self.table.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests;
