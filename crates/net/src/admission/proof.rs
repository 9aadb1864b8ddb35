//! The proof of admission in a member record. A node has to prove its admission to all members, not
//! only to its direct peers, or they do not count it as a member.

use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::config::CheckProof;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::time::WallMs;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::KeyUsage;

use super::chain::member_uri;
use super::{Credentials, Trust};

impl Trust {
    /// The proof of this node; empty if it has none or needs none.
    pub fn own_proof(&self) -> Bytes {
        match &self.credentials {
            Credentials::None if self.gate.uses_tokens() => self.state.lock().chain.clone(),
            Credentials::None => Bytes::new(),
            Credentials::Membership(_) => {
                self.pass().map(|pass| pass.encode().into()).unwrap_or_default()
            }
            Credentials::Certificate { .. } => self.state.lock().chain.clone(),
        }
    }

    /// Sets the certificates of the proof: the length of the leaf, the leaf, and the identity that
    /// signed it.
    pub(crate) fn certificates_changed(&self, chain: &[CertificateDer<'_>]) {
        if let [leaf, identity] = chain {
            let length = (leaf.len() as u16).to_le_bytes();
            let mut state = self.state.lock();
            state.chain = [&length, &leaf[..], identity].concat().into();
            state.certified_rights = member_uri(identity).unwrap_or_default().1;
            drop(state);
            self.update.notify_one();
        }
    }
}

/// Checks the certificates in member records. Passes are checked by the core.
impl CheckProof for Trust {
    fn check(&self, node: &NodeId, proof: &[u8], at: WallMs) -> bool {
        if self.gate.refuses(node) {
            return false;
        }
        if matches!(self.credentials, Credentials::None) && !self.gate.uses_tokens() {
            // Without credentials, only the member list decides.
            return true;
        }
        let Some(chain) = chain_in(proof) else { return false };
        let at = UnixTime::since_unix_epoch(Duration::from_millis(at.0));
        self.prove(&chain, at, KeyUsage::client_auth()).is_ok_and(|proven| proven.node == *node)
    }

    fn rights(&self, proof: &[u8]) -> Option<Vec<u8>> {
        let [_, identity] = chain_in(proof)?;
        Some(member_uri(&identity)?.1.encode())
    }
}

/// The leaf and the identity certificate in a proof.
fn chain_in(proof: &[u8]) -> Option<[CertificateDer<'_>; 2]> {
    let (length, both) = proof.split_first_chunk()?;
    let (leaf, identity) = both.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
    Some([leaf, identity].map(CertificateDer::from))
}
