//! Admins: members that may do what otherwise needs the operator's key (ADR 0091).

use knhk_mesh_core::admission::Rights;
use knhk_mesh_core::identity::{Incarnation, NodeId};

use super::Mesh;
use super::admission::Role;
use crate::admission::{AdmissionError, Denial, Grant, Invitation, InviteError};
use crate::error::Stopped;
use crate::members::{members, require_version_of_all};

/// # Admins
///
/// An admin needs no key to appoint inviters and admins, to deny nodes, or to
/// [recover the leaders](Mesh::recover_leaders). The operator's denial of an admin revokes the
/// passes, retirements and denials that it signed.
impl Mesh {
    /// Makes an invitation for admins. It admits one, unless `grant` has a number of uses. A member
    /// that starts with it becomes an admin, and keeps its data.
    ///
    /// # Errors
    /// Fails like [`Mesh::invite`]; also if this node is no admin and lacks the operator's key, if
    /// `grant` limits the admin, or if a member does not read protocol version 3.
    pub async fn invite_admin(&self, grant: Grant) -> Result<Invitation, InviteError> {
        if grant.region.is_some() || !grant.may_lead {
            return Err(InviteError::LimitedAdmin);
        }
        let grant = Grant { uses: grant.uses.or(Some(1)), inviter: true, ..grant };
        self.invitation(grant, Role::Admin, Rights::all()).await
    }

    /// The members that are admins, which may include this node.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn admins(&self) -> Result<Vec<NodeId>, Stopped> {
        self.query(|view| {
            let all = members(view.node).into_iter().map(|(id, _)| id);
            all.filter(|id| view.node.is_admin(id)).collect()
        })
        .await
    }

    /// Signs a denial for [`Mesh::deny`] as an admin: of `node` for ever, or else of what it has
    /// written until now.
    ///
    /// # Errors
    /// Fails if this node is no admin, or if its own pass depends on `node`.
    pub async fn sign_denial(
        &self,
        node: NodeId,
        for_ever: bool,
    ) -> Result<Denial, AdmissionError> {
        let own = self.handle().read(|view| (view.trust(), view.node.is_admin(&view.node.id())));
        let (trust, is_admin) = own.await.ok_or(AdmissionError::Stopped)?;
        let pass = trust.admin_pass().filter(|_| is_admin).ok_or(AdmissionError::NotAnAdmin)?;
        if for_ever && pass.inviters().any(|inviter| inviter == node) {
            return Err(AdmissionError::OwnInviter);
        }
        let now = trust.now();
        // Incarnations follow the clock, so a later start of the node has a higher one.
        let up_to = if for_ever { Denial::FOR_EVER } else { Incarnation::after(None, now) };
        Ok(Denial::by_admin(&*trust.keypair, pass, &trust.mesh, node, up_to, now))
    }

    /// Fails if a member would refuse an admin's denial of `node`. An outdated node can always be
    /// denied, or two of them could shield each other.
    pub(super) async fn check_admins_are_accepted(
        &self,
        node: NodeId,
    ) -> Result<(), AdmissionError> {
        let checked = self.handle().read(move |view| {
            let is_outdated = view.node.announced_by(&node).is_some_and(|told| told.protocol < 3);
            if is_outdated { Ok(()) } else { require_version_of_all(view.node, 3) }
        });
        Ok(checked.await.ok_or(AdmissionError::Stopped)??)
    }
}
