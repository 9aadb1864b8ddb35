//! Opens the UDP socket and the quinn endpoint, and sets the flow control limits.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use knhk_mesh_core::identity::{Keypair, Signer};
use quinn::crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig};
use quinn::{
    AckFrequencyConfig, AsyncUdpSocket, ClientConfig, Connection, Endpoint, EndpointConfig,
    IdleTimeout, MtuDiscoveryConfig, Runtime, ServerConfig, TimeSource, TokioRuntime,
    TransportConfig, ValidationTokenConfig, VarInt,
};
use quinn_proto::{HashedConnectionIdGenerator, NoneTokenLog, NoneTokenStore};
use ring::digest::{SHA256, digest};
use ring::hmac;
use rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::quic::Suite;
use socket2::{Domain, Protocol, Socket, Type};

use super::super::tls::Tls;
use super::super::{BindError, Profile, Settings};
use super::SOCKET_BUFFER_BYTES;
use super::carrier::Carriers;
use super::closable::ClosableSocket;
use super::faults::Network;
use super::paused_clock::PausedClockRuntime;
use crate::clock::WallClock;
use crate::dropped::Dropped;

/// The domain separator for the signature from which the reset key is derived.
const RESET_DOMAIN: &[u8] = b"knhk-mesh 1 quic stateless reset";
const MAX_INCOMING: usize = 1_024;
/// The buffer limits for a connection that is not accepted yet, and for all of them.
const INCOMING_BYTES: u64 = 8 << 10;
const INCOMING_BYTES_TOTAL: u64 = 1 << 20;
/// The receive window before a peer is admitted: enough for a hello.
const HELLO_WINDOW: VarInt = VarInt::from_u32(4 << 10);

/// A bound endpoint and its client configuration.
pub(super) struct Opened {
    pub(super) endpoint: Endpoint,
    pub(super) socket: Arc<ClosableSocket>,
    pub(super) carriers: Arc<Carriers>,
    /// Always makes a full handshake.
    pub(super) client: ClientConfig,
    /// The transport settings of `client`.
    pub(super) transport: Arc<TransportConfig>,
}

/// The clock by which Retry tokens expire. It is the node's own, because with the system's clock a
/// slow run in virtual time would refuse tokens that are only one round trip old.
struct TokenClock(WallClock);

impl TimeSource for TokenClock {
    fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.0.now().0)
    }
}

pub(super) fn open(settings: &Settings, tls: &Tls) -> Result<Opened, BindError> {
    let initial = initial_suite()?;
    let transport = Arc::new(transport_config(settings));
    let mut accepting = transport_config(settings);
    // Allow only the hello until the handshake has ended. The dialler remembers this limit for its
    // next 0-RTT data.
    accepting.max_concurrent_uni_streams(VarInt::from_u32(1)).receive_window(HELLO_WINDOW);

    let crypto = QuicServerConfig::with_initial(tls.server.clone(), initial).map_err(no_suite)?;
    let mut server = ServerConfig::with_crypto(Arc::new(crypto));
    let mut tokens = ValidationTokenConfig::default();
    // No address validation tokens: Retry is rare, and the token log would take more memory than
    // the whole endpoint.
    tokens.sent(0).log(Arc::new(NoneTokenLog));
    server
        .transport_config(Arc::new(accepting))
        .validation_token_config(tokens)
        .time_source(Arc::new(TokenClock(settings.clock.clone())))
        .max_incoming(MAX_INCOMING)
        .incoming_buffer_size(INCOMING_BYTES)
        .incoming_buffer_size_total(INCOMING_BYTES_TOTAL)
        .migration(settings.profile == Profile::Normal);

    let crypto = QuicClientConfig::with_initial(tls.client.clone(), initial).map_err(no_suite)?;
    let client = client_config(Arc::new(crypto), transport.clone());

    let failed = |source| BindError::Socket { addr: settings.bind, source };
    let carriers = Arc::<Carriers>::default();
    let socket = ClosableSocket::new(socket(settings.bind, settings).map_err(failed)?);
    let wrapped = carriers.wrap(socket.clone(), uses_gro(settings.profile)).map_err(failed)?;
    let mut config = endpoint_config(&settings.keypair);
    config.rng_seed(settings.network.as_ref().and_then(Network::quic_seed));
    let runtime: Arc<dyn Runtime> = match &settings.network {
        Some(network) if network.is_in_memory() => Arc::new(PausedClockRuntime::new()),
        _ => Arc::new(TokioRuntime),
    };
    let endpoint = Endpoint::new_with_abstract_socket(config, Some(server), wrapped, runtime);
    let endpoint = endpoint.map_err(failed)?;
    Ok(Opened { endpoint, socket, carriers, client, transport })
}

pub(super) fn client_config(
    crypto: Arc<dyn quinn::crypto::ClientConfig>,
    transport: Arc<TransportConfig>,
) -> ClientConfig {
    let mut client = ClientConfig::new(crypto);
    client.transport_config(transport).token_store(Arc::new(NoneTokenStore));
    client
}

/// Derives the keys of stateless resets from the identity (RFC 9000, 10.3). A process that restarts
/// on the same address after a crash can then reset the connections of the old process, and peers
/// dial again at once instead of waiting for the idle timeout.
fn endpoint_config(keypair: &Keypair) -> EndpointConfig {
    let secret = keypair.sign(RESET_DOMAIN);
    let mut config = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, &secret)));
    let ids = digest(&SHA256, &[RESET_DOMAIN, b" ids", &secret].concat());
    let ids = ids.as_ref().first_chunk().map_or(0, |first| u64::from_be_bytes(*first));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(ids)));
    config
}

/// The cipher suite of Initial packets, which is always AES-128 (RFC 9001, 5.2).
pub(super) fn initial_suite() -> Result<Suite, BindError> {
    let suite = TLS13_AES_128_GCM_SHA256.tls13().and_then(|suite| suite.quic_suite());
    suite.ok_or_else(|| BindError::Certificate("no suite for the first packets".into()))
}

#[expect(clippy::needless_pass_by_value, reason = "map_err passes the error by value")]
fn no_suite(error: NoInitialCipherSuite) -> BindError {
    BindError::Certificate(error.to_string())
}

/// Opens a socket on `addr`: of the network in the settings, or of the system.
fn socket(addr: SocketAddr, settings: &Settings) -> std::io::Result<Arc<dyn AsyncUdpSocket>> {
    match &settings.network {
        Some(network) => network.socket(addr, settings.profile),
        None => system_socket(addr, settings.profile),
    }
}

pub(super) fn system_socket(
    addr: SocketAddr,
    profile: Profile,
) -> std::io::Result<Arc<dyn AsyncUdpSocket>> {
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
    if profile == Profile::Normal {
        // If the system allows less, the buffer gets as much as it allows.
        socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES).or_debug("the receive buffer stays small");
        socket.set_send_buffer_size(SOCKET_BUFFER_BYTES).or_debug("the send buffer stays small");
    }
    if addr.is_ipv6() && addr.ip().is_unspecified() {
        // Ask for dual-stack, since the default depends on the system.
        socket.set_only_v6(false).or_debug("the socket has only IPv6");
    }
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    #[cfg(target_os = "linux")]
    if !uses_gro(profile) {
        use nix::sys::socket::{setsockopt, sockopt::UdpGroSegment};
        // quinn turns it on. A kernel that refuses the option has no GRO.
        let wrapped = TokioRuntime.wrap_udp_socket(socket.try_clone()?.into())?;
        setsockopt(&socket, UdpGroSegment, &false).or_debug("GRO cannot be turned off");
        return Ok(wrapped);
    }
    TokioRuntime.wrap_udp_socket(socket.into())
}

/// Whether the kernel may join received datagrams (generic receive offload). For that, quinn
/// allocates 3 MB in each endpoint.
pub(super) fn uses_gro(profile: Profile) -> bool {
    profile == Profile::Normal || cfg!(not(target_os = "linux"))
}

/// Raises the limits of a connection to those of a link, because the peer is admitted now.
pub(super) fn widen(connection: &Connection, profile: Profile) {
    connection.set_receive_window(VarInt::from_u32(Windows::of(profile).receive_kib << 10));
    connection.set_max_concurrent_uni_streams(stream_credit(profile));
}

/// How many streams a peer may open. quinn renews this credit in a packet of its own whenever an
/// eighth is used. Streams beyond [`uni_streams`] wait unread, within the receive window.
const fn stream_credit(profile: Profile) -> VarInt {
    VarInt::from_u32(match profile {
        Profile::Normal => 8 * uni_streams(profile),
        Profile::Lean => uni_streams(profile),
    })
}

/// The maximum number of streams of one peer that are read at a time.
pub(super) const fn uni_streams(profile: Profile) -> u32 {
    match profile {
        Profile::Normal => 32,
        Profile::Lean => 16,
    }
}

/// The maximum number of bytes that a peer has not acknowledged.
pub(super) const fn send_window(profile: Profile) -> usize {
    (Windows::of(profile).send_kib << 10) as usize
}

/// Buffers of one connection.
struct Windows {
    stream_kib: u32,
    receive_kib: u32,
    send_kib: u64,
    datagram_kib: usize,
}

impl Windows {
    const fn of(profile: Profile) -> Self {
        let (stream_kib, receive_kib, send_kib, datagram_kib) = match profile {
            Profile::Normal => (256, 2_048, 2_048, 64),
            Profile::Lean => (64, 256, 512, 16),
        };
        Windows { stream_kib, receive_kib, send_kib, datagram_kib }
    }
}

fn transport_config(settings: &Settings) -> TransportConfig {
    let Windows { stream_kib, receive_kib, send_kib, datagram_kib } = Windows::of(settings.profile);
    let relays = settings.profile == Profile::Normal;
    let mut config = TransportConfig::default();
    config
        .max_concurrent_uni_streams(stream_credit(settings.profile))
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(stream_kib << 10))
        .receive_window(VarInt::from_u32(receive_kib << 10))
        // Without this, quinn completes a stream that it has begun before a more urgent one.
        .send_fairness(true)
        .send_window(send_kib << 10)
        .congestion_controller_factory(Arc::new(super::congestion::Factory))
        .datagram_receive_buffer_size(Some(datagram_kib << 10))
        // Relayed packets come in bursts.
        .datagram_send_buffer_size(datagram_kib << if relays { 12 } else { 10 })
        .keep_alive_interval(settings.keep_alive)
        .max_idle_timeout(idle_timeout(settings.idle_timeout));
    // A voter gets an answer and an append before it sends again. By default, the second packet
    // would cause an ACK in a datagram of its own. At least three packets may be in flight.
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(VarInt::from_u32(2)).reordering_threshold(VarInt::from_u32(1));
    config.ack_frequency_config((settings.profile == Profile::Normal).then_some(acks));
    // With finer steps, the MTU probes take more bytes than the handshake.
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.minimum_change(100);
    config.mtu_discovery_config((settings.profile == Profile::Normal).then_some(discovery));
    config
}

/// Zero, and a time that QUIC cannot express, set no timeout.
fn idle_timeout(idle: Duration) -> Option<IdleTimeout> {
    if idle.is_zero() { None } else { IdleTimeout::try_from(idle).ok() }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::IoSliceMut;

    use quinn::udp::{RecvMeta, Transmit};

    use super::*;

    #[tokio::test]
    async fn a_lean_socket_gets_every_datagram_of_a_segmented_send_into_its_small_buffer() {
        let bind = |profile| system_socket(([127, 0, 0, 1], 0).into(), profile).unwrap();
        let (sender, lean) = (bind(Profile::Normal), bind(Profile::Lean));
        let count = sender.max_transmit_segments().min(3);
        let (destination, contents) = (lean.local_addr().unwrap(), &vec![7; 1_200 * count]);
        let segment_size = (count > 1).then_some(1_200);
        let transmit = Transmit { destination, ecn: None, contents, segment_size, src_ip: None };
        let mut poller = Arc::clone(&sender).create_io_poller();
        poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
        sender.try_send(&transmit).unwrap();
        for _ in 0..count {
            let (mut bytes, mut meta) = ([0; 1_472], [RecvMeta::default()]);
            let buffers = &mut [IoSliceMut::new(&mut bytes)];
            poll_fn(|cx| lean.poll_recv(cx, buffers, &mut meta)).await.unwrap();
            assert_eq!(meta[0].len, 1_200);
        }
    }
}
