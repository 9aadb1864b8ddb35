//! The id of a Raft group. It is here because a node's secret holds the id of the first group.

use knhk_mesh_core::identity::{Keypair, MeshId, NodeId, Scope, Signer};
use serde::{Deserialize, Serialize};

const DOMAIN: &[u8] = b"knhk-mesh group v1\0";

/// The public key of a node.
pub type NodeKey = [u8; 32];

/// Identifies a group. Of two groups of one scope, the greater one replaces the other.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct GroupId {
    pub epoch: u16,
    /// Its upper half is the start of the founder's key, except in groups of release 0.1.0.
    pub random: u64,
    /// Empty for the group of the mesh.
    pub region: String,
    /// By the operator's key, if the mesh has one. The group of the mesh passes its own on to the
    /// groups that it founds.
    pub signature: Vec<u8>,
}

impl GroupId {
    /// The id of a new group, which is not signed yet.
    pub fn new(epoch: u16, region: String, founder: NodeKey, random: u64) -> Self {
        let random = Self::mark_of(founder) << 32 | random >> 32;
        GroupId { epoch, random, region, signature: Vec::new() }
    }

    fn mark_of([a, b, c, d, ..]: NodeKey) -> u64 {
        u32::from_be_bytes([a, b, c, d]).into()
    }

    /// Whether `node` began this group, or the group of the mesh that founded it.
    pub fn was_founded_by(&self, node: NodeKey) -> bool {
        self.random >> 32 == Self::mark_of(node)
    }

    pub const fn scope(&self) -> Scope {
        if self.region.is_empty() { Scope::Mesh } else { Scope::Region }
    }

    fn statement(&self, mesh: &MeshId, region: &str) -> Vec<u8> {
        let fields = (mesh.0, self.epoch, self.random, region);
        // Encoding fails only for sequences of unknown length, and there are none.
        [DOMAIN, &postcard::to_allocvec(&fields).unwrap_or_default()].concat()
    }

    pub fn sign(&mut self, mesh: &MeshId, operator: &Keypair) {
        self.signature = operator.sign(&self.statement(mesh, &self.region)).to_vec();
    }

    pub fn is_signed(&self, mesh: &MeshId, operator: &NodeId) -> bool {
        let Ok(signature) = self.signature[..].try_into() else { return false };
        let covers = |region| operator.has_signed(&self.statement(mesh, region), signature);
        covers("") || covers(&self.region)
    }
}
