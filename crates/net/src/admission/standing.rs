//! Standing invitations, which any inviter can redeem (ADR 0079). Each is a key pair whose terms
//! the operator or an admin has signed, so inviters need no state about it, except to count
//! its uses if it limits them.
//!
//! ```text
//!   operator's key ──signs──► voucher: the id of the invitation's key, and the terms
//!                  ──signs──► denial of that id, which revokes it when a member gets it
//!   invitation's key ──signs──► the id of the node that joins
//! ```
//!
//! The secret never leaves the joining node, and its request cannot be replayed for another node.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use knhk_mesh_core::admission::Rights;
use knhk_mesh_core::codec::{Reader, Writer};
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::identity::{Keypair, MeshId, NodeId, Signer};
use knhk_mesh_core::time::WallMs;

use super::{Denial, InviteError, MAX_USES, NEVER, Pass, armor};
use crate::fs::key_file;

const VOUCHER: &[u8] = b"knhk-mesh standing invitation v1\0";
const APPLICATION: &[u8] = b"knhk-mesh application v1\0";
const NO_LEAD: u8 = 1;
const EPHEMERAL: u8 = 2;
/// An admin signed the voucher, and its pass follows the signature.
const BY_ADMIN: u8 = 4;
/// A list of rights follows the region.
const LIMITED: u8 = 8;
/// The number of uses follows the rights.
const COUNTED: u8 = 16;

/// What a standing invitation grants. By default it never expires, and admits permanent members.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct StandingTerms {
    /// When it expires.
    pub until: WallMs,
    /// The only region in which the nodes become members; `None` for any region.
    pub region: Option<String>,
    /// Whether the nodes may become leaders. Ephemeral ones never do.
    pub may_lead: bool,
    /// Whether the nodes are ephemeral members.
    pub ephemeral: bool,
    /// What the nodes may do. With a list of rights they never lead.
    pub rights: Rights,
    /// How many nodes each inviter admits with it, 1-1,000; `None` sets no limit.
    pub uses: Option<u32>,
}

impl Default for StandingTerms {
    fn default() -> Self {
        let rights = Rights::all();
        StandingTerms {
            until: NEVER,
            region: None,
            may_lead: true,
            ephemeral: false,
            rights,
            uses: None,
        }
    }
}

/// The terms of an invitation, signed by the operator or an admin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Voucher {
    pub(crate) id: NodeId,
    pub(crate) terms: StandingTerms,
    pub(crate) admin: Option<Pass>,
    signature: [u8; 64],
}

impl Voucher {
    fn fields(&self) -> Vec<u8> {
        let StandingTerms { until, region, may_lead, ephemeral, rights, uses } = &self.terms;
        let flags = (u8::from(!may_lead) * NO_LEAD)
            | (u8::from(*ephemeral) * EPHEMERAL)
            | (u8::from(!rights.is_all()) * LIMITED)
            | (u8::from(uses.is_some()) * COUNTED)
            | (u8::from(self.admin.is_some()) * BY_ADMIN);
        let region = region.as_deref().unwrap_or_default();
        let mut w = Writer::default();
        w.bytes(&self.id.0).u64(until.0).u8(flags).u8(region.len() as u8).bytes(region.as_bytes());
        if !rights.is_all() {
            w.bytes(&rights.encode());
        }
        if let Some(uses) = uses {
            w.u32(*uses);
        }
        w.into_vec()
    }

    fn signed_bytes(&self, mesh: &MeshId) -> Vec<u8> {
        [VOUCHER, &mesh.0, &self.fields()].concat()
    }

    fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.bytes(&self.fields()).bytes(&self.signature);
        if let Some(pass) = self.admin.as_ref().map(Pass::encode) {
            w.u16(pass.len() as u16).bytes(&pass);
        }
        w.into_vec()
    }

    fn is_signed(&self, operator: &NodeId, mesh: &MeshId) -> bool {
        let (statement, signature) = (self.signed_bytes(mesh), &self.signature);
        match &self.admin {
            None => operator.has_signed(&statement, signature),
            Some(pass) => pass.check_admin_signature(operator, mesh, &statement, signature).is_ok(),
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        let (id, until, flags) = (NodeId(r.array()?), WallMs(r.u64()?), r.u8()?);
        let len = usize::from(r.u8()?);
        if flags & !(NO_LEAD | EPHEMERAL | BY_ADMIN | LIMITED | COUNTED) != 0
            || len > Pass::MAX_REGION
        {
            return Err(Refused::Malformed);
        }
        let region = str::from_utf8(r.take(len)?).map_err(|_| Refused::Malformed)?;
        let region = (len > 0).then(|| region.to_owned());
        let (may_lead, ephemeral) = (flags & NO_LEAD == 0, flags & EPHEMERAL != 0);
        let rights = if flags & LIMITED == 0 { Rights::all() } else { Rights::read(r)? };
        if rights.is_all() && flags & LIMITED != 0 {
            return Err(Refused::Malformed);
        }
        let uses = if flags & COUNTED == 0 { None } else { Some(r.u32()?) };
        if !(1..=MAX_USES).contains(&uses.unwrap_or(1)) {
            return Err(Refused::Malformed);
        }
        let terms = StandingTerms { until, region, may_lead, ephemeral, rights, uses };
        let signature = r.array()?;
        let mut admin = None;
        if flags & BY_ADMIN != 0 {
            let len = usize::from(r.u16()?);
            admin = Some(Pass::decode(r.take(len)?).map_err(|_| Refused::Malformed)?);
        }
        Ok(Voucher { id, terms, admin, signature })
    }
}

/// A node's request for a pass under a standing invitation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Application {
    pub(crate) voucher: Voucher,
    signature: [u8; 64],
}

impl Application {
    fn signed_bytes(mesh: &MeshId, node: &NodeId) -> Vec<u8> {
        [APPLICATION, &mesh.0, &node.0].concat()
    }

    /// Whether `operator` or an admin signed the invitation, and its key signed `node`.
    pub(crate) fn is_signed(&self, node: &NodeId, operator: &NodeId, mesh: &MeshId) -> bool {
        self.voucher.is_signed(operator, mesh)
            && self.voucher.id.has_signed(&Self::signed_bytes(mesh, node), &self.signature)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        [&self.voucher.encode()[..], &self.signature].concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Refused> {
        let mut r = Reader::new(bytes);
        let application = Application { voucher: Voucher::read(&mut r)?, signature: r.array()? };
        r.end().map(|()| application)
    }
}

/// What an inviter has to know about its mesh to answer an [`Application`].
#[derive(Debug)]
pub struct Outlook {
    /// Whether it has caught up with its peers, and so knows what was revoked.
    pub is_informed: bool,
    /// One address each of some other inviters.
    pub inviters: Vec<SocketAddr>,
    /// Whether the node that is asked about has left or was retired.
    pub is_signer_gone: bool,
    /// Whether members refuse the pass that this node has shown, because its inviter is gone.
    pub is_pass_refused: bool,
    /// When the pass in its member record expires; `None` if it is unknown or a former member.
    pub member_until: Option<WallMs>,
    /// If the id is that of an invitation: whether a record of this node says that it has ended.
    pub has_invitation_ended: bool,
    /// Whether peers may still return records of this node, which its disk has lost.
    pub may_lack_own_records: bool,
}

/// Admits any number of nodes, at any inviter, until it ends or is revoked. It holds no address, so
/// a node also needs a seed. It is a secret, which [`fmt::Display`] shows and [`fmt::Debug`] does
/// not.
#[derive(Clone, PartialEq, Eq)]
pub struct StandingInvitation {
    mesh: MeshId,
    secret: [u8; 32],
    voucher: Voucher,
    revocation: Denial,
}

impl StandingInvitation {
    /// The beginning of its text.
    pub const PREFIX: &str = "knhks1";

    /// Makes an invitation to `mesh` with the operator's key. No node has to run.
    ///
    /// # Errors
    /// Fails if the name of the region is empty or too long, the uses are out of range, or there
    /// are no random numbers.
    pub fn sign(
        operator: &impl Signer,
        mesh: MeshId,
        terms: StandingTerms,
        now: WallMs,
    ) -> Result<Self, InviteError> {
        Self::new(operator, None, mesh, terms, now)
    }

    /// Does the same as [`StandingInvitation::sign`] with the `key` of an admin, whose pass is
    /// `own`. Inviters redeem it until that admin is denied.
    ///
    /// # Errors
    /// Fails like [`StandingInvitation::sign`].
    pub fn sign_as_admin(
        key: &impl Signer,
        own: Pass,
        mesh: MeshId,
        terms: StandingTerms,
        now: WallMs,
    ) -> Result<Self, InviteError> {
        Self::new(key, Some(own), mesh, terms, now)
    }

    fn new(
        signer: &impl Signer,
        admin: Option<Pass>,
        mesh: MeshId,
        terms: StandingTerms,
        now: WallMs,
    ) -> Result<Self, InviteError> {
        if !(1..=Pass::MAX_REGION).contains(&terms.region.as_ref().map_or(1, String::len))
            || !(1..=MAX_USES).contains(&terms.uses.unwrap_or(1))
        {
            return Err(InviteError::OutOfRange);
        }
        let key = key_file::fresh().map_err(InviteError::Randomness)?;
        let id = key.node_id();
        let mut voucher = Voucher { id, terms, admin: admin.clone(), signature: [0; 64] };
        let statement = voucher.signed_bytes(&mesh);
        let (signature, revocation) = match admin {
            None => (signer.sign(&statement), Denial::sign(signer, &mesh, id, now)),
            Some(own) => (
                own.sign_as_admin(signer, &statement),
                Denial::by_admin(signer, own, &mesh, id, Denial::FOR_EVER, now),
            ),
        };
        voucher.signature = signature;
        Ok(StandingInvitation { mesh, secret: key.secret(), voucher, revocation })
    }

    /// The mesh to which it admits.
    #[must_use]
    pub const fn mesh_id(&self) -> MeshId {
        self.mesh
    }

    /// Its id, which is not secret. The operator's denial of this id revokes it.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.voucher.id
    }

    /// What it grants.
    #[must_use]
    pub const fn terms(&self) -> &StandingTerms {
        &self.voucher.terms
    }

    /// The denial that revokes it, for `Mesh::deny`. Nodes that have joined
    /// stay members.
    #[must_use]
    pub fn revocation(&self) -> Denial {
        self.revocation.clone()
    }

    #[doc(hidden)]
    pub fn application_of(&self, node: &NodeId) -> Application {
        let signed_bytes = Application::signed_bytes(&self.mesh, node);
        let signature = Keypair::from_secret(&self.secret).sign(&signed_bytes);
        Application { voucher: self.voucher.clone(), signature }
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut r = Reader::new(bytes);
        let (mesh, secret) = (MeshId(r.array().ok()?), r.array().ok()?);
        let voucher = Voucher::read(&mut r).ok()?;
        let revocation = Denial::decode(r.rest()).ok()?;
        // Check the id, so that a forged invitation cannot trick an operator into denying a node.
        let id = Keypair::from_secret(&secret).node_id();
        if voucher.id != id || revocation.node != id {
            return None;
        }
        Some(StandingInvitation { mesh, secret, voucher, revocation })
    }
}

/// The text is not a [`StandingInvitation`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this is not one complete standing invitation, which begins with `knhks1`")]
#[non_exhaustive]
pub struct NotAStandingInvitation;

impl FromStr for StandingInvitation {
    type Err = NotAStandingInvitation;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = armor::decode(Self::PREFIX, text);
        bytes.and_then(|bytes| Self::decode(&bytes)).ok_or(NotAStandingInvitation)
    }
}

impl fmt::Display for StandingInvitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (voucher, revocation) = (self.voucher.encode(), self.revocation.encode());
        let content = [&self.mesh.0[..], &self.secret, &voucher, &revocation].concat();
        f.write_str(&armor::encode(Self::PREFIX, &content))
    }
}

impl fmt::Debug for StandingInvitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StandingInvitation({:?} to {:?})", self.id(), self.mesh)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_application_holds_for_one_node_and_mesh_and_no_bit_of_it_can_be_changed() {
        let operator = Keypair::from_secret(&[1; 32]);
        let (by, mesh, node) = (operator.node_id(), MeshId([2; 32]), NodeId([3; 32]));
        let region = Some("eu".into());
        let rights = Rights::role("worker:lint").unwrap();
        let terms = StandingTerms { region, ephemeral: true, rights, ..StandingTerms::default() };
        let terms = StandingTerms { uses: Some(7), ..terms };
        let invitation = StandingInvitation::sign(&operator, mesh, terms, WallMs(4)).unwrap();
        let application = invitation.application_of(&node);
        assert!(application.is_signed(&node, &by, &mesh));
        assert!(!application.is_signed(&NodeId([4; 32]), &by, &mesh));
        assert!(!application.is_signed(&node, &invitation.id(), &mesh));
        assert!(!application.is_signed(&node, &by, &MeshId([4; 32])));
        let whole = application.encode();
        assert_eq!(Application::decode(&whole), Ok(application));
        for at in 0..whole.len() {
            assert!(Application::decode(&whole[..at]).is_err());
            for bit in [0, 1, 7] {
                let mut bytes = whole.clone();
                bytes[at] ^= 1 << bit;
                let changed = Application::decode(&bytes);
                assert!(!changed.is_ok_and(|read| read.is_signed(&node, &by, &mesh)), "{at} {bit}");
            }
        }
        let text = invitation.to_string();
        assert!((0..text.len()).all(|cut| text[..cut].parse::<StandingInvitation>().is_err()));
        assert_eq!(format!("{}\n{}\n", &text[..80], &text[80..]).parse(), Ok(invitation.clone()));
        let revocation = Denial::sign(&operator, &mesh, node, WallMs(4));
        let forged = StandingInvitation { revocation, ..invitation }.to_string();
        assert_eq!(forged.parse::<StandingInvitation>(), Err(NotAStandingInvitation));
    }
}
