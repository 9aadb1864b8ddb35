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
//! A link on a cheaper [`Path`] always replaces the old one. A link on a dearer path does not
//! replace a young one, which has just shown that it works.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::admission::{NEVER, NotAdmitted};
use knhk_mesh_core::identity::{NodeId, Signer};
use knhk_mesh_core::messages::{Close, Lane};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::counters::{Counters, Refusal};
use super::limits::{HalfOpen, HandshakeRefused, Handshakes};
use super::{DialError, Down, Event, HelloDigest, Link, Path, Profile, Settings, Target};
use crate::admission::Trust;
use crate::protocol::batch::BatchError;

/// Links that a full node may still dial. The node then ends another one for each. Otherwise peers
/// that take all of its links could cut it off from everybody else.
const DIAL_RESERVE: usize = 8;
/// Frames wait for busy links at most one pause for this many bytes. So the slowest peer cannot
/// throttle the tree below 400 KB a second, and a single update never waits.
const BYTES_A_PAUSE: usize = 2_048;
const PAUSE: Duration = Duration::from_millis(5);
/// A larger batch waits no longer than one of this size, because heartbeats wait behind it.
const MAX_HELD_BYTES: usize = 64 << 10;
/// A link that came up this lately may be the result of a dial on another path at the same time.
const YOUNG: Duration = Duration::from_secs(3);

pub(crate) struct TransportState {
    pub(crate) own: NodeId,
    pub(crate) settings: Settings,
    pub(crate) links: LinkTable,
    pub(crate) counters: Counters,
    pub(crate) events: mpsc::Sender<Event>,
    pub(crate) trust: Arc<Trust>,
    pub(crate) hello_digest: Arc<HelloDigest>,
    handshakes: Arc<Handshakes>,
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
            hello_digest: Arc::default(),
        }
    }

    /// Begins a handshake with a peer that dialled from `ip`.
    pub(crate) fn begin_handshake(
        &self,
        ip: IpAddr,
        proved: bool,
        now: Instant,
    ) -> Result<HalfOpen, HandshakeRefused> {
        let begun = self.handshakes.begin(ip, proved, now);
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

    /// Adds a link whose handshake does not say which other links its peer knew.
    pub(crate) fn add_link(&self, link: &Link) -> Result<Option<Link>, Close> {
        let length = self.settings.handshake_timeout;
        self.links.add(link, Handshake { length, early: false })
    }

    /// Reports a new link and closes the one that it replaces. Returns false if the owner is gone.
    pub(crate) async fn up(&self, link: &Link, replaced: Option<Link>) -> bool {
        if let Some(old) = replaced {
            old.close(Close::Duplicate);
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
        messages: Vec<Bytes>,
    ) -> bool {
        if messages.is_empty() {
            return true;
        }
        if let Some(rate) = self.settings.read_rate {
            link.read_rate().wait(messages.len(), rate).await;
        }
        if lane == Lane::Delta {
            self.wait_for_busy_links(link, messages.iter().map(Bytes::len).sum()).await;
        }
        link.traffic_counters().received(bytes, messages.len());
        self.events.send(Event::Batch { link: link.id(), lane, messages }).await.is_ok()
    }

    /// Holds back `bytes` of frames while other links cannot forward what they have. So the links
    /// fill up to the author, which slows down.
    async fn wait_for_busy_links(&self, from: &Link, bytes: usize) {
        let is_busy = |link: &Link| link.id() != from.id() && link.is_busy();
        for _ in 0..bytes.min(MAX_HELD_BYTES) / BYTES_A_PAUSE {
            if !self.links.lock().links.values().any(is_busy) {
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
            DialError::NotAdmitted | DialError::PassEnded => Refusal::NotAdmitted,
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

    /// Closes the links of peers that are not admitted any more: when their admission ends, and
    /// when something changed for all. Never returns.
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
        let links = self.links.close();
        links.iter().for_each(|link| link.outbox().drain());
        for link in &links {
            // After the deadline the remaining links are closed at once.
            let _ = timeout_at(deadline, link.outbox().flushed()).await;
            link.close(Close::Leaving);
        }
    }

    /// Closes every link at once and refuses new ones.
    pub(crate) fn close_links(&self) {
        self.links.close().iter().for_each(|link| link.close(Close::Leaving));
    }
}

/// The links of a transport, at most one for each node, and its dials.
pub(crate) struct LinkTable {
    own: NodeId,
    /// Most links, apart from [`DIAL_RESERVE`].
    max_links: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    closed: bool,
    /// Sorted, so that what is done to all links happens in the same order each time.
    links: BTreeMap<NodeId, Link>,
    /// The nodes that have answered a dial under way, and the cost of its path.
    dialled_nodes: HashSet<(NodeId, u8)>,
    /// How many dials are under way.
    dials: usize,
}

/// A dial under way. Several may be, also of one node: the packets of an old one come ever more
/// rarely, so a new one is faster when the network works again. The first that is answered counts.
pub(crate) struct Dial<'a> {
    table: &'a LinkTable,
    begun: Instant,
    node: Option<NodeId>,
    renews: bool,
    path: Path,
}

/// The handshake of a new link, which decides whether the link replaces another one.
#[derive(Clone, Copy)]
pub(crate) struct Handshake {
    /// A link that came up within this time may have been dialled at the same moment.
    pub(crate) length: Duration,
    /// Whether the peer sent its hello before it could know about its other dials.
    pub(crate) early: bool,
}

impl LinkTable {
    fn new(own: NodeId, max_links: usize) -> Self {
        LinkTable { own, max_links, state: Mutex::default() }
    }

    /// Begins a dial of `target`. If it `renews` a link, it replaces the one that there is.
    pub(crate) fn begin_dial(&self, target: Target, renews: bool) -> Result<Dial<'_>, DialError> {
        let mut state = self.lock();
        if state.closed {
            return Err(DialError::Leaving);
        }
        let most = self.most_links(true);
        if (state.links.len() >= most && !renews) || state.dials >= most {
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
        Ok(Dial { table: self, begun: Instant::now(), node: None, renews, path: Path::Direct })
    }

    /// Adds a link. Returns the link that it replaces, which the caller has to close.
    pub(crate) fn add(&self, link: &Link, handshake: Handshake) -> Result<Option<Link>, Close> {
        let node = link.node();
        let mut state = self.lock();
        if state.closed {
            return Err(Close::Leaving);
        }
        match state.links.get(&node) {
            None if state.links.len() >= self.most_links(link.dialled()) => {
                return Err(Close::Full);
            }
            None => {}
            Some(old) if link.path().cost() < old.path().cost() => {}
            Some(old) if link.path().cost() > old.path().cost() => {
                // The acceptor does not know when the dial began.
                let young = if link.dialled() { handshake.length } else { YOUNG };
                if old.age() <= young {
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
        Ok(state.links.insert(node, link.clone()))
    }

    const fn most_links(&self, dialled: bool) -> usize {
        if dialled { self.max_links + DIAL_RESERVE } else { self.max_links }
    }

    /// Whether there is room for a link that `node` dials.
    pub(crate) fn has_room(&self, node: &NodeId) -> bool {
        let state = self.lock();
        let linked = state.links.contains_key(node);
        *node != self.own && !state.closed && (linked || state.links.len() < self.max_links)
    }

    pub(crate) fn all(&self) -> Vec<Link> {
        self.lock().links.values().cloned().collect()
    }

    /// Removes a link, unless another one has replaced it.
    fn remove(&self, link: &Link) {
        let mut state = self.lock();
        if state.links.get(&link.node()).is_some_and(|held| held.id() == link.id()) {
            state.links.remove(&link.node());
        }
    }

    /// Refuses new links from now on. Returns those that are still open.
    fn close(&self) -> Vec<Link> {
        let mut state = self.lock();
        state.closed = true;
        state.links.values().cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// Sets the node that answered. If there are several dials of it, only the first answer counts.
    pub(crate) fn set_node(&mut self, node: NodeId) -> Result<(), DialError> {
        if self.node == Some(node) {
            return Ok(());
        }
        if node == self.table.own {
            return Err(DialError::Myself);
        }
        let mut state = self.table.lock();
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
        let mut state = self.table.lock();
        state.dials -= 1;
        if let Some(node) = self.node {
            state.dialled_nodes.remove(&(node, self.path.cost()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::super::link::Connection;
    use super::*;
    use tokio::time::advance;

    const SMALL: NodeId = NodeId([1; 32]);
    const LARGE: NodeId = NodeId([2; 32]);
    const LENGTH: Duration = Duration::from_secs(3);
    const WHOLE: Handshake = Handshake { length: LENGTH, early: false };
    const EARLY: Handshake = Handshake { length: LENGTH, early: true };

    struct NoConnection;

    impl Connection for NoConnection {
        fn close(&self, _why: Close) {}
    }

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn link(node: NodeId, dialled: bool) -> Link {
        Link::new(node, addr(7), dialled, NoConnection)
    }

    /// Adds a dialled and an accepted link. Returns whether the dialled one is kept.
    fn keeps_dialled(own: NodeId, peer: NodeId, dialled_first: bool) -> bool {
        let table = LinkTable::new(own, 8);
        for dialled in [dialled_first, !dialled_first] {
            let _ = table.add(&link(peer, dialled), WHOLE);
        }
        table.close()[0].dialled()
    }

    #[tokio::test]
    async fn of_two_simultaneous_links_both_ends_keep_the_one_dialled_by_the_smaller_id() {
        for dialled_first in [true, false] {
            assert!(keeps_dialled(SMALL, LARGE, dialled_first));
            assert!(!keeps_dialled(LARGE, SMALL, dialled_first));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_later_link_replaces_the_old_one() {
        let table = LinkTable::new(SMALL, 8);
        let old = link(LARGE, true);
        assert!(matches!(table.add(&old, WHOLE), Ok(None)));
        assert!(matches!(table.add(&link(LARGE, false), WHOLE), Err(Close::Duplicate)));
        advance(2 * LENGTH).await;
        let replaced = table.add(&link(LARGE, false), WHOLE).unwrap();
        assert_eq!(replaced.map(|link| link.id()), Some(old.id()));
        table.remove(&old);
        assert_eq!(table.close().len(), 1, "the end of the old link leaves the new one");
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_dials_of_one_peer_early_data_does_not_replace_the_link_of_the_other() {
        let table = LinkTable::new(SMALL, 8);
        let add = |handshake| table.add(&link(LARGE, false), handshake);
        assert!(add(EARLY).is_ok() && add(WHOLE).is_ok());
        assert!(matches!(add(EARLY), Err(Close::Duplicate)));
        advance(2 * LENGTH).await;
        assert!(add(EARLY).is_ok(), "the peer has lost the old link");
    }

    #[tokio::test(start_paused = true)]
    async fn large_frames_wait_for_a_busy_link_but_not_for_one_that_has_stopped() {
        use knhk_mesh_core::identity::{Keypair, MeshId};
        let keypair = Arc::new(Keypair::from_secret(&[1; 32]));
        let settings = Settings::new(keypair, MeshId([7; 32]), Profile::Normal);
        let trust = settings.trust(Default::default()).unwrap();
        let (events, _received) = mpsc::channel(8);
        let local = TransportState::new(settings, trust, events);
        let busy = link(LARGE, true);
        local.add_link(&busy).unwrap();
        busy.send(Lane::Delta, vec![0; 290_000].into()).unwrap();
        let waited = async |bytes: usize| {
            let began = Instant::now();
            local
                .deliver(&link(SMALL, true), bytes, Lane::Delta, vec![vec![0; bytes].into()])
                .await;
            began.elapsed().as_millis()
        };
        assert_eq!([waited(1_000).await, waited(200_000).await], [0, 160]);
        advance(Duration::from_secs(1)).await;
        assert_eq!(waited(200_000).await, 0);
    }

    #[tokio::test]
    async fn a_full_node_accepts_no_links_and_dials_a_bounded_number() {
        let table = LinkTable::new(SMALL, 2);
        let target = Target { node: None, addr: addr(8) };
        let add = |dialled| {
            let fits = |i: &u8| table.add(&link(NodeId([*i; 32]), dialled), WHOLE).is_ok();
            (10..40).filter(fits).count()
        };
        assert_eq!(add(false), 2);
        assert!(table.begin_dial(target, false).is_ok());
        assert_eq!(add(true), 2 + DIAL_RESERVE);
        assert_eq!(table.begin_dial(target, false).err(), Some(DialError::NoRoom));
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_answer_to_several_dials_counts_and_a_linked_target_is_dialled_to_renew_it() {
        let table = LinkTable::new(SMALL, 8);
        let target = Target { node: Some(LARGE), addr: addr(7) };
        let seed = Target { node: None, ..target };
        let elsewhere = Target { addr: addr(8), ..target };
        let refused = |target| table.begin_dial(target, false).err();
        let mut first = table.begin_dial(target, false).unwrap();
        let mut second = table.begin_dial(target, true).unwrap();
        assert_eq!(second.set_node(LARGE), Ok(()));
        assert_eq!(first.set_node(LARGE), Err(DialError::AlreadyDialling));
        advance(LENGTH).await;
        assert!(table.add(&link(LARGE, true), WHOLE).is_ok());
        drop(second);
        advance(LENGTH).await;
        let mut late = [first, table.begin_dial(target, true).unwrap()];
        advance(LENGTH).await;
        assert_eq!(late[0].set_node(LARGE), Err(DialError::AlreadyLinked));
        assert_eq!(late[1].set_node(LARGE), Ok(()), "the link is older than this dial");
        assert_eq!(refused(elsewhere), Some(DialError::AlreadyLinked));
        assert_eq!(refused(seed), Some(DialError::AlreadyLinked));
        table.close();
        assert_eq!(refused(target), Some(DialError::Leaving));
    }
}
