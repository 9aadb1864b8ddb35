//! Denials exclude a node for ever, or make some of its records void. The operator's cannot be
//! revoked, so two machines with the operator's key cannot undo each other's denials. An admin's
//! have the same effect, until the operator denies that admin.
//!
//! ```text
//!   by the operator, for ever              no links, no membership, no records
//!   the same with a keep list              no links, no membership; the listed records stay
//!   by the operator, up to incarnation 7   records up to there are void; from 8 on it is a member
//!   by the node itself, which leaves       no links, no membership; its records stay
//! ```
//!
//! A node that leaves for good denies all of its own later incarnations. That makes its key
//! useless, even to somebody who copied it earlier.
//!
//! A freeze is a denial that can be taken back, and makes nothing void (ADR 0095). Its date is its
//! serial number: of the freezes and unfreezes of a node, the latest is in force.

use core::cmp::Reverse;
use core::ops::RangeInclusive;

use super::{NotAdmitted, Pass, check_signature};
use crate::codec::{Reader, Writer};
use crate::identity::{Incarnation, MeshId, NodeId, Signer};
use crate::time::WallMs;

const DOMAIN: &[u8] = b"knhk-mesh denial v2\0";
const LEFT_DOMAIN: &[u8] = b"knhk-mesh left v1\0";
const FREEZE_DOMAIN: &[u8] = b"knhk-mesh freeze v1\0";
const LIST_DOMAIN: &[u8] = b"knhk-mesh denial with list v1\0";
/// The values of the encoded incarnation that mark a freeze, an unfreeze and a keep list.
const FREEZES: u64 = u64::MAX - 1;
const UNFREEZES: u64 = u64::MAX - 2;
const HAS_LIST: u64 = u64::MAX - 3;

/// How a denial names its keep list (ADR 0170).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ListRoot {
    /// The root of the Merkle tree over the parts.
    pub hash: [u8; 32],
    /// The number of parts.
    pub parts: u16,
}

impl ListRoot {
    /// The list of a denial that deletes what an earlier one has kept.
    pub(crate) const EMPTY: ListRoot = ListRoot { hash: [0; 32], parts: 0 };
}

/// A statement that certain incarnations of a node are void. The operator or an admin signs it,
/// or the node itself when it leaves. A node that is denied for ever needs a new key to join again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Denial {
    /// The node.
    pub node: NodeId,
    /// The first incarnation whose records are void: 0 unless the node denies itself.
    pub from: Incarnation,
    /// The last incarnation whose records are void.
    pub up_to: Incarnation,
    /// When it was signed. For a freeze or an unfreeze, this is the serial number.
    pub at: WallMs,
    signature: [u8; 64],
    /// The pass of the signer, unless that is the operator. For a node that denies itself, it
    /// proves that the node was a member, so that nobody can fill the state with invented ones.
    pass: Option<Box<Pass>>,
    /// See [`Denial::freezes`].
    freezes: Option<bool>,
    /// Only a denial for ever can have one.
    list: Option<Box<ListRoot>>,
}

impl Denial {
    /// The first byte of a message that contains a denial.
    pub(crate) const TAG: u8 = 5;
    /// The same for a freeze or an unfreeze.
    pub(crate) const FREEZE_TAG: u8 = 7;
    /// The same for a denial with a keep list.
    pub(crate) const LIST_TAG: u8 = 8;
    /// The value of `up_to` that makes a denial permanent.
    pub const FOR_EVER: Incarnation = Incarnation(u64::MAX);

    /// Signs a permanent denial with the operator's key of `mesh`.
    #[must_use]
    pub fn sign(operator: &impl Signer, mesh: &MeshId, node: NodeId, at: WallMs) -> Self {
        Self::up_to(operator, mesh, node, Self::FOR_EVER, at)
    }

    /// Signs a denial of the incarnations up to `up_to` with the operator's key.
    #[must_use]
    pub fn up_to(
        operator: &impl Signer,
        mesh: &MeshId,
        node: NodeId,
        up_to: Incarnation,
        at: WallMs,
    ) -> Self {
        Self::unsigned(node, up_to, at).signed(operator, mesh)
    }

    const fn unsigned(node: NodeId, up_to: Incarnation, at: WallMs) -> Self {
        let from = Incarnation(0);
        Denial { node, from, up_to, at, signature: [0; 64], pass: None, freezes: None, list: None }
    }

    /// Signs that `node` is `frozen`, or no longer, with the operator's key or with the key of an
    /// admin whose pass is `own`. `serial` is the current time, and has to be above the date of the
    /// statement that this one replaces.
    #[must_use]
    pub fn freeze(
        key: &impl Signer,
        own: Option<Pass>,
        mesh: &MeshId,
        node: NodeId,
        frozen: bool,
        serial: WallMs,
    ) -> Self {
        let unsigned =
            Denial { freezes: Some(frozen), ..Self::unsigned(node, Incarnation(0), serial) };
        match own {
            Some(own) => unsigned.signed_as_admin(key, own, mesh),
            None => unsigned.signed(key, mesh),
        }
    }

    /// Signs a denial of the incarnations up to `up_to` with the `key` of an admin, whose pass is
    /// `own`.
    #[must_use]
    pub fn by_admin(
        key: &impl Signer,
        own: Pass,
        mesh: &MeshId,
        node: NodeId,
        up_to: Incarnation,
        at: WallMs,
    ) -> Self {
        Self::unsigned(node, up_to, at).signed_as_admin(key, own, mesh)
    }

    /// Signs this denial for ever again with a keep list. `key` is the one that has signed it.
    #[doc(hidden)]
    #[must_use]
    pub fn with_list(&self, key: &impl Signer, mesh: &MeshId, root: ListRoot, at: WallMs) -> Self {
        let list = Some(Box::new(root));
        let unsigned = Denial { list, ..Self::unsigned(self.node, Self::FOR_EVER, at) };
        match self.admin() {
            Some(own) => unsigned.signed_as_admin(key, own.clone(), mesh),
            None => unsigned.signed(key, mesh),
        }
    }

    fn signed_as_admin(self, key: &impl Signer, own: Pass, mesh: &MeshId) -> Self {
        let signature = own.sign_as_admin(key, &self.statement(mesh));
        Denial { signature, pass: Some(Box::new(own)), ..self }
    }

    /// Signs the denial with which the node of `key` leaves. Its records up to the incarnation
    /// `last` stay.
    #[must_use]
    pub fn of_itself<S: Signer + ?Sized>(
        key: &S,
        mesh: &MeshId,
        last: Incarnation,
        pass: Pass,
        at: WallMs,
    ) -> Self {
        let node = key.node_id();
        let from = Incarnation(last.0.saturating_add(1));
        Denial { from, pass: Some(Box::new(pass)), ..Self::unsigned(node, Self::FOR_EVER, at) }
            .signed(key, mesh)
    }

    fn signed<S: Signer + ?Sized>(self, key: &S, mesh: &MeshId) -> Self {
        let signature = key.sign(&self.statement(mesh));
        Denial { signature, ..self }
    }

    fn statement(&self, mesh: &MeshId) -> Vec<u8> {
        let mut w = Writer::with_capacity(128);
        let domain = match (self.freezes, &self.list) {
            (Some(_), _) => FREEZE_DOMAIN,
            (None, Some(_)) => LIST_DOMAIN,
            (None, None) if self.is_of_itself() => LEFT_DOMAIN,
            (None, None) => DOMAIN,
        };
        w.bytes(domain).bytes(&mesh.0);
        self.write_fields(&mut w);
        self.write_list(&mut w);
        w.into_vec()
    }

    fn write_list(&self, w: &mut Writer) {
        if let Some(list) = &self.list {
            w.bytes(&list.hash).u16(list.parts);
        }
    }

    /// The encoding can hold one incarnation: the last void one in an operator's denial, the
    /// last valid one in a node's own.
    fn write_fields(&self, w: &mut Writer) {
        let stays = self.from.0.wrapping_sub(1);
        let incarnation = match self.freezes {
            Some(true) => FREEZES,
            Some(false) => UNFREEZES,
            None if self.list.is_some() => HAS_LIST,
            None if self.is_of_itself() => stays,
            None => self.up_to.0,
        };
        w.bytes(&self.node.0).u64(incarnation).u64(self.at.0);
    }

    /// Checks that the operator of `mesh` or an admin signed the denial, or the node itself, which
    /// had a pass.
    ///
    /// # Errors
    /// Returns the reason if none of them did.
    pub fn check(&self, operator: &NodeId, mesh: &MeshId) -> Result<(), NotAdmitted> {
        let signer = match &self.pass {
            None => operator,
            // The encoding could not be told from that of a node that leaves.
            Some(pass) if !self.is_of_itself() && pass.terms().node == self.node => {
                return Err(NotAdmitted::OtherNode);
            }
            Some(pass) if !self.is_of_itself() => {
                let statement = self.statement(mesh);
                return pass.check_admin_signature(operator, mesh, &statement, &self.signature);
            }
            Some(pass) => {
                pass.check(&self.node, operator, mesh, self.at)?;
                &self.node
            }
        };
        check_signature(signer, &self.statement(mesh), &self.signature)
    }

    /// Encodes the denial.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::with_capacity(512);
        self.write_fields(&mut w);
        w.bytes(&self.signature);
        self.write_list(&mut w);
        if let Some(pass) = &self.pass {
            w.bytes(&pass.encode());
        }
        w.into_vec()
    }

    /// Decodes a denial without checking its signature; see [`Denial::check`].
    ///
    /// # Errors
    /// Returns [`NotAdmitted::Malformed`] if the bytes are not a denial.
    pub fn decode(bytes: &[u8]) -> Result<Self, NotAdmitted> {
        let mut r = Reader::new(bytes);
        let node = NodeId(r.array()?);
        let incarnation = Incarnation(r.u64()?);
        let at = WallMs(r.u64()?);
        let signature = r.array()?;
        let rest = r.rest();

        // A node that leaves may name any incarnation, also the one that marks a list.
        if incarnation.0 == HAS_LIST
            && !Pass::decode(rest).is_ok_and(|pass| pass.terms().node == node)
        {
            let mut r = Reader::new(rest);
            let list = Some(Box::new(ListRoot { hash: r.array()?, parts: r.u16()? }));
            let pass = optional_pass(r.rest())?;
            return Ok(Denial {
                signature,
                pass,
                list,
                ..Self::unsigned(node, Self::FOR_EVER, at)
            });
        }

        let pass = optional_pass(rest)?;
        if pass.as_ref().is_none_or(|pass| pass.terms().node != node) {
            let freezes =
                matches!(incarnation.0, FREEZES | UNFREEZES).then_some(incarnation.0 == FREEZES);
            let up_to = if freezes.is_some() { Incarnation(0) } else { incarnation };
            return Ok(Denial { signature, pass, freezes, ..Self::unsigned(node, up_to, at) });
        }
        let from = Incarnation(incarnation.0.checked_add(1).ok_or(NotAdmitted::Malformed)?);
        Ok(Denial { from, signature, pass, ..Self::unsigned(node, Self::FOR_EVER, at) })
    }

    /// `Some(true)` for a freeze, `Some(false)` for an unfreeze, and `None` for any other denial.
    #[must_use]
    pub const fn freezes(&self) -> Option<bool> {
        self.freezes
    }

    /// The first byte of the message that contains it.
    pub(crate) const fn tag(&self) -> u8 {
        if self.freezes.is_some() {
            Self::FREEZE_TAG
        } else if self.list.is_some() {
            Self::LIST_TAG
        } else {
            Self::TAG
        }
    }

    /// The root of its keep list, if it has one.
    #[doc(hidden)]
    #[must_use]
    pub fn list_root(&self) -> Option<ListRoot> {
        self.list.as_deref().copied()
    }

    /// Whether it keeps what the denying node held, instead of deleting all records of the node.
    #[must_use]
    pub fn keeps(&self) -> bool {
        self.list_root().is_some_and(|root| root.parts > 0)
    }

    /// The id of the admin that signed it; `None` for the operator's key and the node itself.
    #[must_use]
    pub fn signer(&self) -> Option<NodeId> {
        self.admin().map(|pass| pass.terms().node)
    }

    /// The total order of the freezes and unfreezes of a node, of which the greatest is in force.
    /// Between equal serial numbers the operator's wins, and then a freeze.
    pub(crate) const fn freeze_rank(&self) -> (WallMs, bool, Option<bool>, [u8; 64]) {
        (self.at, self.pass.is_none(), self.freezes, self.signature)
    }

    /// The incarnations whose records are void.
    #[must_use]
    pub(crate) const fn void(&self) -> RangeInclusive<Incarnation> {
        self.from..=self.up_to
    }

    /// Whether the denial is permanent.
    #[must_use]
    pub fn is_for_ever(&self) -> bool {
        self.up_to == Self::FOR_EVER
    }

    /// Whether the node signed it when it left.
    #[must_use]
    pub const fn is_of_itself(&self) -> bool {
        self.pass.is_some() && self.from.0 > 0
    }

    /// The pass of the admin that signed it, if one did.
    #[must_use]
    pub fn admin(&self) -> Option<&Pass> {
        if self.is_of_itself() { None } else { self.pass.as_deref() }
    }

    /// The pass of the node, if that has signed the denial when it left.
    #[must_use]
    pub fn own_pass(&self) -> Option<&Pass> {
        if self.is_of_itself() { self.pass.as_deref() } else { None }
    }

    /// The admin that signed it, and those that appointed that one.
    pub(crate) fn admins(&self) -> impl Iterator<Item = NodeId> {
        let chain = |pass| Pass::inviters(pass).chain([Pass::terms(pass).node]);
        self.admin().into_iter().flat_map(chain)
    }

    /// Whether the operator or an admin signed it, for ever.
    #[must_use]
    pub fn is_exclusion(&self) -> bool {
        self.is_for_ever() && !self.is_of_itself()
    }

    /// Whether the operator signed it, for ever. No other denial changes its effect.
    #[must_use]
    pub fn is_final(&self) -> bool {
        self.pass.is_none() && self.is_for_ever()
    }

    /// Whether this denial revokes `other`, because it is the operator's denial of an admin on whom
    /// that one depends. Admins cannot do that to each other: two that deny each other would leave
    /// replicas with different results.
    #[must_use]
    pub fn revokes(&self, other: &Denial) -> bool {
        self.is_final() && other.admins().any(|admin| admin == self.node)
    }

    /// Whether this denial invalidates `pass`, given that the denied node is one of its inviters.
    /// If that node left voluntarily, the passes that it signed stay valid until they expire,
    /// and the inviters and admins that it appointed stay too.
    #[must_use]
    pub fn voids(&self, pass: &Pass) -> bool {
        let last = self.at.0.saturating_add(Pass::LASTS.as_millis() as u64);
        let terms = pass.terms();
        let is_late = pass.inviter() == Some(self.node) && terms.until.0 > last && !terms.inviter;
        self.is_for_ever() && (is_late || !self.is_of_itself())
    }

    /// Whether this denial also ends the membership of the holder of `pass`, given that the denied
    /// node is one of its inviters. A member that it has only renewed needs another pass for its
    /// links, but stays a member (ADR 0155).
    #[doc(hidden)]
    #[must_use]
    pub fn excludes_holder_of(&self, pass: &Pass) -> bool {
        let is_replaceable = self.is_exclusion()
            && pass.is_only_renewed_by(&self.node)
            && pass.keeps_original_terms();
        self.voids(pass) && !is_replaceable
    }

    /// Whether this denial replaces `held`, another denial of the same node. The order is total, so
    /// that all nodes keep the same one: the higher `up_to` wins, then the operator's, then an
    /// admin's, then the one that leaves fewer records valid. A thief of a departed node's key can
    /// thus void its records, but cannot make the key valid again. Between signers of one kind, a
    /// denial with a list wins, and of two such the later one.
    #[must_use]
    pub(crate) fn supersedes(&self, held: &Denial) -> bool {
        let rank = |d: &Denial| {
            let date = if d.list.is_some() { u64::MAX - d.at.0 } else { d.at.0 };
            (Reverse(d.up_to), d.pass.is_some(), d.from, d.list.is_none(), date, d.signature)
        };
        rank(self) < rank(held)
    }
}

fn optional_pass(bytes: &[u8]) -> Result<Option<Box<Pass>>, NotAdmitted> {
    if bytes.is_empty() {
        return Ok(None);
    }
    Ok(Some(Box::new(Pass::decode(bytes)?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::{NEVER, Terms};
    use crate::identity::Keypair;

    const MESH: MeshId = MeshId([5; 32]);

    #[test]
    fn the_denial_that_excludes_most_wins_in_any_order() {
        let [operator, node] = [1, 2].map(|secret| Keypair::from_secret(&[secret; 32]));
        let id = node.node_id();
        let terms = Terms { node: id, region: None, inviter: false, may_lead: true, until: NEVER };
        let pass = Pass::by_operator(&operator, &MESH, terms);
        let up_to = |up_to: u64, at: u64| {
            Denial::up_to(&operator, &MESH, id, Incarnation(up_to), WallMs(at))
        };
        let left =
            |last: u64| Denial::of_itself(&node, &MESH, Incarnation(last), pass.clone(), WallMs(1));
        let admin = Keypair::from_secret(&[3; 32]);
        let own = Pass::for_admin(&operator, None, &MESH, admin.node_id());
        let by_admin = |up_to: u64| {
            Denial::by_admin(&admin, own.clone(), &MESH, id, Incarnation(up_to), WallMs(0))
        };
        // From the strongest to the weakest.
        let root = ListRoot { hash: [7; 32], parts: 1 };
        let all = [
            up_to(u64::MAX, 0).with_list(&operator, &MESH, ListRoot::EMPTY, WallMs(5)),
            up_to(u64::MAX, 0).with_list(&operator, &MESH, root, WallMs(4)),
            up_to(u64::MAX, 2),
            up_to(u64::MAX, 3),
            by_admin(u64::MAX).with_list(&admin, &MESH, root, WallMs(9)),
            by_admin(u64::MAX),
            left(3),
            left(7),
            left(HAS_LIST),
            left(u64::MAX - 1),
            up_to(9, 2),
            up_to(9, 3),
            by_admin(9),
            up_to(5, 1),
        ];
        for (at, strong) in all.iter().enumerate() {
            assert_eq!(strong.check(&operator.node_id(), &MESH), Ok(()));
            assert_eq!(Denial::decode(&strong.encode()).as_ref(), Ok(strong));
            assert!(all[at + 1..].iter().all(|weak| strong.supersedes(weak)));
            assert!(all[at..].iter().all(|weak| !weak.supersedes(strong)));
        }
    }
}
