//! Finds the own pass of a node that release 5034089 admitted by a token.

use std::fmt;
use std::path::{Path, PathBuf};

use data_encoding::BASE32_NOPAD;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::time::WallMs;

use super::genesis::OldGenesis;
use crate::admission::legacy::{BY_TOKEN, Tokens};
use crate::dropped::Dropped;
use crate::error::UpgradeError;
use crate::fs::new_file;
use crate::start::JoinError;
use crate::storage::database::unusable;

pub(super) const FILE: &str = "node.pass";

/// The limit for reading a pass or a token; valid ones are always smaller.
const MAX_BYTES: u64 = 4_096;

/// Where the token of this node is.
#[derive(Clone, Default)]
pub(crate) struct TokenSource {
    /// The token itself, which is used in place of the file.
    pub(crate) text: Option<String>,
    pub(crate) file: Option<PathBuf>,
}

/// Leaves out the token, which may be a secret.
impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenSource({:?})", self.file)
    }
}

impl TokenSource {
    /// Decodes the token into a pass. That is valid only if the token names a node.
    fn pass(&self) -> Option<Vec<u8>> {
        let in_file = || {
            let bytes = new_file::read(self.file.as_ref()?, MAX_BYTES);
            String::from_utf8(bytes.or_warn("the file of the token cannot be read")??).ok()
        };
        let text = self.text.clone().or_else(in_file)?;
        let text = text.trim().strip_prefix("knhk1")?.to_ascii_uppercase();
        Some([vec![BY_TOKEN], BASE32_NOPAD.decode(text.as_bytes()).ok()?].concat())
    }
}

/// Finds the pass of `node` in its token or in its data folder. Blocks on the disk.
pub(super) fn open(
    genesis: &OldGenesis,
    source: &TokenSource,
    folder: Option<&Path>,
    node: &NodeId,
    now: WallMs,
) -> Result<Tokens, JoinError> {
    let no_pass = |why: &str| UpgradeError::NoPass { why: why.into() };
    let admission_key = genesis.today.admission_key.ok_or(no_pass("there is no key"))?;
    let tokens = Tokens { admission_key, mesh: genesis.mesh, own: Vec::new() };
    let path = folder.map(|folder| folder.join(FILE));
    let kept = match &path {
        Some(path) => new_file::read(path, MAX_BYTES).map_err(|why| unusable(path, why))?,
        None => None,
    };
    let passes = source.pass().into_iter().chain(kept.clone());
    let valid = passes.filter_map(|pass| Some((tokens.end_of(&pass, node)?, pass)));
    let own = match valid.max() {
        Some((until, pass)) if now < until => pass,
        Some(_) => return Err(no_pass("the pass of this node has expired").into()),
        None => {
            let why = "this node has neither an intact file `node.pass` nor a token that \
                       was made for its id and this mesh";
            return Err(no_pass(why).into());
        }
    };
    if let Some(path) = path
        && kept.as_ref() != Some(&own)
    {
        new_file::replace(&path, &own).map_err(|why| unusable(&path, why))?;
    }
    Ok(Tokens { own, ..tokens })
}
