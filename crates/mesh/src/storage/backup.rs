//! Backups, and how to restore them. A backup holds the records of its node and of all others, the
//! node's direct messages, the claims, the files, and the key of the node. Its store is marked as
//! outdated. A node that starts with a marked store gets its newest records back from its peers
//! before it writes, like a node that lost its data folder. So an old backup can neither fork the
//! node's chain nor reset a counter.
//!
//! ```text
//!   running node ──back_up──> FILE (marked) ──restore──> DIR/state.redb (marked) ──start──> peers
//! ```
//!
//! ```
//! # async fn copy(mesh: knhk_mesh::Mesh) -> Result<(), knhk_mesh::storage::backup::BackupError> {
//! let copy = mesh.back_up("/backup/monday").await?;
//! println!("{} records are safe", copy.records);
//! # Ok(())
//! # }
//! ```

use std::io;
use std::path::Path;

use knhk_mesh_core::identity::Signer;
pub(crate) use knhk_mesh_store::backup::*;
pub use knhk_mesh_store::backup::{
    BackupError, Contents, Gaps, Keys, ONLY_QUEUES, RestoreError, Summary, Trust, inspect,
    is_restoring_all, restore, restore_queues,
};

use super::database;
use crate::admission::Membership;
use crate::fs::key_file::{self, KEY_FILE};

/// Restores a backup that has the key of its node in `folder`, which need not exist. Keys that are
/// there already have to be those of the same node and mesh.
///
/// # Errors
/// Fails if the backup is damaged or of another node or mesh, if the folder has a store already, or
/// if it cannot be written.
pub fn restore_with_keys(
    from: &Path,
    folder: &Path,
    trust: Trust,
) -> Result<Contents, RestoreError> {
    let key_file = folder.join(KEY_FILE);
    let Some(contents) = inspect(from)?.filter(|contents| contents.has_keys) else {
        let reason = io::Error::new(io::ErrorKind::InvalidInput, "the backup holds no keys");
        return Err(RestoreError::Copy(database::unusable(from, reason)));
    };
    let in_the_way = |path| RestoreError::Exists { path };
    let node = match key_file.symlink_metadata() {
        Ok(_) => key_file::load(&key_file).map_err(|_| in_the_way(key_file.clone()))?.node_id(),
        Err(_) => contents.node,
    };
    let membership = Membership::read(folder).map_err(|_| in_the_way(folder.join("membership")))?;
    let mesh = membership.map_or(contents.mesh, |kept| kept.mesh_id());
    restore(from, folder, node, mesh, trust).map(|_| contents)
}
