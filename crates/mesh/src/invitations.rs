//! Lists and ends the invitations of this node, for itself or for a peer.

use knhk_mesh_core::identity::{MeshId, NodeId};

use crate::admission::{AdmissionError, OpenInvitation, is_signed_by_operator};
use crate::error::Stopped;
use crate::node_task::NodeHandle;

const DOMAIN: &[u8] = b"knhk-mesh end invitations v1\0";

/// What the operator's key signs, so that `asker` may end the invitations of others.
pub(crate) fn statement(mesh: &MeshId, asker: &NodeId) -> Vec<u8> {
    [DOMAIN, &mesh.0, &asker.0].concat()
}

/// The open invitations, or `None` if `asker` has limited rights.
pub(crate) async fn list(
    handle: &NodeHandle,
    asker: NodeId,
    used_by: Option<NodeId>,
) -> Result<Option<Vec<OpenInvitation>>, Stopped> {
    let listed = handle.read_now(move |view| {
        let may_list = view.node.rights_of(&asker).is_some_and(|rights| rights.is_all());
        may_list.then(|| view.trust().open_invitations(used_by.as_ref()))
    });
    listed.await.ok_or(Stopped)
}

/// Whether `asker` is this node or an admin, or has the operator's `signature`.
pub(crate) async fn may_end(
    handle: &NodeHandle,
    asker: NodeId,
    signature: Vec<u8>,
) -> Result<bool, Stopped> {
    let checked = handle.read_now(move |view| {
        let (node, settings) = (view.node, view.node.settings());
        let is_operator =
            || is_signed_by_operator(settings, &statement(&settings.mesh, &asker), &signature);
        asker == node.id() || node.is_admin(&asker) || is_operator()
    });
    checked.await.ok_or(Stopped)
}

/// Ends the invitation `id` or all, except standing ones. Returns them when that is on disk.
pub(crate) async fn end(
    handle: &NodeHandle,
    id: Option<[u8; 32]>,
) -> Result<Vec<OpenInvitation>, AdmissionError> {
    let trust = handle.trust().await.ok_or(AdmissionError::Stopped)?;
    let mut ended = trust.open_invitations(None);
    ended.retain(|open| !open.is_standing && id.is_none_or(|id| id == open.id));
    ended.iter().for_each(|open| trust.state.lock().invitations.end(&open.id));
    trust.save_invitations().await.map(|()| ended)
}
