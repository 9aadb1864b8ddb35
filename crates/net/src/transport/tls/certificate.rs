//! Creates the two certificates of a node.

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::Keypair;
use knhk_mesh_core::time::WallMs;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ED25519, SerialNumber,
};
use ring::digest::{SHA256, digest};
use rustls::crypto::ring::sign::any_eddsa_type;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;

use super::TlsError;
use crate::admission::certificates::{CertificateKey, named, set_dates};

/// The certificate of the node's key, which signs the leaves.
pub(crate) struct IdentityCertificate {
    issuer: Issuer<'static, CertificateKey>,
    der: CertificateDer<'static>,
    /// How long a leaf is valid.
    leaf_ttl: Duration,
}

impl IdentityCertificate {
    /// Takes the certificate that an authority `issued`, or creates one that is signed by its own
    /// key.
    pub(crate) fn new(
        keypair: Arc<Keypair>,
        leaf_ttl: Duration,
        issued: Option<&CertificateDer<'static>>,
    ) -> Result<Self, TlsError> {
        let key = CertificateKey::new(keypair);
        #[cfg(not(feature = "authority"))]
        if issued.is_some() {
            return Err(TlsError::NoAuthority);
        }
        #[cfg(feature = "authority")]
        if let Some(der) = issued {
            let issuer = Issuer::from_ca_cert_der(der, key)?;
            return Ok(IdentityCertificate { issuer, der: der.clone(), leaf_ttl });
        }
        let mut params = CertificateParams::default();
        params.distinguished_name = named("knhk-mesh node");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let certificate = params.self_signed(&key)?;
        let der = certificate.into();
        let issuer = Issuer::new(params, key);
        Ok(IdentityCertificate { issuer, der, leaf_ttl })
    }

    /// Creates a leaf with a new key, valid from one hour before `now`.
    pub(crate) fn issue_leaf(&self, now: WallMs) -> Result<Arc<CertifiedKey>, TlsError> {
        let key = KeyPair::generate_for(&PKCS_ED25519)?;
        let leaf = self.sign_leaf(&key, now)?;
        let secret = any_eddsa_type(&PrivatePkcs8KeyDer::from(key.serialized_der()))?;
        Ok(Arc::new(CertifiedKey::new(vec![leaf.into(), self.der.clone()], secret)))
    }

    fn sign_leaf(&self, key: &KeyPair, now: WallMs) -> Result<Certificate, TlsError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = named("knhk-mesh link");
        params.serial_number = Some(serial(key.public_key_raw()));
        set_dates(&mut params, now, self.leaf_ttl);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        Ok(params.signed_by(key, &self.issuer)?)
    }
}

/// A serial number like that of rcgen, but always of the same length. So every handshake has the
/// same size.
fn serial(public_key: &[u8]) -> SerialNumber {
    let mut serial = digest(&SHA256, public_key).as_ref()[..20].to_vec();
    serial[0] = serial[0] & 0x3f | 0x40;
    serial.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::{Anchors, Unproven};
    use knhk_mesh_core::identity::Signer;
    use rustls::pki_types::UnixTime;

    const DAY: Duration = Duration::from_secs(24 * 3_600);
    const NOW: Duration = Duration::from_secs(1_800_000_000);

    fn identity(secret: u8) -> IdentityCertificate {
        let pair = Arc::new(Keypair::from_secret(&[secret; 32]));
        IdentityCertificate::new(pair, 2 * DAY, None).unwrap()
    }

    fn at(time: Duration) -> UnixTime {
        UnixTime::since_unix_epoch(time)
    }

    fn chain(identity: &IdentityCertificate) -> Vec<CertificateDer<'static>> {
        identity.issue_leaf(WallMs(NOW.as_millis() as u64)).unwrap().cert.clone()
    }

    fn check(chain: &[CertificateDer<'static>], time: Duration) -> Result<[u8; 32], Unproven> {
        let proven = Anchors::SelfSigned.prove(chain, at(time), webpki::KeyUsage::client_auth());
        proven.map(|proven| proven.node.0)
    }

    #[test]
    fn certificates_prove_a_node_while_the_leaf_is_valid() {
        let own = Keypair::from_secret(&[1; 32]).node_id().0;
        let chain = chain(&identity(1));
        let hour = Duration::from_secs(3_600);
        for time in [NOW, NOW - hour, NOW + 47 * hour] {
            assert_eq!(check(&chain, time), Ok(own));
        }
        assert_eq!(check(&chain, NOW - 2 * hour), Err(Unproven::Expired));
        assert_eq!(check(&chain, NOW + 49 * hour), Err(Unproven::Expired));
    }

    #[test]
    fn a_leaf_of_another_identity_is_refused() {
        let [ours, theirs] = [chain(&identity(1)), chain(&identity(2))];
        let mixed = [ours[0].clone(), theirs[1].clone()];
        assert_eq!(check(&mixed, NOW), Err(Unproven::BadProof));
    }

    #[test]
    fn an_identity_certificate_is_not_accepted_as_leaf_and_there_must_be_two_certificates() {
        let chain = chain(&identity(1));
        let twice = [chain[1].clone(), chain[1].clone()];
        assert_eq!(check(&twice, NOW), Err(Unproven::BadProof));
        assert_eq!(check(&chain[..1], NOW), Err(Unproven::BadProof));
        let thrice = [chain[0].clone(), chain[1].clone(), chain[1].clone()];
        assert_eq!(check(&thrice, NOW), Err(Unproven::BadProof));
    }

    #[test]
    fn an_altered_leaf_is_refused_and_an_altered_identity_proves_no_other_node() {
        let chain = chain(&identity(1));
        for which in 0..2 {
            for at in 0..chain[which].len() {
                let mut bad = chain.clone();
                let mut bytes = bad[which].to_vec();
                bytes[at] ^= 1;
                bad[which] = bytes.into();
                let proven = check(&bad, NOW);
                let is_same = which == 1 && proven == check(&chain, NOW);
                assert!(proven.is_err() || is_same, "byte {at} of certificate {which}");
            }
        }
    }

    #[test]
    fn every_leaf_has_a_new_key() {
        let identity = identity(1);
        assert_ne!(chain(&identity)[0], chain(&identity)[0]);
        assert_eq!(chain(&identity)[1], chain(&identity)[1]);
    }
}
