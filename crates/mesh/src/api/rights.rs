//! The rights of members (ADR 0094).

use knhk_mesh_core::admission::Rights;
use knhk_mesh_core::identity::NodeId;

use super::Mesh;
use crate::error::Stopped;

/// # Rights
///
/// A member may do everything, unless its pass or certificate has a list of [`Rights`]. Its own
/// node refuses whatever else it tries, and so do all others. Reading needs no right.
impl Mesh {
    /// The rights of this node.
    #[must_use]
    pub fn rights(&self) -> Rights {
        self.inner.trust.rights()
    }

    /// The rights of a member; `None` if this node has not seen its pass or certificate yet.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn rights_of(&self, node: NodeId) -> Result<Option<Rights>, Stopped> {
        self.query(move |view| view.node.rights_of(&node)).await
    }

    /// Makes the node send what its rights forbid, for drills. The others still refuse it.
    #[doc(hidden)]
    pub async fn ignore_own_rights(&self) -> Result<(), Stopped> {
        self.inner.trust.ignore_own_rights();
        self.handle().ignore_own_rights().await.ok_or(Stopped)
    }
}
