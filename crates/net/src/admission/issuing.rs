//! The inviter's side of admission: it exchanges invitations for passes, and renews passes.

use std::net::SocketAddr;
use std::sync::Arc;

use knhk_mesh_base::future::boxed;
use knhk_mesh_core::admission::{NEVER, NotAdmitted, Pass, Terms};
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::time::WallMs;

use super::invitations::{self, Granted, OpenInvitation};
use super::{
    AdmissionError, Application, Credentials, InvitationRefused, Membership, StandingTerms, Trust,
};
use crate::dropped::Dropped;
use crate::fs::new_file;

impl Trust {
    /// Gives `node` a pass for the secret of an invitation. A counted use is on disk before this
    /// returns.
    pub(crate) async fn redeem(
        self: &Arc<Self>,
        node: NodeId,
        secret: &[u8; 16],
    ) -> Result<Membership, InvitationRefused> {
        self.check_node(&node).map_err(|_| InvitationRefused::Excluded)?;
        let outlook = self.ask_outlook(self.own).await;
        let is_retired = outlook.is_ok_and(|outlook| outlook.is_signer_gone);
        let invitation = NodeId(invitations::id(secret));
        if is_retired || self.is_excluded(&self.own) || self.check_node(&invitation).is_err() {
            return Err(InvitationRefused::Ended);
        }
        self.check_stored(invitation).await?;
        let granted = self.state.lock().invitations.redeem(secret, node, self.now())?;
        // If saving fails, the use stays reserved for the node, which can retry.
        let what = "the use of an invitation cannot be stored";
        if self.save_invitations().await.or_debug(what).is_none() && granted.counted {
            return Err(InvitationRefused::Busy);
        }
        let given = self.admit(node, granted, None)?;
        tracing::info!(target: "knhk_mesh", %node, %invitation, "admitted a node");
        Ok(given)
    }

    /// Gives `node` a pass for a standing invitation. If this node cannot sign such a pass, it
    /// returns the addresses of other inviters.
    pub(crate) async fn apply(
        self: &Arc<Self>,
        node: NodeId,
        application: &Application,
    ) -> Result<Result<Membership, Vec<SocketAddr>>, InvitationRefused> {
        let StandingTerms { until, region, may_lead, ephemeral, rights, uses } =
            application.voucher.terms.clone();
        let is_signed = |key: NodeId| application.is_signed(&node, &key, &self.mesh);
        if until <= self.now() || !self.admission_key.is_some_and(is_signed) {
            return Err(InvitationRefused::Ended);
        }
        let admin = application.voucher.admin.as_ref().map(|pass| pass.terms().node);
        let outlook = self.ask_outlook(admin.unwrap_or(self.own)).await?;
        let invitation = application.voucher.id;
        // A former admin keeps its key, so only the invitations that were in use go on.
        if admin.is_some()
            && outlook.is_signer_gone
            && !self.state.lock().invitations.has(&invitation)
        {
            return Err(InvitationRefused::Revoked);
        }
        self.check_node(&invitation).map_err(|_| InvitationRefused::Revoked)?;
        if application.voucher.admin.as_ref().is_some_and(|admin| self.excludes(admin)) {
            return Err(InvitationRefused::Revoked);
        }
        self.check_node(&node).map_err(|_| InvitationRefused::Excluded)?;
        let granted = Granted { region, may_lead, ephemeral, rights, ..Granted::default() };
        let Ok(given) = self.admit(node, granted, None) else { return Ok(Err(outlook.inviters)) };
        if !self.may_admit() || !outlook.is_informed {
            return Err(InvitationRefused::Busy);
        }
        let terms = &application.voucher.terms;
        self.state.lock().invitations.count_standing(invitation, terms, node, self.now())?;
        let saved = self.save_invitations().await;
        if saved.or_debug("the use of an invitation cannot be stored").is_none() && uses.is_some() {
            return Err(InvitationRefused::Busy);
        }
        // An audit log: if an invitation leaks, it shows whom to deny. The handshake rate limit
        // bounds it.
        tracing::info!(target: "knhk_mesh", %node, %invitation, "admitted a node");
        Ok(Ok(given))
    }

    /// Gives `node` a new pass for the one that it showed, which is valid or has a denied renewer.
    pub(crate) async fn renew(
        &self,
        node: NodeId,
        pass: &Pass,
    ) -> Result<Membership, InvitationRefused> {
        self.check_node(&node).map_err(|_| InvitationRefused::Excluded)?;
        match self.check_pass(&node, pass) {
            Ok(()) => {}
            Err(NotAdmitted::Denied) => {
                return self.replace(node, pass).await.ok_or(InvitationRefused::Excluded);
            }
            Err(_) => return Err(InvitationRefused::Excluded),
        }
        if self.ask_outlook(node).await.is_ok_and(|outlook| outlook.is_pass_refused) {
            return Err(InvitationRefused::Excluded);
        }
        self.sign_renewal(node, pass)
    }

    /// Replaces the void `pass` of a member, if only its renewer was denied.
    async fn replace(&self, node: NodeId, pass: &Pass) -> Option<Membership> {
        if !self.state.lock().is_replaceable(pass) {
            return None;
        }

        // Before its first check, an inviter cannot tell a member from a revived key.
        let original_until = pass.original().terms().until;
        if original_until <= self.now() && !self.state.lock().renewals.has_checked() {
            return None;
        }

        // The denied key may have signed `pass` just now, so its expiry proves nothing.
        let recorded = self.ask_outlook(node).await.ok()?.member_until?;
        if recorded.max(original_until) <= self.now() {
            return None;
        }
        self.sign_renewal(node, pass).ok()
    }

    fn sign_renewal(&self, node: NodeId, pass: &Pass) -> Result<Membership, InvitationRefused> {
        // The new pass does not name the last renewer, whose denial would then end nothing.
        if !self.state.lock().renewals.accepts(pass, self.own) {
            self.state.lock().renewals.log_refusal(node);
            // This answer makes a node that starts with an invitation redeem it.
            return Err(InvitationRefused::Excluded);
        }

        let Terms { region, inviter, .. } = pass.terms().clone();
        let may_lead = pass.may_lead();
        let ephemeral = pass.is_ephemeral();
        let rights = pass.rights().clone();
        self.admit(
            node,
            Granted { region, inviter, may_lead, ephemeral, rights, ..Granted::default() },
            Some(pass),
        )
    }

    /// Signs a pass, which may renew the pass `old`: with the operator's key if this node has it,
    /// so that the pass does not depend on this node.
    fn admit(
        &self,
        node: NodeId,
        Granted { region, inviter, may_lead, ephemeral, admin, rights, .. }: Granted,
        old: Option<&Pass>,
    ) -> Result<Membership, InvitationRefused> {
        let (Credentials::Membership(Membership { genesis, .. }), Some(own)) =
            (&self.credentials, self.pass())
        else {
            return Err(InvitationRefused::Ended);
        };
        // A frozen node is cut off, and so would miss revocations and denials.
        if self.state.lock().frozen.contains_key(&self.own) {
            return Err(InvitationRefused::Ended);
        }
        let lasts = if ephemeral { Pass::LASTS_EPHEMERAL } else { Pass::LASTS }.as_millis() as u64;
        let until = if inviter { NEVER } else { WallMs(self.now().0.saturating_add(lasts)) };
        let terms = Terms { node, region, inviter, may_lead, until };
        let (signer, own) = match &self.operator {
            Some(operator) => (operator, None),
            None => (&self.keypair, Some(own)),
        };
        let pass = match admin {
            true => Pass::for_admin(&**signer, own, &self.mesh, node),
            false => Pass::sign(&**signer, own, &self.mesh, terms, old),
        };
        let pass = if ephemeral { pass.into_ephemeral(&**signer, &self.mesh) } else { pass };
        let pass = pass.with_rights(rights, &**signer, &self.mesh);
        let given = Membership { genesis: genesis.clone(), pass };
        // This node may not be an inviter, or not one for this region.
        given.check(&node, self.now()).map_err(|_| InvitationRefused::Ended)?;
        Ok(given)
    }

    /// The invitations that still admit; with `used_by`, only those that this node may have used.
    pub fn open_invitations(&self, used_by: Option<&NodeId>) -> Vec<OpenInvitation> {
        let mut all = self.state.lock().invitations.list(used_by, self.now());
        all.retain(|open| self.check_node(&NodeId(open.id)).is_ok());
        all
    }

    /// Ends the invitations with which the denied `node` could return under a new key.
    pub fn end_invitations_of(self: &Arc<Self>, node: &NodeId) {
        // A denial that was on the disk is older than the invitations whose users are not known.
        let is_new = self.may_admit();
        if self.state.lock().invitations.end_used_by(node, is_new) {
            self.save_invitations_soon();
        }
    }

    /// After a failure, they are written with the next invitation.
    fn save_invitations_soon(self: &Arc<Self>) {
        let trust = Arc::clone(self);
        tokio::spawn(boxed(async move { trust.save_invitations().await }));
    }

    /// Handles a clock that was set back by `by_ms` from `since`: shortens the open invitations,
    /// which would otherwise last that much longer than intended.
    pub fn set_invitations_back(self: &Arc<Self>, since: WallMs, by_ms: u64) {
        if self.state.lock().invitations.set_back(since, by_ms) {
            self.save_invitations_soon();
        }
    }

    /// Writes the open invitations to the disk.
    pub async fn save_invitations(self: &Arc<Self>) -> Result<(), AdmissionError> {
        let Some(folder) = &self.folder else { return Ok(()) };
        if !self.ended_invitations().is_empty() {
            self.invitation_ended.notify_one();
        }

        let path = folder.join(invitations::FILE);
        let trust = Arc::clone(self);
        let write = move || {
            // Lock inside the blocking task, which keeps running if the caller is cancelled.
            let mut saved = trust.saved_invitations.lock();
            let bytes = trust.state.lock().invitations.to_file();
            // Nodes that join at the same time share one write.
            if *saved != bytes {
                saved.clear();
                new_file::replace(&path, &bytes)
                    .map_err(|source| AdmissionError::Io { path, source })?;
                *saved = bytes;
            }
            Ok(())
        };
        tokio::task::spawn_blocking(write).await.unwrap_or(Err(AdmissionError::Stopped))
    }
}
