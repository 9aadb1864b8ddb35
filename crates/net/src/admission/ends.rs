//! The expiry times of this node's pass and certificates.

use std::path::Path;

use knhk_mesh_core::time::WallMs;
use rustls::pki_types::CertificateDer;

use super::chain::end_of_validity;
use super::{Credentials, NEVER, Trust, certificates};

/// A kind of credential that admits a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum CredentialKind {
    /// Its pass, which an inviter renews.
    Pass,
    /// Its certificate, which an authority issues.
    Certificate,
    /// The certificate of that authority; of several, the one that expires last.
    Authority,
}

impl CredentialKind {
    /// The name in JSON and in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            CredentialKind::Pass => "pass",
            CredentialKind::Certificate => "certificate",
            CredentialKind::Authority => "authority",
        }
    }

    /// The name of the problem that reports its expiry.
    #[doc(hidden)]
    pub const fn problem(self) -> &'static str {
        match self {
            CredentialKind::Pass => "pass_ends",
            CredentialKind::Certificate => "certificate_ends",
            CredentialKind::Authority => "authority_ends",
        }
    }
}

impl Trust {
    /// The credentials that expire, and when. The TLS key is left out, because the node renews it
    /// by itself.
    pub fn ends(&self) -> Vec<(CredentialKind, WallMs)> {
        let pass = self.pass().map(|pass| pass.terms().until).filter(|until| *until != NEVER);
        let roots_end = self.state.lock().roots_end;
        let all = [
            (CredentialKind::Pass, pass),
            (CredentialKind::Certificate, self.end_of_certificate()),
            (CredentialKind::Authority, roots_end),
        ];
        all.into_iter().filter_map(|(kind, until)| Some((kind, until?))).collect()
    }

    fn end_of_certificate(&self) -> Option<WallMs> {
        if !matches!(self.credentials, Credentials::Certificate { .. }) {
            return None;
        }
        let chain = self.own_proof();
        let (length, both) = chain.split_first_chunk()?;
        let identity = both.get(usize::from(u16::from_le_bytes(*length))..)?;
        end_of_validity(&CertificateDer::from(identity)).ok()
    }

    /// Records the latest expiry among the roots in `file`; an earlier one belongs to a root that
    /// is being replaced. Blocks on the disk.
    pub(super) fn note_end_of_roots(&self, file: &Path) {
        // The caller reads the file too, and reports what is wrong with it.
        if let Ok(roots) = certificates::read(file) {
            self.state.lock().roots_end =
                roots.iter().filter_map(|root| end_of_validity(root).ok()).max();
        }
    }
}
