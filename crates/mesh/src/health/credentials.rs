//! The expiry of this node's pass and certificates.

use std::time::Duration;

use knhk_mesh_core::error::in_words;
use knhk_mesh_core::time::WallMs;

pub use knhk_mesh_net::admission::CredentialKind;

/// A pass or a certificate that expires.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Credential {
    /// What it is.
    pub kind: CredentialKind,
    /// When it expires.
    pub until: WallMs,
    /// The time until then; zero if it has ended.
    pub left: Duration,
    pub(crate) ends_soon: bool,
    /// The members that can renew a pass that ends soon.
    pub(crate) inviters: Vec<String>,
}

impl Credential {
    pub(super) fn warning(&self) -> String {
        let ends = match self.left.is_zero() {
            true => "has ended".into(),
            false => format!("ends in {}", in_words(self.left)),
        };
        match self.kind {
            CredentialKind::Pass => {
                let who = match self.inviters.is_empty() {
                    true => "the node that founded the mesh".into(),
                    false => self.inviters.join(" or "),
                };
                format!(
                    "the pass of this node {ends}, and no inviter has renewed it. Start {who} \
                     before then, and the pass is renewed within a minute"
                )
            }
            CredentialKind::Certificate => format!(
                "the certificate of this node {ends}, and the others refuse a node without a valid \
                 one. Renew it with `knhk-mesh cert rotate`, and restart the node"
            ),
            // `CredentialKind::Authority`
            _ => format!(
                "the certificate of the authority {ends}. Add a newer one to the file of roots, \
                 and restart the node"
            ),
        }
    }
}
