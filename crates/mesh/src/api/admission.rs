//! Invitations, denials and certificates of a running node.

use std::time::Duration;

use knhk_mesh_core::admission::Rights;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::membership::Presence;
use knhk_mesh_core::time::WallMs;

use super::Mesh;
use crate::admission::{
    AdmissionError, Denial, Grant, Invitation, InvitationLine, Invitations, InviteError, MAX_USES,
    Pass, inviters,
};
use crate::error::Stopped;
use crate::fs::key_file;
use crate::host::Host;
use crate::transport::BindError;

/// The kinds of members that a [`Grant`] cannot express.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Ordinary,
    Ephemeral,
    Admin,
}

impl Role {
    fn add_to(self, open: &mut Invitations, made: &Invitation, grant: Grant, rights: Rights) {
        open.add(&made.secret, grant, made.until);
        open.set_rights(&made.secret, rights);
        match self {
            Role::Ordinary => {}
            Role::Ephemeral => open.make_ephemeral(&made.secret),
            Role::Admin => open.make_admin(&made.secret),
        }
    }
}

/// # Inviting
impl Mesh {
    /// Makes an invitation, which this node exchanges for passes. So it works while this node runs,
    /// also after a restart.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use knhk_mesh::{Mesh, admission::Grant};
    /// let mesh = Mesh::builder().found().join().await?;
    /// let for_one = Grant { uses: Some(1), ..Grant::default() };
    /// println!("run on the next machine: knhk-mesh join {}", mesh.invite(for_one).await?);
    /// mesh.close().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`InviteError`] says which node can make it.
    pub async fn invite(&self, grant: Grant) -> Result<Invitation, InviteError> {
        self.invite_limited(grant, Rights::all()).await
    }

    /// Makes an invitation for short-lived machines, such as those of CI. They never count for a
    /// quorum and never vote. Such a member is gone when it is closed, or after ten minutes without
    /// a sign of life. What it wrote stays.
    ///
    /// # Errors
    /// Fails like [`Mesh::invite`], and also if `grant` makes an inviter.
    pub async fn invite_ephemeral(&self, grant: Grant) -> Result<Invitation, InviteError> {
        self.invite_limited_ephemeral(grant, Rights::all()).await
    }

    /// Dials `hosts` and those of [`MeshBuilder::via`](crate::MeshBuilder::via) for an hour, each
    /// until it has a link there. A machine at such a host can then join with an invitation of this
    /// node although it cannot reach any member. The default port is 9000.
    pub fn dial_invited(&self, hosts: impl IntoIterator<Item = Host>) {
        let discovery = &self.inner.discovery;
        discovery.invited.add(hosts.into_iter().chain(discovery.via.given.clone()).collect());
    }

    pub(super) async fn invitation(
        &self,
        mut grant: Grant,
        role: Role,
        rights: Rights,
    ) -> Result<Invitation, InviteError> {
        if grant.inviter && !rights.is_all() {
            return Err(InviteError::LimitedInviter);
        }
        let own = self.handle().read(|view| {
            let is_gone = view.node.presence(&view.node.id()) == Some(Presence::Gone);
            (view.trust(), is_gone)
        });
        let (trust, is_gone) = own.await.ok_or(AdmissionError::Stopped)?;
        let addresses =
            self.handle().invitation_addresses().await.ok_or(AdmissionError::Stopped)?;
        if is_gone {
            return Err(InviteError::Denied);
        }
        if trust.is_excluded(&self.node_id()) {
            return Err(InviteError::Frozen);
        }
        let pass = trust.pass().ok_or(InviteError::NotNeeded)?;
        if !pass.terms().inviter {
            return Err(InviteError::NotAnInviter);
        }
        let as_admin = grant.inviter && trust.operator.is_none();
        if as_admin && trust.admin_pass().is_none() {
            return Err(InviteError::NoOperatorKey);
        }
        if as_admin && role == Role::Admin && !pass.may_appoint_admins() {
            return Err(InviteError::ChainTooLong);
        }
        if let Some(own) = &pass.terms().region
            && *grant.region.get_or_insert_with(|| own.clone()) != *own
        {
            return Err(InviteError::Region(own.clone()));
        }
        let region = grant.region.as_ref().map_or(1, String::len);
        if grant.uses.is_some_and(|uses| !(1..=MAX_USES).contains(&uses))
            || grant.within < Duration::from_secs(1)
            || !(1..=Pass::MAX_REGION).contains(&region)
        {
            return Err(InviteError::OutOfRange);
        }

        let secret = key_file::fresh_id().map_err(InviteError::Randomness)?;
        let until = expiry(trust.now(), grant.within);
        let for_many = grant.uses.is_none();
        let mesh = self.mesh_id();
        let inviter = self.node_id();
        let mut made = Invitation { mesh, inviter, secret, until, for_many, addresses };
        if !rights.is_all() {
            made.mark_limited();
        } else if role == Role::Admin {
            made.mark_admin();
        }
        role.add_to(&mut trust.state.lock().invitations, &made, grant, rights);
        trust.save_invitations().await?;
        Ok(made)
    }

    /// Adds host names to an invitation: those that this node advertises, or, for another node's
    /// invitation, those via which this node has joined.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn invitation_line(&self, invitation: Invitation) -> Result<InvitationLine, Stopped> {
        if self.handle().has_stopped() {
            return Err(Stopped);
        }

        let discovery = &self.inner.discovery;
        let is_own = invitation.inviter == self.node_id();
        let hosts = if is_own { &discovery.names } else { &discovery.via.given };
        Ok(InvitationLine::new(invitation, hosts))
    }

    /// The members that may invite others and renew passes, this node included. Without any, the
    /// passes of the others end after 90 days.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn inviters(&self) -> Result<Vec<NodeId>, Stopped> {
        self.query(|view| {
            let own = view.trust().pass();
            let own = own.filter(|pass| pass.terms().inviter).map(|pass| pass.terms().node);
            own.into_iter().chain(inviters(view.node).map(|(node, _)| node)).collect()
        })
        .await
    }

    /// Ends every invitation that this node made, so that a denied node cannot come back with one
    /// and a new key. Returns whether there were any.
    ///
    /// # Errors
    /// [`AdmissionError`]; they may be open again after a restart.
    pub async fn end_invitations(&self) -> Result<bool, AdmissionError> {
        let trust = self.handle().trust().await.ok_or(AdmissionError::Stopped)?;
        let ended = trust.state.lock().invitations.end_all();
        crate::invitations::save_ends(self.handle(), &trust).await?;
        Ok(ended)
    }

    /// The denials by the operator and by admins that this node knows.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn denials(&self) -> Result<Vec<Denial>, Stopped> {
        let by_operator = |denial: &Denial| !denial.is_of_itself();
        self.query(move |view| view.node.store(Scope::Mesh).denials().filter(by_operator).collect())
            .await
    }

    /// Reads roots and certificate again, where admission is by certificate.
    ///
    /// # Errors
    /// [`BindError`] says what is wrong with them; the old ones stay in use.
    pub async fn reload_certificates(&self) -> Result<(), BindError> {
        self.handle().reload_certificates().await.ok_or(Stopped)?
    }

    /// Uses a new TLS key for new connections. The node also does so by itself when the key has
    /// reached its age.
    ///
    /// # Errors
    /// [`BindError`]; the old key stays in use.
    pub async fn rotate(&self) -> Result<(), BindError> {
        self.handle().rotate_tls_key().await.ok_or(Stopped)?
    }
}

/// When an invitation ends. Its text has whole seconds, in 32 bits.
fn expiry(now: WallMs, within: Duration) -> WallMs {
    let within = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
    let seconds = now.0.saturating_add(within) / 1_000;
    WallMs(seconds.min(u32::MAX.into()) * 1_000)
}
