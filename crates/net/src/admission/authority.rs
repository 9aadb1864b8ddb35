//! An operator's X.509 certificate authority: creates it, issues node certificates, and describes
//! them. Its key is in a key file like that of a node, so the same key can sign denials.
//!
//! ```text
//!   authority: ca.key ──self-signed──► ca.crt          every node trusts it
//!                     ──signs────────► node.crt         this NodeId belongs to this mesh until ...
//!   node:      node.key ──signs──────► a new TLS key each day
//! ```

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use knhk_mesh_core::admission::Rights;
use knhk_mesh_core::identity::{Keypair, MeshId, NodeId, Signer};
use knhk_mesh_core::time::WallMs;
use rcgen::{
    BasicConstraints, CertificateParams, IsCa, Issuer, KeyUsagePurpose, PKCS_ED25519,
    PublicKeyData, SanType, SignatureAlgorithm,
};
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

pub use super::certificates::CertificateError;
use super::certificates::{CertificateKey, named, read, set_dates};
use super::chain::{URI_SCHEME, member_uri, public_key, uri};
use super::rights::to_query;

/// The public key of a node, as the subject of a certificate.
struct NodeKey([u8; 32]);

impl PublicKeyData for NodeKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }
    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ED25519
    }
}

/// The authority of an operator: its key and its certificate.
pub struct Authority {
    issuer: Issuer<'static, CertificateKey>,
    certificate: CertificateDer<'static>,
}

impl Authority {
    /// Creates an authority with a self-signed certificate, which is valid for `valid`.
    ///
    /// # Errors
    /// Fails if the certificate cannot be made or signed.
    pub fn create(
        keypair: Keypair,
        name: &str,
        now: WallMs,
        valid: Duration,
    ) -> Result<Self, CertificateError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = named(name);
        set_dates(&mut params, now, valid);
        // Path length 1: it signs a node's identity certificate, which signs the TLS leaf.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = CertificateKey::new(Arc::new(keypair));
        let certificate = params.self_signed(&key)?.into();
        Ok(Authority { issuer: Issuer::new(params, key), certificate })
    }

    /// Opens the authority with this key and the first certificate of `file`.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or its first certificate is invalid or has another key.
    pub fn open(file: &Path, keypair: Keypair) -> Result<Self, CertificateError> {
        let malformed = || CertificateError::Malformed { path: file.into() };
        let certificate = read(file)?.into_iter().next().ok_or_else(malformed)?;
        let node = keypair.node_id();
        if public_key(&certificate) != Some(node) {
            return Err(CertificateError::OtherKey { node });
        }
        let key = CertificateKey::new(Arc::new(keypair));
        let issuer = Issuer::from_ca_cert_der(&certificate, key)?;
        Ok(Authority { issuer, certificate })
    }

    /// Its own certificate as PEM, which nodes use as root.
    #[must_use]
    pub fn pem(&self) -> String {
        pem(&self.certificate)
    }

    /// Issues a certificate for `node` in `mesh`, which is valid for `valid`. Returns it as PEM.
    ///
    /// # Errors
    /// Fails if the certificate cannot be made or signed.
    pub fn issue(
        &self,
        mesh: &MeshId,
        node: &NodeId,
        now: WallMs,
        valid: Duration,
    ) -> Result<String, CertificateError> {
        self.issue_limited(mesh, node, &Rights::all(), now, valid)
    }

    /// Like [`Authority::issue`], for a node with only these rights.
    ///
    /// # Errors
    /// Fails if the certificate cannot be made or signed.
    pub fn issue_limited(
        &self,
        mesh: &MeshId,
        node: &NodeId,
        rights: &Rights,
        now: WallMs,
        valid: Duration,
    ) -> Result<String, CertificateError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = named(&format!("knhk-mesh node {}", node.short()));
        set_dates(&mut params, now, valid);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let uri = uri(mesh, node) + &to_query(rights);
        params.subject_alt_names = vec![SanType::URI(uri.as_str().try_into()?)];
        Ok(pem(params.signed_by(&NodeKey(node.0), &self.issuer)?.der()))
    }
}

fn pem(certificate: &CertificateDer<'_>) -> String {
    let text = BASE64.encode(certificate);
    let mut out = String::from("-----BEGIN CERTIFICATE-----\n");
    let mut rest = text.as_str();
    while !rest.is_empty() {
        let (line, more) = rest.split_at(rest.len().min(64));
        out.push_str(line);
        out.push('\n');
        rest = more;
    }
    out.push_str("-----END CERTIFICATE-----\n");
    out
}

/// A readable description of a certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Description {
    /// `authority`, `node` or `other`.
    pub kind: &'static str,
    /// Its subject, as an X.509 name.
    pub subject: String,
    /// The name of its signer.
    pub issuer: String,
    /// Its key as a node id, if it is an ed25519 key.
    pub key: Option<NodeId>,
    /// The mesh, if it is the certificate of a node.
    pub mesh: Option<String>,
    /// The node, if it is the certificate of a node.
    pub node: Option<NodeId>,
    /// The first second since 1970 in which it is valid.
    pub not_before: i64,
    /// The last second since 1970 in which it is valid.
    pub not_after: i64,
}

/// The mesh and the node in the URI of a member.
fn parts_of_uri(uri: &str) -> Option<(&str, &str)> {
    uri.strip_prefix(URI_SCHEME)?.split('?').next()?.split_once('/')
}

/// The rights in each certificate of a PEM file, in the order of [`describe`]. They are `None`
/// unless it is a valid certificate of a node.
///
/// # Errors
/// Fails if the file cannot be read, or holds no certificate.
pub fn rights_in(path: &Path) -> Result<Vec<Option<Rights>>, CertificateError> {
    Ok(read(path)?.iter().map(|one| member_uri(one).map(|(_, rights)| rights)).collect())
}

/// Describes each certificate of a PEM file.
///
/// # Errors
/// Fails if the file cannot be read, or holds no valid certificate.
pub fn describe(path: &Path) -> Result<Vec<Description>, CertificateError> {
    let malformed = || CertificateError::Malformed { path: path.into() };
    let one = |der: &CertificateDer<'_>| {
        let (_, parsed) = X509Certificate::from_der(der).map_err(|_| malformed())?;
        let names = parsed.subject_alternative_name().ok().flatten();
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let mut ours = names.filter_map(|name| match name {
            GeneralName::URI(uri) => parts_of_uri(uri),
            _ => None,
        });
        let ours = ours.next_back();
        Ok(Description {
            kind: match ours {
                Some(_) => "node",
                None if parsed.is_ca() => "authority",
                None => "other",
            },
            subject: parsed.subject().to_string(),
            issuer: parsed.issuer().to_string(),
            key: public_key(der),
            mesh: ours.map(|(mesh, _)| mesh.to_owned()),
            node: ours.and_then(|(_, node)| node.parse().ok()),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
        })
    };
    read(path)?.iter().map(one).collect()
}
