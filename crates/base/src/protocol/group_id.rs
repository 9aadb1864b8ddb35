//! The id of a Raft group. It is here because a node's secret holds the id of the first group.

use knhk_mesh_core::admission::Pass;
use knhk_mesh_core::identity::{Keypair, MeshId, NodeId, Scope, Signer};
use serde::{Deserialize, Serialize};

const DOMAIN: &[u8] = b"knhk-mesh group v1\0";
/// Stands in place of the signature in an id that a delegate has signed. No key signs like this.
const DELEGATED: [u8; 64] = [0; 64];

/// The public key of a node.
pub type NodeKey = [u8; 32];

/// Identifies a Raft group. Of two groups in one scope, the one with the greater id wins.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct GroupId {
    /// Incremented by each recovery.
    pub epoch: u16,
    /// The upper 32 bits are the start of the founder's key, except in groups of release 0.1.0.
    pub random: u64,
    /// The region; empty for the mesh-wide group.
    pub region: String,
    /// If the mesh has an operator: its signature, that of an admin followed by its pass, or from
    /// protocol version 8 on, 64 zeros followed by the proof of a delegate (ADR 0180).
    /// Regional groups inherit the signature of the mesh-wide group that founds them.
    pub signature: Vec<u8>,
}

impl GroupId {
    /// The id of a new group, which is not signed yet.
    pub fn new(epoch: u16, region: String, founder: NodeKey, random: u64) -> Self {
        let random = Self::key_prefix(founder) << 32 | random >> 32;
        GroupId { epoch, random, region, signature: Vec::new() }
    }

    fn key_prefix([a, b, c, d, ..]: NodeKey) -> u64 {
        u32::from_be_bytes([a, b, c, d]).into()
    }

    /// Whether `node` began this group, or the mesh-wide group that founded it.
    pub fn was_begun_by(&self, node: NodeKey) -> bool {
        self.random >> 32 == Self::key_prefix(node)
    }

    /// Whether `node` has the rights of this group's founder. A delegate that began it has none.
    pub fn was_founded_by(&self, node: NodeKey) -> bool {
        self.was_begun_by(node) && self.delegate_proof().is_none()
    }

    /// The encoded proof, if a delegate has signed this id. It is not verified.
    pub fn delegate_proof(&self) -> Option<&[u8]> {
        self.signature.strip_prefix(&DELEGATED)
    }

    /// Puts the encoded proof of a delegate in place of a signature.
    pub fn set_delegate_proof(&mut self, proof: &[u8]) {
        self.signature = [&DELEGATED, proof].concat();
    }

    /// Whether the group is mesh-wide or regional.
    pub const fn scope(&self) -> Scope {
        if self.region.is_empty() { Scope::Mesh } else { Scope::Region }
    }

    fn signed_bytes(&self, mesh: &MeshId, region: &str) -> Vec<u8> {
        let fields = (mesh.0, self.epoch, self.random, region);
        // Encoding fails only for sequences of unknown length, and there are none.
        [DOMAIN, &postcard::to_vec(&fields).unwrap_or_default()].concat()
    }

    /// Signs the id with the operator's key.
    pub fn sign(&mut self, mesh: &MeshId, operator: &Keypair) {
        self.signature = operator.sign(&self.signed_bytes(mesh, &self.region)).to_vec();
    }

    /// Signs the id with the `key` of an admin, whose pass is `own`.
    pub fn sign_as_admin(&mut self, mesh: &MeshId, key: &Keypair, own: &Pass) {
        let signature = own.sign_as_admin(key, &self.signed_bytes(mesh, &self.region));
        self.signature = [&signature[..], &own.encode()].concat();
    }

    /// Whether `operator` or an admin signed this id, or that of the mesh-wide group that founded
    /// it. A group outlives the admin that started it, so denials do not matter.
    pub fn is_signed(&self, mesh: &MeshId, operator: &NodeId) -> bool {
        let Some((signature, pass)) = self.signature.split_first_chunk() else { return false };
        let covers = |region| {
            let statement = self.signed_bytes(mesh, region);
            if pass.is_empty() {
                return operator.has_signed(&statement, signature);
            }
            Pass::decode(pass)
                .and_then(|pass| pass.check_admin_signature(operator, mesh, &statement, signature))
                .is_ok()
        };
        covers("") || covers(&self.region)
    }
}
