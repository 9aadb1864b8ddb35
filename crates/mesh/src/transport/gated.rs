//! Binds the transport of a node, whose [`Gate`] is in place before the first peer can dial.

use tokio::sync::mpsc;

use super::{BindError, Event, Settings, Transport, memory::Memory, quic::Quic, tcp::Tcp};
use crate::admission::{AdmissionError, Credentials, Trust};
use crate::builder::TransportKind;
use crate::legacy::Gate;

impl Transport {
    pub(crate) fn behind(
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
        let trust = Trust::behind(gate, &settings)?;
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
