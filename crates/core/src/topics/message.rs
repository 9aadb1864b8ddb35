//! One message: a record whose payload has the layout of a last-writer-wins register, with the
//! topic in place of the key.
//!
//! ```text
//!   u8 topic length (1-255), topic, content (the rest, at most 64,000 bytes)
//! ```

use bytes::Bytes;

use crate::codec::{Reader, Writer};
use crate::frame::{Kind, RecordHead, Slot, Unverified};
use crate::identity::{Incarnation, NodeId, Seq};
use crate::time::Hlc;

/// A message that an agent published.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Published<'a> {
    /// The node that signed the message.
    pub author: NodeId,
    /// The incarnation of the author that published the message.
    pub incarnation: Incarnation,
    /// The position among the messages of this incarnation and scope.
    pub seq: Seq,
    /// The agent of the author that published the message.
    pub agent: &'a str,
    /// The time at which it was published.
    pub hlc: Hlc,
    /// The topic.
    pub topic: &'a [u8],
    /// The content.
    pub payload: &'a [u8],
}

/// Encodes a message as a record.
///
/// # Panics
/// Panics unless the topic has 1-255 bytes and the content at most 65,279.
#[must_use]
pub(crate) fn encode(
    topic: &[u8],
    payload: &[u8],
    agent: &str,
    hlc: Hlc,
    trace: Option<[u8; 24]>,
) -> Vec<u8> {
    assert!((1..=255).contains(&topic.len()), "a topic has 1 to 255 bytes");
    let mut w = Writer::with_capacity(1 + topic.len() + payload.len());
    w.u8(topic.len() as u8).bytes(topic).bytes(payload);
    let head = RecordHead { trace, ..RecordHead::new(Slot::MESSAGE, Kind::MESSAGE, hlc) };
    head.encode_by(agent, &w.into_vec())
}

/// Calls `visit` with each message of a verified frame, in order. Records of other kinds are
/// skipped.
pub fn for_each(frame: &Bytes, mut visit: impl FnMut(Published<'_>)) {
    let Ok(frame) = Unverified::read(frame) else { return };
    let fields = &frame.header().fields;
    for (seq, record) in frame.records() {
        let mut r = Reader::new(record.payload);
        let len = r.u8().map_or(0, usize::from);
        let Ok(topic) = r.take(len) else { continue };
        if record.head.kind == Kind::MESSAGE && len > 0 {
            visit(Published {
                author: fields.author,
                incarnation: fields.incarnation,
                seq,
                agent: record.agent,
                hlc: record.head.hlc,
                topic,
                payload: r.rest(),
            });
        }
    }
}
