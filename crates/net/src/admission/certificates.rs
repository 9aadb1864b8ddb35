//! X.509 helpers: the signing key, validity periods, and reading PEM files.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::fs::text_file;
use knhk_mesh_core::identity::{Keypair, NodeId, Signer};
use knhk_mesh_core::time::WallMs;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, PKCS_ED25519, PublicKeyData, SignatureAlgorithm,
    SigningKey, date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, TrustAnchor};

/// A certificate is valid from this long before it is created, because clocks differ.
pub(crate) const BACKDATED: Duration = Duration::from_secs(3_600);
/// The maximum number of certificates read from one file.
const MAX_CERTIFICATES: usize = 64;

/// Why a certificate could not be created or read. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CertificateError {
    /// The file could not be read.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// The file holds no certificate, or an invalid one.
    #[error("{path} holds no certificate: expected PEM, `-----BEGIN CERTIFICATE-----`")]
    Malformed {
        /// The file.
        path: PathBuf,
    },
    /// The certificate belongs to another key.
    #[error("the certificate belongs to a different key from {node}")]
    OtherKey {
        /// The node id of the expected key.
        node: NodeId,
    },
    /// The certificate could not be created.
    #[error("cannot create the certificate: {0}")]
    Failed(String),
}

impl From<rcgen::Error> for CertificateError {
    fn from(error: rcgen::Error) -> Self {
        CertificateError::Failed(error.to_string())
    }
}

/// Signs certificates with the key of a node or of an authority.
pub(crate) struct CertificateKey {
    keypair: Arc<Keypair>,
    public: [u8; 32],
}

impl CertificateKey {
    pub(crate) fn new(keypair: Arc<Keypair>) -> Self {
        let public = keypair.node_id().0;
        CertificateKey { keypair, public }
    }
}

impl PublicKeyData for CertificateKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }
    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ED25519
    }
}

impl SigningKey for CertificateKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(self.keypair.sign(message).to_vec())
    }
}

pub(crate) fn named(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

/// Makes a certificate valid from one hour before `now` until `valid` after it.
pub(crate) fn set_dates(params: &mut CertificateParams, now: WallMs, valid: Duration) {
    let epoch = date_time_ymd(1970, 1, 1);
    let now = Duration::from_millis(now.0);
    params.not_before = epoch + now.saturating_sub(BACKDATED);
    params.not_after = epoch + now + valid;
}

/// Every certificate of a PEM file, at least one.
pub(crate) fn read(path: &Path) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let failed = |source| CertificateError::Io { path: path.into(), source };
    let text = text_file::read_bytes(path, text_file::MAX_BYTES).map_err(failed)?;
    let malformed = |_| CertificateError::Malformed { path: path.into() };
    let read: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(&text).take(MAX_CERTIFICATES).collect();
    match read.map_err(malformed)? {
        found if found.is_empty() => Err(CertificateError::Malformed { path: path.into() }),
        found => Ok(found),
    }
}

/// Reads the roots in a PEM file.
pub(crate) fn read_roots(path: &Path) -> Result<Vec<TrustAnchor<'static>>, CertificateError> {
    let anchor = |certificate: &CertificateDer<'_>| {
        let anchor = webpki::anchor_from_trusted_cert(certificate).map(|anchor| anchor.to_owned());
        anchor.map_err(|_| CertificateError::Malformed { path: path.into() })
    };
    read(path)?.iter().map(anchor).collect()
}
