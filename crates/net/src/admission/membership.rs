//! The membership of a node: the genesis of its mesh and its own pass. With this file in its data
//! folder, a node starts without any other setting.
//!
//! The file has the bytes that an inviter sends. Its first byte is 1, like its format version, and
//! the signature of the pass covers all of it. A later format would use the envelope of [`sealed`].

use std::path::Path;

use knhk_mesh_core::admission::{NEVER, Pass, Terms};
use knhk_mesh_core::codec::Reader;
use knhk_mesh_core::identity::{Genesis, MeshId, NodeId, Signer};
use knhk_mesh_core::time::WallMs;

use super::{AdmissionError, NotAdmitted};
use crate::fs::new_file;
use crate::fs::sealed::{self, Unreadable};

const FILE: &str = "membership";
const FORMAT: u32 = sealed::UNFRAMED;
/// The read limit, with headroom for later formats.
const MAX_BYTES: u64 = 1 << 20;

/// The mesh to which a node belongs, and its pass. It is not secret, because only the holder of the
/// node's key can use it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Membership {
    /// The properties of the mesh.
    pub genesis: Genesis,
    /// The pass of the node.
    pub pass: Pass,
}

impl Membership {
    /// The membership of `node`, which founds the mesh of `operator`.
    #[must_use]
    pub fn found(operator: &impl Signer, genesis: Genesis, node: NodeId) -> Self {
        let genesis = Genesis { admission_key: Some(operator.node_id()), ..genesis };
        let terms = Terms { node, region: None, inviter: true, may_lead: true, until: NEVER };
        let pass = Pass::by_operator(operator, &genesis.mesh_id(), terms);
        Membership { genesis, pass }
    }

    /// The id of the mesh.
    #[must_use]
    pub fn mesh_id(&self) -> MeshId {
        self.genesis.mesh_id()
    }

    /// Checks whether the pass admits `node` at `now`.
    ///
    /// # Errors
    /// [`NotAdmitted`] says why not.
    pub fn check(&self, node: &NodeId, now: WallMs) -> Result<(), NotAdmitted> {
        let operator = self.genesis.admission_key.as_ref().ok_or(NotAdmitted::Signature)?;
        self.pass.check(node, operator, &self.mesh_id(), now)
    }

    /// Reads the membership in a data folder; `None` if there is none.
    ///
    /// # Errors
    /// [`AdmissionError`] if the file is damaged, is newer, or cannot be read.
    pub fn read(folder: impl AsRef<Path>) -> Result<Option<Self>, AdmissionError> {
        let path = folder.as_ref().join(FILE);
        let read = new_file::read(&path, MAX_BYTES);
        let bytes = read.map_err(|source| AdmissionError::Io { path: path.clone(), source })?;
        let Some(bytes) = bytes else { return Ok(None) };
        Self::of_file(&bytes).map(Some).map_err(|why| AdmissionError::unreadable(path, why, FORMAT))
    }

    fn of_file(bytes: &[u8]) -> Result<Self, Unreadable> {
        let (_, content) = sealed::open(bytes, FORMAT)?;
        // Check only the signature: an expired pass, or that of another node, is not damage.
        let is_signed = |read: &Self| read.check(&read.pass.terms().node, WallMs(0)).is_ok();
        Self::decode(content).ok().filter(is_signed).ok_or(Unreadable::Damaged)
    }

    /// Replaces the membership in a data folder. Blocks on the disk.
    ///
    /// # Errors
    /// [`AdmissionError::Io`]; the old file is unchanged.
    pub fn write(&self, folder: &Path) -> Result<(), AdmissionError> {
        let path = folder.join(FILE);
        let written = new_file::replace(&path, &self.encode());
        written.map_err(|source| AdmissionError::Io { path, source })
    }

    /// The file that [`Membership::write`] would write.
    #[doc(hidden)]
    #[must_use]
    pub fn to_file(&self) -> Vec<u8> {
        self.encode()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        [self.genesis.encode(), self.pass.encode()].concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, NotAdmitted> {
        let mut r = Reader::new(bytes);
        let genesis = Genesis::read(&mut r)?;
        Ok(Membership { genesis, pass: Pass::decode(r.rest())? })
    }
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::identity::Keypair;

    use super::*;

    #[test]
    fn every_flipped_bit_and_every_cut_is_damage() {
        let [operator, inviter] = [1, 2].map(|secret| Keypair::from_secret(&[secret; 32]));
        let founder = Membership::found(&operator, Genesis::default(), inviter.node_id());
        let region = Some("eu".into());
        let node = NodeId([3; 32]);
        let terms = Terms { node, region, inviter: false, may_lead: true, until: WallMs(9) };
        let pass =
            Pass::sign(&inviter, Some(founder.pass.clone()), &founder.mesh_id(), terms, None);
        for membership in [Membership { pass, ..founder.clone() }, founder] {
            let whole = membership.encode();
            assert_eq!(Membership::of_file(&whole), Ok(membership));
            assert_eq!(Membership::of_file(&sealed::seal(2, &whole)), Err(Unreadable::Newer(2)));
            for at in 0..whole.len() {
                assert_eq!(Membership::of_file(&whole[..at]), Err(Unreadable::Damaged), "{at}");
                for bit in 0..8 {
                    let mut bytes = whole.clone();
                    bytes[at] ^= 1 << bit;
                    assert_eq!(Membership::of_file(&bytes), Err(Unreadable::Damaged), "{at} {bit}");
                }
            }
        }
    }
}
