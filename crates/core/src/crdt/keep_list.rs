//! The keep list of a denial: the hashes of what still counts of the denied node (ADR 0170). A
//! thief can sign any number and any date, so the list names contents.
//!
//! The denial signs the root of a Merkle tree over the parts of its list. Each part contains the
//! denial, so that parts can arrive in any order.
//!
//! ```text
//!   u16 length, denial, u16 index, Merkle path, u8 0 (frames) or 1 (work), 1 to 1,024 hashes
//! ```

use std::collections::BTreeSet;

use sha2::{Digest as _, Sha256};

use crate::admission::{Denial, ListRoot};
use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::frame::{Hash, merkle};

const DOMAIN: &[u8] = b"knhk-mesh keep list v1\0";
const HASHES_PER_PART: usize = 1_024;

/// What still counts of a denied node.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct KeepList {
    /// The ids of the headers of its frames. A header binds the records of its frame.
    pub frames: BTreeSet<Hash>,
    /// The leaves of the done tasks that it has added, and of the results that it has reported.
    pub work: BTreeSet<Hash>,
}

/// One message of a [`KeepList`]. Its hashes are those that its denial names, but the signature of
/// that denial may not have been checked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeepListPart {
    pub(crate) denial: Denial,
    pub(crate) index: u16,
    path: Vec<Hash>,
    is_work: bool,
    hashes: Vec<Hash>,
}

impl KeepList {
    /// Whether the frame whose header has this id is kept.
    #[must_use]
    pub fn has_frame(&self, id: &Hash) -> bool {
        self.frames.contains(id)
    }

    /// Whether the task or the result with this leaf is kept.
    #[must_use]
    pub fn has_work(&self, leaf: &Hash) -> bool {
        self.work.contains(leaf)
    }

    /// Whether nothing is kept.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty() && self.work.is_empty()
    }

    pub(crate) fn add_part(&mut self, part: &KeepListPart) {
        let set = if part.is_work { &mut self.work } else { &mut self.frames };
        set.extend(&part.hashes);
    }

    /// Splits the list into parts. `sign` makes the denial for their root.
    pub(crate) fn to_parts(&self, sign: impl FnOnce(ListRoot) -> Denial) -> Vec<KeepListPart> {
        let mut chunks: Vec<(bool, Vec<Hash>)> = Vec::new();
        for (is_work, set) in [(false, &self.frames), (true, &self.work)] {
            let hashes = Vec::from_iter(set.iter().copied());
            chunks.extend(hashes.chunks(HASHES_PER_PART).map(|chunk| (is_work, chunk.to_vec())));
        }

        // That is 67 million hashes, far more than the slots of an author and a table hold.
        chunks.truncate(u16::MAX.into());
        if chunks.is_empty() {
            return Vec::new();
        }

        let leaves = Vec::from_iter(chunks.iter().map(|(is_work, hashes)| leaf(*is_work, hashes)));
        let tree = merkle::tree(&leaves);
        let denial = sign(ListRoot { hash: tree[tree.len() - 1], parts: leaves.len() as u16 });

        let mut parts = Vec::new();
        for (index, (is_work, hashes)) in (0..=u16::MAX).zip(chunks) {
            let path = merkle::path_in(&tree, leaves.len(), index);
            parts.push(KeepListPart { denial: denial.clone(), index, path, is_work, hashes });
        }
        parts
    }
}

fn leaf(is_work: bool, hashes: &[Hash]) -> Hash {
    let mut hash = Sha256::new();
    hash.update(DOMAIN);
    hash.update([u8::from(is_work)]);
    hash.update(hashes.as_flattened());
    hash.finalize().into()
}

impl KeepListPart {
    /// The first byte of a message that contains a part.
    pub(crate) const TAG: u8 = 9;

    /// The message, with its tag.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let denial = self.denial.encode();
        let mut w = Writer::with_capacity(denial.len() + self.hashes_len() + 6);
        w.u8(Self::TAG).u16(denial.len() as u16).bytes(&denial);
        w.u16(self.index).bytes(self.path.as_flattened());
        w.u8(u8::from(self.is_work)).bytes(self.hashes.as_flattened());
        w.into_vec()
    }

    /// Decodes a message, and checks that its hashes belong to the list of its denial.
    pub(crate) fn decode(message: &[u8]) -> Result<Self, Refused> {
        let mut r = Reader::new(message);
        let (tag, len) = (r.u8()?, r.u16()?);
        let denial = Denial::decode(r.take(len.into())?).map_err(|_| Refused::Malformed)?;
        let root = denial.list_root().ok_or(Refused::Malformed)?;

        let index = r.u16()?;
        if tag != Self::TAG || index >= root.parts {
            return Err(Refused::Malformed);
        }
        let path_len = merkle::siblings(index.into(), root.parts.into());
        let path: Vec<Hash> = r.take(size_of::<Hash>() * path_len)?.as_chunks::<32>().0.to_vec();

        let kind = r.u8()?;
        let (hashes, rest) = r.rest().as_chunks::<32>();
        if kind > 1 || !rest.is_empty() || !(1..=HASHES_PER_PART).contains(&hashes.len()) {
            return Err(Refused::Malformed);
        }

        let is_work = kind == 1;
        let proven =
            merkle::root_over(leaf(is_work, hashes), index.into(), root.parts.into(), &path);
        if proven != Some(root.hash) {
            return Err(Refused::Root);
        }
        Ok(KeepListPart { denial, index, path, is_work, hashes: hashes.to_vec() })
    }

    /// The bytes that its hashes and their path take.
    pub(crate) const fn hashes_len(&self) -> usize {
        size_of::<Hash>() * (self.hashes.len() + self.path.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{Keypair, MeshId, NodeId, Signer as _};
    use crate::time::WallMs;

    const MESH: MeshId = MeshId([5; 32]);

    fn parts_of(frames: u32, work: u32) -> (KeepList, Vec<KeepListPart>) {
        let hash = |number: u32| -> Hash { Sha256::digest(number.to_le_bytes()).into() };
        let list = KeepList {
            frames: (0..frames).map(hash).collect(),
            work: (frames..frames + work).map(hash).collect(),
        };

        let key = Keypair::from_secret(&[1; 32]);
        let plain = Denial::sign(&key, &MESH, NodeId([2; 32]), WallMs(3));
        let parts = list.to_parts(|root| plain.with_list(&key, &MESH, root, plain.at));
        assert!(parts.iter().all(|part| part.denial.check(&key.node_id(), &MESH).is_ok()));
        (list, parts)
    }

    #[test]
    fn a_long_list_is_the_same_after_its_parts_were_sent() {
        let (list, parts) = parts_of(200_000, 1_025);
        assert_eq!(parts.len(), 196 + 2);

        let mut received = KeepList::default();
        for part in parts.iter().rev() {
            received.add_part(&KeepListPart::decode(&part.encode()).unwrap());
        }
        assert_eq!(received, list);
    }

    #[test]
    fn no_byte_of_a_part_can_be_changed() {
        let operator = Keypair::from_secret(&[1; 32]).node_id();
        let message = parts_of(2, 2).1[0].encode();
        for at in 0..message.len() {
            let mut changed = message.clone();
            changed[at] ^= 1;
            let decoded = KeepListPart::decode(&changed);
            assert!(!decoded.is_ok_and(|part| part.denial.check(&operator, &MESH).is_ok()), "{at}");
            assert!(KeepListPart::decode(&message[..at]).is_err(), "{at}");
        }
    }
}
