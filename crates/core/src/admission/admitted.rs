//! The proofs of admission of authors, in a mesh that requires admission.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Pass, Rights};
use crate::codec::{Reader, Writer};
use crate::config::{Admission, Settings};
use crate::error::Refused;
use crate::identity::NodeId;
use crate::time::WallMs;

/// A proof of admission taken from a member record, with the time of that record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proof {
    /// The node that was admitted.
    pub node: NodeId,
    /// When it presented the proof.
    pub at: WallMs,
    /// A [`Pass`], or what [`CheckProof`](crate::config::CheckProof) checks.
    pub proof: Bytes,
}

impl Proof {
    /// The maximum length of the proof in bytes: enough for a certificate signed with a large key.
    pub(crate) const MAX_LEN: usize = 4_096;

    /// Whether the proof admitted its node at the time `at`, ignoring the region. All replicas
    /// reach the same result.
    #[must_use]
    pub(crate) fn is_valid(&self, settings: &Settings) -> bool {
        match (&settings.admission, &settings.genesis.admission_key) {
            (Admission::Open, _) => true,
            (Admission::Proofs(proofs), _) => proofs.check(&self.node, &self.proof, self.at),
            (Admission::Passes, None) => false,
            (Admission::Passes, Some(operator)) => Pass::decode(&self.proof).is_ok_and(|pass| {
                pass.check(&self.node, operator, &settings.mesh, self.at).is_ok()
            }),
        }
    }

    /// The rights that the proof gives its node, unverified. One that cannot be read gives none.
    #[must_use]
    pub(crate) fn rights(&self, settings: &Settings) -> Rights {
        let list = match &settings.admission {
            Admission::Open => return Rights::all(),
            Admission::Proofs(proofs) => proofs.rights(&self.proof).map(|it| Rights::decode(&it)),
            Admission::Passes => {
                let pass = Pass::decode(&self.proof);
                return pass.map_or_else(|_| Rights::none(), |pass| pass.rights().clone());
            }
        };
        list.map_or(Rights::all(), |read| read.unwrap_or_else(|_| Rights::none()))
    }

    /// The length on the wire in bytes.
    #[must_use]
    pub(crate) const fn wire_len(&self) -> usize {
        32 + 8 + 2 + self.proof.len()
    }

    pub(crate) fn write(&self, w: &mut Writer) {
        w.bytes(&self.node.0).u64(self.at.0).u16(self.proof.len() as u16).bytes(&self.proof);
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        let node = NodeId(r.array()?);
        let at = WallMs(r.u64()?);
        let len = r.count(Self::MAX_LEN, 1)?;
        Ok(Proof { node, at, proof: Bytes::copy_from_slice(r.take(len)?) })
    }
}

/// The proofs of all known authors, and the rights in them. Empty if the mesh is open.
#[derive(Debug, Default)]
pub struct Admitted {
    proofs: BTreeMap<NodeId, (Proof, Rights)>,
    has_limited: bool,
}

impl Admitted {
    /// Whether there is a proof of `node`.
    #[must_use]
    pub(crate) fn contains(&self, node: &NodeId) -> bool {
        self.proofs.contains_key(node)
    }

    /// The proofs of these nodes, as far as they are known.
    pub(crate) fn of<'a>(&'a self, nodes: &'a [NodeId]) -> impl Iterator<Item = &'a Proof> {
        nodes.iter().filter_map(|node| self.proofs.get(node)).map(|(proof, _)| proof)
    }

    /// The rights in the proof of `node`, if that is known.
    #[must_use]
    pub(crate) fn rights_of(&self, node: &NodeId) -> Option<&Rights> {
        self.proofs.get(node).map(|(_, rights)| rights)
    }

    /// Whether any proof so far has had a list of rights. If not, nothing needs a check.
    #[must_use]
    pub(crate) const fn has_limited(&self) -> bool {
        self.has_limited
    }

    /// Whether `proof` is valid. The stored proof of a node is not verified again.
    #[must_use]
    pub(crate) fn is_valid(&self, settings: &Settings, proof: &Proof) -> bool {
        self.proofs.get(&proof.node).is_some_and(|(held, _)| held == proof)
            || proof.is_valid(settings)
    }

    /// Drops the proofs of all nodes for which `keep` returns false.
    pub(crate) fn retain(&mut self, keep: impl Fn(&NodeId) -> bool) {
        self.proofs.retain(|node, _| keep(node));
    }

    /// Whether the node already has a proof, needs none, or `proof` is valid. Stores a valid proof.
    pub(crate) fn admit(&mut self, settings: &Settings, proof: &Proof) -> bool {
        self.contains(&proof.node) || self.renew(settings, proof)
    }

    /// Replaces a node's proof with the one from its newest member record, if that is valid. Peers
    /// may no longer accept the old one, because the certificate authority's roots have changed.
    pub(crate) fn renew(&mut self, settings: &Settings, proof: &Proof) -> bool {
        if matches!(settings.admission, Admission::Open) {
            return true;
        }
        let is_new = self.proofs.get(&proof.node).is_none_or(|(held, _)| held.proof != proof.proof);
        let is_valid = is_new && proof.is_valid(settings);
        if is_valid {
            let rights = proof.rights(settings);
            self.has_limited |= !rights.is_all();
            self.proofs.insert(proof.node, (proof.clone(), rights));
        }
        is_valid
    }
}
