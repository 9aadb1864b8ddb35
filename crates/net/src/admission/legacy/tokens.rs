//! Admission by the tokens of release 5034089. Passes from those tokens stay valid, but no new ones
//! are issued.
//!
//! ```text
//!   token   id (16), u64 redeem by, u64 until, 0 or (1, node), signature of the admission key
//!   pass    0, a token that names its node
//!        or 1, token, node, u64 time, token of the node that admitted it, signature of that node
//! ```

use knhk_mesh_core::codec::{Reader, Writer};
use knhk_mesh_core::error::Refused;
use knhk_mesh_core::identity::{MeshId, NodeId};
use knhk_mesh_core::time::WallMs;

/// The first byte of a pass that is only a token.
pub const BY_TOKEN: u8 = 0;
const BY_NODE: u8 = 1;

/// Checks passes, and holds that of this node.
#[derive(Clone, Debug)]
pub struct Tokens {
    /// The public key that signs tokens.
    pub admission_key: NodeId,
    /// The id that the mesh had in release 5034089.
    pub mesh: MeshId,
    /// This node's pass.
    pub own: Vec<u8>,
}

struct Token {
    redeem_by: WallMs,
    until: WallMs,
    node: Option<NodeId>,
}

impl Tokens {
    /// Until when `pass` admits `node`; `None` if it never did.
    pub fn end_of(&self, pass: &[u8], node: &NodeId) -> Option<WallMs> {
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
                let admitting = by.node.ok_or(Refused::Signature)?;
                if at >= token.redeem_by || at >= by.until {
                    return Err(Refused::Signature);
                }

                let fields = &pass[1..pass.len() - r.remaining()];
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
        if signer.has_signed(&statement, signature) { Ok(()) } else { Err(Refused::Signature) }
    }
}
