//! Selects a transport, and binds it with admission control in place.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use knhk_mesh_core::identity::NodeId;
use tokio::sync::mpsc;

use super::memory::{Memory, MemoryHub};
use super::quic::Quic;
use super::quic::faults::Network;
use super::tcp::Tcp;
use super::{BindError, Event, Settings, TcpSettings, TcpStatus, Transport};
use crate::admission::legacy::Gate;
use crate::admission::{AdmissionError, Credentials, Trust, TrustSettings};

/// The transport of the links.
#[derive(Clone, Default)]
pub enum TransportKind {
    /// QUIC with TLS 1.3 over UDP.
    #[default]
    Quic,
    /// Unencrypted TCP, for development on one host.
    Tcp,
    /// Channels inside this process, for tests. Nodes with clones of one hub reach each other.
    Memory(MemoryHub),
    /// QUIC over a network with faults, for tests of the whole stack.
    #[doc(hidden)]
    QuicOver(Network),
}

impl TransportKind {
    /// Tells apart the networks inside this process, each of which has addresses of its own.
    /// `None` is the machine's network.
    #[doc(hidden)]
    #[must_use]
    pub fn network_id(&self) -> Option<usize> {
        match self {
            TransportKind::Quic | TransportKind::Tcp => None,
            TransportKind::Memory(hub) => Some(hub.id()),
            TransportKind::QuicOver(network) => network.id(),
        }
    }
}

impl fmt::Debug for TransportKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TransportKind::Quic => "Quic",
            TransportKind::Tcp => "Tcp",
            TransportKind::Memory(_) => "Memory",
            TransportKind::QuicOver(_) => "QuicOver",
        })
    }
}

impl Settings {
    /// Builds the admission state for these settings. Blocks on the disk.
    pub(super) fn trust(&self, gate: Gate) -> Result<Arc<Trust>, AdmissionError> {
        let Settings { keypair, mesh, admission_key, operator, credentials, clock, folder, .. } =
            self.clone();
        let user = self.user.clone();
        let settings = TrustSettings {
            keypair,
            mesh,
            admission_key,
            operator,
            credentials,
            user,
            clock,
            folder,
        };
        Trust::open(settings, gate)
    }
}

/// The fallback from UDP to WebSockets. Only the QUIC transport has it.
impl Transport {
    /// Begins to accept and dial over TCP.
    #[doc(hidden)]
    pub fn open_tcp(&self, settings: &TcpSettings) {
        if let Transport::Quic(quic) = self {
            quic.open_tcp(settings);
        }
    }

    #[doc(hidden)]
    pub fn tcp_status(&self) -> TcpStatus {
        if let Transport::Quic(quic) = self { quic.tcp_status() } else { TcpStatus::default() }
    }

    /// Replaces the link with `node` if it answers over UDP.
    #[doc(hidden)]
    pub fn try_udp(&self, node: NodeId, addresses: &[SocketAddr]) {
        if let Transport::Quic(quic) = self {
            quic.try_udp(node, addresses);
        }
    }
}

impl Transport {
    /// Binds a transport of this `kind`, whose peers also have to pass `gate`.
    #[doc(hidden)]
    pub fn bind_with_gate(
        gate: Gate,
        kind: TransportKind,
        settings: Settings,
        events: mpsc::Sender<Event>,
    ) -> Result<Self, BindError> {
        let has_tls = matches!(kind, TransportKind::Quic | TransportKind::QuicOver(_));
        if !has_tls && (gate.uses_tokens() || !matches!(settings.credentials, Credentials::None)) {
            return Err(AdmissionError::NeedsQuic.into());
        }
        settings.check(settings.bind, matches!(kind, TransportKind::Tcp))?;
        let trust = settings.trust(gate)?;
        Ok(match kind {
            TransportKind::Quic | TransportKind::QuicOver(_) => {
                Transport::Quic(Quic::bind_with(trust, settings, events)?)
            }
            TransportKind::Tcp => Transport::Tcp(Tcp::bind_with(trust, settings, events)?),
            TransportKind::Memory(hub) => {
                Transport::Memory(Memory::bind_with(trust, settings, events, hub)?)
            }
        })
    }
}
