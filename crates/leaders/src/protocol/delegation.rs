//! The signatures by which a member without the rights of an admin proves that it may begin an
//! epoch (ADR 0180). They verify with the genesis alone:
//!
//! ```text
//!   a group that an admin signed, and the pass of its founder
//!        └─signs─► a voter or learner ─signs─► ... ─signs─► the delegate ─signs─► the new id
//! ```
//!
//! A chain shows that a leader has once trusted a node, and not that it still does.
//! `announcements/succession.rs` decides whether a node follows a group with a valid proof.

use knhk_mesh_core::admission::Pass;
use knhk_mesh_core::identity::{MeshId, NodeId, Signer};
use knhk_mesh_core::time::WallMs;
use serde::{Deserialize, Serialize};

use super::{GroupId, NodeKey, decode, encode};

const LINK_DOMAIN: &[u8] = b"knhk-mesh delegation v1\0";
const GROUP_DOMAIN: &[u8] = b"knhk-mesh delegated group v1\0";

/// The most links of a chain.
const MAX_LINKS: usize = 16;
/// How many epochs delegates can add to one that an admin has signed.
pub const MAX_EPOCHS: u16 = 64;

/// The signature by which the holder of a chain makes a node its delegate.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Link {
    /// The delegate.
    pub node: NodeKey,
    /// The region of the groups that it may sign; empty for all groups.
    pub region: String,
    signature: Vec<u8>,
}

/// The links from a member with the rank of a founder to a delegate.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Chain {
    /// A group that the operator or an admin has signed.
    base: GroupId,
    /// The node that signs the first link.
    first: NodeKey,
    /// The pass of that node.
    pass: Vec<u8>,
    links: Vec<Link>,
}

/// The delegates of a leader, in its announcement.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Delegations {
    /// The chain of the leader, if it has one.
    pub chain: Option<Chain>,
    /// Each of them continues that chain.
    pub links: Vec<Link>,
}

/// What stands for the signature in the id of a group that a delegate has begun.
#[derive(Serialize, Deserialize)]
pub struct Proof {
    /// The region of the signed id. A regional group inherits the proof of the mesh-wide one.
    pub region: String,
    /// Its holder has signed the id.
    pub chain: Chain,
    signature: Vec<u8>,
}

fn has_signed(node: NodeKey, statement: &[u8], signature: &[u8]) -> bool {
    signature.try_into().is_ok_and(|signature| NodeId(node).has_signed(statement, signature))
}

/// Whether the right for the groups of `granted` includes those of `region`.
fn includes(granted: &str, region: &str) -> bool {
    granted.is_empty() || granted == region
}

impl Chain {
    /// The chain without links of the holder of `pass`, who leads `group`. It may not be valid.
    pub fn begin(group: &GroupId, pass: &Pass) -> Chain {
        let base = Proof::of(group).map_or_else(|| group.clone(), |proof| proof.chain.base);
        Chain { base, first: pass.terms().node.0, pass: pass.encode(), links: Vec::new() }
    }

    /// The node at its end.
    pub fn holder(&self) -> NodeKey {
        self.links.last().map_or(self.first, |link| link.node)
    }

    /// All its nodes, from the first one to the holder.
    pub(crate) fn nodes(&self) -> impl DoubleEndedIterator<Item = NodeKey> {
        [self.first].into_iter().chain(self.links.iter().map(|link| link.node))
    }

    /// Whether its holder may sign groups of `region`.
    pub(crate) fn covers(&self, region: &str) -> bool {
        includes(self.links.last().map_or(&self.base.region, |link| &link.region), region)
    }

    /// The chain with the least key leaves the most epochs, and then the most links.
    pub(crate) const fn preference(&self) -> (u16, usize) {
        (u16::MAX - self.base.epoch, self.links.len())
    }

    /// Whether a further link would make it too long.
    pub(crate) const fn is_full(&self) -> bool {
        self.links.len() >= MAX_LINKS
    }

    fn link_statement(&self, mesh: &MeshId, node: NodeKey, region: &str) -> Vec<u8> {
        let base = &self.base;
        let fields = (mesh.0, base.epoch, base.random, &base.region, node, region);
        [LINK_DOMAIN, &encode(&fields)].concat()
    }

    /// Makes `node` a delegate for `region`, with the `key` of the holder.
    pub fn delegate(&self, mesh: &MeshId, key: &impl Signer, node: NodeKey, region: &str) -> Link {
        let signature = key.sign(&self.link_statement(mesh, node, region)).to_vec();
        Link { node, region: region.to_owned(), signature }
    }

    /// The chain of the delegate in `link`.
    #[must_use]
    pub fn with(&self, link: Link) -> Chain {
        let mut longer = self.clone();
        longer.links.push(link);
        longer
    }

    /// Whether all its signatures count. It does not know who was denied since.
    pub(crate) fn is_valid(&self, mesh: &MeshId, operator: &NodeId) -> bool {
        if self.links.len() > MAX_LINKS || !self.begins_with_founder(mesh, operator) {
            return false;
        }

        let mut signer = self.first;
        let mut granted = &self.base.region;
        for Link { node, region, signature } in &self.links {
            let statement = self.link_statement(mesh, *node, region);
            if !includes(granted, region) || !has_signed(signer, &statement, signature) {
                return false;
            }
            signer = *node;
            granted = region;
        }
        true
    }

    /// Whether the first node has the rank of `members::may_displace` in the base.
    fn begins_with_founder(&self, mesh: &MeshId, operator: &NodeId) -> bool {
        let Ok(pass) = Pass::decode(&self.pass) else { return false };
        let has_rank = self.base.was_founded_by(self.first)
            || pass.is_admin()
            || (pass.terms().inviter && pass.inviter().is_none());

        // A group outlives the passes that it began with, so this checks them at time zero.
        has_rank
            && pass.may_lead()
            && pass.check(&NodeId(self.first), operator, mesh, WallMs(0)).is_ok()
            && self.base.is_signed(mesh, operator)
    }

    /// It covers the chain, or anybody could make a greater id from another chain of the signer.
    fn group_statement(&self, mesh: &MeshId, group: &GroupId, region: &str) -> Vec<u8> {
        [GROUP_DOMAIN, &encode(&(mesh.0, group.epoch, group.random, region, self))].concat()
    }

    /// Signs `group` with the `key` of the holder.
    pub fn sign(self, mesh: &MeshId, key: &impl Signer, group: &mut GroupId) {
        let signature = key.sign(&self.group_statement(mesh, group, &group.region)).to_vec();
        let proof = Proof { region: group.region.clone(), chain: self, signature };
        group.set_delegate_proof(&encode(&proof));
    }
}

impl Delegations {
    /// The chains that they give to `node`, unverified.
    pub fn chains_of(&self, node: NodeKey) -> Vec<Chain> {
        let Some(chain) = &self.chain else { return Vec::new() };
        if chain.holder() == node {
            return vec![chain.clone()];
        }

        // A node has one link as a voter or learner, and one as the leader of a region.
        let links = self.links.iter().filter(|link| link.node == node).take(2);
        links.map(|link| chain.with(link.clone())).collect()
    }
}

impl Proof {
    /// The proof of `group`, unverified; `None` unless it has one that can be read.
    pub fn of(group: &GroupId) -> Option<Proof> {
        decode(group.delegate_proof()?).ok()
    }

    /// Whether a delegate has signed `group`, or the mesh-wide group that founded it.
    pub(crate) fn is_valid_in(group: &GroupId, mesh: &MeshId, operator: &NodeId) -> bool {
        let Some(proof) = Proof::of(group) else { return false };
        // Other bytes for the same proof would be another id.
        if group.delegate_proof() != Some(&encode(&proof)) {
            return false;
        }

        let Proof { region, chain, signature } = proof;
        let added_epochs = group.epoch.saturating_sub(chain.base.epoch);
        (1..=MAX_EPOCHS).contains(&added_epochs)
            && includes(&region, &group.region)
            && chain.covers(&region)
            && group.was_begun_by(chain.holder())
            && has_signed(chain.holder(), &chain.group_statement(mesh, group, &region), &signature)
            && chain.is_valid(mesh, operator)
    }
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::admission::Terms;
    use knhk_mesh_core::identity::Keypair;

    use super::*;

    const MESH: MeshId = MeshId([3; 32]);
    const OPERATOR: u8 = 100;
    const FOUNDER: u8 = 101;

    fn key(number: u8) -> Keypair {
        Keypair::from_secret(&[number; 32])
    }

    fn id(number: u8) -> NodeKey {
        key(number).node_id().0
    }

    fn terms(node: u8) -> Terms {
        let node = NodeId(id(node));
        Terms { node, region: None, until: WallMs(1), inviter: false, may_lead: true }
    }

    /// The chain without links of the holder of a pass, in a group of epoch 5.
    fn begin(terms: Terms) -> Chain {
        let mut base = GroupId::new(5, String::new(), id(FOUNDER), 7);
        base.sign(&MESH, &key(OPERATOR));
        Chain::begin(&base, &Pass::by_operator(&key(OPERATOR), &MESH, terms))
    }

    fn extend(chain: &Chain, signer: u8, node: u8, region: &str) -> Chain {
        chain.with(chain.delegate(&MESH, &key(signer), id(node), region))
    }

    fn signed(chain: &Chain, signer: u8, epoch: u16, region: &str) -> GroupId {
        let mut group = GroupId::new(epoch, region.into(), id(signer), 9);
        chain.clone().sign(&MESH, &key(signer), &mut group);
        group
    }

    fn is_valid(group: &GroupId) -> bool {
        Proof::is_valid_in(group, &MESH, &key(OPERATOR).node_id())
    }

    #[test]
    fn only_the_holder_of_an_unbroken_chain_signs_and_it_is_no_founder() {
        let root = begin(terms(FOUNDER));
        let chain = extend(&root, FOUNDER, 1, "");
        let group = signed(&chain, 1, 6, "");
        assert!(is_valid(&group));
        assert!(group.was_begun_by(id(1)) && !group.was_founded_by(id(1)));
        assert!(!group.is_signed(&MESH, &key(OPERATOR).node_id()));
        assert!(!Proof::is_valid_in(&group, &MeshId([4; 32]), &key(OPERATOR).node_id()));
        assert!(!Proof::is_valid_in(&group, &MESH, &key(1).node_id()));

        assert!(!is_valid(&signed(&chain, 2, 6, "")), "the chain of another");
        assert!(!is_valid(&signed(&extend(&root, 2, 2, ""), 2, 6, "")), "its own link");
    }

    #[test]
    fn a_chain_begins_with_the_founder_or_an_inviter_of_the_operator_that_may_lead() {
        assert!(!is_valid(&signed(&begin(terms(1)), 1, 6, "")));
        let inviter = Terms { inviter: true, ..terms(1) };
        assert!(is_valid(&signed(&begin(inviter.clone()), 1, 6, "")));
        assert!(!is_valid(&signed(&begin(Terms { may_lead: false, ..inviter }), 1, 6, "")));

        let mut unsigned = begin(terms(FOUNDER));
        unsigned.base.epoch = 900;
        assert!(!is_valid(&signed(&unsigned, FOUNDER, 901, "")));
    }

    #[test]
    fn delegates_use_a_bounded_number_of_epochs_and_links() {
        let mut chain = extend(&begin(terms(FOUNDER)), FOUNDER, 1, "");
        for (epoch, counts) in [(5, false), (6, true), (69, true), (70, false), (u16::MAX, false)] {
            assert_eq!(is_valid(&signed(&chain, 1, epoch, "")), counts, "{epoch}");
        }

        for holder in 1..16 {
            assert!(!chain.is_full());
            chain = extend(&chain, holder, holder + 1, "");
        }
        let group = signed(&chain, 16, 6, "");
        assert!(chain.is_full() && is_valid(&group) && group.signature.len() < 2_048);
        assert!(!is_valid(&signed(&extend(&chain, 16, 17, ""), 17, 6, "")));
    }

    #[test]
    fn the_delegate_of_a_region_signs_for_no_other_group() {
        let chain = extend(&begin(terms(FOUNDER)), FOUNDER, 1, "eu");
        let group = signed(&chain, 1, 6, "eu");
        assert!(is_valid(&group));
        for region in ["", "us"] {
            assert!(!is_valid(&signed(&chain, 1, 6, region)));
            assert!(!is_valid(&signed(&extend(&chain, 1, 2, region), 2, 6, region)));
            assert!(!is_valid(&GroupId { region: region.into(), ..group.clone() }));
        }

        let of_mesh = signed(&begin(terms(FOUNDER)), FOUNDER, 6, "");
        assert!(is_valid(&GroupId { region: "eu".into(), ..of_mesh }), "a region inherits it");
    }

    #[test]
    fn nobody_makes_a_second_id_from_a_signed_one() {
        let group = signed(&extend(&begin(terms(FOUNDER)), FOUNDER, 1, ""), 1, 6, "");
        assert!(!is_valid(&GroupId { epoch: 7, ..group.clone() }));
        assert!(!is_valid(&GroupId { random: group.random + 1, ..group.clone() }));

        let mut longer = group.clone();
        longer.signature.push(0);
        assert!(!is_valid(&longer));
        for at in 0..group.signature.len() {
            let mut changed = group.clone();
            changed.signature[at] ^= 1;
            assert!(!is_valid(&changed), "byte {at}");
        }
    }
}
