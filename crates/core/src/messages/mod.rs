//! The messages between two nodes.
//!
//! ```text
//!   signed   (frame/mod.rs)  frame, proof, head, conviction       stored and forwarded
//!   denial   (admission)     signed by the operator               stored and forwarded
//!   proofs   (admission)     signed by whoever admits nodes       stored, sent before the records
//!   control  (this module)   digest, have, want, prune, ranges,   valid on one link
//!                            missing, direct messages
//! ```
//!
//! A control message is authenticated by its link and changes no records. It has one encoding of
//! bounded length; docs/internals/wire.md lists the offsets.

pub mod sink;

use bytes::Bytes;

pub use sink::{Input, Persist, Receipt, Sink};

use crate::admission::{Denial, Proof};
use crate::codec::{Reader, Writer};
use crate::crdt::keep_list::KeepListPart;
use crate::digest::{Position, Prefix, Root, Summary};
use crate::error::Refused;
use crate::frame::{FrameRef, Slot, Tag};
use crate::identity::{Incarnation, NodeId, Scope, ScopeId, Seq};
use crate::mail::{self, Mail};
use crate::summary::{Report, Stage};
use crate::time::WallMs;
use crate::topics::Span;

/// A message on a link.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message {
    /// A frame, proof, head or conviction, encoded with its signature.
    Signed(Bytes),
    /// A digest of the sender's state.
    Digest(Digest),
    /// Frames that the sender holds and the receiver may lack.
    Have(ScopeId, Vec<FrameRef>),
    /// A request for frames. The link becomes part of the tree.
    Want(ScopeId, Vec<FrameRef>),
    /// The link leaves the tree, because it brings only duplicates.
    Prune(ScopeId),
    /// One step of a reconciliation session.
    Ranges(Ranges),
    /// A request for messages on topics that the sender lacks; without any, a request for the
    /// newest headers.
    Missing(ScopeId, Vec<Span>),
    /// A request for the records of the sender, which has lost its state, from this slot on.
    Recover(Page),
    /// The end of the answer to [`Message::Recover`].
    Recovered(Recovered),
    /// The sender is alive.
    Heartbeat {
        /// Whether the sender heard the receiver lately.
        heard: bool,
        /// Whether the receiver has to answer at once with a heartbeat.
        answer: bool,
    },
    /// A neighbour of the sender is late, so the receiver should ask its witnesses for heartbeats.
    RollCall,
    /// An indirect probe: the sender cannot reach this member, can the receiver?
    ProbeRequest(NodeId),
    /// The answer to a probe request, only sent if the member is reachable.
    Reachable(NodeId),
    /// A denial or a freeze. It carries its own signature, so any node can forward it.
    Denial(Denial),
    /// A denial with a part of its keep list. Since version 8.
    KeepList(Box<KeepListPart>),
    /// Proofs that the authors of the following records were admitted.
    Proofs(Vec<Proof>),
    /// Direct messages to the receiver.
    Mail(Vec<Mail>),
    /// Which direct messages of the receiver are stored here.
    MailStatus(mail::Status),
    /// A request to the receiver, or the answer to one.
    Call(Call),
    /// The numbers of the sender's agents or region.
    Report(Report),
    /// The answer to a report: the version that the sender holds.
    ReportHeld(Stage, u64),
}

/// A request or a response. The node passes its body on without reading it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Call {
    /// The id of the request, which its answer repeats.
    pub id: u64,
    /// Whether this is the answer.
    pub is_answer: bool,
    /// The content.
    pub body: Bytes,
}

/// The maximum number of frame names or spans in one message.
pub const MAX_REFS: usize = 256;

const PROOFS: u8 = 6;
const DIGEST: u8 = 16;
const HAVE: u8 = 17;
const WANT: u8 = 18;
const PRUNE: u8 = 19;
const RANGES: u8 = 20;
const RECOVER: u8 = 21;
const RECOVERED: u8 = 22;
const HEARTBEAT: u8 = 23;
const PROBE_REQUEST: u8 = 24;
const REACHABLE: u8 = 25;
const MISSING: u8 = 26;
const MAIL: u8 = 27;
const MAIL_STATUS: u8 = 28;
const ROLL_CALL: u8 = 29;
const REQUEST: u8 = 30;
const ANSWER: u8 = 31;
/// These tags are valid only in the first stream of a link, which the transport reads.
const FIRST_OF_HELLO: u8 = 33;
const LAST_OF_HELLO: u8 = 36;
const REPORT: u8 = 40;
const REPORT_HELD: u8 = 41;

impl Message {
    /// The scope of a control message, if it belongs to one.
    #[must_use]
    pub(crate) const fn scope(&self) -> Option<ScopeId> {
        match self {
            Message::Digest(Digest { scope, .. })
            | Message::Ranges(Ranges { scope, .. })
            | Message::Have(scope, _)
            | Message::Want(scope, _)
            | Message::Missing(scope, _)
            | Message::Prune(scope) => Some(*scope),
            _ => None,
        }
    }

    /// Encodes the message. The bytes of a signed message are not copied.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut w = Writer::default();
        match self {
            Message::Signed(bytes) => return bytes.clone(),
            Message::Digest(digest) => digest.write(w.u8(DIGEST)),
            Message::Have(scope, refs) => write_refs(w.u8(HAVE), *scope, refs),
            Message::Want(scope, refs) => write_refs(w.u8(WANT), *scope, refs),
            Message::Prune(scope) => drop(w.u8(PRUNE).u64(scope.0)),
            Message::Ranges(ranges) => ranges.write(w.u8(RANGES)),
            Message::Missing(scope, spans) => write_spans(w.u8(MISSING), *scope, spans),
            Message::Recover(page) => write_page(w.u8(RECOVER), *page),
            Message::Recovered(Recovered { sent, region, next }) => {
                w.u8(RECOVERED).u32(*sent).u64(region.0).u8(u8::from(next.is_some()));
                next.iter().for_each(|page| write_page(&mut w, *page));
            }
            Message::Heartbeat { heard, answer } => {
                w.u8(HEARTBEAT).u8(u8::from(*heard) | u8::from(*answer) << 1);
            }
            Message::Call(Call { id, is_answer, body }) => {
                w = Writer::with_capacity(1 + size_of::<u64>() + body.len());
                w.u8(if *is_answer { ANSWER } else { REQUEST }).u64(*id).bytes(body);
            }
            Message::Report(report) => report.write(w.u8(REPORT)),
            Message::ReportHeld(stage, held) => drop(w.u8(REPORT_HELD).u8(*stage as u8).u64(*held)),
            Message::RollCall => drop(w.u8(ROLL_CALL)),
            Message::ProbeRequest(node) => drop(w.u8(PROBE_REQUEST).bytes(&node.0)),
            Message::Reachable(node) => drop(w.u8(REACHABLE).bytes(&node.0)),
            Message::Denial(denial) => drop(w.u8(denial.tag()).bytes(&denial.encode())),
            Message::KeepList(part) => return part.encode().into(),
            Message::Proofs(proofs) => {
                w.u8(PROOFS);
                proofs.iter().for_each(|proof| proof.write(&mut w));
            }
            Message::Mail(mails) => mail::write_batch(w.u8(MAIL), mails),
            Message::MailStatus(status) => status.write(w.u8(MAIL_STATUS)),
        }
        Bytes::from(w.into_vec())
    }

    /// Converts a message that [`Store::export`](crate::crdt::Store::export) encoded.
    #[must_use]
    pub(crate) fn exported(bytes: Bytes) -> Self {
        Self::decode(&bytes).unwrap_or(Message::Signed(bytes))
    }

    /// Decodes a control message. Signed messages are checked by
    /// [`Node::check`](crate::node::Node::check).
    ///
    /// # Errors
    /// Returns the reason if the bytes are not a valid message. An unknown tag is
    /// [`Refused::Version`], for which nobody is blamed, because a later version may have added it.
    pub fn decode(bytes: &Bytes) -> Result<Self, Refused> {
        let mut r = Reader::new(bytes);
        let message = match r.u8()? {
            tag if Tag::of(&[tag]).is_some() => return Ok(Message::Signed(bytes.clone())),
            DIGEST => Message::Digest(Digest::read(&mut r)?),
            HAVE => {
                let (scope, refs) = read_refs(&mut r)?;
                Message::Have(scope, refs)
            }
            WANT => {
                let (scope, refs) = read_refs(&mut r)?;
                Message::Want(scope, refs)
            }
            PRUNE => Message::Prune(ScopeId(r.u64()?)),
            RANGES => Message::Ranges(Ranges::read(&mut r)?),
            MISSING => {
                let (scope, spans) = read_spans(&mut r)?;
                Message::Missing(scope, spans)
            }
            RECOVER => Message::Recover(read_page(&mut r)?),
            RECOVERED => {
                let sent = r.u32()?;
                let region = ScopeId(r.u64()?);
                let next = if read_bool(&mut r)? { Some(read_page(&mut r)?) } else { None };
                Message::Recovered(Recovered { sent, region, next })
            }
            HEARTBEAT => match r.u8()? {
                flags @ 0..=3 => {
                    Message::Heartbeat { heard: flags & 1 != 0, answer: flags & 2 != 0 }
                }
                _ => return Err(Refused::Malformed),
            },
            tag @ (REQUEST | ANSWER) => {
                let id = r.u64()?;
                let body = Bytes::copy_from_slice(r.take(r.remaining())?);
                Message::Call(Call { id, is_answer: tag == ANSWER, body })
            }
            REPORT => Message::Report(Report::read(&mut r)?),
            REPORT_HELD => Message::ReportHeld(Stage::read(&mut r)?, r.u64()?),
            ROLL_CALL => Message::RollCall,
            PROBE_REQUEST => Message::ProbeRequest(NodeId(r.array()?)),
            REACHABLE => Message::Reachable(NodeId(r.array()?)),
            KeepListPart::TAG => return Ok(Message::KeepList(KeepListPart::decode(bytes)?.into())),
            tag @ (Denial::TAG | Denial::FREEZE_TAG | Denial::LIST_TAG) => {
                let denial = Denial::decode(r.rest()).ok().filter(|denial| denial.tag() == tag);
                Message::Denial(denial.ok_or(Refused::Malformed)?)
            }
            PROOFS => {
                let mut proofs = Vec::new();
                while r.remaining() > 0 {
                    proofs.push(Proof::read(&mut r)?);
                }
                Message::Proofs(proofs)
            }
            MAIL => Message::Mail(mail::read_batch(&mut r)?),
            MAIL_STATUS => Message::MailStatus(mail::Status::read(&mut r)?),
            0 | FIRST_OF_HELLO..=LAST_OF_HELLO => return Err(Refused::Malformed),
            _ => return Err(Refused::Version),
        };
        r.end()?;
        Ok(message)
    }
}

/// The coalescing key of a message on the digest lane: its tag, and for a digest its scope. A newer
/// message replaces a queued one with the same key.
#[must_use]
pub fn subject(message: &[u8]) -> &[u8] {
    let len = if message.first() == Some(&DIGEST) { 9 } else { 1 };
    &message[..len.min(message.len())]
}

/// Whether an encoded message is a [`Message::Call`].
#[must_use]
pub fn is_call(message: &[u8]) -> bool {
    matches!(message.first(), Some(&(REQUEST | ANSWER)))
}

/// Whether an encoded message may overtake frames at a receiver that is behind: a timeout waits for
/// it, or it shapes the tree, and it does not depend on the records that were sent before it.
#[must_use]
pub fn is_urgent(message: &[u8]) -> bool {
    let Some(&tag) = message.first() else { return false };
    is_call(message)
        || matches!(
            tag,
            HEARTBEAT | ROLL_CALL | PROBE_REQUEST | REACHABLE | MAIL_STATUS | WANT | PRUNE
        )
}

/// The state of a node in one scope, in 54 bytes. Two nodes compare their digests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Digest {
    /// The scope.
    pub scope: ScopeId,
    /// Whether this answers another digest. It must not be answered again.
    pub reply: bool,
    /// The root over all entries.
    pub root: Root,
    /// The number of entries.
    pub count: u32,
    /// The clock of the sender, from which nodes calculate mesh time.
    pub wall: WallMs,
}

impl Digest {
    fn write(&self, w: &mut Writer) {
        w.u64(self.scope.0).u8(u8::from(self.reply)).bytes(&self.root.0);
        w.u32(self.count).u64(self.wall.0);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        let scope = ScopeId(r.u64()?);
        let reply = read_bool(r)?;
        let root = Root(r.array()?);
        let count = r.u32()?;
        let wall = WallMs(r.u64()?);
        Ok(Digest { scope, reply, root, count, wall })
    }
}

/// The start of one page of an author's records: a scope and a slot.
pub type Page = (Scope, Slot);

pub(crate) const FIRST_PAGE: Page = (Scope::Mesh, Slot(0));
/// The size of one page, which fits the queue of a link.
pub(crate) const MAX_PAGE_BYTES: usize = 512 * 1024;

/// Ends one page of the answer to [`Message::Recover`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Recovered {
    /// The number of messages that were sent for it.
    pub sent: u32,
    /// The region of the sender.
    pub region: ScopeId,
    /// The start of the next page; `None` if this was the last one.
    pub next: Option<Page>,
}

fn write_page(w: &mut Writer, (scope, slot): Page) {
    w.u8(scope as u8).u16(slot.0);
}

fn read_page(r: &mut Reader<'_>) -> Result<Page, Refused> {
    let scope = *Scope::ALL.get(usize::from(r.u8()?)).ok_or(Refused::Malformed)?;
    Ok((scope, Slot(r.u16()?)))
}

fn read_bool(r: &mut Reader<'_>) -> Result<bool, Refused> {
    match r.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Refused::Malformed),
    }
}

const REF_LEN: usize = 56;

fn write_refs(w: &mut Writer, scope: ScopeId, refs: &[FrameRef]) {
    assert!(refs.len() <= MAX_REFS, "a message has at most {MAX_REFS} frame names");
    w.u64(scope.0).u16(refs.len() as u16);
    for r in refs {
        w.bytes(&r.author.0).u64(r.incarnation.0).u64(r.seq_lo.0).u64(r.tag);
    }
}

fn read_refs(r: &mut Reader<'_>) -> Result<(ScopeId, Vec<FrameRef>), Refused> {
    let scope = ScopeId(r.u64()?);
    let count = r.count(MAX_REFS, REF_LEN)?;
    let one = |_| {
        let author = NodeId(r.array()?);
        let incarnation = Incarnation(r.u64()?);
        Ok(FrameRef { author, incarnation, seq_lo: Seq(r.u64()?), tag: r.u64()? })
    };
    let refs = (0..count).map(one).collect::<Result<_, _>>()?;
    Ok((scope, refs))
}

fn write_spans(w: &mut Writer, scope: ScopeId, spans: &[Span]) {
    assert!(spans.len() <= MAX_REFS, "a message has at most {MAX_REFS} spans");
    w.u64(scope.0).u16(spans.len() as u16);
    for span in spans {
        w.bytes(&span.author.0).u64(span.incarnation.0).u64(span.from.0).u64(span.to.0);
    }
}

fn read_spans(r: &mut Reader<'_>) -> Result<(ScopeId, Vec<Span>), Refused> {
    let scope = ScopeId(r.u64()?);
    let count = r.count(MAX_REFS, REF_LEN)?;
    let one = |_| {
        let author = NodeId(r.array()?);
        let incarnation = Incarnation(r.u64()?);
        let span = Span { author, incarnation, from: Seq(r.u64()?), to: Seq(r.u64()?) };
        if span.from < span.to { Ok(span) } else { Err(Refused::Malformed) }
    };
    let spans = (0..count).map(one).collect::<Result<_, _>>()?;
    Ok((scope, spans))
}

/// One step of a session: the contents of some ranges of the sender's digest tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ranges {
    /// The scope.
    pub scope: ScopeId,
    /// The id of the session, chosen by the node that started it.
    pub session: u32,
    /// The number of the step, which starts at 0.
    pub step: u8,
    /// The tag of the sender's root, because all digests can agree although the records differ.
    pub root: u64,
    /// Disjoint ranges in ascending order.
    pub ranges: Vec<Range>,
}

/// The content of one range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Range {
    /// The positions in the range.
    pub prefix: Prefix,
    /// The content.
    pub content: RangeContent,
}

/// Summaries of the 16 parts of a range, or its items.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RangeContent {
    /// The summary of each of the 16 parts.
    Branches(Box<[Summary; 16]>),
    /// All items, each with its position and bytes 8 to 15 of its id. The receiver sends the
    /// records that are not in the list.
    Items {
        /// Whether the receiver has to answer with its own list.
        answer: bool,
        /// The items in ascending order.
        items: Vec<(Position, u64)>,
    },
}

impl Ranges {
    /// The maximum number of ranges in a message.
    pub const MAX_RANGES: usize = 256;
    /// The maximum number of items in a range. Longer lists are cut.
    pub const MAX_ITEMS: usize = 1_024;
    /// The longest message in bytes.
    pub(crate) const MAX_LEN: usize = 64 * 1024;

    fn write(&self, w: &mut Writer) {
        w.u64(self.scope.0).u32(self.session).u8(self.step).u64(self.root);
        w.u16(self.ranges.len() as u16);
        for range in &self.ranges {
            w.u64(range.prefix.bits()).u8(range.prefix.depth());
            match &range.content {
                RangeContent::Branches(children) => {
                    w.u8(0);
                    for child in children.iter() {
                        w.bytes(&child.sum.to_le_bytes()).u32(child.count);
                    }
                }
                RangeContent::Items { answer, items } => {
                    w.u8(1 + u8::from(*answer)).u16(items.len() as u16);
                    for (at, tag) in items {
                        w.u64(at.0).u64(*tag);
                    }
                }
            }
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        if r.remaining() > Self::MAX_LEN {
            return Err(Refused::Oversize);
        }
        let scope = ScopeId(r.u64()?);
        let session = r.u32()?;
        let step = r.u8()?;
        let root = r.u64()?;
        let count = r.count(Self::MAX_RANGES, 12)?;
        let mut ranges: Vec<Range> = Vec::with_capacity(count);
        for _ in 0..count {
            let range = read_range(r)?;
            let overlaps = |last: &Range| {
                last.prefix.first() >= range.prefix.first()
                    || last.prefix.contains(range.prefix.first())
            };
            if ranges.last().is_some_and(overlaps) {
                return Err(Refused::Malformed);
            }
            ranges.push(range);
        }
        Ok(Ranges { scope, session, step, root, ranges })
    }
}

fn read_range(r: &mut Reader<'_>) -> Result<Range, Refused> {
    let prefix = Prefix::new(r.u64()?, r.u8()?).ok_or(Refused::Malformed)?;
    let content = match r.u8()? {
        0 => RangeContent::Branches(read_branches(r)?),
        kind @ (1 | 2) => RangeContent::Items { answer: kind == 2, items: read_items(r, prefix)? },
        _ => return Err(Refused::Malformed),
    };
    Ok(Range { prefix, content })
}

fn read_branches(r: &mut Reader<'_>) -> Result<Box<[Summary; 16]>, Refused> {
    let mut children = Box::new([Summary::default(); 16]);
    for child in children.iter_mut() {
        *child = Summary { sum: u128::from_le_bytes(r.array()?), count: r.u32()? };
    }
    Ok(children)
}

fn read_items(r: &mut Reader<'_>, prefix: Prefix) -> Result<Vec<(Position, u64)>, Refused> {
    let count = r.count(Ranges::MAX_ITEMS, 16)?;
    let mut items: Vec<(Position, u64)> = Vec::with_capacity(count);
    for _ in 0..count {
        let item = (Position(r.u64()?), r.u64()?);
        let ascends = items.last().is_none_or(|last| *last < item);
        if !ascends || !prefix.contains(item.0) {
            return Err(Refused::Malformed);
        }
        items.push(item);
    }
    Ok(items)
}

/// The priority of a message. Each link has one bounded queue for each lane.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Lane {
    /// Requests and answers that steer the exchange. If this queue is full, the message is dropped
    /// and counted.
    Control,
    /// Digests, heartbeats and roll calls. A newer message replaces an older one of its kind, and
    /// messages may be lost.
    Digest,
    /// New frames that their author sends to all members itself, so that nobody forwards them. The
    /// rounds repair losses.
    Broadcast,
    /// New frames that travel over the tree, and answers to [`Message::Want`]. The rounds repair
    /// losses.
    Delta,
    /// Repair and reconciliation.
    Bulk,
}

impl Lane {
    /// All lanes in order of priority.
    pub const ALL: [Lane; 5] =
        [Lane::Control, Lane::Digest, Lane::Broadcast, Lane::Delta, Lane::Bulk];
}

/// The reason why a node closes a link, which is sent as the close code.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Close {
    /// The node leaves the mesh, or its process ends.
    Leaving,
    /// Both nodes dialled at the same time, and the other link is kept.
    Duplicate,
    /// The node has no capacity for another link.
    Full,
    /// The peer is not admitted.
    Denied,
    /// Another link replaces this one.
    Rotated,
    /// The peer violated the protocol.
    Protocol,
    /// The certificate or pass of the peer has expired.
    Expired,
    /// Nothing arrived for a long time.
    Silent,
    /// One node is too old for the other. The close reason is one byte: the oldest protocol version
    /// with which the node that closes links.
    Version,
}

impl Close {
    /// All reasons, each at the position of its close code.
    pub const ALL: [Close; 9] = [
        Close::Leaving,
        Close::Duplicate,
        Close::Full,
        Close::Denied,
        Close::Rotated,
        Close::Protocol,
        Close::Expired,
        Close::Silent,
        Close::Version,
    ];

    /// The close code on the wire.
    #[must_use]
    pub const fn code(self) -> u32 {
        self as u32
    }
}

#[cfg(test)]
mod tests;
