//! The names by which tasks refer to long bodies, results and logs.

use data_encoding::HEXLOWER;
use knhk_mesh_core::identity::NodeId;

/// The name by which a task refers to a blob: `tasks/QUEUE/PURPOSE-HASH-SIZE-NODE`. It can be read
/// like a file, but is not in the catalogue, so nobody can overwrite it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredName {
    /// The BLAKE3 hash.
    pub hash: [u8; 32],
    /// The size in bytes.
    pub size: u64,
    /// The node that stored it, which readers ask first.
    pub node: NodeId,
}

impl StoredName {
    /// The largest size in a name: 1 TiB, as for files. All voters have to agree on it.
    pub const MAX_SIZE: u64 = 1 << 40;

    /// Returns `None` if `name` does not have this form, or if no blob can have its hash and size.
    pub fn parse(name: &str) -> Option<Self> {
        let (_queue, rest) = name.strip_prefix("tasks/")?.split_once('/')?;
        let (_purpose, rest) = rest.split_once('-')?;
        let (hash, rest) = rest.split_once('-')?;
        let (size, node) = rest.split_once('-')?;
        let name = StoredName {
            hash: decode_hex(hash)?,
            size: size.parse().ok()?,
            node: NodeId(decode_hex(node)?),
        };

        // An empty blob has no range that would prove its hash.
        let is_provable = name.size > 0 || blake3::hash(b"") == name.hash;
        if !is_provable || name.size > Self::MAX_SIZE {
            return None;
        }
        Some(name)
    }
}

fn decode_hex(hex: &str) -> Option<[u8; 32]> {
    HEXLOWER.decode(hex.as_bytes()).ok()?.try_into().ok()
}
