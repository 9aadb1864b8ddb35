//! TLS 1.3 with mutual authentication by node keys. A node presents two certificates: a leaf with a
//! short-lived key, by default renewed every 24 h and valid for 48 h, and its identity certificate,
//! whose key signed the leaf. TLS never uses the identity key itself.
//!
//! ```text
//! [ leaf: new key, now-1h .. now+48h ] ──signed by──► [ identity: NodeId, signed by itself ]
//! ```
//!
//! If an operator runs an authority, its root signs the identity instead.
//!
//! A session with a known peer is resumed. TLS does not verify certificates then, so the caller has
//! to check the peer again after every handshake.

mod certificate;
pub(super) mod tickets;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use data_encoding::BASE32_NOPAD;
use knhk_mesh_core::identity::{Keypair, NodeId};
use parking_lot::{Mutex, RwLock};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ResolvesServerCert, ServerSessionMemoryCache,
    StoresServerSessions,
};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    ServerConfig, SignatureScheme,
};
use webpki::KeyUsage;
use webpki::ring::ED25519;

use super::{BindError, Settings};
use crate::admission::{AdmissionError, Trust, Unproven};
use crate::clock::{WallClock, WallMs};
use crate::dropped::Dropped;
use certificate::IdentityCertificate;
use tickets::Tickets;

/// The ALPN prefix, with the version of the handshake and of batches. The mesh id follows.
const PROTOCOL: &str = "knhk-mesh/1/";
/// The suffix of the preferred ALPN name, which announces relay support. Older nodes pick the name
/// without it.
pub(super) const WITH_RELAYS: &str = "/relay";
/// Follows the node id in the name of a dialled server.
const NAME_SUFFIX: &str = ".mesh.invalid";
/// The name of a server whose key is not known yet.
const SEED_NAME: &str = "seed.mesh.invalid";
/// A leaf is valid for two rotations, so one failed rotation does no harm.
const LEAF_TTL_IN_ROTATIONS: u32 = 2;
/// The size of the acceptor's session cache, per link.
const SESSIONS_PER_LINK: usize = 2;
/// A leaf that was issued this far in the future was issued with a wrong clock.
const MAX_FUTURE_MS: u64 = 5_000;

/// The TLS server name for dialling a node. It tells the verifier which key to expect, and is never
/// sent.
pub(crate) fn server_name(node: Option<NodeId>) -> String {
    node.map_or_else(|| SEED_NAME.to_owned(), |node| format!("{node}{NAME_SUFFIX}"))
}

/// The TLS configuration of a node, as client and as server.
pub(crate) struct Tls {
    /// Resumes no session; [`tickets::DialCrypto`] adds that.
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) server: Arc<ServerConfig>,
    trust: Arc<Trust>,
    keypair: Arc<Keypair>,
    leaf_ttl: Duration,
    identity: Mutex<IdentityCertificate>,
    leaf: Arc<Leaf>,
    /// When the leaf was made, by the wall clock.
    made_ms: AtomicU64,
    sessions: Option<(Arc<ServerSessions>, Tickets)>,
}

impl Tls {
    pub(crate) fn new(settings: &Settings, trust: &Arc<Trust>) -> Result<Self, TlsError> {
        let keypair = settings.keypair.clone();
        let leaf_ttl = LEAF_TTL_IN_ROTATIONS * settings.rotate_every;
        let issued = trust.certificate()?;
        let identity = IdentityCertificate::new(keypair.clone(), leaf_ttl, issued.as_ref())?;
        let now = trust.now();
        let leaf = identity.issue_leaf(now)?;
        trust.check_own(&leaf.cert)?;
        trust.certificates_changed(&leaf.cert);
        let leaf = Arc::new(Leaf(RwLock::new(leaf)));
        let capacity = SESSIONS_PER_LINK * settings.max_links;
        let sessions = settings
            .zero_rtt
            .then(|| (Arc::new(ServerSessions::new(capacity)), Tickets::new(settings.max_links)));
        let mut provider = ring::default_provider();
        // If the two ends prefer different groups, the handshake costs several times as much.
        provider.kx_groups = vec![ring::kx_group::X25519];
        if settings.aes_256_only {
            provider.cipher_suites = vec![ring::cipher_suite::TLS13_AES_256_GCM_SHA384];
        }
        let provider = Arc::new(provider);
        let verifier = Arc::new(Verifier(trust.clone()));
        let clock: Arc<dyn TimeProvider> = Arc::new(Clock(settings.clock.clone()));
        let mesh = BASE32_NOPAD.encode(&settings.mesh.0);
        let protocol = format!("{PROTOCOL}{}", mesh.to_ascii_lowercase());
        let mut protocols = vec![protocol.clone().into_bytes()];
        // The lean profile needs no relays: its nodes reach each other, or are partitioned on
        // purpose.
        if settings.profile == super::Profile::Normal {
            protocols.insert(0, (protocol + WITH_RELAYS).into_bytes());
        }

        let mut client = ClientConfig::builder_with_details(provider.clone(), clock.clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(leaf.clone());
        client.alpn_protocols.clone_from(&protocols);
        client.enable_sni = false;
        client.resumption = Resumption::disabled();

        let mut server = ServerConfig::builder_with_details(provider, clock)
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(leaf.clone());
        server.alpn_protocols = protocols;
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        if let Some((accepted, _)) = &sessions {
            server.send_tls13_tickets = 1;
            server.session_storage = accepted.clone();
            // QUIC allows only this value, and limits early data itself (RFC 9001, 4.6.1).
            server.max_early_data_size = u32::MAX;
        }
        let client = Arc::new(client);
        let server = Arc::new(server);
        let trust = trust.clone();
        let identity = Mutex::new(identity);
        Ok(Tls {
            client,
            server,
            trust,
            keypair,
            leaf_ttl,
            identity,
            leaf,
            made_ms: AtomicU64::new(now.0),
            sessions,
        })
    }

    /// Uses a new leaf for new connections.
    pub(crate) fn rotate(&self) -> Result<(), TlsError> {
        let now = self.trust.now();
        let leaf = self.identity.lock().issue_leaf(now)?;
        self.set_leaf(leaf, now);
        Ok(())
    }

    /// Reissues the leaf before a handshake, if the clock has jumped so that its validity does not
    /// fit.
    pub(crate) fn follow_clock(&self) {
        let now = self.trust.now().0;
        let made = self.made_ms.load(Ordering::Relaxed);
        let is_overdue = Duration::from_millis(now.saturating_sub(made)) > self.leaf_ttl / 5 * 3;
        if is_overdue || made.saturating_sub(now) > MAX_FUTURE_MS {
            // After a failure the peer refuses the old leaf, and the next handshake tries again.
            self.rotate().or_debug("the TLS key cannot be renewed");
        }
    }

    /// Reads the identity certificate again if an authority issues it.
    pub(crate) fn reload(&self) -> Result<(), TlsError> {
        let issued = self.trust.certificate()?;
        let identity =
            IdentityCertificate::new(self.keypair.clone(), self.leaf_ttl, issued.as_ref())?;
        let now = self.trust.now();
        let leaf = identity.issue_leaf(now)?;
        self.trust.check_own(&leaf.cert)?;
        *self.identity.lock() = identity;
        self.set_leaf(leaf, now);
        Ok(())
    }

    fn set_leaf(&self, leaf: Arc<CertifiedKey>, made: WallMs) {
        self.made_ms.store(made.0, Ordering::Relaxed);
        self.trust.certificates_changed(&leaf.cert);
        *self.leaf.0.write() = leaf;
        if let Some((_, dialled)) = &self.sessions {
            // Peers cache the old certificates with the sessions, and see new ones only in a full
            // handshake.
            dialled.clear();
        }
    }

    /// The tickets of peers, unless 0-RTT is off.
    pub(crate) fn tickets(&self) -> Option<&Tickets> {
        self.sessions.as_ref().map(|(_, dialled)| dialled)
    }

    /// Makes all peers prove their identity again.
    pub(crate) fn forget_sessions(&self) {
        if let Some((accepted, dialled)) = &self.sessions {
            accepted.clear();
            dialled.clear();
        }
    }
}

#[derive(Debug)]
struct Clock(WallClock);

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis(self.0.now().0)))
    }
}

/// Why TLS could not be set up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsError {
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    #[error(transparent)]
    Certificate(#[from] rcgen::Error),
    #[cfg(not(feature = "authority"))]
    #[error("a certificate of an authority needs the feature `authority` of knhk-mesh")]
    NoAuthority,
    #[error(transparent)]
    Admission(#[from] AdmissionError),
}

impl From<TlsError> for BindError {
    fn from(error: TlsError) -> Self {
        match error {
            TlsError::Admission(error) => BindError::Admission(error),
            other => BindError::Certificate(other.to_string()),
        }
    }
}

/// The current leaf. Existing connections do not notice when it is replaced.
struct Leaf(RwLock<Arc<CertifiedKey>>);

impl Leaf {
    fn current(&self) -> Option<Arc<CertifiedKey>> {
        Some(self.0.read().clone())
    }
}

impl ResolvesServerCert for Leaf {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current()
    }
}

impl ResolvesClientCert for Leaf {
    fn resolve(&self, _roots: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.current()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl fmt::Debug for Leaf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Leaf")
    }
}

/// Checks during a full handshake which node the peer is, and whether it may be admitted. The TLS
/// alert tells both ends the reason of a refusal: `bad_certificate` for another key than the
/// dialled one, `access_denied` for a node that is not admitted, `certificate_expired`, and
/// anything else for an invalid proof.
#[derive(Debug)]
struct Verifier(Arc<Trust>);

/// The signature algorithms of leaves.
static LEAF_ALGORITHMS: WebPkiSupportedAlgorithms = WebPkiSupportedAlgorithms {
    all: &[ED25519],
    mapping: &[(SignatureScheme::ED25519, &[ED25519])],
};

fn alert(unproven: Unproven) -> Error {
    Error::InvalidCertificate(match unproven {
        Unproven::Expired => CertificateError::Expired,
        Unproven::NotIssued => CertificateError::ApplicationVerificationFailure,
        Unproven::BadProof => CertificateError::Other(OtherError(Arc::new(unproven))),
    })
}

fn not_admitted() -> Error {
    CertificateError::ApplicationVerificationFailure.into()
}

impl Verifier {
    fn prove(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<NodeId, Error> {
        let [identity] = rest else { return Err(alert(Unproven::BadProof)) };
        let chain = [leaf.clone(), identity.clone()];
        self.0.prove_peer(&chain, now, usage).map(|proven| proven.node).map_err(alert)
    }
}

/// Reads the node id in a name that [`server_name`] made.
fn expected_node(name: &ServerName<'_>) -> Option<NodeId> {
    let ServerName::DnsName(name) = name else { return None };
    name.as_ref().strip_suffix(NAME_SUFFIX)?.parse().ok()
}

/// The methods that the two traits of rustls have in common. They check that the leaf's key signed
/// the handshake.
macro_rules! verify_signature {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _cert: &CertificateDer<'_>,
            _signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.3 only".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, cert, signed, &LEAF_ALGORITHMS)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let node = self.prove(leaf, rest, now, KeyUsage::server_auth())?;
        if expected_node(name).is_some_and(|expected| expected != node) {
            return Err(CertificateError::NotValidForName.into());
        }
        self.0.check_node(&node).map_err(|_| not_admitted())?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signature!();
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let node = self.prove(leaf, rest, now, KeyUsage::client_auth())?;
        // A denied node may pass here. It is refused after the handshake with its denial, which an
        // alert could not carry.
        self.0.may_dial(&node).map_err(|_| not_admitted())?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signature!();
}

/// Sessions that peers resume with this node. Each can be used once, so a replay finds none.
struct ServerSessions {
    capacity: usize,
    cache: RwLock<Arc<ServerSessionMemoryCache>>,
}

impl ServerSessions {
    fn new(capacity: usize) -> Self {
        ServerSessions { capacity, cache: RwLock::new(ServerSessionMemoryCache::new(capacity)) }
    }

    fn clear(&self) {
        let empty = ServerSessionMemoryCache::new(self.capacity);
        *self.cache.write() = empty;
    }

    fn cache(&self) -> Arc<ServerSessionMemoryCache> {
        self.cache.read().clone()
    }
}

impl StoresServerSessions for ServerSessions {
    fn put(&self, key: Vec<u8>, value: Vec<u8>) -> bool {
        self.cache().put(key, value)
    }

    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.cache().get(key)
    }

    fn take(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.cache().take(key)
    }

    fn can_cache(&self) -> bool {
        true
    }
}

impl fmt::Debug for ServerSessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerSessions")
    }
}

#[cfg(test)]
mod tests {
    use super::super::Profile;
    use super::*;
    use knhk_mesh_core::identity::MeshId;

    #[test]
    fn both_ends_of_a_handshake_prefer_x25519() {
        let keypair = Arc::new(Keypair::from_secret(&[1; 32]));
        let settings = Settings::new(keypair, MeshId([7; 32]), Profile::Normal);
        let tls = Tls::new(&settings, &settings.trust(Default::default()).unwrap()).unwrap();
        for provider in [tls.client.crypto_provider(), tls.server.crypto_provider()] {
            let groups = provider.kx_groups.iter().map(|group| group.name());
            assert!(groups.eq([rustls::NamedGroup::X25519]), "{:?}", provider.kx_groups);
        }
    }
}
