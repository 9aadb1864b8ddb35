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
use knhk_mesh_core::PROTOCOL_VERSION;
use knhk_mesh_core::identity::{Keypair, NodeId};
use parking_lot::{Mutex, RwLock};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls13_signature};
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
    PeerIncompatible, ServerConfig, SignatureScheme,
};
use webpki::KeyUsage;
use webpki::ring::ED25519;

use super::{BindError, Settings};
use crate::admission::{AdmissionError, Trust, Unproven};
use crate::clock::{WallClock, WallMs};
use crate::dropped::Dropped;
use certificate::IdentityCertificate;
use tickets::Tickets;

/// The ALPN prefix of all releases up to protocol version 7. The mesh id follows. Later ones have
/// their protocol version in place of the 1.
pub(super) const UNVERSIONED: &str = "knhk-mesh/1/";
/// The suffix of an ALPN name that announces relay support.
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
/// The length of what a peer signs in a handshake with SHA-384: 64 spaces, a context of 34 bytes,
/// and the hash of the transcript (RFC 8446, 4.4.3).
const SIGNED_BYTES_WITH_SHA_384: usize = 64 + 34 + 48;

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
        Self::with_provider(settings, trust, provider(settings.aes_256_only))
    }

    fn with_provider(
        settings: &Settings,
        trust: &Arc<Trust>,
        provider: CryptoProvider,
    ) -> Result<Self, TlsError> {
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
        let provider = Arc::new(provider);
        let verifier =
            Arc::new(Verifier { trust: trust.clone(), aes_256_only: settings.aes_256_only });
        let clock: Arc<dyn TimeProvider> = Arc::new(Clock(settings.clock.clone()));
        let protocols = alpn_names(settings);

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
        server.ignore_client_order = settings.aes_256_only;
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

/// The ALPN names of a node, the preferred one first.
fn alpn_names(settings: &Settings) -> Vec<Vec<u8>> {
    let mesh = BASE32_NOPAD.encode(&settings.mesh.0).to_ascii_lowercase();
    let mut names = Vec::new();
    for name in [format!("knhk-mesh/{PROTOCOL_VERSION}/{mesh}"), format!("{UNVERSIONED}{mesh}")] {
        // The lean profile needs no relays: its nodes reach each other, or are partitioned on
        // purpose.
        if settings.profile == super::Profile::Normal {
            names.push(format!("{name}{WITH_RELAYS}").into_bytes());
        }
        names.push(name.into_bytes());
    }
    names
}

fn provider(aes_256_only: bool) -> CryptoProvider {
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, which we do not use")]
    let mut provider = ring::default_provider();
    // If the two ends prefer different groups, the handshake costs several times as much.
    provider.kx_groups = vec![ring::kx_group::X25519];

    // rustls starts no QUIC connection without AES-128, which protects the first packets. So that
    // suite stays, and `Verifier::check_suite` refuses a handshake that has chosen it.
    if aes_256_only {
        provider.cipher_suites = vec![TLS13_AES_256_GCM_SHA384, TLS13_AES_128_GCM_SHA256];
    }
    provider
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
struct Verifier {
    trust: Arc<Trust>,
    aes_256_only: bool,
}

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
        self.trust.prove_peer(&chain, now, usage).map(|proven| proven.node).map_err(alert)
    }

    /// Enforces `aes_256_only`, from the message that the peer has `signed`. Neither rustls nor
    /// quinn shows the chosen suite, but AES-256-GCM is the only one with SHA-384. A resumed
    /// session keeps the hash of its full handshake (RFC 8446, 4.6.1).
    fn check_suite(&self, signed: &[u8]) -> Result<(), Error> {
        if self.aes_256_only && signed.len() != SIGNED_BYTES_WITH_SHA_384 {
            return Err(PeerIncompatible::NoCipherSuitesInCommon.into());
        }
        Ok(())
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
            self.check_suite(message)?;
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
        self.trust.check_node(&node).map_err(|_| not_admitted())?;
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
        self.trust.may_dial(&node).map_err(|_| not_admitted())?;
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
    use rustls::crypto::ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256;
    use rustls::quic::{ClientConnection, Connection, ServerConnection, Version};
    use rustls::{AlertDescription, CipherSuite, SupportedCipherSuite};

    fn settings(secret: u8, aes_256_only: bool) -> Settings {
        let keypair = Arc::new(Keypair::from_secret(&[secret; 32]));
        Settings { aes_256_only, ..Settings::new(keypair, MeshId([7; 32]), Profile::Normal) }
    }

    fn node(secret: u8, aes_256_only: bool) -> Tls {
        let settings = settings(secret, aes_256_only);
        Tls::new(&settings, &settings.trust(Default::default()).unwrap()).unwrap()
    }

    /// A peer of another implementation, which has these suites.
    fn peer_with(suites: &[SupportedCipherSuite]) -> Tls {
        let settings = settings(9, false);
        let provider = CryptoProvider { cipher_suites: suites.to_vec(), ..provider(false) };
        let trust = settings.trust(Default::default()).unwrap();
        Tls::with_provider(&settings, &trust, provider).unwrap()
    }

    /// Returns the suite of a handshake as QUIC makes it, or the alert that ends it.
    #[allow(deprecated, reason = "quinn passes the bytes to `read_hs` too")]
    fn handshake(dialler: &Tls, acceptor: &Tls) -> Result<CipherSuite, AlertDescription> {
        let name = server_name(None).try_into().unwrap();
        let client = ClientConnection::new(dialler.client.clone(), Version::V1, name, vec![0]);
        let server = ServerConnection::new(acceptor.server.clone(), Version::V1, vec![0]);
        let mut ends = [Connection::from(client.unwrap()), Connection::from(server.unwrap())];

        while ends.iter().any(|end| end.is_handshaking()) {
            let [sender, receiver] = &mut ends;
            loop {
                let mut bytes = Vec::new();
                let has_new_keys = sender.write_hs(&mut bytes).is_some();
                if bytes.is_empty() && !has_new_keys {
                    break;
                }
                if !bytes.is_empty() && receiver.read_hs(&bytes).is_err() {
                    return Err(receiver.alert().unwrap());
                }
            }
            ends.swap(0, 1);
        }
        Ok(ends[0].negotiated_cipher_suite().unwrap().suite())
    }

    #[test]
    fn aes_256_only_refuses_the_other_suites_of_tls_1_3() {
        let restricted = node(1, true);
        let unrestricted = node(2, false);
        let refused = Err(AlertDescription::HandshakeFailure);

        for suite in [TLS13_CHACHA20_POLY1305_SHA256, TLS13_AES_128_GCM_SHA256] {
            let peer = peer_with(&[suite, TLS13_AES_128_GCM_SHA256]);
            assert_eq!(handshake(&peer, &restricted), refused, "{suite:?}");
            assert_eq!(handshake(&restricted, &peer), refused, "{suite:?}");
            assert_eq!(handshake(&peer, &unrestricted), Ok(suite.suite()));
        }
    }

    #[test]
    fn aes_256_only_uses_that_suite_with_each_peer_that_has_it() {
        let restricted = node(1, true);
        let prefers_aes_128 = peer_with(&[TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384]);
        let wanted = Ok(CipherSuite::TLS13_AES_256_GCM_SHA384);

        for peer in [node(2, true), node(3, false), prefers_aes_128] {
            assert_eq!(handshake(&peer, &restricted), wanted);
            assert_eq!(handshake(&restricted, &peer), wanted);
        }
    }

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
