//! Admission by the tokens of release 5034089. The passes that they led to stay valid, and no new
//! one is made.
//!
//! ```text
//!   token   id (16), u64 redeem by, u64 until, 0 or (1, node), signature of the admission key
//!   pass    0, a token that names its node
//!        or 1, token, node, u64 time, token of the node that admitted it, signature of that node
//! ```

use std::fmt;
use std::path::{Path, PathBuf};

use data_encoding::BASE32_NOPAD;
use knhk_mesh_core::codec::{Reader, Writer};
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::identity::{MeshId, NodeId};
use knhk_mesh_core::time::WallMs;

use super::genesis::OldGenesis;
use super::{UpgradeError, unusable};
use crate::error::JoinError;
use crate::new_file;

pub(super) const FILE: &str = "node.pass";
/// More than a pass or the text of a token has.
const MAX_BYTES: u64 = 4_096;
const BY_TOKEN: u8 = 0;
const BY_NODE: u8 = 1;

/// Where the token of this node is.
#[derive(Clone, Default)]
pub(crate) struct TokenSource {
    /// The token itself, which is used in place of the file.
    pub(crate) text: Option<String>,
    pub(crate) file: Option<PathBuf>,
}

/// A token may be a secret.
impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenSource({:?})", self.file)
    }
}

impl TokenSource {
    /// The token as a pass, which it is if it names a node.
    fn pass(&self) -> Option<Vec<u8>> {
        let in_file =
            || String::from_utf8(new_file::read(self.file.as_ref()?, MAX_BYTES).ok()??).ok();
        let text = self.text.clone().or_else(in_file)?;
        let text = text.trim().strip_prefix("knhk1")?.to_ascii_uppercase();
        Some([vec![BY_TOKEN], BASE32_NOPAD.decode(text.as_bytes()).ok()?].concat())
    }
}

/// Checks passes, and holds that of this node.
#[derive(Debug)]
pub(super) struct Tokens {
    admission_key: NodeId,
    mesh: MeshId,
    pub(super) own: Vec<u8>,
}

struct Token {
    redeem_by: WallMs,
    until: WallMs,
    node: Option<NodeId>,
}

impl Tokens {
    /// Finds the pass of `node` in its token or in its data folder. Blocks on the disk.
    pub(super) fn open(
        genesis: &OldGenesis,
        source: &TokenSource,
        folder: Option<&Path>,
        node: &NodeId,
        now: WallMs,
    ) -> Result<Self, JoinError> {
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
            Some(_) => return Err(no_pass("the pass of this node has ended").into()),
            None => {
                let why = "this node has neither an intact file `node.pass` nor a token that \
                           was made for its id and this mesh";
                return Err(no_pass(why).into());
            }
        };
        if let Some(path) = path.filter(|_| kept.as_ref() != Some(&own)) {
            new_file::replace(&path, &own).map_err(|why| unusable(&path, why))?;
        }
        Ok(Tokens { own, ..tokens })
    }

    /// Until when `pass` admits `node`; `None` if it never did.
    pub(super) fn end_of(&self, pass: &[u8], node: &NodeId) -> Option<WallMs> {
        let (admitted, until) = self.read_pass(pass).ok()?;
        (admitted == *node).then_some(until)
    }

    fn read_pass(&self, pass: &[u8]) -> Result<(NodeId, WallMs), Refused> {
        let mut r = Reader::new(pass);
        let kind = r.u8()?;
        let token = self.read_token(&mut r)?;
        let node = match (kind, token.node) {
            (BY_TOKEN, Some(node)) => node,
            (BY_NODE, None) => {
                let (node, at) = (NodeId(r.array()?), WallMs(r.u64()?));
                let by = self.read_token(&mut r)?;
                let admitting = by.node.filter(|_| at < token.redeem_by && at < by.until);
                let fields = &pass[1..pass.len() - r.remaining()];
                let admitting = admitting.ok_or(Refused::Signature)?;
                self.check(&admitting, b"knhk-mesh pass v1\0", fields, &r.array()?)?;
                node
            }
            _ => return Err(Refused::Malformed),
        };
        r.end()?;
        Ok((node, token.until))
    }

    fn read_token(&self, r: &mut Reader<'_>) -> Result<Token, Refused> {
        let id = r.take(16)?;
        let (redeem_by, until, is_bound) = (r.u64()?, r.u64()?, r.u8()?);
        let node = if is_bound == 0 { None } else { Some(NodeId(r.array()?)) };
        let mut fields = Writer::default();
        fields.bytes(id).u64(redeem_by).u64(until).u8(is_bound);
        fields.bytes(node.as_ref().map_or(&[], |node| &node.0));
        self.check(&self.admission_key, b"knhk-mesh token v1\0", &fields.into_vec(), &r.array()?)?;
        Ok(Token { redeem_by: WallMs(redeem_by), until: WallMs(until), node })
    }

    fn check(
        &self,
        signer: &NodeId,
        domain: &[u8],
        fields: &[u8],
        signature: &[u8; 64],
    ) -> Result<(), Refused> {
        let statement = [domain, &self.mesh.0, fields].concat();
        signer.has_signed(&statement, signature).then_some(()).ok_or(Refused::Signature)
    }
}
