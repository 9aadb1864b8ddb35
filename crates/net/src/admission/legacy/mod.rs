//! The admission rules of release 5034089: deny list, member list and tokens. `Trust` applies them
//! in addition to its own checks.
//!
//! With tokens, a node embeds its pass in its identity certificate. TLS then carries it in each
//! handshake, and the member record carries it to all members, like a certificate from an
//! authority.

mod tokens;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
pub use tokens::{BY_TOKEN, Tokens};

use data_encoding::BASE32_NOPAD;
use knhk_mesh_core::identity::{Keypair, MeshId, NodeId};
use knhk_mesh_core::time::WallMs;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyUsagePurpose, SanType};
use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

use super::certificates::{self, CertificateKey, named};
use super::{Anchors, CertificateError, Proven, Unproven, names};

/// The start of the URI that holds a pass.
const PASS_URI: &str = "knhk-mesh-pass:";

/// The legacy admission rules. The default refuses nobody, and admits nobody extra.
#[derive(Clone, Debug, Default)]
pub struct Gate {
    /// The deny list.
    pub denied: BTreeSet<NodeId>,
    /// The member list, if only listed nodes are admitted.
    pub listed: Option<BTreeSet<NodeId>>,
    /// Present if admission is by token.
    pub tokens: Option<Tokens>,
    /// The id of the mesh in the certificates that were issued for release 5034089.
    pub certified_for: Option<MeshId>,
}

impl Gate {
    /// Whether only certain nodes are admitted, although the node has no other credentials.
    pub fn restricts(&self) -> bool {
        self.listed.is_some() || self.uses_tokens()
    }

    pub(crate) fn uses_tokens(&self) -> bool {
        self.tokens.is_some()
    }

    /// Whether `node` was denied, or is missing from the list of members.
    pub(crate) fn refuses(&self, node: &NodeId) -> bool {
        self.denied.contains(node) || self.listed.as_ref().is_some_and(|list| !list.contains(node))
    }

    /// Verifies `chain` with `prove`, falling back to the old mesh id, and then the pass in it.
    pub(crate) fn prove(
        &self,
        anchors: &Anchors,
        chain: &[CertificateDer<'_>],
        now: WallMs,
        prove: impl Fn(&Anchors) -> Result<Proven, Unproven>,
    ) -> Result<Proven, Unproven> {
        let proven = match (prove(anchors), anchors, self.certified_for) {
            (Err(Unproven::NotIssued), Anchors::Roots(_, roots), Some(mesh)) => {
                prove(&Anchors::Roots(mesh, roots.clone()))?
            }
            (proven, ..) => proven?,
        };
        let Some(tokens) = &self.tokens else { return Ok(proven) };
        match chain.get(1).and_then(pass_in).and_then(|pass| tokens.end_of(&pass, &proven.node)) {
            Some(until) if now < until => Ok(Proven { until: until.min(proven.until), ..proven }),
            Some(_) => Err(Unproven::Expired),
            None => Err(Unproven::NotIssued),
        }
    }

    /// The certificate of this node's key with its pass, if admission is by token.
    pub(crate) fn certificate(
        &self,
        keypair: &Arc<Keypair>,
    ) -> Result<Option<CertificateDer<'static>>, CertificateError> {
        let Some(tokens) = &self.tokens else { return Ok(None) };
        let uri = format!("{PASS_URI}{}", BASE32_NOPAD.encode(&tokens.own));
        let mut params = CertificateParams::default();
        params.distinguished_name = named("knhk-mesh node");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.subject_alt_names = vec![SanType::URI(uri.try_into()?)];
        Ok(Some(params.self_signed(&CertificateKey::new(Arc::clone(keypair)))?.into()))
    }
}

fn pass_in(identity: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let identity = EndEntityCert::try_from(identity).ok()?;
    let pass = identity.valid_uri_names().find_map(|uri| uri.strip_prefix(PASS_URI))?;
    BASE32_NOPAD.decode(pass.as_bytes()).ok()
}

/// Whether the certificate in `file` names this node and mesh. Blocks on the disk.
pub fn is_certified_for(file: &Path, mesh: &MeshId, node: &NodeId) -> bool {
    let all = certificates::read(file).unwrap_or_default();
    all.first().is_some_and(|own| names(own, mesh, node))
}
