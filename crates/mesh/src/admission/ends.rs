//! When the pass or the certificates of this node end.

use std::path::Path;

use knhk_mesh_core::time::WallMs;
use rustls::pki_types::CertificateDer;

use super::chain::end_of_validity;
use super::{Credentials, NEVER, Trust, certificates};
use crate::health::CredentialKind;

impl Trust {
    /// The credentials that end, and when they do. The key of TLS is not among them, because the
    /// node renews it without help.
    pub(crate) fn ends(&self) -> Vec<(CredentialKind, WallMs)> {
        let pass = self.pass().map(|pass| pass.terms().until).filter(|until| *until != NEVER);
        let roots_end = self.lock().roots_end;
        let all = [
            (CredentialKind::Pass, pass),
            (CredentialKind::Certificate, self.end_of_certificate()),
            (CredentialKind::Authority, roots_end),
        ];
        all.into_iter().filter_map(|(kind, until)| Some((kind, until?))).collect()
    }

    fn end_of_certificate(&self) -> Option<WallMs> {
        matches!(self.credentials, Credentials::Certificate { .. }).then_some(())?;
        let chain = self.own_proof();
        let (length, both) = chain.split_first_chunk()?;
        let identity = both.get(usize::from(u16::from_le_bytes(*length))..)?;
        end_of_validity(&CertificateDer::from(identity)).ok()
    }

    /// Notes when the last root in `file` ends. An older one beside it is being replaced. Blocks on
    /// the disk.
    pub(super) fn note_end_of_roots(&self, file: &Path) {
        // The caller reads the file too, and reports what is wrong with it.
        if let Ok(roots) = certificates::read(file) {
            self.lock().roots_end =
                roots.iter().filter_map(|root| end_of_validity(root).ok()).max();
        }
    }
}
