//! The file `notices` of release 5034089, from which the nodes that were denied or forgotten are
//! read. It is never written.
//!
//! ```text
//!   file      for each message: u32 length, message
//!   message   u8 32, u8 kind, then for each notice: u16 length, notice
//! ```

use std::path::Path;

use knhk_mesh_core::admission::Denial;
use knhk_mesh_core::codec::{Reader, Writer};
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::identity::Incarnation;
use sha2::{Digest as _, Sha256};

use super::genesis::OldGenesis;
use crate::error::UpgradeError;
use crate::fs::new_file;
use crate::start::JoinError;
use crate::storage::database::unusable;
use crate::storage::legacy::Void;

pub(super) const FILE: &str = "notices";
const MAX_BYTES: u64 = 4 << 20;
const TAG: u8 = 32;
const DENIED: u8 = 1;
const USED_TOKEN: u8 = 2;
const USED_TOKEN_BYTES: usize = 331;
const CERTIFIED: u8 = 3;
/// Two certificates that contradict each other.
const CONFLICT: u8 = 4;

/// Reads the denials by the admission key or the committee. A node stored only notices that it had
/// verified, so a wrong signature means damage, which could let a denied node in.
pub(super) fn read(folder: &Path, genesis: &OldGenesis) -> Result<Vec<Void>, JoinError> {
    let path = folder.join(FILE);
    let bytes = new_file::read(&path, MAX_BYTES).map_err(|reason| unusable(&path, reason))?;
    let remedy = "it lists the denied nodes. Check that the section `mesh:` is the one that the \
                  node had in the prototype (before 0.1.0), or copy the file from another node of \
                  the mesh";
    let voids = decode(&bytes.unwrap_or_default(), genesis).ok();
    let whole = voids.filter(|voids| voids.len() >= genesis.denial_count as usize);
    whole.ok_or(UpgradeError::Damaged { path, remedy }.into())
}

fn decode(bytes: &[u8], genesis: &OldGenesis) -> Result<Vec<Void>, Refused> {
    let mut voids = Vec::new();
    let mut file = Reader::new(bytes);
    while file.remaining() > 0 {
        let len = file.u32()? as usize;
        let mut message = Reader::new(file.take(len)?);
        let (tag, kind) = (message.u8()?, message.u8()?);
        while message.remaining() > 0 {
            let len = usize::from(message.u16()?);
            let notice = message.take(len)?;
            match (tag, kind) {
                (TAG, DENIED) => voids.push(denial(notice, genesis)?),
                (TAG, CERTIFIED) => voids.extend(certificate(notice, genesis)?),
                // One flipped bit could make a certificate pass for a used token.
                (TAG, USED_TOKEN) if len == USED_TOKEN_BYTES => {}
                (TAG, CONFLICT) => {}
                _ => return Err(Refused::Malformed),
            }
        }
    }
    Ok(voids)
}

/// A denial by the admission key has the same bytes today.
fn denial(bytes: &[u8], genesis: &OldGenesis) -> Result<Void, Refused> {
    let denial = Denial::decode(bytes).map_err(|_| Refused::Malformed)?;
    let key = genesis.today.admission_key;
    if genesis.matches_mesh_id() && key.is_none_or(|key| denial.check(&key, &genesis.mesh).is_err())
    {
        return Err(Refused::Signature);
    }
    Ok(Void { node: denial.node, up_to: denial.up_to })
}

/// A fact that a quorum of the committee signed. One with the key `void/NODE` is a denial.
fn certificate(bytes: &[u8], genesis: &OldGenesis) -> Result<Option<Void>, Refused> {
    let mut r = Reader::new(bytes);
    let version = r.u64()?;
    let key_len = r.u8()?;
    let key = r.take(key_len.into())?;
    let value_len = r.u16()?;
    let value = r.take(value_len.into())?;
    let signers = r.u16()?;

    let mut committee = Writer::default();
    genesis.write_committee(committee.bytes(b"knhk-mesh committee v1\0"));
    let mut w = Writer::default();
    w.bytes(b"knhk-mesh fact v1\0").bytes(&genesis.mesh.0);
    w.bytes(&Sha256::digest(committee.into_vec())).u64(version);
    w.u8(key_len).bytes(key).bytes(&Sha256::digest(value));
    let statement = w.into_vec();

    let mut valid = 0;
    for index in (0..16).filter(|index| signers & (1 << index) != 0) {
        let signature = r.array()?;
        let member = genesis.committee.get(index);
        valid +=
            usize::from(member.is_some_and(|member| member.has_signed(&statement, &signature)));
    }
    r.end()?;
    if genesis.matches_mesh_id() && 3 * valid <= 2 * genesis.committee.len() {
        return Err(Refused::Signature);
    }
    let node = key.strip_prefix(b"void/").and_then(|id| str::from_utf8(id).ok()?.parse().ok());
    Ok(node.map(|node| Void { node, up_to: Incarnation(version) }))
}
