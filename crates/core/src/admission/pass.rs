//! Passes: a node's certificate of membership, which it presents in each handshake and in its
//! member record. A pass is not secret, because only the holder of the node's key can use it.

use core::time::Duration;

use super::{NEVER, NotAdmitted, Rights, check_signature};
use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::identity::{MeshId, NodeId, Signer};
use crate::time::WallMs;

const DOMAIN: &[u8] = b"knhk-mesh pass v2\0";
/// The node may invite others.
const INVITER: u8 = 1;
/// The pass is for one region.
const REGION: u8 = 2;
/// An inviter signed the pass, and its own pass follows.
const BY_INVITER: u8 = 4;
/// The pass is a renewal, and the pass with which the node joined follows at the end.
const RENEWED: u8 = 8;
/// The node may not lead.
const NO_LEAD: u8 = 16;
/// The node has only the rights that follow the region. It may neither invite nor lead.
const LIMITED: u8 = 32;
/// Marks an ephemeral member in the two highest bits of the expiry time.
const EPHEMERAL: u64 = 0b10 << 62;
const HIGHEST_BITS: u64 = 0b11 << 62;
/// The expiry time that marks an admin.
const ADMIN: u64 = NEVER.0 - 1;
/// The length of one signed link of the chain, without a region.
const LINK_LEN: usize = 32 + 8 + 1 + 64;

/// What a pass allows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Terms {
    /// The node that it admits.
    pub node: NodeId,
    /// The only region in which the node is a member; `None` for any region.
    pub region: Option<String>,
    /// Whether the node may invite others and renew their passes. Only the operator's key or an
    /// admin allows that.
    pub inviter: bool,
    /// Whether the node may be one of the leaders, which are trusted with claims.
    pub may_lead: bool,
    /// When it expires.
    pub until: WallMs,
}

/// Proves that a node was admitted: its [`Terms`], signed by the operator's key or by an inviter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pass {
    terms: Terms,
    signature: [u8; 64],
    /// The pass of the inviter that signed this one.
    inviter: Option<Box<Pass>>,
    /// The pass with which the node joined, if this one renews it. It shows who invited the node.
    first: Option<Box<Pass>>,
    ephemeral: bool,
    admin: bool,
    rights: Rights,
}

impl Pass {
    /// The lifetime of a pass, except an inviter's. It is renewed when half of this time is left,
    /// so a node may be away for at least 45 days.
    pub const LASTS: Duration = Duration::from_secs(90 * 24 * 3_600);
    /// The lifetime of an ephemeral member's pass, which is renewed in the same way.
    pub const LASTS_EPHEMERAL: Duration = Duration::from_secs(7 * 24 * 3_600);
    /// The longest encoding in bytes.
    pub const MAX_LEN: usize = 4 * (LINK_LEN + 1 + Self::MAX_REGION)
        + 2 * Self::MAX_ADMINS * LINK_LEN
        + 2 * Rights::MAX_LEN;
    /// The most admins in one chain, each appointed by the one before it.
    pub const MAX_ADMINS: usize = 4;
    /// The longest name of a region in bytes.
    pub const MAX_REGION: usize = 64;

    /// Signs a pass with the operator's key.
    #[must_use]
    pub fn by_operator(operator: &impl Signer, mesh: &MeshId, terms: Terms) -> Self {
        Self::sign(operator, None, mesh, terms, None)
    }

    /// Signs a pass with the key of an inviter, whose own pass is `own`. This checks nothing; see
    /// [`Pass::check`].
    #[must_use]
    pub fn by_inviter(inviter: &impl Signer, own: Pass, mesh: &MeshId, terms: Terms) -> Self {
        Self::sign(inviter, Some(own), mesh, terms, None)
    }

    /// Signs a pass with the operator's key, or with the key of an inviter whose own pass is `own`.
    /// A renewal of `old` still records who first invited the node. This checks nothing.
    #[must_use]
    pub fn sign(
        signer: &impl Signer,
        own: Option<Pass>,
        mesh: &MeshId,
        terms: Terms,
        old: Option<&Pass>,
    ) -> Self {
        let first = old.map(|old| old.first.as_deref().unwrap_or(old));
        // If the operator signs both passes, there is no inviter to record.
        let first = first.filter(|first| own.is_some() || first.inviter.is_some());
        let first = first.cloned().map(Box::new);
        let inviter = own.map(Box::new);
        let (signature, rights) = ([0; 64], Rights::all());
        Pass { terms, signature, inviter, first, ephemeral: false, admin: false, rights }
            .signed(signer, mesh)
    }

    /// Signs the pass of an admin with the operator's key, or with the key of an admin whose own
    /// pass is `own`. An admin is an inviter for all regions. This checks nothing.
    #[must_use]
    pub fn for_admin(signer: &impl Signer, own: Option<Pass>, mesh: &MeshId, node: NodeId) -> Self {
        let terms = Terms { node, region: None, inviter: true, may_lead: true, until: NEVER };
        let (inviter, signature, rights) = (own.map(Box::new), [0; 64], Rights::all());
        Pass { terms, signature, inviter, first: None, ephemeral: false, admin: true, rights }
            .signed(signer, mesh)
    }

    /// Makes this the pass of an ephemeral member, which may neither invite nor lead. `signer` has
    /// to be the one that signed it.
    #[must_use]
    pub fn into_ephemeral(mut self, signer: &impl Signer, mesh: &MeshId) -> Self {
        (self.ephemeral, self.admin) = (true, false);
        (self.terms.inviter, self.terms.may_lead) = (false, false);
        self.terms.until.0 &= !HIGHEST_BITS;
        self.signed(signer, mesh)
    }

    /// Gives the node only these rights. Unless they are all, it may neither invite nor lead.
    /// `signer` has to be the one that signed the pass.
    #[must_use]
    pub fn with_rights(mut self, rights: Rights, signer: &impl Signer, mesh: &MeshId) -> Self {
        if rights.is_all() && self.rights.is_all() {
            return self;
        }
        (self.rights, self.admin) = (rights, false);
        (self.terms.inviter, self.terms.may_lead) = (false, false);
        self.signed(signer, mesh)
    }

    /// What the node may do, unverified.
    #[must_use]
    pub const fn rights(&self) -> &Rights {
        &self.rights
    }

    fn signed(self, signer: &impl Signer, mesh: &MeshId) -> Self {
        let signature = signer.sign(&self.statement(mesh));
        Pass { signature, ..self }
    }

    /// Whether it admits an ephemeral member, which never counts for a quorum and is gone when it
    /// stops.
    #[must_use]
    pub const fn is_ephemeral(&self) -> bool {
        self.ephemeral
    }

    /// Whether it admits an admin, which may sign in place of the operator's key.
    #[must_use]
    pub const fn is_admin(&self) -> bool {
        self.admin
    }

    /// Whether this is the pass of an admin whose chain can take a further one.
    #[must_use]
    pub fn may_appoint_admins(&self) -> bool {
        self.admin && self.chain().count() < Self::MAX_ADMINS
    }

    /// This pass, that of its signer, and so on up to the one that the operator's key signed.
    fn chain(&self) -> impl Iterator<Item = &Pass> {
        core::iter::successors(Some(self), |pass| pass.inviter.as_deref())
    }

    /// Signs `statement` in place of the operator's key. This is the pass of the admin with `key`,
    /// and has to accompany the signature.
    #[must_use]
    pub fn sign_as_admin(&self, key: &impl Signer, statement: &[u8]) -> [u8; 64] {
        key.sign(&[statement, &self.encode()].concat())
    }

    /// Checks a signature of [`Pass::sign_as_admin`], and that this is the pass of an admin of
    /// `mesh`. It does not know whether the admin was denied since.
    ///
    /// # Errors
    /// Returns the reason if the signature does not count.
    pub fn check_admin_signature(
        &self,
        operator: &NodeId,
        mesh: &MeshId,
        statement: &[u8],
        signature: &[u8; 64],
    ) -> Result<(), NotAdmitted> {
        if !self.admin {
            return Err(NotAdmitted::Signature);
        }
        // The pass of an admin never expires.
        self.check(&self.terms.node, operator, mesh, WallMs(0))?;
        check_signature(&self.terms.node, &[statement, &self.encode()].concat(), signature)
    }

    /// The terms, unverified.
    #[must_use]
    pub const fn terms(&self) -> &Terms {
        &self.terms
    }

    /// Whether the node may lead. An inviter cannot grant that if it may not lead itself.
    #[must_use]
    pub fn may_lead(&self) -> bool {
        self.terms.may_lead && self.inviter.as_ref().is_none_or(|own| own.terms.may_lead)
    }

    /// The inviter that signed the pass; `None` if the operator's key did.
    #[must_use]
    pub fn inviter(&self) -> Option<NodeId> {
        self.inviter.as_ref().map(|pass| pass.terms.node)
    }

    /// The inviters on which the pass depends: the one that signed it, the one that invited the
    /// node, and the admins that appointed these.
    pub fn inviters(&self) -> impl Iterator<Item = NodeId> {
        let first = self.first.iter().flat_map(|first| first.chain().skip(1));
        self.chain().skip(1).chain(first).map(|pass| pass.terms.node)
    }

    /// The pass that this one renews, or else this one. It shows who invited the node.
    #[doc(hidden)]
    #[must_use]
    pub fn original(&self) -> &Pass {
        self.first.as_deref().unwrap_or(self)
    }

    /// Whether the pass depends on `node` only because of its last renewal.
    #[doc(hidden)]
    #[must_use]
    pub fn is_only_renewed_by(&self, node: &NodeId) -> bool {
        self.inviters().any(|it| it == *node) && self.original().inviters().all(|it| it != *node)
    }

    /// Whether it allows nothing that its original does not, as after every honest renewal.
    #[doc(hidden)]
    #[must_use]
    pub fn keeps_original_terms(&self) -> bool {
        let original = self.original();
        self.rights == original.rights
            && self.ephemeral == original.ephemeral
            && (original.admin || !self.admin)
            && (original.terms.inviter || !self.terms.inviter)
            && (original.may_lead() || !self.may_lead())
    }

    /// Each node that this pass names, with the inviter that signed its pass.
    pub(crate) fn invitees(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        let passes = self.chain().chain(self.first.iter().flat_map(|first| first.chain()));
        passes.filter_map(|pass| Some((pass.terms.node, pass.inviter()?)))
    }

    /// Whether half of its lifetime has passed, so that it should be renewed.
    #[must_use]
    pub fn is_half_over(&self, now: WallMs) -> bool {
        let lasts = if self.ephemeral { Self::LASTS_EPHEMERAL } else { Self::LASTS };
        let half = lasts.as_millis() as u64 / 2;
        self.terms.until != NEVER && self.terms.until.0.saturating_sub(now.0) < half
    }

    /// Checks whether the pass admits `node` to `mesh` at `now`. This verifies at most four
    /// signatures, and one more for each admin above an inviter.
    ///
    /// # Errors
    /// Returns the reason if it does not.
    pub fn check(
        &self,
        node: &NodeId,
        operator: &NodeId,
        mesh: &MeshId,
        now: WallMs,
    ) -> Result<(), NotAdmitted> {
        // Signatures are verified last: they are expensive, and anybody can send passes.
        if self.terms.node != *node {
            return Err(NotAdmitted::OtherNode);
        }
        if now >= self.terms.until {
            return Err(NotAdmitted::Expired);
        }
        let signer = match &self.inviter {
            None => *operator,
            Some(own) => {
                let signer = own.terms.node;
                let may_sign = match (self.admin, self.terms.inviter) {
                    (true, _) => own.may_appoint_admins(),
                    (false, true) => own.admin,
                    (false, false) => own.terms.inviter,
                };
                if !may_sign {
                    return Err(NotAdmitted::Signature);
                }
                if own.terms.region.is_some() && own.terms.region != self.terms.region {
                    return Err(NotAdmitted::Region);
                }
                own.check(&signer, operator, mesh, now)?;
                signer
            }
        };
        check_signature(&signer, &self.statement(mesh), &self.signature)?;
        let Some(first) = &self.first else { return Ok(()) };
        if first.terms.region != self.terms.region {
            return Err(NotAdmitted::Region);
        }
        // The first pass may have expired since, so check it at time zero.
        first.check(node, operator, mesh, WallMs(0))
    }

    /// Encodes the pass.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::with_capacity(4 * LINK_LEN);
        self.write(&mut w);
        w.into_vec()
    }

    fn write(&self, w: &mut Writer) {
        let by_inviter = if self.inviter.is_some() { BY_INVITER } else { 0 };
        self.write_terms(w, by_inviter);
        w.bytes(&self.signature);
        for other in self.inviter.iter().chain(&self.first) {
            other.write(w);
        }
    }

    fn write_terms(&self, w: &mut Writer, flags: u8) {
        let flag = |set: bool, flag: u8| if set { flag } else { 0 };
        let Terms { node, region, inviter, may_lead, until } = &self.terms;
        let flags = flags
            | flag(*inviter, INVITER)
            | flag(!may_lead, NO_LEAD)
            | flag(region.is_some(), REGION)
            | flag(!self.rights.is_all(), LIMITED)
            | flag(self.first.is_some(), RENEWED);
        let until = if self.admin { ADMIN } else { until.0 };
        w.bytes(&node.0).u64(until | if self.ephemeral { EPHEMERAL } else { 0 }).u8(flags);
        if let Some(region) = region {
            w.u8(region.len() as u8).bytes(region.as_bytes());
        }
        if !self.rights.is_all() {
            w.bytes(&self.rights.encode());
        }
    }

    /// The signed bytes. Inviters and the operator need no separate domains, as their keys differ.
    fn statement(&self, mesh: &MeshId) -> Vec<u8> {
        let mut w = Writer::with_capacity(512);
        w.bytes(DOMAIN).bytes(&mesh.0);
        self.write_terms(&mut w, 0);
        if let Some(first) = &self.first {
            first.write(&mut w);
        }
        w.into_vec()
    }

    /// Decodes a pass without checking it; see [`Pass::check`].
    ///
    /// # Errors
    /// Returns [`NotAdmitted::Malformed`] if the bytes are not a pass.
    pub fn decode(bytes: &[u8]) -> Result<Self, NotAdmitted> {
        let mut r = Reader::new(bytes);
        let pass = Self::read(&mut r, RENEWED, Self::MAX_ADMINS + 1)?;
        r.end()?;
        Ok(pass)
    }

    /// Reads a pass and the passes nested in it. Only the outermost may have the flag `renewed`,
    /// and at most `signers` passes may be above it.
    fn read(r: &mut Reader<'_>, renewed: u8, signers: usize) -> Result<Self, Refused> {
        let allowed = renewed | if signers > 0 { BY_INVITER } else { 0 };
        let node = NodeId(r.array()?);
        let until = r.u64()?;
        let flags = r.u8()?;
        let ephemeral = until & HIGHEST_BITS == EPHEMERAL && flags & (INVITER | NO_LEAD) == NO_LEAD;
        let admin = until == ADMIN && flags & !BY_INVITER == INVITER;
        let until = WallMs(if ephemeral { until & !HIGHEST_BITS } else { until });
        let until = if admin { NEVER } else { until };
        if flags & !(INVITER | REGION | NO_LEAD | LIMITED | allowed) != 0 {
            return Err(Refused::Malformed);
        }
        let region = if flags & REGION == 0 { None } else { Some(read_region(r)?) };
        let rights = if flags & LIMITED == 0 { Rights::all() } else { read_rights(r, flags)? };
        let terms = Terms {
            node,
            region,
            inviter: flags & INVITER != 0,
            may_lead: flags & NO_LEAD == 0,
            until,
        };
        let signature = r.array()?;
        let mut other = |flag: u8, signers: usize| {
            (flags & flag != 0).then(|| Self::read(r, 0, signers).map(Box::new)).transpose()
        };
        let inviter = other(BY_INVITER, signers.saturating_sub(1))?;
        let first = other(RENEWED, signers)?;
        let pass = Pass { terms, signature, inviter, first, ephemeral, admin, rights };
        let has_only_admins_above_its_inviter = pass.chain().skip(2).all(Pass::is_admin);
        if has_only_admins_above_its_inviter { Ok(pass) } else { Err(Refused::Malformed) }
    }
}

fn read_rights(r: &mut Reader<'_>, flags: u8) -> Result<Rights, Refused> {
    let rights = Rights::read(r)?;
    let is_valid = !rights.is_all() && flags & (INVITER | NO_LEAD) == NO_LEAD;
    if is_valid { Ok(rights) } else { Err(Refused::Malformed) }
}

fn read_region(r: &mut Reader<'_>) -> Result<String, Refused> {
    let len = usize::from(r.u8()?);
    if len == 0 || len > Pass::MAX_REGION {
        return Err(Refused::Malformed);
    }
    let text = core::str::from_utf8(r.take(len)?).map_err(|_| Refused::Malformed)?;
    Ok(text.into())
}
