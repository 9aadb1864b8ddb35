//! Fault injection below QUIC: a network that delays and drops datagrams. The nodes cannot tell
//! this from slow links, partitions and dead machines.
//!
//! ```text
//!   quinn ─ try_send ─► Switch: dropped? delayed? ─► Inbox of the address, sorted by time
//!              │                                        │
//!              └─ no faults are set ─► system's socket ─┴─ poll_recv ─► quinn
//! ```
//!
//! Tests keep all datagrams in memory ([`Network::in_memory`]). Two runs with the same seed, one
//! thread and a paused clock send the same datagrams at the same times. `knhk-mesh dev` uses the
//! system's sockets ([`Network::over_udp`]). While faults are set, datagrams between nodes of the
//! network do not pass through them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use knhk_mesh_core::rng::{Rng, mix};
use parking_lot::Mutex;
use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::time::{Instant, Sleep, sleep_until};

use super::super::Profile;
use super::endpoint::system_socket;

/// The capacity of a receiver's queue. Further datagrams are dropped, as in a kernel's buffer.
const INBOX_CAPACITY: usize = 4_096;
/// The port of the first socket in memory.
const FIRST_PORT: u16 = 1_024;

/// The delay and loss of datagrams.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Conditions {
    /// Added to the time that a datagram takes.
    pub delay: Duration,
    /// Up to this much more is added, at random for each datagram. So they overtake each other.
    pub jitter: Duration,
    /// The share of datagrams that is lost, 0-1.
    pub loss: f64,
}

/// Statistics of the datagrams sent in memory, or while faults were set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Trace {
    /// A hash over the time, addresses, size and outcome of every datagram. The content is left
    /// out, because it is encrypted with new keys in each run.
    pub hash: u64,
    /// All datagrams.
    pub datagrams: u64,
    /// Bytes in them.
    pub bytes: u64,
    /// Datagrams that were lost at random.
    pub lost: u64,
    /// Datagrams from or to dead nodes, or across a cut.
    pub cut: u64,
    /// Datagrams that overtook another one to the same address.
    pub overtaking: u64,
}

/// The one-way latency between two nodes, which may be random.
type OneWay = Box<dyn Fn(usize, usize, &mut Rng) -> Duration + Send>;

/// How long a datagram of some bytes is delayed from one node to another; `None` drops it.
type Filter = Box<dyn FnMut(usize, usize, usize) -> Option<Duration> + Send>;

/// The handle of one node. Clones share the network.
#[derive(Clone)]
pub struct Network {
    switch: Arc<Mutex<Switch>>,
    udp: bool,
    node: usize,
}

struct Switch {
    seed: u64,
    start: Instant,
    rng: Rng,
    one_way: Option<OneWay>,
    filter: Option<Filter>,
    clock_lead: Option<fn(usize) -> Duration>,
    conditions: Conditions,
    /// The addresses that the conditions apply to; all if there are none.
    exposed: BTreeSet<SocketAddr>,
    cut: Cut,
    dead: BTreeSet<SocketAddr>,
    next_port: u16,
    listeners: HashMap<SocketAddr, Listener>,
    trace: Trace,
}

/// A partition: addresses that are separated from all others.
#[derive(Default)]
struct Cut {
    side: BTreeSet<SocketAddr>,
    /// The partition is one-way: they still receive datagrams.
    mute: bool,
}

struct Listener {
    node: usize,
    inbox: Weak<Inbox>,
}

impl Network {
    /// A network in memory. It uses the clock of the current runtime.
    #[must_use]
    pub fn in_memory(seed: u64) -> Self {
        Self::new(seed, false)
    }

    /// A network over the system's UDP sockets.
    #[must_use]
    pub fn over_udp(seed: u64) -> Self {
        Self::new(seed, true)
    }

    fn new(seed: u64, udp: bool) -> Self {
        let switch = Switch {
            seed,
            start: Instant::now(),
            rng: Rng::new(seed),
            one_way: None,
            filter: None,
            clock_lead: None,
            conditions: Conditions::default(),
            exposed: BTreeSet::new(),
            cut: Cut::default(),
            dead: BTreeSet::new(),
            next_port: FIRST_PORT,
            listeners: HashMap::new(),
            trace: Trace::default(),
        };
        Network { switch: Arc::new(Mutex::new(switch)), udp, node: 0 }
    }

    /// The handle of the node with this number, which [`set_one_way`](Self::set_one_way) uses.
    #[must_use]
    pub fn of_node(&self, node: usize) -> Self {
        Network { node, ..self.clone() }
    }

    /// What its clones share, and no other network has while it exists. `None` if it binds the
    /// machine's ports.
    pub(crate) fn id(&self) -> Option<usize> {
        if self.udp { None } else { Some(Arc::as_ptr(&self.switch).addr()) }
    }

    /// Sets how long datagrams take between two nodes, by their numbers. The delay of the
    /// [`Conditions`] is added.
    pub fn set_one_way(
        &self,
        one_way: impl Fn(usize, usize, &mut Rng) -> Duration + Send + 'static,
    ) {
        self.switch.lock().one_way = Some(Box::new(one_way));
    }

    /// Drops the datagrams between two nodes, by their numbers, unless `passes` returns true.
    pub fn set_filter(&self, mut passes: impl FnMut(usize, usize) -> bool + Send + 'static) {
        self.set_shaper(Box::new(move |from, to, _| passes(from, to).then_some(Duration::ZERO)));
    }

    /// Replaces the filter by one that also gets the size, and returns a delay or `None`.
    pub fn set_shaper(&self, shaper: Filter) {
        self.switch.lock().filter = Some(shaper);
    }

    /// Lets each node have a monotonic clock of its own, which is so far ahead of a common one.
    #[doc(hidden)]
    pub fn set_clock_leads(&self, lead_of_node: fn(usize) -> Duration) {
        self.switch.lock().clock_lead = Some(lead_of_node);
    }

    /// Sets what happens to all datagrams from now on.
    pub fn set_conditions(&self, conditions: Conditions) {
        self.set_conditions_at([], conditions);
    }

    /// Sets what happens to datagrams from or to these addresses; to all if there are none.
    pub fn set_conditions_at(
        &self,
        nodes: impl IntoIterator<Item = SocketAddr>,
        conditions: Conditions,
    ) {
        let mut switch = self.switch.lock();
        switch.exposed = nodes.into_iter().collect();
        switch.conditions = conditions;
    }

    /// Separates these addresses from all others. Replaces an earlier cut. If they are `mute`, they
    /// still receive.
    pub fn cut(&self, side: impl IntoIterator<Item = SocketAddr>, mute: bool) {
        self.switch.lock().cut = Cut { side: side.into_iter().collect(), mute };
    }

    /// Drops everything from and to `addr`, as if its machine had lost power.
    pub fn kill(&self, addr: SocketAddr) {
        self.switch.lock().dead.insert(addr);
    }

    /// Gives the node at `from` the address `to`, as if its machine moved to another network. Only
    /// in memory.
    pub fn move_node(&self, from: SocketAddr, to: SocketAddr) {
        let mut switch = self.switch.lock();
        let Some(listener) = switch.listeners.remove(&from) else { return };
        if let Some(inbox) = listener.inbox.upgrade() {
            *inbox.addr.lock() = to;
        }
        switch.listeners.insert(to, listener);
    }

    /// Ends the cut, and lets killed addresses be used again.
    pub fn heal(&self) {
        let mut switch = self.switch.lock();
        switch.cut = Cut::default();
        switch.dead.clear();
    }

    /// Returns what was sent so far.
    #[must_use]
    pub fn trace(&self) -> Trace {
        self.switch.lock().trace
    }

    /// Opens a socket on `addr`. Port 0 takes a free one.
    pub(super) fn socket(
        &self,
        mut addr: SocketAddr,
        profile: Profile,
    ) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let system = if self.udp { Some(system_socket(addr, profile)?) } else { None };
        let waiting = Mutex::new(Waiting {
            datagrams: BTreeMap::new(),
            reader: None,
            timer: Box::pin(sleep_until(Instant::now())),
        });
        let mut switch = self.switch.lock();
        if let Some(system) = &system {
            addr = system.local_addr()?;
        } else if addr.port() == 0 {
            addr.set_port(switch.next_port);
            switch.next_port += 1;
        }
        let inbox = Arc::new(Inbox { waiting, addr: Mutex::new(addr) });
        let listener = Listener { node: self.node, inbox: Arc::downgrade(&inbox) };
        switch.listeners.insert(addr, listener);
        drop(switch);
        Ok(Arc::new(Socket { network: self.clone(), inbox, system }))
    }

    #[doc(hidden)]
    #[must_use]
    pub const fn is_in_memory(&self) -> bool {
        !self.udp
    }

    /// A seed for the random numbers of QUIC, in memory only.
    pub(super) fn quic_seed(&self) -> Option<[u8; 32]> {
        let mut rng = Rng::new(self.switch.lock().seed ^ mix(self.node as u64));
        let mut seed = [0; 32];
        for part in seed.as_chunks_mut().0 {
            *part = rng.next_u64().to_le_bytes();
        }
        (!self.udp).then_some(seed)
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Network(node {})", self.node)
    }
}

#[derive(Clone, Copy)]
enum Outcome {
    Arrives(Instant),
    Lost,
    Cut,
    /// The receiver is not on this network.
    Elsewhere,
}

impl Switch {
    /// Whether datagrams can be sent through the system's sockets.
    fn has_no_faults(&self) -> bool {
        self.one_way.is_none()
            && self.filter.is_none()
            && self.cut.side.is_empty()
            && self.dead.is_empty()
            && self.conditions == Conditions::default()
    }

    /// Delivers or drops a datagram. Returns false if the receiver is not on this network.
    fn send(&mut self, from: &Socket, to: SocketAddr, ecn: Option<EcnCodepoint>, b: &[u8]) -> bool {
        let now = Instant::now();
        let addr = from.addr();
        let listener = self.listeners.get(&to);
        let listener = listener.and_then(|found| Some((found.node, found.inbox.upgrade()?)));
        let outcome = self.outcome(now, from, to, listener.as_ref().map(|it| it.0), b.len());
        self.note(now, addr, to, b.len(), outcome);
        if let (Outcome::Arrives(due), Some((_, inbox))) = (outcome, listener) {
            let datagram = Datagram { from: addr, ecn, bytes: b.to_vec() };
            let overtakes = inbox.push((due, self.trace.datagrams), datagram);
            self.trace.overtaking += u64::from(overtakes);
        }
        !matches!(outcome, Outcome::Elsewhere)
    }

    fn outcome(
        &mut self,
        now: Instant,
        from: &Socket,
        to: SocketAddr,
        node: Option<usize>,
        bytes: usize,
    ) -> Outcome {
        let addr = from.addr();
        let is_cut = match [addr, to].map(|addr| self.cut.side.contains(&addr)) {
            [true, false] => true,
            [false, true] => !self.cut.mute,
            _ => false,
        };
        if is_cut || self.dead.contains(&addr) || self.dead.contains(&to) {
            return Outcome::Cut;
        }
        let Some(node) = node else { return Outcome::Elsewhere };
        let queued = match &mut self.filter {
            Some(filter) => filter(from.network.node, node, bytes),
            None => Some(Duration::ZERO),
        };
        let Some(mut way) = queued else { return Outcome::Cut };
        if let Some(one_way) = &self.one_way {
            way += one_way(from.network.node, node, &mut self.rng);
        }
        let Conditions { delay, jitter, loss } = self.conditions;
        let exposed = &self.exposed;
        if exposed.is_empty() || exposed.contains(&addr) || exposed.contains(&to) {
            if self.rng.chance(loss) {
                return Outcome::Lost;
            }
            way += delay + self.rng.part_of(jitter);
        }

        // The receiver reads the time of arrival on its own clock.
        let [sender, receiver] =
            [from.network.node, node].map(|it| self.clock_lead.map_or(Duration::ZERO, |of| of(it)));
        Outcome::Arrives(now + way + receiver - sender)
    }

    fn note(
        &mut self,
        now: Instant,
        from: SocketAddr,
        to: SocketAddr,
        bytes: usize,
        outcome: Outcome,
    ) {
        let (kind, due) = match outcome {
            Outcome::Arrives(due) => (0, due),
            Outcome::Lost => (1, now),
            Outcome::Cut => (2, now),
            Outcome::Elsewhere => (3, now),
        };
        let trace = &mut self.trace;
        trace.datagrams += 1;
        trace.bytes += bytes as u64;
        trace.lost += u64::from(kind == 1);
        trace.cut += u64::from(kind == 2);
        let nanos = |at: Instant| (at - self.start).as_nanos() as u64;
        let ports = u64::from(from.port()) << 16 | u64::from(to.port());
        for part in [nanos(now), nanos(due), ports, bytes as u64, kind] {
            trace.hash = mix(trace.hash.rotate_left(7) ^ part);
        }
    }
}

struct Datagram {
    from: SocketAddr,
    ecn: Option<EcnCodepoint>,
    bytes: Vec<u8>,
}

/// The datagrams that are on their way to one socket.
struct Inbox {
    waiting: Mutex<Waiting>,
    /// The address of the socket.
    addr: Mutex<SocketAddr>,
}

struct Waiting {
    /// Sorted by the time of arrival, then by the order of sending.
    datagrams: BTreeMap<(Instant, u64), Datagram>,
    reader: Option<Waker>,
    timer: Pin<Box<Sleep>>,
}

impl Inbox {
    /// Adds a datagram. Returns whether it overtakes another one.
    fn push(&self, key: (Instant, u64), datagram: Datagram) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.datagrams.len() >= INBOX_CAPACITY {
            return false;
        }
        let is_first = waiting.datagrams.first_key_value().is_none_or(|(first, _)| key < *first);
        let overtakes = waiting.datagrams.last_key_value().is_some_and(|(last, _)| key < *last);
        waiting.datagrams.insert(key, datagram);
        if is_first && let Some(reader) = waiting.reader.take() {
            reader.wake();
        }
        overtakes
    }
}

impl Waiting {
    /// Returns the datagrams that have arrived. If there are none, `cx` is woken when one arrives.
    fn poll_due(
        &mut self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> usize {
        let now = Instant::now();
        let mut count = 0;
        while count < bufs.len().min(meta.len())
            && let Some(first) = self.datagrams.first_entry()
            && first.key().0 <= now
        {
            let Datagram { from: addr, ecn, bytes } = first.remove();
            let len = bytes.len();
            bufs[count][..len].copy_from_slice(&bytes);
            meta[count] = RecvMeta { addr, len, stride: len, ecn, dst_ip: None };
            count += 1;
        }
        if count == 0 {
            self.reader = Some(cx.waker().clone());
            if let Some((&(due, _), _)) = self.datagrams.first_key_value() {
                self.timer.as_mut().reset(due);
                if self.timer.as_mut().poll(cx).is_ready() {
                    cx.waker().wake_by_ref();
                }
            }
        }
        count
    }
}

struct Socket {
    network: Network,
    inbox: Arc<Inbox>,
    /// `None` in memory.
    system: Option<Arc<dyn AsyncUdpSocket>>,
}

impl Socket {
    fn addr(&self) -> SocketAddr {
        *self.inbox.addr.lock()
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        match &self.system {
            Some(system) => Arc::clone(system).create_io_poller(),
            None => Box::pin(AlwaysWritable),
        }
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if let Some(system) = &self.system
            && self.network.switch.lock().has_no_faults()
        {
            return system.try_send(transmit);
        }
        let size = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        for contents in transmit.contents.chunks(size) {
            let to = transmit.destination;
            let is_inside = self.network.switch.lock().send(self, to, transmit.ecn, contents);
            if let (false, Some(system)) = (is_inside, &self.system) {
                // If the buffer is full, the datagram is lost. QUIC cannot resend a part of a
                // batch.
                let _ = system.try_send(&Transmit { contents, segment_size: None, ..*transmit });
            }
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let count = self.inbox.waiting.lock().poll_due(cx, bufs, meta);
        match &self.system {
            _ if count > 0 => Poll::Ready(Ok(count)),
            Some(system) => system.poll_recv(cx, bufs, meta),
            None => Poll::Pending,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr())
    }

    fn max_transmit_segments(&self) -> usize {
        self.system.as_ref().map_or(1, |system| system.max_transmit_segments())
    }

    fn max_receive_segments(&self) -> usize {
        self.system.as_ref().map_or(1, |system| system.max_receive_segments())
    }

    fn may_fragment(&self) -> bool {
        self.system.as_ref().is_some_and(|system| system.may_fragment())
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Socket({})", self.addr())
    }
}

/// A socket in memory is always writable.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Sends a datagram. Returns how many milliseconds it took; `None` if it was lost.
    async fn way(from: &dyn AsyncUdpSocket, to: &dyn AsyncUdpSocket) -> Option<u128> {
        let contents = b"hello".as_slice();
        let destination = to.local_addr().unwrap();
        let transmit =
            Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None };
        let deadline = Instant::now() + 20 * SECOND;
        while from.try_send(&transmit).is_err() {
            assert!(Instant::now() < deadline, "the socket is not writable");
            tokio::task::yield_now().await;
        }
        let sent = Instant::now();
        let mut buf = [0; 100];
        let arrival = std::future::poll_fn(|cx| {
            let mut meta = [RecvMeta::default()];
            to.poll_recv(cx, &mut [IoSliceMut::new(&mut buf)], &mut meta).map(|_| meta[0].addr)
        });
        let sender = timeout(SECOND, arrival).await.ok()?;
        assert_eq!((sender, &buf[..5]), (from.local_addr().unwrap(), contents));
        Some(sent.elapsed().as_millis())
    }

    fn sockets(network: &Network) -> [Arc<dyn AsyncUdpSocket>; 3] {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        [0, 1, 2].map(|i| network.of_node(i).socket(loopback, Profile::Lean).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn each_fault_affects_its_addresses_only_and_can_be_ended() {
        let network = Network::in_memory(1);
        let [a, b, c] = &sockets(&network).map(|socket| (socket.local_addr().unwrap(), socket));
        let way = async |from: &(_, Arc<_>), to: &(_, Arc<_>)| way(&*from.1, &*to.1).await;
        assert_eq!(way(a, b).await, Some(0));

        network.cut([a.0], false);
        assert_eq!([way(a, b).await, way(b, a).await, way(b, c).await], [None, None, Some(0)]);
        network.cut([a.0], true);
        assert_eq!([way(a, b).await, way(b, a).await], [None, Some(0)]);
        network.heal();
        network.kill(b.0);
        assert_eq!([way(a, b).await, way(b, a).await, way(a, c).await], [None, None, Some(0)]);
        network.heal();

        let late = Conditions { delay: Duration::from_millis(50), ..Conditions::default() };
        network.set_conditions_at([a.0], late);
        assert_eq!(
            [way(a, b).await, way(b, a).await, way(b, c).await],
            [Some(50), Some(50), Some(0)]
        );
        network.set_conditions(Conditions { loss: 1.0, ..Conditions::default() });
        assert_eq!(way(a, b).await, None);
        network.set_conditions(Conditions::default());

        network.set_one_way(|from, to, _| Duration::from_millis(100 * from as u64 + to as u64));
        assert_eq!([way(a, c).await, way(c, b).await], [Some(2), Some(201)]);
    }

    #[tokio::test]
    async fn over_udp_datagrams_are_delayed_only_if_a_delay_is_set() {
        let network = Network::over_udp(1);
        let [a, b, _] = sockets(&network);
        assert!(way(&*a, &*b).await.is_some());
        network.set_one_way(|_, _, _| Duration::from_millis(20));
        assert!(way(&*a, &*b).await.is_some_and(|took| took >= 20));
    }
}
