//! Links between nodes: authenticated and bounded, with five priority lanes for messages. There are
//! three transports behind one type: QUIC for production, unencrypted TCP for development on one
//! host, and memory for tests.
//!
//! ```text
//!   dial(Target) ──► handshake: keys, mesh id, admission ──► one link a node ──► Event::Up(Link)
//!   accept ────────►        (failed: counted, DialFailed)
//!   Link::send ──► queues of the link ──► writer: batches ──► wire
//!   wire ──► reader: batches ──► Event::Batch ──► bounded channel of the owner
//! ```
//!
//! The owner of a transport never waits: `dial` and `send` return at once, and results arrive as
//! [`Event`]s. If the owner falls behind, the transport stops reading. Flow control then stalls the
//! peers, their queues fill, and their owners get [`SendError::Full`].

mod counters;
mod dial_causes;
pub mod exchange;
mod kind;
mod limits;
mod link;
pub mod memory;
mod path;
pub mod quic;
mod state;
pub mod tcp;
mod tls;
mod user_check;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_base::background::Background;
use knhk_mesh_core::identity::{Keypair, MeshId, NodeId};
use knhk_mesh_core::messages::{Close, Lane};
use tokio::sync::{mpsc, oneshot};

use crate::admission::{AdmissionError, Credentials, Trust, UserAdmission};
use crate::clock::WallClock;
use crate::error::Stopped;
use state::TransportState;

pub use crate::protocol::batch;
pub use counters::{Counters, Datagrams, Refusal, Traffic};
pub use dial_causes::NoAnswerCause;
pub use kind::TransportKind;
pub use limits::HandshakeLimits;
pub use link::{Link, LinkId, SendError};
pub use path::{MIN_RELAY_BUDGET, Path, RELAY_BUDGET, RelaySettings, Relaying};
pub use quic::HelloDigest;
pub use quic::websocket::proxy::{NotAProxy, Proxy};
pub use quic::websocket::{Names, TcpSettings, TcpStatus};

/// The recommended capacity of a transport's event channel. It is small, so that senders notice
/// soon if the owner falls behind.
pub const EVENT_CAPACITY: usize = 32;

/// The default age at which a TLS key is renewed.
pub const ROTATE_EVERY: Duration = Duration::from_secs(24 * 3_600);

/// How much memory an idle connection may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Profile {
    /// One node in a process: large windows, MTU discovery, keep-alive.
    #[default]
    Normal,
    /// Many nodes in one process: small windows, few streams, no keep-alive.
    Lean,
}

/// The settings of a transport.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The identity of the node. It signs certificates and hellos, and never leaves this process.
    pub keypair: Arc<Keypair>,
    /// The mesh. Peers of other meshes are refused.
    pub mesh: MeshId,
    /// How this node proves that it is admitted, and what it asks of others.
    pub credentials: Credentials,
    /// The user's key, for QUIC or TCP without credentials. `None` shows none and asks for none.
    #[doc(hidden)]
    pub user: Option<UserAdmission>,
    /// The id of the operator's key, which signs passes and denials.
    pub admission_key: Option<NodeId>,
    /// The operator's key, at the node that founded the mesh.
    pub operator: Option<Arc<Keypair>>,
    /// Folder in which the membership and invitations are stored; `None` keeps them in memory.
    pub folder: Option<PathBuf>,
    /// The clock by which certificates and passes expire.
    pub clock: WallClock,
    /// Whether the hello to a known peer is sent as 0-RTT data. Has no effect with
    /// [`Profile::Lean`].
    pub zero_rtt: bool,
    /// Address to listen on and to dial from. Port 0 takes a free one.
    pub bind: SocketAddr,
    /// Whether batches above 1,200 bytes are compressed with zstd if that makes them smaller.
    pub compression: bool,
    /// Age at which the TLS key is renewed, +-10 %. It is valid for twice as long.
    pub rotate_every: Duration,
    /// Whether TLS is restricted to AES-256-GCM.
    pub aes_256_only: bool,
    /// Messages a second that are read from one peer, with a burst of one second. Further ones wait
    /// unread. 32 requests or answers count as one. `None` sets no limit.
    pub read_rate: Option<u32>,
    /// Carries QUIC's datagrams instead of the system's sockets, for tests of whole nodes.
    #[doc(hidden)]
    pub network: Option<quic::faults::Network>,
    /// Whether open admission and unencrypted TCP are allowed beyond loopback.
    pub insecure: bool,
    /// The maximum number of links, accepted ones included.
    pub max_links: usize,
    /// How much memory an idle connection may use.
    pub profile: Profile,
    /// The timeout of a handshake, dialled or accepted (3 s). With QUIC, a dial that has been
    /// answered waits as long again for the peer's hello.
    pub handshake_timeout: Duration,
    /// Limits of handshakes that peers begin.
    pub handshakes: HandshakeLimits,
    /// How long a connection is idle before it is probed; `None` sends no probes (15 s, lean:
    /// none).
    pub keep_alive: Option<Duration>,
    /// How long a peer may be silent before its link ends; zero sets no limit (30 s, lean: 60 s).
    pub idle_timeout: Duration,
}

impl Settings {
    /// The defaults of `profile`: a free port on loopback, open admission, 64 links.
    #[must_use]
    pub fn new(keypair: Arc<Keypair>, mesh: MeshId, profile: Profile) -> Self {
        let lean = profile == Profile::Lean;
        Settings {
            keypair,
            mesh,
            credentials: Credentials::None,
            user: None,
            admission_key: None,
            operator: None,
            folder: None,
            clock: WallClock::system(),
            zero_rtt: !lean,
            bind: SocketAddr::from(([127, 0, 0, 1], 0)),
            compression: true,
            rotate_every: ROTATE_EVERY,
            aes_256_only: false,
            read_rate: None,
            network: None,
            insecure: false,
            max_links: 64,
            profile,
            // Many nodes on one machine share its CPU, so a slow handshake has not failed.
            handshake_timeout: Duration::from_secs(if lean { 15 } else { 3 }),
            handshakes: match profile {
                Profile::Normal => HandshakeLimits::default(),
                Profile::Lean => HandshakeLimits::of_a_swarm(),
            },
            keep_alive: (!lean).then_some(Duration::from_secs(15)),
            idle_timeout: Duration::from_secs(if lean { 60 } else { 30 }),
        }
    }

    /// Checks whether a node with these settings may listen on `addr`.
    fn check(&self, addr: SocketAddr, clear: bool) -> Result<(), BindError> {
        let open = matches!(self.credentials, Credentials::None);
        if !open && clear {
            return Err(AdmissionError::NeedsQuic.into());
        }
        check_exposure(addr, open, clear, self.insecure)
    }
}

/// Checks that a node which admits everybody (`open`) or does not encrypt (`clear`) listens only on
/// loopback, unless it is `insecure`.
pub fn check_exposure(
    bind: SocketAddr,
    open: bool,
    clear: bool,
    insecure: bool,
) -> Result<(), BindError> {
    if bind.ip().is_loopback() || insecure {
        Ok(())
    } else if open {
        Err(BindError::OpenBeyondLoopback(bind))
    } else if clear {
        Err(BindError::PlaintextBeyondLoopback(bind))
    } else {
        Ok(())
    }
}

/// A node to dial.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Target {
    /// The expected key; `None` for a seed whose key is not known yet.
    pub node: Option<NodeId>,
    /// The address.
    pub addr: SocketAddr,
}

/// An event of a transport. Those of one link arrive in this order: `Up`, any number of `Batch`,
/// `Down`. The batches of one link may arrive in another order than they were sent. If a link
/// replaces another one of the same node, its `Up` may come before the `Down` of the old one.
#[derive(Debug)]
pub enum Event {
    /// A link is usable.
    Up(Link),
    /// Messages arrived together.
    Batch {
        /// The link.
        link: LinkId,
        /// The lane of all messages.
        lane: Lane,
        /// The messages, at least one. They are slices of one buffer.
        messages: Vec<Bytes>,
    },
    /// A link ended. No further event concerns it.
    Down {
        /// The link.
        link: LinkId,
        /// Its peer.
        node: NodeId,
        /// The reason.
        why: Down,
    },
    /// A dial did not lead to a link.
    DialFailed {
        /// The target of the dial.
        target: Target,
        /// The reason.
        why: DialError,
    },
    /// A node that speaks another version of the protocol dialled this one.
    OtherVersion {
        /// The node.
        node: NodeId,
        /// Its address.
        addr: SocketAddr,
        /// Its version.
        version: u8,
    },
    /// A handshake does not show whether `node` is of the last release or of an earlier one.
    Unversioned {
        /// The peer.
        node: NodeId,
        /// Takes the protocol version in its member record, if that is too old for a link.
        reply: oneshot::Sender<Option<u8>>,
    },
    /// A handshake has not shown that `node` has this user's key.
    OtherUser {
        /// The peer.
        node: NodeId,
        /// Whether this node has dialled it, or it is an old node that this user runs.
        is_expected: bool,
        /// Takes whether the owner has admitted it, because the mesh is being upgraded.
        reply: oneshot::Sender<bool>,
    },
    /// A node that wants to join asks for the addresses of a member.
    Find {
        /// The member.
        member: NodeId,
        /// Takes its addresses, none if it is not known.
        reply: oneshot::Sender<Vec<SocketAddr>>,
    },
}

/// Why a link ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Down {
    /// This node closed it.
    #[error("closed here: {0:?}")]
    ClosedHere(Close),
    /// The peer closed it; `None` stands for an unknown code.
    #[error("closed by the peer: {0:?}")]
    ClosedByPeer(Option<Close>),
    /// The peer broke the protocol. This node closed the link with [`Close::Protocol`].
    #[error("the peer broke the protocol: {0}")]
    Protocol(batch::BatchError),
    /// The peer was silent for the idle timeout.
    #[error("idle timeout")]
    Silent,
    /// The peer read nothing for 10 s.
    #[error("the peer reads nothing")]
    Stalled,
    /// The connection broke.
    #[error("the connection broke")]
    Lost,
}

impl Down {
    /// The close code that is sent to the peer.
    fn code(self) -> Close {
        match self {
            Down::ClosedHere(code) => code,
            Down::Protocol(_) => Close::Protocol,
            Down::ClosedByPeer(_) | Down::Silent | Down::Stalled | Down::Lost => Close::Leaving,
        }
    }
}

/// Why a dial failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DialError {
    /// There is a link with that node already, or the peer dialled at the same moment.
    #[error("already linked")]
    AlreadyLinked,
    /// The same target is being dialled already.
    #[error("already dialling")]
    AlreadyDialling,
    /// The target is this node.
    #[error("this node itself")]
    Myself,
    /// The target has another key than expected.
    #[error("another key answered")]
    WrongKey,
    /// One end does not admit the other.
    #[error("not admitted")]
    NotAdmitted,
    /// The target belongs to another mesh.
    #[error("another mesh")]
    OtherMesh,
    /// The nodes speak different versions of the protocol.
    #[error("{}", other_version(*.0))]
    OtherVersion(u8),
    /// All links of this node are in use.
    #[error("no capacity for another link here")]
    NoRoom,
    /// All links of the target are in use.
    #[error("no capacity for another link there")]
    Full,
    /// The target refuses handshakes at the moment.
    #[error("the target is busy")]
    Busy,
    /// The target did not answer in time.
    #[error("no answer in time")]
    TimedOut,
    /// The target or this node is shutting down.
    #[error("leaving")]
    Leaving,
    /// The handshake failed for another reason.
    #[error("handshake failed: {0}")]
    Handshake(String),
    /// The name of a seed was not found.
    #[error("{prefix}: {0}", prefix = dial_causes::NAME_NOT_FOUND)]
    NotFound(String),
    /// The address cannot be dialled from here.
    #[error("address cannot be reached: {0}")]
    Unreachable(String),
    /// One end refused the other's certificates as expired or not valid yet.
    #[error(
        "the clocks of the two machines are more than an hour apart, or a certificate has expired"
    )]
    Dates,
    /// The pass of the target has expired.
    #[error("its pass has expired")]
    PassEnded,
    /// One end admits only the nodes of its own user, and the other has not shown that user's key.
    #[error("the two nodes have not shown the same user's key. {OTHER_USER_REMEDY}")]
    OtherUser,
}

/// What to do about [`DialError::OtherUser`].
#[doc(hidden)]
pub const OTHER_USER_REMEDY: &str = "Run both as one user with one home folder, and upgrade a \
    node of 0.1.6. Nodes of different users need an invitation (`knhk-mesh up`, `invite` and \
    `join`), or `mesh.admission: open` on both (in Rust, `open_admission`)";

/// Says which of two nodes to upgrade, if the other one speaks `theirs`.
fn other_version(theirs: u8) -> String {
    let ours = knhk_mesh_core::PROTOCOL_VERSION;
    let older = if theirs < ours { "there" } else { "on this machine" };
    format!(
        "it speaks version {theirs} of the protocol and this node {ours}: upgrade knhk-mesh {older}"
    )
}

impl DialError {
    /// Whether one of the two nodes is at its link limit, so the target itself is healthy.
    #[doc(hidden)]
    pub const fn is_at_capacity(&self) -> bool {
        matches!(self, DialError::NoRoom | DialError::Full)
    }
}

impl From<Close> for DialError {
    /// Converts the reason with which the target closed the connection.
    fn from(why: Close) -> Self {
        match why {
            Close::Duplicate | Close::Rotated => DialError::AlreadyLinked,
            Close::Full => DialError::Full,
            Close::Denied | Close::Expired => DialError::NotAdmitted,
            Close::Leaving | Close::Silent => DialError::Leaving,
            // Only an older version closes without naming its own.
            Close::Version => DialError::OtherVersion(0),
            Close::Protocol => DialError::Handshake("the peer reported a protocol error".into()),
        }
    }
}

/// Why a transport could not be bound.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// The address is in use, not local or not allowed.
    #[error("cannot listen on {addr}: {source}")]
    Socket {
        /// The address.
        addr: SocketAddr,
        /// The system's error.
        source: io::Error,
    },
    /// Everybody would be admitted from everywhere.
    #[error(
        "only members may write beyond this machine, and this node is not a member of a mesh: \
         found one (`knhk-mesh up`), join one (`knhk-mesh join INVITATION`), or listen on \
         127.0.0.1 instead of {0}. If everybody may write, set `network.insecure: true`"
    )]
    OpenBeyondLoopback(SocketAddr),
    /// Plaintext would leave the host.
    #[error("tcp sends in clear, and {0} is not loopback: use quic, or set insecure")]
    PlaintextBeyondLoopback(SocketAddr),
    /// The certificates could not be created.
    #[error("cannot create the certificates: {0}")]
    Certificate(String),
    /// This node lacks something that admission needs.
    #[error(transparent)]
    Admission(#[from] AdmissionError),
    /// The node stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// A bound transport. It accepts and dials until [`Transport::shutdown`] or until it is dropped.
pub enum Transport {
    /// QUIC with TLS 1.3 over one UDP socket.
    Quic(quic::Quic),
    /// Unencrypted TCP, for development on one host.
    Tcp(tcp::Tcp),
    /// Channels inside this process.
    Memory(memory::Memory),
}

impl Transport {
    /// Binds QUIC. Must be called inside a tokio runtime, on which it then runs.
    ///
    /// # Errors
    /// [`BindError`]; nothing was started.
    pub fn quic(settings: Settings, events: mpsc::Sender<Event>) -> Result<Self, BindError> {
        settings.check(settings.bind, false)?;
        quic::Quic::bind(settings, events).map(Transport::Quic)
    }

    /// Binds TCP, which authenticates but does not encrypt. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// [`BindError`]; nothing was started.
    pub fn tcp(settings: Settings, events: mpsc::Sender<Event>) -> Result<Self, BindError> {
        settings.check(settings.bind, true)?;
        tcp::Tcp::bind(settings, events).map(Transport::Tcp)
    }

    /// Binds an address of `hub`. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// [`BindError`]; nothing was started.
    pub fn memory(
        settings: Settings,
        events: mpsc::Sender<Event>,
        hub: memory::MemoryHub,
    ) -> Result<Self, BindError> {
        if !matches!(settings.credentials, Credentials::None) {
            return Err(AdmissionError::NeedsQuic.into());
        }
        settings.check(settings.bind, false)?;
        memory::Memory::bind(settings, events, hub).map(Transport::Memory)
    }

    /// The address on which it listens.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        match self {
            Transport::Quic(quic) => quic.local_addr(),
            Transport::Tcp(tcp) => tcp.local_addr(),
            Transport::Memory(memory) => memory.local_addr(),
        }
    }

    /// Dials `target`. Returns at once; [`Event::Up`] or [`Event::DialFailed`] follows.
    pub fn dial(&self, target: Target) {
        match self {
            Transport::Quic(quic) => quic.dial(target),
            Transport::Tcp(tcp) => tcp.dial(target),
            Transport::Memory(memory) => memory.dial(target),
        }
    }

    /// Dials a member at all of its addresses. The first one that answers becomes the link, and
    /// [`Event::DialFailed`] follows for each of the others.
    #[doc(hidden)]
    pub fn dial_member(&self, node: NodeId, addresses: &[SocketAddr]) {
        if let Transport::Quic(quic) = self {
            quic.seek_relay(node, addresses, false);
        }
        let node = Some(node);
        match (self, addresses) {
            (Transport::Quic(quic), [_, _, ..]) => quic.dial_all(node, addresses, false),
            _ => addresses.iter().for_each(|&addr| self.dial(Target { node, addr })),
        }
    }

    /// Dials a member that is linked or being dialled, because nothing is heard from it. If it
    /// answers, the new link replaces the old one, unless that was only slow; a failure is not
    /// reported. Only QUIC supports this.
    #[doc(hidden)]
    pub fn dial_again(&self, node: NodeId, addresses: &[SocketAddr]) {
        if let Transport::Quic(quic) = self {
            quic.seek_relay(node, addresses, true);
            quic.dial_all(Some(node), addresses, true);
        }
    }

    /// The relays of this node. Only QUIC has any, and not with [`Profile::Lean`].
    #[doc(hidden)]
    pub fn relays(&self) -> Option<&Arc<quic::relay::Relays>> {
        match self {
            Transport::Quic(quic) => quic.relays(),
            Transport::Tcp(_) | Transport::Memory(_) => None,
        }
    }

    /// Clears the TLS session caches, so that the next handshake with each peer is a full one.
    #[doc(hidden)]
    pub fn forget_sessions(&self) {
        if let Transport::Quic(quic) = self {
            quic.forget_sessions();
        }
    }

    /// The current address of the socket, which can change in a simulated network.
    #[doc(hidden)]
    pub fn current_addr(&self) -> SocketAddr {
        match self {
            Transport::Quic(quic) => quic.current_addr(),
            Transport::Tcp(_) | Transport::Memory(_) => self.local_addr(),
        }
    }

    /// A client for requesting a pass from other nodes. Only QUIC supports this.
    #[doc(hidden)]
    pub fn asker(&self) -> Option<quic::ask::Asker> {
        match self {
            Transport::Quic(quic) => Some(quic.asker()),
            Transport::Tcp(_) | Transport::Memory(_) => None,
        }
    }

    /// How often handshakes and batches were refused.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.local().counters
    }

    /// Uses a new TLS key for new connections. Existing ones are not affected. This also happens by
    /// itself every `rotate_every` +-10 %. Without TLS it has no effect.
    ///
    /// # Errors
    /// [`BindError::Certificate`]; the old key stays in use.
    pub fn rotate(&self) -> Result<(), BindError> {
        match self {
            Transport::Quic(quic) => quic.rotate(),
            Transport::Tcp(_) | Transport::Memory(_) => Ok(()),
        }
    }

    /// Reads the roots and the certificate of this node again, if it has any. Links end if their
    /// peers are not admitted any more. Blocks on the disk.
    ///
    /// # Errors
    /// [`BindError`]; the old files stay in use.
    pub fn reload_certificates(&self) -> Result<(), BindError> {
        match self {
            Transport::Quic(quic) => quic.reload(),
            Transport::Tcp(_) | Transport::Memory(_) => Ok(()),
        }
    }

    /// Replaces [`Settings::max_links`]. Links that are up stay.
    #[doc(hidden)]
    pub fn set_max_links(&self, max_links: usize) {
        self.local().links.set_max_links(max_links);
    }

    /// The digest that is sent to new peers. The owner keeps it up to date.
    #[doc(hidden)]
    pub fn hello_digest(&self) -> Arc<HelloDigest> {
        self.local().hello_digest.clone()
    }

    #[doc(hidden)]
    pub fn trust(&self) -> Arc<Trust> {
        self.local().trust.clone()
    }

    /// The failures of its tasks.
    #[doc(hidden)]
    pub fn background(&self) -> &Background {
        &self.local().background
    }

    fn local(&self) -> &TransportState {
        match self {
            Transport::Quic(quic) => quic.local(),
            Transport::Tcp(tcp) => tcp.local(),
            Transport::Memory(memory) => memory.local(),
        }
    }

    /// Stops accepting and dialling, sends what is queued for up to `grace`, and closes every link
    /// with [`Close::Leaving`]. Returns after `grace` + 0.2 s at the latest.
    pub async fn shutdown(&self, grace: Duration) {
        match self {
            Transport::Quic(quic) => quic.shutdown(grace).await,
            Transport::Tcp(tcp) => tcp.shutdown(grace).await,
            Transport::Memory(memory) => memory.shutdown(grace).await,
        }
    }
}
