//! Binds the proof of a user's key to a QUIC connection, with a secret that TLS exports. The two
//! ends have the same one on any path, and somebody who ends TLS between them has two others.

use knhk_mesh_core::identity::NodeId;
use quinn::Connection;

use super::carrier::is_mapped;
use super::close::refuse_other_user;
use super::version::is_unversioned;
use crate::admission::{Role, UserProof};
use crate::transport::DialError;
use crate::transport::state::TransportState;
use crate::transport::user_check::{self, Peer, Socket};

const LABEL: &[u8] = b"EXPORTER-knhk-mesh-user";

/// `None` before the end of the handshake.
fn binding(connection: &Connection) -> Option<[u8; 32]> {
    let mut secret = [0; 32];
    connection.export_keying_material(&mut secret, LABEL, b"").ok()?;
    Some(secret)
}

/// The proof of this end, which has `role`. A node of protocol version 7 could not read one.
pub(super) fn proof(
    local: &TransportState,
    connection: &Connection,
    role: Role,
) -> Option<UserProof> {
    let user = local.trust.user.as_ref()?;
    if is_unversioned(connection) {
        return None;
    }
    Some(user.key.prove(role, &binding(connection)?))
}

/// Checks the user of the peer `node`, which has `role`. A refusal closes the connection.
pub(super) async fn check(
    local: &TransportState,
    connection: &Connection,
    node: NodeId,
    role: Role,
    proof: Option<UserProof>,
) -> Result<(), DialError> {
    if local.trust.user.is_none() {
        return Ok(());
    }

    let binding = binding(connection).ok_or(DialError::NotAdmitted)?;
    let addr = connection.remote_address();
    let is_old_and_direct = is_unversioned(connection) && !is_mapped(addr);
    let old_socket = is_old_and_direct.then_some(Socket::Udp(addr));

    let peer = Peer { node, role, proof, binding: &binding, old_socket };
    user_check::check(local, peer).await.inspect_err(|_| refuse_other_user(connection))
}
