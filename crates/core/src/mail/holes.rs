//! The ranges of a sender's ids below the last stored one in which nothing was stored (ADR 0153).
//!
//! Within one start of each side, every batch continues the one before it. Across a start, that
//! need not hold: a receiver may have lost what it had acknowledged, and a sender may use ids below
//! those that it has dropped. So the receiver notes the range that it skips at each such point.
//! Usually the sender has no message in it. If it has one, that message is lost.

use bytes::Bytes;

use super::{MailId, OnDisk};
use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::identity::NodeId;

/// The most holes of one sender.
const MAX_HOLES: usize = 16;
/// The first byte of the key and of the content on disk.
const HOLES: u8 = 68;

/// Each hole lies between two ids, which are not part of it. The oldest comes first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Holes(Vec<(MailId, MailId)>);

impl Holes {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contain(&self, id: MailId) -> bool {
        self.0.iter().any(|&(after, before)| after < id && id < before)
    }

    /// The holes in which nothing was stored. The oldest of a full list may have been joined with
    /// another, and then covers the messages between them.
    pub(super) fn exact(&self) -> impl Iterator<Item = (MailId, MailId)> {
        let joined = usize::from(self.0.len() == MAX_HOLES);
        self.0.iter().copied().skip(joined).filter(|(after, before)| after < before)
    }

    pub(super) fn contain_exactly(&self, id: MailId) -> bool {
        self.exact().any(|(after, before)| after < id && id < before)
    }

    pub(super) fn add(&mut self, after: MailId, before: MailId) {
        if self.0.len() == MAX_HOLES {
            self.drop_one();
        }
        self.0.push((after, before));
    }

    /// A hole within one start of the sender was shown to that process. One between two starts
    /// matters whenever the sender's disk goes back, so it is only joined with the next.
    fn drop_one(&mut self) {
        let within_start =
            self.0.iter().position(|(after, before)| after.incarnation == before.incarnation);
        if let Some(position) = within_start {
            self.0.remove(position);
        } else {
            self.0[1].0 = self.0[0].0;
            self.0.remove(0);
        }
    }

    /// Ends the hole that contains `id` there: a message that was skipped for a full inbox follows.
    pub(super) fn shorten(&mut self, id: MailId) {
        for (after, before) in &mut self.0 {
            if *after < id && id < *before {
                *before = id;
            }
        }
    }

    pub(super) fn write(&self, w: &mut Writer) {
        w.u16(self.0.len() as u16);
        for (after, before) in &self.0 {
            after.write(w);
            before.write(w);
        }
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        let mut holes = Vec::new();
        for _ in 0..r.count(MAX_HOLES, 2 * MailId::LEN)? {
            holes.push((MailId::read(r)?, MailId::read(r)?));
        }
        Ok(Holes(holes))
    }

    pub(crate) fn is_entry(bytes: &[u8]) -> bool {
        bytes.first() == Some(&HOLES)
    }

    pub(super) fn on_disk(&self, sender: &NodeId) -> OnDisk {
        let key = Bytes::from([&[HOLES][..], &sender.0].concat());
        if self.is_empty() {
            return super::deleted(key);
        }

        let mut w = Writer::default();
        self.write(w.bytes(&key));
        (key, w.into_vec().into())
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<(NodeId, Self), Refused> {
        let mut r = Reader::new(bytes);
        r.u8()?;
        let sender = NodeId(r.array()?);
        let holes = Holes::read(&mut r)?;
        r.end()?;
        Ok((sender, holes))
    }
}
