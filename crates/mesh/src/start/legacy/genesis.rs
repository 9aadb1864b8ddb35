//! The genesis of a mesh of release 5034089. Its id also covered limits and a committee, and that
//! release signed its tokens, certificates and denials for this id.
//!
//! An upgraded folder keeps it in a sealed file, so that the configuration need not:
//!
//! ```text
//!   old mesh id | limits | genesis of today | u8 count, committee | u32 denials
//! ```

use std::path::Path;

use knhk_mesh_core::codec::{Reader, Writer};
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::identity::{Genesis, MeshId, NodeId};
use sha2::{Digest as _, Sha256};

use super::Former;
use crate::error::UpgradeError;
use crate::fs::sealed::{self, Unreadable};
use crate::fs::{StoreError, new_file};
use crate::start::JoinError;
use crate::storage::database::unusable;

pub(super) const FILE: &str = "genesis-5034089";
/// The number 1 stands for files without a checksummed envelope.
const FORMAT: u32 = 2;
/// The limit for reading the file; a valid one is always smaller.
const MAX_BYTES: u64 = 65_536;

/// The limits that were part of the id of a mesh.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Limits {
    pub(crate) max_slots: u16,
    pub(crate) max_payload: u16,
    pub(crate) max_authors: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { max_slots: 1_024, max_payload: 1_024, max_authors: 4_096 }
    }
}

impl Limits {
    fn write(self, w: &mut Writer) {
        w.u16(self.max_slots).u16(self.max_payload).u32(self.max_authors);
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct OldGenesis {
    /// The id of the mesh in release 5034089.
    pub(super) mesh: MeshId,
    /// The part that the current genesis still has.
    pub(super) today: Genesis,
    limits: Limits,
    /// Sorted; empty if there was none.
    pub(super) committee: Vec<NodeId>,
    /// How many denials the folder had at its upgrade. This detects a truncated `notices` file,
    /// which has no checksum of its own.
    pub(super) denial_count: u32,
}

impl OldGenesis {
    pub(super) fn new(today: &Genesis, former: &Former) -> Self {
        let mut committee = former.committee.clone();
        committee.sort_unstable();
        let (today, limits) = (today.clone(), former.limits);
        let unnamed =
            OldGenesis { mesh: MeshId([0; 32]), today, limits, committee, denial_count: 0 };
        OldGenesis { mesh: unnamed.id(), ..unnamed }
    }

    /// Whether these fields hash to the old mesh id. They do not for a folder that was taken into
    /// another mesh without its configuration.
    pub(super) fn matches_mesh_id(&self) -> bool {
        self.id() == self.mesh
    }

    fn id(&self) -> MeshId {
        let Genesis { name, admission_key, .. } = &self.today;
        let mut w = Writer::default();
        self.limits.write(w.bytes(b"knhk-mesh genesis v1\0").u8(1));
        match admission_key {
            None => w.u8(0),
            Some(key) => w.u8(1).bytes(&key.0),
        };
        w.u64(name.len() as u64).bytes(name.as_bytes());
        if !self.committee.is_empty() {
            self.write_committee(&mut w);
        }
        MeshId(Sha256::digest(w.into_vec()).into())
    }

    pub(super) fn write_committee(&self, w: &mut Writer) {
        w.u8(self.committee.len() as u8);
        for member in &self.committee {
            w.bytes(&member.0);
        }
    }

    pub(super) fn write(&self, folder: &Path) -> Result<(), JoinError> {
        let mut w = Writer::default();
        self.limits.write(w.bytes(&self.mesh.0));
        self.write_committee(w.bytes(&self.today.encode()));
        w.u32(self.denial_count);
        let bytes = sealed::seal(FORMAT, &w.into_vec());
        let path = folder.join(FILE);
        new_file::replace(&path, &bytes).map_err(|reason| unusable(&path, reason).into())
    }

    pub(super) fn read(folder: &Path) -> Result<Option<Self>, JoinError> {
        let path = folder.join(FILE);
        let read = new_file::read(&path, MAX_BYTES).map_err(|reason| unusable(&path, reason))?;
        let Some(bytes) = read else { return Ok(None) };
        let decoded = match sealed::open(&bytes, FORMAT) {
            Ok((FORMAT, fields)) => Self::decode(fields).ok(),
            Err(Unreadable::Newer(found)) => {
                let (found, known) = (found.into(), FORMAT.into());
                return Err(StoreError::Version { path, found, known }.into());
            }
            Ok(_) | Err(Unreadable::Damaged) => None,
        };
        let remedy = "copy it from another node of the mesh, or delete it and start with the \
                      section `mesh:` that the node had in the prototype (before 0.1.0)";
        decoded.map(Some).ok_or(UpgradeError::Damaged { path, remedy }.into())
    }

    fn decode(bytes: &[u8]) -> Result<Self, Refused> {
        let mut r = Reader::new(bytes);
        let mesh = MeshId(r.array()?);
        let limits = Limits { max_slots: r.u16()?, max_payload: r.u16()?, max_authors: r.u32()? };
        let today = Genesis::read(&mut r)?;
        let committee = (0..r.u8()?).map(|_| r.array().map(NodeId)).collect::<Result<_, _>>()?;
        let denial_count = r.u32()?;
        r.end()?;
        Ok(OldGenesis { mesh, today, limits, committee, denial_count })
    }
}
