//! The header of a frame, which its author signs. It has 216 bytes with the signature;
//! docs/internals/wire.md
//! lists the offsets.

use core::time::Duration;

use sha2::{Digest as _, Sha256};

use super::merkle::Hash;
use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::hash;
use crate::identity::{Incarnation, MeshId, NodeId, ScopeId, Seq, Signer};
use crate::time::Hlc;

/// The fields of a header.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Header {
    /// The scope of the records. Each scope has its own sequence and chain, and the signature
    /// covers the scope, so that nobody can move a record to another one.
    pub scope: ScopeId,
    /// The node that signs.
    pub author: NodeId,
    /// The incarnation of the author.
    pub incarnation: Incarnation,
    /// The sequence number of the first record.
    pub seq_lo: Seq,
    /// The number of records, 1-256.
    pub count: u16,
    /// The length of all records together in bytes.
    pub body_len: u32,
    /// The latest timestamp among the records.
    pub hlc_max: Hlc,
    /// The author declares that each of its records below this position is dead or was published
    /// again. Replicas drop what is below and never accept it again.
    pub floor: (Incarnation, Seq),
    /// The root of the frame before this one; zero at sequence number 0.
    pub prev_root: Hash,
    /// The Merkle root over the records (RFC 9162).
    pub root: Hash,
}

/// The length of the fields in bytes, without the signature.
pub(crate) const FIELDS_LEN: usize = 152;
/// The length of a header in bytes.
pub const HEADER_LEN: usize = FIELDS_LEN + 64;
/// The maximum number of records in a frame.
pub(crate) const MAX_RECORDS: usize = 256;
/// The maximum number of bytes of all records of a frame together.
pub(crate) const MAX_BODY: usize = 256 * 1024;
/// A frame that is further ahead of mesh time is refused.
pub const MAX_AHEAD: Duration = Duration::from_secs(5);
/// The normal difference between clocks. A frame that is further ahead of mesh time waits before it
/// is merged.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_millis(500);

const DOMAIN: &[u8] = b"knhk-mesh frame v1\0";
const LEAF_DOMAIN: &[u8] = b"knhk-mesh leaf v1\0";

/// A header with its signature, which is known to be valid only inside a [`super::Verified`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SignedHeader {
    /// The fields.
    pub fields: Header,
    signature: [u8; 64],
}

impl SignedHeader {
    /// Signs `fields` for `mesh`.
    ///
    /// # Panics
    /// Panics if `signer` is not the author.
    #[must_use]
    pub fn sign(fields: Header, mesh: &MeshId, signer: &(impl Signer + ?Sized)) -> Self {
        assert_eq!(signer.node_id(), fields.author, "a header is signed by its author");
        let signature = signer.sign(&fields.signed_bytes(mesh));
        SignedHeader { fields, signature }
    }

    /// Reads a header and advances `r` past it. This does not check the signature.
    ///
    /// # Errors
    /// Returns the reason if the bytes are not a valid header.
    pub fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        if r.u8()? != crate::WIRE_VERSION {
            return Err(Refused::Version);
        }
        let reserved = r.u8()?;
        let count = r.u16()?;
        let body_len = r.u32()?;
        if reserved != 0 {
            return Err(Refused::Malformed);
        }
        if usize::from(count) > MAX_RECORDS || body_len as usize > MAX_BODY {
            return Err(Refused::Oversize);
        }
        let fields = Header {
            count,
            body_len,
            scope: ScopeId(r.u64()?),
            author: NodeId(r.array()?),
            incarnation: Incarnation(r.u64()?),
            seq_lo: Seq(r.u64()?),
            hlc_max: Hlc(r.u64()?),
            floor: (Incarnation(r.u64()?), Seq(r.u64()?)),
            prev_root: r.array()?,
            root: r.array()?,
        };
        fields.check()?;
        Ok(SignedHeader { fields, signature: r.array()? })
    }

    /// Appends the fields and the signature.
    pub fn write(&self, w: &mut Writer) {
        self.fields.write(w);
        w.bytes(&self.signature);
    }

    /// Checks the signature ([`NodeId::has_signed`]).
    ///
    /// # Errors
    /// Returns [`Refused::Signature`] if it is not valid.
    pub(super) fn check_signature(&self, mesh: &MeshId) -> Result<(), Refused> {
        let holds = self.fields.author.has_signed(&self.fields.signed_bytes(mesh), &self.signature);
        if holds { Ok(()) } else { Err(Refused::Signature) }
    }

    /// The id of this header in the digest of its scope. It covers the fields and not the
    /// signature, so that an author who signs the same fields twice does not change the digest.
    #[must_use]
    pub fn id(&self, mesh: &MeshId) -> Hash {
        Sha256::digest(self.fields.signed_bytes(mesh)).into()
    }

    /// Whether two verified headers of one mesh prove that their author forked its chain: they have
    /// the same scope, author and incarnation, and their sequence numbers overlap with different
    /// content, or the later one continues the earlier one without naming its root. A gap between
    /// them proves nothing.
    #[must_use]
    pub fn equivocates(&self, other: &SignedHeader) -> bool {
        let a = &self.fields;
        let b = &other.fields;
        if (a.scope, a.author, a.incarnation) != (b.scope, b.author, b.incarnation) {
            return false;
        }
        let overlap = a.seq_lo < b.seq_end() && b.seq_lo < a.seq_end();
        let broken = |first: &Header, then: &Header| {
            first.seq_end() == then.seq_lo && first.root != then.prev_root
        };
        (overlap && a != b) || broken(a, b) || broken(b, a)
    }
}

impl Header {
    fn write(&self, w: &mut Writer) {
        w.u8(crate::WIRE_VERSION).u8(0).u16(self.count).u32(self.body_len).u64(self.scope.0);
        w.bytes(&self.author.0).u64(self.incarnation.0).u64(self.seq_lo.0).u64(self.hlc_max.0);
        w.u64(self.floor.0.0).u64(self.floor.1.0).bytes(&self.prev_root).bytes(&self.root);
    }

    /// The bytes that the signature covers: a domain, the mesh and the fields.
    fn signed_bytes(&self, mesh: &MeshId) -> Vec<u8> {
        let mut w = Writer::with_capacity(DOMAIN.len() + 32 + FIELDS_LEN);
        w.bytes(DOMAIN).bytes(&mesh.0);
        self.write(&mut w);
        w.into_vec()
    }

    /// One more than the last sequence number.
    #[must_use]
    pub const fn seq_end(&self) -> Seq {
        Seq(self.seq_lo.0.saturating_add(self.count as u64))
    }

    fn check(&self) -> Result<(), Refused> {
        let first = self.seq_lo.0 == 0;
        let overflows = self.seq_lo.0.checked_add(u64::from(self.count)).is_none();
        if self.count == 0 || overflows || first != (self.prev_root == [0; 32]) {
            return Err(Refused::Malformed);
        }
        // Incarnation zero is reserved to mean "no record of this node".
        if self.incarnation.0 == 0 {
            return Err(Refused::Malformed);
        }
        // The floor may cover earlier frames but not this one.
        if self.floor > (self.incarnation, self.seq_lo) {
            return Err(Refused::Malformed);
        }
        Ok(())
    }

    /// The key under which the leaves of this frame are hashed.
    #[must_use]
    pub(crate) fn leaf_context(&self, mesh: &MeshId) -> LeafContext {
        let mut hash = Sha256::new();
        hash.update(LEAF_DOMAIN);
        hash.update(mesh.0);
        hash.update(self.scope.0.to_le_bytes());
        hash.update(self.author.0);
        hash.update(self.incarnation.0.to_le_bytes());
        LeafContext(hash.finalize().into())
    }
}

/// A reference to a frame; 56 bytes on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct FrameRef {
    /// The author of the frame.
    pub author: NodeId,
    /// The incarnation of the author.
    pub incarnation: Incarnation,
    /// The first sequence number.
    pub seq_lo: Seq,
    /// The first eight bytes of the root.
    pub tag: u64,
}

impl FrameRef {
    /// The reference to the frame with these fields.
    #[must_use]
    pub(crate) fn of(fields: &Header) -> Self {
        let mut tag = [0; 8];
        tag.copy_from_slice(&fields.root[..8]);
        FrameRef {
            author: fields.author,
            incarnation: fields.incarnation,
            seq_lo: fields.seq_lo,
            tag: u64::from_le_bytes(tag),
        }
    }
}

/// The hash of mesh, scope, author and incarnation, which is the key of all leaves of a frame.
#[derive(Clone, Copy)]
pub(crate) struct LeafContext(Hash);

impl LeafContext {
    /// The leaves of records with their sequence numbers. A leaf is the id of its record, whichever
    /// message carries it.
    #[must_use]
    pub(crate) fn leaves<'a>(&self, records: impl Iterator<Item = (Seq, &'a [u8])>) -> Vec<Hash> {
        let parts = |(seq, bytes): (Seq, &'a [u8])| {
            let mut head = [0; hash::PREFIX];
            head[..8].copy_from_slice(&seq.0.to_le_bytes());
            head[8..].copy_from_slice(&(bytes.len() as u32).to_le_bytes());
            (head, bytes)
        };
        hash::padded(&self.0, &records.map(parts).collect::<Vec<_>>())
    }
}
