//! Who may start a group: the operator's key, or an admin (ADR 0091).

use std::sync::Arc;

use knhk_mesh_core::admission::Pass;
use knhk_mesh_core::identity::{Keypair, Signer};

use super::{Context, FoundError};
use crate::error::Stopped;
use crate::members::require_version_of_all;
use crate::protocol::GroupId;

/// What signs the id of a new group.
enum GroupSigner {
    /// The mesh has no operator.
    Nobody,
    Operator(Arc<Keypair>),
    Admin(Arc<Keypair>, Pass),
}

impl Context {
    /// Fails if [`Context::sign_group`] would.
    pub(crate) async fn check_may_found(&self, given: Option<&Keypair>) -> Result<(), FoundError> {
        self.group_signer(given).await.map(drop)
    }

    /// Signs with the `given` key, else with the operator's key of this node, else as an admin.
    pub(super) async fn sign_group(
        &self,
        group: &mut GroupId,
        given: Option<&Keypair>,
    ) -> Result<(), FoundError> {
        match self.group_signer(given).await? {
            GroupSigner::Nobody => {}
            GroupSigner::Operator(key) => group.sign(&self.node.mesh, &key),
            GroupSigner::Admin(key, pass) => group.sign_as_admin(&self.node.mesh, &key, &pass),
        }
        if self.accepts(group) { Ok(()) } else { Err(FoundError::NoOperatorKey) }
    }

    /// Whether an admin has started one of the groups.
    pub(crate) fn has_group_of_admin(&self) -> bool {
        self.groups.borrow().values().any(|announced| announced.group.is_by_admin())
    }

    async fn group_signer(&self, given: Option<&Keypair>) -> Result<GroupSigner, FoundError> {
        let Some(operator) = self.node.genesis.admission_key else {
            return Ok(GroupSigner::Nobody);
        };
        let own = self.handle.read(|view| {
            let is_admin = view.node.is_admin(&view.node.id());
            (view.trust(), is_admin, require_version_of_all(view.node, 3))
        });
        let (trust, is_admin, all_accept_admins) = own.await.ok_or(Stopped)?;
        let given = given.map(|key| Arc::new(Keypair::from_secret(&key.secret())));
        match (given.or_else(|| trust.operator.clone()), trust.admin_pass()) {
            (Some(key), _) if key.node_id() == operator => Ok(GroupSigner::Operator(key)),
            (None, Some(pass)) if is_admin => {
                all_accept_admins?;
                Ok(GroupSigner::Admin(Arc::clone(&trust.keypair), pass))
            }
            _ => Err(FoundError::NoOperatorKey),
        }
    }
}
