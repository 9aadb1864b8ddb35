//! Compatibility with release 5034089: reads its data folders and its settings for admission at
//! start-up (ADR 0056). `storage/legacy` rewrites the store, and `admission/legacy` has the gate.
//!
//! ```text
//!   state.redb (format 2) ──verify, sign again──> state.redb, and the original beside it
//!   notices, node.pass, the list of members ────> Gate, which `Trust` asks
//! ```

mod genesis;
mod notices;
mod tokens;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use knhk_mesh_core::identity::{Genesis, Keypair, MeshId, NodeId, Signer};

use super::cancellation::Cancellation;
use super::membership::{self, Joined};
use super::{JoinError, MeshBuilder};
use crate::admission::legacy::{Gate, is_certified_for};
use crate::admission::{Credentials, Membership, OPERATOR_FILE};
use crate::error::UpgradeError;
use crate::fs::{blocking, key_file};
use crate::storage::legacy::{Locked, ORIGINAL_FILE, STATE_FILE, Void};
use genesis::{Limits, OldGenesis};

pub(crate) use tokens::TokenSource;

/// The settings of release 5034089 that have no current equivalent.
#[derive(Clone, Debug, Default)]
pub(crate) struct Former {
    pub(crate) limits: Limits,
    pub(crate) committee: Vec<NodeId>,
    /// The only nodes that are admitted.
    pub(crate) listed: Option<BTreeSet<NodeId>>,
    /// Where this node's token is, if admission is by token.
    pub(crate) token: Option<TokenSource>,
}

impl Former {
    /// Whether not every node is admitted.
    pub(crate) fn restricts(&self) -> bool {
        self.listed.is_some() || self.token.is_some()
    }

    /// The id that the mesh of `genesis` had, which `folder` remembers once it is upgraded.
    #[cfg(feature = "config-file")]
    pub(crate) fn mesh_id(&self, genesis: &Genesis, folder: &Path) -> MeshId {
        let stored = OldGenesis::read(folder).ok().flatten();
        stored.unwrap_or_else(|| OldGenesis::new(genesis, self)).mesh
    }
}

/// Whether release 5034089 has used `folder`. Blocks on the disk.
#[cfg(feature = "config-file")]
pub(crate) fn has_used(folder: &Path) -> bool {
    has_traces(folder) || crate::storage::legacy::is_of_release(folder)
}

/// Whether `folder` has files of release 5034089 that still count. Release dbad84a2 ignored them if
/// the old store had been moved away; where it has run, they stay ignored.
fn has_traces(folder: &Path) -> bool {
    let has = |name: &str| folder.join(name).exists();
    has(genesis::FILE)
        || has(ORIGINAL_FILE)
        || ((has(notices::FILE) || has(tokens::FILE)) && !has("others.log"))
}

/// Makes the node a member like [`membership::become_member`], and upgrades its data folder for
/// that mesh. Everything is checked before the node founds or joins one.
pub(crate) async fn become_member(
    mut options: MeshBuilder,
    key: &Arc<Keypair>,
    is_new_key: bool,
    cancellation: &Cancellation,
) -> Result<(MeshBuilder, Joined, Gate), JoinError> {
    let node = Some(key.node_id());
    let has_files = options.data_dir.is_some();
    let read = move || OldFolder::read(&mut options, node).map(|found| (options, found));
    let (mut options, found) = if has_files { blocking(read).await? } else { read()? };
    let is_new_key = is_new_key || found.may_found;
    let joined = membership::become_member(&mut options, key, is_new_key, cancellation).await?;
    let key = Arc::clone(key);
    let upgrade = move || found.upgrade(&options, &key).map(|gate| (options, joined, gate));
    if has_files { blocking(upgrade).await } else { upgrade() }
}

/// What release 5034089 has left in the data folder. For most nodes that is nothing.
pub(crate) struct OldFolder {
    genesis: OldGenesis,
    /// Whether that release has used the data folder.
    is_used: bool,
    /// The store, if it still has format 2.
    store: Option<Locked>,
    /// The denials in the file `notices`.
    voids: Vec<Void>,
    /// Whether the node may found a mesh although its key was used.
    may_found: bool,
}

impl OldFolder {
    /// Reads and checks everything for the node `node` (`None`: any), and changes no file. Blocks
    /// on the disk.
    pub(crate) fn read(options: &mut MeshBuilder, node: Option<NodeId>) -> Result<Self, JoinError> {
        let genesis = OldGenesis::new(&options.config.genesis, &options.former);
        let mut found =
            OldFolder { genesis, is_used: false, store: None, voids: Vec::new(), may_found: false };
        let Some(folder) = options.data_dir.clone() else { return Ok(found) };
        found.store = Locked::open(&folder, node)?;
        found.is_used = found.store.is_some() || has_traces(&folder);
        if !found.is_used {
            return Ok(found);
        }
        let is_certified = matches!(options.credentials, Credentials::Certificate { .. });
        let is_member = matches!(options.credentials, Credentials::Membership(_))
            || (!is_certified && Membership::read(&folder)?.is_some());
        let enters = !is_certified && !is_member && (options.found || options.invitation.is_some());
        if let Some(store) = &found.store {
            // After a backup was restored, the configuration may lack the keys that were removed.
            let stored = OldGenesis::read(&folder).ok().flatten();
            if let Some(stored) = stored.filter(|stored| stored.mesh == store.old.mesh)
                && (is_member || stored.today == found.genesis.today)
            {
                found.genesis = stored;
            }
            // Whoever founds or joins a mesh takes the records along.
            if store.old.mesh != found.genesis.mesh && !is_member && !enters {
                return Err(UpgradeError::OtherMesh { path: store.path() }.into());
            }
            found.genesis.mesh = store.old.mesh;
            found.may_found = true;
        } else {
            let has_records = folder.join(STATE_FILE).exists();
            match OldGenesis::read(&folder)? {
                Some(stored) => found.genesis = stored,
                // The settings of a member describe its new mesh.
                None if is_member || (enters && !has_records) => {
                    found.genesis.mesh = MeshId([0; 32]);
                }
                None => {}
            }
            if enters && has_records {
                found.enter_same_mesh(options, &folder)?;
            }
        }
        found.voids = notices::read(&folder, &found.genesis)?;
        found.genesis.denial_count = found.voids.len() as u32;
        if let Some(store) = &mut found.store {
            let is_open = !(is_certified || is_member || enters || options.former.restricts());
            store.plan(&found.voids, is_open)?;
        }
        Ok(found)
    }

    /// Whether the start is going to upgrade the store.
    #[cfg(feature = "config-file")]
    pub(crate) fn is_pending(&self) -> bool {
        self.store.is_some()
    }

    /// Checks that founding or joining keeps the id for which the records are signed by now. It
    /// does if the admission key becomes the operator's key.
    fn enter_same_mesh(
        &mut self,
        options: &mut MeshBuilder,
        folder: &Path,
    ) -> Result<(), JoinError> {
        let own: &Genesis = &self.genesis.today;
        let operator = folder.join(OPERATOR_FILE);
        let is_same = match &options.invitation {
            Some(invitation) => invitation.mesh == own.mesh_id(),
            None if operator.exists() => {
                Some(key_file::load(&operator)?.node_id()) == own.admission_key
            }
            None => false,
        };
        if !is_same {
            return Err(UpgradeError::KeepsItsMesh { folder: folder.into() }.into());
        }
        options.config.genesis = own.clone();
        self.may_found = true;
        Ok(())
    }

    /// Upgrades the store for the mesh that `options` name by now, and returns whom the node must
    /// not admit. Blocks on the disk.
    fn upgrade(self, options: &MeshBuilder, key: &Keypair) -> Result<Gate, JoinError> {
        let folder = options.data_dir.as_deref();
        if let (Some(store), Some(folder)) = (self.store, folder) {
            self.genesis.write(folder)?;
            store.upgrade(key, &options.config.genesis.mesh_id())?;
        } else if let Some(folder) = folder
            && !self.voids.is_empty()
            && !folder.join(genesis::FILE).exists()
        {
            // Later starts read the denials only beside this file.
            self.genesis.write(folder)?;
        }
        let denied = self.voids.iter().filter(|void| void.is_for_ever()).map(|void| void.node);
        let mut gate = Gate {
            denied: denied.collect(),
            listed: options.former.listed.clone(),
            ..Gate::default()
        };
        let node = key.node_id();
        match (&options.credentials, &options.former.token) {
            (Credentials::None, Some(token)) => {
                let now = options.clock.now();
                gate.tokens = Some(tokens::open(&self.genesis, token, folder, &node, now)?);
            }
            (Credentials::Certificate { certificate, .. }, _) => {
                let mesh = self.genesis.mesh;
                let is_old = self.is_used || is_certified_for(certificate, &mesh, &node);
                gate.certified_for = is_old.then_some(mesh);
            }
            _ => {}
        }
        Ok(gate)
    }
}
