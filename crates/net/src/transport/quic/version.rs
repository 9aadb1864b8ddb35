//! Refuses the peers of releases before the last one (ADR 0054).
//!
//! The hello has no room for a protocol version, so the ALPN name carries it. The last release
//! shares its name with all earlier ones, and only the peer's member record tells them apart. That
//! record cannot decide alone: after all nodes were upgraded together, each has the old records of
//! the others.

use knhk_mesh_core::identity::NodeId;
use quinn::Connection;
use quinn::crypto::rustls::HandshakeData;
use tokio::sync::oneshot;

use crate::transport::state::TransportState;
use crate::transport::tls::UNVERSIONED;
use crate::transport::{DialError, Event};

/// The ALPN name on which the two ends have agreed.
pub(super) fn alpn_name(connection: &Connection) -> Option<Vec<u8>> {
    connection.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol
}

/// Whether the ALPN name leaves open which protocol version the peer reads.
pub(super) fn is_unversioned(connection: &Connection) -> bool {
    alpn_name(connection).is_some_and(|name| name.starts_with(UNVERSIONED.as_bytes()))
}

/// Fails if `node` is known to be too old. Call it before the hello is sent: an old node shows the
/// reason of a failed handshake to its user, but not that of a closed link.
pub(super) async fn check(
    local: &TransportState,
    connection: &Connection,
    node: NodeId,
) -> Result<(), DialError> {
    if !is_unversioned(connection) {
        return Ok(());
    }

    let (reply, outdated) = oneshot::channel();
    // If the node has stopped, there is no reply.
    let _ = local.events.send(Event::Unversioned { node, reply }).await;
    match outdated.await {
        Ok(Some(version)) => Err(DialError::OtherVersion(version)),
        Ok(None) | Err(_) => Ok(()),
    }
}
