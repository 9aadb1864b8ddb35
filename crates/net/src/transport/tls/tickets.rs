//! The session tickets of a dialler, which outlast dials that get no answer (ADR 0138).
//!
//! rustls consumes a ticket when a dial begins, and its tickets cannot be cloned. So the first dial
//! during a partition would use up the one that is needed after it. Instead, this module keeps the
//! peer's `NewSessionTicket` message with its TLS session, which decodes it again for each dial.
//! The peer still accepts a ticket only once.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;

use knhk_mesh_core::identity::NodeId;
use parking_lot::Mutex;
use quinn::crypto::rustls::QuicClientConfig;
use quinn_proto::crypto::{
    self, ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey, Session,
};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{ConnectError, ConnectionId, Side, TransportError};
use rustls::client::{
    ClientSessionStore, Resumption, Tls12ClientSessionValue, Tls13ClientSessionValue,
};
use rustls::pki_types::{ServerName, UnixTime};
use rustls::quic::Suite;
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, NamedGroup};

/// The type of the handshake message (RFC 8446, 4).
const NEW_SESSION_TICKET: u8 = 4;
/// A node's message has about 90 bytes. A longer one than this is not kept.
const MAX_MESSAGE_BYTES: usize = 256;

/// The last successful handshake with each peer that this node has dialled.
pub(crate) struct Tickets {
    capacity: usize,
    /// The oldest one is first.
    peers: Mutex<VecDeque<(NodeId, Arc<DialCrypto>)>>,
}

impl Tickets {
    pub(super) fn new(capacity: usize) -> Self {
        Tickets { capacity, peers: Mutex::default() }
    }

    /// Later dials of `peer` use the ticket that it sends on the connection of `dial`.
    pub(crate) fn keep(&self, peer: NodeId, dial: Arc<DialCrypto>) {
        let mut peers = self.peers.lock();
        peers.retain(|(node, _)| *node != peer);
        peers.push_back((peer, dial));
        if peers.len() > self.capacity {
            peers.pop_front();
        }
    }

    /// A copy of the ticket of `peer`.
    pub(crate) fn get(&self, peer: NodeId) -> Option<Tls13ClientSessionValue> {
        let dial = self.peers.lock().iter().find(|(node, _)| *node == peer)?.1.clone();
        dial.decode_ticket()
    }

    pub(crate) fn forget(&self, peer: NodeId) {
        self.peers.lock().retain(|(node, _)| *node != peer);
    }

    pub(super) fn clear(&self) {
        self.peers.lock().clear();
    }
}

/// The TLS configuration of one dial, and then its session.
pub(crate) struct DialCrypto {
    config: Arc<QuicClientConfig>,
    slot: Arc<Slot>,
    session: Mutex<Option<SharedSession>>,
}

impl DialCrypto {
    /// `None` if `initial` is not the suite of Initial packets.
    pub(crate) fn new(
        base: &ClientConfig,
        initial: Suite,
        ticket: Option<Tls13ClientSessionValue>,
    ) -> Option<Arc<Self>> {
        let slot = Arc::new(Slot(Mutex::new(ticket)));
        let mut config = base.clone();
        config.resumption = Resumption::store(slot.clone());
        config.enable_early_data = true;
        // A ticket is dated when it is decoded, and a peer refuses early data with a wrong age.
        config.time_provider = Arc::new(FixedTime(base.time_provider.current_time()));

        let config = Arc::new(QuicClientConfig::with_initial(Arc::new(config), initial).ok()?);
        Some(Arc::new(DialCrypto { config, slot, session: Mutex::default() }))
    }

    fn decode_ticket(&self) -> Option<Tls13ClientSessionValue> {
        let session = self.session.lock().clone()?;
        let mut state = session.0.lock();
        let SessionState { tls, received } = &mut *state;

        // The connection may be open, so its session must not read a part of a message twice.
        let [NEW_SESSION_TICKET, 0, 0, length, body @ ..] = &received[..] else { return None };
        if body.len() != usize::from(*length) {
            return None;
        }

        tls.read_handshake(received).ok()?;
        self.slot.0.lock().take()
    }
}

impl crypto::ClientConfig for DialCrypto {
    fn start_session(
        self: Arc<Self>,
        version: u32,
        server_name: &str,
        params: &TransportParameters,
    ) -> Result<Box<dyn Session>, ConnectError> {
        let tls = self.config.clone().start_session(version, server_name, params)?;
        let state = SessionState { tls, received: Vec::new() };
        let session = SharedSession(Arc::new(Mutex::new(state)));
        *self.session.lock() = Some(session.clone());
        Ok(Box::new(session))
    }
}

#[derive(Debug)]
struct FixedTime(Option<UnixTime>);

impl TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        self.0
    }
}

/// Passes one ticket to rustls, or from it.
#[derive(Debug)]
struct Slot(Mutex<Option<Tls13ClientSessionValue>>);

impl ClientSessionStore for Slot {
    fn set_kx_hint(&self, _name: ServerName<'static>, _group: NamedGroup) {}

    fn kx_hint(&self, _name: &ServerName<'_>) -> Option<NamedGroup> {
        None
    }

    fn set_tls12_session(&self, _name: ServerName<'static>, _value: Tls12ClientSessionValue) {}

    fn tls12_session(&self, _name: &ServerName<'_>) -> Option<Tls12ClientSessionValue> {
        None
    }

    fn remove_tls12_session(&self, _name: &ServerName<'static>) {}

    fn insert_tls13_ticket(&self, _name: ServerName<'static>, value: Tls13ClientSessionValue) {
        *self.0.lock() = Some(value);
    }

    fn take_tls13_ticket(&self, _name: &ServerName<'static>) -> Option<Tls13ClientSessionValue> {
        self.0.lock().take()
    }
}

/// A TLS session that can outlive its connection. Only `read_handshake` does more than delegate.
#[derive(Clone)]
struct SharedSession(Arc<Mutex<SessionState>>);

struct SessionState {
    tls: Box<dyn Session>,
    /// What the peer's TLS has sent after the handshake.
    received: Vec<u8>,
}

impl Session for SharedSession {
    fn read_handshake(&mut self, buf: &[u8]) -> Result<bool, TransportError> {
        let mut state = self.0.lock();
        if !state.tls.is_handshaking() {
            let free = MAX_MESSAGE_BYTES - state.received.len();
            state.received.extend(buf.iter().take(free));
        }
        state.tls.read_handshake(buf)
    }

    fn initial_keys(&self, dst_cid: &ConnectionId, side: Side) -> Keys {
        self.0.lock().tls.initial_keys(dst_cid, side)
    }

    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.0.lock().tls.handshake_data()
    }

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.0.lock().tls.peer_identity()
    }

    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        self.0.lock().tls.early_crypto()
    }

    fn early_data_accepted(&self) -> Option<bool> {
        self.0.lock().tls.early_data_accepted()
    }

    fn is_handshaking(&self) -> bool {
        self.0.lock().tls.is_handshaking()
    }

    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        self.0.lock().tls.transport_parameters()
    }

    fn write_handshake(&mut self, buf: &mut Vec<u8>) -> Option<Keys> {
        self.0.lock().tls.write_handshake(buf)
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        self.0.lock().tls.next_1rtt_keys()
    }

    fn is_valid_retry(&self, orig_dst_cid: &ConnectionId, header: &[u8], payload: &[u8]) -> bool {
        self.0.lock().tls.is_valid_retry(orig_dst_cid, header, payload)
    }

    fn export_keying_material(
        &self,
        output: &mut [u8],
        label: &[u8],
        context: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        self.0.lock().tls.export_keying_material(output, label, context)
    }
}
