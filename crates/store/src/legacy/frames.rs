//! Reads and verifies the signed messages that release 5034089 stored. Their payloads and Merkle
//! trees have the current format. They differ in that the header has a scope class and extensions,
//! a record has an agent number, and any slot can hold a long payload.

use std::collections::HashSet;

use knhk_mesh_core::codec::Reader;
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::frame::{Hash, Kind, RecordHead, Slot, merkle};
use knhk_mesh_core::hash;
use knhk_mesh_core::identity::{MeshId, NodeId};
use knhk_mesh_core::time::Hlc;
use sha2::{Digest as _, Sha256};

const FRAME: u8 = 1;
const PROOF: u8 = 2;
const HEAD: u8 = 3;
const FIELDS_LEN: usize = 152;

/// A position in a node's chain: incarnation and sequence number.
pub(super) type Age = (u64, u64);

/// The header fields that the upgrade needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct OldHeader {
    /// The position of its last record.
    pub(super) last: Age,
    pub(super) floor: Age,
    pub(super) hlc_max: Hlc,
    pub(super) root: Hash,
}

#[derive(Clone, Debug)]
pub(super) struct OldRecord {
    pub(super) age: Age,
    /// The floor in the header of its frame.
    pub(super) floor: Age,
    pub(super) head: RecordHead,
    pub(super) agent: u32,
    pub(super) payload: Vec<u8>,
}

/// Verifies the messages of one node.
pub(super) struct Verifier {
    node: NodeId,
    mesh: MeshId,
    /// The headers whose signatures were checked. Each record has a copy of its header.
    checked: HashSet<Vec<u8>>,
}

impl Verifier {
    pub(super) fn new(node: NodeId, mesh: MeshId) -> Self {
        Verifier { node, mesh, checked: HashSet::new() }
    }

    /// The header and the records of a message, if the node signed all of them.
    pub(super) fn read(&mut self, message: &[u8]) -> Result<(OldHeader, Vec<OldRecord>), Refused> {
        let mut r = Reader::new(message);
        let tag = r.u8()?;
        let fields = r.take(FIELDS_LEN)?;
        let mut f = Reader::new(fields);
        let [_version, _flags, class, _reserved] = f.array()?;
        let (count, extensions_len) = (usize::from(f.u16()?), usize::from(f.u16()?));
        let (_body_len, _reserved, author) = (f.u32()?, f.u32()?, NodeId(f.array()?));
        let (incarnation, seq_lo, hlc_max) = (f.u64()?, f.u64()?, Hlc(f.u64()?));
        let (floor, _previous_root, root) = ((f.u64()?, f.u64()?), f.take(32)?, f.array()?);
        let (signature, extensions) = (r.array()?, r.take(extensions_len)?);
        let signed = [b"knhk-mesh frame v1\0", &self.mesh.0[..], fields, extensions].concat();
        if !self.checked.contains(&signed) {
            if author != self.node || !author.has_signed(&signed, &signature) {
                return Err(Refused::Signature);
            }
            self.checked.insert(signed);
        }

        let key = Sha256::new().chain_update(b"knhk-mesh leaf v1\0").chain_update(self.mesh.0);
        let key = key.chain_update([class]).chain_update(author.0);
        let key: Hash = key.chain_update(incarnation.to_le_bytes()).finalize().into();
        let held = match tag {
            FRAME => count,
            PROOF => usize::from(r.u16()?),
            HEAD => 0,
            _ => return Err(Refused::Malformed),
        };
        let (mut records, mut leaves) = (Vec::new(), Vec::new());
        for next in 0..held {
            let index = if tag == PROOF { usize::from(r.u16()?) } else { next };
            let steps = if tag == PROOF { merkle::siblings(index, count) } else { 0 };
            let path = r.take(32 * steps)?.as_chunks().0;
            let age = (incarnation, seq_lo.saturating_add(index as u64));
            let start = message.len() - r.remaining();
            records.push(read_record(&mut r, age, floor)?);
            let leaf = leaf(&key, age.1, &message[start..message.len() - r.remaining()]);
            if tag == PROOF && merkle::root_over(leaf, index, count, path) != Some(root) {
                return Err(Refused::Root);
            }
            leaves.push(leaf);
        }
        if count == 0 || (tag == FRAME && merkle::root(&leaves) != root) {
            return Err(Refused::Root);
        }
        r.end()?;
        let last = (incarnation, seq_lo.saturating_add(count as u64 - 1));
        Ok((OldHeader { last, floor, hlc_max, root }, records))
    }
}

fn leaf(key: &Hash, seq: u64, record: &[u8]) -> Hash {
    let mut prefix = [0; hash::PREFIX];
    prefix[..8].copy_from_slice(&seq.to_le_bytes());
    prefix[8..].copy_from_slice(&(record.len() as u32).to_le_bytes());
    hash::padded(key, &[(prefix, record)])[0]
}

fn read_record(r: &mut Reader<'_>, age: Age, floor: Age) -> Result<OldRecord, Refused> {
    let (slot, kind, flags) = (Slot(r.u16()?), Kind(r.u8()?), r.u8()?);
    let (agent, hlc, ttl_ds) = (r.u32()?, Hlc(r.u64()?), r.u32()?);
    let (len, _reserved) = (usize::from(r.u16()?), r.u16()?);
    let trace = if flags & 4 == 0 { None } else { Some(r.array()?) };
    let (tombstone, ephemeral) = (flags & 1 != 0, flags & 2 != 0);
    let plain = RecordHead::new(slot, kind, hlc);
    let head = RecordHead { tombstone, ephemeral, ttl_ds, trace, ..plain };
    Ok(OldRecord { age, floor, head, agent, payload: r.take(len)?.to_vec() })
}
