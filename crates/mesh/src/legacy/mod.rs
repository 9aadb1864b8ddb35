//! What release 5034089 left behind: its data folders, its ways of admission and its API.
//! docs/adr/0056 gives the reasons.
//!
//! ```text
//!   state.redb (format 2) ──verify, sign again──> state.redb, and the original beside it
//!   notices, node.pass, the list of members ────> Gate, which `Trust` asks
//! ```

pub(crate) mod api;
mod frames;
mod gate;
mod genesis;
mod notices;
mod records;
mod state;
mod tokens;

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use knhk_mesh_core::config::CheckProof;
use knhk_mesh_core::identity::{Genesis, Keypair, MeshId, NodeId, Signer};

use crate::admission::{self, Credentials, Joined, Membership};
use crate::builder::MeshBuilder;
use crate::error::JoinError;
use crate::key_file;
use crate::mesh::blocking;
use crate::storage::database::unusable;
pub(crate) use gate::Gate;
use genesis::{Limits, OldGenesis};
use notices::Void;
use state::Locked;
pub(crate) use state::{is_format_2, restore};
pub(crate) use tokens::TokenSource;

/// Why a data folder or a token of release 5034089 cannot be used. Its records were not changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UpgradeError {
    /// The folder belongs to another mesh than the settings describe.
    #[error(
        "{path} was written by release 5034089 for another mesh than this configuration \
         describes: start it once with the section `mesh:` that it ran with, including \
         `max_slots`, `max_payload`, `max_authors` and `committee`"
    )]
    OtherMesh {
        /// The file.
        path: PathBuf,
    },
    /// The folder holds more than one node can keep.
    #[error(
        "{path} holds {held} {what}, and this node has room for {room}: start it with release \
         5034089, copy some to other keys at another node, and delete the old keys here. Wait an \
         hour, restart it, let it run for two hours so that it drops the deletions, and upgrade \
         again"
    )]
    NoRoom {
        /// The file.
        path: PathBuf,
        /// The kind of records.
        what: &'static str,
        /// Their number.
        held: usize,
        /// How many fit.
        room: usize,
    },
    /// A backup whose counters might be counted twice beside the records that peers hold.
    #[error(
        "{path} is a backup with so many records that its counters could be counted twice: move \
         it away, and the node gets its records from its upgraded peers. If none of them has \
         any, restore it again with --newest"
    )]
    Ambiguous {
        /// The file.
        path: PathBuf,
    },
    /// A small file is damaged.
    #[error("{path} is damaged: {remedy}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What to do.
        remedy: &'static str,
    },

    /// Admission is by token, and this node has no valid pass.
    #[error(
        "admission is by token, and {why}. Invitations replace tokens: put the admission key \
         into the data folder of one node as `operator.key`, run `knhk-mesh up` there, and run \
         the `knhk-mesh join` line that it prints with the data folder of each other node"
    )]
    NoPass {
        /// What is missing.
        why: String,
    },
    /// The folder was upgraded for its own mesh, and would have to change to another one.
    #[error(
        "{folder} comes from release 5034089 and belongs to its mesh: start it with `knhk-mesh \
         run` and its configuration. If that mesh has an admission key, it can change to \
         invitations: put the key into the data folder of one node as `operator.key`, run \
         `knhk-mesh up` there, and join with its invitation"
    )]
    KeepsItsMesh {
        /// The data folder.
        folder: PathBuf,
    },
}

/// The settings of release 5034089 that have no place among those of today.
#[derive(Clone, Debug, Default)]
pub(crate) struct Former {
    pub(crate) limits: Limits,
    pub(crate) committee: Vec<NodeId>,
    /// The only nodes that are admitted.
    pub(crate) listed: Option<Arc<dyn CheckProof>>,
    /// Where this node's token is, if admission is by token.
    pub(crate) token: Option<TokenSource>,
}

// The released API promises this of `NodeConfig`. The list is only asked, and never changed here.
impl UnwindSafe for Former {}
impl RefUnwindSafe for Former {}

impl Former {
    /// Whether not every node is admitted.
    pub(crate) fn restricts(&self) -> bool {
        self.listed.is_some() || self.token.is_some()
    }

    /// The id that the mesh of `genesis` had, which `folder` remembers once it is upgraded.
    #[cfg(feature = "config-file")]
    pub(crate) fn mesh_id(&self, genesis: &Genesis, folder: &Path) -> MeshId {
        let kept = OldGenesis::read(folder).ok().flatten();
        kept.unwrap_or_else(|| OldGenesis::new(genesis, self)).mesh
    }
}

/// Whether release 5034089 has used `folder`. Blocks on the disk.
#[cfg(feature = "config-file")]
pub(crate) fn has_used(folder: &Path) -> bool {
    has_traces(folder) || state::is_of_release(folder)
}

/// Release dbad84a2 ignored the other files of an old folder whose store was moved away. If it has
/// run there, they go on being ignored.
fn has_traces(folder: &Path) -> bool {
    let has = |name: &str| folder.join(name).exists();
    has(genesis::FILE)
        || has(state::ORIGINAL_FILE)
        || ((has(notices::FILE) || has(tokens::FILE)) && !has("others.log"))
}

/// Makes the node a member like [`admission::become_member`], and upgrades its data folder for
/// that mesh. Everything is checked before the node founds or joins one.
pub(crate) async fn become_member(
    mut options: MeshBuilder,
    key: &Arc<Keypair>,
    is_new_key: bool,
) -> Result<(MeshBuilder, Joined, Gate), JoinError> {
    let node = Some(key.node_id());
    let has_files = options.data_dir.is_some();
    let read = move || Found::read(&mut options, node).map(|found| (options, found));
    let (mut options, found) = if has_files { blocking(read).await? } else { read()? };
    let joined = admission::become_member(&mut options, key, is_new_key || found.may_found).await?;
    let key = Arc::clone(key);
    let upgrade = move || found.upgrade(&options, &key).map(|gate| (options, joined, gate));
    if has_files { blocking(upgrade).await } else { upgrade() }
}

/// What a start has found of release 5034089. For most nodes that is nothing.
pub(crate) struct Found {
    genesis: OldGenesis,
    /// Whether that release has used the data folder.
    is_used: bool,
    /// The store, if it still has format 2.
    store: Option<Locked>,
    voids: Vec<Void>,
    /// Whether the node may found a mesh although its key was used.
    may_found: bool,
}

impl Found {
    /// Reads and checks everything for the node `node` (`None`: any), and changes no file. Blocks
    /// on the disk.
    pub(crate) fn read(options: &mut MeshBuilder, node: Option<NodeId>) -> Result<Self, JoinError> {
        let genesis = OldGenesis::new(&options.config.genesis, &options.former);
        let mut found =
            Found { genesis, is_used: false, store: None, voids: Vec::new(), may_found: false };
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
            let kept = OldGenesis::read(&folder).ok().flatten();
            if let Some(kept) = kept.filter(|kept| kept.mesh == store.old.mesh)
                && (is_member || kept.today == found.genesis.today)
            {
                found.genesis = kept;
            }
            // Whoever founds or joins a mesh takes the records along.
            if store.old.mesh != found.genesis.mesh && !is_member && !enters {
                return Err(UpgradeError::OtherMesh { path: store.path() }.into());
            }
            found.genesis.mesh = store.old.mesh;
            found.may_found = true;
        } else {
            let has_records = folder.join(state::STATE_FILE).exists();
            match OldGenesis::read(&folder)? {
                Some(kept) => found.genesis = kept,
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
        found.genesis.voids = found.voids.len() as u32;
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
        let operator = folder.join(admission::OPERATOR_FILE);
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
                gate.tokens = Some(tokens::Tokens::open(&self.genesis, token, folder, &node, now)?);
            }
            (Credentials::Certificate { certificate, .. }, _) => {
                let mesh = self.genesis.mesh;
                let is_old = self.is_used || gate::is_certified_for(certificate, &mesh, &node);
                gate.certified_for = is_old.then_some(mesh);
            }
            _ => {}
        }
        Ok(gate)
    }
}
