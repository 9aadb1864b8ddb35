//! Direct messages from one node to another, delivered exactly once and in order.
//!
//! ```text
//!   send ─> Outbox, disk ── a batch ──> Inbox, disk ─> reader
//!              '── keeps a copy until it is read <───────── Status ──'
//! ```
//!
//! A sender's ids increase, even across restarts, and each batch begins with the oldest
//! unacknowledged message. The receiver accepts only ids above the last one that it stored from
//! this sender. So batches may be lost, repeated or late, and both ends may restart at any moment.
//! An agent whose inbox is full falls behind without blocking the others. After a rollback of
//! either disk, ids below the last one may never have been stored. The receiver reports those as
//! holes.

mod copies;
mod holes;
mod inbox;
mod late_reads;
mod marks;
mod outbox;

use core::fmt;
use core::str::FromStr;
use core::time::Duration;

use bytes::Bytes;

use crate::codec::{Reader, Writer};
use crate::config::is_name;
use crate::error::Refused;
use crate::identity::{Incarnation, NodeId, Seq};
use crate::position::Written;
use crate::time::WallMs;

pub(crate) use copies::Copies;
pub(crate) use holes::Holes;
pub(crate) use inbox::LazyInbox;
pub use inbox::{Inbox, Received, Taken};
pub(crate) use late_reads::{LATE_READS_VERSION, LateReads};
pub(crate) use marks::{Marks, Progress};
pub use outbox::{Backlog, Outbox, Reach, Sent, State};

/// The built-in agent that takes the envelopes of a leaving node, and forwards them.
pub const TO_FORWARD: &str = "knhk-mesh.forward";

/// The capacity of an outbox, and of an inbox, in bytes.
const CAPACITY: usize = 64 << 20;
/// The bytes charged for each message in addition to its payload.
const OVERHEAD: usize = 256;
/// A node divides the bytes of a batch of direct messages by this, for its rate limit (ADR 0101).
pub(crate) const MAIL_DISCOUNT: u32 = 8;
/// The longest encoding of a batch. Every single message is shorter.
pub(crate) const MAX_BATCH: usize = 64 * 1_024;
/// The maximum number of messages in a batch.
pub(crate) const MAX_MAILS: usize = 256;
/// The maximum number of unread messages that a [`Status`] names.
const MAX_UNREAD: usize = 16;

/// How long a message waits for its receiver, and the minimum time it waits for a reader.
const LIFETIME: Duration = Duration::from_secs(7 * 24 * 3_600);

/// The minimum time for which a notice waits for a reader. It is the last copy of its content.
const NOTICE_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The beginning of a notice, which returns a message to the agent that sent it.
pub(crate) const NOTICE: &str = "Not delivered to ";

/// Messages sent before this time may be removed.
pub(crate) fn expiry_cutoff(now: WallMs) -> WallMs {
    WallMs(now.0.saturating_sub(LIFETIME.as_millis() as u64))
}

/// The id of a message at its sender. The same type numbers the messages in the receiver's inbox,
/// where it is called a place. Both increase, even across restarts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct MailId {
    /// The incarnation of the node.
    pub incarnation: Incarnation,
    /// The sequence number within that incarnation.
    pub seq: Seq,
}

impl MailId {
    const LEN: usize = 16;

    /// The next id, in this incarnation or a later one.
    #[must_use]
    pub(crate) fn next(self, incarnation: Incarnation) -> Self {
        if incarnation > self.incarnation {
            return MailId { incarnation, seq: Seq(0) };
        }
        MailId { seq: Seq(self.seq.0.saturating_add(1)), ..self }
    }

    fn write(self, w: &mut Writer) {
        w.u64(self.incarnation.0).u64(self.seq.0);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        Ok(MailId { incarnation: Incarnation(r.u64()?), seq: Seq(r.u64()?) })
    }
}

impl fmt::Display for MailId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.incarnation.0, self.seq.0)
    }
}

impl FromStr for MailId {
    type Err = Refused;
    fn from_str(text: &str) -> Result<Self, Refused> {
        let parts = text.split_once('-').and_then(|(start, seq)| {
            Some(MailId {
                incarnation: Incarnation(start.parse().ok()?),
                seq: Seq(seq.parse().ok()?),
            })
        });
        parts.ok_or(Refused::Malformed)
    }
}

/// A direct message that an agent wants to send.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Draft {
    /// The receiver.
    pub to: NodeId,
    /// The agent there; empty if it is for the node itself.
    pub to_agent: String,
    /// The agent that sends it; empty if it is the node itself.
    pub from_agent: String,
    /// The content.
    pub payload: Bytes,
}

/// A direct message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mail {
    /// The id at the sender.
    pub id: MailId,
    /// The agent that sent it; empty if it was the node itself.
    pub from_agent: String,
    /// The agent for which it is; empty if it is for the node itself.
    pub to_agent: String,
    /// When it was sent, by the clock of the sender.
    pub time: WallMs,
    /// The content.
    pub payload: Bytes,
    /// The position of the sender when it was sent (ADR 0167). A receiver that has reached it
    /// empties it before it stores the message. So in an inbox, these writes were missing.
    pub written: Written,
}

/// Set in the length of the first name if a position follows the payload. No name is that long.
const HAS_POSITION: u8 = 0x80;

impl Mail {
    /// The bytes that the message counts against [`CAPACITY`].
    pub(crate) fn size(&self) -> usize {
        OVERHEAD + self.payload.len()
    }

    pub(crate) fn is_notice(&self) -> bool {
        self.from_agent.is_empty() && self.payload.starts_with(NOTICE.as_bytes())
    }

    /// Whether it has waited for a reader long enough to give way to newer messages.
    pub(crate) fn is_overdue(&self, now: WallMs) -> bool {
        let lifetime = if self.is_notice() { NOTICE_LIFETIME } else { LIFETIME };
        u128::from(now.0.saturating_sub(self.time.0)) > lifetime.as_millis()
    }

    /// The length of the encoding.
    #[must_use]
    pub fn wire_len(&self) -> usize {
        let names = self.from_agent.len() + self.to_agent.len();
        let position = if self.written.is_empty() { 0 } else { Written::LEN };
        MailId::LEN + 8 + 2 + 2 + names + self.payload.len() + position
    }

    fn write(&self, w: &mut Writer) {
        self.id.write(w);
        w.u64(self.time.0);
        let flag = if self.written.is_empty() { 0 } else { HAS_POSITION };
        w.u8(self.from_agent.len() as u8 | flag).bytes(self.from_agent.as_bytes());
        w.u8(self.to_agent.len() as u8).bytes(self.to_agent.as_bytes());
        w.u16(self.payload.len() as u16).bytes(&self.payload);
        if !self.written.is_empty() {
            self.written.write(w);
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        let id = MailId::read(r)?;
        let time = WallMs(r.u64()?);
        let first = r.u8()?;
        let from_agent = read_name(first & !HAS_POSITION, r)?;
        let to_agent = read_name(r.u8()?, r)?;
        let len = usize::from(r.u16()?);
        // Copy, so that the message does not keep the whole batch in memory.
        let payload = Bytes::copy_from_slice(r.take(len)?);

        let mut written = Written::default();
        if first & HAS_POSITION != 0 {
            written = Written::read(r)?;
            // A message has only one encoding.
            if written.is_empty() {
                return Err(Refused::Malformed);
            }
        }
        Ok(Mail { id, from_agent, to_agent, time, payload, written })
    }
}

fn read_name(len: u8, r: &mut Reader<'_>) -> Result<String, Refused> {
    let name = core::str::from_utf8(r.take(len.into())?).map_err(|_| Refused::Malformed)?;
    if name.is_empty() || is_name(name) { Ok(name.into()) } else { Err(Refused::Malformed) }
}

/// Encodes a batch.
pub(crate) fn write_batch(w: &mut Writer, mails: &[Mail]) {
    mails.iter().for_each(|mail| mail.write(w));
}

/// Decodes a batch, whose ids have to rise.
///
/// # Errors
/// Returns the reason if the bytes are not a valid batch.
pub(crate) fn read_batch(r: &mut Reader<'_>) -> Result<Vec<Mail>, Refused> {
    if r.remaining() > MAX_BATCH {
        return Err(Refused::Oversize);
    }
    let mut mails: Vec<Mail> = Vec::new();
    while r.remaining() > 0 {
        let mail = Mail::read(r)?;
        let rises = mails.last().is_none_or(|last| last.id < mail.id);
        if !rises || mails.len() == MAX_MAILS {
            return Err(Refused::Malformed);
        }
        mails.push(mail);
    }
    Ok(mails)
}

/// The receiver's acknowledgement to a sender.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// The id up to which the messages are stored.
    pub last: MailId,
    /// Whether there is no capacity for the next ones.
    pub is_full: bool,
    /// The ids of the first unread messages. If there are 16, later ones may be unread as well.
    pub unread: Vec<MailId>,
}

impl Status {
    /// Encodes the status.
    pub(crate) fn write(&self, w: &mut Writer) {
        self.last.write(w);
        w.u8(u8::from(self.is_full)).u16(self.unread.len() as u16);
        self.unread.iter().for_each(|id| id.write(w));
    }

    /// Decodes a status.
    ///
    /// # Errors
    /// Returns the reason if the bytes are not a valid status.
    pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        let last = MailId::read(r)?;
        let is_full = match r.u8()? {
            full @ 0..=1 => full == 1,
            _ => return Err(Refused::Malformed),
        };
        let count = r.count(MAX_UNREAD, MailId::LEN)?;
        let unread = (0..count).map(|_| MailId::read(r)).collect::<Result<Vec<_>, _>>()?;
        let rises = unread.is_sorted_by(|a, b| a < b);
        if rises { Ok(Status { last, is_full, unread }) } else { Err(Refused::Malformed) }
    }

    /// The id up to which the list of unread messages is complete.
    fn listed_up_to(&self) -> MailId {
        self.unread.get(MAX_UNREAD - 1).copied().unwrap_or(self.last)
    }

    fn has_read(&self, id: MailId) -> bool {
        let is_listed = self.unread.len() < MAX_UNREAD || self.unread.last() >= Some(&id);
        id <= self.last && is_listed && !self.unread.contains(&id)
    }
}

/// A change to the disk: a key and its value. An empty value deletes the key.
pub type OnDisk = (Bytes, Bytes);

/// A stored entry of the outbox or inbox.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Entry {
    /// A message that waits for this receiver.
    Queued(NodeId, Mail),
    /// A message in the inbox, at this place.
    Received(MailId, Received),
    /// The last message that was stored from this sender.
    Last(NodeId, MailId),
}

const QUEUED: u8 = 64;
const RECEIVED: u8 = 65;
const LAST: u8 = 66;

impl Entry {
    /// Whether stored `bytes` are such an entry, as opposed to a protocol message.
    #[must_use]
    pub(crate) fn is_entry(bytes: &[u8]) -> bool {
        bytes.first().is_some_and(|tag| (QUEUED..=LAST).contains(tag))
    }

    fn encode(&self) -> OnDisk {
        let mut w = Writer::default();
        let key = match self {
            Entry::Queued(to, mail) => {
                mail.write(w.u8(QUEUED).bytes(&to.0));
                key_of(QUEUED, mail.id)
            }
            Entry::Received(place, Received { sender, mail }) => {
                place.write(w.u8(RECEIVED).bytes(&sender.0));
                mail.write(&mut w);
                key_of(RECEIVED, *place)
            }
            Entry::Last(sender, last) => {
                last.write(w.u8(LAST).bytes(&sender.0));
                key_of_last(sender)
            }
        };
        (key, w.into_vec().into())
    }

    /// Decodes an entry.
    ///
    /// # Errors
    /// Returns the reason if the bytes are not a valid entry.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Refused> {
        let mut r = Reader::new(bytes);
        let tag = r.u8()?;
        let node = NodeId(r.array()?);
        let entry = match tag {
            QUEUED => Entry::Queued(node, Mail::read(&mut r)?),
            RECEIVED => {
                let place = MailId::read(&mut r)?;
                Entry::Received(place, Received { sender: node, mail: Mail::read(&mut r)? })
            }
            LAST => Entry::Last(node, MailId::read(&mut r)?),
            _ => return Err(Refused::Malformed),
        };
        r.end()?;
        Ok(entry)
    }
}

fn key_of(tag: u8, id: MailId) -> Bytes {
    let [start, seq] = [id.incarnation.0, id.seq.0].map(u64::to_be_bytes);
    [&[tag][..], &start, &seq].concat().into()
}

fn key_of_last(sender: &NodeId) -> Bytes {
    [&[LAST][..], &sender.0].concat().into()
}

/// The change that deletes a key.
fn deleted(key: Bytes) -> OnDisk {
    (key, Bytes::new())
}

#[cfg(test)]
mod tests;
