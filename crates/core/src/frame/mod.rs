//! A frame holds up to 256 records of one author under one signature over their Merkle root, so
//! that the cost of a signature is shared and each record can still be proven alone.
//!
//! ```text
//!  header: author, incarnation, seq, prev_root, root ... signature
//!                                                 |
//!                                            o----+----o          root over leaves
//!                                         o--+--o   o--+--o
//!   body:                                 r0   r1   r2   r3       leaf = mesh, scope, author,
//!                                                                 incarnation, seq, record
//!
//!   bytes --Unverified::read--> Unverified --Job--> verify --> Verified --> Node
//!           lengths, ranges         signature, root
//! ```
//!
//! Four kinds of message are signed ([`Tag`]): a whole frame, a proof of some of its records, a
//! header alone, and two headers that prove a fork. A [`Verified`] is made only by [`verify`] and
//! [`sign_frame`], so whatever holds one can rely on its signature.

pub mod header;
mod lineage;
pub mod merkle;
pub mod record;
mod slot;

use core::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::identity::{Incarnation, MeshId, ScopeId, Seq, Signer};
use crate::time::Hlc;
pub use header::{FrameRef, Header, SignedHeader};
use header::{HEADER_LEN, MAX_BODY, MAX_RECORDS};
pub(crate) use lineage::{Age, Lineage};
pub use merkle::Hash;
pub use record::{Kind, Record, RecordHead};
pub use slot::{Slot, SlotId};

/// The kind of a signed message: its first byte.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tag {
    /// A header and all its records.
    Frame = 1,
    /// A header and some of its records, each with its path to the root.
    Proof = 2,
    /// A header alone.
    Head = 3,
    /// Two headers that prove a fork.
    Conviction = 4,
}

impl Tag {
    /// The tag of a message; `None` if it is not a signed message.
    #[must_use]
    pub const fn of(bytes: &[u8]) -> Option<Tag> {
        match bytes.first() {
            Some(1) => Some(Tag::Frame),
            Some(2) => Some(Tag::Proof),
            Some(3) => Some(Tag::Head),
            Some(4) => Some(Tag::Conviction),
            _ => None,
        }
    }
}

/// The position of a record in its frame, and where the message holds its bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Part {
    index: u16,
    bytes: Range<u32>,
    /// The byte range of the record's Merkle path; empty in a whole frame.
    path: Range<u32>,
}

/// A signed message whose format was checked, but not its signature.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unverified {
    tag: Tag,
    header: Arc<SignedHeader>,
    /// The second header of a conviction.
    other: Option<Arc<SignedHeader>>,
    parts: Vec<Part>,
    is_traced: bool,
    bytes: Bytes,
}

impl Unverified {
    /// Reads a whole signed message. This keeps a reference to `bytes` and allocates at most 14 KiB
    /// besides the header.
    ///
    /// # Errors
    /// Returns the reason if the bytes are not exactly one message within the limits.
    pub fn read(bytes: &Bytes) -> Result<Self, Refused> {
        let tag = Tag::of(bytes).ok_or(Refused::Malformed)?;
        let mut r = Reader::new(bytes);
        r.u8()?;
        let header = Arc::new(SignedHeader::read(&mut r)?);

        let mut message = Unverified {
            tag,
            header,
            other: None,
            parts: Vec::new(),
            is_traced: false,
            bytes: bytes.clone(),
        };
        match tag {
            Tag::Frame => message.read_body(&mut r)?,
            Tag::Proof => message.read_proofs(&mut r)?,
            Tag::Head => {}
            Tag::Conviction => message.read_second_header(&mut r)?,
        }

        r.end()?;
        Ok(message)
    }

    fn read_body(&mut self, r: &mut Reader<'_>) -> Result<(), Refused> {
        let fields = &self.header.fields;
        if r.remaining() != fields.body_len as usize {
            return Err(Refused::Truncated);
        }

        self.parts.reserve_exact(usize::from(fields.count));
        let mut latest = Hlc::default();
        for index in 0..fields.count {
            let start = self.bytes.len() - r.remaining();
            let head = Record::read(r)?.head;
            self.is_traced |= head.trace_context().is_some();
            latest = latest.max(head.hlc);
            let end = self.bytes.len() - r.remaining();
            self.parts.push(Part { index, bytes: start as u32..end as u32, path: 0..0 });
        }

        if latest != fields.hlc_max {
            return Err(Refused::Malformed);
        }
        Ok(())
    }

    fn read_proofs(&mut self, r: &mut Reader<'_>) -> Result<(), Refused> {
        let count = usize::from(self.header.fields.count);
        // Each record takes at least its index and its head.
        let proven = r.count(count, size_of::<u16>() + record::RECORD_HEAD_LEN)?;
        if proven == 0 {
            return Err(Refused::Malformed);
        }

        self.parts.reserve_exact(proven);
        for _ in 0..proven {
            let index = r.u16()?;
            let ascends = self.parts.last().is_none_or(|last| last.index < index);
            if !ascends || usize::from(index) >= count {
                return Err(Refused::Malformed);
            }

            let path = self.bytes.len() - r.remaining();
            r.take(32 * merkle::siblings(usize::from(index), count))?;
            let start = self.bytes.len() - r.remaining();
            let head = Record::read(r)?.head;
            self.is_traced |= head.trace_context().is_some();
            if head.hlc > self.header.fields.hlc_max {
                return Err(Refused::Malformed);
            }

            let end = self.bytes.len() - r.remaining();
            let bytes = start as u32..end as u32;
            let path = path as u32..start as u32;
            self.parts.push(Part { index, bytes, path });
        }

        Ok(())
    }

    fn read_second_header(&mut self, r: &mut Reader<'_>) -> Result<(), Refused> {
        let other = SignedHeader::read(r)?;
        if !self.header.equivocates(&other) {
            return Err(Refused::Malformed);
        }

        self.other = Some(Arc::new(other));
        Ok(())
    }

    /// The kind of the message.
    #[must_use]
    pub const fn tag(&self) -> Tag {
        self.tag
    }

    /// Whether a record has a trace context.
    #[must_use]
    pub const fn is_traced(&self) -> bool {
        self.is_traced
    }

    /// Whether a record is in a wide slot.
    pub(crate) fn has_wide_slots(&self) -> bool {
        self.slots().any(|(_, slot)| slot.is_wide())
    }

    /// The sequence numbers and slots of the records.
    pub(crate) fn slots(&self) -> impl Iterator<Item = (Seq, SlotId)> {
        self.parts.iter().map(move |part| (self.seq_of(part), SlotId::of(self.slice(&part.bytes))))
    }

    /// The same with the bytes of each record.
    pub(crate) fn encoded_records(&self) -> impl Iterator<Item = (Seq, &[u8])> {
        self.parts.iter().map(move |part| (self.seq_of(part), self.slice(&part.bytes)))
    }

    /// The header, which is not verified.
    #[must_use]
    pub fn header(&self) -> &Arc<SignedHeader> {
        &self.header
    }

    /// The records with their sequence numbers, which are not verified.
    pub fn records(&self) -> impl Iterator<Item = (Seq, Record<'_>)> {
        self.parts.iter().filter_map(move |part| {
            let record = Record::stored(self.slice(&part.bytes))?;
            Some((self.seq_of(part), record))
        })
    }

    /// The bytes of the message.
    #[must_use]
    pub(crate) const fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    fn seq_of(&self, part: &Part) -> Seq {
        Seq(self.header.fields.seq_lo.0 + u64::from(part.index))
    }

    fn slice(&self, range: &Range<u32>) -> &[u8] {
        &self.bytes[range.start as usize..range.end as usize]
    }

    fn path(&self, part: &Part) -> Vec<Hash> {
        let bytes = self.slice(&part.path);
        bytes.as_chunks::<32>().0.to_vec()
    }
}

/// The check of one signed message by [`verify`], which can run on any thread.
#[derive(Clone, Debug)]
pub struct Job {
    message: Unverified,
    mesh: MeshId,
    header_known: bool,
}

impl Job {
    /// A check of the signature and the root.
    #[must_use]
    pub const fn new(message: Unverified, mesh: MeshId) -> Self {
        Job { message, mesh, header_known: false }
    }

    /// Skips the signature check, because the message's header equals `header`, which was verified
    /// before. Not public: the caller is trusted about that.
    pub(crate) fn with_known_header(mut self, header: &Arc<SignedHeader>) -> Self {
        assert_eq!(**header, *self.message.header, "both headers are equal");
        self.message.header = Arc::clone(header);
        self.header_known = true;
        self
    }

    /// The message to check.
    #[must_use]
    pub fn message(&self) -> &Unverified {
        &self.message
    }
}

/// One verified record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leaf {
    /// The position of the record in its frame.
    pub(crate) index: u16,
    /// The id of the record: its leaf of the Merkle tree.
    pub id: Hash,
    /// The siblings up to the root; empty in a whole frame, because they follow from the other ids.
    pub(crate) path: Box<[Hash]>,
    bytes: Range<u32>,
}

/// A signed message whose signature and root were checked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verified {
    tag: Tag,
    header: Arc<SignedHeader>,
    other: Option<Arc<SignedHeader>>,
    leaves: Vec<Leaf>,
    /// All nodes of the Merkle tree of a whole frame, from which a replica proves single records
    /// later.
    tree: Option<Arc<[Hash]>>,
    bytes: Bytes,
}

/// Checks the root and the signature. The result depends on the bytes and the mesh only.
///
/// # Errors
/// Returns [`Refused::Root`] or [`Refused::Signature`].
pub fn verify(job: Job) -> Result<Verified, Refused> {
    let Job { message, mesh, header_known } = job;
    let (leaves, tree) = match message.tag {
        Tag::Frame => {
            let (leaves, tree) = frame_leaves(&message, &mesh)?;
            (leaves, Some(tree))
        }
        Tag::Proof => (proof_leaves(&message, &mesh)?, None),
        Tag::Head | Tag::Conviction => (Vec::new(), None),
    };

    if !header_known {
        message.header.check_signature(&mesh)?;
    }
    if let Some(other) = &message.other {
        other.check_signature(&mesh)?;
    }

    let Unverified { tag, header, other, bytes, .. } = message;
    Ok(Verified { tag, header, other, leaves, tree, bytes })
}

fn leaf_ids(message: &Unverified, mesh: &MeshId) -> Vec<Leaf> {
    let context = message.header.fields.leaf_context(mesh);
    let records =
        message.parts.iter().map(|part| (message.seq_of(part), message.slice(&part.bytes)));
    let ids = context.leaves(records);

    let mut leaves = Vec::with_capacity(ids.len());
    for (part, id) in message.parts.iter().zip(ids) {
        let path = message.path(part).into();
        leaves.push(Leaf { index: part.index, id, path, bytes: part.bytes.clone() });
    }
    leaves
}

fn frame_leaves(message: &Unverified, mesh: &MeshId) -> Result<(Vec<Leaf>, Arc<[Hash]>), Refused> {
    let leaves = leaf_ids(message, mesh);
    let ids: Vec<Hash> = leaves.iter().map(|leaf| leaf.id).collect();
    let tree = merkle::tree(&ids);
    if tree.last() != Some(&message.header.fields.root) {
        return Err(Refused::Root);
    }

    Ok((leaves, tree.into()))
}

fn proof_leaves(message: &Unverified, mesh: &MeshId) -> Result<Vec<Leaf>, Refused> {
    let fields = &message.header.fields;
    let leaves = leaf_ids(message, mesh);
    let count = usize::from(fields.count);

    for leaf in &leaves {
        let root = merkle::root_over(leaf.id, usize::from(leaf.index), count, &leaf.path);
        if root != Some(fields.root) {
            return Err(Refused::Root);
        }
    }

    Ok(leaves)
}

impl Verified {
    /// A frame that this process signed and need not check.
    fn own(header: SignedHeader, leaves: Vec<Leaf>, tree: Vec<Hash>, bytes: Bytes) -> Self {
        let header = Arc::new(header);
        let tree = Some(tree.into());
        Verified { tag: Tag::Frame, header, other: None, leaves, tree, bytes }
    }

    /// The kind of the message.
    #[must_use]
    pub(crate) const fn tag(&self) -> Tag {
        self.tag
    }

    /// The header.
    #[must_use]
    pub const fn header(&self) -> &Arc<SignedHeader> {
        &self.header
    }

    /// The second header of a conviction.
    #[must_use]
    pub const fn other(&self) -> Option<&Arc<SignedHeader>> {
        self.other.as_ref()
    }

    /// The records, in the order of their positions.
    #[must_use]
    pub fn leaves(&self) -> &[Leaf] {
        &self.leaves
    }

    pub(crate) const fn tree(&self) -> Option<&Arc<[Hash]>> {
        self.tree.as_ref()
    }

    /// The bytes of the record of `leaf`, which belongs to this message.
    #[must_use]
    pub fn record_bytes(&self, leaf: &Leaf) -> &[u8] {
        &self.bytes[leaf.bytes.start as usize..leaf.bytes.end as usize]
    }

    /// The record of `leaf`, which belongs to this message.
    #[must_use]
    pub fn record(&self, leaf: &Leaf) -> Option<Record<'_>> {
        Record::stored(self.record_bytes(leaf))
    }

    pub(crate) fn slot(&self, leaf: &Leaf) -> SlotId {
        SlotId::of(self.record_bytes(leaf))
    }

    /// The sequence number of `leaf`.
    #[must_use]
    pub(crate) fn seq(&self, leaf: &Leaf) -> Seq {
        Seq(self.header.fields.seq_lo.0 + u64::from(leaf.index))
    }

    /// The bytes of the message, as they are sent on.
    #[must_use]
    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

/// The state of an author's hash chain in one scope and incarnation. Each frame names the root of
/// the one before it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chain {
    /// The scope of the records.
    pub scope: ScopeId,
    /// The incarnation of the author.
    pub incarnation: Incarnation,
    /// The sequence number of the next record.
    pub next: Seq,
    /// The root of the last frame; zero before the first one.
    pub last_root: Hash,
    /// The floor that the next frame signs: see [`Header::floor`].
    pub floor: (Incarnation, Seq),
}

impl Chain {
    /// The empty chain of a new incarnation.
    #[must_use]
    pub const fn start(
        scope: ScopeId,
        incarnation: Incarnation,
        floor: (Incarnation, Seq),
    ) -> Self {
        Chain { scope, incarnation, next: Seq(0), last_root: [0; 32], floor }
    }
}

/// Signs encoded `records` as the next frame of `chain`.
///
/// # Panics
/// Panics unless there are 1 to 256 records of at most `MAX_BODY` bytes together.
#[must_use]
pub fn sign_frame(
    chain: &mut Chain,
    records: &[Vec<u8>],
    mesh: &MeshId,
    signer: &(impl Signer + ?Sized),
) -> Verified {
    assert!(!records.is_empty() && records.len() <= MAX_RECORDS, "a frame has 1-256 records");
    let body_len: usize = records.iter().map(Vec::len).sum();
    assert!(body_len <= MAX_BODY, "a body has at most {MAX_BODY} bytes");

    let hlc_max = records.iter().filter_map(|r| Record::stored(r)).map(|r| r.head.hlc).max();
    let mut fields = Header {
        scope: chain.scope,
        author: signer.node_id(),
        incarnation: chain.incarnation,
        seq_lo: chain.next,
        count: records.len() as u16,
        body_len: body_len as u32,
        hlc_max: hlc_max.unwrap_or(Hlc(0)),
        floor: chain.floor,
        prev_root: chain.last_root,
        root: [0; 32],
    };

    let context = fields.leaf_context(mesh);
    let seqs = (chain.next.0..).map(Seq);
    let ids = context.leaves(seqs.zip(records.iter().map(Vec::as_slice)));
    let tree = merkle::tree(&ids);
    fields.root = tree[tree.len() - 1];
    chain.last_root = fields.root;
    chain.next = fields.seq_end();

    let header = SignedHeader::sign(fields, mesh, signer);
    let mut w = Writer::with_capacity(1 + HEADER_LEN + body_len);
    w.u8(Tag::Frame as u8);
    header.write(&mut w);

    let mut leaves = Vec::with_capacity(records.len());
    for (index, (id, record)) in ids.into_iter().zip(records).enumerate() {
        let start = w.len() as u32;
        w.bytes(record);
        let bytes = start..w.len() as u32;
        leaves.push(Leaf { index: index as u16, id, path: Box::default(), bytes });
    }

    Verified::own(header, leaves, tree, Bytes::from(w.into_vec()))
}

/// Encodes a proof: `header`, and for each record its position, path and bytes, in ascending order
/// of positions.
///
/// # Panics
/// Panics if `records` is empty.
#[must_use]
pub fn write_proof<'a>(header: &SignedHeader, records: &[(u16, &'a [Hash], &'a [u8])]) -> Bytes {
    assert!(!records.is_empty(), "a proof holds at least one record");

    let len: usize = records.iter().map(|(_, path, bytes)| 2 + 32 * path.len() + bytes.len()).sum();
    let mut w = Writer::with_capacity(3 + HEADER_LEN + len);
    w.u8(Tag::Proof as u8);
    header.write(&mut w);

    w.u16(records.len() as u16);
    for (index, path, bytes) in records {
        w.u16(*index).bytes(path.as_flattened()).bytes(bytes);
    }
    Bytes::from(w.into_vec())
}

/// Encodes one header ([`Tag::Head`]), or two that prove a fork ([`Tag::Conviction`]).
#[must_use]
pub fn write_head(header: &SignedHeader, other: Option<&SignedHeader>) -> Bytes {
    let tag = if other.is_some() { Tag::Conviction } else { Tag::Head };

    let mut w = Writer::with_capacity(1 + 2 * HEADER_LEN);
    w.u8(tag as u8);
    header.write(&mut w);
    if let Some(other) = other {
        other.write(&mut w);
    }
    Bytes::from(w.into_vec())
}

#[cfg(test)]
mod tests;
