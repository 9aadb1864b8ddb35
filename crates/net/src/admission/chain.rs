//! Verifies a chain of two certificates, which proves the identity of a node.
//!
//! ```text
//! [ leaf: a TLS key ] ──signed by──► [ identity: NodeId ] ──signed by──► itself, or a root
//! ```
//!
//! If a root signs the identity, the certificate has a URI with the node and the mesh. So one
//! authority can serve several meshes.

use std::time::Duration;

use knhk_mesh_core::admission::Rights;
use knhk_mesh_core::identity::{MeshId, NodeId};
use knhk_mesh_core::time::WallMs;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::ring::ED25519;
use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, KeyUsage, anchor_from_trusted_cert};

/// The DER encoding before the 32 bytes of an ed25519 public key (RFC 8410).
const SPKI_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 3, 0x21, 0];
/// The start of a member's URI.
pub(super) const URI_SCHEME: &str = "knhk-mesh://";

/// Why a chain of certificates is not valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Unproven {
    #[error("no valid proof of a node key")]
    BadProof,
    #[error("outside the validity of its certificate")]
    Expired,
    #[error("no certificate of an operator's root for this mesh")]
    NotIssued,
}

/// A node that proved its identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Proven {
    pub(crate) node: NodeId,
    /// When the first of its certificates expires.
    pub(crate) until: WallMs,
}

/// The trust anchors for identity certificates.
#[derive(Clone, Debug)]
pub(crate) enum Anchors {
    /// Identity certificates are self-signed.
    SelfSigned,
    /// Identity certificates must name this mesh, and be signed by one of these roots.
    Roots(MeshId, Vec<TrustAnchor<'static>>),
}

impl Anchors {
    /// Verifies a chain of a leaf and an identity certificate.
    pub(crate) fn prove(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<Proven, Unproven> {
        let [leaf, identity] = chain else { return Err(Unproven::BadProof) };
        let node = public_key(identity).ok_or(Unproven::BadProof)?;
        node.verifying_key().ok_or(Unproven::BadProof)?;
        // The leaf's signature proves possession of the key, so the self-signature is not checked.
        let own = [anchor_from_trusted_cert(identity).map_err(|_| Unproven::BadProof)?];
        let end = EndEntityCert::try_from(leaf).map_err(|_| Unproven::BadProof)?;
        end.verify_for_usage(&[ED25519], &own, &[], now, usage, None, None)
            .map_err(|error| unproven(&error))?;
        let mut until = end_of_validity(leaf)?;
        if let Anchors::Roots(mesh, roots) = self {
            let path = end
                .verify_for_usage(
                    ALL_VERIFICATION_ALGS,
                    roots,
                    std::slice::from_ref(identity),
                    now,
                    usage,
                    None,
                    None,
                )
                .map_err(|error| match unproven(&error) {
                    Unproven::BadProof => Unproven::NotIssued,
                    other => other,
                })?;
            let between = path.intermediate_certificates().count();
            if between != 1 || !names(identity, mesh, &node) {
                return Err(Unproven::NotIssued);
            }
            until = until.min(end_of_validity(identity)?);
        }
        Ok(Proven { node, until })
    }

    /// Checks what may have changed since TLS verified a chain: the time, and the roots.
    pub(crate) fn prove_again(
        &self,
        chain: &[CertificateDer<'_>],
        now: WallMs,
    ) -> Result<Proven, Unproven> {
        let (Anchors::SelfSigned, [leaf, identity]) = (self, chain) else {
            let now = UnixTime::since_unix_epoch(Duration::from_millis(now.0));
            return self.prove(chain, now, KeyUsage::client_auth());
        };
        let node = public_key(identity).ok_or(Unproven::BadProof)?;
        let until = end_of_validity(leaf)?;
        if now < until { Ok(Proven { node, until }) } else { Err(Unproven::Expired) }
    }
}

fn unproven(error: &webpki::Error) -> Unproven {
    match error {
        webpki::Error::CertExpired { .. } | webpki::Error::CertNotValidYet { .. } => {
            Unproven::Expired
        }
        _ => Unproven::BadProof,
    }
}

/// The URI in the certificate of a member.
pub(super) fn uri(mesh: &MeshId, node: &NodeId) -> String {
    format!("{URI_SCHEME}{mesh}/{node}")
}

/// Whether the certificate's URI names this node and mesh, and no other.
pub(crate) fn names(certificate: &CertificateDer<'_>, mesh: &MeshId, node: &NodeId) -> bool {
    member_uri(certificate).is_some_and(|(name, _)| name == uri(mesh, node))
}

/// The only URI of a member in a certificate, without its query, and the rights in that query.
pub(super) fn member_uri(certificate: &CertificateDer<'_>) -> Option<(String, Rights)> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let mut ours = certificate.valid_uri_names().filter(|name| name.starts_with(URI_SCHEME));
    let whole = ours.next()?;
    if ours.next().is_some() {
        return None;
    }

    let (name, query) = whole.split_at(whole.find('?').unwrap_or(whole.len()));
    Some((name.to_owned(), super::rights::of_query(query)?))
}

/// The public key in a certificate.
pub(super) fn public_key(certificate: &CertificateDer<'_>) -> Option<NodeId> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let spki = certificate.subject_public_key_info();
    let key = spki.as_ref().strip_prefix(&SPKI_PREFIX)?;
    key.try_into().ok().map(NodeId)
}

/// Returns when a certificate becomes valid, and when it expires.
pub(super) fn validity(certificate: &CertificateDer<'_>) -> Result<(WallMs, WallMs), Unproven> {
    let parsed = EndEntityCert::try_from(certificate).map_err(|_| Unproven::BadProof)?;
    let (first, usage) = (UnixTime::since_unix_epoch(Duration::ZERO), KeyUsage::client_auth());
    let from = match parsed.verify_for_usage(&[ED25519], &[], &[], first, usage, None, None) {
        Err(webpki::Error::CertNotValidYet { not_before, .. }) => not_before.as_secs(),
        _ => 0,
    };
    Ok((WallMs(from.saturating_mul(1_000)), end_of_validity(certificate)?))
}

/// Returns when a certificate expires. webpki returns this time only in the error for an expired
/// certificate, so the certificate is checked at the latest possible time.
pub(super) fn end_of_validity(certificate: &CertificateDer<'_>) -> Result<WallMs, Unproven> {
    let certificate = EndEntityCert::try_from(certificate).map_err(|_| Unproven::BadProof)?;
    let end_of_time = UnixTime::since_unix_epoch(Duration::from_secs(u64::MAX));
    let usage = KeyUsage::client_auth();
    match certificate.verify_for_usage(&[ED25519], &[], &[], end_of_time, usage, None, None) {
        // The certificate is valid until the end of its last second.
        Err(webpki::Error::CertExpired { not_after, .. }) => {
            Ok(WallMs(not_after.as_secs().saturating_add(1).saturating_mul(1_000)))
        }
        _ => Err(Unproven::BadProof),
    }
}
