//! Identities. A node is identified by its ed25519 public key ([`NodeId`]), and each start of its
//! process by an [`Incarnation`]. A mesh is identified by the hash of its [`Genesis`], which every
//! signature covers, so that records of one mesh are not valid in another.

mod key_cache;
mod split_key;

use core::fmt;
use core::str::FromStr;
use std::sync::LazyLock;

use curve25519_dalek::constants::EIGHT_TORSION;
use data_encoding::{BASE32_NOPAD, Specification};
use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use sha2::{Digest as _, Sha256};

use crate::codec::{Reader, Writer};
use crate::error::Refused;

/// The id of a node: its ed25519 public key (RFC 8032). As text it has 52 characters of lower-case
/// base32.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub [u8; 32]);

/// The text is not a [`NodeId`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a node id must have 52 characters of lower-case base32 (a-z, 2-7)")]
pub struct NotANodeId;

impl NodeId {
    /// The public key; `None` if the bytes are not a point on the curve, or if its order is small,
    /// so that anybody could sign for it.
    #[must_use]
    pub fn verifying_key(&self) -> Option<VerifyingKey> {
        VerifyingKey::from_bytes(&self.0).ok().filter(|key| !key.is_weak())
    }

    /// Whether this node signed `message`, by strict verification, which refuses keys of small
    /// order. All signatures in a mesh are checked by this function.
    #[must_use]
    pub fn has_signed(&self, message: &[u8], signature: &[u8; 64]) -> bool {
        static SMALL_ORDER: LazyLock<[[u8; 32]; 8]> =
            LazyLock::new(|| EIGHT_TORSION.map(|point| point.compress().to_bytes()));
        let signature = Signature::from_bytes(signature);
        // The same result as `verify_strict`, which decompresses R to find its order. `verify`
        // accepts only a canonical R, so comparing bytes is enough.
        !SMALL_ORDER.contains(signature.r_bytes()) && key_cache::verify(self, message, &signature)
    }

    /// The first eight characters, for display.
    #[must_use]
    pub fn short(&self) -> String {
        let mut text = self.to_string();
        text.truncate(8);
        text
    }

    /// Its first eight bytes as a number.
    pub(crate) fn prefix(&self) -> u64 {
        self.0.first_chunk().copied().map_or(0, u64::from_le_bytes)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&to_base32(&self.0))
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.short())
    }
}

impl FromStr for NodeId {
    type Err = NotANodeId;
    fn from_str(text: &str) -> Result<Self, NotANodeId> {
        decode_base32(text).map(NodeId).ok_or(NotANodeId)
    }
}

fn decode_base32(text: &str) -> Option<[u8; 32]> {
    // Every address is tried as an id, and most are names.
    (text.len() == 52).then(|| from_base32(text)?.try_into().ok())?
}

pub(crate) fn to_base32(bytes: &[u8]) -> String {
    BASE32_NOPAD.encode(bytes).to_ascii_lowercase()
}

/// Decodes lower-case base32 without padding. Only the canonical encoding is accepted.
pub(crate) fn from_base32(text: &str) -> Option<Vec<u8>> {
    let mut spec = Specification::new();
    spec.symbols.push_str("abcdefghijklmnopqrstuvwxyz234567");
    spec.encoding().ok()?.decode(text.as_bytes()).ok()
}

/// One start of a process. Each start of a node uses a higher incarnation than the ones before.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Incarnation(pub u64);

impl Incarnation {
    /// The time from which it was derived, in milliseconds since 1970.
    pub(crate) fn started_ms(self) -> u64 {
        ((u128::from(self.0) * 1_000) >> 24) as u64
    }

    /// The incarnation of a process that starts at `wall`, where `last` is the highest earlier one
    /// that is known. It contains the seconds since 1970 with a fraction of 24 bits, and is above
    /// `last` in any case.
    #[must_use]
    pub fn after(last: Option<Incarnation>, wall: crate::time::WallMs) -> Self {
        let by_clock = u64::try_from((u128::from(wall.0) << 24) / 1_000).unwrap_or(u64::MAX);
        Incarnation(last.map_or(by_clock, |last| by_clock.max(last.0.saturating_add(1))))
    }
}

/// The position of a record in the sequence of its author, scope and incarnation, starting at 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Seq(pub u64);

/// The index of a peer in this process. A reused index has another generation, so that it never
/// refers to the wrong peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerIx(u32);

impl PeerIx {
    /// The maximum number of peers at a time.
    pub(crate) const MAX: usize = 1 << 24;

    /// The peer at `index` with `generation`.
    ///
    /// # Panics
    /// Panics if `index` has more than 24 bits.
    #[must_use]
    pub const fn new(index: usize, generation: u8) -> Self {
        assert!(index < Self::MAX, "a peer index has 24 bits");
        PeerIx(((generation as u32) << 24) | index as u32)
    }

    /// The position in tables.
    #[must_use]
    pub const fn index(self) -> usize {
        (self.0 & 0x00ff_ffff) as usize
    }

    /// How often the index was used for another peer before, modulo 256.
    #[must_use]
    pub(crate) const fn generation(self) -> u8 {
        (self.0 >> 24) as u8
    }
}

impl fmt::Debug for PeerIx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p{}.{}", self.index(), self.generation())
    }
}

/// The id of a mesh: the SHA-256 hash of its [`Genesis`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MeshId(pub [u8; 32]);

impl fmt::Display for MeshId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&to_base32(&self.0))
    }
}

/// The text is not a [`MeshId`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a mesh id must have 52 characters of lower-case base32 (a-z, 2-7)")]
pub struct NotAMeshId;

impl FromStr for MeshId {
    type Err = NotAMeshId;
    fn from_str(text: &str) -> Result<Self, NotAMeshId> {
        decode_base32(text).map(MeshId).ok_or(NotAMeshId)
    }
}

impl fmt::Debug for MeshId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mesh-{}", &self.to_string()[..8])
    }
}

/// A set of nodes that replicate the same records, as seen from one node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Scope {
    /// All nodes of the mesh.
    #[default]
    Mesh,
    /// The nodes of this node's region.
    Region,
}

impl Scope {
    /// All scopes of a node.
    pub const ALL: [Scope; 2] = [Scope::Mesh, Scope::Region];

    /// The name on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Scope::Mesh => "mesh",
            Scope::Region => "region",
        }
    }
}

/// The id of a scope in headers and messages: zero for the mesh, otherwise a hash of the region.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ScopeId(pub u64);

impl ScopeId {
    /// The scope of the mesh.
    pub const MESH: ScopeId = ScopeId(0);

    /// The scope of the region `name`.
    #[must_use]
    pub fn region(mesh: &MeshId, name: &str) -> Self {
        let hash = Sha256::new().chain_update(b"knhk-mesh region v1\0").chain_update(mesh.0);
        let hash: [u8; 32] = hash.chain_update(name).finalize().into();
        let (first, _) = hash.split_first_chunk().unwrap_or((&[1; 8], &[]));
        ScopeId(u64::from_le_bytes(*first).max(1))
    }

    /// The id under which the topic messages of this scope are signed and compared, so that nobody
    /// can pass them off as records. The function is its own inverse.
    #[must_use]
    pub const fn topics(self) -> Self {
        ScopeId(!self.0)
    }
}

/// The properties of a mesh, on which its members agreed before the first of them started.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Genesis {
    /// The name. It also distinguishes meshes with equal properties.
    pub name: String,
    /// The key that admits members; `None` if the mesh is open.
    pub admission_key: Option<NodeId>,
    /// The wire version with which the mesh was founded.
    pub wire_version: u8,
}

impl Default for Genesis {
    fn default() -> Self {
        Genesis { name: "default".into(), admission_key: None, wire_version: crate::WIRE_VERSION }
    }
}

impl Genesis {
    /// The longest name in bytes.
    pub const MAX_NAME: usize = 64;

    /// The id of the mesh.
    #[must_use]
    pub fn mesh_id(&self) -> MeshId {
        let hash = Sha256::new().chain_update(b"knhk-mesh genesis v1\0");
        MeshId(hash.chain_update(self.encode()).finalize().into())
    }

    /// Encodes the genesis.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::with_capacity(128);
        w.u8(self.wire_version);
        match &self.admission_key {
            None => w.u8(0),
            Some(key) => w.u8(1).bytes(&key.0),
        };
        w.u64(self.name.len() as u64).bytes(self.name.as_bytes());
        w.into_vec()
    }

    /// Reads a genesis.
    ///
    /// # Errors
    /// Returns the reason if the bytes are not a valid genesis.
    pub fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        let wire_version = r.u8()?;
        let admission_key = match r.u8()? {
            0 => None,
            1 => Some(NodeId(r.array()?)),
            _ => return Err(Refused::Malformed),
        };
        let len = usize::try_from(r.u64()?).unwrap_or(usize::MAX);
        if len > Self::MAX_NAME {
            return Err(Refused::Oversize);
        }
        let name = core::str::from_utf8(r.take(len)?).map_err(|_| Refused::Malformed)?;
        Ok(Genesis { name: name.into(), admission_key, wire_version })
    }
}

/// The holder of a private key.
pub trait Signer {
    /// The public key.
    fn node_id(&self) -> NodeId;
    /// Signs `message` with ed25519.
    fn sign(&self, message: &[u8]) -> [u8; 64];
}

/// A private key in memory. It is erased when it is dropped, and never printed.
pub struct Keypair(SigningKey);

impl Keypair {
    /// The key pair of a secret, which has to be random.
    #[must_use]
    pub fn from_secret(secret: &[u8; 32]) -> Self {
        Keypair(SigningKey::from_bytes(secret))
    }

    /// The secret, to store it in a file.
    #[must_use]
    pub fn secret(&self) -> [u8; 32] {
        self.0.to_bytes()
    }

    /// The Diffie-Hellman secret shared with `other` (X25519). Returns `None` if `other` is not a
    /// valid key, or a weak one. Hash the secret to derive keys from it.
    #[must_use]
    pub fn agree(&self, other: &NodeId) -> Option<[u8; 32]> {
        let other = ed25519_dalek::VerifyingKey::from_bytes(&other.0).ok()?;
        let shared = other.to_montgomery().mul_clamped(self.0.to_scalar_bytes());
        (!other.is_weak()).then_some(shared.to_bytes())
    }
}

impl Signer for Keypair {
    fn node_id(&self) -> NodeId {
        NodeId(self.0.verifying_key().to_bytes())
    }
    fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.0.sign(message).to_bytes()
    }
}

impl<S: Signer + ?Sized> Signer for std::sync::Arc<S> {
    fn node_id(&self) -> NodeId {
        (**self).node_id()
    }
    fn sign(&self, message: &[u8]) -> [u8; 64] {
        (**self).sign(message)
    }
}

impl fmt::Debug for Keypair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keypair({})", self.node_id().short())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::WallMs;

    #[test]
    fn a_node_id_has_exactly_one_text() {
        let id = Keypair::from_secret(&[7; 32]).node_id();
        let text = id.to_string();
        assert_eq!(text.len(), 52);
        assert_eq!(text.parse(), Ok(id));
        assert_eq!(text.to_uppercase().parse::<NodeId>(), Err(NotANodeId));
        assert_eq!(text[1..].parse::<NodeId>(), Err(NotANodeId));
        assert_eq!("".parse::<NodeId>(), Err(NotANodeId));
    }

    #[test]
    fn keys_of_small_order_are_refused() {
        let mut small_order = [0; 32];
        small_order[0] = 1;
        assert!(NodeId(small_order).verifying_key().is_none());
        assert!(Keypair::from_secret(&[7; 32]).node_id().verifying_key().is_some());
    }

    #[test]
    fn signatures_with_points_of_small_order_are_judged_as_by_strict_verification() {
        use curve25519_dalek::{EdwardsPoint, Scalar};
        use ed25519_dalek::Verifier as _;
        let (mut valid, mut only_lax) = (0, 0);
        let point = |scalar: Scalar, torsion: usize| {
            (EdwardsPoint::mul_base(&scalar) + EIGHT_TORSION[torsion % 8]).compress().to_bytes()
        };
        for case in 0..1_024_usize {
            let [secret, nonce] = [64, 128].map(|bit| Scalar::from((case & bit) as u64));
            let (key, r, text) = (point(secret, case), point(nonce, case / 8), case.to_le_bytes());
            let hash = sha2::Sha512::digest([&r[..], &key, &text].concat());
            let s = nonce + Scalar::from_bytes_mod_order_wide(&hash.into()) * secret;
            let signature = Signature::from_components(r, s.to_bytes());
            let reference = VerifyingKey::from_bytes(&key).unwrap();
            let is_valid = reference.verify_strict(&text, &signature).is_ok();
            assert_eq!(NodeId(key).has_signed(&text, &signature.to_bytes()), is_valid, "{case}");
            valid += u32::from(is_valid);
            let is_lax = !reference.is_weak() && reference.verify(&text, &signature).is_ok();
            only_lax += u32::from(is_lax && !is_valid);
        }
        assert!(valid > 8 && only_lax > 8, "{valid} {only_lax}");
    }

    #[test]
    fn each_start_has_a_higher_incarnation_even_if_the_clock_goes_back() {
        let now = WallMs(1_000_000_000_000);
        let first = Incarnation::after(None, now);
        let second = Incarnation::after(Some(first), WallMs(5));
        assert!(second > first);
        let a_second_later = Incarnation::after(Some(first), WallMs(now.0 + 1_000));
        assert_eq!(a_second_later.0, first.0 + (1 << 24));
        // A key that lost its state twice within a second must not use an incarnation twice.
        assert!(Incarnation::after(None, WallMs(now.0 + 1)) > first);
    }

    #[test]
    fn the_mesh_id_covers_every_field_of_the_genesis() {
        let base = Genesis::default();
        let mut ids = vec![base.mesh_id()];
        ids.push(Genesis { name: "other".into(), ..Genesis::default() }.mesh_id());
        ids.push(Genesis { admission_key: Some(NodeId([1; 32])), ..base.clone() }.mesh_id());
        ids.push(Genesis { wire_version: 9, ..base }.mesh_id());
        let all = ids.len();
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), all);
    }

    #[test]
    fn a_peer_index_holds_index_and_generation() {
        let ix = PeerIx::new(1_000_000, 255);
        assert_eq!((ix.index(), ix.generation()), (1_000_000, 255));
    }
}
